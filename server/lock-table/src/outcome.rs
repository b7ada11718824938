//! The outputs of a batch: one outcome per command, and events for the sessions that the
//! batch affected.
//!
//! Applying a command never fails: a lock that is already held is an ordinary outcome. A
//! [`Rejection`] means that a command was not executed at all, and says why.
//!
//! A *ticket* identifies a lock request within its session. A *hold* is a granted request. A *unary
//! lock* is acquired with a single RPC instead of a session stream. A *done mark* keeps a lock
//! unavailable for a while after its work has been completed.

use crate::types::{
    LeaseVersion, Metadata, Name, Owner, Rejection, RenewalNumber, RevocationCause, SessionId,
    Ticket, Token,
};

/// One output of [`LockTable::step`](crate::LockTable::step).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The result of a command in the batch. Each command has exactly one.
    Outcome {
        /// Index in [`Batch::commands`](crate::Batch::commands).
        command: usize,
        /// The command's result.
        outcome: Outcome,
    },
    /// An event for a session's client, whichever server it is connected to.
    Event(Event),
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "fields named after their types")]
pub enum Outcome {
    /// The new settings are in force.
    Configured,
    /// The cluster was already configured. Nothing changed.
    AlreadyConfigured,
    /// Every later grant gets a fencing token above `floor`, which is at least the requested floor.
    TokenFloorRaised { floor: Token },
    /// The session exists and its lease starts now.
    Opened {
        session: SessionId,
        /// The highest renewal number that the session has received.
        number: RenewalNumber,
    },
    /// The session has ended and its locks are released.
    Closed { session: SessionId },
    /// The ticket holds its locks. A retry gets the same fencing token. Only a unary lock has
    /// a `version`.
    Granted {
        session: SessionId,
        ticket: Ticket,
        token: Token,
        remaining_ms: u64,
        version: LeaseVersion,
    },
    /// The ticket waits in the queue.
    Queued {
        session: SessionId,
        ticket: Ticket,
        /// The queue position, where 1 is next. For a request with multiple locks, the highest of
        /// its positions.
        place: u32,
    },
    /// The locks are unavailable, and the request was not queued.
    Refused { session: SessionId, ticket: Ticket, contention: Contention },
    /// The ticket has ended.
    Finished { session: SessionId, ticket: Ticket, how: ReleaseCause },
    /// The token in the release is not the current one. Nothing changed.
    NotHolder {
        session: SessionId,
        ticket: Ticket,
        /// The current holder of the ticket's first lock. `None` if that lock has no holder, or the
        /// ticket is unknown.
        holder: Option<(Owner, Token)>,
    },
    /// An earlier call of the same owner already acquired this unary lock. The grant is unchanged,
    /// and its lease is renewed.
    AlreadyHeld { token: Token, remaining_ms: u64, version: LeaseVersion },
    /// The lock is unavailable, and the unary call was not queued. The table stores nothing about
    /// the call.
    UnaryRefused { contention: Contention },
    /// The unary lock is released.
    Unlocked { token: Token },
    /// The lease of the unary lock is renewed.
    Renewed { token: Token, remaining_ms: u64, version: LeaseVersion },
    /// The unary lock's metadata was updated, or a newer update had already been applied.
    Annotated { token: Token },
    /// The unary caller does not hold this lock, or holds it with a different fencing token.
    /// Nothing changed.
    UnaryNotHolder {
        /// The current holder, if there is one.
        holder: Option<Contention>,
    },
    /// The hold was revoked, by this command or an earlier one. Also the outcome of renewing a
    /// revoked unary lock.
    Revoked(Box<RevokedHold>),
    /// The command was not executed, for this reason.
    Rejected(Rejection),
    /// The session does not exist, or its lease has expired.
    SessionUnknown { session: SessionId },
}

