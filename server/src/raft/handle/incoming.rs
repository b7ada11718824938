//! Converts Raft messages from peers and passes them to openraft. The caller (`api/peer`) has
//! verified the sender's identity.

use std::future::ready;
use std::sync::{Arc, OnceLock};

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    VoteRequest,
};
use prost::Message;
use raftlock_proto::peer::{self, append_reply, transfer_reply};
use tokio::time::Instant;

use super::RaftHandle;
use crate::raft::Types;
use crate::raft::codec::{self, Malformed, checked_vote};
use crate::raft::leadership::rank::LeaderRank;
use crate::raft::replication::empty_appends::COMMIT_LINGER;
use crate::raft::storage::snapshot::{SnapshotRef, TransferGuard};
use crate::raft::types::{Snapshot, Vote};
use crate::store::StoreError;

/// Why this server rejected a peer's message.
#[derive(Debug, Clone, thiserror::Error)]
pub enum MessageRejected {
    /// The message violates the protocol.
    #[error("{0}")]
    Malformed(#[from] Malformed),
    /// A snapshot chunk whose bytes do not match its checksum.
    #[error("checksum mismatch in snapshot chunk {chunk}")]
    Damaged {
        /// The chunk's number.
        chunk: u64,
    },
    /// This server is low on disk space, so it declines the leadership.
    #[error("this server is low on disk space and cannot take over as leader")]
    DiskLow,
    /// This server's Raft has stopped.
    #[error("Raft has stopped on this server: {0}")]
    Stopped(String),
    /// This server's disk failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

fn stopped(reason: impl ToString) -> MessageRejected {
    MessageRejected::Stopped(reason.to_string())
}

impl RaftHandle {
    /// Handles a single append, which is normally a heartbeat. The response does not wait until
    /// earlier appends are on disk.
    pub async fn handle_append(
        &self,
        request: peer::AppendRequest,
    ) -> Result<peer::AppendReply, MessageRejected> {
        let result = self.handle_appends(stream::iter([Ok(request)])).next().await;
        result.unwrap_or_else(|| Err(stopped("no response to an append")))
    }

    /// Appends a stream of pipelined requests. The results come in the order of the requests, and
    /// end after the first error. They also end when Raft stops, because an idle leader would keep
    /// the stream open and delay this server's shutdown.
    pub fn handle_appends<E: From<MessageRejected> + Clone + Send + Sync + 'static>(
        &self,
        requests: impl Stream<Item = Result<peer::AppendRequest, E>> + Send + 'static,
    ) -> BoxStream<'static, Result<peer::AppendReply, E>> {
        let rejected: Arc<OnceLock<E>> = Arc::default();
        let this = self.clone();
        let first_rejected = rejected.clone();

        let mut fatal = self.fatal();
        let has_stopped = async move { drop(fatal.wait_for(Option::is_some).await) };
        let wanted =
            requests.take_until(has_stopped).scan(Instant::now(), move |apply_at, request| {
                let converted = request.and_then(|request| Ok(this.append_from_wire(request)?));
                let converted = converted.map(|request| this.batch_commits(request, apply_at));
                ready(converted.map_err(|why| first_rejected.set(why)).ok())
            });

        let results = self.raft.stream_append(wanted);
        let results = results.map(|result| Ok(append_to_wire(result.map_err(stopped)?)));
        let last = stream::once(async move { rejected.get().cloned().map(Err) });
        results.chain(last.filter_map(ready)).boxed()
    }

    /// Withholds the commit index until `apply_at`, so that a busy follower applies several entries
    /// at a time, unless a watch or read is waiting. Only requests with an uncommitted entry are
    /// affected, because the leader sends a newer commit index after them.
    fn batch_commits(
        &self,
        mut request: AppendEntriesRequest<Types>,
        apply_at: &mut Instant,
    ) -> AppendEntriesRequest<Types> {
        let is_uncommitted =
            request.entries.last().map(|entry| entry.log_id) > request.leader_commit;
        match is_uncommitted && Instant::now() < *apply_at && !self.machine().is_observed() {
            true => request.leader_commit = None,
            false => *apply_at = Instant::now() + COMMIT_LINGER,
        }
        request
    }

