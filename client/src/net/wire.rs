//! The messages of the session stream: outgoing operations, which are queued here until the stream
//! has room, and server events.
//!
//! Operations are built directly as protobuf messages, whereas events are converted to this crate's
//! types. This file contains no policy. A malformed event is dropped, as if it had been lost. The
//! client recovers at its next *resume*, the operation that attaches a session to a stream and
//! returns the session's current state.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::{SESSION_REQUEST_BYTES_MAX, reason, v1};

use crate::error::Error;
use crate::info::{FencingToken, LockContention, Mode, Revocation};
use crate::schedule::RunStart;

/// The ID that the lock table gave a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SessionId(pub u64);

/// The credential that a client presents to resume a session. It is random, so that other clients
/// cannot guess it.
pub(crate) type SessionSecret = [u8; 16];

/// Correlates an open or a resume with its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key(pub u64);

/// The sequence number of a client's stream. A session belongs to the stream with the
/// highest number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Attachment(pub u64);

/// The sequence number of a request within its session, starting at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Ticket(pub u64);

impl Ticket {
    /// The placeholder in the response to a close, which has no ticket.
    pub(crate) const NONE: Ticket = Ticket(0);
}

/// The sequence number of an open or a renewal. Both use the same counter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Number(pub u64);

/// The lock names and options of an acquire.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockArguments {
    pub names: Vec<String>,
    pub mode: Mode,
    pub metadata: BTreeMap<String, String>,
    pub run: Option<Arc<RunStart>>,
    /// The maximum hold time, which the client enforces without telling the cluster.
    pub max_hold: Option<Duration>,
    /// Whether the holder intends to mark the lock done.
    pub marks_done: bool,
    /// Whether the lock is for a leader election. A canceled leader releases its lock without the
    /// lock delay.
    pub is_election: bool,
}

impl LockArguments {
    /// Builds the acquire operation. Call this again for every retry, because for a periodic job
    /// the operation contains the time since the run started.
    pub(crate) fn acquire(
        &self,
        session: SessionId,
        ticket: Ticket,
        wait: WaitLimit,
        acked: Ticket,
    ) -> Op {
        let (mode, permits, capacity) = match self.mode {
            Mode::Exclusive => (v1::Mode::Exclusive, 0, 0),
            Mode::Shared => (v1::Mode::Shared, 0, 0),
            Mode::Permits { permits, capacity } => (v1::Mode::Permits, permits, capacity),
        };

        Op::Acquire(v1::Acquire {
            session: session.0,
            ticket: ticket.0,
            names: self.names.clone(),
            mode: mode.into(),
            permits,
            capacity,
            metadata: self.metadata.clone(),
            acked: acked.0,
            wait: Some(match wait {
                Some(wait) => v1::acquire::Wait::WaitMs(millis(wait)),
                None => v1::acquire::Wait::WaitForever(true),
            }),
            unless_repeated: None,
            marks_done: self.marks_done,
            schedule: self.run.as_ref().map(|run| v1::Schedule {
                period_ms: millis(run.schedule.period()),
                min_gap_ms: run.schedule.min_gap.map_or(0, millis),
                elapsed_ms: millis(run.elapsed()),
            }),
        })
    }
}

/// How long a request may wait in the queue. Zero means that it never queues, and `None` that it
/// waits indefinitely.
pub(crate) type WaitLimit = Option<Duration>;

/// The operations waiting to be sent on one stream, in order. The caller takes a message whenever
/// the stream has room. Opens, resumes and renewals go first, because a lease must not wait behind
/// a burst of acquires. Each pending ticket has at most one operation here, which bounds the queue.
#[derive(Debug, Default)]
pub(crate) struct SendQueue {
    urgent: VecDeque<v1::SessionOp>,
    ordinary: VecDeque<v1::SessionOp>,
}

impl SendQueue {
    pub(crate) fn push(&mut self, op: Op) {
        let is_urgent = matches!(op, Op::Open(_) | Op::Resume(_) | Op::Renew(_));
        let queue = if is_urgent { &mut self.urgent } else { &mut self.ordinary };
        queue.push_back(v1::SessionOp { op: Some(op) });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.urgent.is_empty() && self.ordinary.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.urgent.clear();
        self.ordinary.clear();
    }

