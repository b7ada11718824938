//! Records ended holds for the lock history. A hold is one owner's possession of a lock. Not part
//! of the replicated state.
//!
//! Holds that were lost (expired or unconfirmed) or revoked are rare and always recorded. Normal
//! releases are recorded only if enabled with [`LockTable::note_ended`].

use std::collections::BTreeMap;

use super::LockTable;
use crate::session::Request;
use crate::types::{Name, Owner, RevocationCause, Sequence, Token};

/// A hold that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "fields named after their types")]
pub struct EndedHold {
    /// The lock name. A hold on multiple locks, which is rare, produces one record per lock.
    pub name: Name,
    pub owner: Owner,
    pub token: Token,
    /// How long the lock was held, in cluster time.
    pub held_ms: u64,
    /// How long the owner waited for the lock, or 0 if unknown.
    pub waited_ms: u64,
    pub how: HoldEnd,
}

impl EndedHold {
    /// The maximum number of holds recorded between two calls to [`LockTable::take_ended`], equal
    /// to the maximum number of commands in a batch. A limit is needed because ending one session
    /// can end a million holds.
    pub const NOTED_MAX: usize = 65_536;
}

/// How a hold ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HoldEnd {
    /// The owner released the lock.
    Released,
    /// The owner marked the lock done.
    Done,
    /// The lease expired.
    Expired,
    /// The owner did not confirm the grant in time: see [`Event::Granted`](crate::Event::Granted).
    Unconfirmed,
    /// The hold was revoked.
    Revoked(RevocationCause),
    /// The hold was a done mark that expired or was replaced by the job's next run.
    Reopened,
}

/// The holds recorded since the last call to [`LockTable::take_ended`].
#[derive(Debug, Default)]
pub(crate) struct Ended {
    /// Whether to also record holds that were released or marked done.
    all: bool,
    holds: Vec<EndedHold>,
    /// How long each current holder waited for its lock. Tracked only if `all` is set.
    waited_ms: BTreeMap<Sequence, u64>,
}

impl LockTable {
    /// Sets whether to record all holds that end from now on, or only lost and revoked ones.
    pub fn note_ended(&mut self, all: bool) {
        self.ended.all = all;
    }

    /// Returns the holds that have ended since the last call, up to [`EndedHold::NOTED_MAX`].
    pub fn take_ended(&mut self) -> Vec<EndedHold> {
        std::mem::take(&mut self.ended.holds)
    }

    /// Records the wait time of a request that was just granted.
    pub(crate) fn note_wait(&mut self, sequence: Sequence, waited_ms: u64) {
        if self.ended.all && waited_ms > 0 {
            self.ended.waited_ms.insert(sequence, waited_ms);
        }
    }

    pub(crate) fn note_end(
        &mut self,
        sequence: Sequence,
        request: &Request,
        owner: &Owner,
        how: HoldEnd,
    ) {
        let Some(token) = request.token() else { return };
        let ended = &mut self.ended;
        let waited_ms = if ended.all { ended.waited_ms.remove(&sequence) } else { None };

        let is_wanted = match how {
            HoldEnd::Released | HoldEnd::Done => ended.all,
            HoldEnd::Expired | HoldEnd::Unconfirmed | HoldEnd::Revoked(_) => true,
            HoldEnd::Reopened => false,
        };
        if !is_wanted {
            return;
        }

        for name in request.names.as_slice().iter().take(EndedHold::NOTED_MAX - ended.holds.len()) {
            ended.holds.push(EndedHold {
                name: name.clone(),
                owner: owner.clone(),
                token,
                held_ms: self.header.now.since(request.state.since()),
                waited_ms: waited_ms.unwrap_or_default(),
                how: how.clone(),
            });
        }
    }
}
