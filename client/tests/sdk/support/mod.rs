//! An in-memory network and scripted servers for the tests of the SDK.
//!
//! A [`Net`] maps addresses to servers. A test accepts each stream that a client opens, reads its
//! operations, and decides how to respond. Tests run in tokio's paused time, which also drives the
//! lease clock.

pub mod health;
pub mod table;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use prost::Message;
use raftlock::environment::{ClientEnvironment, Connection, Executor};
use raftlock::{Client, ClientBuilder, EventReceiver, LockEvent, LockGuard};
use raftlock_proto::v1::raft_lock_server::{RaftLock, RaftLockServer};
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::ticket_outcome::Outcome;
use raftlock_proto::{CLUSTER_ID_KEY, LEADER_KEY, SESSION_REQUEST_BYTES_MAX, v1};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_stream::Stream;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tonic::{Request, Response, Status, Streaming};
use tonic_health::pb::health_server::HealthServer;

use health::Health;

pub const CLUSTER: &str = "cluster-1";

/// The timeout for every wait, in paused time. It is far longer than any test needs.
const PATIENCE: Duration = Duration::from_secs(600);

/// Shorthand for a duration in seconds.
pub fn s(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds)
}

#[derive(Clone, Default)]
pub struct Net(Arc<Mutex<BTreeMap<String, Port>>>);

struct Port {
    incoming: mpsc::UnboundedSender<Result<DuplexStream, io::Error>>,
    state: State,
    dials: usize,
    /// Accepted connections that no server handles.
    frozen: Vec<DuplexStream>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum State {
    Up,
    /// Connection attempts fail with "connection refused".
    Down,
    /// Connection attempts hang, as if packets were dropped.
    BlackHole,
    /// New connections are accepted, but the server never responds.
    Frozen,
    /// New connections take this long.
    Slow(Duration),
    /// New connections carry 80 kB per second to the client.
    Narrow,
}

/// Limits what the connection receives to 80 kB per second.
fn narrow(connection: DuplexStream) -> Connection {
    let (mut from_server, to_server) = tokio::io::split(connection);
    let (reads, mut to_client) = tokio::io::duplex(1 << 20);
    tokio::spawn(async move {
        let mut packet = [0; 800];
        while let Ok(length @ 1..) = from_server.read(&mut packet).await
            && to_client.write_all(&packet[..length]).await.is_ok()
        {
            tokio::time::sleep(s(0.01)).await;
        }
    });
    Box::new(tokio::io::join(reads, to_server))
}

impl Net {
    pub fn set(&self, address: &str, state: State) {
        self.0.lock().unwrap().get_mut(address).unwrap().state = state;
    }

    pub fn dials(&self, address: &str) -> usize {
        self.0.lock().unwrap()[address].dials
    }

    async fn dial(self, address: String) -> io::Result<Connection> {
        let state = self.0.lock().unwrap().get(&address).map(|port| port.state);
        if let Some(State::Slow(delay)) = state {
            tokio::time::sleep(delay).await;
        }
        let state = {
            let mut ports = self.0.lock().unwrap();
            let Some(port) = ports.get_mut(&address) else {
                return Err(io::Error::new(io::ErrorKind::NotFound, "no such host"));
            };
            port.dials += 1;
            // Paused time advances only while all tasks are idle, so a client that dials in a busy
            // loop would hang the test.
            assert!(port.dials < 10_000, "the client dials in a busy loop");
            match port.state {
                State::Up | State::Slow(_) => {
                    let (ours, theirs) = tokio::io::duplex(1 << 20);
                    port.incoming.send(Ok(theirs)).map_err(|_| io::ErrorKind::ConnectionRefused)?;
                    return Ok(Box::new(ours));
                }
                State::Narrow => {
                    let (ours, theirs) = tokio::io::duplex(1 << 20);
                    port.incoming.send(Ok(theirs)).map_err(|_| io::ErrorKind::ConnectionRefused)?;
                    return Ok(narrow(ours));
                }
                State::Frozen => {
                    let (ours, theirs) = tokio::io::duplex(1 << 20);
                    port.frozen.push(theirs);
                    return Ok(Box::new(ours));
                }
                other => other,
            }
        };
        match state {
            State::BlackHole => std::future::pending().await,
            _ => Err(io::Error::new(io::ErrorKind::ConnectionRefused, "connection refused")),
        }
    }

