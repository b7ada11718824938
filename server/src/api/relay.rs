//! A follower's connection to the leader, on which it passes its clients' calls and session streams on.
//!
//! The leader serves them on its peer port, with the same services as its own clients. `node/route.rs` connects when another
//! node leads. When the connection breaks, nothing is sent again: clients repeat their calls and resume their sessions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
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

/// The metadata with the envelope of a follower that passes a client's call on.
pub const ENVELOPE_METADATA: &str = "raftlock-envelope-bin";

/// How long the leader may take to answer that it leads, or up to where the log is committed.
const ACCEPT_LIMIT: Duration = Duration::from_secs(2);

/// Most calls of one follower that wait for a lock at the leader, each up to ten minutes. The rest of the streams that the leader
/// allows on the connection is for calls that are answered at once.
const WAITING_CALLS_MAX: usize = STREAMS_PER_CONNECTION_MAX as usize / 4 * 3;

/// What a follower must know of a call that it passes on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    /// Changes something, and is answered at once.
    Write,
    /// Waits at the leader until its lock is granted.
    Wait,
    /// Changes nothing, so that the client can always repeat it.
    Read,
}

/// What this node's connections to leaders share.
pub struct Relays {
    links: ClusterLinks,
    /// Permits for calls that wait.
    waits: Semaphore,
    /// Whether this node has a rights file.
    checks_rights: bool,
    refusals: LogThrottle,
}

impl Relays {
    pub fn new(links: ClusterLinks, checks_rights: bool) -> Arc<Relays> {
        let waits = Semaphore::new(WAITING_CALLS_MAX);
        Arc::new(Relays { links, waits, checks_rights, refusals: LogThrottle::default() })
    }

    /// The leader refuses to lead this node's clients.
    async fn refused(&self, leader: u64, error: &PeerCallError) {
        self.links.stop_if_storage_is_stale(leader, error).await;
        if let PeerCallError::Status { status, .. } = error
            && status.get_details_error_info().is_some_and(|info| info.reason == reason::NO_RIGHTS_FILE)
            && self.refusals.pass().is_some()
        {
            tracing::error!("cannot serve clients: {}", status.message());
        }
    }
}

/// The connection to one leader.
pub struct RelayLink {
    pub leader: (u64, Member),
    shared: Arc<Relays>,
    /// Cancelled when a session stream to the leader breaks.
    broken: CancellationToken,
    /// Cancelled when the leader has stopped responding.
    abandoned: CancellationToken,
    /// Cleared when the leader turns out to be a released server. An upgraded leader gets a new link.
    takes_batches: AtomicBool,
}

/// The leader's answer that it leads. Ends when it no longer does.
pub type Leading = Streaming<peer::LeadReply>;

impl RelayLink {
    /// Connects to a node that should lead. Returns `None` if it cannot be reached or does not lead.
    pub async fn connect(leader: (u64, Member), shared: Arc<Relays>) -> Option<(Arc<RelayLink>, Leading)> {
        let (target, address) = (leader.0, &leader.1.peer_address);
        let links = &shared.links;
        let (envelope, checks_rights) = (links.identity().envelope(target), shared.checks_rights);
        let request = peer::LeadRequest { envelope, checks_rights };
        let lead = async |mut peer: crate::peers::links::Peer| peer.client.lead(request).await;
        // Otherwise the first forwarded call would wait for a dial, three round trips with TLS.
        links.links.dial_ahead(Lane::Forward, address);
        let mut leading = match links.links.call(Lane::Relay, address, ACCEPT_LIMIT, lead).await {
            Ok(leading) => leading,
            Err(error) => {
                shared.refused(target, &error).await;
                return None;
            }
        };
        let reply = leading.message().await.ok()??;
        links.check(address, target, reply.envelope.as_ref()).await.ok()?;
        let (broken, abandoned) = (CancellationToken::new(), CancellationToken::new());
        Some((Arc::new(RelayLink { leader, shared, broken, abandoned, takes_batches: true.into() }), leading))
    }

    /// Waits until the leader no longer leads, or the connection breaks.
    pub async fn ended(&self, mut leading: Leading) {
        let leads = async { while let Ok(Some(_)) = leading.message().await {} };
        let _ = self.broken.run_until_cancelled(leads).await;
    }

    /// Fails the calls that wait for a leader that has stopped responding, so that they can be retried with the next leader. A
    /// keepalive would fail them only after the election is long over.
    pub fn abandon_calls(&self) {
        self.abandoned.cancel();
    }

    /// Whether the leader may have `Batch`.
    pub fn takes_batches(&self) -> bool {
        self.takes_batches.load(Ordering::Relaxed)
    }

    pub fn note_no_batches(&self) {
        self.takes_batches.store(false, Ordering::Relaxed);
    }