    /// Returns the next message: as many operations, in order, as fit within the size limit. One
    /// operation always fits, because names and metadata are limited.
    pub(crate) fn message(&mut self) -> Option<v1::SessionRequest> {
        let mut ops = Vec::new();
        let mut bytes = 0;
        while let Some(op) = self.urgent.front().or(self.ordinary.front()) {
            let length = op.encoded_len();
            // Tag and length prefix of the repeated field.
            bytes += 1 + prost::length_delimiter_len(length) + length;
            if bytes > SESSION_REQUEST_BYTES_MAX && !ops.is_empty() {
                break;
            }
            ops.extend(self.urgent.pop_front().or_else(|| self.ordinary.pop_front()));
        }
        (!ops.is_empty()).then_some(v1::SessionRequest { ops })
    }
}

#[derive(Clone, Debug)]
pub(crate) enum ServerEvent {
    Opened { key: Key, session: SessionId, number: Number },
    Resumed { key: Key, part: Resumed, more: bool },
    Renewed { sessions: Vec<SessionId>, number: Number },
    Outcome { session: SessionId, ticket: Ticket, outcome: TicketResponse },
    // The ticket's lock was revoked, but its session stays alive.
    Revoked { session: SessionId, ticket: Ticket, why: Revocation },
    // The session was closed or has expired.
    Lost { session: SessionId, key: Key },
    // The resume with this key failed, because a newer stream has taken over the session.
    Superseded { key: Key },
    // The cluster rejected an open or resume (identified by `key`), or a renewal (identified
    // by `session`).
    Failed { key: Key, session: SessionId, error: OpError },
    Draining,
    // `leader` is empty if the server leads, or does not report the leader.
    Moved { leader: String },
    // The period over which clients should spread their reconnects. See `keeper/spread.rs`.
    Spread(Duration),
}

/// A session's state, as reported in a resume response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Resumed {
    pub held: Vec<(Ticket, FencingToken)>,
    pub queued: Vec<(Ticket, u32)>,
    pub finished: Vec<Ticket>,
    pub acked: Ticket,
    pub number: Number,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TicketResponse {
    Granted(FencingToken),
    GrantedUnconfirmed(UnconfirmedGrant),
    Queued {
        position: u32,
    },
    NotAcquired(LockContention),
    Finished,
    /// The ticket is neither queued nor held, and the cluster no longer remembers its outcome.
    Forgotten,
    // The cluster freed the lock without a release, because it was revoked or its grant was not
    // confirmed in time.
    TakenBack {
        is_revoked: bool,
    },
    NotHolder,
    Error(OpError),
}

/// A provisional grant to a waiter, which may have died while it was queued. The cluster frees the
/// lock after `lasts`, unless it first applies a renewal newer than `renewal` or a retry of
/// the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnconfirmedGrant {
    pub token: FencingToken,
    pub renewal: Number,
    pub lasts: Duration,
}

/// The longest retry delay that a server can request.
pub(crate) const RETRY_AFTER_MAX: Duration = Duration::from_secs(5);

/// Why the cluster rejected an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OpError {
    pub reason: String,
    pub message: String,
    pub retry_after: Option<Duration>,
}

/// Converts the cluster's rejection of an operation.
impl From<OpError> for Error {
    fn from(OpError { reason, message, .. }: OpError) -> Error {
        let text = if message.is_empty() { reason.clone() } else { message };
        match reason.as_str() {
            reason::INVALID_ARGUMENT => Error::InvalidArgument(text),
            reason::QUEUE_FULL => Error::QueueFull(text),
            reason::LIMIT_REACHED | reason::RATE_LIMITED => Error::LimitReached(text),
            reason::PERMISSION_DENIED => Error::PermissionDenied(text),
            _ => Error::Refused { reason, message: text },
        }
    }
}

impl OpError {
    /// Whether the client should retry after a delay. The operation either was not executed or has
    /// an unknown outcome.
    pub(crate) fn is_transient(&self) -> bool {
        self.is_leaderless()
            || matches!(
                self.reason.as_str(),
                reason::QUEUE_BUSY | reason::OUTCOME_UNKNOWN | reason::NOT_CONFIGURED
            )
    }

