//! What the tickets of a session report to their callers.

use super::AcquireId;
use crate::error::LostReason;
use crate::info::{FencingToken, LockContention};
use crate::lease::BootTime;
use crate::wire::OpError;

/// What happened to a request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Effect {
    // The lock ends at `unconfirmed`, unless `Confirmed` comes before.
    Granted { token: FencingToken, attempts: u32, unconfirmed: Option<BootTime> },
    // The cluster has applied a renewal since the grant: the lock lasts as long as the session.
    Confirmed,
    Queued { place: u32 },
    NotAcquired(LockContention),
    // The request has ended, but the answer that said how was lost.
    Over,
    Failed(OpError),
    // The lock was lost before its release.
    Lost(LostReason),
    // The lock is released, or renewed as its caller asked.
    Done,
}

/// For the callers, in this order.
pub(crate) type Effects = Vec<(AcquireId, Effect)>;
