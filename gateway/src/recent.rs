//! A cache of the locks that were acquired through this gateway. Releasing such a lock needs
//! no read.
//!
//! The cache also stores when each lock was requested, and its last known *lease version*. Those
//! prove a hold's age when the leader cannot, because it has just restarted.
//!
//! Stale entries are harmless, because the cluster still checks the fencing token and the version.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;

use crate::cluster::{Credentials, Lease};
use crate::hold::{Hold, IssuedVersion};

/// The maximum number of entries. Expired locks leave their entries behind, so the map is cleared
/// when it is full.
const GRANTS_MAX: usize = 8_192;

/// The longest value that is cached. Libraries use random values of a few dozen bytes, and longer
/// values are not worth the memory.
const VALUE_BYTES_MAX: usize = 128;

#[derive(Default)]
pub struct RecentGrants(Mutex<HashMap<String, Remembered>>);

#[derive(Default)]
struct Remembered {
    token: u64,
    /// `None` if the lock was only renewed through this gateway.
    granted_by: Option<Instant>,
    version: Option<IssuedVersion>,
    /// The credentials that acquired the lock, and its state. `None` if the state is not cached, so
    /// that a release must read it.
    hold: Option<(Credentials, Hold)>,
}

impl RecentGrants {
    pub fn insert(&self, lease: Lease, value: Vec<u8>, credentials: &Credentials) {
        let name = lease.name.clone();
        let version = lease.version;
        let hold = lease.into_hold(value);
        let token = hold.token;
        let granted_by = Some(hold.granted_by);

        // Do not cache a lock whose TTL came from `--ttl-if-missing`: `TTL` replies -1 for it,
        // which becomes wrong when any gateway sets an explicit TTL.
        let is_cacheable = hold.value.len() <= VALUE_BYTES_MAX && !hold.has_default_ttl();
        let hold = is_cacheable.then(|| (credentials.clone(), hold));
        insert(&mut self.grants(), name, Remembered { token, granted_by, version, hold });
    }

    pub fn note_renewal(&self, Lease { name, token, version, .. }: &Lease) {
        let mut grants = self.grants();
        match grants.get_mut(name) {
            Some(known) if known.token == *token => known.version = *version,
            Some(known) if known.token > *token => {}
            _ => insert(
                &mut grants,
                name.clone(),
                Remembered { token: *token, version: *version, ..Default::default() },
            ),
        }
    }

    /// Notes that the lease may end as early as `end`.
    pub fn note_shortening(&self, name: &str, end: Instant) {
        if let Some((_, hold)) = self.grants().get_mut(name).and_then(|known| known.hold.as_mut()) {
            hold.lasts_until = hold.lasts_until.min(end);
        }
    }

    pub fn version(&self, name: &str, token: u64) -> Option<IssuedVersion> {
        self.grants().get(name).filter(|known| known.token == token)?.version
    }

    /// Returns the cached lock only for the credentials that acquired it: other clients may lack
    /// the permission to read it.
    pub fn hold(&self, name: &str, credentials: &Credentials) -> Option<Hold> {
        let grants = self.grants();
        let (holder, hold) = grants.get(name)?.hold.as_ref()?;
        (holder == credentials && Instant::now() < hold.lasts_until).then(|| hold.clone())
    }

    pub fn granted_by(&self, name: &str, token: u64) -> Option<Instant> {
        self.grants().get(name).filter(|known| known.token == token)?.granted_by
    }

    pub fn remove(&self, name: &str, token: u64) {
        let mut grants = self.grants();
        if grants.get(name).is_some_and(|known| known.token == token) {
            grants.remove(name);
        }
    }

    fn grants(&self) -> MutexGuard<'_, HashMap<String, Remembered>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn insert(grants: &mut HashMap<String, Remembered>, name: String, remembered: Remembered) {
    if grants.len() >= GRANTS_MAX {
        grants.clear();
    }
    grants.insert(name, remembered);
}
