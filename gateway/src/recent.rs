//! Remembers the locks that were acquired through this gateway, so that their release needs no read, and knows exactly how old they are.
//! Only a hint: the release is still conditional on the fencing token.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;

use crate::cluster::Credentials;
use crate::hold::Hold;

/// The most grants that are remembered. Locks that expire leave their entries behind, so a full map is cleared.
const GRANTS_MAX: usize = 8_192;

/// Libraries use random values of a few dozen bytes. Longer ones are not worth their memory.
const VALUE_BYTES_MAX: usize = 128;

#[derive(Default)]
pub struct RecentGrants(Mutex<HashMap<String, Remembered>>);

/// When a hold was granted, and to which connection.
#[derive(Clone, Copy)]
pub struct Grant {
    pub granted_by: Instant,
    pub connection: i64,
    token: u64,
}

struct Remembered {
    grant: Grant,
    /// The hold and the credentials that acquired it, unless its value is too long.
    hold: Option<(Credentials, Hold)>,
}

impl RecentGrants {
    pub fn insert(&self, name: String, connection: i64, credentials: &Credentials, hold: Hold) {
        let mut grants = self.grants();
        if grants.len() >= GRANTS_MAX {
            grants.clear();
        }
        let grant = Grant { granted_by: hold.granted_by, connection, token: hold.token };
        let hold = (hold.value.len() <= VALUE_BYTES_MAX).then(|| (credentials.clone(), hold));
        grants.insert(name, Remembered { grant, hold });
    }

    /// Returns a hold only for the credentials that acquired it: others may lack the permission to read it.
    pub fn hold(&self, name: &str, credentials: &Credentials) -> Option<Hold> {
        let grants = self.grants();
        let (holder, hold) = grants.get(name)?.hold.as_ref()?;
        (holder == credentials && Instant::now() < hold.lasts_until).then(|| hold.clone())
    }

    pub fn grant(&self, name: &str, token: u64) -> Option<Grant> {
        self.grants().get(name).map(|remembered| remembered.grant).filter(|grant| grant.token == token)
    }

    pub fn remove(&self, name: &str, token: u64) {
        let mut grants = self.grants();
        if grants.get(name).is_some_and(|remembered| remembered.grant.token == token) {
            grants.remove(name);
        }
    }

    fn grants(&self) -> MutexGuard<'_, HashMap<String, Remembered>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
