//! The sending end of the peer protocol: openraft's network, with one [`PeerNetwork`] per target
//! and purpose.
//!
//! A failed connection is reported as `Unreachable`, which makes openraft back off before
//! it retries.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse,
    TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{LogIdOptionExt, OptionalSend, RPCTypes, RaftNetworkFactory};
use raftlock_proto::peer::{self, append_reply, transfer_reply};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::addresses::{AddressBook, newest};
use super::confirmations::{Confirmations, ReadNumber};
use super::empty_appends::merge_empty_appends;
use crate::peers::links::{ClusterLinks, Lane, Peer, PeerCallError, RESPONSE_LIMIT_MIN};
use crate::raft::codec::{self, Malformed, checked_log_id, checked_vote};
use crate::raft::leadership::heartbeat::Heartbeats;
use crate::raft::leadership::rank::Ranks;
use crate::raft::machine::Machine;
use crate::raft::storage::snapshot::{self, SnapshotRef, TransferGuard};
use crate::raft::types::{Snapshot, Vote};
use crate::raft::{Member, Types};
use crate::system::mutex::lock;

/// Spans several of the checks in `compaction.rs`.
const SNAPSHOT_RETRY_PAUSE: Duration = Duration::from_secs(2);

type RpcResult<T> = Result<T, RPCError<Types>>;

/// Creates the [`PeerNetwork`] of each target.
#[derive(Clone)]
pub struct NetworkFactory {
    pub links: ClusterLinks,
    pub machine: Machine,
    /// How long to wait for the reply to an append before abandoning its stream. It is long,
    /// because a follower with a slow disk replies late, and resending the same entries does
    /// not help.
    pub append_limit: Duration,
    pub heartbeats: Arc<Heartbeats>,
    /// Records how suitable each target is as the leader, as reported in its replies.
    pub ranks: Arc<Ranks>,
    /// The targets' current addresses, if they differ from the membership.
    pub addresses: watch::Receiver<AddressBook>,
    /// How much of our log each target has acknowledged.
    pub acknowledged: Acknowledged,
    /// Records the linearizable reads for which each reply confirms this server's leadership.
    pub confirmations: Arc<Confirmations>,
}

impl NetworkFactory {
    fn network(&self, lane: Lane, target: u64, node: &Member) -> PeerNetwork {
        let listed = node.clone();
        let address = String::new();
        PeerNetwork { factory: self.clone(), lane, target, listed, address, retry_guard: None }
    }
}

impl RaftNetworkFactory<Types> for NetworkFactory {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: u64, node: &Member) -> PeerNetwork {
        self.network(Lane::Replication, target, node)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> PeerNetwork {
        self.network(Lane::Control, target, node)
    }
}

/// What each target has acknowledged. The maps stay small, because only members are ever added.
#[derive(Clone, Default)]
pub struct Acknowledged {
    /// The last log index, and our vote (openraft's term and leader ID) at that time.
    entries: Arc<Mutex<BTreeMap<u64, (Vote, u64)>>>,
    /// The number of chunks of the snapshot that was last sent.
    chunks: Arc<Mutex<BTreeMap<u64, u64>>>,
}

impl Acknowledged {
    fn note(&self, target: u64, ours: Vote, index: u64) {
        let mut all = lock(&self.entries);
        let known = all.entry(target).or_insert((ours, index));
        // A reply to a request of an earlier term can still arrive, and must not replace a
        // newer one.
        if (ours, index) > *known {
            *known = (ours, index);
        }
    }

    fn by(&self, target: u64, ours: Vote) -> Option<u64> {
        lock(&self.entries).get(&target).filter(|(vote, _)| *vote == ours).map(|(_, index)| *index)
    }

    /// A number that changes when one of `targets` stores a snapshot chunk.
    pub(crate) fn chunks(&self, targets: impl Iterator<Item = u64>) -> u64 {
        let chunks = lock(&self.chunks);
        targets.filter_map(|target| chunks.get(&target)).sum()
    }
}

