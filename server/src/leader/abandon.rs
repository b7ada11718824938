//! Abandons a `Lock` call that ends without a response: proposes a `UnaryAbandon` command, which
//! releases the call's lock or queue position.
//!
//! One request can span several calls, because clients retry and use long polling (waiting through
//! a series of short calls). The lock table honors `UnaryAbandon` only for the request's most
//! recently applied call, so that canceling an old call is normally harmless. But a frozen follower
//! can wake up and forward an old poll, which is then applied last. Abandoning that poll would
//! remove a live client from the queue. Two rules prevent this:
//!
//! - A long poll is abandoned only if no other call for its request is open.
//! - The command is delayed by [`ABANDON_GRACE`]. If the client polls again in that time, the lock
//!   table ignores the command.
//!
//! A call of the Redis gateway is never abandoned. Its client may have read the lock through
//! another gateway, found its own value, and started to work.
//!
//! None of the state here is replicated.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use lock_table::{CallId, Command, Name, Owner, RequestId};
use raftlock_proto::{REDIS_REQUEST_ID, REDIS_VALUE_KEY, v1};

use crate::proposer::Proposer;
use crate::system::mutex::lock;

/// How long a request keeps its queue position after a long poll or a forwarded call is canceled. A
/// follower that stops, fails or loses its connection cancels the calls that it forwarded, and
/// their clients need time to retry through another server. The cost is that a client that really
/// has left can delay the waiters behind it by this long.
pub const ABANDON_GRACE: Duration = Duration::from_secs(2);

type RequestKey = (Owner, Name, RequestId);

pub(super) fn is_from_gateway(request: &v1::LockRequest) -> bool {
    request.request_id == REDIS_REQUEST_ID
        && request.metadata.keys().any(|key| key.starts_with(REDIS_VALUE_KEY))
}

/// The waiting calls that are open on this leader, by request. An entry lives as long as one of
/// its calls.
#[derive(Debug, Default)]
pub struct OpenWaits(Mutex<BTreeMap<RequestKey, Calls>>);

#[derive(Debug, Default)]
struct Calls {
    open: usize,
    /// Numbers the calls in the order of their arrival.
    arrivals: u64,
    /// The arrival number and ID of the newest long poll that was canceled while another call was
    /// open. If the last open call is canceled too, both are abandoned, because either could be the
    /// one that the lock table applied last.
    deferred: Option<(u64, CallId)>,
}

impl OpenWaits {
    /// Returns the call's arrival number.
    fn open(&self, key: RequestKey) -> u64 {
        let mut all = lock(&self.0);
        let calls = all.entry(key).or_default();
        calls.open += 1;
        calls.arrivals += 1;
        calls.arrivals
    }

    /// Closes a call, and returns the calls to abandon. `interrupted` is the call's ID if it ends
    /// without a response.
    ///
    /// Only interrupted calls are returned, because abandoning a call that has reported a grant
    /// would release a lock that is in use.
    fn close(
        &self,
        key: &RequestKey,
        arrival: u64,
        interrupted: Option<CallId>,
        kind: WaitKind,
    ) -> [Option<CallId>; 2] {
        let mut all = lock(&self.0);
        let calls = all.get_mut(key).expect("the call was opened, and is closed once");
        calls.open -= 1;

        if calls.open == 0 {
            let deferred = if interrupted.is_some() { calls.deferred } else { None };
            all.remove(key);
            return [interrupted, deferred.map(|(_, call)| call)];
        }

        match kind {
            WaitKind::LongPoll => {
                calls.deferred = calls.deferred.max(interrupted.map(|call| (arrival, call)));
                [None, None]
            }
            // Abandon this call even though the request has another open call. That other call may
            // be an old attempt that stays open for ten minutes, and waiting for it would keep a
            // disconnected client in the queue.
            WaitKind::Whole => [interrupted, None],
        }
    }
}

/// How a call waits for its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitKind {
    /// The call returns after `answer_ms`, and the client polls again.
    LongPoll,
    /// The call stays open until the lock is granted or `wait_ms` has elapsed.
    Whole,
}

/// The guard of one `Lock` call. If it is dropped after [`proposed`](Self::proposed), and without
/// [`disarm`](Self::disarm), the call is abandoned.
pub(super) struct Abandon<'a> {
    proposer: &'a Proposer,
    waits: &'a OpenWaits,
    /// `None` if the call does not wait.
    kind: Option<WaitKind>,
    /// The delay before the call is abandoned. A retry within that time keeps the lock or
    /// queue position.
    grace: Duration,
    call: Option<ProposedCall>,
    is_armed: bool,
}