    fn listen(&self, address: &str) -> mpsc::UnboundedReceiver<Result<DuplexStream, io::Error>> {
        let (incoming, accepted) = mpsc::unbounded_channel();
        self.0.lock().unwrap().insert(
            address.to_owned(),
            Port { incoming, state: State::Up, dials: 0, frozen: Vec::new() },
        );
        accepted
    }

    /// Adds a server whose streams the test handles.
    pub fn server(&self, address: &str) -> Node {
        self.server_of(address, CLUSTER)
    }

    pub fn server_of(&self, address: &str, cluster: &str) -> Node {
        self.add_server(address, cluster, None)
    }

    /// Adds a server that allows this many HTTP/2 streams per connection, as a proxy does.
    pub fn server_with_streams(&self, address: &str, streams_max: u32) -> Node {
        self.add_server(address, CLUSTER, Some(streams_max))
    }

    fn add_server(&self, address: &str, cluster: &str, streams_max: Option<u32>) -> Node {
        let (streams, opened) = mpsc::unbounded_channel();
        let (rejection, leader) = (Arc::default(), Arc::default());
        let (watches, watched) = mpsc::unbounded_channel();
        let responses = Arc::new(Mutex::new(UnaryResponses::default()));
        let service = Service {
            cluster: cluster.into(),
            streams,
            watches,
            rejection: Arc::clone(&rejection),
            leader: Arc::clone(&leader),
            responses: responses.clone(),
        };
        let health = serve(service, streams_max, self.listen(address));
        Node {
            net: self.clone(),
            address: address.into(),
            opened,
            watched,
            rejection,
            leader,
            responses,
            health,
        }
    }

    /// A client environment for this network, on the caller's runtime. The second value receives
    /// the client's background task.
    pub fn environment(&self) -> (ClientEnvironment, Arc<Mutex<Option<JoinHandle<()>>>>) {
        let keeper = Arc::new(Mutex::new(None));
        let started = Instant::now();
        let net = self.clone();
        let slot = keeper.clone();
        let environment = ClientEnvironment {
            clock: Arc::new(move || s(1_000.0) + started.elapsed()),
            executor: Executor::Given(Arc::new(move |run| {
                *slot.lock().unwrap() = Some(tokio::spawn(run))
            })),
            resolve: None,
            dial: Arc::new(move |target| Box::pin(net.clone().dial(target.address))),
            auth_token: None,
            seed: Some(7),
        };
        (environment, keeper)
    }

    /// The production environment, with its real clock and background thread, but connected to
    /// this network.
    pub fn threaded_environment(&self) -> ClientEnvironment {
        let net = self.clone();
        ClientEnvironment {
            resolve: None,
            dial: Arc::new(move |target| Box::pin(net.clone().dial(target.address))),
            ..ClientEnvironment::production()
        }
    }

    pub fn builder(&self, endpoints: &str) -> ClientBuilder {
        Client::builder().endpoints(endpoints).owner("me").environment(self.environment().0)
    }