/// The connection to one peer for one purpose.
pub struct PeerNetwork {
    factory: NetworkFactory,
    /// The connection that appends use: `Control` for heartbeats, otherwise `Replication`. Votes
    /// and snapshots ignore this field.
    lane: Lane,
    target: u64,
    /// The target's entry in the membership at creation. It can go stale, because openraft reuses a
    /// `PeerNetwork` across changes.
    listed: Member,
    /// The target's address for the current call.
    address: String,
    /// Blocks compaction during one retry, if the snapshot was deleted before the target's
    /// first reply.
    retry_guard: Option<TransferGuard>,
}

impl PeerNetwork {
    fn links(&self) -> &ClusterLinks {
        &self.factory.links
    }

    /// Updates `address`. Call this before each request: the target may have restarted at
    /// another address.
    fn look_up(&mut self) {
        let book = self.factory.addresses.borrow();
        self.address.clone_from(&newest(&book, self.target, &self.listed).peer_address);
    }

    fn envelope(&self) -> Option<peer::Envelope> {
        self.links().identity().envelope(self.target)
    }

    async fn check(&self, envelope: Option<&peer::Envelope>) -> RpcResult<()> {
        let checked = self.links().check(&self.address, self.target, envelope).await;
        checked.map_err(|error| RPCError::Unreachable(Unreachable::new(&error)))
    }

    /// Calls the target at the address of the last [`Self::look_up`]. The caller must verify the
    /// reply's sender with [`Self::check`].
    async fn call<R, F>(
        &self,
        lane: Lane,
        action: RPCTypes,
        limit: Duration,
        call: impl FnOnce(Peer) -> F,
    ) -> RpcResult<R>
    where
        F: Future<Output = Result<tonic::Response<R>, tonic::Status>>,
    {
        let limit = limit.max(RESPONSE_LIMIT_MIN);
        match self.links().links.call(lane, &self.address, limit, call).await {
            Ok(reply) => Ok(reply),
            Err(error) => Err(self.rpc_error(error, action).await),
        }
    }

    /// Converts an error for openraft. A lost connection starts openraft's backoff immediately; a
    /// timeout does not.
    async fn rpc_error(&self, error: PeerCallError, action: RPCTypes) -> RPCError<Types> {
        self.links().stop_if_storage_is_stale(self.target, &error).await;
        match error {
            PeerCallError::Timeout { limit: timeout, .. } => {
                let id = self.links().identity().me;
                let target = self.target;
                RPCError::Timeout(Timeout { action, id, target, timeout })
            }
            other => RPCError::Unreachable(Unreachable::new(&other)),
        }
    }

    /// Handles a follower's reply to an append. If the follower accepts this leader, that confirms
    /// the leadership for all linearizable reads up to `read`, the newest one that had begun before
    /// the request was sent.
    ///
    /// `floor` is the last index that the follower had acknowledged before the request. A follower
    /// that now lacks this entry is running on an older copy of its disk. openraft treats such a
    /// reply as a broken invariant, so it gets an error instead.
    async fn appended(
        &self,
        reply: peer::AppendReply,
        ours: Vote,
        floor: Option<u64>,
        read: ReadNumber,
    ) -> RpcResult<AppendResult<Types>> {
        self.check(reply.envelope.as_ref()).await?;
        self.factory.ranks.note_peer(self.target, &reply);

        let result = append_result(&reply, ours.leader_id.term).map_err(rejected)?;
        match &result {
            Ok(Some(matched)) => self.factory.acknowledged.note(self.target, ours, matched.index),
            Err(AppendError::Conflict { log_id: at, .. }) if Some(at.index) <= floor => {
                let why =
                    format!("it has lost entry {} of the log, which it had acknowledged", at.index);
                self.links().guard.reject_boot(&reply.envelope.unwrap_or_default(), &why).await;
                return Err(RPCError::Unreachable(Unreachable::from_string(why)));
            }
            _ => {}
        }

        // A conflict also shows that the follower accepts this leader.
        if !matches!(result, Err(AppendError::HigherVote(_))) {
            self.factory.confirmations.note(self.target, ours.leader_id, read);
        }
        Ok(result)
    }

