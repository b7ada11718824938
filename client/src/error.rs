//! The public error types, whose variants reflect how a caller can react, and the internal types
//! for endpoint failures.
//!
//! Only this file converts a gRPC status into an error of this crate.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tonic_types::StatusExt;

use raftlock_proto::reason;

use crate::info::{FencingToken, LockContention};

/// The error type for all client operations. Use [`kind`](Error::kind) to classify an error, and
/// [`is_retryable`](Error::is_retryable) in retry loops.
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// # let other = client.lock("payment:42").await?;
/// let message = match client.lock("payment:42").wait(Duration::ZERO).await {
///     Ok(guard) => format!("mine, with token {}", guard.token()),
///     Err(raftlock::Error::WaitTimeout(busy)) => format!("{} is busy", busy.name),
///     Err(error) if error.is_retryable() => format!("try later: {error}"),
///     Err(error) => return Err(error.into()),
/// };
/// assert_eq!(message, "payment:42 is busy");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An argument is invalid or out of range. Either the client did not send the request, or the
    /// cluster rejected it.
    #[error("{0}")]
    InvalidArgument(String),
    /// The lock was not granted within the wait timeout. Nothing is held, and the request has left
    /// the queue.
    #[error("{0}")]
    WaitTimeout(Box<WaitTimeout>),
    /// The wait was canceled by [`LockBuilder::until`](crate::LockBuilder::until) or
    /// [SIGTERM](crate::stop_on_sigterm). Nothing is held, and the request has left the queue.
    #[error("canceled while waiting for the lock")]
    Stopped,
    /// The lock is marked done, by this client or another. See
    /// [`Client::once`](crate::Client::once).
    #[error("{0}")]
    Done(Box<Done>),
    /// The work completed, but the cluster did not confirm the done mark, so another client may run
    /// the work again. Contains the cause. See [`Client::once`](crate::Client::once).
    #[error("the work completed but may run again, because the done mark was not confirmed: {0}")]
    MayRunAgain(Box<Error>),
    /// No server responded in time.
    #[error("{0}")]
    Unavailable(Box<Unavailable>),
    /// The lock is no longer held.
    #[error("lock lost: {0}")]
    Lost(LostReason),
    /// [`Client::close`](crate::Client::close) was called, or the client's runtime has shut down.
    #[error("the client is closed")]
    Closed,
    /// The lock's wait queue is full.
    #[error("{0}")]
    QueueFull(String),
    /// A limit was reached, such as the maximum number of sessions or locks.
    #[error("{0}")]
    LimitReached(String),
    /// The process forked after the client was created. Processes cannot share a client, so create
    /// a new one in the child.
    #[error("this client was created before a fork; create a new client in the child process")]
    Forked,
    /// The client is not authenticated, or lacks permission for the operation. The request had
    /// no effect.
    #[error("{0}")]
    PermissionDenied(String),
    /// The cluster rejected the request for a reason that this client version does not recognize.
    #[error("the cluster rejected the request: {message} ({reason})")]
    #[non_exhaustive]
    Refused {
        /// The machine-readable error reason. See `docs/reference/errors.md` in the repository.
        reason: String,
        /// A human-readable description.
        message: String,
    },
    /// The operating system could not provide a resource that the client needs, such as a thread or
    /// random numbers.
    #[error("operating system error: {0}")]
    System(Arc<io::Error>),
}

// The messages above include their causes, so `source` returns `None`. Otherwise an error chain
// would print each cause twice.
impl From<LostReason> for Error {
    fn from(reason: LostReason) -> Self {
        Error::Lost(reason)
    }
}

/// The kind of an [`Error`], without its data. See [`Error`] for the meaning of each variant.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// let error = client.lock("").await.unwrap_err();
/// assert_eq!(error.kind(), raftlock::ErrorKind::InvalidArgument);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum ErrorKind {
    InvalidArgument,
    WaitTimeout,
    Stopped,
    Done,
    MayRunAgain,
    Unavailable,
    Lost,
    Closed,
    QueueFull,
    LimitReached,
    Forked,
    PermissionDenied,
    Refused,
    System,
}