    pub fn client(&self, endpoints: &str) -> Client {
        self.builder(endpoints).lazy().unwrap()
    }
}

fn serve(
    service: impl RaftLock,
    streams_max: Option<u32>,
    accepted: mpsc::UnboundedReceiver<Result<DuplexStream, io::Error>>,
) -> Health {
    let health = Health::default();
    let mut server = tonic::transport::Server::builder().max_concurrent_streams(streams_max);
    let server = server.add_service(RaftLockServer::new(service));
    let server = server.add_service(HealthServer::new(health.clone()));
    tokio::spawn(server.serve_with_incoming(UnboundedReceiverStream::new(accepted)));
    health
}

/// A server that the test controls.
pub struct Node {
    net: Net,
    pub address: String,
    opened: mpsc::UnboundedReceiver<Script>,
    watched: mpsc::UnboundedReceiver<ServedWatch>,
    rejection: Arc<Mutex<Option<Status>>>,
    leader: Arc<Mutex<Option<String>>>,
    pub responses: Arc<Mutex<UnaryResponses>>,
    pub health: Health,
}

/// A client's watch request, and the sender for its responses.
pub type ServedWatch = (v1::WatchRequest, mpsc::Sender<Result<v1::WatchResponse, Status>>);

/// The scripted responses to unary calls, in order.
#[derive(Default)]
pub struct UnaryResponses {
    /// How long `GetLock` takes.
    pub read_delay: Duration,
    /// How long the server takes to accept a session stream.
    pub stream_delay: Duration,
    pub locks: VecDeque<Result<v1::GetLockResponse, Status>>,
    pub pages: VecDeque<Result<v1::ListLocksResponse, Status>>,
    pub revoked: VecDeque<Result<v1::RevokeResponse, Status>>,
    /// The errors with which the next watches fail to open.
    pub watch_errors: VecDeque<Status>,
    /// The revoke requests received so far.
    pub revocations: Vec<v1::RevokeRequest>,
}

impl Node {
    /// Waits for the next stream that a client opens to this server.
    pub async fn stream(&mut self) -> Script {
        let opened =
            tokio::time::timeout(PATIENCE, self.opened.recv()).await.expect("a stream opens");
        opened.expect("the server is running")
    }

    /// Waits for the next watch that a client starts on this server.
    pub async fn watch(&mut self) -> ServedWatch {
        let begun =
            tokio::time::timeout(PATIENCE, self.watched.recv()).await.expect("a watch begins");
        begun.expect("the server is running")
    }

    /// Lets `table` respond to all session streams from now on.
    pub fn serve_sessions(&mut self, table: &table::Table) {
        let mut opened = std::mem::replace(&mut self.opened, mpsc::unbounded_channel().1);
        let table = table.clone();
        tokio::spawn(async move {
            while let Some(script) = opened.recv().await {
                tokio::spawn(table.clone().respond(script));
            }
        });
    }

    /// Whether a client has opened a stream that `stream` has not returned yet.
    pub fn has_stream(&self) -> bool {
        !self.opened.is_empty()
    }

    /// Rejects all new streams with this status, or accepts them again if it is `None`.
    pub fn reject(&self, status: Option<Status>) {
        *self.rejection.lock().unwrap() = status;
    }

    /// Makes the server report that it is a follower of `leader`.
    pub fn follow(&self, leader: &str) {
        *self.leader.lock().unwrap() = Some(leader.to_owned());
    }

    pub fn set(&self, state: State) {
        self.net.set(&self.address, state);
    }
}

struct Service {
    cluster: String,
    streams: mpsc::UnboundedSender<Script>,
    watches: mpsc::UnboundedSender<ServedWatch>,
    rejection: Arc<Mutex<Option<Status>>>,
    leader: Arc<Mutex<Option<String>>>,
    responses: Arc<Mutex<UnaryResponses>>,
}

pub fn named<T>(cluster: &str, body: T) -> Response<T> {
    let mut response = Response::new(body);
    response.metadata_mut().insert(CLUSTER_ID_KEY, cluster.parse().unwrap());
    response
}

type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl RaftLock for Service {
    type SessionStream = Responses<v1::SessionResponse>;

    async fn session(
        &self,
        request: Request<Streaming<v1::SessionRequest>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        if let Some(status) = self.rejection.lock().unwrap().clone() {
            return Err(status);
        }
        let delay = self.responses.lock().unwrap().stream_delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let (responses, body) = mpsc::channel(64);
        let script = Script {
            requests: request.into_inner(),
            responses,
            ops: VecDeque::new(),
            renews: true,
            messages: 0,
        };
        let _ = self.streams.send(script);
        let mut accepted =
            named(&self.cluster, Box::pin(ReceiverStream::new(body)) as Self::SessionStream);
        if let Some(leader) = &*self.leader.lock().unwrap() {
            accepted.metadata_mut().insert(LEADER_KEY, leader.parse().unwrap());
        }
        Ok(accepted)
    }

    type WatchStream = Responses<v1::WatchResponse>;

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        if let Some(status) = self.responses.lock().unwrap().watch_errors.pop_front() {
            return Err(status);
        }
        let (states, body) = mpsc::channel(64);
        let _ = self.watches.send((request.into_inner(), states));
        Ok(named(&self.cluster, Box::pin(ReceiverStream::new(body)) as Self::WatchStream))
    }

