//! Leader ranks: how suitable each server is as the leader. Followers report their rank in
//! responses to appends and heartbeats.
//!
//! This module only stores the ranks. `node/disk_space.rs` and `node/disk_health.rs` watch the
//! disk, and `node/placement.rs` acts on the ranks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use raftlock_proto::peer::{AppendReply, DiskState};
use tokio::time::Instant;

use crate::store::Space;
use crate::system::mutex::lock;

/// How long a peer's report is valid: a new one comes with each response to a heartbeat.
const PEER_REPORT_VALID: Duration = Duration::from_secs(2);

/// How long a server that failed to replicate as the leader keeps the worst rank. Only another term
/// as the leader could show that the cause is gone.
const STALLED_FOR: Duration = Duration::from_secs(60);

/// A server counts as starved after this many consecutive seconds, so that one pause causes no
/// transfer and no warning.
const STARVED_SECONDS: u32 = 3;

/// After a starved leader has transferred leadership, how long it waits before doing so again, and
/// reports itself as a poor successor. It is long, because the load may starve whichever server
/// leads, and each transfer interrupts the service.
pub const WAS_STARVED_FOR: Duration = Duration::from_mins(10);

/// How suitable a server is as the leader, best first. Ranks affect only who is elected,
/// never safety.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaderRank {
    Normal,
    /// Started with `--last-resort-leader`.
    LastResort,
    /// Has corrupt data, so it may be unable to bring a follower up to date.
    Corrupt,
    /// Low on disk space. As the leader, such a server grants no new locks.
    LowDisk,
    /// Its disk hangs, or it has recently failed to replicate as the leader.
    Stalled,
}

impl LeaderRank {
    fn of(report: &AppendReply) -> LeaderRank {
        match report {
            AppendReply { stalled: true, .. } => LeaderRank::Stalled,
            AppendReply { disk_low: true, .. } => LeaderRank::LowDisk,
            AppendReply { corrupt: true, .. } => LeaderRank::Corrupt,
            AppendReply { last_resort: true, .. } => LeaderRank::LastResort,
            _ => LeaderRank::Normal,
        }
    }
}

/// The health of this server's disk.
#[derive(Clone, Debug, Default)]
pub struct DiskHealth {
    /// Describes the corrupt data that the store has found.
    pub corruption: Option<String>,
    /// When the probe that is still waiting for the disk began.
    pub probe_began: Option<Instant>,
    pub is_stalled: bool,
    pub deleted_file: Option<String>,
    /// The disk is too slow for the election timeouts.
    pub is_slow: bool,
    /// The shorter of the last two fsync times, so that a single stall does not count. Capped at
    /// the limit for a slow disk.
    pub fsync: Duration,
}

impl DiskHealth {
    /// The worst of the disk's problems.
    pub fn state(&self) -> DiskState {
        match self {
            DiskHealth { is_stalled: true, .. } => DiskState::Stalled,
            DiskHealth { corruption: Some(_), .. } => DiskState::Corrupt,
            DiskHealth { deleted_file: Some(_), .. } => DiskState::Deleted,
            DiskHealth { is_slow: true, .. } => DiskState::Slow,
            _ => DiskState::Ok,
        }
    }
}

/// What a follower reports about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RankReport {
    pub rank: LeaderRank,
    /// The follower is stopping or cannot reach a quorum.
    pub cannot_lead: bool,
    /// The follower cannot connect to the leader to forward requests.
    pub cannot_forward: bool,
    /// The follower is shutting down or leaving the cluster. `cannot_lead` does not show this,
    /// because a healthy server also reports `cannot_lead` for about a second after it starts.
    pub is_stopping: bool,
    /// The follower is kept off the CPU.
    pub is_starved: bool,
    /// The follower has recently given up leadership because it was starved.
    pub was_starved: bool,
}

