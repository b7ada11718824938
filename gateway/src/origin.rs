//! What the commands of one connection share.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::contention::ContendedLocks;

#[derive(Default)]
pub struct CommandOrigin {
    pub has_hung_up: AtomicBool,
    pub contended: ContendedLocks,
    /// Identifies the connection in its claims. Its releases may free those holds, whatever
    /// their age.
    identity: AtomicU64,
}

impl CommandOrigin {
    pub fn has_hung_up(&self) -> bool {
        self.has_hung_up.load(Ordering::Relaxed)
    }

    pub fn identity(&self) -> u64 {
        self.identity.load(Ordering::Relaxed)
    }

    /// Disowns the connection's earlier claims. `identity` must be new.
    pub fn set_identity(&self, identity: u64) {
        self.identity.store(identity, Ordering::Relaxed);
    }
}