    async fn get_lock(
        &self,
        _: Request<v1::GetLockRequest>,
    ) -> Result<Response<v1::GetLockResponse>, Status> {
        let delay = self.responses.lock().unwrap().read_delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let response = self.responses.lock().unwrap().locks.pop_front();
        response.unwrap_or_else(|| Ok(Default::default())).map(|body| named(&self.cluster, body))
    }

    async fn history(
        &self,
        _: Request<v1::HistoryRequest>,
    ) -> Result<Response<v1::HistoryResponse>, Status> {
        Err(Status::unimplemented("the SDK does not call it"))
    }

    async fn list_locks(
        &self,
        _: Request<v1::ListLocksRequest>,
    ) -> Result<Response<v1::ListLocksResponse>, Status> {
        let response = self.responses.lock().unwrap().pages.pop_front();
        response.unwrap_or_else(|| Ok(Default::default())).map(|body| named(&self.cluster, body))
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeRequest>,
    ) -> Result<Response<v1::RevokeResponse>, Status> {
        let mut responses = self.responses.lock().unwrap();
        responses.revocations.push(request.into_inner());
        let response = responses.revoked.pop_front();
        response.unwrap_or_else(|| Ok(Default::default())).map(|body| named(&self.cluster, body))
    }

    async fn lock(
        &self,
        _: Request<v1::LockRequest>,
    ) -> Result<Response<v1::LockResponse>, Status> {
        Err(Status::unimplemented("the SDK does not call it"))
    }

    async fn unlock(
        &self,
        _: Request<v1::UnlockRequest>,
    ) -> Result<Response<v1::UnlockResponse>, Status> {
        Err(Status::unimplemented("the SDK does not call it"))
    }

    async fn annotate(
        &self,
        _: Request<v1::AnnotateRequest>,
    ) -> Result<Response<v1::AnnotateResponse>, Status> {
        Err(Status::unimplemented("the SDK does not call it"))
    }

    type BatchStream = Responses<v1::BatchResponse>;

    async fn batch(
        &self,
        _: Request<v1::BatchRequest>,
    ) -> Result<Response<Self::BatchStream>, Status> {
        Err(Status::unimplemented("the SDK does not call it"))
    }

    async fn renew(
        &self,
        _: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::RenewResponse>, Status> {
        Err(Status::unimplemented("the SDK does not call it"))
    }
}

/// The server's side of one stream. Dropping it closes the stream.
pub struct Script {
    requests: Streaming<v1::SessionRequest>,
    responses: mpsc::Sender<Result<v1::SessionResponse, Status>>,
    ops: VecDeque<Op>,
    /// Whether renewals are acknowledged automatically.
    pub renews: bool,
    /// The number of messages received.
    pub messages: usize,
}

impl Script {
    /// Returns the next operation, or `None` if the stream has closed.
    pub async fn op(&mut self) -> Option<Op> {
        tokio::time::timeout(PATIENCE, self.next_op()).await.expect("an operation arrives")
    }

    async fn next_op(&mut self) -> Option<Op> {
        loop {
            while self.ops.is_empty() {
                let message = self.requests.message().await.ok().flatten()?;
                self.messages += 1;
                let bytes = message.encoded_len();
                assert!(bytes <= SESSION_REQUEST_BYTES_MAX, "a message of {bytes} bytes");
                self.ops.extend(
                    message.ops.into_iter().map(|op| op.op.expect("an operation has a kind")),
                );
            }
            match self.ops.pop_front() {
                Some(Op::Renew(renew)) if self.renews => {
                    self.renewed(renew.number, &renew.sessions).await
                }
                other => return other,
            }
        }
    }

