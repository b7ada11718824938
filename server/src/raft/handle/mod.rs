//! [`RaftHandle`], through which the rest of the server uses Raft. It hides openraft's types. The
//! other files here add its operations.

pub mod compaction;
pub mod incoming;
mod leader_check;
pub mod members;
mod read_index;
pub mod transfer;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::impls::ProgressResponder;
use openraft::{RaftMetrics, ServerState, SnapshotPolicy};
use tokio::sync::watch;

use crate::config::Config;
use crate::peers::links::{BULK_RESPONSE_LIMIT_MIN, ClusterLinks, PeerLinks};
use crate::raft::leadership::heartbeat::Heartbeats;
use crate::raft::leadership::quorum::QuorumContact;
use crate::raft::leadership::rank::Ranks;
use crate::raft::machine::Machine;
use crate::raft::replication::addresses::{AddressBook, newest};
use crate::raft::replication::confirmations::Confirmations;
use crate::raft::replication::network::{Acknowledged, NetworkFactory};
use crate::raft::replication::standing::{StandingCheck, leads, quorum_silence};
use crate::raft::storage::snapshot;
use crate::raft::types::{LeaderId, LogId, Raft};
use crate::raft::{EncodedBatch, Member, Types};

/// How long the server that bootstraps a cluster waits before it retries the first election. The
/// other servers cannot vote until they discover the new cluster, for which they poll every 250 ms.
/// The delay doubles with each retry, to leave time for slow votes.
const FIRST_VOTES_AFTER: Duration = Duration::from_millis(50);

/// openraft's metrics change several times per commit, so under a stable leader they are read at
/// most this often. A new term or leader changes the vote, which ends the pause immediately. So
/// does a shutdown.
const METRICS_PAUSE: Duration = Duration::from_millis(10);

/// A period in which this server is the leader and may serve requests. It has applied the first
/// entry of its term, so it has everything that earlier leaders acknowledged, and a quorum is
/// responding. If the quorum is lost and then restored, a new serving term begins within the same
/// Raft term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServingTerm {
    leader: LeaderId,
    /// The number of earlier quorum losses, which makes each serving term unique.
    losses: u64,
}

impl ServingTerm {
    /// The Raft term.
    pub fn term(&self) -> u64 {
        self.leader.term
    }
}

/// This server's view of the current leader.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The leader's id and addresses. `None` on a leader that has lost its quorum: another server
    /// may lead by now.
    pub leader: Option<(u64, Member)>,
    /// Present while this server is the leader and may serve.
    pub serving: Option<ServingTerm>,
    /// The Raft term.
    pub term: u64,
    /// leader, follower, candidate, learner or stopped; empty until Raft has reported one.
    pub role: &'static str,
}

/// Why a proposed batch is not known to be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not proposed: the leader has lost contact with its quorum, or is transferring the
    /// leadership. The caller may propose the same commands again while the serving term lasts.
    #[error("not proposed: the leader cannot reach a quorum or is transferring leadership")]
    Paused,
    /// Not proposed: the given serving term has ended.
    #[error("not proposed: this server is not the leader")]
    NotLeader,
    /// Proposed, but the outcome is unknown: the batch may still be applied.
    #[error("proposed, but the outcome is unknown")]
    Unknown,
    /// This server's Raft has stopped.
    #[error("Raft has stopped on this server: {0}")]
    Stopped(String),
}

/// Why this server could not do a linearizable read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Another server is the leader, or there is no leader.
    #[error("this server is not the leader")]
    NotLeader,
    /// The leader could not reach a quorum.
    #[error("the leader cannot reach a quorum")]
    NoQuorum,
    /// This server's Raft has stopped.
    #[error("Raft has stopped on this server: {0}")]
    Stopped(String),
}

