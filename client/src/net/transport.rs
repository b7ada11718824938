//! gRPC: connections, the session stream and a few unary calls. Only this file and `error.rs`
//! use tonic.
//!
//! This layer contains no policy. Retries and timeouts are up to the caller.

use std::future::ready;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::watch_request::What;
use raftlock_proto::{
    CLUSTER_ID_KEY, LEADER_KEY, NO_SINGLE_SERVER_KEY, SESSION_RESPONSE_BYTES_MAX, reason, v1,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_types::StatusExt;

use crate::error::{CallFailure, ServerFailure, innermost_text, is_transport_error};
use crate::info::{
    FencingToken, Holder, LockInfo, LockPage, LockSummary, Mode, Revocation, Waiter,
};
use crate::net::greeting::{self, GreetedReads};
use crate::net::single_server::SingleServerCheck;
use crate::net::wire::{self, ServerEvent};
use crate::system::auth_token::AuthToken;
use crate::system::environment::{ClientEnvironment, ConnectTarget, Connection, Dial};

/// The HTTP/2 ping interval. A dead connection is detected after the interval plus the timeout.
/// With the default TTL, renewals are at most 11 s apart, so a connection that carries them needs
/// no pings.
const PING_INTERVAL: Duration = Duration::from_secs(12);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// The capacity of a stream's outbound channel, in messages. If the server stops reading, the
/// channel fills up, and further operations wait in the `SendQueue` (`wire.rs`).
const OUTBOUND_MESSAGES: usize = 4;

/// A connection to one endpoint.
#[derive(Clone, Debug)]
pub(crate) struct Conn {
    pub channel: ServerChannel,
    /// The same channel, without the auth token.
    bare: Channel,
    /// Canceled when the connection closes.
    pub closed: CancellationToken,
    /// How many concurrent HTTP/2 streams the server or proxy allows, if it has a limit.
    pub streams_max: Option<u32>,
    bytes_received: Arc<AtomicU64>,
}

impl Conn {
    pub(crate) fn bytes_received(&self) -> u64 {
        self.bytes_received.load(Ordering::Relaxed)
    }

    fn client(&self) -> RaftLockClient<ServerChannel> {
        RaftLockClient::new(self.channel.clone())
            .max_decoding_message_size(2 * SESSION_RESPONSE_BYTES_MAX)
    }
}

#[derive(Debug)]
pub(crate) struct AcceptedStream {
    pub conn: Conn,
    /// The ID of the server's cluster.
    pub cluster: Option<String>,
    /// The leader's address, if this server is a follower.
    pub leader: Option<String>,
    pub outbound: mpsc::Sender<v1::SessionRequest>,
    pub inbound: Inbound,
}

/// The receiving side of a session stream.
#[derive(Debug)]
pub(crate) struct Inbound(tonic::Streaming<v1::SessionResponse>);

/// Opens connections.
#[derive(Clone)]
pub(crate) struct Connector {
    dial: Dial,
    auth_token: Option<AuthToken>,
}

impl Connector {
    pub(crate) fn new(environment: &ClientEnvironment) -> Connector {
        Connector { dial: environment.dial.clone(), auth_token: environment.auth_token.clone() }
    }

    pub(crate) async fn connect(&self, target: &ConnectTarget) -> Result<Conn, ServerFailure> {
        let authorization = Authorization::new(self.auth_token.as_ref(), &target.address).await;
        let authorization = authorization.map_err(ServerFailure::from_connecting)?;

        let connection =
            (self.dial)(target.clone()).await.map_err(ServerFailure::from_connecting)?;
        let greeted = greet(connection, &target.name, PING_INTERVAL, PING_TIMEOUT).await;
        let Greeted { channel, closed, streams_max, bytes_received } =
            greeted.map_err(ServerFailure::from_connecting)?;

        Ok(Conn {
            channel: InterceptedService::new(channel.clone(), authorization),
            bare: channel,
            closed,
            streams_max,
            bytes_received,
        })
    }

    /// Opens an empty session stream, which needs no permission, to learn a server's cluster ID.
    async fn cluster_at(&self, target: ConnectTarget) -> Option<String> {
        let conn = self.connect(&target).await.ok()?;
        cluster_in(&conn.client().session(tokio_stream::empty()).await)
    }

    /// Updates an idle connection's auth token, which may have expired. Keeps the old auth token if
    /// the file is unreadable.
    pub(crate) async fn refresh_token(&self, mut conn: Conn, target: &ConnectTarget) -> Conn {
        if let Ok(authorization) =
            Authorization::new(self.auth_token.as_ref(), &target.address).await
        {
            conn.channel = InterceptedService::new(conn.bare.clone(), authorization);
        }
        conn
    }
}

/// A channel that sends the client's auth token with every call. Not part of the stable API.
pub type ServerChannel = InterceptedService<Channel, Authorization>;

/// The `authorization` header, if the client has an auth token.
#[derive(Clone, Debug)]
pub struct Authorization(Option<AsciiMetadataValue>);

impl Authorization {
    async fn new(token: Option<&AuthToken>, address: &str) -> io::Result<Authorization> {
        let Some(token) = token else { return Ok(Authorization(None)) };
        let header: Result<AsciiMetadataValue, _> = token.header(address).await?.parse();
        let mut header =
            header.map_err(|_| io::Error::other("the auth token contains invalid characters"))?;
        // Keep the auth token out of `Debug` output and the HTTP/2 header compression table.
        header.set_sensitive(true);
        Ok(Authorization(Some(header)))
    }
}

impl Interceptor for Authorization {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(header) = &self.0 {
            request.metadata_mut().insert("authorization", header.clone());
        }
        Ok(request)
    }
}

