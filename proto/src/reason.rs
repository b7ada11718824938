//! Machine-readable error reasons, as found in `google.rpc.ErrorInfo` and in the `OpError` of
//! session streams.
//!
//! Match on the reason, not on the message: reasons are stable, but messages may change
//! between releases.

/// `INVALID_ARGUMENT`. A field is missing, malformed or out of range. The message names the field
/// and its valid range. Fix the request; do not retry it unchanged. If a `Lock` exceeds the limit
/// on `wait_ms`, the `ErrorInfo` metadata has that limit in `wait_ms_max`.
pub const INVALID_ARGUMENT: &str = "INVALID_ARGUMENT";
/// `RESOURCE_EXHAUSTED`. The request is larger than 64 KiB or has too many headers. Send a smaller
/// request; do not retry it unchanged.
pub const MESSAGE_TOO_LARGE: &str = "MESSAGE_TOO_LARGE";
/// `INVALID_ARGUMENT`. The `request_id` or ticket is already in use with different arguments. Retry
/// with the original arguments, or use a new `request_id` or ticket for a new request.
pub const REQUEST_ID_REUSED: &str = "REQUEST_ID_REUSED";
/// `FAILED_PRECONDITION`. `Unlock` was already called for this `request_id`, so the `Lock` call is
/// treated as a delayed duplicate. Use a new `request_id` to acquire the lock again.
pub const REQUEST_ID_FINISHED: &str = "REQUEST_ID_FINISHED";
/// Session streams only. The ticket is at least `ticket_window` ahead of the session's `acked`
/// value. Wait for the outcomes of earlier tickets, then retry with a higher `acked`.
pub const TICKET_GAP: &str = "TICKET_GAP";
/// `FAILED_PRECONDITION`. The owner holds the lock more than once, so the `Unlock` or `Renew` call
/// is ambiguous. Retry with the `fencing_token` of the intended grant.
pub const TOKEN_REQUIRED: &str = "TOKEN_REQUIRED";
/// `RESOURCE_EXHAUSTED`. The lock already has `waiters_per_lock_max` waiters. Retry when the queue
/// is shorter, or raise the limit with `raftlock limits`.
pub const QUEUE_FULL: &str = "QUEUE_FULL";
/// `RESOURCE_EXHAUSTED` or `UNAVAILABLE`. A cluster limit or one of the principal's quotas has been
/// reached, and the message says which. Retry once usage has dropped, or raise the limit or quota.
/// `UNAVAILABLE` means that a watch exceeded the per-server `streams` quota: retry on
/// another server.
pub const LIMIT_REACHED: &str = "LIMIT_REACHED";
/// `UNAVAILABLE`. The cluster was just bootstrapped and has not committed its initial settings. The
/// request was not executed. Retry after a short delay.
pub const NOT_CONFIGURED: &str = "NOT_CONFIGURED";
/// `UNAVAILABLE`. The server knows of no leader that has a quorum, for example during an election
/// or a partition. The request was not executed. Retry, preferably on another server.
pub const NO_LEADER: &str = "NO_LEADER";
/// `UNAVAILABLE`. The server is not the leader, and either forwarding was disabled or the leader
/// just changed. The request was not executed. Retry; the `ErrorInfo` metadata has the leader's
/// address in `leader_endpoint`.
pub const NOT_LEADER: &str = "NOT_LEADER";
/// `FAILED_PRECONDITION`. The request has the `raftlock-no-single-server` header, and the server is
/// the only member of its cluster. The request was not executed. Retry without the header, unless
/// another of your endpoints reports a different cluster ID.
pub const SINGLE_SERVER: &str = "SINGLE_SERVER";
/// `UNAVAILABLE`. The server is starting, shutting down, or too far behind the leader to serve a
/// watch. Retry on another server. The request was not executed, except that a waiting `Lock` may
/// already be queued: retry with the same `request_id` to keep its position. If the server is
/// behind, the `ErrorInfo` metadata has the key `behind`.
pub const NOT_SERVING: &str = "NOT_SERVING";
/// `UNAVAILABLE`. The leader, or the server that forwards to it, is overloaded. The request was not
/// executed. Retry after the suggested delay.
pub const QUEUE_BUSY: &str = "QUEUE_BUSY";
/// `DEADLINE_EXCEEDED`. The request may or may not have been executed, for example because the
/// leader changed or the deadline passed. Retry with the same `request_id` or `fencing_token`.
/// After `ChangeMembers`, check `Status` first.
pub const OUTCOME_UNKNOWN: &str = "OUTCOME_UNKNOWN";
/// `RESOURCE_EXHAUSTED` or `FAILED_PRECONDITION`. The leader is low on disk space and rejects new
/// locks and sessions. Renewals and releases still work. Retrying does not help until an operator
/// frees space. `FAILED_PRECONDITION` occurs only on the peer port, when a server that is low on
/// disk space declines a leadership transfer.
pub const DISK_LOW: &str = "DISK_LOW";
/// `RESOURCE_EXHAUSTED`. The server has reached its maximum number of session streams. Retry on
/// another server, or after the suggested delay.
pub const TOO_MANY_STREAMS: &str = "TOO_MANY_STREAMS";
/// `UNAVAILABLE`. The server has reached its maximum number of watches. Retry on another server.
pub const TOO_MANY_WATCHES: &str = "TOO_MANY_WATCHES";
/// `ABORTED`. The watch fell too far behind, and the server dropped changes. Start a new watch to
/// get the current state.
pub const CHANGES_MISSED: &str = "CHANGES_MISSED";
/// `ABORTED`. The client did not read its session stream fast enough, so the server closed the
/// stream. Open a new stream and resume the sessions.
pub const SLOW_CONSUMER: &str = "SLOW_CONSUMER";
/// Session streams only. The session is not attached to this stream, so the operation was not
/// executed. Send `ResumeSession`, then retry.
pub const NOT_ATTACHED: &str = "NOT_ATTACHED";
/// `UNAUTHENTICATED`. The client sent no credentials, or its auth token or certificate matches no
/// principal in the ACL file. Fix the credentials or the ACL file before retrying.
pub const UNAUTHENTICATED: &str = "UNAUTHENTICATED";
/// `PERMISSION_DENIED`. The principal lacks the permission that the request requires. Grant the
/// permission in the ACL file before retrying.
pub const PERMISSION_DENIED: &str = "PERMISSION_DENIED";
/// `RESOURCE_EXHAUSTED`. The principal exceeded its `rate` quota for new locks and sessions. The
/// request was not executed. Retry after the suggested delay.
pub const RATE_LIMITED: &str = "RATE_LIMITED";
/// Session streams only. The operation had an unexpected result, which indicates a bug in the
/// server. Report the message instead of retrying. Unary calls return the gRPC code `INTERNAL`
/// without a reason.
pub const INTERNAL: &str = "INTERNAL";
/// `NOT_FOUND`. No member has this name or ID. Check `raftlock members`: an earlier attempt may
/// already have removed the member.
pub const NO_SUCH_MEMBER: &str = "NO_SUCH_MEMBER";
/// `FAILED_PRECONDITION`. The membership change is unsafe or impossible in the cluster's current
/// state. The message says why. Fix the cause before retrying.
pub const MEMBERSHIP: &str = "MEMBERSHIP";

