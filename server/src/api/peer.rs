//! The receiving side of the peer protocol, which servers use to talk to each other. Before a
//! message is processed, the identity guard (`peers/identity.rs`) checks its envelope, a header
//! that names the cluster, the sender and the recipient.
//!
//! Until this server belongs to a cluster, it responds only to `Hello`, the discovery call. Through
//! `Hello`, a peer can propose a new cluster, and this server can promise to join it. This server
//! becomes a member at that cluster's first Raft message.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;
use raftlock_proto::peer::peer_server::Peer;
use raftlock_proto::peer::{self, Envelope};
use raftlock_proto::reason;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::api::edge::{Edge, Route};
use crate::api::relay::ENVELOPE_METADATA;
use crate::auth::{Acl, Requester};
use crate::cluster::bootstrap::Bootstrap;
use crate::cluster::members;
use crate::cluster::members::controller::Controller;
use crate::leader::status::{self, unread, with_reason};
use crate::peers::identity::{ClusterId, PeerRejection};
use crate::peers::links::{ClusterLinks, STALE_STORAGE_METADATA};
use crate::raft::codec::Malformed;
use crate::raft::handle::incoming::MessageRejected;
use crate::raft::storage::snapshot;
use crate::raft::{ChangeRejected, Leadership, RaftHandle};
use crate::system::log_throttle::LogThrottle;

/// The maximum number of snapshot replies queued for one peer. At the limit, this server stops
/// reading chunks.
const REPLIES_QUEUED_MAX: usize = 64;

/// A follower calls `Lead` to confirm that it can forward requests to this server. If this server
/// was elected but has not committed its first entry yet, the call waits up to this long. Shorter
/// than the follower's own timeout of 2 seconds.
const SERVES_WITHIN: Duration = Duration::from_secs(1);

/// A server whose join is rejected retries four times per second.
const LOG_JOINS_EVERY: Duration = Duration::from_secs(60);

/// The components that exist once this server belongs to a cluster.
pub struct MemberContext {
    pub raft: RaftHandle,
    /// This server's identity, its identity guard and its connections to peers.
    pub links: ClusterLinks,
    /// Executes membership changes while this server is the leader.
    pub members: Controller,
    /// Routes the requests of this server's clients to the leader.
    pub edge: Arc<Edge>,
    /// Whether this server admits others as its cluster's sole member. False if anyone can reach
    /// its peer port, and nothing says that it is meant to have peers.
    pub may_grow: bool,
}

/// The `Peer` gRPC service.
#[derive(Clone)]
pub struct PeerService(Arc<Context>);

struct Context {
    bootstrap: Arc<Bootstrap>,
    acl: Option<Arc<Acl>>,
    membership: OnceLock<MemberContext>,
    rejected_joins: LogThrottle,
}

impl PeerService {
    /// Creates a service that handles only discovery, until [`PeerService::joined`] is called.
    pub fn new(bootstrap: Arc<Bootstrap>, acl: Option<Arc<Acl>>) -> Self {
        let rejected_joins = LogThrottle::new(LOG_JOINS_EVERY);
        PeerService(Arc::new(Context {
            bootstrap,
            acl,
            membership: OnceLock::new(),
            rejected_joins,
        }))
    }

    /// Records that this server is now a member of a cluster.
    pub fn joined(&self, membership: MemberContext) {
        let _ = self.0.membership.set(membership);
    }

    /// Checks the envelope of a client call that a follower has forwarded.
    pub fn admit(&self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let member = self.0.membership()?;
        let bytes =
            request.metadata().get_bin(ENVELOPE_METADATA).and_then(|value| value.to_bytes().ok());
        let envelope = bytes.and_then(|bytes| Envelope::decode(bytes).ok());
        let checked = member.links.guard.check_forwarded(envelope.as_ref());
        checked.map_err(|rejection| member.rejection_status(&rejection))?;

        // The follower has already authorized the client.
        request.extensions_mut().insert(Requester::Trusted);
        Ok(request)
    }
}

impl Context {
    fn membership(&self) -> Result<&MemberContext, Status> {
        self.membership.get().ok_or_else(|| status::not_serving("not a member of a cluster yet"))
    }