    /// Sends a heartbeat, and waits for its reply.
    async fn heartbeat(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        limit: Duration,
    ) -> RpcResult<AppendResult<Types>> {
        if self.factory.heartbeats.are_paused() {
            return Err(RPCError::Unreachable(Unreachable::from_string(
                "this leader has no quorum",
            )));
        }

        self.look_up();
        let ours = rpc.vote;
        let prev = rpc.prev_log_id;
        let floor = self.factory.acknowledged.by(self.target, ours);
        let read = self.factory.confirmations.newest_read();
        let request = append_request(self.envelope(), rpc, self.factory.machine.marks().newest());

        let send = || {
            let request = request.clone();
            let call = |mut peer: Peer| async move { peer.client.append_once(request).await };
            self.call(Lane::Control, RPCTypes::AppendEntries, limit, call)
        };
        let reply = self.factory.heartbeats.resend_while_late(send).await?;

        match self.appended(reply, ours, floor, read).await? {
            // A request without a previous log id cannot conflict. openraft would panic on such
            // a reply.
            Err(AppendError::Conflict { .. }) if prev.is_none() => {
                Err(rejected(Malformed::Missing("conflict")))
            }
            result => Ok(result),
        }
    }

    /// Opens a stream of appends. `ours` is the vote in the requests.
    async fn open_stream(
        &mut self,
        ours: Vote,
        requests: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    ) -> RpcResult<Replies<'_>> {
        self.look_up();
        let floor = self.factory.acknowledged.by(self.target, ours);
        let envelope = self.envelope();
        let marks = self.factory.machine.marks().clone();
        let confirmations = self.factory.confirmations.clone();

        let pending = PendingAppends::default();
        let sent = pending.clone();

        let store = self.factory.machine.store().clone();
        let heartbeats = self.factory.heartbeats.clone();
        let must_fail = sent.clone();
        let requests = requests.take_while(move |rpc| {
            // openraft sends no entries after a failed read, and would keep trying. That would
            // block the purge after which the target gets a snapshot instead. And any append from a
            // leader that yields would reset the target's election timer.
            let is_unreadable =
                rpc.entries.is_empty() && store.is_unreadable(rpc.prev_log_id.next_index());
            let ends = is_unreadable || heartbeats.is_yielding();
            if ends {
                // A stream that closes with a request pending is an error, after which openraft
                // backs off.
                lock(&must_fail).push_back((Instant::now(), ReadNumber::default()));
            }
            std::future::ready(!ends)
        });

        let (source, requests) =
            lend(merge_empty_appends(requests, self.factory.machine.store().clone()).boxed());
        let requests = requests.map(move |rpc| {
            lock(&sent).push_back((Instant::now(), confirmations.newest_read()));
            append_request(envelope.clone(), rpc, marks.newest())
        });

        let call = |mut peer: Peer| async move {
            let replies = peer.client.append(requests).await?;
            Ok::<_, tonic::Status>(replies.map(|replies| (peer, replies)))
        };
        let lane = self.lane;
        let limit = self.factory.append_limit;
        let (peer, replies) = self.call(lane, RPCTypes::AppendEntries, limit, call).await?;

        Ok(Replies {
            network: self,
            peer,
            our_vote: ours,
            acknowledged_index: floor,
            replies,
            pending,
            has_replied: false,
            _source: source,
        })
    }

    async fn ask_for_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        limit: Duration,
        pre_vote: bool,
    ) -> RpcResult<VoteResponse<Types>> {
        self.look_up();
        // Dial now, so that if this server wins, its first append does not wait for a connection
        // (three round trips with TLS).
        self.links().links.dial_ahead(Lane::Replication, &self.address);

        let request = peer::VoteRequest {
            envelope: self.envelope(),
            vote: Some(codec::vote(rpc.vote)),
            last_log: rpc.last_log_id.map(codec::log_id),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            pre_vote,
        };

        let call = |mut peer: Peer| async move { peer.client.vote(request).await };
        let reply = self.call(Lane::Control, RPCTypes::Vote, limit, call).await?;
        self.check(reply.envelope.as_ref()).await?;
        vote_response(reply, rpc.vote.leader_id.term).map_err(rejected)
    }
}

impl NetStreamAppend<Types> for PeerNetwork {
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
            if self.lane == Lane::Control {
                // A heartbeat is one request. A stream of its own would cost one more round trip.
                let result = self.heartbeat(first, option.hard_ttl()).await?;
                return Ok(stream::iter([Ok(result)]).boxed());
            }

