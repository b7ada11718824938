//! Remembers the locks that a connection has just failed to acquire. Redis libraries wait for a
//! lock by polling with `SET NX`. For such a poll, the gateway reads the lock, and tries to acquire
//! it only if it is free. That is cheaper, because even a failed acquire writes to the Raft log.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// How long after an attempt the next one counts as polling.
const MEMORY: Duration = Duration::from_secs(1);

/// The maximum number of locks remembered per connection. The map is cleared when it is full.
const LOCKS_MAX: usize = 16;

/// When the connection last tried each lock.
#[derive(Default)]
pub struct ContendedLocks(Mutex<HashMap<String, Instant>>);

impl ContendedLocks {
    /// Notes another attempt, and returns whether it follows a failed one.
    pub fn is_polling(&self, name: &str) -> bool {
        let mut locks = self.locks();
        let tried = locks.get_mut(name).filter(|tried| tried.elapsed() < MEMORY);
        let Some(tried) = tried else { return false };
        *tried = Instant::now();
        true
    }

    pub fn insert(&self, name: String) {
        let mut locks = self.locks();
        if locks.len() >= LOCKS_MAX {
            locks.clear();
        }
        locks.insert(name, Instant::now());
    }

    pub fn remove(&self, name: &str) {
        self.locks().remove(name);
    }

    fn locks(&self) -> MutexGuard<'_, HashMap<String, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