    /// Whether a retry cannot succeed: the error is not transient, and the server names no delay.
    pub(crate) fn is_final(&self) -> bool {
        !self.is_transient() && self.retry_after.is_none()
    }

    /// Whether the server cannot reach a leader. Another server might, so the timeout that triggers
    /// a failover keeps running after this error.
    pub(crate) fn is_leaderless(&self) -> bool {
        matches!(self.reason.as_str(), reason::NOT_LEADER | reason::NO_LEADER | reason::NOT_SERVING)
    }

    /// Whether the leader is overloaded. An overloaded leader rejects new acquires first.
    pub(crate) fn is_busy(&self) -> bool {
        self.reason == reason::QUEUE_BUSY
    }

    pub(crate) fn is_not_attached(&self) -> bool {
        self.reason == reason::NOT_ATTACHED
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a protobuf event. Returns `None` if this version does not recognize the event.
pub(crate) fn event(event: v1::SessionEvent) -> Option<ServerEvent> {
    use v1::session_event::Event as Wire;
    use v1::session_lost::Reason;

    Some(match event.event? {
        Wire::Opened(m) => ServerEvent::Opened {
            key: Key(m.key),
            session: SessionId(m.session),
            number: Number(m.number),
        },
        Wire::Resumed(m) => ServerEvent::Resumed {
            key: Key(m.key),
            more: m.more,
            part: Resumed {
                held: m
                    .held
                    .iter()
                    .map(|h| (Ticket(h.ticket), FencingToken::from(h.token)))
                    .collect(),
                queued: m.queued.iter().map(|q| (Ticket(q.ticket), q.place)).collect(),
                finished: m.finished.into_iter().map(Ticket).collect(),
                acked: Ticket(m.acked),
                number: Number(m.number),
            },
        },
        Wire::Renewed(m) => ServerEvent::Renewed {
            sessions: m.sessions.into_iter().map(SessionId).collect(),
            number: Number(m.number),
        },
        Wire::Outcome(m) => {
            let session = SessionId(m.session);
            let ticket = Ticket(m.ticket);
            match outcome(m.outcome?) {
                Ok(outcome) => ServerEvent::Outcome { session, ticket, outcome },
                Err(why) => ServerEvent::Revoked { session, ticket, why },
            }
        }
        Wire::Lost(m) => match m.reason() {
            Reason::Expired | Reason::Closed => {
                ServerEvent::Lost { session: SessionId(m.session), key: Key(m.key) }
            }
            // With a key, this is the response to a failed resume. With key 0, it only tells an old
            // stream that the client's newer stream has taken over. The client knows that already,
            // so the next arm ignores it.
            Reason::Superseded if m.key != 0 => ServerEvent::Superseded { key: Key(m.key) },
            Reason::Superseded | Reason::Unspecified => return None,
        },
        Wire::Error(m) => ServerEvent::Failed {
            key: Key(m.key),
            session: SessionId(m.session),
            error: op_error(m.error?),
        },
        Wire::Draining(_) => ServerEvent::Draining,
        Wire::Moved(m) => ServerEvent::Moved { leader: m.leader },
        Wire::Spread(m) => ServerEvent::Spread(Duration::from_millis(m.spread_ms)),
    })
}

/// Converts a ticket's outcome. A revocation is returned as `Err`, because it is not a response to
/// any operation.
fn outcome(outcome: v1::ticket_outcome::Outcome) -> Result<TicketResponse, Revocation> {
    use v1::finished::How;
    use v1::ticket_outcome::Outcome as Wire;

    Ok(match outcome {
        Wire::Granted(m) if m.unheard_ms == 0 => {
            TicketResponse::Granted(FencingToken::from(m.token))
        }
        Wire::Granted(m) => TicketResponse::GrantedUnconfirmed(UnconfirmedGrant {
            token: FencingToken::from(m.token),
            renewal: Number(m.renewal),
            lasts: Duration::from_millis(m.unheard_ms),
        }),
        Wire::Queued(m) => TicketResponse::Queued { position: m.place },
        Wire::Refused(m) | Wire::WaitEnded(m) => TicketResponse::NotAcquired(contention(m)),
        Wire::Finished(m) => match m.how() {
            How::Revoked => TicketResponse::TakenBack { is_revoked: true },
            How::Unheard => TicketResponse::TakenBack { is_revoked: false },
            How::Forgotten => TicketResponse::Forgotten,
            _ => TicketResponse::Finished,
        },
        Wire::NotHolder(_) => TicketResponse::NotHolder,
        Wire::Error(m) => TicketResponse::Error(op_error(m)),
        Wire::Revoked(m) => return Err(Revocation { by: m.by, reason: m.reason }),
    })
}

fn contention(m: v1::Contention) -> LockContention {
    let (is_held, is_done) = match m.kind() {
        v1::contention::Kind::QueuedBehind => (false, false),
        v1::contention::Kind::Done => (true, true),
        _ => (true, false),
    };
    LockContention {
        name: m.name,
        owner: m.owner,
        token: (m.token != 0).then(|| FencingToken::from(m.token)),
        remaining: is_held.then(|| Duration::from_millis(m.remaining_ms)),
        holder_count: m.holder_count,
        queue_length: m.queue_length,
        position: (m.place != 0).then_some(m.place),
        done: is_done.then_some(m.metadata),
        last_run: (m.last_run_ms != 0).then(|| Duration::from_millis(m.last_run_ms)),
    }
}

fn op_error(m: v1::OpError) -> OpError {
    OpError {
        reason: m.reason,
        message: m.message,
        retry_after: (m.retry_after_ms != 0)
            .then(|| Duration::from_millis(m.retry_after_ms).min(RETRY_AFTER_MAX)),
    }
}

#[cfg(test)]
mod tests {
    use raftlock_proto::limits;

    use super::*;

    fn acquire_of(ticket: u64, names: usize, name_bytes: usize) -> Op {
        let names = (0..names).map(|i| format!("{i:0name_bytes$}")).collect();
        let lock = LockArguments { names, ..LockArguments::default() };
        lock.acquire(SessionId(1), Ticket(ticket), None, Ticket(1))
    }

    #[test]
    fn no_message_exceeds_its_limit_and_no_operation_is_left_behind() {
        let mut queue = SendQueue::default();
        for ticket in 1..=2_000 {
            queue.push(acquire_of(ticket, 1 + (ticket as usize % 7), 40 + (ticket as usize % 400)));
        }
        let (mut messages, mut tickets) = (0, Vec::new());
        while let Some(message) = queue.message() {
            assert!(
                message.encoded_len() <= SESSION_REQUEST_BYTES_MAX,
                "{}",
                message.encoded_len()
            );
            messages += 1;
            for op in message.ops {
                match op.op {
                    Some(Op::Acquire(m)) => tickets.push(m.ticket),
                    other => panic!("{other:?}"),
                }
            }
        }
        assert_eq!(tickets, (1..=2_000).collect::<Vec<_>>());
        assert!((10..100).contains(&messages), "{messages} messages");
    }

    #[test]
    fn the_largest_operation_fits_into_one_message() {
        let mut lock = LockArguments {
            names: (0..limits::NAMES_MAX).map(|i| format!("{i:0512}")).collect(),
            mode: Mode::Permits { permits: u32::MAX, capacity: u32::MAX },
            ..LockArguments::default()
        };
        // Tiny keys with empty values have the highest encoding overhead.
        lock.metadata = (0..limits::METADATA_BYTES_MAX / 2)
            .map(|i| (format!("{i:02}"), String::new()))
            .collect();
        let ticket = Ticket(u64::MAX);
        let mut queue = SendQueue::default();
        queue.push(lock.acquire(SessionId(u64::MAX), ticket, Some(Duration::MAX), ticket));
        assert!(queue.message().unwrap().encoded_len() <= SESSION_REQUEST_BYTES_MAX);
    }

    #[test]
    fn renewals_overtake_a_burst_of_acquires() {
        let mut queue = SendQueue::default();
        for ticket in 1..=5_000 {
            queue.push(acquire_of(ticket, 1, 100));
        }
        queue.push(Op::Renew(v1::RenewSessions {
            sessions: vec![1],
            number: 2,
            ..Default::default()
        }));
        let first = queue.message().unwrap();
        assert!(matches!(first.ops[0].op, Some(Op::Renew(_))));
        assert!(!queue.is_empty());
    }
}