    /// Whether no operation except renewals arrives for this time.
    pub async fn is_quiet_for(&mut self, duration: Duration) -> bool {
        match tokio::time::timeout(duration, self.op()).await {
            Err(_) => true,
            Ok(op) => {
                self.ops.extend(op);
                false
            }
        }
    }

    pub async fn ends(&mut self) {
        let op = self.op().await;
        assert!(op.is_none(), "{op:?}");
    }

    pub async fn send(&mut self, event: Event) {
        let event = v1::SessionEvent { event: Some(event) };
        // Ignore the error, which only means that the client has closed the stream.
        let _ = self.responses.send(Ok(v1::SessionResponse { events: vec![event] })).await;
    }

    pub async fn open(&mut self, session: u64) -> v1::OpenSession {
        match self.op().await {
            Some(Op::Open(open)) => {
                let (key, number) = (open.key, open.number);
                self.send(Event::Opened(v1::SessionOpened { key, session, number })).await;
                open
            }
            other => panic!("expected an open: {other:?}"),
        }
    }

    pub async fn resume(&mut self) -> v1::ResumeSession {
        match self.op().await {
            Some(Op::Resume(resume)) => resume,
            other => panic!("expected a resume: {other:?}"),
        }
    }

    /// Expects a resume and responds with the last applied renewal `number`, (ticket, token) and
    /// (ticket, position) pairs.
    pub async fn resumed(
        &mut self,
        number: u64,
        held: &[(u64, u64)],
        queued: &[(u64, u32)],
    ) -> v1::ResumeSession {
        let resume = self.resume().await;
        let response = v1::SessionResumed {
            key: resume.key,
            session: resume.session,
            held: held.iter().map(|&(ticket, token)| v1::HeldTicket { ticket, token }).collect(),
            queued: queued
                .iter()
                .map(|&(ticket, position)| v1::QueuedTicket { ticket, place: position })
                .collect(),
            number,
            ..Default::default()
        };
        self.send(Event::Resumed(response)).await;
        resume
    }

    pub async fn renew(&mut self) -> v1::RenewSessions {
        match self.op().await {
            Some(Op::Renew(renew)) => renew,
            other => panic!("expected a renewal: {other:?}"),
        }
    }

    pub async fn renewed(&mut self, number: u64, sessions: &[u64]) {
        self.send(Event::Renewed(v1::SessionsRenewed { number, sessions: sessions.to_vec() }))
            .await;
    }

    pub async fn acquire(&mut self) -> v1::Acquire {
        match self.op().await {
            Some(Op::Acquire(acquire)) => acquire,
            other => panic!("expected an acquire: {other:?}"),
        }
    }

    pub async fn release(&mut self) -> v1::Release {
        match self.op().await {
            Some(Op::Release(release)) => release,
            other => panic!("expected a release: {other:?}"),
        }
    }

    pub async fn cancel(&mut self) -> v1::Cancel {
        match self.op().await {
            Some(Op::Cancel(cancel)) => cancel,
            other => panic!("expected a cancel: {other:?}"),
        }
    }

    pub async fn close(&mut self) -> v1::CloseSession {
        match self.op().await {
            Some(Op::Close(close)) => close,
            other => panic!("expected a close: {other:?}"),
        }
    }

    pub async fn outcome(&mut self, session: u64, ticket: u64, outcome: Outcome) {
        self.send(Event::Outcome(v1::TicketOutcome { session, ticket, outcome: Some(outcome) }))
            .await;
    }

    pub async fn granted(&mut self, session: u64, ticket: u64, token: u64) {
        self.outcome(
            session,
            ticket,
            Outcome::Granted(v1::Granted { token, ..Default::default() }),
        )
        .await;
    }

    pub async fn queued(&mut self, session: u64, ticket: u64, position: u32) {
        self.outcome(session, ticket, Outcome::Queued(v1::Queued { place: position })).await;
    }

    pub async fn finished(&mut self, session: u64, ticket: u64) {
        self.outcome(session, ticket, Outcome::Finished(v1::Finished::default())).await;
    }

