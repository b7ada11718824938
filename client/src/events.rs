//! The events that a client passes to its event hook. `report` creates them, and `queue` delivers
//! them to the hook.

pub(crate) mod queue;
pub(crate) mod report;

use std::time::Duration;

use crate::error::LostReason;
use crate::info::FencingToken;

/// An event for the hook set with [`ClientBuilder::on_event`](crate::ClientBuilder::on_event). Each
/// grant produces one `Acquired`, followed by exactly one of `Released` or `Lost`.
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
    /// Returns `acquired`, `released`, `lost`, `skipped` or `failover`, for use as a metric label.
    pub fn kind(&self) -> &'static str {
        match self {
            LockEvent::Acquired { .. } => "acquired",
            LockEvent::Released { .. } => "released",
            LockEvent::Lost { .. } => "lost",
            LockEvent::Skipped { .. } => "skipped",
            LockEvent::Failover { .. } => "failover",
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
