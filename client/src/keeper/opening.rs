//! The requests that are waiting for a private session to open. A later request for one of their
//! locks must open a session too, because on a spare session it would be sent first.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::Slot;
use crate::net::wire::LockArguments;

#[derive(Default)]
pub(super) struct OpeningSessions {
    requests: FxHashMap<Slot, Arc<LockArguments>>,
    /// How many of `requests` name each lock. No count is zero.
    counts: FxHashMap<String, usize>,
}

impl OpeningSessions {
    pub(super) fn insert(&mut self, slot: Slot, lock: Arc<LockArguments>) {
        for name in &lock.names {
            *self.counts.entry(name.clone()).or_default() += 1;
        }
        self.requests.insert(slot, lock);
    }

    pub(super) fn remove(&mut self, slot: Slot) {
        let Some(lock) = self.requests.remove(&slot) else { return };
        for name in &lock.names {
            let count = self.counts.get_mut(name).expect("`insert` has counted it");
            *count -= 1;
            if *count == 0 {
                self.counts.remove(name);
            }
        }
    }

    /// Whether one of these requests shares a lock name with `lock`.
    pub(super) fn has_request_for(&self, lock: &LockArguments) -> bool {
        lock.names.iter().any(|name| self.counts.contains_key(name))
    }
}