    fn append_from_wire(
        &self,
        request: peer::AppendRequest,
    ) -> Result<AppendEntriesRequest<Types>, MessageRejected> {
        let vote = self.checked_vote(request.vote)?;
        self.ranks.note_leader_contact();

        let marks = self.machine().marks();
        if let Some(mark) = request.mark {
            marks.announced(vote.leader_id.node_id, mark);
        }
        if marks.has_diverged() {
            return Err(stopped("the lock table differs from the leader's"));
        }

        let leader_commit = codec::log_id_maybe(request.commit)?;
        self.machine().note_commit_index(leader_commit.map_or(0, |id| id.index));
        let prev_log_id = codec::log_id_maybe(request.prev)?;
        Ok(AppendEntriesRequest {
            vote,
            prev_log_id,
            entries: codec::entries_from_wire(prev_log_id, request.entries)?,
            leader_commit,
        })
    }

    /// Handles a request for a vote or a pre-vote.
    pub async fn handle_vote(
        &self,
        request: peer::VoteRequest,
    ) -> Result<peer::VoteReply, MessageRejected> {
        let vote = self.checked_vote(request.vote)?;
        let last_log = codec::log_id_maybe(request.last_log)?;
        let mut wanted = VoteRequest::new(vote, last_log);

        // A transfer overrides only the lease of the leader that started it, so a delayed request
        // cannot depose a newer leader. The request does not name that leader, but the candidate
        // had caught up with it, so that leader wrote `last_log`.
        let author =
            last_log.map(|last| Vote::new_committed(last.leader_id.term, last.leader_id.node_id));
        wanted.leadership_transfer_from = if request.leadership_transfer { author } else { None };

        let voted = match request.pre_vote {
            true => self.raft.pre_vote(wanted).await,
            false => self.raft.vote(wanted).await,
        };
        let voted = voted.map_err(stopped)?;

        // A last-resort or corrupt server normally lets others campaign first. But if it has a
        // newer log than the candidate, it may be the only server that can win, so it campaigns
        // immediately. This cannot disturb a live leader: openraft ignores the trigger if this
        // server has recently heard from one.
        let is_waiting = matches!(self.ranks.own(), LeaderRank::LastResort | LeaderRank::Corrupt)
            && self.leadership.borrow().role == "follower";
        if is_waiting && request.pre_vote && last_log < voted.last_log_id {
            self.raft.trigger().elect(true).await.map_err(stopped)?;
        }

        // Check this last, because the request may have waited behind the write of a vote.
        let is_too_soon =
            request.pre_vote && self.machine().pre_vote_pause().is_active(self.ranks.disk().fsync);
        Ok(peer::VoteReply {
            envelope: None,
            vote: Some(codec::vote(voted.vote)),
            granted: voted.vote_granted && !is_too_soon,
            last_log: voted.last_log_id.map(codec::log_id),
        })
    }

    /// Handles a leadership transfer, to this server or to another.
    pub async fn handle_transfer(
        &self,
        request: peer::TransferRequest,
    ) -> Result<transfer_reply::Result, MessageRejected> {
        if request.to == self.me() && self.disk_is_low() {
            return Err(MessageRejected::DiskLow);
        }

        let from = self.checked_vote(request.from_leader)?;
        let last_log = codec::log_id_maybe(request.last_log)?;

        if request.to == self.me() && from.committed {
            // openraft takes over only after an append has shown that this server has the leader's
            // log. A server that has just restarted may have received none yet, and a leader sends
            // no heartbeats during a transfer. The request contains all that a heartbeat would, so
            // treat it as one first. If that fails, openraft rejects the transfer too.
            let heartbeat = AppendEntriesRequest {
                vote: from,
                prev_log_id: last_log,
                entries: Vec::new(),
                leader_commit: None,
            };
            let _ =
                tokio::time::timeout(self.election_max, self.raft.append_entries(heartbeat)).await;
        }

        // The target must store its vote before it asks for ours.
        self.machine().pre_vote_pause().begin(self.ranks.disk().fsync);
        let transfer = TransferLeaderRequest::new(from, request.to, last_log);
        Ok(match self.raft.handle_transfer_leader(transfer).await.map_err(stopped)? {
            Ok(()) => transfer_reply::Result::Accepted(true),
            Err(TransferLeaderError::VoteChanged { actual, .. }) => {
                transfer_reply::Result::VoteChanged(codec::vote(actual))
            }
            Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
                transfer_reply::Result::NotFlushed(peer::LogNotFlushed {
                    actual: actual.map(codec::log_id),
                })
            }
        })
    }

    /// Begins to receive a snapshot, or continues an interrupted transfer.
    pub async fn receive_snapshot(
        &self,
        first: &peer::SnapshotRequest,
    ) -> Result<Reception, MessageRejected> {
        let vote = self.checked_vote(first.vote)?;
        let info = first.meta.clone().ok_or(Malformed::Missing("meta"))?;
        codec::snapshot_meta_from_wire(&info)?;

        let under_way = self.machine().transfers().begin().await;
        let store = self.machine().store().clone();
        let begun = store.begin_snapshot(&info.id, info.encode_to_vec().into()).await?;
        Ok(Reception {
            raft: self.clone(),
            vote,
            snapshot: SnapshotRef { store, info },
            next_chunk: begun.chunks,
            _under_way: under_way,
        })
    }

    /// Installs a snapshot, and returns this server's vote once everything that the snapshot covers
    /// is on disk.
    async fn install_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<Vote, MessageRejected> {
        Ok(self.raft.install_full_snapshot(vote, snapshot).await.map_err(stopped)?.vote)
    }

    fn checked_vote(&self, vote: Option<peer::Vote>) -> Result<Vote, Malformed> {
        checked_vote(vote, self.leadership.borrow().term)
    }
}