/// Creates a channel that uses only this connection. If the remote end is not a RaftLock server,
/// the error describes what responded. `InvalidData` means a TLS mismatch, which retrying cannot
/// fix. For the CLI; not part of the stable API.
pub async fn channel(
    connection: Connection,
    target: &ConnectTarget,
    token: Option<&AuthToken>,
    ping: Duration,
) -> io::Result<ServerChannel> {
    let authorization = Authorization::new(token, &target.address).await?;
    let greeted = greet(connection, &target.name, ping, ping).await?;
    Ok(InterceptedService::new(greeted.channel, authorization))
}

/// The flow-control window that all HTTP/2 streams of a connection share. Watch messages that the
/// application has not read count against it. It is the protocol's maximum, so that they cannot
/// fill it and block the responses to other calls.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// A new HTTP/2 connection. See [`Conn`] for the fields.
struct Greeted {
    channel: Channel,
    closed: CancellationToken,
    streams_max: Option<u32>,
    bytes_received: Arc<AtomicU64>,
}

/// Starts HTTP/2 and waits for the remote end's greeting (`greeting.rs`). No call is sent before
/// the greeting. So if this fails or hangs, nothing was executed, and the caller can safely try
/// another server.
async fn greet(
    connection: Connection,
    name: &str,
    ping_interval: Duration,
    ping_timeout: Duration,
) -> io::Result<Greeted> {
    let failed = |error: &tonic::transport::Error| io::Error::other(innermost_text(error));
    let endpoint = Endpoint::from_shared(format!("http://{name}"))
        .map_err(|error| failed(&error))?
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(ping_interval)
        .keep_alive_timeout(ping_timeout)
        .keep_alive_while_idle(true);

    let closed = CancellationToken::new();
    let (reads, writes) = tokio::io::split(connection);
    let (reads, received) = GreetedReads::new(reads, closed.clone().drop_guard());
    let bytes_received = reads.bytes_received.clone();
    let mut connection = Some(TokioIo::new(tokio::io::join(reads, writes)));

    // tonic calls the connector again after the connection closes. That call fails, so tonic never
    // reconnects by itself.
    let connector = tower::service_fn(move |_: http::Uri| {
        let disconnected = || io::Error::new(io::ErrorKind::NotConnected, "disconnected");
        ready(connection.take().ok_or_else(disconnected))
    });
    let channel = endpoint.connect_with_connector(connector).await;

    let first_bytes = match (received.await, &channel) {
        // In TLS 1.3, the server checks the client's certificate after the client's handshake
        // completes, so a rejection appears here.
        #[cfg(feature = "_tls")]
        (Ok(Err(error)), _) => return Err(crate::net::tls::in_words(error)),
        (Ok(first_bytes), _) => first_bytes?,
        // The connection was dropped before anything was read.
        (Err(_), Ok(_)) => Vec::new(),
        (Err(_), Err(error)) => return Err(failed(error)),
    };
    greeting::check(&first_bytes)?;

    let streams_max = greeting::streams_max(&first_bytes);
    Ok(Greeted {
        channel: channel.map_err(|error| failed(&error))?,
        closed,
        streams_max,
        bytes_received,
    })
}

