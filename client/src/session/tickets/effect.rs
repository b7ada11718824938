//! The outcomes that a session reports to the callers of its requests.

use super::CallId;
use crate::error::LostReason;
use crate::info::{FencingToken, LockContention};
use crate::net::wire::OpError;
use crate::session::lease::BootTime;

/// What happened to a request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Effect {
    // If `unconfirmed` is set, the grant is provisional: the lock expires at that time unless
    // `Confirmed` arrives first.
    Granted { token: FencingToken, attempts: u32, unconfirmed: Option<BootTime> },
    // A renewal has confirmed the provisional grant, by showing that the client is alive. The lock
    // now lasts as long as the session.
    Confirmed,
    Queued { position: u32 },
    NotAcquired(LockContention),
    // The request is no longer queued or held, but the response with its outcome was lost.
    OutcomeLost,
    Failed(OpError),
    // The lock was lost before its release.
    Lost(LostReason),
    // The caller's release, renewal or metadata update succeeded.
    Done,
}

/// The effects to deliver to callers, in order.
pub(crate) type Effects = Vec<(CallId, Effect)>;
