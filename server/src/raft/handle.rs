//! The interface of Raft for the rest of the server, without openraft's types.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::{Instant as _, WatchReceiver};
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::impls::ProgressResponder;
use openraft::{RaftMetrics, ServerState, SnapshotPolicy};
use tokio::sync::watch;

use super::addresses::{AddressBook, newest};
use super::confirmations::Confirmations;
use super::heartbeat::Heartbeats;
use super::log::LogStore;
use super::machine::Machine;
use super::network::{Acknowledged, NetworkFactory};
use super::quorum::QuorumContact;
use super::rank::Ranks;
use super::types::{LeaderId, LogId, Raft};
use super::{EncodedBatch, Member, Types, snapshot};
use crate::config::Config;
use crate::peers::links::{BULK_RESPONSE_LIMIT_MIN, ClusterLinks, PeerLinks};

/// How long the founder of a cluster waits before it repeats the first election. Each further wait is twice as long:
/// the other nodes look for a founder every 250 ms, and may be slow to vote.
const FIRST_VOTES_AFTER: Duration = Duration::from_millis(50);

/// A period in which this node leads and may serve: it has applied the first entry of its term, so nothing that an
/// earlier leader acknowledged is missing, and a quorum answers it. When the quorum is lost and returns, a new serving
/// term begins in the same Raft term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServingTerm {
    pub(super) leader: LeaderId,
    /// How many times the quorum was lost before: it makes each serving term unique.
    losses: u64,
}

impl ServingTerm {
    /// The Raft term.
    pub fn term(&self) -> u64 {
        self.leader.term
    }
}

/// Who leads, as far as this node knows.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The leader's id and addresses. `None` on a leader that has lost its quorum: another node may lead by now.
    pub leader: Option<(u64, Member)>,
    /// Present while this node is the leader and may serve.
    pub serving: Option<ServingTerm>,
    /// The Raft term.
    pub term: u64,
    /// leader, follower, candidate, learner or stopped; empty until Raft has reported one.
    pub role: &'static str,
}

/// Why a proposed batch is not known to be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not proposed: the leader has lost contact with its quorum, or is transferring the leadership. The caller may
    /// propose the same commands again while the serving term lasts.
    #[error("not proposed: the leader cannot reach a quorum or is transferring leadership")]
    Paused,
    /// Not proposed: that serving term is over.
    #[error("not proposed: this server is not the leader")]
    NotLeader,
    /// Proposed, but the outcome is unknown: the batch may still be applied.
    #[error("proposed, but the outcome is unknown")]
    Unknown,
    /// This node's Raft has stopped.
    #[error("Raft has stopped on this server: {0}")]
    Stopped(String),
}

/// Why this node could not do a linearizable read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Another node leads, or none.
    #[error("this server is not the leader")]
    NotLeader,
    /// The leader could not reach a quorum.
    #[error("the leader cannot reach a quorum")]
    NoQuorum,
    /// This node's Raft has stopped.
    #[error("Raft has stopped on this server: {0}")]
    Stopped(String),
}

/// Raft on this node. Clones use the same instance.
#[derive(Clone)]
pub struct RaftHandle {
    pub(super) raft: Raft,
    machine: Machine,
    pub(super) leadership: watch::Receiver<Leadership>,
    fatal: watch::Receiver<Option<String>>,
    pub(super) election_max: Duration,
    pub(super) ranks: Arc<Ranks>,
    pub(super) links: Arc<PeerLinks>,
    pub(super) confirmations: Arc<Confirmations>,
    /// Current addresses of the members, see `addresses.rs`.
    pub(super) addresses: watch::Sender<AddressBook>,
    /// Locked while this node checks whether the leader is gone, see `leader_check.rs`.
    pub(super) leader_check: Arc<tokio::sync::Mutex<()>>,
    /// Locked while a received snapshot is installed, see `incoming.rs`.
    pub(super) installing: Arc<tokio::sync::Mutex<()>>,
}

