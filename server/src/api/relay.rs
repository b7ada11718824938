//! A follower's connection to the leader, over which it forwards its clients' calls and
//! session streams.
//!
//! The leader serves forwarded requests on its peer port, with the same services that its own
//! clients use. `node/route.rs` connects whenever another server becomes the leader. If the
//! connection breaks, this module resends nothing: clients retry their calls and resume
//! their sessions.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use prost::Message;
use raftlock_proto::peer::peer_client::PeerClient;
use raftlock_proto::v1::SessionRequest;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::{CLUSTER_ID_KEY, NO_FORWARD_KEY, peer, reason};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::metadata::{AsciiMetadataValue, BinaryMetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::StatusExt;

use crate::leader::status;
use crate::net::STREAMS_PER_CONNECTION_MAX;
use crate::peers::links::{ClusterLinks, Lane, PeerCallError};
use crate::raft::Member;
use crate::responses::event_queue::{Ending, EventQueue};
use crate::system::log_throttle::LogThrottle;

/// The metadata key of the peer envelope, which identifies the follower that forwards a call.
pub const ENVELOPE_METADATA: &str = "raftlock-envelope-bin";

/// How long the leader may take to confirm its leadership, or to return a read index.
const ACCEPT_LIMIT: Duration = Duration::from_secs(2);

/// The maximum number of forwarded calls per follower that wait for a lock, each for up to ten
/// minutes. The connection's remaining HTTP/2 streams are reserved for calls that complete
/// immediately.
const WAITING_CALLS_MAX: usize = STREAMS_PER_CONNECTION_MAX as usize / 4 * 3;

/// The kind of a forwarded call, which determines its concurrency limit and the error that is
/// reported if the response is lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    /// Changes state, and completes without waiting for a lock.
    Write,
    /// Waits at the leader until its lock is granted.
    Wait,
    /// Changes nothing, so the client can always retry it.
    Read,
}

/// The state that this server's connections to successive leaders share.
pub struct Relays {
    links: ClusterLinks,
    /// One permit for each call that may wait for a lock.
    waits: Semaphore,
    /// Whether this server has an ACL file.
    has_acl_file: bool,
    rejection_log: LogThrottle,
}

impl Relays {
    pub fn new(links: ClusterLinks, has_acl_file: bool) -> Arc<Relays> {
        let waits = Semaphore::new(WAITING_CALLS_MAX);
        Arc::new(Relays { links, waits, has_acl_file, rejection_log: LogThrottle::default() })
    }

    /// Handles the failure of the `Lead` call, with which this server asks the leader to serve
    /// its clients.
    async fn on_lead_failed(&self, leader: u64, error: &PeerCallError) {
        self.links.stop_if_storage_is_stale(leader, error).await;
        if let PeerCallError::Status { status, .. } = error
            && status
                .get_details_error_info()
                .is_some_and(|info| info.reason == reason::NO_RIGHTS_FILE)
            && self.rejection_log.pass().is_some()
        {
            tracing::error!("cannot serve clients: {}", status.message());
        }
    }
}

/// The connection to one leader.
pub struct RelayLink {
    pub leader: (u64, Member),
    shared: Arc<Relays>,
    /// Canceled when a session stream to the leader breaks.
    broken: CancellationToken,
    /// Canceled when the leader has stopped responding.
    abandoned: CancellationToken,
}

/// The stream on which the leader confirms its leadership. It closes when that server
/// stops leading.
pub type Leading = Streaming<peer::LeadReply>;

/// Why a follower could not connect to the presumed leader.
pub enum ConnectError {
    /// The dial failed or timed out.
    Unreachable,
    /// The server did not confirm its leadership, for example because it is overloaded or no
    /// longer leads.
    Unconfirmed,
}

impl RelayLink {
    /// Connects to the presumed leader.
    pub async fn connect(
        leader: (u64, Member),
        shared: Arc<Relays>,
    ) -> Result<(Arc<RelayLink>, Leading), ConnectError> {
        let target = leader.0;
        let address = &leader.1.peer_address;
        let links = &shared.links;
        let envelope = links.identity().envelope(target);
        let request = peer::LeadRequest { envelope, checks_rights: shared.has_acl_file };
        let lead = async |mut peer: crate::peers::links::Peer| peer.client.lead(request).await;

        // Unary calls use a separate connection (`Lane::Forward`), so open it now. Otherwise the
        // first forwarded call would wait for the dial, which takes three round trips with TLS.
        links.links.dial_ahead(Lane::Forward, address);
        let mut leading = match links.links.call(Lane::Relay, address, ACCEPT_LIMIT, lead).await {
            Ok(leading) => leading,
            Err(error) => {
                shared.on_lead_failed(target, &error).await;
                return Err(match error {
                    PeerCallError::Dial { .. } => ConnectError::Unreachable,
                    PeerCallError::Timeout { .. }
                        if !links.links.is_connected(Lane::Relay, address) =>
                    {
                        ConnectError::Unreachable
                    }
                    _ => ConnectError::Unconfirmed,
                });
            }
        };

        let reply = leading.message().await.ok().flatten().ok_or(ConnectError::Unconfirmed)?;
        links
            .check(address, target, reply.envelope.as_ref())
            .await
            .map_err(|_| ConnectError::Unconfirmed)?;

        let broken = CancellationToken::new();
        let abandoned = CancellationToken::new();
        let link = RelayLink { leader, shared, broken, abandoned };
        Ok((Arc::new(link), leading))
    }

