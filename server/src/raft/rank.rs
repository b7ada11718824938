//! Leader ranks: how suitable each server is as the leader. Followers report their rank in responses to appends and heartbeats.
//!
//! This module only stores the ranks. `node/disk_space.rs` measures the free space, and `node/placement.rs` acts on the ranks.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use raftlock_proto::peer::AppendReply;
use tokio::time::Instant;

use crate::store::Space;
use crate::system::mutex::lock;

/// How long a peer's report is valid: a new one comes with each response to a heartbeat.
const PEER_REPORT_VALID: Duration = Duration::from_secs(2);

/// How suitable a server is as the leader, best first. Ranks affect only who is elected, never safety.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaderRank {
    Normal,
    /// Started with `--last-resort-leader`.
    LastResort,
    /// Low on disk space, which takes precedence over `LastResort`. As the leader, such a server grants no new locks.
    LowDisk,
}

impl LeaderRank {
    fn of(last_resort: bool, disk_low: bool) -> LeaderRank {
        match (last_resort, disk_low) {
            (_, true) => LeaderRank::LowDisk,
            (true, false) => LeaderRank::LastResort,
            (false, false) => LeaderRank::Normal,
        }
    }
}

/// What a follower reports about itself. Older releases report only whether the disk is low, so they never rank as `LastResort`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RankReport {
    pub rank: LeaderRank,
    /// The follower is stopping or cannot reach a quorum.
    pub cannot_lead: bool,
    /// The follower cannot connect to the leader to forward requests.
    pub cannot_forward: bool,
}

/// This server's rank, and the latest reports of its peers.
#[derive(Debug, Default)]
pub struct Ranks {
    last_resort: bool,
    disk_low: AtomicBool,
    free_bytes: AtomicU64,
    stopping: AtomicBool,
    lacks_quorum: AtomicBool,
    cannot_forward: AtomicBool,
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
        LeaderRank::of(self.last_resort, self.disk_is_low())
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

    /// Records that a leader's append or heartbeat arrived.
    pub fn note_leader_contact(&self) {
        *lock(&self.leader_heard) = Some(Instant::now());
    }

    /// When a leader's append or heartbeat last arrived. openraft keeps reporting a leader that has failed.
    pub fn leader_heard(&self) -> Option<Instant> {
        *lock(&self.leader_heard)
    }

    /// Returns this server's [`RankReport`] in its wire format: an append response whose other fields are unset.
    pub fn report(&self) -> AppendReply {
        AppendReply {
            disk_low: self.disk_is_low(),
            last_resort: self.last_resort,
            cannot_lead: self.stopping.load(Ordering::Relaxed) || self.lacks_quorum.load(Ordering::Relaxed),
            cannot_forward: self.cannot_forward(),
            ..AppendReply::default()
        }
    }

    /// Records the report in a peer's response.
    pub fn note_peer(&self, peer: u64, reply: &AppendReply) {
        let rank = LeaderRank::of(reply.last_resort, reply.disk_low);
        let report =
            RankReport { rank, cannot_lead: reply.cannot_lead, cannot_forward: reply.cannot_forward };
        lock(&self.peers).insert(peer, (report, Instant::now()));
    }

    /// A peer's report, unless it is stale.
    pub fn peer(&self, peer: u64) -> Option<RankReport> {
        let (report, at) = *lock(&self.peers).get(&peer)?;
        (at.elapsed() < PEER_REPORT_VALID).then_some(report)
    }

    /// Whether a peer's current report says that its disk is low. Such a peer rejects a leadership transfer.
    pub fn reports_low_disk(&self, peer: u64) -> bool {
        self.peer(peer).is_some_and(|report| report.rank == LeaderRank::LowDisk)
    }

    /// A peer's rank. A peer without a current report gets the worst rank, `LowDisk`.
    pub fn of_peer(&self, peer: u64) -> LeaderRank {
        self.peer(peer).map_or(LeaderRank::LowDisk, |report| report.rank)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_peer_has_the_rank_of_its_current_report() {
        let (leader, peer) = (Ranks::default(), Ranks::new(true));
        assert_eq!(leader.of_peer(1), LeaderRank::LowDisk, "no report yet");
        leader.note_peer(1, &peer.report());
        assert_eq!(leader.of_peer(1), LeaderRank::LastResort);
        peer.note_own_disk(Space { free_bytes: 0, total_bytes: 1 }, true);
        leader.note_peer(1, &peer.report());
        assert_eq!(leader.of_peer(1), LeaderRank::LowDisk, "low disk takes precedence");

        leader.note_peer(2, &AppendReply::default());
        assert_eq!(
            leader.peer(2),
            Some(RankReport { rank: LeaderRank::Normal, cannot_lead: false, cannot_forward: false }),
            "an old peer"
        );
        tokio::time::advance(PEER_REPORT_VALID).await;
        assert_eq!((leader.peer(2), leader.of_peer(2)), (None, LeaderRank::LowDisk));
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