impl RaftHandle {
    /// Starts Raft with the log and vote of the machine's store. `member` describes this node. The node serves nothing
    /// before a leader is elected, and starts no election before [`stand_for_election`](Self::stand_for_election).
    pub async fn start(
        config: &Config,
        links: ClusterLinks,
        machine: Machine,
        ranks: Arc<Ranks>,
        member: Member,
    ) -> io::Result<RaftHandle> {
        let me = links.identity().me;
        let addresses = watch::Sender::new(AddressBook::from([(me, member)]));
        let openraft_config = openraft_config(config, links.identity().cluster.to_string());
        let openraft_config = openraft_config.validate().map_err(io::Error::other)?;
        let heartbeats = Arc::new(Heartbeats::new(config));
        let confirmations = Arc::new(Confirmations::default());
        let network = NetworkFactory {
            links: links.clone(),
            machine: machine.clone(),
            append_limit: config.election_max.max(BULK_RESPONSE_LIMIT_MIN),
            heartbeats: heartbeats.clone(),
            ranks: ranks.clone(),
            addresses: addresses.subscribe(),
            acknowledged: Acknowledged::default(),
            confirmations: confirmations.clone(),
        };
        let log = LogStore(machine.store().clone());
        let raft = Raft::new(me, Arc::new(openraft_config), network, log, machine.clone()).await;
        let raft = raft.map_err(io::Error::other)?;
        let (leadership_tx, leadership) = watch::channel(Leadership::default());
        let (fatal_tx, fatal) = watch::channel(None);
        let quorum = QuorumContact::new(config.election_max);
        let (applied, book) = (machine.applied(), addresses.subscribe());
        tokio::spawn(follow(raft.clone(), applied, book, quorum, heartbeats, leadership_tx, fatal_tx));
        Ok(RaftHandle {
            raft,
            machine,
            leadership,
            fatal,
            election_max: config.election_max,
            ranks,
            links: links.links,
            confirmations,
            addresses,
            leader_check: Arc::default(),
            installing: Arc::default(),
        })
    }

    /// Creates a new cluster with these nodes. Only the node that holds the promises of all of them may call this.
    /// `false`: this node already has a vote or a log, and nothing changed.
    pub async fn initialize(&self, members: BTreeMap<u64, Member>) -> io::Result<bool> {
        // Asks Raft itself: right after the start, its metrics do not show what is on disk. An error means that Raft has stopped.
        if self.raft.is_initialized().await.unwrap_or(true) {
            return Ok(false);
        }
        self.raft.initialize(members).await.map_err(io::Error::other)?;
        Ok(true)
    }

    /// Whether this node is the only member of its cluster.
    pub async fn is_alone(&self) -> bool {
        let me = self.me();
        // Asks Raft itself, for the same reason. An error means that Raft has stopped.
        let alone = self.raft.with_raft_state(move |state| {
            let mut members = state.membership_state.effective().membership().nodes().map(|(id, _)| *id);
            members.next() == Some(me) && members.next().is_none()
        });
        alone.await.unwrap_or(false)
    }

    /// Whether Raft's main loop takes a message within `limit`. It also does so after a failure that has stopped it.
    pub async fn answers_within(&self, limit: Duration) -> bool {
        tokio::time::timeout(limit, self.raft.is_initialized()).await.is_ok()
    }

    /// Starts elections until there is a leader, or until the longest election timeout is over. The nodes of a new
    /// cluster learn of it one after another, and do not answer vote requests before that.
    pub async fn elect_first_leader(&self) {
        let mut leadership = self.leadership();
        let elected = leadership.wait_for(|now| now.leader.is_some());
        let stand = async {
            let mut pause = FIRST_VOTES_AFTER;
            loop {
                tokio::time::sleep(pause).await;
                if self.raft.trigger().elect(true).await.is_err() {
                    return; // Raft has stopped
                }
                pause *= 2;
            }
        };
        tokio::select! {
            _ = elected => {}
            _ = tokio::time::timeout(self.election_max, stand) => {}
        }
    }