            let replies = self.open_stream(first.vote, stream::iter([first]).chain(input)).await?;
            Ok(stream::try_unfold(replies, Replies::next).boxed())
        })
    }
}

impl NetVote<Types> for PeerNetwork {
    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        if rpc.leadership_transfer_from.is_none() {
            self.factory.machine.activity().add_election(rpc.vote.leader_id.term);
        }
        // Like an append, a vote waits for the target's disk.
        self.ask_for_vote(rpc, option.hard_ttl().max(self.factory.append_limit), false).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        let mut response = self.ask_for_vote(rpc, option.hard_ttl(), true).await?;
        if self.factory.machine.pre_vote_pause().is_active(self.factory.ranks.disk().fsync) {
            response.vote_granted = false;
        }
        Ok(response)
    }
}

impl NetSnapshot<Types> for PeerNetwork {
    type SnapshotData = SnapshotRef;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        self.look_up();
        let links = &self.factory.links;
        let address = &self.address;
        let stored =
            |chunks| _ = lock(&self.factory.acknowledged.chunks).insert(self.target, chunks);
        let snapshot = snapshot.snapshot;
        let transfers = self.factory.machine.transfers();

        let transfer = async {
            let sent =
                snapshot::send(links, self.target, address, vote, snapshot, transfers, stored)
                    .await;
            let was_guarded = self.retry_guard.take().is_some();

            // openraft retries a timeout immediately. A receiver that replies and then hangs would
            // starve compaction.
            if let Err(PeerCallError::Timeout { .. }) = sent {
                tokio::time::sleep(SNAPSHOT_RETRY_PAUSE).await;
            } else if !was_guarded
                && matches!(
                    &sent,
                    Err(PeerCallError::Status { status, .. })
                        if status.code() == tonic::Code::NotFound
                )
            {
                self.retry_guard = Some(transfers.begin().await);
            }
            sent
        };

        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = transfer => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(error) => Err(self.rpc_error(error, RPCTypes::InstallSnapshot).await.into()),
            },
        }
    }
}

impl NetTransferLeader<Types> for PeerNetwork {
    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        self.look_up();
        let from = *req.from_leader();
        let last_log = req.last_log_id().copied();
        let request = peer::TransferRequest {
            envelope: self.envelope(),
            from_leader: Some(codec::vote(from)),
            to: *req.to_node_id(),
            last_log: last_log.map(codec::log_id),
        };

        let call = |mut peer: Peer| async move { peer.client.transfer_leader(request).await };
        let reply =
            self.call(Lane::Control, RPCTypes::TransferLeader, option.hard_ttl(), call).await?;
        self.check(reply.envelope.as_ref()).await?;

        let term = from.leader_id.term;
        match reply.result {
            Some(transfer_reply::Result::Accepted(_)) => Ok(Ok(())),
            Some(transfer_reply::Result::VoteChanged(actual)) => {
                let actual = checked_vote(Some(actual), term).map_err(rejected)?;
                Ok(Err(TransferLeaderError::VoteChanged { expected: from, actual }))
            }
            Some(transfer_reply::Result::NotFlushed(at)) => {
                let actual = checked_log_id(at.actual, term).map_err(rejected)?;
                Ok(Err(TransferLeaderError::LogNotFlushed { expected: last_log, actual }))
            }
            None => Err(rejected(Malformed::Missing("result"))),
        }
    }
}

impl NetBackoff<Types> for PeerNetwork {
    fn backoff(&self) -> Option<Backoff> {
        None // uses the configured backoff: 50 ms, doubling up to 1 s
    }
}

/// For each request without a reply, oldest first: when it was sent, and the newest read that had
/// begun by then. Replies come in the same order. The reply timeout bounds the length of
/// this queue.
type PendingAppends = Arc<Mutex<VecDeque<(Instant, ReadNumber)>>>;

