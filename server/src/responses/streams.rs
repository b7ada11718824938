//! Sends the lock table's outputs to the session streams and unary calls that wait for them, on
//! the leader.
//!
//! The lock table makes all decisions. Nothing here is replicated. When the leader changes,
//! clients *resume* their sessions on the new leader. It responds with each session's current
//! state, which makes up for any lost events.
//!
//! Invariants:
//! - The recipients of a batch's outcomes are registered under the batch's ID (its stamp) before
//!   the batch is proposed.
//! - [`Streams::deliver`] is called with the outputs of every batch, in log order, while the table
//!   is locked. So by the time a reader sees a state of the table, all outputs that led to that
//!   state have been sent.
//! - A session is attached to at most one stream: the one with the highest attachment number, which
//!   the client increments for each new stream.
//! - A session cannot be resumed on a new stream while a `Cancel` from its old stream is in flight.
//!   Otherwise the resume could report a lock as held just before the `Cancel` releases it. The
//!   client may not know of the `Cancel`: servers also send one when a client loses its permission
//!   (`api/stream/wait_gate.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lock_table::{EndCause, Event as TableEvent, Outcome, Output, RenewalNumber, SessionId};
use raftlock_proto::reason;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_lost::Reason;
use raftlock_proto::v1::{OpError, ReconnectSpread, SessionsRenewed};
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::responses::convert;
use crate::responses::event_queue::EventQueue;
use crate::responses::in_flight::Reserved;
use crate::responses::resumed_session::ResumedSession;
use crate::responses::stream_event::StreamEvent;
use crate::system::priority_mutex::PriorityMutex;

/// With at least this many streams, clients are told to stagger their reconnects. With fewer, all
/// clients can reconnect simultaneously, and the last one is still served before it suspects a
/// server failure.
const SPREAD_STREAMS_MIN: usize = 256;

/// The approximate server CPU time for one client that reconnects with TLS.
const SPREAD_MS_PER_STREAM: u64 = 1;

/// When there are many clients, how long a resume waits for other resumes. A resume is a
/// linearizable read (ReadIndex), which costs a round of heartbeats. Waiting lets resumes share a
/// round, instead of causing up to a thousand rounds per second.
const RESUME_LINGER: Duration = Duration::from_millis(20);

/// Identifies a session stream on the leader, whether the client is connected directly or through
/// a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(u64);

/// The source of a command, which receives its outcome.
#[derive(Debug)]
pub enum Origin {
    /// The server itself. The outcome is discarded.
    Node,
    /// A unary call.
    Call(Caller),
    /// A request to open a session. The new session is attached to the requesting stream.
    Open {
        /// The stream that sent the request.
        stream: StreamId,
        /// The key with which the client matches the response to its request.
        key: u64,
        /// The client's attachment number.
        attachment: u64,
    },
    /// An operation of a session. Its outcome goes to the stream that the session is attached to.
    Session {
        /// The session that sent the operation.
        session: SessionId,
        /// The operation's ticket (its number within the session). Stored here because not every
        /// outcome includes it.
        ticket: u64,
    },
    /// Wraps another origin whose principal has a quota, and holds the command's quota reservation.
    Limited(Box<Origin>, Reserved),
}

impl Origin {
    /// Returns the caller, if the origin is a unary call.
    pub fn call(&self) -> Option<&Caller> {
        match self {
            Origin::Call(caller) => Some(caller),
            Origin::Limited(origin, _) => origin.call(),
            Origin::Node | Origin::Open { .. } | Origin::Session { .. } => None,
        }
    }

    /// Like [`call`](Self::call), but consumes the origin, so that the result can be sent.
    pub fn into_call(self) -> Option<Caller> {
        match self {
            Origin::Call(caller) => Some(caller),
            Origin::Limited(origin, _) => origin.into_call(),
            Origin::Node | Origin::Open { .. } | Origin::Session { .. } => None,
        }
    }
}

/// A unary call that waits for its outcome.
#[derive(Debug)]
pub struct Caller {
    /// The channel for the call's result.
    pub result_sender: oneshot::Sender<CallResult>,
    /// Set if the call waits for its lock. If the request is queued, this channel receives its
    /// session ID, and the call is parked: it stays registered until the wait ends.
    pub queued: Option<oneshot::Sender<SessionId>>,
}

