//! *Spare* sessions: private sessions that no longer hold a lock. The next lock with a maximum hold
//! time reuses one, which saves an open and a close.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::Slot;
use super::shared::IDLE_MAX;
use crate::session::lease::LeaseTerms;

/// The sessions that were spare when last checked, and since when. A late grant, a failover or a
/// suspend may have changed a session, so the caller must check it again.
#[derive(Default)]
pub(super) struct SpareSessions(BTreeMap<(LeaseTerms, Slot), Instant>);

impl SpareSessions {
    pub(super) fn insert(&mut self, terms: LeaseTerms, slot: Slot, now: Instant) {
        self.0.insert((terms, slot), now);
    }

    pub(super) fn remove(&mut self, terms: LeaseTerms, slot: Slot) {
        self.0.remove(&(terms, slot));
    }

    /// Takes the oldest session with these terms, so that surplus ones stay idle and close.
    pub(super) fn take(&mut self, terms: LeaseTerms) -> Option<Slot> {
        let matching = (terms, Slot::NONE)..=(terms, Slot(u64::MAX));
        self.0.extract_if(matching, |_, _| true).next().map(|((_, slot), _)| slot)
    }

    /// If too many sessions are spare, takes the one that has been idle longest. An application that
    /// computes each TTL never reuses them.
    pub(super) fn take_surplus(&mut self) -> Option<Slot> {
        if self.0.len() < IDLE_MAX {
            return None;
        }
        let (&(terms, slot), _) = self.0.iter().min_by_key(|(_, since)| **since)?;
        self.remove(terms, slot);
        Some(slot)
    }
}