    /// Checks that `envelope` is valid for this server and cluster, and returns the member context.
    async fn member(&self, envelope: Option<&Envelope>) -> Result<&MemberContext, Status> {
        if self.membership.get().is_none()
            && let Some(envelope) = envelope
        {
            self.contacted(envelope).await?;
        }
        let member = self.membership()?;
        let checked = member.links.guard.check_request(envelope).await;
        checked.map(|()| member).map_err(|rejection| member.rejection_status(&rejection))
    }

    /// Keeps a neighbor of a single server, such as another container, from copying its locks and
    /// becoming a voter.
    fn check_may_grow(&self, us: &MemberContext, joiner: &str) -> Result<(), Status> {
        if us.may_grow || us.raft.membership().members.len() > 1 {
            return Ok(());
        }

        let name = &self.bootstrap.me().1.name;
        let message = format!(
            "{name} runs alone with --insecure and without seeds, so it admits no other server. To add \
             servers, restart {name} with --seeds set to the peer addresses of all servers"
        );
        if self.rejected_joins.pass().is_some() {
            tracing::warn!(?joiner, "rejected a join: {message}");
        }
        Err(status::membership(&ChangeRejected::Not(message)))
    }

    /// Handles a Raft message that arrives before this server has a cluster. It may be the first
    /// message from the cluster that this server promised to join.
    async fn contacted(&self, envelope: &Envelope) -> Result<(), Status> {
        let me = self.bootstrap.me().0;
        self.bootstrap.on_called_by_member();

        // A server gets a new ID when its data directory is wiped, but peers may still address the
        // old one. Reject such messages, because this server no longer has the log entries that it
        // acknowledged, or the vote that it cast, under its previous ID.
        if envelope.target != me {
            return Err(rejection_status(
                &PeerRejection::WrongNode { meant: envelope.target, me },
                None,
            ));
        }
        if let Some(cluster) = ClusterId::from_slice(&envelope.cluster_id) {
            self.bootstrap.contacted(cluster).await;
        }
        Ok(())
    }
}

/// Converts a failed identity check to a status. `stale_proof` shows the sender that its data
/// directory was rolled back or cloned, which makes the sender shut down.
fn rejection_status(rejection: &PeerRejection, stale_proof: Option<peer::StaleStorage>) -> Status {
    let (code, reason) = match rejection {
        PeerRejection::NoEnvelope => (Code::InvalidArgument, reason::NO_ENVELOPE),
        PeerRejection::WrongCluster { .. } => (Code::PermissionDenied, reason::WRONG_CLUSTER),
        PeerRejection::WrongNode { .. } | PeerRejection::WrongSender { .. } => {
            (Code::FailedPrecondition, reason::WRONG_NODE)
        }
        PeerRejection::RolledBack { .. } | PeerRejection::Cloned { .. } => {
            (Code::FailedPrecondition, reason::STALE_STORAGE)
        }
        PeerRejection::AbsurdBoot { .. } => (Code::FailedPrecondition, reason::ABSURD),
        PeerRejection::Store(error) => return status::not_serving(&error.to_string()),
    };

    let mut status = with_reason(code, reason, rejection.to_string(), None);
    if let Some(proof) = stale_proof {
        let bytes = MetadataValue::from_bytes(&proof.encode_to_vec());
        status.metadata_mut().insert_bin(STALE_STORAGE_METADATA, bytes);
    }
    status
}

impl MemberContext {
    fn rejection_status(&self, rejection: &PeerRejection) -> Status {
        rejection_status(rejection, self.links.guard.stale_proof(rejection))
    }

    fn envelope(&self, to: Option<&Envelope>) -> Option<Envelope> {
        self.links.identity().envelope(to.map_or(0, |envelope| envelope.sender))
    }

    fn append_reply(
        &self,
        envelope: Option<Envelope>,
        peer::AppendReply { result, conflict_hint, .. }: peer::AppendReply,
    ) -> peer::AppendReply {
        peer::AppendReply { envelope, result, conflict_hint, ..self.raft.ranks().report() }
    }
}

impl From<MessageRejected> for Status {
    fn from(why: MessageRejected) -> Status {
        let (code, reason) = match why {
            MessageRejected::Malformed(Malformed::Absurd(_) | Malformed::AbsurdTerm { .. }) => {
                tracing::error!("rejected a message from a peer: {why}");
                (Code::FailedPrecondition, reason::ABSURD)
            }
            MessageRejected::Malformed(_) => (Code::InvalidArgument, reason::MALFORMED),
            MessageRejected::Damaged { .. } => (Code::DataLoss, reason::DAMAGED),
            MessageRejected::DiskLow => (Code::FailedPrecondition, reason::DISK_LOW),
            MessageRejected::Stopped(_) | MessageRejected::Store(_) => {
                return status::not_serving(&why.to_string());
            }
        };
        with_reason(code, reason, why.to_string(), None)
    }
}