/// The result that a unary call receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallResult {
    /// The direct outcome of applying the command.
    Outcome(Outcome),
    /// The event that ended the wait of a parked call.
    Parked(TableEvent),
    /// The parked call is first in the queue, and the holder's release is about to be proposed. The
    /// call is no longer parked, and must propose its command again, so that it can get its grant
    /// from the same commit as the release.
    UpNext,
    /// The command was not proposed, and can be retried on any server.
    NotProposed,
    /// The command was proposed, but its outcome is unknown.
    Unknown,
}

/// The session streams and unary calls that are waiting for outputs on this server.
#[derive(Debug, Default)]
pub struct Streams(PriorityMutex<StreamsState>);

#[derive(Debug, Default)]
struct StreamsState {
    next_stream: u64,
    streams: FxHashMap<StreamId, StreamRecord>,
    attached: FxHashMap<SessionId, Attached>,
    /// Tickets whose `Cancel` is submitted but not yet applied, and the stream that sent it.
    cancelling: BTreeMap<(SessionId, u64), StreamId>,
    parked: BTreeMap<SessionId, Vec<Caller>>,
    batches: BTreeMap<u64, Vec<Origin>>,
    /// When the latest group of resumes starts its ReadIndex.
    resume_group_at: Option<Instant>,
}

#[derive(Debug)]
struct StreamRecord {
    queue: Arc<EventQueue>,
    sessions: BTreeSet<SessionId>,
}

#[derive(Clone, Copy, Debug)]
struct Attached {
    stream: StreamId,
    attachment: u64,
}

impl Streams {
    /// Adds a stream.
    pub fn open(&self, queue: Arc<EventQueue>) -> StreamId {
        let mut state = self.0.lock();
        state.next_stream += 1;
        let id = StreamId(state.next_stream);
        state.streams.insert(id, StreamRecord { queue, sessions: BTreeSet::new() });
        id
    }

    /// Returns when a resume should start its ReadIndex, so that many resumes share one round of
    /// heartbeats. With few clients, returns `None`, which means immediately.
    pub fn join_resume_group(&self, now: Instant) -> Option<Instant> {
        let mut state = self.0.lock();
        state.resume_group_at.take_if(|at| *at <= now);
        if state.streams.len() < SPREAD_STREAMS_MIN {
            return None;
        }
        Some(*state.resume_group_at.get_or_insert(now + RESUME_LINGER))
    }

    /// Removes a stream. Its sessions stay alive, but no stream receives their events.
    pub fn close(&self, stream: StreamId) {
        let mut state = self.0.lock();
        if let Some(gone) = state.streams.remove(&stream) {
            for session in gone.sessions {
                state.attached.remove(&session);
            }
        }
    }

    /// Attaches a session to the stream that resumes it, unless it is attached to a stream with a
    /// higher attachment number. The losing stream receives a `Lost` event. `key` identifies the
    /// request in the response. The caller must keep the table locked until the response is queued,
    /// so that no event of the session overtakes the response.
    ///
    /// Returns whether the caller must queue a response, which lists the session's tickets. Returns
    /// false if the response to an earlier resume of the session is still queued, because that
    /// response serves both resumes.
    pub fn resume(&self, stream: StreamId, session: SessionId, attachment: u64, key: u64) -> bool {
        let mut state = self.0.lock();
        let first_cancel = state.cancelling.range((session, 0)..=(session, u64::MAX)).next();
        if first_cancel.is_some_and(|(_, by)| *by != stream) {
            let message = "a cancellation in this session is being committed; retry the resume";
            let error = OpError {
                retry_after_ms: 50,
                ..convert::error(reason::QUEUE_BUSY, message.to_owned())
            };
            state.push(stream, convert::session_error(key, session.get(), error));
            return false;
        }

        if !state.attach(stream, session, attachment, key) {
            return false;
        }
        state.streams.get(&stream).is_some_and(|stream| !stream.queue.resumed_again(session, key))
    }

    /// Records a `Cancel` before it is submitted. Returns whether the record is new, in which case
    /// the caller must remove it if the submission fails.
    pub(crate) fn note_cancel(&self, stream: StreamId, session: SessionId, ticket: u64) -> bool {
        let mut state = self.0.lock();
        let is_attached =
            state.attached.get(&session).is_some_and(|attached| attached.stream == stream);
        if !is_attached {
            return false;
        }
        state.cancelling.insert((session, ticket), stream).is_none()
    }