    /// Waits until the leader steps down or the connection breaks.
    pub async fn ended(&self, mut leading: Leading) {
        let leads = async { while let Ok(Some(_)) = leading.message().await {} };
        let _ = self.broken.run_until_cancelled(leads).await;
    }

    /// Fails the pending calls to a leader that has stopped responding, so that they can be retried
    /// on the next leader. Keepalive pings would detect the dead connection only long after
    /// the election.
    pub fn abandon_calls(&self) {
        self.abandoned.cancel();
    }

    /// Forwards a unary call to the leader, using `call` to send it. `limit` is the time left until
    /// the caller's deadline.
    pub async fn call<Q, A>(
        &self,
        kind: CallKind,
        message: Q,
        limit: Option<Duration>,
        call: impl AsyncFnOnce(Channel, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, Status> {
        let _permit = match kind {
            CallKind::Wait => Some(self.shared.waits.try_acquire().map_err(|_| status::busy())?),
            CallKind::Write | CallKind::Read => None,
        };
        let no_response =
            if kind == CallKind::Read { status::no_leader } else { status::outcome_unknown };

        let links = &self.shared.links.links;
        let address = &self.leader.1.peer_address;
        let dialled = self.abandoned.run_until_cancelled(links.peer(Lane::Forward, address)).await;
        let peer = dialled.and_then(Result::ok).ok_or_else(status::no_leader)?;

        let mut request = self.request(message);
        // Without a deadline, the leader applies the same default timeouts as for its own clients.
        if let Some(limit) = limit {
            request.set_timeout(limit);
        }

        let response =
            self.abandoned.run_until_cancelled(call(peer.channel.clone(), request)).await;
        match response.ok_or_else(no_response)? {
            Ok(response) => Ok(response.into_inner()),
            Err(status) if is_from_leader(&status) => Err(without_metadata(&status)),
            // During a rolling upgrade, the leader may lack a method that this server has.
            Err(status) if status.code() == Code::Unimplemented => Err(status::leader_too_old()),
            // The caller's deadline has expired. That does not mean that the connection, which
            // other calls share, is broken.
            Err(status) if matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) => {
                Err(no_response())
            }
            Err(status) => {
                let error = links.failed(Lane::Forward, address, &peer, status);
                self.shared.links.stop_if_storage_is_stale(self.leader.0, &error).await;
                Err(no_response())
            }
        }
    }

    /// Returns the log index that this server must apply so that a read sees every write
    /// acknowledged before this call.
    pub async fn read_index(&self) -> Result<u64, Status> {
        let links = &self.shared.links;
        let request = peer::ReadPointRequest { envelope: links.identity().envelope(self.leader.0) };
        let ask = async |leader, request| PeerClient::new(leader).read_point(request).await;
        let reply = self.call(CallKind::Read, request, Some(ACCEPT_LIMIT), ask).await?;
        let checked =
            links.check(&self.leader.1.peer_address, self.leader.0, reply.envelope.as_ref()).await;
        checked.map(|()| reply.index).map_err(|_| status::no_leader())
    }

    /// Forwards a client's session stream until the client or the leader closes it. `requests`
    /// yields the client's requests, and `events` receives the leader's events.
    pub async fn session(&self, requests: mpsc::Receiver<SessionRequest>, events: &EventQueue) {
        let Err(status) = self.forward_stream(requests, events).await else { return };
        match status.code() {
            // A status with details comes from the leader's service. The leader closed only this
            // stream, because the client is not reading or there are too many streams. Without
            // details, these codes mean that the HTTP/2 connection broke.
            Code::Aborted | Code::ResourceExhausted if !status.details().is_empty() => {
                events.end(Ending::Failed(without_metadata(&status)));
            }
            _ => self.broken.cancel(),
        }
    }

    async fn forward_stream(
        &self,
        mut requests: mpsc::Receiver<SessionRequest>,
        events: &EventQueue,
    ) -> Result<(), Status> {
        // Open the stream only at its first request. Otherwise a new leader would receive all
        // streams of all followers simultaneously.
        let Some(first) = requests.recv().await else { return Ok(()) };

        let dialled = self.shared.links.links.peer(Lane::Relay, &self.leader.1.peer_address).await;
        let channel = dialled.map_err(|_| status::no_leader())?.channel;
        let request = self.request(stream::iter([first]).chain(ReceiverStream::new(requests)));
        let mut responses = RaftLockClient::new(channel).session(request).await?.into_inner();

        while let Some(response) = responses.message().await? {
            for event in response.events.into_iter().filter_map(|event| event.event) {
                // `Draining` asks the leader's own clients to switch servers. This server's clients
                // can stay, because it will route them to the next leader.
                if !matches!(event, Event::Draining(_)) {
                    events.push(event);
                }
            }
            // Wait for the client to read, so that its backpressure reaches the leader through
            // HTTP/2 flow control.
            events.emptied().await;
        }
        Ok(())
    }

    /// Builds a request that the recipient executes only if it is the leader of this cluster.
    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        let envelope = self
            .shared
            .links
            .identity()
            .envelope(self.leader.0)
            .unwrap_or_default()
            .encode_to_vec();
        let metadata = request.metadata_mut();
        metadata.insert_bin(ENVELOPE_METADATA, BinaryMetadataValue::from_bytes(&envelope));
        metadata.insert(NO_FORWARD_KEY, AsciiMetadataValue::from_static("1"));
        request
    }
}

