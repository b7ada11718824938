//! Converts errors to gRPC statuses, with a machine-readable reason each.
//!
//! UNAVAILABLE: nothing was proposed, try again, here or elsewhere. DEADLINE_EXCEEDED with `OUTCOME_UNKNOWN`: it may
//! have happened; repeat it with the same request id. INVALID_ARGUMENT names the field and the bound.

use std::collections::HashMap;
use std::time::Duration;

use lock_table::Rejection;
use raftlock_proto::v1::OpError;
use raftlock_proto::{SESSION_REQUEST_BYTES_MAX, reason};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::auth::AccessDenied;
use crate::raft::{ChangeRejected, Member, ReadError};
use crate::responses::convert;

/// The `domain` of our `google.rpc.ErrorInfo`.
const DOMAIN: &str = "raftlock";

/// Retry delay during an election: about as long as one takes after the leader's process has died. If its host has
/// failed, the election takes longer, and the caller retries a few times.
const ELECTION_WAIT: Duration = Duration::from_millis(50);

/// How long to wait when the proposal queue is full: it drains thousands a tick.
const BUSY_WAIT: Duration = Duration::from_millis(100);

/// A status with a reason, and a delay after which trying again may help.
pub fn with_reason(code: Code, reason: &str, message: impl Into<String>, retry: Option<Duration>) -> Status {
    let mut details = ErrorDetails::with_error_info(reason, DOMAIN, HashMap::new());
    if let Some(delay) = retry {
        details.set_retry_info(Some(delay));
    }
    Status::with_error_details(code, message, details)
}

pub fn no_leader() -> Status {
    let message = "no leader is known to this server; nothing was executed";
    with_reason(Code::Unavailable, reason::NO_LEADER, message, Some(ELECTION_WAIT))
}

/// Another node leads, and the caller asked not to be forwarded, or the leader changed just now.
pub fn not_leader(leader: Option<&(u64, Member)>) -> Status {
    let Some((id, node)) = leader else { return no_leader() };
    let hint = HashMap::from([
        ("leader_id".to_owned(), id.to_string()),
        ("leader_endpoint".to_owned(), node.client_address.clone()),
    ]);
    let mut details = ErrorDetails::with_error_info(reason::NOT_LEADER, DOMAIN, hint);
    details.set_retry_info(Some(Duration::ZERO));
    let message =
        format!("this server is not the leader (the leader is {}); nothing was executed", node.name);
    Status::with_error_details(Code::Unavailable, message, details)
}

pub fn busy() -> Status {
    let message = "the leader's proposal queue is full; nothing was executed";
    with_reason(Code::Unavailable, reason::QUEUE_BUSY, message, Some(BUSY_WAIT))
}

/// The error message for a new lock or session while the leader's disk is low.
pub const DISK_LOW: &str = "the leader is low on disk space and rejects new locks and sessions; nothing was executed. Renewals \
     and releases still work";

/// The leader's disk is low. No retry delay: an operator has to free space.
pub fn disk_low() -> Status {
    with_reason(Code::ResourceExhausted, reason::DISK_LOW, DISK_LOW, None)
}

/// The node starts, drains, or has stopped.
pub fn not_serving(what: &str) -> Status {
    with_reason(
        Code::Unavailable,
        reason::NOT_SERVING,
        format!("server unavailable: {what}"),
        Some(ELECTION_WAIT),
    )
}

pub fn outcome_unknown() -> Status {
    let message =
        "the outcome is unknown: the request may have been executed. Retry with the same request_id";
    with_reason(Code::DeadlineExceeded, reason::OUTCOME_UNKNOWN, message, Some(ELECTION_WAIT))
}

/// The status for the client whose stream of requests failed. tonic calls a malformed message INTERNAL; it is the client's error.
pub fn unread(status: Status) -> Status {
    if status.code() == Code::Internal { invalid(status.message()) } else { status }
}

/// The requester has no right to do this.
pub fn access_denied(refused: &AccessDenied) -> Status {
    let code = match refused {
        AccessDenied::Unknown(_) | AccessDenied::Expired(_) | AccessDenied::UnknownKey { .. } => {
            Code::Unauthenticated
        }
        // Every client, including released ones, retries and reads its token file again.
        AccessDenied::Expiring(_) | AccessDenied::KeysUnavailable(_) | AccessDenied::NewKey(_) => {
            Code::Unavailable
        }
        AccessDenied::Denied(_) => Code::PermissionDenied,
        AccessDenied::TooFast(..) | AccessDenied::TooMany(_) => Code::ResourceExhausted,
    };
    with_reason(code, refused.reason(), refused.to_string(), refused.retry_after())
}

