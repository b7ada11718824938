//! The holds that have ended, for those who ask later who had a lock. No part of the replicated state.
//!
//! Noted are always those that were lost or revoked, which are few, and all if somebody wants them.

use std::collections::BTreeMap;

use super::LockTable;
use crate::session::Request;
use crate::types::{Name, Owner, RevocationCause, Sequence, Token};

/// A hold that is over.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "fields named after their types")]
pub struct EndedHold {
    /// One after the other, because nearly all holds have only one.
    pub name: Name,
    pub owner: Owner,
    pub token: Token,
    /// In cluster time.
    pub held_ms: u64,
    /// How long its owner had waited for it, if that is known.
    pub waited_ms: u64,
    pub how: HoldEnd,
}

impl EndedHold {
    /// Most holds that are noted between two calls of [`LockTable::take_ended`]: as many as a batch may have commands. The end of a
    /// session may be the end of a million holds.
    pub const NOTED_MAX: usize = 65_536;
}

/// How a hold ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HoldEnd {
    /// Its owner gave it back.
    Released,
    /// The work is finished, and the lock stays closed for a while.
    Done,
    /// Its lease ended.
    Expired,
    /// Its owner did not confirm the grant in time: see [`Event::Granted`](crate::Event::Granted).
    Unconfirmed,
    /// It was revoked.
    Revoked(RevocationCause),
    /// The time for which the lock was closed after finished work is over.
    Reopened,
}

/// What was noted since the last call of [`LockTable::take_ended`].
#[derive(Debug, Default)]
pub(crate) struct Ended {
    /// Also those that were released or done.
    all: bool,
    holds: Vec<EndedHold>,
    /// How long holders had waited. Only if all are noted.
    waited_ms: BTreeMap<Sequence, u64>,
}

impl LockTable {
    /// Whether to note all holds that end from now on, and not only those that are lost or revoked.
    pub fn note_ended(&mut self, all: bool) {
        self.ended.all = all;
    }

    /// The holds that have ended since the last call. If one session had more than 65,536, some of them.
    pub fn take_ended(&mut self) -> Vec<EndedHold> {
        std::mem::take(&mut self.ended.holds)
    }

    /// A waiter gets its lock.
    pub(crate) fn note_wait(&mut self, sequence: Sequence, waited_ms: u64) {
        if self.ended.all && waited_ms > 0 {
            self.ended.waited_ms.insert(sequence, waited_ms);
        }
    }

    pub(crate) fn note_end(&mut self, sequence: Sequence, request: &Request, owner: &Owner, how: HoldEnd) {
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