/// Whether `status` came from the leader's service rather than from the transport.
///
/// Only the service sends the cluster ID, but the ID alone is no proof. If the connection breaks
/// after the response headers, tonic copies those headers into its transport error. Unlike a status
/// from the leader, that error has a `source()`.
fn is_from_leader(status: &Status) -> bool {
    status.metadata().contains_key(CLUSTER_ID_KEY) && std::error::Error::source(status).is_none()
}

/// Returns a copy of `status` without the metadata of the leader's response.
fn without_metadata(status: &Status) -> Status {
    Status::with_details(status.code(), status.message(), status.details().to_vec().into())
}

#[cfg(test)]
mod tests {
    use std::io;

    use bytes::Bytes;
    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;
    use crate::net::TcpNet;
    use crate::peers::identity::{Boot, ClusterId, Identity, PeerGuard};
    use crate::peers::links::PeerLinks;
    use crate::store::{Store, StoreOptions};

    fn link_to(peer_address: String, directory: &std::path::Path) -> RelayLink {
        let options = StoreOptions { allow_volatile: true, ..StoreOptions::new(directory) };
        let store = Store::open(options).expect("a new store opens");
        let boot = Boot { count: 1, nonce: 1 };
        let guard = PeerGuard::open(Identity { cluster: ClusterId([1; 16]), me: 1, boot }, store);
        let links = PeerLinks::new(Arc::new(TcpNet), Duration::from_secs(60)).into();
        RelayLink {
            leader: (2, Member { peer_address, ..Member::default() }),
            shared: Relays::new(ClusterLinks { links, guard: Arc::new(guard) }, false),
            broken: CancellationToken::new(),
            abandoned: CancellationToken::new(),
        }
    }

    #[tokio::test]
    async fn a_method_that_the_leader_lacks_fails_and_leaves_the_connection_open() {
        let leader = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = leader.local_addr().expect("it is bound").to_string();
        tokio::spawn(async move {
            let (socket, _) = leader.accept().await.expect("a connection");
            let mut connection = h2::server::handshake(socket).await.expect("HTTP/2");
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                let response = Status::unimplemented("").into_http();
                respond.send_response(response, true).expect("the stream is open");
            }
        });
        let directory = tempfile::tempdir().expect("a temporary directory");
        let link = link_to(address.clone(), directory.path());

        let request = raftlock_proto::v1::LockRequest::default();
        let send = async |leader, request| RaftLockClient::new(leader).lock(request).await;
        let error = link.call(CallKind::Write, request, None, send).await.expect_err("no method");

        assert_eq!(error.code(), Code::Unimplemented, "{error}");
        assert!(link.shared.links.links.is_connected(Lane::Forward, &address));
    }

    /// Returns the error of a `Lock` call whose response consists of the leader's headers, followed
    /// by `frame`.
    async fn error_after_headers(frame: fn() -> io::Result<Frame<Bytes>>) -> Status {
        let leader = tower::service_fn(move |_: http::Request<tonic::body::Body>| async move {
            let body = StreamBody::new(futures_util::stream::iter([frame()]));
            http::Response::builder().header(CLUSTER_ID_KEY, "1").body(body)
        });
        let request = raftlock_proto::v1::LockRequest::default();
        RaftLockClient::new(leader).lock(request).await.expect_err("the response has no message")
    }

    #[tokio::test]
    async fn a_connection_failure_after_the_headers_is_not_mistaken_for_an_error_from_the_leader() {
        let broken = error_after_headers(|| Err(io::ErrorKind::ConnectionReset.into())).await;
        assert!(
            broken.metadata().contains_key(CLUSTER_ID_KEY) && !is_from_leader(&broken),
            "{broken:?}"
        );

        let trailers = || {
            let mut trailers = http::HeaderMap::new();
            Status::invalid_argument("ttl_ms").add_header(&mut trailers).expect("a valid status");
            Ok(Frame::trailers(trailers))
        };
        assert!(is_from_leader(&error_after_headers(trailers).await));
    }
}