/// Raft on this server. Clones use the same instance.
#[derive(Clone)]
pub struct RaftHandle {
    raft: Raft,
    machine: Machine,
    leadership: watch::Receiver<Leadership>,
    fatal: watch::Receiver<Option<String>>,
    election_max: Duration,
    ranks: Arc<Ranks>,
    links: Arc<PeerLinks>,
    confirmations: Arc<Confirmations>,
    /// Current addresses of the members, see `addresses.rs`.
    addresses: watch::Sender<AddressBook>,
    /// Locked while this server checks whether the leader is gone, see `leader_check.rs`.
    leader_check: Arc<tokio::sync::Mutex<()>>,
}

impl RaftHandle {
    /// Starts Raft with the log and vote of the machine's store. `member` describes this server.
    /// The server serves nothing before a leader is elected, and starts no election before
    /// [`stand_for_election`](Self::stand_for_election).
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
        let acknowledged = Acknowledged::default();
        let network = NetworkFactory {
            links: links.clone(),
            machine: machine.clone(),
            append_limit: config.election_max.max(BULK_RESPONSE_LIMIT_MIN),
            heartbeats: heartbeats.clone(),
            ranks: ranks.clone(),
            addresses: addresses.subscribe(),
            acknowledged: acknowledged.clone(),
            confirmations: confirmations.clone(),
        };

        let raft =
            Raft::new(me, Arc::new(openraft_config), network, machine.log(), machine.clone()).await;
        let raft = raft.map_err(io::Error::other)?;