    /// Proposes a batch in the serving term `serving` and in no other, and waits until it is applied on this node.
    ///
    /// If the future is dropped, the batch may still be applied.
    pub async fn propose(&self, serving: ServingTerm, batch: Bytes) -> Result<(), ProposeError> {
        let (responder, outcome) = ProgressResponder::complete_only();
        let write = self.raft.write(EncodedBatch(batch)).with_leader(serving.leader).responder(responder);
        write.await.map_err(|fatal| ProposeError::Stopped(fatal.to_string()))?;
        match outcome.await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(ClientWriteError::ForwardToLeader(forward))) => Err(match forward.reason {
                ForwardReason::LeaseExpired | ForwardReason::LeadershipTransfer => ProposeError::Paused,
                ForwardReason::NotLeader => ProposeError::NotLeader,
            }),
            Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
        }
    }

    /// Watches which node leads.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Watches whether this node's Raft has stopped, and why.
    pub fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.fatal.clone()
    }

    /// The lock table on this node.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// This node's id.
    pub fn me(&self) -> u64 {
        *self.raft.node_id()
    }

    /// Log positions and members, for `status`.
    pub fn positions(&self) -> Positions {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let index = |id: &Option<LogId>| id.map_or(0, |id| id.index);
        let members = metrics.membership_config.membership();
        let (matched, book) = (metrics.replication.as_ref(), self.addresses.borrow());
        Positions {
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: index(&metrics.cluster_committed),
            applied: index(&metrics.last_applied),
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
            members: members
                .nodes()
                .map(|(id, node)| MemberPosition {
                    id: *id,
                    node: newest(&book, *id, node).clone(),
                    voter: members.voter_ids().any(|voter| voter == *id),
                    matched: matched.and_then(|all| all.get(id)).map(index),
                })
                .collect(),
        }
    }

    /// How many log entries the slowest member lacks, as far as this leader knows.
    pub fn largest_lag(&self) -> u64 {
        let metrics = self.raft.metrics();
        let now = metrics.borrow_watched();
        let matched = now.replication.iter().flatten().map(|(_, matched)| matched.map_or(0, |id| id.index));
        now.last_log_index.unwrap_or(0).saturating_sub(matched.min().unwrap_or(0))
    }

    /// The ranks of this server and its peers.
    pub fn ranks(&self) -> &Ranks {
        &self.ranks
    }

    /// How long ago a leader last sent this node an append or a heartbeat. `None`: never since this node started.
    pub fn leader_silence(&self) -> Option<Duration> {
        self.ranks.leader_heard().map(|at| at.elapsed())
    }

    /// Whether this server leads, and no quorum has responded for so long that the other voters may have elected a new leader.
    pub fn is_quorum_overdue(&self) -> bool {
        let (me, metrics) = (self.me(), self.raft.metrics());
        let now = metrics.borrow_watched();
        leads(me, &now) && quorum_silence(me, &now).is_some_and(|silence| silence > self.election_max)
    }

    /// Sets whether this node starts an election when it hears from no leader.
    pub fn stand_for_election(&self, stands: bool) {
        self.raft.runtime_config().elect(stands);
    }

    /// The size in bytes of the current snapshot; 0 if there is none.
    pub fn snapshot_bytes(&self) -> u64 {
        let current = snapshot::current(self.machine.store()).ok().flatten();
        current.map_or(0, |current| current.snapshot.info.bytes)
    }

    /// Whether this node's disk is low.
    pub(crate) fn disk_is_low(&self) -> bool {
        self.ranks.disk_is_low()
    }

    /// Stops Raft on this node. Everything that it acknowledged is on disk. Unary calls that still wait get an error.
    pub async fn shutdown(&self) {
        let _ = self.raft.shutdown().await;
        self.machine.stop();
    }
}