/// `INVALID_ARGUMENT`. Peer port only. The message does not identify its cluster, sender and
/// recipient, usually because a client connected to the peer port. Connect to the client port
/// instead (50051 by default).
pub const NO_ENVELOPE: &str = "NO_ENVELOPE";
/// `FAILED_PRECONDITION`. Peer port only. The leader has an ACL file and does not accept requests
/// forwarded by a server that has none. Restart that server with `--auth`.
pub const NO_RIGHTS_FILE: &str = "NO_RIGHTS_FILE";
/// `PERMISSION_DENIED`. Peer port only. The sender has a different cluster ID or cluster name.
/// Check the sender's `--seeds`, `--cluster-name` and data directory.
pub const WRONG_CLUSTER: &str = "WRONG_CLUSTER";
/// `FAILED_PRECONDITION`. Peer port only. The message is addressed to another server, usually one
/// that previously had this address. No action is needed once the sender learns that server's
/// new address.
pub const WRONG_NODE: &str = "WRONG_NODE";
/// `FAILED_PRECONDITION`. Peer port only. The sender is running on a restored or cloned copy of a
/// data directory, and stops. It can rejoin with an empty directory, but empty it only if
/// `raftlock health` shows that the other servers have a quorum.
pub const STALE_STORAGE: &str = "STALE_STORAGE";
/// `FAILED_PRECONDITION`. Peer port only. The message contains an implausibly large number, such as
/// a term or boot count that no cluster could have reached. Retrying does not help: check the
/// sender for corruption.
pub const ABSURD: &str = "ABSURD";
/// `INVALID_ARGUMENT`. Peer port only. The message violates the peer protocol. Retrying does not
/// help: check the sender's version and logs.
pub const MALFORMED: &str = "MALFORMED";
/// `DATA_LOSS`. Peer port only. A snapshot chunk failed its checksum, so the transfer must be
/// retried. If the error persists, check the sender's disk and the network.
pub const DAMAGED: &str = "DAMAGED";