/// This server's rank, and the latest reports of its peers.
#[derive(Debug, Default)]
pub struct Ranks {
    last_resort: bool,
    disk_low: AtomicBool,
    free_bytes: AtomicU64,
    disk: Mutex<DiskHealth>,
    /// When this server was last a leader that could not replicate.
    stalled_at: Mutex<Option<Instant>>,
    stopping: AtomicBool,
    lacks_quorum: AtomicBool,
    cannot_forward: AtomicBool,
    /// For how many consecutive seconds this server has been kept off the CPU.
    starved_seconds: AtomicU32,
    /// When this server last gave up leadership because it was starved.
    left_starved_at: Mutex<Option<Instant>>,
    /// When a leader last sent an append or a heartbeat.
    leader_heard: Mutex<Option<Instant>>,
    /// The latest report of each member that has ever responded to this leader, by server ID.
    peers: Mutex<BTreeMap<u64, (RankReport, Instant)>>,
}

impl Ranks {
    pub fn new(last_resort: bool) -> Ranks {
        Ranks { last_resort, ..Ranks::default() }
    }

    /// This server's rank.
    pub fn own(&self) -> LeaderRank {
        LeaderRank::of(&self.report())
    }

    /// The health of this server's disk, to read or update.
    pub fn disk(&self) -> MutexGuard<'_, DiskHealth> {
        lock(&self.disk)
    }

    /// Records whether this server, which is the leader, has failed to replicate.
    pub fn note_replication(&self, is_stalled: bool) {
        *lock(&self.stalled_at) = is_stalled.then(Instant::now);
    }

    /// Whether this server was started with `--last-resort-leader`.
    pub fn is_last_resort(&self) -> bool {
        self.last_resort
    }

    /// Whether this server is low on disk space.
    pub fn disk_is_low(&self) -> bool {
        self.disk_low.load(Ordering::Relaxed)
    }

    /// The free disk space at the last measurement.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Records the measured space, and whether that is low.
    pub fn note_own_disk(&self, space: Space, low: bool) {
        self.free_bytes.store(space.free_bytes, Ordering::Relaxed);
        self.disk_low.store(low, Ordering::Relaxed);
    }

    /// Records that this server is shutting down or leaving the cluster.
    pub fn note_stopping(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// Records whether a quorum responds to this server's pings.
    pub fn note_quorum(&self, is_reachable: bool) {
        self.lacks_quorum.store(!is_reachable, Ordering::Relaxed);
    }

    /// Records whether the latest dial to the current leader has failed.
    pub fn note_cannot_forward(&self, has_failed: bool) {
        self.cannot_forward.store(has_failed, Ordering::Relaxed);
    }

    /// Whether this server cannot connect to the leader to forward requests.
    pub fn cannot_forward(&self) -> bool {
        self.cannot_forward.load(Ordering::Relaxed)
    }

    /// Records whether this server was kept off the CPU in the last second.
    pub fn note_starved(&self, is_starved: bool) {
        let before = self.starved_seconds.load(Ordering::Relaxed);
        let seconds = if is_starved { before.saturating_add(1) } else { 0 };
        self.starved_seconds.store(seconds, Ordering::Relaxed);
    }

    /// Whether this server has been kept off the CPU for several seconds.
    pub fn is_starved(&self) -> bool {
        self.starved_seconds.load(Ordering::Relaxed) >= STARVED_SECONDS
    }

    /// Records that this server has given up leadership because it was starved.
    pub fn note_left_starved(&self) {
        *lock(&self.left_starved_at) = Some(Instant::now());
    }

    /// Whether starvation made this server give up leadership within [`WAS_STARVED_FOR`].
    pub fn was_starved(&self) -> bool {
        lock(&self.left_starved_at).is_some_and(|at| at.elapsed() < WAS_STARVED_FOR)
    }

    /// Records that a leader's append or heartbeat arrived.
    pub fn note_leader_contact(&self) {
        *lock(&self.leader_heard) = Some(Instant::now());
    }

    /// When a leader's append or heartbeat last arrived. openraft keeps reporting a leader that
    /// has failed.
    pub fn leader_heard(&self) -> Option<Instant> {
        *lock(&self.leader_heard)
    }

    /// Returns this server's [`RankReport`] in its wire format: an append response whose other
    /// fields are unset.
    pub fn report(&self) -> AppendReply {
        let disk = self.disk().state();
        let stalled = disk == DiskState::Stalled
            || lock(&self.stalled_at).is_some_and(|at| at.elapsed() < STALLED_FOR);
        let corrupt = disk == DiskState::Corrupt;
        let stopping = self.stopping.load(Ordering::Relaxed);

        AppendReply {
            disk_low: self.disk_is_low(),
            corrupt,
            stalled,
            last_resort: self.last_resort,
            stopping,
            cannot_lead: stopping || self.lacks_quorum.load(Ordering::Relaxed),
            cannot_forward: self.cannot_forward(),
            starved: self.starved_seconds.load(Ordering::Relaxed) > 0,
            was_starved: self.was_starved(),
            ..AppendReply::default()
        }
    }

    /// Records the report in a peer's response.
    pub fn note_peer(&self, peer: u64, reply: &AppendReply) {
        let rank = LeaderRank::of(reply);
        let report = RankReport {
            rank,
            cannot_lead: reply.cannot_lead,
            cannot_forward: reply.cannot_forward,
            is_stopping: reply.stopping,
            is_starved: reply.starved,
            was_starved: reply.was_starved,
        };
        lock(&self.peers).insert(peer, (report, Instant::now()));
    }

    /// A peer's report, unless it is stale.
    pub fn peer(&self, peer: u64) -> Option<RankReport> {
        let (report, at) = *lock(&self.peers).get(&peer)?;
        (at.elapsed() < PEER_REPORT_VALID).then_some(report)
    }

    /// Whether a peer's current report rules out a leadership transfer to that peer.
    pub fn is_unfit(&self, peer: u64) -> bool {
        self.peer(peer).is_some_and(|report| report.rank >= LeaderRank::LowDisk)
    }

    /// Whether a peer's last report says that it is shutting down or leaving the cluster. The
    /// report's age does not matter, because a peer that has exited sends no more reports.
    pub fn is_stopping(&self, peer: u64) -> bool {
        lock(&self.peers).get(&peer).is_some_and(|(report, _)| report.is_stopping)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_peer_has_the_rank_of_its_current_report() {
        let (leader, peer) = (Ranks::default(), Ranks::new(true));
        let rank = || leader.peer(1).map(|report| report.rank);
        assert_eq!(rank(), None, "no report yet");
        leader.note_peer(1, &peer.report());
        assert_eq!(rank(), Some(LeaderRank::LastResort));
        peer.note_own_disk(Space { free_bytes: 0, total_bytes: 1 }, true);
        leader.note_peer(1, &peer.report());
        assert_eq!(rank(), Some(LeaderRank::LowDisk), "low disk takes precedence");

        leader.note_peer(2, &AppendReply::default());
        assert_eq!(
            leader.peer(2),
            Some(RankReport {
                rank: LeaderRank::Normal,
                cannot_lead: false,
                cannot_forward: false,
                is_stopping: false,
                is_starved: false,
                was_starved: false
            }),
            "nothing is wrong"
        );
        tokio::time::advance(PEER_REPORT_VALID).await;
        assert_eq!(leader.peer(2), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_or_corrupt_server_reports_its_rank() {
        let ranks = Ranks::default();
        let reported = || LeaderRank::of(&ranks.report());
        ranks.note_replication(true);
        assert_eq!((ranks.own(), reported()), (LeaderRank::Stalled, LeaderRank::Stalled));
        tokio::time::advance(STALLED_FOR).await;
        assert_eq!(ranks.own(), LeaderRank::Normal);
        ranks.disk().corruption = Some(String::new());
        assert_eq!((ranks.own(), reported()), (LeaderRank::Corrupt, LeaderRank::Corrupt));
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_counts_as_stopping_until_it_reports_otherwise() {
        let (leader, peer) = (Ranks::default(), Ranks::default());
        peer.note_stopping();
        leader.note_peer(1, &peer.report());
        tokio::time::advance(PEER_REPORT_VALID).await;
        assert!(leader.is_stopping(1));

        let restarted = Ranks::default();
        leader.note_peer(1, &restarted.report());
        assert!(!leader.is_stopping(1));
    }

    #[test]
    fn a_server_cannot_lead_without_a_quorum_or_while_stopping() {
        let ranks = Ranks::default();
        ranks.note_quorum(false);
        assert!(ranks.report().cannot_lead);
        ranks.note_quorum(true);
        assert!(!ranks.report().cannot_lead);
        ranks.note_stopping();
        assert!(ranks.report().cannot_lead);
    }
}
