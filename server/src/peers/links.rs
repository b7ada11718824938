//! Connections to other servers' peer ports, one per purpose. They are dialed on first use, and
//! redialed after a failure.
//!
//! Each purpose has its own connection ([`Lane`]), so that a snapshot or a long append does not
//! delay a heartbeat. [`PeerGuard`] checks every reply before it counts.
//!
//! A call that times out keeps its connection: a new one costs three round trips with TLS, so the
//! next call would be even later. HTTP/2 keepalives detect dead connections.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, join_all};
use hyper_util::rt::TokioIo;
use prost::Message;
use raftlock_proto::peer::peer_client::PeerClient;
use raftlock_proto::peer::{Envelope, StaleStorage};
use raftlock_proto::peer::{HelloReply, HelloRequest};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic_types::StatusExt;

use crate::net::Net;
use crate::peers::identity::{Identity, PeerGuard, PeerRejection};
use crate::system::mutex::lock;

/// The gRPC metadata key for the proof that the caller's data directory is stale.
pub const STALE_STORAGE_METADATA: &str = "raftlock-stale-storage-bin";

/// The maximum size of a peer message, in bytes. An append carries at most 2 MiB of entries, or one
/// entry of slightly over 1 MiB. The rest is headroom for future releases.
pub const PEER_MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The HTTP/2 flow-control window of one stream, in bytes, which bounds the unread data of a slow
/// client's session stream. This is the protocol's default.
const STREAM_WINDOW_BYTES: u32 = 65_535;

/// HTTP/2 flow-control window of a forwarded call. Its response is read immediately, and a large
/// one should not take many round trips.
const FORWARD_WINDOW_BYTES: u32 = 1 << 20;

/// Timeout of a dial. TCP and TLS take three round trips, and packets may be lost. A DNS lookup
/// that takes longer continues in the background, for the next dial.
const DIAL_LIMIT: Duration = Duration::from_secs(5);

/// The minimum timeout for a small request or a keepalive. It covers a round trip, an fsync and a
/// few retransmissions on any network that Raft can work on.
pub const RESPONSE_LIMIT_MIN: Duration = Duration::from_secs(2);

/// The minimum timeout for an append of up to 2 MiB, and for a keepalive that is queued behind the
/// chunks of a snapshot.
pub const BULK_RESPONSE_LIMIT_MIN: Duration = Duration::from_secs(5);

/// The HTTP/2 flow-control window of a connection: the largest that the protocol allows. Each slow
/// client can occupy [`STREAM_WINDOW_BYTES`] of it, so it takes 32,768 of them to block the
/// other streams.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// The start of an HTTP/2 PING frame that is not an acknowledgement: its length, type and flags.
const PING_REQUEST: [u8; 5] = [0, 0, 8, 6, 0];

/// A client of another server's peer port, over one connection.
#[derive(Debug, Clone)]
pub struct Peer {
    pub client: PeerClient<Channel>,
    /// For calls of other services on the same port.
    pub channel: Channel,
    /// Identifies the connection, so that its failure does not remove a newer one.
    connection: u64,
    /// Canceled when the socket closes. The channel would redial by itself, which would hide an
    /// unreachable peer for seconds.
    closed: CancellationToken,
}

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Appends, pipelined.
    Replication,
    /// Heartbeats, votes and pings: small, urgent. The pings keep this connection open, so an
    /// election does not wait for a dial.
    Control,
    /// Snapshot chunks.
    Snapshot,
    /// Clients' session streams that a follower forwards to the leader.
    Relay,
    /// Clients' unary calls that a follower forwards to the leader. Thousands of them must not
    /// delay the sessions.
    Forward,
}

/// Why a call to a peer gave no valid response.
#[derive(Debug, thiserror::Error)]
pub enum PeerCallError {
    /// No connection.
    #[error("cannot connect to {address}")]
    Dial { address: String, source: Arc<tonic::transport::Error> },
    /// Connected, and the call failed.
    #[error("{address} returned {:?}: {}", status.code(), status.message())]
    Status { address: String, status: Box<tonic::Status> },
    /// No response in time. Whether the peer acted on the call is unknown.
    #[error("{address} did not respond within {limit:?}")]
    Timeout { address: String, limit: Duration },
    /// A response that [`PeerGuard`] rejected.
    #[error("rejected the response from {address}: {rejection}")]
    Rejected {
        address: String,
        #[source]
        rejection: PeerRejection,
    },
}