    /// Undoes [`note_cancel`](Self::note_cancel).
    pub(crate) fn forget_cancel(&self, session: SessionId, ticket: u64) {
        self.0.lock().cancelling.remove(&(session, ticket));
    }

    /// Whether the session is attached to `stream`.
    pub fn is_attached(&self, stream: StreamId, session: SessionId) -> bool {
        self.while_attached(stream, |is_attached| is_attached(session))
    }

    /// Runs `submit` with a function that tells whether a session is attached to `stream`. No
    /// session can change streams until `submit` returns. Otherwise another thread could resume the
    /// session on a new stream, and a command of the old stream would be queued after those of the
    /// new one.
    pub fn while_attached<T>(
        &self,
        stream: StreamId,
        submit: impl FnOnce(&dyn Fn(SessionId) -> bool) -> T,
    ) -> T {
        let state = self.0.lock();
        submit(&|session| {
            state.attached.get(&session).is_some_and(|attached| attached.stream == stream)
        })
    }

    /// Sends an event to a stream.
    pub fn push(&self, stream: StreamId, event: impl Into<StreamEvent>) {
        self.0.lock().push(stream, event);
    }

    /// Sends the tickets of a resumed session to its stream.
    pub fn push_resumed(&self, stream: StreamId, resumed: ResumedSession) {
        if let Some(stream) = self.0.lock().streams.get(&stream) {
            stream.queue.push_resumed(resumed);
        }
    }

    /// Returns the sessions of the parked calls (the lock table gives each unary lock a session).
    /// Removes calls that were dropped.
    pub fn parked_sessions(&self) -> Vec<SessionId> {
        let mut state = self.0.lock();
        state.parked.retain(|_, callers| {
            callers.retain(|caller| !caller.result_sender.is_closed());
            !callers.is_empty()
        });
        state.parked.keys().copied().collect()
    }

    /// Removes and returns the parked call of a unary session, if exactly one such call is
    /// still open.
    pub fn unpark_only_call(&self, session: SessionId) -> Option<Caller> {
        let mut state = self.0.lock();
        let callers = state.parked.get_mut(&session)?;
        // A client that long-polls makes a series of calls. Those that have already returned are
        // still listed, so remove them.
        callers.retain(|caller| !caller.result_sender.is_closed());
        if callers.len() == 1 { state.parked.remove(&session)?.pop() } else { None }
    }

    /// Registers the origins of a batch's commands, in command order.
    pub fn expect(&self, stamp: u64, origins: Vec<Origin>) {
        self.0.lock().batches.insert(stamp, origins);
    }

    /// Whether this server proposed the batch and is still waiting for its outcomes.
    pub fn expects(&self, stamp: u64) -> bool {
        self.0.lock().batches.contains_key(&stamp)
    }

    /// Removes and returns the origins of a batch that was not proposed.
    pub fn take_back(&self, stamp: u64) -> Vec<Origin> {
        self.0.lock().batches.remove(&stamp).unwrap_or_default()
    }

    /// Cleans up after the loss of leadership, when the batches in flight will deliver no outcomes.
    /// Unary calls get `Unknown`. Session streams are notified separately, by `api/stream`, when it
    /// sees that the route to the leader has changed.
    pub fn stop_leading(&self) {
        let mut state = self.0.lock();
        let callers = std::mem::take(&mut state.batches)
            .into_values()
            .flatten()
            .filter_map(Origin::into_call);
        let parked = std::mem::take(&mut state.parked).into_values().flatten();
        for caller in callers.chain(parked) {
            let _ = caller.result_sender.send(CallResult::Unknown);
        }

        state.attached.clear();
        state.cancelling.clear();
        for stream in state.streams.values_mut() {
            stream.sessions.clear();
        }
    }