/// Ends a watch whose credentials were removed from the ACL file. After a rotation the client has new ones, and every client, including
/// released ones, reconnects after `UNAVAILABLE`. A client without new credentials is then rejected.
pub fn credentials_removed() -> Status {
    not_serving("the credentials of this watch were removed from the ACL file; reconnect with current ones")
}

/// A new lock is refused because of a limit of the rights file.
pub fn limited(refusal: OpError) -> Status {
    let retry = (refusal.retry_after_ms > 0).then(|| Duration::from_millis(refusal.retry_after_ms));
    with_reason(Code::ResourceExhausted, &refusal.reason, refusal.message, retry)
}

/// Input that can never be right.
pub fn invalid(message: impl Into<String>) -> Status {
    with_reason(Code::InvalidArgument, reason::INVALID_ARGUMENT, message, None)
}

/// The answer of the HTTP port to gRPC calls.
pub fn no_client_port() -> Status {
    Status::unimplemented(
        "this port serves health probes and metrics; connect to the client port instead (--listen, 50051 by default)",
    )
}

pub fn too_large() -> Status {
    let message = format!("the message exceeds the limit of {SESSION_REQUEST_BYTES_MAX} bytes");
    with_reason(Code::ResourceExhausted, reason::MESSAGE_TOO_LARGE, message, None)
}

/// The client did not send its whole request in time.
pub fn too_slow() -> Status {
    Status::deadline_exceeded("timed out waiting for the complete request")
}

pub fn too_many_headers(most: usize) -> Status {
    let message = format!("the request exceeds the limit of {most} headers");
    with_reason(Code::ResourceExhausted, reason::MESSAGE_TOO_LARGE, message, None)
}

pub fn too_many_streams(most: usize) -> Status {
    let message = format!("this server has reached its limit of {most} session streams");
    with_reason(Code::ResourceExhausted, reason::TOO_MANY_STREAMS, message, Some(BUSY_WAIT))
}

/// The same for one client. It looks for another server, which may have a place.
pub fn too_many_watches_of(refused: &AccessDenied) -> Status {
    with_reason(Code::Unavailable, refused.reason(), refused.to_string(), Some(BUSY_WAIT))
}

pub fn too_many_watches() -> Status {
    let message = "this server has reached its limit of watches; try another server";
    with_reason(Code::Unavailable, reason::TOO_MANY_WATCHES, message, Some(BUSY_WAIT))
}

/// A watch that has to begin anew.
pub fn changes_missed() -> Status {
    let message = "the watch fell behind and missed changes; start a new watch";
    with_reason(Code::Aborted, reason::CHANGES_MISSED, message, Some(Duration::ZERO))
}

pub fn slow_consumer() -> Status {
    let message = "the client is not reading its stream fast enough; resume the session on a new stream";
    with_reason(Code::Aborted, reason::SLOW_CONSUMER, message, None)
}

pub fn read_failed(error: &ReadError, leader: Option<&(u64, Member)>) -> Status {
    match error {
        ReadError::NotLeader => not_leader(leader),
        ReadError::NoQuorum => no_leader(),
        ReadError::Stopped(_) => not_serving("stopped"),
    }
}

pub fn rejected(rejection: Rejection) -> Status {
    let (code, retry) = match rejection {
        Rejection::InvalidArgument { .. } | Rejection::RequestIdReused | Rejection::TicketGap { .. } => {
            (Code::InvalidArgument, None)
        }
        Rejection::TokenRequired | Rejection::RequestIdFinished => (Code::FailedPrecondition, None),
        Rejection::QueueFull { .. } | Rejection::LimitReached { .. } | Rejection::TableFull { .. } => {
            (Code::ResourceExhausted, None)
        }
        Rejection::NotConfigured => (Code::Unavailable, Some(ELECTION_WAIT)),
    };
    with_reason(code, convert::reason(&rejection), rejection.to_string(), retry)
}

pub fn membership(refused: &ChangeRejected) -> Status {
    let (code, reason) = match refused {
        ChangeRejected::NotLeader => return no_leader(),
        ChangeRejected::Unknown => (Code::DeadlineExceeded, reason::OUTCOME_UNKNOWN),
        ChangeRejected::NotFound(_) => (Code::NotFound, reason::NO_SUCH_MEMBER),
        ChangeRejected::Not(_) => (Code::FailedPrecondition, reason::MEMBERSHIP),
        ChangeRejected::Invalid(_) => (Code::InvalidArgument, reason::INVALID_ARGUMENT),
    };
    with_reason(code, reason, refused.to_string(), None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn nobody_is_sent_away_for_longer_than_an_election_takes() {
        // After a leader's process has died; its followers notice within a heartbeat.
        let config = Config::new("n", "data");
        let delay = no_leader().get_details_retry_info().and_then(|info| info.retry_delay);
        assert!(delay.is_some_and(|delay| delay <= config.heartbeat), "{delay:?}");
    }
}