type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Serves an append stream. An error becomes the last reply, because closing the stream silently
/// would look like success.
async fn append_replies(
    context: Arc<Context>,
    mut incoming: Streaming<peer::AppendRequest>,
) -> Result<ReplyStream<peer::AppendReply>, Status> {
    let Some(first) = incoming.message().await.map_err(unread)? else {
        return Ok(stream::empty().boxed());
    };
    let member = context.member(first.envelope.as_ref()).await?;
    let envelope = member.envelope(first.envelope.as_ref());
    let leader = first.envelope.as_ref().map_or(0, |envelope| envelope.sender);

    let raft = member.raft.clone();
    let links = member.links.links.clone();
    let (open, closed) = oneshot::channel::<()>();
    tokio::spawn(async move {
        let _ = closed.await;
        raft.on_append_stream_closed(leader, &links).await;
    });

    let rest = stream::try_unfold(Box::new((incoming, context.clone())), |mut state| async move {
        let (incoming, context) = &mut *state;
        let Some(request) = incoming.message().await.map_err(unread)? else { return Ok(None) };
        context.member(request.envelope.as_ref()).await?;
        Ok::<_, Status>(Some((request, state)))
    });
    let results = member.raft.handle_appends(stream::iter([Ok(first)]).chain(rest));
    Ok(Box::pin(results.map(move |result| {
        // Capture `open`, so that it is dropped with the reply stream as soon as the
        // connection breaks.
        let _open = &open;
        Ok(context.membership()?.append_reply(envelope.clone(), result?))
    })))
}

#[tonic::async_trait]
impl Peer for PeerService {
    type AppendStream = ReplyStream<peer::AppendReply>;

    async fn append(
        &self,
        request: Request<Streaming<peer::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let replies = stream::once(append_replies(self.0.clone(), request.into_inner()));
        Ok(Response::new(replies.try_flatten().boxed()))
    }

    async fn append_once(
        &self,
        request: Request<peer::AppendRequest>,
    ) -> Result<Response<peer::AppendReply>, Status> {
        let request = request.into_inner();
        let member = self.0.member(request.envelope.as_ref()).await?;
        let envelope = member.envelope(request.envelope.as_ref());
        let result = member.raft.handle_append(request).await?;
        Ok(Response::new(member.append_reply(envelope, result)))
    }

    async fn vote(
        &self,
        request: Request<peer::VoteRequest>,
    ) -> Result<Response<peer::VoteReply>, Status> {
        let request = request.into_inner();
        let member = self.0.member(request.envelope.as_ref()).await?;
        let is_pre_vote = request.pre_vote;
        let envelope = member.envelope(request.envelope.as_ref());
        let reply = member.raft.handle_vote(request).await?;

        if is_pre_vote && !reply.granted {
            // The pre-vote shows that a peer has lost the leader. The leader may have crashed
            // without this server noticing yet, so check whether its port still accepts
            // connections. Only one such check runs at a time.
            let raft = member.raft.clone();
            let links = member.links.links.clone();
            tokio::spawn(async move { raft.on_leader_suspected(&links).await });
        }
        Ok(Response::new(peer::VoteReply { envelope, ..reply }))
    }

    type SnapshotStream = ReplyStream<peer::SnapshotReply>;