impl PeerCallError {
    /// Whether the peer rejected the call with this [reason](raftlock_proto::reason).
    pub fn has_reason(&self, reason: &str) -> bool {
        let PeerCallError::Status { status, .. } = self else { return false };
        status.get_details_error_info().is_some_and(|info| info.reason == reason)
    }

    /// Whether a client port responded. That port lacks the peer service, and with an ACL file it
    /// may first ask for credentials.
    pub fn is_from_client_port(&self) -> bool {
        let PeerCallError::Status { status, .. } = self else { return false };
        matches!(status.code(), tonic::Code::Unimplemented | tonic::Code::Unauthenticated)
    }
}

/// The connections of this server to the others.
#[derive(Debug)]
pub struct PeerLinks {
    net: Arc<dyn Net>,
    /// Idle time after which a connection gets a keepalive.
    keepalive: Duration,
    /// The newest dial of each address.
    dials: Mutex<BTreeMap<(Lane, String), SharedDial>>,
    dial_count: AtomicU64,
    /// When each address last responded on a replication connection. Kept after the
    /// connection closes.
    responded_at: Arc<Mutex<BTreeMap<String, Instant>>>,
    connection_threads: Vec<Handle>,
}

/// A dial, shared by all callers that need the connection. Once it completes, it caches the result.
type SharedDial = Shared<BoxFuture<'static, Result<Peer, Unreachable>>>;

/// An address could not be reached, and is not dialed again before `until`.
#[derive(Debug, Clone)]
struct Unreachable {
    until: Instant,
    source: Arc<tonic::transport::Error>,
}

/// The delay before an unreachable address is dialed again. A heartbeat is due every few dozen
/// milliseconds, and dialing a dead peer for each of them would cost the leader a few percent of
/// a core.
const REDIAL_AFTER: Duration = Duration::from_millis(200);

/// Failed dials are evicted once the pool has this many entries, because servers may keep
/// restarting at new addresses. The limit is well above what 64 members need with one connection
/// per lane.
const DIALS_MAX: usize = 1_024;

impl PeerLinks {
    /// Creates an empty pool. Connections are dialed on first use.
    pub fn new(net: Arc<dyn Net>, keepalive: Duration) -> Self {
        PeerLinks {
            net,
            keepalive,
            dials: Mutex::default(),
            dial_count: AtomicU64::new(0),
            responded_at: Arc::default(),
            connection_threads: Vec::new(),
        }
    }

    /// Runs the connections that carry clients' requests on these threads, if there are any.
    pub fn forwarding_on(self, connection_threads: Vec<Handle>) -> Self {
        PeerLinks { connection_threads, ..self }
    }

    /// The runtime for a lane's connections, or `None` to use the caller's.
    fn runtime(&self, lane: Lane) -> Option<Handle> {
        match lane {
            Lane::Relay => self.connection_threads.first().cloned(),
            Lane::Forward => self.connection_threads.last().cloned(),
            Lane::Replication | Lane::Control | Lane::Snapshot => None,
        }
    }

    /// Resolves `seed`, a configured peer address, on every call, because replaced servers have new
    /// addresses under the same name. The first lookup of a name has no timeout, or slow DNS would
    /// make a live seed look unresponsive. A name that cannot be resolved is returned unchanged, so
    /// that dialing it reports the error.
    pub async fn resolve(&self, seed: &str) -> Vec<String> {
        self.net.resolve(seed).await.unwrap_or_else(|_| vec![seed.to_owned()])
    }

    /// Resolves all of `seeds` to their current addresses.
    pub async fn resolve_all(&self, seeds: &[String]) -> Vec<String> {
        let found = join_all(seeds.iter().map(|seed| self.resolve(seed)));
        found.await.into_iter().flatten().collect()
    }

    /// Returns the connection to `address`, and dials if there is none. Cancel safe: the dial
    /// continues for other callers.
    pub async fn peer(&self, lane: Lane, address: &str) -> Result<Peer, PeerCallError> {
        let dialed = self.newest_dial(lane, address).await;
        dialed.map_err(|Unreachable { source, .. }| PeerCallError::Dial {
            address: address.to_owned(),
            source,
        })
    }

    /// Whether there is an open connection to `address` on which no call has failed. Does not dial.
    pub fn is_connected(&self, lane: Lane, address: &str) -> bool {
        let dials = lock(&self.dials);
        matches!(
            dials.get(&(lane, address.to_owned())).and_then(Shared::peek),
            Some(Ok(peer)) if !peer.closed.is_cancelled()
        )
    }