/// The replies of one append stream.
///
/// - If a reply does not arrive in time, the stream ends, because a stream can hang while its
///   connection still responds to pings.
/// - Dropping this value also drops openraft's request stream. hyper stops polling that stream if
///   the follower stops reading, perhaps in the middle of a log read. An unfinished read would
///   block the next stream and the next purge, and with it all of Raft.
/// - If the follower closes the stream before every request has a reply, that is reported as an
///   error, so that openraft backs off and resends from the last acknowledged entry.
struct Replies<'s> {
    network: &'s PeerNetwork,
    peer: Peer,
    /// The vote in the requests.
    our_vote: Vote,
    /// The last index that the target had acknowledged before the first request.
    acknowledged_index: Option<u64>,
    replies: tonic::Streaming<peer::AppendReply>,
    pending: PendingAppends,
    has_replied: bool,
    _source: LentStream<AppendEntriesRequest<Types>>,
}

impl Replies<'_> {
    /// Waits for the reply to the oldest request. Returns `None` if the stream closes after a reply
    /// to every request.
    async fn next(mut self) -> RpcResult<Option<(AppendResult<Types>, Self)>> {
        let network = self.network;
        let links = &network.links().links;
        let lane = network.lane;
        let address = &network.address;
        let limit = network.factory.append_limit;
        let reply = tokio::select! {
            biased;
            reply = self.replies.message() => {
                reply.map_err(|status| links.failed(lane, address, &self.peer, status))
            }
            () = late(&self.pending, limit) => {
                links.forget(lane, address, &self.peer);
                Err(PeerCallError::Timeout { address: address.clone(), limit })
            }
        };

        match reply {
            Ok(Some(reply)) => {
                let oldest = lock(&self.pending).pop_front();
                let (_, read) = oldest.ok_or_else(|| rejected(Malformed::Missing("request")))?;
                self.has_replied = true;
                let result =
                    network.appended(reply, self.our_vote, self.acknowledged_index, read).await?;
                Ok(Some((result, self)))
            }
            Ok(None) if self.has_replied && lock(&self.pending).is_empty() => Ok(None),
            Ok(None) => {
                let why = format!("{address} closed the stream with requests still pending");
                Err(RPCError::Unreachable(Unreachable::from_string(why)))
            }
            Err(error) => Err(network.rpc_error(error, RPCTypes::AppendEntries).await),
        }
    }
}

/// Owns a stream that another task polls, see [`lend`].
struct LentStream<T> {
    _stream: Arc<Mutex<BoxStream<'static, T>>>,
    /// Dropping this wakes the other task.
    _wake: oneshot::Sender<()>,
}

/// Returns an owner of `stream`, and a stream of the same items. Dropping the owner drops `stream`
/// immediately, even if the returned stream is never polled again, and ends the returned stream.
fn lend<T>(stream: BoxStream<'static, T>) -> (LentStream<T>, impl Stream<Item = T>) {
    let stream = Arc::new(Mutex::new(stream));
    let (wake, dropped) = oneshot::channel();
    let borrowed = Arc::downgrade(&stream);
    let items = stream::poll_fn(move |context| {
        borrowed
            .upgrade()
            .map_or(Poll::Ready(None), |stream| lock(&stream).poll_next_unpin(context))
    });
    (LentStream { _stream: stream, _wake: wake }, items.take_until(dropped))
}

/// Resolves when the oldest request has waited `limit`, but no sooner than `limit` after this call.
/// Polls on a timer, so that sending a request needs no wake-up.
async fn late(pending: &PendingAppends, limit: Duration) {
    let mut left = limit;
    while !left.is_zero() {
        tokio::time::sleep(left).await;
        left =
            lock(pending).front().map_or(limit, |(sent, _)| limit.saturating_sub(sent.elapsed()));
    }
}

fn append_request(
    envelope: Option<peer::Envelope>,
    rpc: AppendEntriesRequest<Types>,
    mark: Option<peer::Mark>,
) -> peer::AppendRequest {
    peer::AppendRequest {
        envelope,
        vote: Some(codec::vote(rpc.vote)),
        prev: rpc.prev_log_id.map(codec::log_id),
        entries: rpc.entries.iter().map(codec::entry).collect(),
        commit: rpc.leader_commit.map(codec::log_id),
        mark,
    }
}

// Replies are checked like requests: a term far above ours is rejected. Otherwise this server would
// adopt it, and no server could ever lower it again.

