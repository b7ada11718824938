//! Checks that the calls on each lock are linearizable (check H5 in `tests/sim/README.md`).
//!
//! The algorithm is just-in-time linearization (G. Lowe, "Testing for linearizability", 2016; based
//! on Wing and Gong). It processes requests and responses in time order. By the time of its
//! response, a call must have taken effect, either before or after each of the other pending calls.
//! The search tracks every possible state of the lock. If no state is left, there is no
//! valid order.
//!
//! The search uses only what clients observed, not the Raft log. It assumes that fencing tokens
//! increase, but not that they are consecutive. A *hold* (the period for which one grant lasts)
//! that is not released may expire at any time after its client stops relying on it. A call without
//! a response may or may not have taken effect.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{AcquireOutcome, State, Violation};

/// The search gives up beyond this many possible states, which means that the history has too many
/// concurrent calls.
const POSSIBLE_MAX: usize = 200_000;

/// What a call does to a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// Acquires the lock with this fencing token. The lock must be free, and the token must exceed
    /// all earlier ones.
    Take(u64),
    /// Frees the lock, which must be held with this fencing token.
    Free(u64),
    /// Reads the lock, and finds this holder.
    Find(Option<u64>),
}

/// A call, which takes effect at some point between its request and its response.
#[derive(Clone, Debug)]
struct Call {
    effect: Effect,
    asked: Duration,
    /// `None` if no response arrived. The call may then take effect at any later time, or never.
    responded: Option<Duration>,
}

/// A possible state of the lock at this point of the search.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LockState {
    holder: Option<u64>,
    highest: u64,
    /// The pending calls that have already taken effect.
    done: BTreeSet<usize>,
}

pub(super) fn every_lock(state: &State) -> Result<(), Violation> {
    let held = state.holds.iter().map(|hold| hold.lock.as_str());
    let locks: BTreeSet<&str> =
        held.chain(state.reads.iter().map(|read| read.lock.as_str())).collect();
    locks.into_iter().try_for_each(|lock| {
        linearize(&calls(state, lock))
            .map_err(|seen| Violation { check: "H5", seen: format!("{lock}: {seen}") })
    })
}

fn calls(state: &State, lock: &str) -> Vec<Call> {
    let mut calls = Vec::new();
    let mut known = BTreeSet::new();
    for hold in state.holds.iter().filter(|hold| hold.lock == lock) {
        known.insert(hold.token);
        calls.push(Call {
            effect: Effect::Take(hold.token),
            asked: hold.asked,
            responded: Some(hold.granted),
        });
        let free = |asked, responded| Call { effect: Effect::Free(hold.token), asked, responded };
        if hold.release_sent {
            // If an immediate revocation has already ended the hold, the release has no effect but
            // may still be confirmed.
            let had_effect =
                |released: &Duration| !state.was_revoked_immediately(hold.token, *released);
            calls.push(free(hold.ended.unwrap_or(hold.granted), hold.released.filter(had_effect)));
        }
        // An immediate revocation frees the lock, unless the hold had already ended.
        let immediate = state.revokes_of(hold.token).filter(|revoke| revoke.immediate);
        calls.extend(immediate.map(|revoke| free(revoke.asked, None)));
        // A client that was paused, died or lost its lock does not know when the hold ended. Model
        // the expiry as a release without a response. It can take effect at any time after the
        // lease deadline that the client relied on.
        let of_its_client = state.pauses.iter().filter(|pause| pause.client == hold.client);
        let frozen = of_its_client
            .filter(|pause| pause.to.is_none_or(|to| to > hold.granted))
            .map(|pause| pause.from);
        let stopped = hold.ended.filter(|_| !hold.release_sent);
        let may_end = stopped.into_iter().chain(frozen).min().filter(|_| hold.released.is_none());
        if let Some(may_end) = may_end {
            let promised = state.relied_on_until(hold);
            let bound = if promised.is_zero() { may_end } else { promised };
            calls.push(free(bound.max(hold.granted), None));
        }
    }
    let reads = state.reads.iter().filter(|read| read.lock == lock);
    let reads = reads.map(|read| (read.token, read.asked, read.responded));
    let rejections = state
        .rejections
        .iter()
        .filter(|rejection| rejection.lock == lock && rejection.token.is_some());
    // A rejected acquire that names the holder counts as a read. If the lock was marked done
    // instead, it had no holder.
    let rejections = rejections.map(|rejection| {
        (rejection.token.filter(|_| !rejection.is_done), rejection.asked, rejection.responded)
    });
    for (found, asked, responded) in reads.chain(rejections) {
        // If no client recorded the fencing token that this read saw, the response with its grant
        // was lost. Add the grant and the end of the hold as calls without a response.
        if let Some(token) = found
            && known.insert(token)
            && let Some(asked) = may_have_asked(state, lock, token)
        {
            calls.push(Call { effect: Effect::Take(token), asked, responded: None });
            calls.push(Call { effect: Effect::Free(token), asked, responded: None });
        }
        calls.push(Call { effect: Effect::Find(found), asked, responded: Some(responded) });
    }
    calls
}