impl Error {
    /// Returns the kind of this error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::InvalidArgument(_) => ErrorKind::InvalidArgument,
            Error::WaitTimeout(_) => ErrorKind::WaitTimeout,
            Error::Stopped => ErrorKind::Stopped,
            Error::Done(_) => ErrorKind::Done,
            Error::MayRunAgain(_) => ErrorKind::MayRunAgain,
            Error::Unavailable(_) => ErrorKind::Unavailable,
            Error::Lost(_) => ErrorKind::Lost,
            Error::Closed => ErrorKind::Closed,
            Error::QueueFull(_) => ErrorKind::QueueFull,
            Error::LimitReached(_) => ErrorKind::LimitReached,
            Error::Forked => ErrorKind::Forked,
            Error::PermissionDenied(_) => ErrorKind::PermissionDenied,
            Error::Refused { .. } => ErrorKind::Refused,
            Error::System(_) => ErrorKind::System,
        }
    }

    /// Returns whether retrying with the same arguments may succeed. After [`Error::Lost`],
    /// retrying means acquiring the lock again, with a new fencing token. Returns `false` for
    /// [`Error::MayRunAgain`], because a retry would rerun the work.
    pub fn is_retryable(&self) -> bool {
        use ErrorKind::{LimitReached, Lost, QueueFull, Unavailable, WaitTimeout};
        matches!(self.kind(), WaitTimeout | Unavailable | Lost | QueueFull | LimitReached)
    }

    /// Whether no server is reachable, or a quota, the lock table, the lock's queue or the leader's
    /// disk is full.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            Error::Unavailable(_) | Error::LimitReached(_) | Error::QueueFull(_) => true,
            Error::Refused { reason: why, .. } => why == reason::DISK_LOW,
            _ => false,
        }
    }
}

/// Details of an acquire that timed out, including who held the lock.
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// let guard = client.lock("import").await?;
/// let error = client.lock("import").wait(Duration::ZERO).await.unwrap_err();
/// std::assert_matches!(
///     error,
///     raftlock::Error::WaitTimeout(busy) if busy.token == Some(guard.token())
/// );
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WaitTimeout {
    /// The lock name. For a multi-lock request, the lock that could not be granted, if known.
    pub name: String,
    /// How long the caller waited.
    pub waited: Duration,
    /// The owner name of the holder (with several holders, the one whose lease expires last), or
    /// `None` if no server responded. If an earlier waiter rather than a holder blocked the
    /// request, this names that waiter, and `token` is `None`.
    pub holder: Option<String>,
    /// That holder's fencing token.
    pub token: Option<FencingToken>,
    /// The time remaining on that holder's lease. Informational only: never use it as a deadline.
    pub remaining: Option<Duration>,
    /// The number of holders.
    pub holder_count: u32,
    /// The number of waiters.
    pub queue_length: u32,
    /// The request's queue position, where 1 is the front.
    pub place: Option<u32>,
    /// Each endpoint's last failure, if the wait timed out on the client's clock. Empty if the
    /// cluster reported the timeout.
    pub unreachable: Vec<EndpointFailure>,
}

impl WaitTimeout {
    /// `position` is the last queue position that the cluster reported before the wait timed out.
    pub(crate) fn new(
        name: &str,
        waited: Duration,
        position: Option<u32>,
        why: LockContention,
    ) -> Self {
        WaitTimeout {
            name: if why.name.is_empty() { name.to_owned() } else { why.name },
            waited,
            holder: Some(why.owner).filter(|owner| !owner.is_empty()),
            token: why.token,
            remaining: why.remaining,
            holder_count: why.holder_count,
            queue_length: why.queue_length,
            place: why.position.or(position),
            unreachable: Vec::new(),
        }
    }
}

impl fmt::Display for WaitTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lock {:?} was not granted within {}", self.name, HumanDuration(self.waited))?;
        if let Some(holder) = &self.holder {
            let role = if self.token.is_none() { "queued behind" } else { "held by" };
            write!(f, "; {role} {holder:?}")?;
        }
        if let Some(position) = self.place {
            write!(f, "; queue position {position}")?;
        }
        for failure in &self.unreachable {
            write!(f, "; {failure}")?;
        }
        Ok(())
    }
}

/// Details of a lock that is marked done.
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// client.lock("report").metadata("file", "a.pdf").await?.finish(Duration::from_hours(1)).await?;
/// let error = client.lock("report").await.unwrap_err();
/// std::assert_matches!(error, raftlock::Error::Done(done) if done.metadata.contains_key("file"));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Done {
    /// The lock name.
    pub name: String,
    /// The owner that marked the lock done.
    pub owner: String,
    /// The fencing token that the work was done with.
    pub token: Option<FencingToken>,
    /// The remaining retention period. Informational only: never use it as a deadline.
    pub remaining: Duration,
    /// The lock's metadata when it was marked done.
    pub metadata: BTreeMap<String, String>,
    /// For a [scheduled](crate::LockBuilder::scheduled) request: the time between the starts of the
    /// last run and this run, if known.
    pub last_run: Option<Duration>,
}