        let (leadership_tx, leadership) = watch::channel(Leadership::default());
        let (fatal_tx, fatal) = watch::channel(None);
        let quorum = QuorumContact::new(config.election_max);
        let check = StandingCheck {
            quorum,
            acknowledged,
            heartbeats,
            ranks: ranks.clone(),
            links: links.links.clone(),
        };
        tokio::spawn(follow(raft.clone(), addresses.subscribe(), check, leadership_tx, fatal_tx));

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
        })
    }

    /// Creates a new cluster with these members, each of which must have promised to join it (see
    /// `cluster/bootstrap`). Returns `false` and changes nothing if this server already has a vote
    /// or a log.
    pub async fn initialize(&self, members: BTreeMap<u64, Member>) -> io::Result<bool> {
        // Ask openraft's main loop, because right after startup its metrics do not yet show the
        // stored state. An error means that Raft has stopped.
        if self.raft.is_initialized().await.unwrap_or(true) {
            return Ok(false);
        }
        self.raft.initialize(members).await.map_err(io::Error::other)?;
        Ok(true)
    }

    /// Whether this server is the only member of its cluster.
    pub async fn is_alone(&self) -> bool {
        let me = self.me();
        // Ask openraft's main loop, because right after startup its metrics do not yet show the
        // stored state. An error means that Raft has stopped.
        let alone = self.raft.with_raft_state(move |state| {
            let mut members =
                state.membership_state.effective().membership().nodes().map(|(id, _)| *id);
            members.next() == Some(me) && members.next().is_none()
        });
        alone.await.unwrap_or(false)
    }

    /// Whether Raft's main loop responds within `limit`. Also true if a failure has stopped Raft,
    /// because the call then fails fast.
    pub async fn responds_within(&self, limit: Duration) -> bool {
        tokio::time::timeout(limit, self.raft.is_initialized()).await.is_ok()
    }

    /// Starts elections until there is a leader, or until the maximum election timeout has passed.
    /// Retries are needed because the members learn of a new cluster one by one, and do not respond
    /// to vote requests until then.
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

    /// Proposes a batch in the serving term `serving` and in no other, and waits until it is
    /// applied on this server.
    ///
    /// If the future is dropped, the batch may still be applied.
    pub async fn propose(&self, serving: ServingTerm, batch: Bytes) -> Result<(), ProposeError> {
        let (responder, outcome) = ProgressResponder::complete_only();
        let write =
            self.raft.write(EncodedBatch(batch)).with_leader(serving.leader).responder(responder);
        write.await.map_err(|fatal| ProposeError::Stopped(fatal.to_string()))?;

        match outcome.await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(ClientWriteError::ForwardToLeader(forward))) => Err(match forward.reason {
                ForwardReason::LeaseExpired | ForwardReason::LeadershipTransfer => {
                    ProposeError::Paused
                }
                ForwardReason::NotLeader => ProposeError::NotLeader,
            }),
            Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
        }
    }

    /// Watches which server leads.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Watches whether this server's Raft has stopped, and why.
    pub fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.fatal.clone()
    }

    /// The lock table on this server.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// This server's id.
    pub fn me(&self) -> u64 {
        *self.raft.node_id()
    }

    /// Log positions and members, for `status`.
    pub fn positions(&self) -> Positions {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let index = |id: &Option<LogId>| id.map_or(0, |id| id.index);
        let members = metrics.membership_config.membership();
        let matched = metrics.replication.as_ref();
        let book = self.addresses.borrow();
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
        let matched =
            now.replication.iter().flatten().map(|(_, matched)| matched.map_or(0, |id| id.index));
        now.last_log_index.unwrap_or(0).saturating_sub(matched.min().unwrap_or(0))
    }

    /// How suitable this server and its peers are as the leader.
    pub fn ranks(&self) -> &Ranks {
        &self.ranks
    }

    /// The maximum election timeout.
    pub(crate) fn election_max(&self) -> Duration {
        self.election_max
    }

    /// How long ago a leader last sent this server an append or a heartbeat. `None`: never since
    /// this server started.
    pub fn leader_silence(&self) -> Option<Duration> {
        self.ranks.leader_heard().map(|at| at.elapsed())
    }

    /// Whether this server leads, and no quorum has responded for so long that the other voters may
    /// have elected a new leader.
    pub fn is_quorum_overdue(&self) -> bool {
        let me = self.me();
        let metrics = self.raft.metrics();
        let now = metrics.borrow_watched();
        leads(me, &now)
            && quorum_silence(me, &now).is_some_and(|silence| silence > self.election_max)
    }

    /// Sets whether this server starts an election when it stops hearing from a leader.
    pub fn stand_for_election(&self, stands: bool) {
        self.raft.runtime_config().elect(stands);
    }

    /// The size in bytes of the current snapshot; 0 if there is none.
    pub fn snapshot_bytes(&self) -> u64 {
        let current = snapshot::current(self.machine.store()).ok().flatten();
        current.map_or(0, |current| current.snapshot.info.bytes)
    }

    /// Whether this server is low on disk space.
    pub(crate) fn disk_is_low(&self) -> bool {
        self.ranks.disk_is_low()
    }

    /// Stops Raft on this server. Everything that it acknowledged is on disk. Unary calls that
    /// still wait get an error.
    pub async fn shutdown(&self) {
        let _ = self.raft.shutdown().await;
        self.machine.stop();
    }
}

/// The progress of this server's log and lock table, as log indexes.
#[derive(Clone, Debug, Default)]
pub struct Positions {
    pub last_log: u64,
    pub committed: u64,
    pub applied: u64,
    pub snapshot: u64,
    pub purged: u64,
    pub members: Vec<MemberPosition>,
}

/// The replication progress of one member. `matched` is the last log index that the member is known
/// to have, and is set only on the leader. The addresses are the newest that this server knows.
#[derive(Clone, Debug)]
pub struct MemberPosition {
    pub id: u64,
    pub node: Member,
    pub voter: bool,
    pub matched: Option<u64>,
}

impl MemberPosition {
    /// `matched`, unless the member has acknowledged nothing to this leader.
    pub fn acknowledged(&self) -> Option<u64> {
        self.matched.filter(|index| *index > 0)
    }
}