/// `token` is a fencing token that a read saw, but that no client received. Returns the request
/// time of the earliest acquire that could have been granted it. Even an acquire that returned a
/// higher token qualifies: its first attempt may have been granted `token`, and its client may have
/// lost the session before the response arrived, and retried.
fn may_have_asked(state: &State, lock: &str, token: u64) -> Option<Duration> {
    if state.acquires.is_empty() {
        // This history does not record acquires, so any request time is possible.
        return Some(Duration::ZERO);
    }
    let asks =
        state.acquires.iter().filter(|acquire| acquire.locks.iter().any(|name| name == lock));
    let may = asks.filter(|acquire| match acquire.response {
        Some((_, AcquireOutcome::Granted(other))) => other > token,
        Some((_, AcquireOutcome::Rejected)) | None => true,
    });
    may.map(|acquire| acquire.asked).min()
}

/// Searches for a valid order of the calls. The error names the first response that no order
/// can explain.
fn linearize(calls: &[Call]) -> Result<(), String> {
    // At equal times, requests sort before responses, so that the calls count as concurrent.
    let mut steps: Vec<(Duration, bool, usize)> = Vec::new();
    for (at, call) in calls.iter().enumerate() {
        steps.push((call.asked, false, at));
        steps.extend(call.responded.map(|responded| (responded, true, at)));
    }
    steps.sort();
    let mut pending: BTreeSet<usize> = BTreeSet::new();
    let mut possible =
        BTreeSet::from([LockState { holder: None, highest: 0, done: BTreeSet::new() }]);
    for (time, is_response, at) in steps {
        if !is_response {
            pending.insert(at);
            continue;
        }
        possible = responded(calls, &pending, possible, at);
        pending.remove(&at);
        if possible.len() > POSSIBLE_MAX {
            return Err(format!(
                "more than {POSSIBLE_MAX} states are possible at {time:?}: no verdict"
            ));
        }
        if possible.is_empty() {
            return Err(format!("there is no order in which {:?} returns at {time:?}", calls[at]));
        }
        pending.retain(|call| {
            calls[*call].responded.is_some()
                || possible.iter().any(|lock| lock.may(calls[*call].effect))
        });
    }
    Ok(())
}

/// Returns all possible states after the response to `calls[at]`.
fn responded(
    calls: &[Call],
    pending: &BTreeSet<usize>,
    before: BTreeSet<LockState>,
    at: usize,
) -> BTreeSet<LockState> {
    let (mut seen, mut after) = (BTreeSet::new(), BTreeSet::new());
    let mut open: Vec<LockState> = before.into_iter().collect();
    while let Some(mut lock) = open.pop() {
        // Apply every pending read that matches this state. Reads change nothing, so delaying one
        // would allow no further orders.
        let finds = pending.iter().filter(|call| calls[**call].effect == Effect::Find(lock.holder));
        lock.done.extend(finds);
        if !seen.insert(lock.clone()) {
            continue;
        }
        if lock.done.contains(&at) {
            let mut lock = lock;
            lock.done.remove(&at);
            after.insert(lock);
            continue;
        }
        let not_done = pending.iter().filter(|call| !lock.done.contains(call));
        open.extend(not_done.filter_map(|call| lock.after(&calls[*call], *call)));
    }
    after
}

