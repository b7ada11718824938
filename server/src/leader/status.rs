//! Converts errors to gRPC statuses, each with a machine-readable reason.
//!
//! - UNAVAILABLE: nothing was executed, except that a waiting `Lock` may be queued. Retry on this
//!   server or another.
//! - DEADLINE_EXCEEDED with `OUTCOME_UNKNOWN`: the request may have been executed. Retry with the
//!   same request ID.
//! - INVALID_ARGUMENT: the message names the field and its valid range.

use std::collections::HashMap;
use std::time::Duration;

use lock_table::Rejection;
use raftlock_proto::v1::OpError;
use raftlock_proto::{BEHIND_KEY, SESSION_REQUEST_BYTES_MAX, WAIT_MS_MAX_KEY, reason};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::auth::AccessDenied;
use crate::observers::WATCHERS_MAX;
use crate::raft::{ChangeRejected, Member, ReadError};
use crate::responses::convert;

/// The `domain` of our `google.rpc.ErrorInfo`.
const DOMAIN: &str = "raftlock";

/// Retry delay while there is no leader: about as long as a failover takes after the leader's
/// process has died. If the leader's whole host has failed, failover takes longer, and the caller
/// retries a few times.
const ELECTION_WAIT: Duration = Duration::from_millis(50);

/// Retry delay when the proposal queue is full. It is short, because each batch takes thousands of
/// commands off the queue.
const BUSY_WAIT: Duration = Duration::from_millis(100);

/// Builds a status with a reason and an optional retry delay.
pub fn with_reason(
    code: Code,
    reason: &str,
    message: impl Into<String>,
    retry: Option<Duration>,
) -> Status {
    with_metadata(code, reason, message, retry, HashMap::new())
}

/// Like [`with_reason`], with entries for the metadata of its `ErrorInfo`.
pub fn with_metadata(
    code: Code,
    reason: &str,
    message: impl Into<String>,
    retry: Option<Duration>,
    metadata: impl IntoIterator<Item = (String, String)>,
) -> Status {
    let mut details = ErrorDetails::with_error_info(reason, DOMAIN, HashMap::from_iter(metadata));
    if let Some(delay) = retry {
        details.set_retry_info(Some(delay));
    }
    Status::with_error_details(code, message, details)
}

pub fn no_leader() -> Status {
    let message = "no leader is known to this server; nothing was executed";
    with_reason(Code::Unavailable, reason::NO_LEADER, message, Some(ELECTION_WAIT))
}

/// Another server is the leader, and either the caller disabled forwarding or the leader has
/// just changed.
pub fn not_leader(leader: Option<&(u64, Member)>) -> Status {
    let Some((id, node)) = leader else { return no_leader() };
    let hint = HashMap::from([
        ("leader_id".to_owned(), id.to_string()),
        ("leader_endpoint".to_owned(), node.client_address.clone()),
    ]);
    let mut details = ErrorDetails::with_error_info(reason::NOT_LEADER, DOMAIN, hint);
    details.set_retry_info(Some(Duration::ZERO));
    let message = format!(
        "this server is not the leader (the leader is {}); nothing was executed",
        node.name
    );
    Status::with_error_details(Code::Unavailable, message, details)
}

pub fn single_server() -> Status {
    let message = "this server is the only member of its cluster; nothing was executed";
    with_reason(Code::FailedPrecondition, reason::SINGLE_SERVER, message, None)
}

pub fn busy() -> Status {
    let message = "the server is overloaded; nothing was executed";
    with_reason(Code::Unavailable, reason::QUEUE_BUSY, message, Some(BUSY_WAIT))
}

/// The server is starting, draining or stopped.
pub fn not_serving(what: &str) -> Status {
    with_reason(
        Code::Unavailable,
        reason::NOT_SERVING,
        format!("server unavailable: {what}"),
        Some(ELECTION_WAIT),
    )
}

/// This server cannot serve a watch from its own lock table.
pub fn too_far_behind() -> Status {
    let message = "server unavailable: too far behind the leader";
    let metadata = [(BEHIND_KEY.to_owned(), "true".to_owned())];
    with_metadata(Code::Unavailable, reason::NOT_SERVING, message, Some(ELECTION_WAIT), metadata)
}

/// Adds the cluster's limit to the rejection of a `Lock` call whose `wait_ms` exceeds it.
pub fn wait_too_long(rejection: &Status, wait_ms_max: u64) -> Status {
    let metadata = [(WAIT_MS_MAX_KEY.to_owned(), wait_ms_max.to_string())];
    with_metadata(rejection.code(), reason::INVALID_ARGUMENT, rejection.message(), None, metadata)
}

pub fn outcome_unknown() -> Status {
    let message = "the outcome is unknown: the request may have been executed. Retry with the same request_id";
    with_reason(Code::DeadlineExceeded, reason::OUTCOME_UNKNOWN, message, Some(ELECTION_WAIT))
}

/// Converts an error from reading a request stream. tonic reports a malformed message as INTERNAL,
/// but it is the sender's fault.
pub fn unread(status: Status) -> Status {
    if status.code() == Code::Internal { invalid(status.message()) } else { status }
}