impl fmt::Display for Done {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Done { name, owner, remaining, .. } = self;
        write!(
            f,
            "lock {name:?} was marked done by {owner:?}; the mark expires in {}",
            HumanDuration(*remaining)
        )
    }
}

/// Details of an outage: the endpoints that the client tried, and why each one failed.
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let mut cluster = raftlock_testing::Cluster::start(1).await;
/// cluster.kill(0).await; // the only server
/// let builder = raftlock::Client::builder().endpoints(cluster.endpoints());
/// let error = builder.connect_timeout(Duration::from_millis(200)).connect().await.unwrap_err();
/// std::assert_matches!(error, raftlock::Error::Unavailable(outage) if outage.endpoints.len() == 1);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Unavailable {
    /// How long the caller waited.
    pub waited: Duration,
    /// One entry per address of each configured endpoint.
    pub endpoints: Vec<EndpointFailure>,
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no server responded within {}", HumanDuration(self.waited))?;
        for failure in &self.endpoints {
            write!(f, "; {failure}")?;
        }
        Ok(())
    }
}

/// Formats a duration for messages: in milliseconds if below a second, and otherwise to a tenth of
/// a second.
pub(crate) struct HumanDuration(pub Duration);

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = (self.0 + Duration::from_micros(500)).as_millis();
        if ms < 1_000 {
            return write!(f, "{ms}ms");
        }

        let tenths = (ms + 50) / 100;
        match tenths % 10 {
            0 => write!(f, "{}s", tenths / 10),
            tenth => write!(f, "{}.{tenth}s", tenths / 10),
        }
    }
}

/// The reason why one endpoint failed.
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let mut cluster = raftlock_testing::Cluster::start(1).await;
/// cluster.kill(0).await; // the only server
/// let builder = raftlock::Client::builder().endpoints(cluster.endpoints());
/// let error = builder.connect_timeout(Duration::from_millis(200)).connect().await.unwrap_err();
/// let raftlock::Error::Unavailable(outage) = error else { return Err(error.into()) };
/// assert_eq!(outage.endpoints[0].endpoint, cluster.address(0));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct EndpointFailure {
    /// The endpoint's `host:port`, as configured.
    pub endpoint: String,
    /// The `ip:port` that the client tried, if the endpoint is a DNS name that resolved.
    pub address: Option<String>,
    /// A human-readable description of the failure.
    pub reason: String,
    /// The underlying transport or server error.
    pub source: Option<Arc<dyn StdError + Send + Sync>>,
}

impl fmt::Display for EndpointFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.address {
            Some(address) => write!(f, "{} ({address}): {}", self.endpoint, self.reason),
            None => write!(f, "{}: {}", self.endpoint, self.reason),
        }
    }
}

impl StdError for EndpointFailure {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_deref().map(|source| source as &(dyn StdError + 'static))
    }
}

/// The internal description of a failed connection, stream or call.
#[derive(Clone, Debug)]
pub(crate) struct ServerFailure {
    pub reason: String,
    /// The leader's `host:port`, if the server sent a leader hint.
    pub leader: Option<String>,
    /// The server's cluster ID, if it differs from the client's.
    pub cluster: Option<String>,
    /// Whether the server rejected the client's credentials or TLS settings, in which case retrying
    /// does not help.
    pub is_rejection: bool,
    /// The retry delay that the server requested.
    pub retry_after: Option<Duration>,
    pub source: Option<Arc<dyn StdError + Send + Sync>>,
}

impl ServerFailure {
    pub(crate) fn new(reason: impl Into<String>) -> ServerFailure {
        ServerFailure {
            reason: reason.into(),
            leader: None,
            cluster: None,
            is_rejection: false,
            retry_after: None,
            source: None,
        }
    }

    pub(crate) fn silence(limit: Duration) -> ServerFailure {
        ServerFailure::new(format!("no answer within {}", HumanDuration(limit)))
    }

    /// Uses the message of the innermost cause, because "connection refused" is more helpful than
    /// "transport error".
    pub(crate) fn from_transport(error: impl StdError + Send + Sync + 'static) -> ServerFailure {
        ServerFailure::new(innermost_text(&error)).with_source(error)
    }

    /// Describes a failure to connect. `InvalidData` means that the TLS settings of the client and
    /// server do not match.
    pub(crate) fn from_connecting(error: io::Error) -> ServerFailure {
        let is_rejection = error.kind() == io::ErrorKind::InvalidData;
        ServerFailure { is_rejection, ..ServerFailure::from_transport(error) }
    }