fn append_result(
    reply: &peer::AppendReply,
    our_term: u64,
) -> Result<AppendResult<Types>, Malformed> {
    Ok(match reply.result.ok_or(Malformed::Missing("result"))? {
        append_reply::Result::Matched(matched) => Ok(checked_log_id(matched.id, our_term)?),
        append_reply::Result::Conflict(at) => {
            let at = checked_log_id(Some(at), our_term)?.ok_or(Malformed::Missing("conflict"))?;
            Err(AppendError::Conflict { log_id: at, hint: Some(conflict_hint(reply, our_term)?) })
        }
        append_reply::Result::HigherVote(vote) => {
            Err(AppendError::HigherVote(checked_vote(Some(vote), our_term)?))
        }
    })
}

fn conflict_hint(
    reply: &peer::AppendReply,
    our_term: u64,
) -> Result<ConflictHint<Types>, Malformed> {
    let mut log_ids = Vec::new();
    for id in &reply.conflict_hint {
        log_ids.extend(checked_log_id(Some(*id), our_term)?);
    }
    Ok(ConflictHint::new(log_ids))
}

fn vote_response(reply: peer::VoteReply, our_term: u64) -> Result<VoteResponse<Types>, Malformed> {
    let vote = checked_vote(reply.vote, our_term)?;
    Ok(VoteResponse::new(vote, checked_log_id(reply.last_log, our_term)?, reply.granted))
}

fn rejected(why: Malformed) -> RPCError<Types> {
    if matches!(why, Malformed::AbsurdTerm { .. } | Malformed::Absurd(_)) {
        tracing::error!("rejected a response from a peer: {why}");
    }
    RPCError::Unreachable(Unreachable::new(&why))
}

#[cfg(test)]
mod tests {
    use raftlock_harness::cluster::soon;

    use super::*;
    use crate::net::TcpNet;
    use crate::peers::identity::{Boot, ClusterId, Identity, PeerGuard};
    use crate::peers::links::PeerLinks;
    use crate::raft::EncodedBatch;
    use crate::raft::replication::empty_appends::tests::request;
    use crate::raft::types::{LeaderId, Payload};
    use crate::store::{Store, StoreOptions};

    const ABSURD: u64 = 1 << 30;

    fn network(address: String, dir: &std::path::Path, append_limit: Duration) -> PeerNetwork {
        let options = StoreOptions { allow_volatile: true, ..StoreOptions::new(dir) };
        let store = Store::open(options).expect("a fresh store opens");
        let boot = Boot { count: 1, nonce: 1 };
        let guard =
            PeerGuard::open(Identity { cluster: ClusterId([1; 16]), me: 1, boot }, store.clone());
        let links = PeerLinks::new(Arc::new(TcpNet), append_limit).into();
        let links = ClusterLinks { links, guard: Arc::new(guard) };
        let past = crate::observers::history::in_memory();
        let factory = NetworkFactory {
            links,
            machine: Machine::new(store, Default::default(), past, None, lock_table::RULES_SERVED),
            append_limit,
            heartbeats: Arc::new(Heartbeats::new(&crate::config::Config::new("n1", dir))),
            ranks: Arc::default(),
            addresses: watch::Sender::new(AddressBook::new()).subscribe(),
            acknowledged: Acknowledged::default(),
            confirmations: Arc::default(),
        };
        factory.network(
            Lane::Replication,
            2,
            &Member { peer_address: address, ..Member::default() },
        )
    }

    #[tokio::test]
    async fn a_timed_out_append_stream_stops_consuming_requests() {
        assert_requests_are_dropped_after_a_timeout(vec![request(1, 1)]).await;
    }

    #[tokio::test]
    async fn a_timed_out_append_stream_is_dropped_even_if_flow_control_blocks_it() {
        let mut large = request(1, 1);
        large.entries[0].payload = Payload::Normal(EncodedBatch(vec![0; 1 << 20].into()));
        // The first request fills the window. hyper takes the second, and then stops polling.
        assert_requests_are_dropped_after_a_timeout(vec![large.clone(), large]).await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_reply_timeout_counts_from_the_request_or_the_previous_reply() {
        let (pending, limit, began) =
            (PendingAppends::default(), Duration::from_secs(2), Instant::now());
        tokio::join!(late(&pending, limit), async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            lock(&pending).push_back((Instant::now(), ReadNumber::default()));
        });
        assert_eq!(began.elapsed().as_secs(), 7);
        late(&pending, limit).await;
        assert_eq!(began.elapsed().as_secs(), 9);
    }