    pub async fn error(&mut self, session: u64, ticket: u64, reason: &str) {
        let error = v1::OpError { reason: reason.into(), ..Default::default() };
        self.outcome(session, ticket, Outcome::Error(error)).await;
    }

    pub async fn lost(&mut self, session: u64, reason: v1::session_lost::Reason) {
        self.send(Event::Lost(v1::SessionLost { session, key: 0, reason: reason.into() })).await;
    }

    /// Makes `client` acquire a lock, which this server grants in a new session 1 with fencing
    /// token `token`.
    pub async fn grant(
        &mut self,
        client: &Client,
        name: &str,
        ttl: Duration,
        token: u64,
    ) -> LockGuard {
        let waiting = tokio::spawn(client.lock(name).ttl(ttl).into_future());
        self.open(1).await;
        let acquire = self.acquire().await;
        self.granted(1, acquire.ticket, token).await;
        waiting.await.unwrap().unwrap()
    }
}

/// Creates a network with one server and a client for that server.
pub async fn pair() -> (Net, Node, Client) {
    let net = Net::default();
    let server = net.server("a:1");
    let client = net.client("a:1");
    (net, server, client)
}

/// Makes the client open a stream, and returns it. No session is created.
pub async fn open_stream(server: &mut Node, client: &Client) -> Script {
    let asking = {
        let client = client.clone();
        tokio::spawn(async move { client.wait_for_server().await })
    };
    let stream = server.stream().await;
    asking.await.unwrap().unwrap();
    stream
}

/// The reasons of the failovers that the client has reported since the last call.
pub async fn failovers(events: &mut EventReceiver) -> Vec<String> {
    let reason = |event| match event {
        LockEvent::Failover { reason, .. } => Some(reason),
        _ => None,
    };
    taken(events).await.into_iter().filter_map(reason).collect()
}

/// Collects the current thread's log messages of level INFO and above.
#[derive(Clone, Default)]
pub struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    pub fn collect() -> (Warnings, tracing::subscriber::DefaultGuard) {
        // tracing caches, for all threads, whether each log statement is enabled. While only one
        // subscriber exists, it asks only the first thread to reach the statement, which may be
        // another test's. A second subscriber makes it ask all subscribers.
        static SECOND: std::sync::OnceLock<tracing::Dispatch> = std::sync::OnceLock::new();
        SECOND.get_or_init(|| tracing::Dispatch::new(Warnings::default()));
        let warnings = Warnings::default();
        let collecting = tracing::subscriber::set_default(warnings.clone());
        (warnings, collecting)
    }

    /// The number of lines that contain this text.
    pub fn count(&self, text: &str) -> usize {
        self.0.lock().unwrap().iter().filter(|warning| warning.contains(text)).count()
    }
}

impl tracing::Subscriber for Warnings {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= tracing::Level::INFO
    }

    fn event(&self, event: &tracing::Event<'_>) {
        let mut text = String::new();
        event.record(&mut |field: &tracing::field::Field, value: &dyn std::fmt::Debug| {
            text += &format!("{field}={value:?} ");
        });
        self.0.lock().unwrap().push(text);
    }

    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        tracing::span::Id::from_u64(1)
    }

    fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
    fn enter(&self, _: &tracing::span::Id) {}
    fn exit(&self, _: &tracing::span::Id) {}
}

/// Lets all tasks run until they are idle.
pub async fn settle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

/// Returns the events that the client has emitted since the last call.
pub async fn taken(events: &mut EventReceiver) -> Vec<LockEvent> {
    settle().await;
    let next = || match events.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(event) => event,
        Poll::Pending => None,
    };
    std::iter::from_fn(next).collect()
}

/// An executor without tokio: it parks the thread until it is woken.
pub fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(std::thread::Thread);
    impl std::task::Wake for Unpark {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = std::sync::Arc::new(Unpark(std::thread::current())).into();
    let mut context = std::task::Context::from_waker(&waker);
    let mut future = std::pin::pin!(future);
    loop {
        match future.as_mut().poll(&mut context) {
            std::task::Poll::Ready(output) => return output,
            std::task::Poll::Pending => std::thread::park(),
        }
    }
}