    /// Returns the error for the caller if the server failed to authenticate this client.
    pub(crate) fn auth_error(&self) -> Option<Error> {
        let status = self.status()?;
        let is_unknown = status.code() == tonic::Code::Unauthenticated;
        is_unknown.then(|| Error::PermissionDenied(status.message().to_owned()))
    }

    /// Whether a call failed in the transport, as opposed to a timeout or a status from the server.
    pub(crate) fn is_transport_error(&self) -> bool {
        self.status().is_some_and(is_transport_error)
    }

    /// Whether the server is too far behind the leader to serve a watch.
    pub(crate) fn is_server_behind(&self) -> bool {
        self.status().is_some_and(|status| {
            let info = status.get_details_error_info();
            info.is_some_and(|info| info.metadata.contains_key(raftlock_proto::BEHIND_KEY))
        })
    }

    fn status(&self) -> Option<&tonic::Status> {
        self.source.as_deref()?.downcast_ref()
    }

    pub(crate) fn from_status(status: tonic::Status) -> ServerFailure {
        let info = status.get_details_error_info();
        let leader = info.as_ref().and_then(|info| info.metadata.get("leader_endpoint")).cloned();

        let reason = match &info {
            Some(info) => format!("{} ({})", status.message(), info.reason),
            None => match status.source() {
                Some(source) => innermost_text(source),
                None => format!("{} ({:?})", status.message(), status.code()),
            },
        };

        let retry_after = status.get_details_retry_info().and_then(|info| info.retry_delay);
        let is_rejection = status.code() == tonic::Code::Unauthenticated;
        ServerFailure { leader, is_rejection, retry_after, ..ServerFailure::new(reason) }
            .with_source(status)
    }

