//! Remembers the request IDs of recent `Unlock` calls. Such an ID is *finished*: a delayed
//! duplicate of the `Lock` call with that ID cannot acquire the lock again.
//!
//! Only `Unlock` finishes an ID. After an expired lease, a timed-out wait or an interrupted call,
//! the caller may not know whether it held the lock, and may retry with the same ID.
//!
//! IDs are stored as hashes, because every server keeps up to a million of them in memory.

use std::collections::BTreeSet;

use crate::cow::CowMap;
use crate::session::Fnv;
use crate::types::{ClusterTime, Name, Owner, RequestId};

/// How long an ID is retained. A duplicate `Lock` is delayed by at most 30 s: 20 s on a stalled
/// connection until the server's keepalive closes it, plus 10 s until the call times out. Another
/// 30 s allow for automatic retries by callers and proxies.
const KEPT_MS: u64 = 60_000;

/// Maximum number of IDs. Beyond it, the oldest IDs are evicted early. At 30,000 locks per second
/// that happens after 33 s, and the IDs use 50 MB.
pub(crate) const FINISHED_IDS_MAX: usize = 1_000_000;

/// Hash of an owner, a lock name and a request ID. A collision wrongly rejects one `Lock`. At full
/// load, with [`FINISHED_IDS_MAX`] IDs, that happens about once in 20 years.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IdHash(pub(crate) u64);

impl IdHash {
    pub(crate) fn of(owner: &Owner, name: &Name, id: &RequestId) -> Self {
        Self(Fnv::of_texts([owner.as_bytes(), name.as_bytes(), id.as_bytes()]))
    }
}

/// The set of finished request IDs, each with an expiry time.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct FinishedIds {
    /// The IDs in order of expiry. This map is the replicated state.
    pub(crate) by_time: CowMap<(ClusterTime, IdHash), ()>,
    /// Derived from `by_time`.
    ids: BTreeSet<IdHash>,
}

impl FinishedIds {
    pub(crate) fn contains(&self, id: IdHash) -> bool {
        self.ids.contains(&id)
    }

    pub(crate) fn len(&self) -> usize {
        self.ids.len()
    }

    /// Adds an ID. An existing ID keeps its original expiry time.
    pub(crate) fn finish(&mut self, id: IdHash, now: ClusterTime) {
        let is_new = self.insert(id, now.after(KEPT_MS));
        if is_new && self.len() > FINISHED_IDS_MAX {
            self.forget_first();
        }
    }

    /// Returns whether the ID was new.
    pub(crate) fn insert(&mut self, id: IdHash, until: ClusterTime) -> bool {
        let is_new = self.ids.insert(id);
        if is_new {
            self.by_time.insert((until, id), ());
        }
        is_new
    }

    /// Removes one expired ID. Returns `false` if there is none.
    pub(crate) fn forget_due(&mut self, now: ClusterTime) -> bool {
        let is_due = self.by_time.first_in(..).is_some_and(|(until, _)| until <= now);
        if is_due {
            self.forget_first();
        }
        is_due
    }

    fn forget_first(&mut self) {
        if let Some((until, id)) = self.by_time.first_in(..) {
            self.by_time.remove((until, id));
            self.ids.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_ids_are_evicted_at_the_limit() {
        let mut finished = FinishedIds::default();
        for number in 0..=FINISHED_IDS_MAX as u64 {
            finished.finish(IdHash(number), ClusterTime::new(number / 30));
        }
        assert_eq!(finished.len(), FINISHED_IDS_MAX);
        assert!(!finished.contains(IdHash(0)) && finished.contains(IdHash(1)));
        // Finishing an ID again does not extend its retention.
        finished.finish(IdHash(1), ClusterTime::new(50_000));
        finished.finish(IdHash(u64::MAX), ClusterTime::new(50_000));
        assert!(!finished.contains(IdHash(1)));
    }
}