/// Sends a gRPC health check, which needs no permission and no commit. Returns `false` if the
/// server is not ready, or if the connection accepts no new calls. For the CLI; not part of the
/// stable API.
pub async fn is_serving(channel: ServerChannel) -> bool {
    matches!(check_health(channel).await, Health::Serving)
}

/// The result of a health check.
#[derive(Debug)]
pub(crate) enum Health {
    Serving,
    NotServing,
    /// The check failed in the transport, for example because the connection accepts no new calls.
    Unknown(ServerFailure),
}

pub(crate) async fn check_health(channel: ServerChannel) -> Health {
    match HealthClient::new(channel).check(HealthCheckRequest::default()).await {
        Ok(response) if response.get_ref().status() == ServingStatus::Serving => Health::Serving,
        Ok(_) => Health::NotServing,
        Err(status) if is_transport_error(&status) => {
            Health::Unknown(ServerFailure::from_status(status))
        }
        Err(status) if status.code() == Code::Unavailable => Health::NotServing,
        // Any other error may just come from a proxy that does not forward health checks.
        Err(_) => Health::Serving,
    }
}

/// Opens a session stream, and returns once the response headers arrive, without sending a message.
/// The caller can thus check the cluster ID in those headers before it reveals a session's secret
/// to the server.
pub(crate) async fn open(conn: Conn) -> Result<AcceptedStream, ServerFailure> {
    open_with(conn, MetadataMap::new()).await
}

/// Like [`open`], for a client that has no cluster ID yet. Rejects a server that fails the `check`.
pub(crate) async fn open_first(
    conn: Conn,
    address: &str,
    check: &SingleServerCheck,
    connector: &Connector,
) -> Result<AcceptedStream, ServerFailure> {
    let mut metadata = MetadataMap::new();
    metadata.insert(NO_SINGLE_SERVER_KEY, AsciiMetadataValue::from_static("1"));
    let failure = match open_with(conn.clone(), metadata).await {
        Err(failure) => failure,
        accepted => return accepted,
    };

    let status = failure.source.as_deref().and_then(|source| source.downcast_ref());
    let Some(cluster) = status.and_then(single_server_cluster) else { return Err(failure) };
    match check.check(address, &cluster, |target| connector.cluster_at(target)).await {
        Ok(()) => open(conn).await,
        Err(why) => Err(ServerFailure { is_rejection: true, ..ServerFailure::new(why) }),
    }
}

/// The cluster ID of a server that has rejected a call because it is the only member.
pub fn single_server_cluster(status: &Status) -> Option<String> {
    let is_single = status.get_details_error_info()?.reason == reason::SINGLE_SERVER;
    if is_single { text(status.metadata(), CLUSTER_ID_KEY) } else { None }
}

/// The cluster ID in a response or an error.
pub fn cluster_in<T>(response: &Result<Response<T>, Status>) -> Option<String> {
    text(response.as_ref().map_or_else(Status::metadata, Response::metadata), CLUSTER_ID_KEY)
}

/// Asks a server for its cluster ID, on a new connection.
pub async fn cluster_at(environment: &ClientEnvironment, target: ConnectTarget) -> Option<String> {
    Connector::new(environment).cluster_at(target).await
}

