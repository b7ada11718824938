//! Tracks key IDs that appear in JWTs but are missing from the JWKS file.
//!
//! Some issuers sign with a key as soon as they publish it, so its first tokens arrive before the
//! file is updated.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::auth::table::{Sha256, sha256};

/// The grace period, during which tokens with an unknown key ID get a retryable error. Long enough
/// for a job that updates the file every minute.
pub(in crate::auth) const NEW_KEY_GRACE: Duration = Duration::from_mins(2);

/// The maximum number of tracked IDs, since anyone can send invented ones. A full map is cleared,
/// which merely restarts the grace periods.
const IDS_MAX: usize = 1_024;

/// When the grace period of each key ID ends.
#[derive(Default)]
pub(super) struct UnknownKeys(HashMap<Sha256, Instant>);

impl UnknownKeys {
    /// Whether the key may still be added to the file. The first call for an ID starts its
    /// grace period.
    pub fn may_be_new(&mut self, id: &str) -> bool {
        let now = Instant::now();
        now < *self.grace_end(id, now + NEW_KEY_GRACE)
    }

    /// Records that a key was removed from the file, so that it gets no grace period.
    pub fn retire(&mut self, id: &str) {
        let now = Instant::now();
        *self.grace_end(id, now) = now;
    }

    fn grace_end(&mut self, id: &str, default: Instant) -> &mut Instant {
        let id = sha256(id.as_bytes());
        if self.0.len() >= IDS_MAX && !self.0.contains_key(&id) {
            self.0.clear();
        }
        self.0.entry(id).or_insert(default)
    }
}