    /// Whether `address` has responded on a replication connection within `limit`. Keepalives wait
    /// for no disk, but they queue behind the appends, so even a server with a stalled disk
    /// responds if the appends arrive.
    pub fn receives_appends(&self, address: &str, limit: Duration) -> bool {
        lock(&self.responded_at).get(address).is_some_and(|at| at.elapsed() < limit)
    }

    /// Starts a dial to `address` if there is no connection, and does not wait for it.
    pub fn dial_ahead(&self, lane: Lane, address: &str) {
        drop(self.newest_dial(lane, address));
    }

    fn newest_dial(&self, lane: Lane, address: &str) -> SharedDial {
        let mut dials = lock(&self.dials);
        let key = (lane, address.to_owned());
        let was_down = match dials.get(&key).map(|dial| (dial, dial.peek())) {
            Some((_, Some(Err(down)))) if down.until <= Instant::now() => true,
            Some((_, Some(Ok(peer)))) if peer.closed.is_cancelled() => false,
            Some((dial, _)) => return dial.clone(),
            None => false,
        };

        if dials.len() >= DIALS_MAX {
            dials.retain(|_, dial| !matches!(dial.peek(), Some(Err(_))));
            lock(&self.responded_at)
                .retain(|address, _| dials.contains_key(&(Lane::Replication, address.clone())));
        }

        let dial = self.dial(lane, address.to_owned(), was_down);
        dials.insert(key, dial.clone());
        // Also drive the dial from its own task, so that it completes even if its callers give up.
        tokio::spawn(dial.clone());
        dial
    }

    /// Removes a connection that failed, so that the next call dials again. A newer
    /// connection stays.
    pub fn forget(&self, lane: Lane, address: &str, failed: &Peer) {
        let mut dials = lock(&self.dials);
        let key = (lane, address.to_owned());
        let newest = dials.get(&key).and_then(Shared::peek);
        if matches!(newest, Some(Ok(peer)) if peer.connection == failed.connection) {
            dials.remove(&key);
        }
    }

    /// Makes one call with the timeout `limit`, which includes waiting for a dial. A timeout
    /// cancels neither the dial nor the connection.
    pub async fn call<R, F>(
        &self,
        lane: Lane,
        address: &str,
        limit: Duration,
        call: impl FnOnce(Peer) -> F,
    ) -> Result<R, PeerCallError>
    where
        F: Future<Output = Result<tonic::Response<R>, tonic::Status>>,
    {
        let until = Instant::now() + limit;
        let timeout = || PeerCallError::Timeout { address: address.to_owned(), limit };

        let peer = tokio::time::timeout_at(until, self.peer(lane, address))
            .await
            .map_err(|_| timeout())??;
        match tokio::time::timeout_at(until, call(peer.clone())).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.failed(lane, address, &peer, status)),
            Err(_) => Err(timeout()),
        }
    }

    /// Handles a call that returned an error status or lost its connection: discards the
    /// connection, and returns the error.
    pub fn failed(
        &self,
        lane: Lane,
        address: &str,
        peer: &Peer,
        status: tonic::Status,
    ) -> PeerCallError {
        self.forget(lane, address, peer);
        PeerCallError::Status { address: address.to_owned(), status: Box::new(status) }
    }

    /// Whether `address` refuses connections, see [`Net::is_refused`].
    pub async fn is_refused(&self, address: &str) -> bool {
        self.net.is_refused(address).await
    }

    fn dial(&self, lane: Lane, address: String, was_down: bool) -> SharedDial {
        let net = self.net.clone();
        let keepalive = self.keepalive;
        let connection = self.dial_count.fetch_add(1, Ordering::Relaxed);

        let responded_at = self.responded_at.clone();
        let from = address.clone();
        let on_read = move |bytes: &[u8]| {
            // The peer's own ping shows nothing about what it receives.
            if lane == Lane::Replication && !bytes.is_empty() && !bytes.starts_with(&PING_REQUEST) {
                lock(&responded_at).insert(from.clone(), Instant::now());
            }
        };

        let dial = async move {
            let closed = CancellationToken::new();
            let dialed = connect(net, lane, keepalive, &address, closed.clone(), on_read).await;

            if lane == Lane::Control {
                match (&dialed, was_down) {
                    (Ok(_), true) => tracing::info!(address, "peer is reachable again"),
                    (Err(error), false) => {
                        let reason = raftlock::innermost_text(error);
                        // Do not reword: the documentation tells operators to search for this text.
                        tracing::info!(address, reason, "peer cannot be reached");
                    }
                    _ => {}
                }
            }

            match dialed {
                Ok(channel) => {
                    Ok(Peer { client: sized(channel.clone()), channel, connection, closed })
                }
                Err(source) => Err(Unreachable {
                    until: Instant::now() + REDIAL_AFTER,
                    source: Arc::new(source),
                }),
            }
        };

        let Some(runtime) = self.runtime(lane) else { return dial.boxed().shared() };
        // A connection's socket and tasks belong to the runtime that dials.
        let task = runtime.spawn(dial);
        let dialed = async move {
            match task.await {
                Ok(dialed) => dialed,
                // The runtime has shut down because the server was dropped, so the caller is about
                // to be canceled too.
                Err(_) => std::future::pending().await,
            }
        };
        dialed.boxed().shared()
    }
}