async fn open_with(conn: Conn, metadata: MetadataMap) -> Result<AcceptedStream, ServerFailure> {
    let (outbound, requests) = mpsc::channel(OUTBOUND_MESSAGES);
    let mut request = Request::new(ReceiverStream::new(requests));
    *request.metadata_mut() = metadata;
    let response = conn.client().session(request).await.map_err(ServerFailure::from_status)?;

    let content_type = text(response.metadata(), "content-type");
    let is_grpc = content_type.is_some_and(|kind| kind.starts_with("application/grpc"));
    if !is_grpc {
        return Err(ServerFailure::new(
            "the response is not gRPC; this may be a proxy with no healthy server or without HTTP/2",
        ));
    }

    let cluster = text(response.metadata(), CLUSTER_ID_KEY);
    let leader = text(response.metadata(), LEADER_KEY);
    Ok(AcceptedStream { conn, cluster, leader, outbound, inbound: Inbound(response.into_inner()) })
}

impl Inbound {
    /// The events of the next message. The end of the stream is returned as a failure.
    pub(crate) async fn next(&mut self) -> Result<Vec<ServerEvent>, ServerFailure> {
        match self.0.message().await {
            Ok(Some(message)) => Ok(message.events.into_iter().filter_map(wire::event).collect()),
            Ok(None) => Err(ServerFailure::new("the server closed the stream")),
            Err(status) => Err(ServerFailure::from_status(status)),
        }
    }
}

fn text(metadata: &MetadataMap, key: &str) -> Option<String> {
    metadata.get(key)?.to_str().ok().map(str::to_owned)
}

/// A call that needs no session: a read or a revocation. Both are safe to retry.
#[derive(Clone, Debug)]
pub(crate) enum Query {
    Lock { name: String, token: Option<FencingToken> },
    Page { prefix: String, size: u32, from: String },
    Revoke { name: String, token: FencingToken, by: String, reason: String },
}

/// One watch message: the states of some of the watched locks at one point in time.
#[derive(Debug)]
pub(crate) struct WatchedStates {
    /// Whether this message starts a full snapshot. Locks that the snapshot omits are free.
    pub begins: bool,
    pub locks: Vec<LockInfo>,
    /// Whether the snapshot is complete as of this message.
    pub complete: bool,
}

#[derive(Debug)]
pub(crate) enum QueryResponse {
    Lock(LockInfo),
    Page(LockPage),
    Revoked(Duration),
}

/// A watch fails after this long without a message. A healthy server sends a message every
/// 5 seconds.
const WATCH_SILENCE_MAX: Duration = Duration::from_secs(15);

/// An open watch. If its messages are read slowly, HTTP/2 flow control slows the server down.
pub(crate) struct WatchStream {
    messages: tonic::Streaming<v1::WatchResponse>,
    begins: bool,
}

impl WatchStream {
    /// A response from another cluster counts as a failure.
    pub(crate) async fn open(
        conn: &Conn,
        cluster: &str,
        what: What,
    ) -> Result<WatchStream, CallFailure> {
        let mut client = conn.client();
        let response = unless_silent(client.watch(v1::WatchRequest { what: Some(what) })).await?;
        check_cluster(response.metadata(), cluster)?;
        Ok(WatchStream { messages: response.into_inner(), begins: true })
    }

    /// The next message. The end of the stream is returned as a failure.
    pub(crate) async fn next(&mut self) -> Result<WatchedStates, CallFailure> {
        let ended = || CallFailure::Again(ServerFailure::new("the server closed the watch stream"));
        let message = unless_silent(self.messages.message()).await?.ok_or_else(ended)?;

        Ok(WatchedStates {
            begins: std::mem::take(&mut self.begins),
            locks: message.locks.into_iter().map(lock_info).collect(),
            complete: message.complete,
        })
    }
}

async fn unless_silent<T>(next: impl Future<Output = Result<T, Status>>) -> Result<T, CallFailure> {
    match timeout(WATCH_SILENCE_MAX, next).await {
        Ok(result) => result.map_err(CallFailure::from_status),
        Err(_) => Err(CallFailure::Again(ServerFailure::silence(WATCH_SILENCE_MAX))),
    }
}

fn check_cluster(metadata: &MetadataMap, cluster: &str) -> Result<(), CallFailure> {
    match text(metadata, CLUSTER_ID_KEY) {
        Some(own) if own == cluster => Ok(()),
        _ => Err(CallFailure::Again(ServerFailure::new(
            "the response came from a different cluster",
        ))),
    }
}