struct ProposedCall {
    owner: Owner,
    name: Name,
    request_id: Option<RequestId>,
    id: CallId,
    /// Set if the call is in [`OpenWaits`].
    open: Option<(RequestKey, u64, WaitKind)>,
}

impl<'a> Abandon<'a> {
    pub(super) fn new(
        proposer: &'a Proposer,
        waits: &'a OpenWaits,
        kind: Option<WaitKind>,
        grace: Duration,
    ) -> Self {
        Abandon { proposer, waits, kind, grace, call: None, is_armed: true }
    }

    /// Whether a command of this call was proposed.
    pub(super) fn has_proposed(&self) -> bool {
        self.call.is_some()
    }

    /// Notes that the call's first command is queued.
    pub(super) fn proposed(
        &mut self,
        owner: Owner,
        name: Name,
        request_id: Option<RequestId>,
        id: CallId,
    ) {
        let open = request_id.clone().zip(self.kind).map(|(request_id, kind)| {
            let key = (owner.clone(), name.clone(), request_id);
            let arrival = self.waits.open(key.clone());
            (key, arrival, kind)
        });
        self.call = Some(ProposedCall { owner, name, request_id, id, open });
    }

    /// Disarms the guard, because the call has a response, had no effect, or must never
    /// be abandoned.
    pub(super) fn disarm(&mut self) {
        self.is_armed = false;
    }

    /// Removes the grace period, for a call that ends without being canceled. Its client is still
    /// connected and will receive any error, so it needs no time to switch servers. A long poll
    /// keeps its grace period, since its client is expected to poll again.
    pub(super) fn skip_delay(&mut self) {
        self.grace = Duration::ZERO;
    }
}

impl Drop for Abandon<'_> {
    fn drop(&mut self) {
        let Some(ProposedCall { owner, name, request_id, id, open }) = self.call.take() else {
            return;
        };

        let interrupted = self.is_armed.then_some(id);
        let calls = match open {
            Some((key, arrival, kind)) => self.waits.close(&key, arrival, interrupted, kind),
            None => [interrupted, None],
        };

        let grace = if self.kind == Some(WaitKind::LongPoll) { ABANDON_GRACE } else { self.grace };
        for call in calls.into_iter().flatten() {
            let owner = owner.clone();
            let name = name.clone();
            let request_id = request_id.clone();
            let command = Command::UnaryAbandon { owner, name, request_id, call };
            // This fails if the server is no longer the leader. The lock or queue position is then
            // freed when its lease expires.
            let _ = self.proposer.follow_up_after(grace, command);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOTHING: [Option<CallId>; 2] = [None, None];

    fn key() -> RequestKey {
        let owner = Owner::new("ann").expect("a valid owner");
        (owner, Name::new("k").expect("a valid name"), RequestId::new("1").expect("a valid id"))
    }

    fn id(arrival: u64) -> Option<CallId> {
        Some(CallId::new(100 + arrival))
    }

    fn with_calls(count: u64) -> OpenWaits {
        let waits = OpenWaits::default();
        (1..=count).for_each(|arrival| assert_eq!(waits.open(key()), arrival));
        waits
    }

    #[test]
    fn canceling_the_last_open_poll_also_abandons_the_newest_canceled_poll() {
        let waits = with_calls(3);
        assert_eq!(waits.close(&key(), 3, id(3), WaitKind::LongPoll), NOTHING);
        assert_eq!(waits.close(&key(), 2, id(2), WaitKind::LongPoll), NOTHING);
        assert_eq!(waits.close(&key(), 1, id(1), WaitKind::LongPoll), [id(1), id(3)]);
        assert!(lock(&waits.0).is_empty());
    }

    #[test]
    fn a_response_to_the_last_poll_keeps_the_queue_position() {
        let waits = with_calls(2);
        assert_eq!(waits.close(&key(), 2, id(2), WaitKind::LongPoll), NOTHING);
        assert_eq!(waits.close(&key(), 1, None, WaitKind::LongPoll), NOTHING);
        assert!(lock(&waits.0).is_empty());
    }

    #[test]
    fn a_call_that_got_a_response_is_never_abandoned() {
        let waits = with_calls(2);
        assert_eq!(waits.close(&key(), 2, None, WaitKind::LongPoll), NOTHING);
        assert_eq!(waits.close(&key(), 1, id(1), WaitKind::LongPoll), [id(1), None]);
    }

    #[test]
    fn a_call_without_long_polling_is_abandoned_even_if_an_older_call_is_open() {
        assert_eq!(with_calls(2).close(&key(), 2, id(2), WaitKind::Whole), [id(2), None]);
    }
}