/// Sends `Hello` on a connection outside the pool. A failure is not logged.
pub async fn hello_once(net: Arc<dyn Net>, address: &str) -> Option<HelloReply> {
    let closed = CancellationToken::new();
    let channel = connect(net, Lane::Control, RESPONSE_LIMIT_MIN, address, closed, |_| {}).await;
    let response = sized(channel.ok()?).hello(HelloRequest::default()).await;
    Some(response.ok()?.into_inner())
}

async fn connect(
    net: Arc<dyn Net>,
    lane: Lane,
    keepalive: Duration,
    address: &str,
    closed: CancellationToken,
    on_read: impl Fn(&[u8]) + Clone + Send + 'static,
) -> Result<Channel, tonic::transport::Error> {
    let keepalive_limit =
        if lane == Lane::Snapshot { BULK_RESPONSE_LIMIT_MIN } else { RESPONSE_LIMIT_MIN };
    let stream_window =
        if lane == Lane::Forward { FORWARD_WINDOW_BYTES } else { STREAM_WINDOW_BYTES };

    let to = address.to_owned();
    let connector = tower::service_fn(move |_: Uri| {
        let net = net.clone();
        let to = to.clone();
        let on_read = on_read.clone();
        let on_close = closed.clone().drop_guard();
        let inspect = move |bytes: &[u8]| {
            let _lives_as_long_as_the_socket = &on_close;
            on_read(bytes);
        };
        async move {
            net.dial(&to).await.map(|socket| TokioIo::new(InspectReader::new(socket, inspect)))
        }
    });

    Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(DIAL_LIMIT)
        .initial_stream_window_size(stream_window)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(keepalive)
        .keep_alive_timeout(keepalive.max(keepalive_limit))
        .keep_alive_while_idle(true)
        // No limit on stream resets. A leader change resets thousands of session streams, which
        // must not close the connection.
        .http2_max_local_error_reset_streams(None::<usize>)
        .connect_with_connector(connector)
        .await
}

fn sized(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
}

/// The connections of a server that belongs to a cluster. Calls and replies carry an envelope that
/// identifies the cluster, the sender and the target. [`PeerGuard`] checks the envelopes of
/// the replies.
#[derive(Debug, Clone)]
pub struct ClusterLinks {
    pub links: Arc<PeerLinks>,
    pub guard: Arc<PeerGuard>,
}

impl ClusterLinks {
    pub fn identity(&self) -> Identity {
        self.guard.identity
    }

    /// Checks that a reply comes from `target` and is addressed to this server.
    pub async fn check(
        &self,
        address: &str,
        target: u64,
        envelope: Option<&Envelope>,
    ) -> Result<(), PeerCallError> {
        let checked = self.guard.check_reply(target, envelope).await;
        checked
            .map_err(|rejection| PeerCallError::Rejected { address: address.to_owned(), rejection })
    }