    /// Sends the outputs of a batch to their receivers. Called for every applied batch, in order,
    /// under the table's lock.
    pub fn deliver(&self, stamp: u64, outputs: Vec<Output>) {
        let mut state = self.0.lock();
        let mut origins: Vec<Option<Origin>> =
            state.batches.remove(&stamp).unwrap_or_default().into_iter().map(Some).collect();

        // Renewals are collected, so that one event confirms many of a stream's sessions.
        let mut renewed: BTreeMap<(StreamId, RenewalNumber), Vec<u64>> = BTreeMap::new();
        for output in outputs {
            match output {
                Output::Outcome { command, outcome } => {
                    if let Some(origin) = origins.get_mut(command).and_then(Option::take) {
                        state.outcome(origin, outcome);
                    }
                }
                Output::Event(TableEvent::Renewed { session, number }) => {
                    if let Some(attached) = state.attached.get(&session) {
                        renewed.entry((attached.stream, number)).or_default().push(session.get());
                    }
                }
                Output::Event(event) => state.event(event),
            }
        }

        for ((stream, number), sessions) in renewed {
            let number = number.get();
            state.push(stream, Event::Renewed(SessionsRenewed { number, sessions }));
            state.advise_spread(stream);
        }
    }
}

impl StreamsState {
    fn attach(&mut self, stream: StreamId, session: SessionId, attachment: u64, key: u64) -> bool {
        if !self.streams.contains_key(&stream) {
            return false; // The client disconnected while its request was in flight.
        }

        match self.attached.get(&session).copied() {
            Some(old) if old.stream == stream => {}
            Some(old) if old.attachment > attachment => {
                self.push(stream, convert::lost(key, session, Reason::Superseded));
                return false;
            }
            Some(old) => {
                self.leave(session, old.stream);
                self.push(old.stream, convert::lost(0, session, Reason::Superseded));
            }
            None => {}
        }

        self.attached.insert(session, Attached { stream, attachment });
        if let Some(stream) = self.streams.get_mut(&stream) {
            stream.sessions.insert(session);
        }
        true
    }

    /// Detaches a session that has ended, and tells its client.
    fn lose(&mut self, session: SessionId, reason: Reason) {
        if let Some(Attached { stream, .. }) = self.attached.remove(&session) {
            self.leave(session, stream);
            self.push(stream, convert::lost(0, session, reason));
        }
    }

    /// Detaches a session from its old stream, and drops any resume response that is still queued
    /// there. This ensures that each session has at most one such response.
    fn leave(&mut self, session: SessionId, stream: StreamId) {
        if let Some(stream) = self.streams.get_mut(&stream) {
            stream.sessions.remove(&session);
            stream.queue.forget_resumed(session);
        }
    }

    fn push(&self, stream: StreamId, event: impl Into<StreamEvent>) {
        if let Some(stream) = self.streams.get(&stream) {
            stream.queue.push(event);
        }
    }

    /// If there are many clients, tells this one to stagger its reconnect after a failover: see
    /// [`ReconnectSpread`].
    fn advise_spread(&self, stream: StreamId) {
        if self.streams.len() >= SPREAD_STREAMS_MIN {
            let spread_ms = self.streams.len() as u64 * SPREAD_MS_PER_STREAM;
            self.push(stream, Event::Spread(ReconnectSpread { spread_ms }));
        }
    }

    /// Sends an event to the stream that the session is attached to. The event is built lazily,
    /// because followers have no such stream.
    fn push_to_session<E: Into<StreamEvent>>(&self, session: SessionId, event: impl FnOnce() -> E) {
        if let Some(attached) = self.attached.get(&session) {
            self.push(attached.stream, event());
        }
    }

    fn outcome(&mut self, origin: Origin, outcome: Outcome) {
        if let Origin::Session { session, ticket } = &origin
            && !matches!(outcome, Outcome::Granted { .. } | Outcome::Queued { .. })
        {
            self.cancelling.remove(&(*session, *ticket));
        }

        match origin {
            Origin::Node => {}
            // The lock table now accounts for the command, so its reservation is released.
            Origin::Limited(origin, reserved) => {
                drop(reserved);
                self.outcome(*origin, outcome);
            }
            Origin::Call(mut caller) => match (outcome, caller.queued.take()) {
                (Outcome::Queued { session, .. }, Some(queued)) => {
                    let _ = queued.send(session);
                    self.parked.entry(session).or_default().push(caller);
                }
                (other, _) => drop(caller.result_sender.send(CallResult::Outcome(other))),
            },
            Origin::Open { stream, key, attachment } => match outcome {
                Outcome::Opened { session, number } => {
                    if self.attach(stream, session, attachment, key) {
                        self.advise_spread(stream);
                        self.push(stream, convert::opened(key, session, number));
                    }
                }
                other => self.push(stream, convert::open_rejected(key, &other)),
            },
            Origin::Session { session, ticket } => match outcome {
                Outcome::Closed { .. } => self.lose(session, Reason::Closed),
                Outcome::SessionUnknown { .. } => self.lose(session, Reason::Expired),
                other => self
                    .push_to_session(session, || convert::ticket_outcome(session, ticket, other)),
            },
        }
    }

