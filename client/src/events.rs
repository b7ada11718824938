//! The events that a client passes to its event hook. `report` creates them, and `queue` delivers
//! them to the hook.

pub(crate) mod queue;
pub(crate) mod report;

use std::time::Duration;

use crate::error::LostReason;
use crate::info::FencingToken;

/// An event for the hook set with [`ClientBuilder::on_event`](crate::ClientBuilder::on_event). Each
/// grant produces one `Acquired`, followed by exactly one of `Released` or `Lost`. Each acquire that
/// fails produces one `Failed`.
///
/// Later releases may add events, [failure kinds](FailureKind) and [loss causes](LostReason).
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let builder = raftlock::Client::builder().endpoints(cluster.endpoints());
/// let (events, received) = std::sync::mpsc::channel();
/// let client = builder.on_event(move |event| events.send(event.kind()).unwrap()).connect().await?;
/// client.lock("payment:42").await?.release().await?;
/// client.close().await; // delivers the queued events
/// assert_eq!(Vec::from_iter(received.try_iter()), ["acquired", "released"]);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LockEvent {
    /// A lock was granted.
    #[non_exhaustive]
    Acquired {
        /// The lock names, in the order requested.
        names: Vec<String>,
        /// The fencing token.
        token: FencingToken,
        /// The time from the request to the grant.
        waited: Duration,
    },
    /// A lock was released or marked done.
    #[non_exhaustive]
    Released {
        /// The lock names, in the order requested.
        names: Vec<String>,
        /// The fencing token.
        token: FencingToken,
        /// The time since the grant.
        held: Duration,
    },
    /// A lock was lost.
    #[non_exhaustive]
    Lost {
        /// The lock names, in the order requested.
        names: Vec<String>,
        /// The fencing token.
        token: FencingToken,
        /// The time since the grant.
        held: Duration,
        /// The cause. Use its [`code`](LostReason::code) as a metric label.
        reason: LostReason,
        /// A human-readable explanation. For an expired lease, it includes each server's
        /// last error.
        detail: String,
    },
    /// An acquire failed, or a try-lock was denied. A skipped job, a wait that the caller cancels,
    /// and an attempt that `lead` retries are not failures.
    #[non_exhaustive]
    Failed {
        /// The lock names, in the order requested.
        names: Vec<String>,
        /// The time from the request to the failure.
        waited: Duration,
        /// The kind of error. Use its [`code`](FailureKind::code) as a metric label.
        failure: FailureKind,
    },
    /// `once` or `every` did not run its work, because the job was done or not due.
    #[non_exhaustive]
    Skipped {
        /// The lock name.
        name: String,
        /// For `every`: the time from the start of the previous run to the start of this run,
        /// if known.
        last_run: Option<Duration>,
    },
    /// The server in use failed or is shutting down, so the client moves to another one.
    #[non_exhaustive]
    Failover {
        /// The server's `host:port`, as configured.
        endpoint: String,
        /// A human-readable description of the failure.
        reason: String,
    },
}

impl LockEvent {
    /// Returns `acquired`, `released`, `lost`, `failed`, `skipped` or `failover`, for use as a
    /// metric label.
    pub fn kind(&self) -> &'static str {
        match self {
            LockEvent::Acquired { .. } => "acquired",
            LockEvent::Released { .. } => "released",
            LockEvent::Lost { .. } => "lost",
            LockEvent::Failed { .. } => "failed",
            LockEvent::Skipped { .. } => "skipped",
            LockEvent::Failover { .. } => "failover",
        }
    }
}

/// Why an acquire failed, in a [`LockEvent::Failed`].
///
/// ```
/// assert_eq!(raftlock::FailureKind::PermissionDenied.code(), "permission_denied");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FailureKind {
    /// A try-lock, or a wait of zero, found the lock unavailable.
    Busy,
    /// The lock was still unavailable when the wait timed out.
    Timeout,
    /// The lock is marked done.
    Done,
    /// No server responded in time.
    Unavailable,
    /// Authentication failed, or the principal lacks a permission.
    PermissionDenied,
    /// A quota, the lock table, the lock's queue or the leader's disk is full.
    LimitReached,
    /// An argument is invalid.
    InvalidArgument,
    /// Any other error.
    Other,
}

impl FailureKind {
    /// Returns the name that all RaftLock clients use for this kind, for logs and metric labels.
    pub fn code(self) -> &'static str {
        match self {
            FailureKind::Busy => "busy",
            FailureKind::Timeout => "timeout",
            FailureKind::Done => "done",
            FailureKind::Unavailable => "unavailable",
            FailureKind::PermissionDenied => "permission_denied",
            FailureKind::LimitReached => "limit_reached",
            FailureKind::InvalidArgument => "invalid_argument",
            FailureKind::Other => "other",
        }
    }
}

impl LostReason {
    /// Returns the name that all RaftLock clients use for this cause, for logs and metric labels:
    /// `expired`, `revoked`, `not_holder`, `max_hold` or `closed`.
    /// [`Released`](LostReason::Released) is `released`.
    pub fn code(self) -> &'static str {
        match self {
            LostReason::Expired | LostReason::SessionEnded => "expired",
            LostReason::Revoked => "revoked",
            LostReason::NotHolder => "not_holder",
            LostReason::MaxHold => "max_hold",
            LostReason::ClientClosed => "closed",
            LostReason::Released => "released",
        }
    }
}