/// A snapshot that this server is receiving.
pub struct Reception {
    raft: RaftHandle,
    vote: Vote,
    snapshot: SnapshotRef,
    /// The first chunk that is not on disk yet.
    pub next_chunk: u64,
    _under_way: TransferGuard,
}

impl Reception {
    /// Whether every chunk is on disk.
    pub fn is_complete(&self) -> bool {
        self.next_chunk >= self.snapshot.info.chunks
    }

    /// Writes the next chunk to disk. Ignores any other chunk.
    pub async fn take(&mut self, request: peer::SnapshotRequest) -> Result<(), MessageRejected> {
        if crc32c::crc32c(&request.data) != request.crc {
            return Err(MessageRejected::Damaged { chunk: request.chunk });
        }
        if request.chunk != self.next_chunk {
            // In a resumed transfer, the sender may not know yet which chunks are here.
            return Ok(());
        }

        let SnapshotRef { store, info } = &self.snapshot;
        store.append_chunk(&info.id, request.chunk, request.data).await?;
        self.next_chunk += 1;
        Ok(())
    }

    /// Installs the complete snapshot, and returns this server's vote.
    pub async fn install(self) -> Result<peer::Vote, MessageRejected> {
        let SnapshotRef { store, info } = &self.snapshot;
        store.finish_snapshot(&info.id).await?;

        let index = info.last_log.map_or(0, |id| id.index);
        let bytes = info.bytes;
        let snapshot =
            Snapshot { meta: codec::snapshot_meta_from_wire(info)?, snapshot: self.snapshot };
        let vote = self.raft.install_snapshot(self.vote, snapshot).await?;

        tracing::info!(index, bytes, "snapshot received from the leader");
        Ok(codec::vote(vote))
    }
}