/// Converts an authentication, authorization or quota error.
pub fn access_denied(error: &AccessDenied) -> Status {
    let code = match error {
        AccessDenied::Unknown(_) | AccessDenied::Expired(_) | AccessDenied::UnknownKey { .. } => {
            Code::Unauthenticated
        }
        // `UNAVAILABLE` makes clients of all versions reread their token file and retry.
        AccessDenied::Expiring(_) | AccessDenied::KeysUnavailable(_) | AccessDenied::NewKey(_) => {
            Code::Unavailable
        }
        AccessDenied::Denied(_) => Code::PermissionDenied,
        AccessDenied::TooFast(..) | AccessDenied::TooMany(_) => Code::ResourceExhausted,
    };
    with_reason(code, error.reason(), error.to_string(), error.retry_after())
}

/// Closes a watch whose credentials were removed from the ACL file. `UNAVAILABLE` makes clients of
/// all versions reconnect, so a watch survives a credential rotation. A client that has no new
/// credentials is rejected when it reconnects.
pub fn credentials_removed() -> Status {
    not_serving(
        "the credentials of this watch were removed from the ACL file; reconnect with current ones",
    )
}

/// The request exceeds a quota or rate limit in the ACL file.
pub fn limited(error: OpError) -> Status {
    let retry = (error.retry_after_ms > 0).then(|| Duration::from_millis(error.retry_after_ms));
    with_reason(Code::ResourceExhausted, &error.reason, error.message, retry)
}

/// The request is invalid, so a retry cannot succeed.
pub fn invalid(message: impl Into<String>) -> Status {
    with_reason(Code::InvalidArgument, reason::INVALID_ARGUMENT, message, None)
}

/// The response to a gRPC call on the port for probes and metrics.
pub fn no_client_port() -> Status {
    Status::unimplemented(
        "this port serves health probes and metrics; connect to the client port instead (--listen, 50051 by default)",
    )
}

pub fn leader_too_old() -> Status {
    Status::unimplemented(
        "the leader runs a release without this method; nothing was executed. Upgrade all servers",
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

pub fn too_many_headers(max: usize, bytes_max: u32) -> Status {
    let message =
        format!("the request exceeds the limit of {max} headers or {bytes_max} bytes of headers");
    with_reason(Code::ResourceExhausted, reason::MESSAGE_TOO_LARGE, message, None)
}

pub fn too_many_streams(max: usize) -> Status {
    let message = format!("this server has reached its limit of {max} session streams");
    with_reason(Code::ResourceExhausted, reason::TOO_MANY_STREAMS, message, Some(BUSY_WAIT))
}

/// A watch exceeds its principal's `streams` quota. UNAVAILABLE makes the client try another
/// server, which may have a free slot.
pub fn too_many_watches_of(error: &AccessDenied) -> Status {
    with_reason(Code::Unavailable, error.reason(), error.to_string(), Some(BUSY_WAIT))
}

pub fn too_many_watches() -> Status {
    let message =
        format!("this server has reached its limit of {WATCHERS_MAX} watches; try another server");
    with_reason(Code::Unavailable, reason::TOO_MANY_WATCHES, message, Some(BUSY_WAIT))
}

/// A watch has fallen behind, and must be restarted.
pub fn changes_missed() -> Status {
    let message = "the watch fell behind and missed changes; start a new watch";
    with_reason(Code::Aborted, reason::CHANGES_MISSED, message, Some(Duration::ZERO))
}

pub fn slow_consumer() -> Status {
    let message =
        "the client is not reading its stream fast enough; resume the session on a new stream";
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
        Rejection::InvalidArgument { .. }
        | Rejection::RequestIdReused
        | Rejection::TicketGap { .. } => (Code::InvalidArgument, None),
        Rejection::TokenRequired | Rejection::RequestIdFinished => (Code::FailedPrecondition, None),
        Rejection::QueueFull { .. }
        | Rejection::LimitReached { .. }
        | Rejection::TableFull { .. } => (Code::ResourceExhausted, None),
        Rejection::NotConfigured => (Code::Unavailable, Some(ELECTION_WAIT)),
    };
    with_reason(code, convert::reason(&rejection), rejection.to_string(), retry)
}

pub fn membership(error: &ChangeRejected) -> Status {
    let (code, reason) = match error {
        ChangeRejected::NotLeader => return no_leader(),
        ChangeRejected::Unknown => (Code::DeadlineExceeded, reason::OUTCOME_UNKNOWN),
        ChangeRejected::NotFound(_) => (Code::NotFound, reason::NO_SUCH_MEMBER),
        ChangeRejected::Not(_) => (Code::FailedPrecondition, reason::MEMBERSHIP),
        ChangeRejected::Invalid(_) => (Code::InvalidArgument, reason::INVALID_ARGUMENT),
    };
    with_reason(code, reason, error.to_string(), None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn the_retry_delay_without_a_leader_is_at_most_one_heartbeat() {
        // When the leader's process dies, its followers notice within a heartbeat.
        let config = Config::new("n", "data");
        let delay = no_leader().get_details_retry_info().and_then(|info| info.retry_delay);
        assert!(delay.is_some_and(|delay| delay <= config.heartbeat), "{delay:?}");
    }
}