    /// Stops this server if `target` has proved that this server's data directory is stale. Call it
    /// after each failed call to a member: a server that all its peers reject must not keep running
    /// as if they were merely unreachable.
    pub async fn stop_if_storage_is_stale(&self, target: u64, error: &PeerCallError) {
        if let PeerCallError::Status { status, .. } = error
            && let Some(claim) = status.metadata().get_bin(STALE_STORAGE_METADATA)
            && let Ok(bytes) = claim.to_bytes()
            && let Ok(claim) = StaleStorage::decode(bytes)
        {
            self.guard.stop_if_storage_is_stale(target, &claim).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::atomic::AtomicUsize;

    use raftlock_proto::peer::HelloRequest;

    use super::*;
    use crate::net::{Connection, Listen, TcpNet};

    /// TCP that counts dials, and delays each of them.
    #[derive(Debug, Default)]
    struct SlowNet(AtomicUsize);

    impl Net for SlowNet {
        fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(50)).await;
                TcpNet.dial(address).await
            })
        }

        fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>> {
            TcpNet.listen(address)
        }
    }

    fn links() -> (Arc<SlowNet>, PeerLinks) {
        let net = Arc::new(SlowNet::default());
        (net.clone(), PeerLinks::new(net, Duration::from_secs(10)))
    }

    /// A port that accepts connections and never responds, which is enough for a dial to succeed.
    async fn port() -> (tokio::net::TcpListener, String) {
        let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = port.local_addr().expect("it is bound").to_string();
        (port, address)
    }

    #[tokio::test]
    async fn concurrent_callers_share_one_dial() {
        let (net, links) = links();
        let (_port, address) = port().await;
        // One caller gives up before the dial is over. The others still get the connection.
        let hasty =
            tokio::time::timeout(Duration::from_millis(5), links.peer(Lane::Forward, &address));
        let others = (0..20).map(|_| links.peer(Lane::Forward, &address));
        let (hasty, others) = tokio::join!(hasty, join_all(others));
        assert!(hasty.is_err());
        let connections: Vec<u64> =
            others.into_iter().map(|peer| peer.expect("connected").connection).collect();
        assert!(
            connections.iter().all(|connection| *connection == connections[0]),
            "{connections:?}"
        );
        assert_eq!(net.0.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn only_the_connection_that_failed_is_forgotten() {
        let (net, links) = links();
        let (_port, address) = port().await;
        let old = links.peer(Lane::Relay, &address).await.expect("connected");
        links.forget(Lane::Relay, &address, &old);
        let new = links.peer(Lane::Relay, &address).await.expect("connected");
        assert_ne!(new.connection, old.connection);
        // Another caller learns only now that the old one failed.
        links.forget(Lane::Relay, &address, &old);
        let still = links.peer(Lane::Relay, &address).await.expect("connected");
        assert_eq!(still.connection, new.connection);
        assert_eq!(net.0.load(Ordering::Relaxed), 2);
        links.forget(Lane::Relay, &address, &new);
        links.peer(Lane::Relay, &address).await.expect("connected");
        assert_eq!(net.0.load(Ordering::Relaxed), 3);
    }

    #[tokio::test]
    async fn a_timeout_does_not_close_the_connection() {
        let (net, links) = links();
        let (_port, address) = port().await;
        links.peer(Lane::Control, &address).await.expect("connected");
        for _ in 0..3 {
            let hello = async |mut peer: Peer| peer.client.hello(HelloRequest::default()).await;
            let late = links.call(Lane::Control, &address, Duration::from_millis(10), hello).await;
            assert!(matches!(late, Err(PeerCallError::Timeout { .. })), "{late:?}");
        }
        links.peer(Lane::Control, &address).await.expect("connected");
        assert_eq!(net.0.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn a_peers_own_ping_does_not_show_that_it_receives_appends() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let ((_, links), (port, address)) = (links(), port().await);
        links.peer(Lane::Replication, &address).await.expect("connected");
        let (mut socket, _) = port.accept().await.expect("a connection");
        let mut exchange = async |frame: &[u8], acknowledgement: &[u8]| {
            socket.write_all(frame).await.expect("sent");
            let mut received = Vec::new();
            while !received.windows(acknowledgement.len()).any(|bytes| bytes == acknowledgement) {
                assert_ne!(socket.read_buf(&mut received).await.expect("received"), 0);
            }
        };
        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        exchange(&settings, &[0, 0, 0, 4, 1]).await;
        assert!(links.receives_appends(&address, Duration::MAX));
        let since_settings = Instant::now();
        exchange(&[&PING_REQUEST[..], &[0; 12]].concat(), &[0, 0, 8, 6, 1]).await;
        assert!(!links.receives_appends(&address, since_settings.elapsed()));
    }

    #[tokio::test]
    async fn an_unreachable_address_is_not_redialed_immediately() {
        let (net, links) = links();
        let (port, address) = port().await;
        drop(port);
        for _ in 0..3 {
            let result = links.peer(Lane::Control, &address).await;
            assert!(matches!(result, Err(PeerCallError::Dial { .. })), "{result:?}");
        }
        assert_eq!(net.0.load(Ordering::Relaxed), 1);
    }
}