    /// Has the leader execute a unary call: `call` sends it. `limit` is the rest of the caller's deadline.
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
        let no_answer = if kind == CallKind::Read { status::no_leader } else { status::outcome_unknown };
        let (links, address) = (&self.shared.links.links, &self.leader.1.peer_address);
        let dialled = self.abandoned.run_until_cancelled(links.peer(Lane::Forward, address)).await;
        let peer = dialled.and_then(Result::ok).ok_or_else(status::no_leader)?;
        let mut request = self.request(message);
        // Without one, the leader applies the limits that its own clients have.
        if let Some(limit) = limit {
            request.set_timeout(limit);
        }
        let response = self.abandoned.run_until_cancelled(call(peer.channel.clone(), request)).await;
        match response.ok_or_else(no_answer)? {
            Ok(answer) => Ok(answer.into_inner()),
            Err(status) if is_from_leader(&status) => Err(bare(&status)),
            // The caller's deadline is over. That says nothing about the connection, which other calls use.
            Err(status) if matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) => {
                Err(no_answer())
            }
            Err(status) => {
                let error = links.failed(Lane::Forward, address, &peer, status);
                self.shared.links.stop_if_storage_is_stale(self.leader.0, &error).await;
                Err(no_answer())
            }
        }
    }

    /// Up to where this node must apply the log, to read nothing older than what was acknowledged before this call.
    pub async fn read_index(&self) -> Result<u64, Status> {
        let links = &self.shared.links;
        let request = peer::ReadPointRequest { envelope: links.identity().envelope(self.leader.0) };
        let ask = async |leader, request| PeerClient::new(leader).read_point(request).await;
        let reply = self.call(CallKind::Read, request, Some(ACCEPT_LIMIT), ask).await?;
        let checked = links.check(&self.leader.1.peer_address, self.leader.0, reply.envelope.as_ref()).await;
        checked.map(|()| reply.index).map_err(|_| status::no_leader())
    }

    /// Passes a client's session stream on, until the client or the leader ends it. `requests` ends with the client's
    /// requests; `events` gets the leader's events.
    pub async fn session(&self, requests: mpsc::Receiver<SessionRequest>, events: &EventQueue) {
        let Err(status) = self.pass_on(requests, events).await else { return };
        match status.code() {
            // The leader ends only this stream: the client does not read, or there are too many streams. An error of HTTP/2 may
            // have the same code, but no details: it breaks the connection.
            Code::Aborted | Code::ResourceExhausted if !status.details().is_empty() => {
                events.end(Ending::Failed(bare(&status)));
            }
            _ => self.broken.cancel(),
        }
    }

    async fn pass_on(
        &self,
        mut requests: mpsc::Receiver<SessionRequest>,
        events: &EventQueue,
    ) -> Result<(), Status> {
        // Otherwise a new leader would get all streams of all followers in the same instant.
        let Some(first) = requests.recv().await else { return Ok(()) };
        let dialled = self.shared.links.links.peer(Lane::Relay, &self.leader.1.peer_address).await;
        let channel = dialled.map_err(|_| status::no_leader())?.channel;
        let request = self.request(stream::iter([first]).chain(ReceiverStream::new(requests)));
        let mut responses = RaftLockClient::new(channel).session(request).await?.into_inner();
        while let Some(response) = responses.message().await? {
            for event in response.events.into_iter().filter_map(|event| event.event) {
                // When the leader drains, this node's clients stay: it finds them the next leader.
                if !matches!(event, Event::Draining(_)) {
                    events.push(event);
                }
            }
            // So the client's own pace reaches the leader, by HTTP/2 flow control.
            events.emptied().await;
        }
        Ok(())
    }

    /// A request that the receiver answers only as the leader of our cluster.
    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        let envelope =
            self.shared.links.identity().envelope(self.leader.0).unwrap_or_default().encode_to_vec();
        let metadata = request.metadata_mut();
        metadata.insert_bin(ENVELOPE_METADATA, BinaryMetadataValue::from_bytes(&envelope));
        metadata.insert(NO_FORWARD_KEY, AsciiMetadataValue::from_static("1"));
        request
    }
}

/// Whether the leader's service returned `status`. Only that service sends the cluster ID. But if the connection breaks after the
/// response headers, tonic adds those headers to its own error, which has a source.
fn is_from_leader(status: &Status) -> bool {
    status.metadata().contains_key(CLUSTER_ID_KEY) && std::error::Error::source(status).is_none()
}

/// The status without the metadata of the answer that brought it.
fn bare(status: &Status) -> Status {
    Status::with_details(status.code(), status.message(), status.details().to_vec().into())
}

#[cfg(test)]
mod tests {
    use std::io;

    use bytes::Bytes;
    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;

    /// The error of a `Lock` call whose response has the leader's headers, and then `frame`.
    async fn error_after_headers(frame: fn() -> io::Result<Frame<Bytes>>) -> Status {
        let leader = tower::service_fn(move |_: http::Request<tonic::body::Body>| async move {
            let body = StreamBody::new(futures_util::stream::iter([frame()]));
            http::Response::builder().header(CLUSTER_ID_KEY, "1").body(body)
        });
        let request = raftlock_proto::v1::LockRequest::default();
        RaftLockClient::new(leader).lock(request).await.expect_err("the response has no message")
    }

    #[tokio::test]
    async fn a_connection_that_breaks_after_the_headers_is_not_a_response_of_the_leader() {
        let broken = error_after_headers(|| Err(io::ErrorKind::ConnectionReset.into())).await;
        assert!(broken.metadata().contains_key(CLUSTER_ID_KEY) && !is_from_leader(&broken), "{broken:?}");

        let trailers = || {
            let mut trailers = http::HeaderMap::new();
            Status::invalid_argument("ttl_ms").add_header(&mut trailers).expect("a valid status");
            Ok(Frame::trailers(trailers))
        };
        assert!(is_from_leader(&error_after_headers(trailers).await));
    }
}