/// Updates `check`, `leadership` and `fatal` from openraft's metrics, until Raft stops.
async fn follow(
    raft: Raft,
    mut addresses: watch::Receiver<AddressBook>,
    mut check: StandingCheck,
    leadership: watch::Sender<Leadership>,
    fatal: watch::Sender<Option<String>>,
) {
    let me = *raft.node_id();
    let mut metrics = raft.metrics();
    let mut vote = raft.watch_vote_progress();
    loop {
        let (changes_in, is_steady) = {
            let now = metrics.borrow_watched();
            let book = addresses.borrow_and_update();
            if let Err(reason) = &now.running_state {
                leadership.send_replace(Leadership { role: "stopped", ..Leadership::default() });
                fatal.send_replace(Some(reason.to_string()));
                return;
            }
            let leader = now.vote.leader_id;
            let serves = may_serve(me, &now, now.last_applied);

            // The standing matters even before this leader serves, because its first entry may
            // never be committed.
            let standing = check.update(me, &now, &book);
            let losses = check.quorum.losses();
            let serving =
                (serves && standing.may_serve()).then_some(ServingTerm { leader, losses });

            publish(&leadership, &now, &book, serving, !standing.may_serve());
            let follows = leadership.borrow().leader.as_ref().is_some_and(|(id, _)| *id != me);
            (standing.changes_in, serving.is_some() || follows)
        };

        let next_metrics = async {
            if is_steady {
                let _ = tokio::time::timeout(METRICS_PAUSE, vote.changed()).await;
            }
            metrics.changed().await
        };
        tokio::select! {
            biased;
            changed = next_metrics => if changed.is_err() { return },
            // The leader may have a new address.
            changed = addresses.changed() => if changed.is_err() { return },
            // openraft's metrics do not change while no follower responds, so a timer has to end
            // the serving term.
            () = tokio::time::sleep(changes_in.unwrap_or_default()), if changes_in.is_some() => {}
        }
    }
}

/// Updates `leadership`. This is called often, so it copies nothing unless something has changed.
fn publish(
    leadership: &watch::Sender<Leadership>,
    now: &RaftMetrics<Types>,
    book: &AddressBook,
    serving: Option<ServingTerm>,
    lost_quorum: bool,
) {
    let members = now.membership_config.membership();
    let known = if lost_quorum { None } else { now.current_leader };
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
            tracing::warn!(
                term,
                "this leader has lost its quorum: not serving until the quorum is restored"
            );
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

/// A leader serves only after it has applied the first entry of its own term: then nothing that an
/// earlier leader acknowledged is missing.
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
        // An acknowledged append proves the same as a heartbeat, so a busy leader sends
        // few heartbeats.
        heartbeat_min_interval: Some(ms(config.heartbeat)),
        // A server that could not win an election does not raise the term: after a partition or a
        // restart it first asks for pre-votes.
        enable_pre_vote: Some(true),
        // Elections are enabled once the server participates in its cluster, see
        // `node/placement.rs`.
        enable_elect: false,
        // Do not let a restarted leader resume its old term without an election. It no longer knows
        // the latest commit index, so it could serve stale reads.
        enable_leader_restore: Some(false),
        // A follower that lost entries it had acknowledged has a broken disk. Do not treat it as a
        // slow follower.
        allow_log_reversion: Some(false),
        // Disable openraft's CheckQuorum, which would force an election after any stall of one
        // election timeout. `heartbeat.rs` implements a version that tolerates longer stalls.
        quorum_loss_probe_interval: None,
        // This limits only the number of entries per append. `limited_get_log_entries` in `log.rs`
        // limits their size to 2 MiB.
        max_payload_entries: 256,
        // `compaction` asks for snapshots and purges, by bytes of log rather than by entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: u64::MAX,
        // Effectively no timeout, because our snapshot transfer has one for each chunk, see
        // `snapshot::CHUNK_IDLE_LIMIT`.
        install_snapshot_timeout: ms(Duration::from_hours(24)),
        backoff: Some("50ms 100ms 200ms ..1s".to_owned()),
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