impl LockState {
    /// The state after `call` acquires or frees the lock, or `None` if it cannot do so in
    /// this state.
    fn after(&self, call: &Call, at: usize) -> Option<LockState> {
        let mut next = self.clone();
        match call.effect {
            Effect::Take(token) if self.holder.is_none() && token > self.highest => {
                (next.holder, next.highest) = (Some(token), token);
            }
            Effect::Free(token) if self.holder == Some(token) => next.holder = None,
            _ => return None,
        }
        // A call without a response is not tracked in `done`: fencing tokens only increase, so it
        // cannot take effect twice.
        if call.responded.is_some() {
            next.done.insert(at);
        }
        Some(next)
    }

    /// Whether a call without a response can still take effect, now or later.
    fn may(&self, effect: Effect) -> bool {
        match effect {
            Effect::Take(token) => token > self.highest,
            Effect::Free(token) => token > self.highest || self.holder == Some(token),
            Effect::Find(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn call(effect: Effect, asked: u64, responded: u64) -> Call {
        Call { effect, asked: at(asked), responded: Some(at(responded)) }
    }

    fn open(effect: Effect, asked: u64) -> Call {
        Call { effect, asked: at(asked), responded: None }
    }

    #[test]
    fn valid_concurrent_calls_are_linearizable() {
        use Effect::{Find, Free, Take};
        let calls = [
            call(Take(2), 0, 9),
            call(Take(1), 0, 3),
            call(Free(1), 4, 8),
            call(Find(Some(1)), 1, 5),
            call(Find(None), 5, 9),
            call(Find(Some(2)), 7, 12),
        ];
        assert_eq!(linearize(&calls), Ok(()));
    }

    #[test]
    fn a_lease_may_expire_but_not_before_its_deadline() {
        use Effect::{Free, Take};
        let ends =
            |from| linearize(&[call(Take(1), 0, 1), open(Free(1), from), call(Take(2), 2, 5)]);
        assert_eq!(ends(4), Ok(()));
        assert!(ends(6).is_err());
    }

    #[test]
    fn calls_that_violate_lock_semantics_are_not_linearizable() {
        use Effect::{Find, Free, Take};
        let two_holders = [call(Take(1), 0, 1), call(Take(2), 2, 3)];
        let falling = [call(Take(2), 0, 1), call(Free(2), 2, 3), call(Take(1), 4, 5)];
        let stale = [call(Take(1), 0, 1), call(Free(1), 2, 3), call(Find(Some(1)), 4, 5)];
        let missed = [call(Take(1), 0, 1), call(Find(None), 2, 3), call(Free(1), 4, 5)];
        let back_and_forth = [
            call(Take(1), 0, 1),
            open(Free(1), 0),
            call(Find(None), 2, 3),
            call(Find(Some(1)), 4, 5),
        ];
        for wrong in [&two_holders[..], &falling, &stale, &missed, &back_and_forth] {
            assert!(linearize(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_call_without_a_response_may_or_may_not_take_effect() {
        use Effect::{Find, Free, Take};
        let lost =
            [open(Take(1), 0), call(Find(Some(1)), 2, 3), open(Free(1), 4), call(Take(2), 5, 6)];
        assert_eq!(linearize(&lost), Ok(()));
        let none = [open(Take(1), 0), call(Take(2), 5, 6), call(Find(Some(2)), 7, 8)];
        assert_eq!(linearize(&none), Ok(()));
    }
}