    #[test]
    fn a_late_reply_from_an_earlier_term_does_not_erase_an_acknowledgement() {
        let (acknowledged, [old, new]) =
            (Acknowledged::default(), [1, 2].map(|term| Vote::new_committed(term, 1)));
        for (vote, index) in [(old, 9), (new, 7), (old, 10), (new, 6)] {
            acknowledged.note(2, vote, index);
        }
        assert_eq!(acknowledged.by(2, new), Some(7));
    }

    async fn assert_requests_are_dropped_after_a_timeout(sent: Vec<AppendEntriesRequest<Types>>) {
        let (dir, limit) =
            (tempfile::tempdir().expect("a temporary directory"), Duration::from_millis(200));
        // This peer accepts requests and never replies.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = silent.local_addr().expect("it is bound").to_string();
        tokio::spawn(async move {
            let (socket, _) = silent.accept().await.expect("a connection");
            let mut connection = h2::server::handshake(socket).await.expect("HTTP/2");
            let mut streams = Vec::new();
            while let Some(Ok((requests, mut respond))) = connection.accept().await {
                let headers = http::Response::builder().header("content-type", "application/grpc");
                let open = respond.send_response(headers.body(()).expect("a response"), false);
                streams.push((requests, open.expect("the stream is open")));
            }
        });
        let mut network = network(address, dir.path(), limit);
        let (send, receive) = tokio::sync::mpsc::unbounded_channel();
        sent.into_iter().for_each(|request| send.send(request).unwrap());
        let requests = tokio_stream::wrappers::UnboundedReceiverStream::new(receive);
        let replies = network.stream_append(requests, RPCOption::new(limit)).await;
        let given_up = replies.expect("the stream is open").next().await;
        assert!(matches!(given_up, Some(Err(RPCError::Timeout(_)))), "{given_up:?}");
        // The connection stays open, but new requests are meant for the next stream.
        soon("the stream of requests ends", send.closed()).await;
    }

    #[test]
    fn a_conflict_hint_is_checked() {
        let hint = |terms: &[u64]| {
            let ids = terms.iter().map(|&term| peer::LogId { term, node: 2, index: 3 }).collect();
            conflict_hint(&peer::AppendReply { conflict_hint: ids, ..Default::default() }, 7)
        };
        assert!(matches!(hint(&[]), Ok(hint) if hint.log_ids.is_empty()));
        assert!(matches!(hint(&[6]), Ok(hint) if hint.log_ids.len() == 1));
        assert!(matches!(hint(&[6, ABSURD]), Err(Malformed::AbsurdTerm { .. })));
    }

    #[test]
    fn every_kind_of_reply_with_an_implausible_term_is_rejected() {
        let vote = |term| peer::Vote { term, node: 2, committed: false };
        let log = |term| peer::LogId { term, node: 2, index: 3 };
        let appended = |result| {
            append_result(&peer::AppendReply { result: Some(result), ..Default::default() }, 7)
        };
        use peer::append_reply::Result::{Conflict, HigherVote, Matched};
        let matched = |term| Matched(peer::Matched { id: Some(log(term)) });
        for absurd in [HigherVote(vote(ABSURD)), Conflict(log(ABSURD)), matched(ABSURD)] {
            assert!(matches!(
                appended(absurd),
                Err(Malformed::AbsurdTerm { theirs: ABSURD, ours: 7 })
            ));
        }
        for good in [HigherVote(vote(9)), Conflict(log(7)), matched(7)] {
            assert!(appended(good).is_ok());
        }
        let voted = |vote, last_log| {
            let reply =
                peer::VoteReply { envelope: None, vote: Some(vote), granted: false, last_log };
            vote_response(reply, 7)
        };
        assert!(matches!(voted(vote(ABSURD), None), Err(Malformed::AbsurdTerm { .. })));
        assert!(matches!(voted(vote(9), Some(log(ABSURD))), Err(Malformed::AbsurdTerm { .. })));
        let good = voted(vote(9), Some(log(8))).expect("a plausible term");
        assert_eq!(good.vote.leader_id, LeaderId { term: 9, node_id: 2 });
    }
}
