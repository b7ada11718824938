//! Gives a `Lock` without a request ID one of its own.
//!
//! The lock table takes two calls with the same owner and request ID for one request, also if both
//! have none. Two workers with one `client_id` would then both hold the lock, with the same fencing
//! token.

use raftlock_proto::v1::{LockRequest, LockResponse};

use crate::raft::random_u64;

/// Returns whether it has set a request ID. Call this once, before the request is forwarded, so
/// that resending it to a new leader still counts as a retry.
pub(super) fn invent_if_missing(request: &mut LockRequest) -> bool {
    // A long poll needs the client's own ID, and is rejected without one.
    let is_needed = request.request_id.is_empty() && request.answer_ms == 0;
    if is_needed {
        request.request_id = format!("{:016x}", random_u64());
    }
    is_needed
}

/// Tells a caller that may have meant to retry or renew why its own `client_id` has the lock.
pub(super) fn explain_denial(response: &mut LockResponse, client_id: &str) {
    if !response.success && !response.done && response.holder == client_id {
        response.message += "; that is your own client_id: to retry a Lock, send a request_id, and to extend a lease, call Renew";
    }
}