    async fn snapshot(
        &self,
        request: Request<Streaming<peer::SnapshotRequest>>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let context = self.0.clone();
        let mut incoming = request.into_inner();
        let (replies, outgoing) = mpsc::channel(REPLIES_QUEUED_MAX);
        tokio::spawn(async move {
            if let Err(status) = receive_snapshot(&context, &mut incoming, &replies).await {
                let _ = replies.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }

    async fn transfer_leader(
        &self,
        request: Request<peer::TransferRequest>,
    ) -> Result<Response<peer::TransferReply>, Status> {
        let request = request.into_inner();
        let member = self.0.member(request.envelope.as_ref()).await?;
        let envelope = member.envelope(request.envelope.as_ref());
        let result = member.raft.handle_transfer(request).await?;
        Ok(Response::new(peer::TransferReply { envelope, result: Some(result) }))
    }

    type LeadStream = ReplyStream<peer::LeadReply>;

    async fn lead(
        &self,
        request: Request<peer::LeadRequest>,
    ) -> Result<Response<Self::LeadStream>, Status> {
        let request = request.into_inner();
        let member = self.0.member(request.envelope.as_ref()).await?;

        if !request.checks_rights && self.0.acl.as_ref().is_some_and(|acl| acl.is_strict()) {
            let message = "the leader uses an ACL file, but this server has none: start this server with --auth";
            return Err(with_reason(
                Code::FailedPrecondition,
                reason::NO_RIGHTS_FILE,
                message,
                None,
            ));
        }

        let mut route = member.edge.watch_route();
        let mut leadership = member.raft.leadership();
        let me = member.raft.me();
        let is_elected =
            |now: &Leadership| now.leader.as_ref().is_some_and(|(leader, _)| *leader == me);
        tokio::select! {
            _ = route.wait_for(|route| matches!(route, Route::Here(_))) => {}
            now = leadership.wait_for(|now| !is_elected(now)) => {
                let leader = now.ok().and_then(|now| now.leader.clone());
                return Err(status::not_leader(leader.as_ref()));
            }
            () = tokio::time::sleep(SERVES_WITHIN) => return Err(status::no_leader()),
        }

        let reply = peer::LeadReply { envelope: member.envelope(request.envelope.as_ref()) };
        let until_it_ends = stream::unfold((Some(reply), route), |(reply, mut route)| async {
            if reply.is_none() {
                let _ = route.changed().await;
            }
            reply.map(|reply| (Ok(reply), (None, route)))
        });
        Ok(Response::new(Box::pin(until_it_ends)))
    }

    async fn read_point(
        &self,
        request: Request<peer::ReadPointRequest>,
    ) -> Result<Response<peer::ReadPointReply>, Status> {
        let request = request.into_inner();
        let member = self.0.member(request.envelope.as_ref()).await?;
        let Route::Here(leader) = member.edge.route() else { return Err(status::not_leader(None)) };
        let index = leader.read_index().await?;
        Ok(Response::new(peer::ReadPointReply {
            envelope: member.envelope(request.envelope.as_ref()),
            index,
        }))
    }

    async fn hello(
        &self,
        request: Request<peer::HelloRequest>,
    ) -> Result<Response<peer::HelloReply>, Status> {
        let mut members = Vec::new();
        let mut serves = false;
        if let Some(member) = self.0.membership.get() {
            let listed = member.raft.positions().members.into_iter();
            members = listed.map(|at| peer::Member { id: at.id, node: Some(at.node) }).collect();
            // The sole member of a cluster counts as serving, because it is certain to elect
            // itself shortly.
            let is_alone = matches!(&members[..], [only] if only.id == member.raft.me());
            serves = is_alone || member.edge.is_ready();
        }

        let reply = self.0.bootstrap.hello(request.into_inner().proposal, members, serves).await;
        reply.map(Response::new).map_err(|error| status::not_serving(&error.to_string()))
    }

    async fn join(
        &self,
        request: Request<peer::JoinRequest>,
    ) -> Result<Response<peer::JoinReply>, Status> {
        let request = request.into_inner();
        let us = self.0.membership()?;

        let (ours, theirs) = (&self.0.bootstrap.cluster_name, &request.cluster_name);
        if ours != theirs {
            let message = format!(
                "cluster name mismatch: this cluster is {ours:?}, but the request is for {theirs:?}; check --cluster-name"
            );
            return Err(with_reason(Code::PermissionDenied, reason::WRONG_CLUSTER, message, None));
        }

        let Some(peer::Member { id, node: Some(node) }) = request.member else {
            return Err(status::invalid("member: must identify the joining server"));
        };

        self.0.check_may_grow(us, &node.name)?;

        let cluster_id = us.links.identity().cluster.to_bytes();
        let reply = match us.members.join(id, node).await {
            Ok(()) => peer::JoinReply { joined: true, leader: None, cluster_id },
            Err(ChangeRejected::NotLeader) => {
                let leader = us.raft.leadership().borrow().leader.clone();
                let leader = leader.filter(|(id, _)| *id != us.raft.me());
                let leader = leader.map(|(id, node)| peer::Member { id, node: Some(node) });
                peer::JoinReply { joined: false, leader, cluster_id }
            }
            Err(rejection) => return Err(status::membership(&rejection)),
        };
        Ok(Response::new(reply))
    }

    async fn ping(
        &self,
        request: Request<peer::PingRequest>,
    ) -> Result<Response<peer::PingReply>, Status> {
        let request = request.into_inner();
        let introduced = members::introduced(request.envelope.as_ref(), request.me.as_ref());
        if let (Some(envelope), Some((_, sender))) = (&request.envelope, &introduced) {
            self.0.bootstrap.on_pinged(envelope, sender);
        }

        let member = self.0.member(request.envelope.as_ref()).await?;
        let sender = request.envelope.as_ref().map_or(0, |envelope| envelope.sender);
        member.members.ask_at(introduced);

        // A sender that is told `removed` treats that as permanent, so the response must never rest
        // on stale state. The sender must be absent from both the applied membership and the latest
        // one, which may be uncommitted. `read_point` (ReadIndex) then confirms that this server is
        // the leader and is up to date, and the memberships are checked again.
        let listed = || {
            member.raft.machine().lists(sender)
                || member.raft.membership().members.contains_key(&sender)
        };
        let removed = !listed() && member.raft.read_point().await.is_ok() && !listed();

        let leader = leader_if(&member.raft.leadership(), || !removed && !listed());
        Ok(Response::new(peer::PingReply {
            envelope: member.envelope(request.envelope.as_ref()),
            last_log_index: member.raft.positions().last_log,
            disk: member.raft.ranks().disk().state().into(),
            removed,
            leader: leader.map(|(id, node)| peer::Member { id, node: Some(node) }),
            me: Some(self.0.bootstrap.me().1.clone()),
        }))
    }
}

/// Returns the current leader if `condition` holds. The condition runs after `leadership` is
/// unlocked. It may read Raft's metrics, which are locked while `leadership` is being updated, so
/// the opposite lock order could deadlock.
fn leader_if(
    leadership: &watch::Receiver<Leadership>,
    condition: impl FnOnce() -> bool,
) -> Option<(u64, peer::Node)> {
    let leader = leadership.borrow().leader.clone()?;
    condition().then_some(leader)
}

async fn receive_snapshot(
    context: &Context,
    incoming: &mut Streaming<peer::SnapshotRequest>,
    replies: &mpsc::Sender<Result<peer::SnapshotReply, Status>>,
) -> Result<(), Status> {
    let chunk = async |incoming: &mut Streaming<peer::SnapshotRequest>| {
        let timed = tokio::time::timeout(snapshot::CHUNK_IDLE_LIMIT, incoming.message()).await;
        timed
            .map_err(|_| {
                Status::deadline_exceeded("timed out waiting for the next snapshot chunk")
            })?
            .map_err(unread)
    };

    let Some(first) = chunk(incoming).await? else { return Ok(()) };
    let member = context.member(first.envelope.as_ref()).await?;
    let envelope = member.envelope(first.envelope.as_ref());
    let mut reception = member.raft.receive_snapshot(&first).await?;

    let progress = |next_chunk| {
        Ok(peer::SnapshotReply { envelope: envelope.clone(), next_chunk, ..Default::default() })
    };
    let _ = replies.send(progress(reception.next_chunk)).await;
    while !reception.is_complete() {
        let Some(request) = chunk(incoming).await? else { return Ok(()) };
        context.member(request.envelope.as_ref()).await?;
        reception.take(request).await?;
        let _ = replies.send(progress(reception.next_chunk)).await;
    }

    let next_chunk = reception.next_chunk;
    let vote = reception.install().await?;
    let done = peer::SnapshotReply {
        envelope: envelope.clone(),
        next_chunk,
        installed: true,
        vote: Some(vote),
    };
    let _ = replies.send(Ok(done)).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_condition_for_reporting_the_leader_does_not_block_a_leadership_update() {
        let leader = Some((1, Default::default()));
        let (publisher, leadership) =
            watch::channel(Leadership { leader: leader.clone(), ..Leadership::default() });

        let can_publish = || {
            let (done, published) = std::sync::mpsc::channel();
            std::thread::spawn(move || {
                publisher.send_modify(|leadership| leadership.term += 1);
                let _ = done.send(());
            });
            published.recv_timeout(Duration::from_secs(10)).is_ok()
        };
        assert_eq!(leader_if(&leadership, can_publish), leader);
        assert_eq!(leader_if(&leadership, || false), None);
    }
}
