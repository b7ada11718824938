//! The sessions that several locks can share: one for each combination of TTL and lock delay.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::Slot;
use crate::session::lease::LeaseTerms;

/// How many sessions without a lock stay open for reuse. An application with fixed TTLs needs far
/// fewer. One that computes each TTL never reuses a session, and would otherwise accumulate them.
pub(super) const IDLE_MAX: usize = 64;

/// Excludes closing sessions.
#[derive(Default)]
pub(super) struct SharedSessions {
    by_terms: BTreeMap<LeaseTerms, Slot>,
    /// The terms with which each session was opened. `extend` changes those in the session itself.
    terms: BTreeMap<Slot, LeaseTerms>,
    /// The sessions that have no requests, and since when.
    idle: BTreeMap<Slot, Instant>,
}

impl SharedSessions {
    /// Returns the session for a new request with these terms, which is then no longer idle.
    pub(super) fn reuse(&mut self, terms: LeaseTerms) -> Option<Slot> {
        let slot = *self.by_terms.get(&terms)?;
        self.idle.remove(&slot);
        Some(slot)
    }

    pub(super) fn insert(&mut self, terms: LeaseTerms, slot: Slot) {
        self.by_terms.insert(terms, slot);
        self.terms.insert(slot, terms);
    }

    pub(super) fn remove(&mut self, slot: Slot) {
        if let Some(terms) = self.terms.remove(&slot) {
            self.by_terms.remove(&terms);
            self.idle.remove(&slot);
        }
    }

    /// Records that a session is idle. If too many are, returns the one that has been idle longest,
    /// which the caller must close.
    pub(super) fn note_idle(&mut self, slot: Slot, since: Instant) -> Option<Slot> {
        if self.terms.contains_key(&slot) {
            self.idle.insert(slot, since);
        }
        if self.idle.len() <= IDLE_MAX {
            return None;
        }
        self.idle.iter().min_by_key(|(_, since)| **since).map(|(slot, _)| *slot)
    }
}