/// How far this node's log and lock table are, as log indexes.
#[derive(Clone, Debug, Default)]
pub struct Positions {
    pub last_log: u64,
    pub committed: u64,
    pub applied: u64,
    pub snapshot: u64,
    pub purged: u64,
    pub members: Vec<MemberPosition>,
}

/// One member. `matched` is the last log index that it is known to have; only the leader knows. The addresses are the
/// newest that this node knows.
#[derive(Clone, Debug)]
pub struct MemberPosition {
    pub id: u64,
    pub node: Member,
    pub voter: bool,
    pub matched: Option<u64>,
}

/// Updates `heartbeats`, `leadership` and `fatal` from openraft's metrics, until Raft stops.
async fn follow(
    raft: Raft,
    mut applied: watch::Receiver<Option<LogId>>,
    mut addresses: watch::Receiver<AddressBook>,
    mut quorum: QuorumContact,
    heartbeats: Arc<Heartbeats>,
    leadership: watch::Sender<Leadership>,
    fatal: watch::Sender<Option<String>>,
) {
    let (me, mut metrics) = (*raft.node_id(), raft.metrics());
    loop {
        let (left, leads, serves) = {
            let (now, book) = (metrics.borrow_watched(), addresses.borrow_and_update());
            if let Err(reason) = &now.running_state {
                leadership.send_replace(Leadership { role: "stopped", ..Leadership::default() });
                fatal.send_replace(Some(reason.to_string()));
                return;
            }
            let serves = may_serve(me, &now, *applied.borrow_and_update());
            let (leader, leads) = (now.vote.leader_id, leads(me, &now));
            let committed = now.cluster_committed.map(|id| id.index);
            quorum.note_own_disk(committed, leads && is_own_disk_behind(me, &now, committed));
            // Also before this leader serves: it may lose its quorum before its first entry is committed.
            let left = if leads { quorum.left(leader, quorum_silence(me, &now)) } else { Duration::ZERO };
            let lost_quorum = leads && left.is_zero();
            let serving = (serves && !lost_quorum).then_some(ServingTerm { leader, losses: quorum.losses() });
            heartbeats.note_quorum_lost(lost_quorum);
            publish(&leadership, &now, &book, serving, lost_quorum);
            (left, leads, serves)
        };
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            // The leader may have a new address.
            changed = addresses.changed() => if changed.is_err() { return },
            // Only until the leader has applied the first entry of its own term.
            _ = applied.changed(), if leads && !serves => {}
            // openraft reports no change while no follower answers, so a timer ends the serving term.
            () = tokio::time::sleep(left), if !left.is_zero() => {}
        }
    }
}

/// Updates `leadership`. This is called several times per batch, so it copies nothing unless something has changed.
fn publish(
    leadership: &watch::Sender<Leadership>,
    now: &RaftMetrics<Types>,
    book: &AddressBook,
    serving: Option<ServingTerm>,
    lost_quorum: bool,
) {
    let members = now.membership_config.membership();
    let known = now.current_leader.filter(|_| !lost_quorum);
    let leader = known.and_then(|id| Some((id, newest(book, id, members.get_node(&id)?))));
    let term = now.current_term;
    let role = match now.state {
        ServerState::Leader => "leader",
        ServerState::Candidate => "candidate",
        ServerState::Learner => "learner",
        _ => "follower",
    };
    leadership.send_if_modified(|old| {
        if lost_quorum && old.serving.is_some() {
            tracing::warn!(term, "this leader has lost its quorum: not serving until the quorum is restored");
        }
        let same_leader = old.leader.as_ref().map(|(id, member)| (*id, member)) == leader;
        let same = same_leader && (old.serving, old.term, old.role) == (serving, term, role);
        if !same {
            let leader = leader.map(|(id, member)| (id, member.clone()));
            *old = Leadership { leader, serving, term, role };
        }
        !same
    });
}