    fn event(&mut self, event: TableEvent) {
        match event {
            TableEvent::Granted { session, .. }
            | TableEvent::TakenBack { session, .. }
            | TableEvent::WaitEnded { session, .. } => {
                self.push_to_session(session, || convert::ticket_event(&event));
                self.respond_to_parked(session, event);
            }
            TableEvent::SessionEnded { session, cause } => {
                let reason = match cause {
                    EndCause::Expired | EndCause::Revoked | EndCause::Reopened => Reason::Expired,
                    EndCause::Closed => Reason::Closed,
                };
                self.lose(session, reason);
                self.respond_to_parked(session, event);
            }
            TableEvent::Revoked(ref hold) => {
                self.push_to_session(hold.session, || convert::ticket_revoked(hold));
            }
            TableEvent::RenewalUnknown { session } => self.lose(session, Reason::Expired),
            TableEvent::RenewalRejected { session, ref rejection } => {
                let error =
                    || convert::session_error(0, session.get(), convert::op_error(rejection));
                self.push_to_session(session, error);
            }
            TableEvent::Renewed { .. } => {} // `deliver` groups these by stream.
        }
    }

    fn respond_to_parked(&mut self, session: SessionId, event: TableEvent) {
        for caller in self.parked.remove(&session).unwrap_or_default() {
            let _ = caller.result_sender.send(CallResult::Parked(event.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use lock_table::{ReleaseCause, Ticket};

    use super::*;

    #[tokio::test]
    async fn reconnects_are_staggered_only_when_there_are_many_clients() {
        let (streams, session, queue) = (Streams::default(), SessionId::new(7), EventQueue::new());
        assert!(streams.resume(streams.open(queue.clone()), session, 1, 1));
        let after_renewal = async || {
            let renewed = TableEvent::Renewed { session, number: RenewalNumber::new(1) };
            streams.deliver(1, vec![Output::Event(renewed)]);
            queue.next().await.expect("the stream is open").events.split_off(1).pop()?.event
        };
        assert_eq!(after_renewal().await, None);
        (1..1_000).for_each(|_| _ = streams.open(EventQueue::new()));
        assert_eq!(
            after_renewal().await,
            Some(Event::Spread(ReconnectSpread { spread_ms: 1_000 }))
        );
    }

    #[test]
    fn resumes_wait_to_share_a_read_index_only_when_there_are_many_clients() {
        let (streams, start) = (Streams::default(), Instant::now());
        let after = |ms| start + Duration::from_millis(ms);
        assert_eq!(streams.join_resume_group(start), None);
        (0..1_000).for_each(|_| _ = streams.open(EventQueue::new()));
        let groups = [0, 19, 20, 100].map(|ms| streams.join_resume_group(after(ms)));
        assert_eq!(groups, [20, 20, 40, 120].map(|ms| Some(after(ms))));
    }

    #[test]
    fn a_resume_on_another_stream_waits_for_a_cancel() {
        let (streams, session) = (Streams::default(), SessionId::new(7));
        let [old, new] = [(); 2].map(|()| streams.open(EventQueue::new()));
        assert!(streams.resume(old, session, 1, 1));
        assert!(!streams.note_cancel(new, session, 1), "the session is not attached there");
        assert!(streams.note_cancel(old, session, 1));
        streams.expect(1, vec![Origin::Session { session, ticket: 1 }]);
        assert!(streams.resume(old, session, 1, 2));
        assert!(!streams.resume(new, session, 2, 3) && streams.is_attached(old, session));

        let outcome =
            Outcome::Finished { session, ticket: Ticket::new(1), how: ReleaseCause::Released };
        streams.deliver(1, vec![Output::Outcome { command: 0, outcome }]);
        assert!(streams.resume(new, session, 2, 4));
    }
}