    fn with_source(mut self, source: impl StdError + Send + Sync + 'static) -> ServerFailure {
        self.source = Some(Arc::new(source));
        self
    }
}

/// A status from the server has no `source`. tonic sets one when it converts a connection error.
pub(crate) fn is_transport_error(status: &tonic::Status) -> bool {
    status.source().is_some()
}

/// Returns the message of the innermost cause. For the server; not part of the stable API.
pub fn innermost_text(mut error: &(dyn StdError + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// A failed read or watch, classified by whether to retry it or to return an error to the caller.
#[derive(Clone, Debug)]
pub(crate) enum CallFailure {
    /// Retry, preferably on a new connection.
    Again(ServerFailure),
    /// Retry on the same connection. The cluster is busy, or a watch has missed some changes.
    AgainHere,
    /// The principal has used up its quota of watches.
    QuotaReached(ServerFailure),
    /// The server has too many watches, but another server may have room.
    ServerFull(ServerFailure),
    Final(Error),
}

impl CallFailure {
    pub(crate) fn from_status(status: tonic::Status) -> CallFailure {
        use raftlock_proto::reason::{LIMIT_REACHED, QUEUE_BUSY, TOO_MANY_WATCHES};
        use tonic::Code;

        let reason = status.get_details_error_info().map(|info| info.reason);
        match status.code() {
            Code::InvalidArgument => {
                CallFailure::Final(Error::InvalidArgument(status.message().to_owned()))
            }
            Code::ResourceExhausted | Code::OutOfRange => {
                CallFailure::Final(Error::LimitReached(status.message().to_owned()))
            }
            Code::PermissionDenied => {
                CallFailure::Final(Error::PermissionDenied(status.message().to_owned()))
            }
            Code::Unimplemented | Code::FailedPrecondition => CallFailure::Final(Error::Refused {
                reason: reason.unwrap_or_else(|| format!("{:?}", status.code())),
                message: status.message().to_owned(),
            }),
            Code::Aborted => CallFailure::AgainHere,
            // A read has no side effects, so it is safe to retry after any other error. That includes
            // `Unauthenticated`, because a new connection rereads the auth token.
            _ => match reason.as_deref() {
                Some(QUEUE_BUSY) => CallFailure::AgainHere,
                Some(LIMIT_REACHED) => {
                    CallFailure::QuotaReached(ServerFailure::from_status(status))
                }
                Some(TOO_MANY_WATCHES) => {
                    CallFailure::ServerFull(ServerFailure::from_status(status))
                }
                _ => CallFailure::Again(ServerFailure::from_status(status)),
            },
        }
    }
}

/// The reason why a lock is no longer held.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// # let guard = client.lock("import").await?;
/// let lost = guard.lost();
/// guard.release().await?;
/// assert_eq!(lost.await, raftlock::LostReason::Released); // released, not lost
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum LostReason {
    /// The lease expired because no renewal was confirmed in time. Another client may now hold
    /// the lock.
    #[error("its lease was not renewed in time")]
    Expired,
    /// The cluster reported that the lock's session expired or was closed.
    #[error("its session expired or was closed")]
    SessionEnded,
    /// The lock was revoked. See [`Client::revoke`](crate::Client::revoke).
    #[error("it was revoked")]
    Revoked,
    /// The cluster reported that the lock is not held with this guard's fencing token.
    #[error("the cluster reports that this client is not the holder")]
    NotHolder,
    /// The client was closed while the lock was held.
    #[error("its client was closed")]
    ClientClosed,
    /// The lock was not lost: the guard was released or dropped while a
    /// [`lost`](crate::LockGuard::lost) future was pending.
    #[error("it was released")]
    Released,
    /// The lock reached its [maximum hold time](crate::LockBuilder::max_hold). Other clients cannot
    /// acquire it until the guard is released or dropped, or the lease expires.
    #[error("it reached its maximum hold time")]
    MaxHold,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_chain_shows_each_cause_once() {
        let (lost, system) = (Error::Lost(LostReason::Revoked), io::Error::other("out of threads"));
        let again = Error::MayRunAgain(Box::new(lost.clone()));
        for (error, cause) in
            [(lost, "revoked"), (again, "revoked"), (Error::System(Arc::new(system)), "threads")]
        {
            assert!(error.to_string().contains(cause) && error.source().is_none(), "{error}");
        }
    }

    #[test]
    fn a_wait_timeout_message_includes_the_holder_and_queue_position() {
        let contention = LockContention {
            name: "k".into(),
            owner: "b:1".into(),
            token: Some(FencingToken::from(7)),
            holder_count: 1,
            position: Some(3),
            ..Default::default()
        };
        let timeout = WaitTimeout::new("k", Duration::from_secs(2), Some(5), contention);
        let error = Error::WaitTimeout(Box::new(timeout));
        let text = "lock \"k\" was not granted within 2s; held by \"b:1\"; queue position 3";
        assert_eq!(error.to_string(), text);
        assert_eq!(error.kind(), ErrorKind::WaitTimeout);
        assert!(error.is_retryable());
    }

    #[test]
    fn a_server_that_is_behind_is_recognized_whatever_its_message() {
        let is_behind = |key: &str| {
            let metadata = [(key.to_owned(), "true".to_owned())];
            let details = tonic_types::ErrorDetails::with_error_info(
                reason::NOT_SERVING,
                "raftlock",
                metadata,
            );
            let status =
                tonic::Status::with_error_details(tonic::Code::Unavailable, "why", details);
            ServerFailure::from_status(status).is_server_behind()
        };
        assert!(is_behind(raftlock_proto::BEHIND_KEY));
        assert!(!is_behind("other"));
    }

    #[test]
    fn durations_in_messages_are_rounded() {
        let cases = [
            (Duration::ZERO, "0ms"),
            (Duration::from_micros(1_700), "2ms"),
            (Duration::from_micros(999_400), "999ms"),
            (Duration::from_micros(999_600), "1s"),
            (Duration::from_micros(1_002_345), "1s"),
            (Duration::from_millis(1_250), "1.3s"),
            (Duration::from_millis(59_960), "60s"),
            (Duration::from_millis(7_500), "7.5s"),
        ];
        for (duration, text) in cases {
            assert_eq!(HumanDuration(duration).to_string(), text);
        }
        let waited = Duration::from_micros(1_002_345);
        let unavailable = Unavailable { waited, endpoints: Vec::new() };
        assert_eq!(unavailable.to_string(), "no server responded within 1s");
        let timeout = WaitTimeout::new("k", waited, None, LockContention::default());
        assert_eq!(timeout.to_string(), "lock \"k\" was not granted within 1s");
        assert_eq!(
            ServerFailure::silence(Duration::from_secs(5) / 3).reason,
            "no answer within 1.7s"
        );
    }

    #[test]
    fn a_converted_grpc_status_keeps_its_reason_and_leader_hint() {
        use tonic_types::ErrorDetails;
        let metadata = [("leader_endpoint".to_owned(), "n2:50051".to_owned())];
        let details = ErrorDetails::with_error_info("NOT_LEADER", "raftlock", metadata);
        let status =
            tonic::Status::with_error_details(tonic::Code::Unavailable, "follower", details);
        let failure = ServerFailure::from_status(status);
        assert_eq!(failure.reason, "follower (NOT_LEADER)");
        assert_eq!(failure.leader.as_deref(), Some("n2:50051"));
        assert!(failure.source.is_some());
    }
}