/// How long ago a quorum last answered this leader. Followers acknowledge heartbeats too, also when nothing is proposed.
///
/// openraft may date a delayed acknowledgement as late as its arrival (see `read_index.rs`), so only availability may depend on this.
fn quorum_silence(me: u64, now: &RaftMetrics<Types>) -> Option<Duration> {
    match now.membership_config.membership().voter_ids().all(|voter| voter == me) {
        true => Some(Duration::ZERO),
        false => now.last_quorum_acked.map(|acked| acked.elapsed()),
    }
}

/// Whether another voter has stored the entry after `committed`, and this leader has not.
fn is_own_disk_behind(me: u64, now: &RaftMetrics<Types>, committed: Option<u64>) -> bool {
    let matched = |id: u64| Some(now.replication.as_ref()?.get(&id)?.as_ref()?.index);
    matched(me) <= committed
        && now.membership_config.membership().voter_ids().any(|id| matched(id) > committed)
}

fn leads(me: u64, now: &RaftMetrics<Types>) -> bool {
    now.state == ServerState::Leader && now.current_leader == Some(me)
}

/// A leader serves only after it has applied the first entry of its own term: then nothing that an earlier leader
/// acknowledged is missing.
fn may_serve(me: u64, now: &RaftMetrics<Types>, applied: Option<LogId>) -> bool {
    leads(me, now) && applied.is_some_and(|id| id.leader_id == now.vote.leader_id)
}

fn openraft_config(config: &Config, cluster: String) -> openraft::Config {
    let ms = |duration: Duration| duration.as_millis() as u64;
    openraft::Config {
        cluster_name: cluster,
        heartbeat_interval: ms(config.heartbeat),
        election_timeout_min: ms(config.election_min),
        election_timeout_max: ms(config.election_max),
        // An acknowledged append proves the same as a heartbeat, so a busy leader sends few heartbeats.
        heartbeat_min_interval: Some(ms(config.heartbeat)),
        // A node that could not win an election does not raise the term: after a partition or a restart it first asks
        // for pre-votes.
        enable_pre_vote: Some(true),
        // The node allows elections when it takes part in its cluster, see `node/placement.rs`.
        enable_elect: false,
        // A restarted leader must win an election like any other node: it does not know the last committed index of its
        // quorum, so it could answer reads with old state.
        enable_leader_restore: Some(false),
        // A follower that lost entries it had acknowledged has a broken disk. Do not treat it as a slow follower.
        allow_log_reversion: Some(false),
        // `heartbeat.rs` does this, but later: openraft would hold an election after every pause of one election timeout.
        quorum_loss_probe_interval: None,
        // Entries are up to 1 MiB; `limited_get_log_entries` stops at 2 MiB anyway.
        max_payload_entries: 256,
        // `compaction` asks for snapshots and purges, by bytes of log rather than by entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: u64::MAX,
        // Our snapshot transfer has its own limit for each chunk, see `snapshot::CHUNK_IDLE_LIMIT`.
        install_snapshot_timeout: ms(Duration::from_secs(24 * 3600)),
        backoff: "50ms 100ms 200ms ..1s".to_owned(),
        ..openraft::Config::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::Vote;

    #[test]
    fn a_leader_serves_only_when_its_own_first_entry_is_applied() {
        let (me, term) = (1, 4);
        let mut now = RaftMetrics::<Types>::new_initial(me);
        (now.state, now.current_leader, now.current_term) = (ServerState::Leader, Some(me), term);
        now.vote = Vote::new_committed(term, me);
        let applied = |term, node_id| Some(LogId::new(LeaderId { term, node_id }, 9));
        for not_yet in [None, applied(3, 2), applied(3, me), applied(4, 2)] {
            assert!(!may_serve(me, &now, not_yet), "{not_yet:?}");
        }
        assert!(may_serve(me, &now, applied(term, me)));
        now.state = ServerState::Follower;
        assert!(!may_serve(me, &now, applied(term, me)), "deposed");
    }
}