/// Sets only the fields of the reply that describe the result.
fn append_to_wire(result: AppendResult<Types>) -> peer::AppendReply {
    let mut conflict_hint = Vec::new();
    let result = match result {
        Ok(matched) => {
            append_reply::Result::Matched(peer::Matched { id: matched.map(codec::log_id) })
        }
        Err(AppendError::Conflict { log_id: at, hint }) => {
            conflict_hint.extend(hint.into_iter().flat_map(|hint| hint.log_ids).map(codec::log_id));
            append_reply::Result::Conflict(codec::log_id(at))
        }
        Err(AppendError::HigherVote(vote)) => append_reply::Result::HigherVote(codec::vote(vote)),
    };
    peer::AppendReply { result: Some(result), conflict_hint, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::time::Duration;

    use openraft::RaftSnapshotBuilder;
    use openraft::entry::RaftEntry;
    use openraft::storage::RaftStateMachine;
    use tempfile::TempDir;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::config::Config;
    use crate::net::TcpNet;
    use crate::observers::{WatchedLocks, history};
    use crate::peers::identity::{Boot, ClusterId, Identity, PeerGuard};
    use crate::peers::links::{ClusterLinks, PeerLinks};
    use crate::raft::types::{Entry, LeaderId, LogId, Payload};
    use crate::raft::{Machine, Member};
    use crate::store::{Store, StoreOptions, Valve, WriterMode};

    /// The leader that wrote every entry of these tests.
    const FIRST: LeaderId = LeaderId { term: 1, node_id: 5 };
    const SECOND: LeaderId = LeaderId { term: 2, node_id: 3 };

    /// A server that receives its messages from the test, and never connects to a peer.
    struct Follower {
        raft: RaftHandle,
        disk: Valve,
        dir: TempDir,
    }

    impl Follower {
        async fn start() -> Follower {
            let (dir, disk) =
                (tempfile::tempdir().expect("a temporary directory"), Valve::default());
            let machine = machine(&dir, "follower", WriterMode::Behind(disk.clone()));
            let tended = disk.clone();
            tokio::spawn(async move { tended.tend().await });
            let config = Config::new("n1", dir.path());
            let identity =
                Identity { cluster: ClusterId([1; 16]), me: 1, boot: Boot { count: 1, nonce: 1 } };
            let links = ClusterLinks {
                links: Arc::new(PeerLinks::new(Arc::new(TcpNet), config.election_min)),
                guard: Arc::new(PeerGuard::open(identity, machine.store().clone())),
            };
            let raft =
                RaftHandle::start(&config, links, machine, Arc::default(), Member::default()).await;
            Follower { raft: raft.expect("Raft starts"), disk, dir }
        }

        /// Sends the entries at `indexes`, and waits until the follower is idle.
        async fn append(&self, leader: LeaderId, indexes: Range<u64>, commit: Option<u64>) {
            let request = append_request(leader, indexes, commit);
            let raft = self.raft.clone();
            tokio::spawn(async move { raft.handle_append(request).await });
            settle().await;
        }

        /// Sends a snapshot that ends at `last`, and waits until the follower is idle.
        async fn install(
            &self,
            leader: LeaderId,
            last: u64,
        ) -> JoinHandle<Result<Vote, MessageRejected>> {
            let mut source = machine(&self.dir, &format!("snapshot-{last}"), WriterMode::Inline);
            source.apply(stream::iter([Ok((blank(last), None))])).await.expect("applied");
            let snapshot =
                source.get_snapshot_builder().await.build_snapshot().await.expect("built");
            let raft = self.raft.clone();
            let response =
                tokio::spawn(async move { raft.install_snapshot(elected(leader), snapshot).await });
            settle().await;
            response
        }

        /// Whether the follower votes for the server to which [`FIRST`] transferred leadership
        /// after entry `last`.
        async fn grants_transfer_vote(&self, last: u64) -> bool {
            let request = peer::VoteRequest {
                vote: Some(codec::vote(Vote::new(FIRST.term + 1, 7))),
                last_log: Some(codec::log_id(id(last))),
                leadership_transfer: true,
                ..Default::default()
            };
            self.raft.handle_vote(request).await.expect("a response").granted
        }
    }

    fn append_request(
        leader: LeaderId,
        indexes: Range<u64>,
        commit: Option<u64>,
    ) -> peer::AppendRequest {
        peer::AppendRequest {
            vote: Some(codec::vote(elected(leader))),
            prev: indexes.start.checked_sub(1).map(id).map(codec::log_id),
            entries: indexes.map(|index| codec::entry(&blank(index))).collect(),
            commit: commit.map(id).map(codec::log_id),
            ..Default::default()
        }
    }

    fn machine(dir: &TempDir, name: &str, writer: WriterMode) -> Machine {
        let options = StoreOptions {
            allow_volatile: true,
            writer,
            ..StoreOptions::new(dir.path().join(name))
        };
        let store = Store::open(options).expect("a fresh store opens");
        Machine::new(
            store,
            Default::default(),
            history::in_memory(),
            None,
            lock_table::RULES_SERVED,
        )
    }

    fn elected(leader: LeaderId) -> Vote {
        Vote::new_committed(leader.term, leader.node_id)
    }

    fn id(index: u64) -> LogId {
        LogId::new(FIRST, index)
    }

    fn blank(index: u64) -> Entry {
        Entry::new(id(index), Payload::Blank)
    }

    /// Waits until every task is idle, because tokio's paused clock advances only then.
    async fn settle() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_follower_batches_commits_unless_a_watch_or_read_would_wait() {
        let follower = Follower::start().await;
        let (send, receive) = tokio::sync::mpsc::unbounded_channel::<Result<_, MessageRejected>>();
        let _replies = follower
            .raft
            .handle_appends(tokio_stream::wrappers::UnboundedReceiverStream::new(receive));
        let applied_after = async |indexes, commit| {
            send.send(Ok(append_request(FIRST, indexes, Some(commit)))).unwrap();
            settle().await;
            follower.raft.positions().applied
        };
        assert_eq!(applied_after(0..3, 1).await, 1);
        assert_eq!(applied_after(3..4, 2).await, 1);
        tokio::time::sleep(COMMIT_LINGER).await;
        assert_eq!(applied_after(4..5, 3).await, 3);
        assert_eq!(applied_after(5..5, 4).await, 4, "no other request has to follow an empty one");
        assert_eq!(applied_after(5..6, 5).await, 5, "nor one with only committed entries");
        let read = follower.raft.machine().applied();
        assert_eq!(applied_after(6..8, 6).await, 6);
        drop(read);
        let _watch = follower.raft.machine().watch(&WatchedLocks::Prefix(String::new()));
        assert_eq!(applied_after(8..9, 7).await, 7);
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_reports_a_new_term_and_a_shutdown_immediately() {
        let follower = Follower::start().await;
        let members = std::collections::BTreeMap::from([1, 3, 5].map(|id| (id, Member::default())));
        let mut request = append_request(FIRST, 0..0, None);
        request.entries.push(codec::entry(&Entry::new(id(0), Payload::Membership(members.into()))));
        follower.raft.handle_append(request).await.unwrap();
        let leader = || follower.raft.leadership.borrow().leader.as_ref().map(|(id, _)| *id);
        for expected in [FIRST, FIRST, FIRST, SECOND, SECOND] {
            follower.append(expected, 0..0, None).await;
            assert_eq!(leader(), Some(expected.node_id));
        }
        follower.raft.shutdown().await;
        settle().await;
        assert_eq!(leader(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_of_committed_entries_is_acknowledged_only_when_they_are_on_disk() {
        let follower = Follower::start().await;
        follower.append(FIRST, 0..2, None).await;
        follower.disk.shut();
        follower.append(FIRST, 2..10, Some(9)).await;
        assert_eq!(follower.raft.positions().applied, 9);

        let response = follower.install(FIRST, 8).await;
        assert!(!response.is_finished(), "entries 2 to 8 are not on disk");
        follower.disk.open();
        assert_eq!(response.await.expect("no panic").expect("installed"), elected(FIRST));
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_from_a_deposed_leader_gets_the_newer_vote_in_response() {
        let follower = Follower::start().await;
        follower.append(SECOND, 0..2, None).await;
        let response = follower.install(FIRST, 8).await;
        assert_eq!(response.await.expect("no panic").expect("a response"), elected(SECOND));
    }

    #[tokio::test(start_paused = true)]
    async fn applying_does_not_overtake_a_snapshot_that_arrives_while_another_is_installed() {
        let follower = Follower::start().await;
        follower.append(FIRST, 0..10, None).await;
        follower.append(SECOND, 0..0, None).await;
        follower.disk.shut();
        let first = follower.install(SECOND, 3).await;
        // The new leader probes with entries that the follower already has. It then purges its log,
        // and has to send a snapshot.
        follower.append(SECOND, 4..6, None).await;
        follower.append(SECOND, 6..8, None).await;
        let second = follower.install(SECOND, 20).await;

        follower.disk.open();
        for response in [first, second] {
            assert_eq!(response.await.expect("no panic").expect("installed"), elected(SECOND));
        }
        settle().await;
        assert_eq!(follower.raft.positions().applied, 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_overrides_the_lease_of_the_leader_that_started_it() {
        let follower = Follower::start().await;
        follower.append(FIRST, 0..5, None).await;
        assert!(follower.grants_transfer_vote(4).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_transfer_vote_does_not_depose_a_newer_leader() {
        // Unlike standard Raft, openraft allows a second leader in the same term, if that server
        // has a higher ID.
        for newer in [SECOND, LeaderId { node_id: 6, ..FIRST }] {
            let follower = Follower::start().await;
            follower.append(FIRST, 0..5, None).await;
            // The new leader's heartbeat has arrived, but its first entry has not.
            follower.append(newer, 0..0, None).await;
            assert!(!follower.grants_transfer_vote(4).await, "{newer}");
        }
    }
}