/// Executes a query. A response from another cluster counts as a failure.
pub(crate) async fn read(
    conn: &Conn,
    cluster: &str,
    query: Query,
) -> Result<QueryResponse, CallFailure> {
    let mut client = conn.client();
    let (metadata, response) = match query {
        Query::Lock { name, token } => {
            let fencing_token = token.map_or(0, FencingToken::get);
            let request =
                v1::GetLockRequest { resource_id: name, fencing_token, ..Default::default() };
            let response = client.get_lock(request).await;
            let (metadata, mut all, _) = response.map_err(CallFailure::from_status)?.into_parts();
            while let Some(rest) = all.rest() {
                let response = client.get_lock(rest).await;
                if !all.add(response.map_err(CallFailure::from_status)?.into_inner()) {
                    break;
                }
            }
            (metadata, QueryResponse::Lock(lock_info(all)))
        }
        Query::Page { prefix, size, from } => {
            let request = v1::ListLocksRequest {
                prefix,
                page_size: size,
                page_token: from,
                ..Default::default()
            };
            let response = client.list_locks(request).await;
            let (metadata, message, _) = response.map_err(CallFailure::from_status)?.into_parts();
            (metadata, QueryResponse::Page(lock_page(message)))
        }
        Query::Revoke { name, token, by, reason } => {
            let request = v1::RevokeRequest {
                resource_id: name,
                fencing_token: token.get(),
                at_once: false,
                client_id: by,
                reason,
            };
            let response = client.revoke(request).await;
            let (metadata, message, _) = response.map_err(CallFailure::from_status)?.into_parts();
            (metadata, QueryResponse::Revoked(millis(message.ends_in_ms)))
        }
    };

    check_cluster(&metadata, cluster)?;
    Ok(response)
}

fn lock_info(m: v1::GetLockResponse) -> LockInfo {
    let holder = |m: v1::LockHolder| Holder {
        mode: mode(m.mode(), m.permits, m.capacity),
        owner: m.owner,
        token: FencingToken::from(m.fencing_token),
        remaining: millis(m.remaining_ms),
        held: millis(m.held_ms),
        metadata: m.metadata,
        done: m.done,
        revocation: Some(Revocation { by: m.revoked_by, reason: m.revoked_reason })
            .filter(|why| !why.by.is_empty()),
    };

    let waiter = |m: v1::LockWaiter| Waiter {
        mode: mode(m.mode(), 0, 0),
        owner: m.owner,
        place: m.place,
        waiting: millis(m.waiting_ms),
    };

    LockInfo {
        name: m.resource_id,
        holders: m.holders.into_iter().map(holder).collect(),
        waiters: m.waiters.into_iter().map(waiter).collect(),
        holder_count: m.holder_count,
        queue_length: m.queue_length,
    }
}

fn lock_page(m: v1::ListLocksResponse) -> LockPage {
    let summary = |m: v1::LockSummary| LockSummary {
        mode: mode(m.mode(), 0, 0),
        name: m.resource_id,
        owner: (!m.owner.is_empty()).then_some(m.owner),
        token: (m.fencing_token != 0).then(|| FencingToken::from(m.fencing_token)),
        remaining: millis(m.remaining_ms),
        holder_count: m.holder_count,
        queue_length: m.queue_length,
        done: m.done,
        held: millis(m.held_ms),
        waiting: millis(m.waiting_ms),
        revoked: m.revoked,
    };
    LockPage {
        locks: m.locks.into_iter().map(summary).collect(),
        next: (!m.next_page_token.is_empty()).then_some(m.next_page_token),
    }
}

fn mode(mode: v1::Mode, permits: u32, capacity: u32) -> Mode {
    match mode {
        v1::Mode::Exclusive => Mode::Exclusive,
        v1::Mode::Shared => Mode::Shared,
        v1::Mode::Permits => Mode::Permits { permits, capacity },
    }
}

fn millis(ms: i64) -> Duration {
    Duration::from_millis(u64::try_from(ms).unwrap_or(0))
}