/// Why a request was not granted immediately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contention {
    /// What blocks the request.
    pub kind: ContentionKind,
    /// The first lock name on which the request is blocked.
    pub name: Name,
    /// The owner of the blocking request. For `QueuedBehind`, that is the oldest waiter. Otherwise
    /// it is the holder whose lease expires last, among the 64 newest holders.
    pub owner: Owner,
    /// The holder's fencing token; `None` for a waiter.
    pub token: Option<Token>,
    /// The time left on that owner's lease. For display only; never use it as a deadline.
    pub remaining_ms: u64,
    /// The number of holders.
    pub holder_count: u32,
    /// The number of waiters.
    pub queue_length: u32,
    /// The metadata of the done mark, if the lock is marked done. Otherwise empty.
    pub metadata: Metadata,
    /// If a done mark blocks a run of a periodic job: how long after the previous run this run
    /// started. Otherwise 0.
    pub last_run_ms: u64,
}

/// What blocks a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentionKind {
    /// One or more conflicting holders.
    Held,
    /// An older waiter, which is served first. The holders, if there are any, would not block
    /// the request.
    QueuedBehind,
    /// A done mark, which lasts another `remaining_ms`. Requests cannot wait for a lock that is
    /// marked done.
    Done,
}

/// A revoked hold.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "fields named after their types")]
pub struct RevokedHold {
    /// The lock named in the command. The hold may cover other locks too.
    pub name: Name,
    pub owner: Owner,
    pub session: SessionId,
    pub ticket: Ticket,
    pub token: Token,
    /// The hold ends after this time at the latest.
    pub ends_in_ms: u64,
    pub revocation: RevocationCause,
}

/// How a ticket ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseCause {
    /// The client released or canceled the ticket while it held its locks.
    Released,
    /// The ticket was canceled before it was granted. If its acquire command arrives later, that
    /// command is not executed.
    Cancelled,
    /// The wait ended without a grant.
    WaitEnded,
    /// The locks were unavailable, and the request was not queued.
    Refused,
    /// The ticket was granted after a wait, but the client did not confirm the grant in time with a
    /// renewal or a retry.
    Unconfirmed,
    /// The hold was revoked.
    Revoked,
    /// The ticket has ended and the client has acknowledged it, so the table no longer knows
    /// the cause.
    Forgotten,
}

/// A change to a session that is not the outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "fields named after their types")]
pub enum Event {
    /// The lease was renewed.
    Renewed {
        session: SessionId,
        /// The highest renewal number that the session has received.
        number: RenewalNumber,
    },
    /// A renewal arrived for a session that does not exist.
    RenewalUnknown { session: SessionId },
    /// A renewal requested a TTL outside the limits. The lease was not renewed.
    RenewalRejected { session: SessionId, rejection: Rejection },
    /// A queued request was granted.
    Granted {
        session: SessionId,
        ticket: Ticket,
        token: Token,
        /// The time left on the lease, or the shorter time in which the client must confirm the
        /// grant (see `renewal`).
        remaining_ms: u64,
        /// The client may have died while it waited. If this is `Some`, the client must therefore
        /// confirm the grant with another renewal or a retry of the request, or else it loses the
        /// locks after `remaining_ms`. The value is the highest renewal number that the session has
        /// received so far.
        renewal: Option<RenewalNumber>,
        /// How long the request waited, in cluster time.
        waited_ms: u64,
    },
    /// A hold was revoked. It continues for `ends_in_ms`, after which [`Event::TakenBack`] follows.
    Revoked(Box<RevokedHold>),
    /// A hold has ended without a release: it was revoked, or its client did not confirm the grant
    /// in time (see [`Event::Granted`]).
    TakenBack { session: SessionId, ticket: Ticket, how: ReleaseCause },
    /// A wait ended without a grant. A waiting unary call has a session of its own, which ends too.
    WaitEnded {
        session: SessionId,
        ticket: Ticket,
        /// The request's last queue position.
        place: u32,
        /// What blocked the request; `None` if the only obstacle was its own expired lease.
        contention: Option<Contention>,
    },
    /// The session has ended: its locks are released and its queued requests are removed.
    SessionEnded { session: SessionId, cause: EndCause },
}

/// Why a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndCause {
    /// The lease expired.
    Expired,
    /// The client closed the session.
    Closed,
    /// The session was a unary lock that was revoked with immediate effect.
    Revoked,
    /// A done mark, which the table stores as a session, expired or was cleared early.
    Reopened,
}
