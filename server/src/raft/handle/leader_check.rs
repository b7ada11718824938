//! Detects that the leader's process is gone, so that the followers elect a new leader immediately,
//! not after an election timeout.
//!
//! A follower normally neither campaigns nor votes for a while after hearing from the leader (the
//! leader's lease). But when a process dies, the kernel closes its connections and refuses new ones
//! on its port. So when the leader's append stream closes, a follower probes the leader's port. If
//! the connection is refused, the follower drops the lease and starts an election with pre-vote. A
//! follower that has just restarted may have no append stream to watch, so denying a pre-vote
//! triggers a probe too.
//!
//! This is only a hint; safety does not depend on it. A pre-vote still needs a quorum of servers
//! that have lost the leader, and reads use ReadIndex, never a lease. A false alarm therefore costs
//! at most one election. If the host is down or the network drops packets, no connection is
//! refused, and the normal election timeout applies.

use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use tokio::time::Instant;

use super::{Leadership, RaftHandle};
use crate::peers::links::PeerLinks;
use crate::raft::leadership::rank::LeaderRank;
use crate::raft::types::Vote;

/// The delays, in milliseconds, before each probe of the leader's port. One probe is not enough,
/// because a dying process may close its streams slightly before its port. Probing for longer is
/// pointless, because a restarted process accepts connections again.
const PORT_CHECK_DELAYS_MS: [u64; 6] = [0, 5, 10, 20, 40, 80];

/// The time limit for all port probes together. A probe that gets no response does not show whether
/// the process is alive.
const PORT_CHECK_LIMIT: Duration = Duration::from_secs(1);

/// Voters take turns starting an election, in ID order, to avoid a split vote. This is the length
/// of a turn on a fast network with fast disks.
const ELECTION_STAGGER: Duration = Duration::from_millis(40);

/// The number of round trips, each with an fsync, from a pre-vote until the other voters know the
/// new leader. A turn lasts that long plus [`ELECTION_STAGGER`], so that the next voter does not
/// disrupt an election in progress.
const STEPS_PER_ELECTION: u32 = 3;

/// The maximum number of elections that a voter starts. An election can fail because the other
/// voters noticed the loss later, this voter lacks log entries, or the vote was split.
///
/// Each voter waits a different time before it retries: the first in ID order two turns, the second
/// three, and so on. The waits double with each retry, so their difference eventually exceeds the
/// duration of an election, even with slow disks.
const TRIES: u32 = 5;

/// How long the voters keep watching a new leader. A concurrent candidate's vote request can still
/// depose that leader, even if the candidate then loses. The voters then resume their turns, rather
/// than stay leaderless until the election timeout.
const STABLE_AFTER: Duration = Duration::from_millis(500);

impl RaftHandle {
    /// Call this when `leader` has closed an append stream. Returns within a few seconds: when a
    /// new leader is stable, when the old leader turns out to be alive, or after giving up and
    /// leaving the election to the normal timeout.
    pub async fn on_append_stream_closed(&self, leader: u64, links: &PeerLinks) {
        let is_known =
            self.leadership().borrow().leader.as_ref().is_some_and(|(known, _)| *known == leader);
        if is_known {
            self.on_leader_suspected(links).await;
        }
    }

    /// Call this when another server appears to have lost the leader. Returns like
    /// [`RaftHandle::on_append_stream_closed`].
    pub async fn on_leader_suspected(&self, links: &PeerLinks) {
        // Run one check at a time. Each of the leader's streams can trigger a check, and so can
        // each follower's vote request.
        let Ok(mut checking) = self.leader_check.try_lock() else { return };

        let mut leadership = self.leadership();
        let Leadership { leader: Some((leader, member)), term, .. } =
            leadership.borrow_and_update().clone()
        else {
            return;
        };
        if leader == self.me() {
            return;
        }
        let Some(round_trip) = time_to_refusal(&member.peer_address, links).await else { return };

        // Drop the leader's lease. openraft does that whenever it is told of a leadership transfer,
        // so fake a transfer from the old leader to itself.
        let vote = Vote::new_committed(term, leader);
        let transfer = TransferLeaderRequest::new(vote, leader, None);
        if self.raft.handle_transfer_leader(transfer).await.is_err() {
            return; // Raft has stopped
        }

        tracing::info!(leader = member.name, "the leader's process is gone");
        if let Some(witness) = self.machine().witness() {
            witness.leader_gone();
        }

        let voters = self.membership().voters;
        let Some(position) =
            voters.iter().filter(|id| **id != leader).position(|id| *id == self.me())
        else {
            return;
        };
        let has_new_leader = |now: &Leadership| {
            now.leader.as_ref().is_some_and(|(id, _)| (*id, now.term) != (leader, term))
        };

        // A server of a worse rank takes its turn after all the others, or not at all.
        let skipped = if self.ranks.own() > LeaderRank::Normal { voters.len() - 1 } else { 0 };
        let turn_number = u32::try_from(position + skipped).unwrap_or(u32::MAX).saturating_add(1);
        let fsync = self.machine().store().fsync_times().mean();
        let turn = ELECTION_STAGGER + (round_trip + fsync) * STEPS_PER_ELECTION;
        let mut wait = ELECTION_STAGGER / 2 + turn.saturating_mul(turn_number - 1);

        for tried in 0..TRIES {
            if tokio::time::timeout(wait, leadership.wait_for(has_new_leader)).await.is_ok() {
                // Release the mutex, so that another call can check the new leader if it dies too.
                drop(checking);
                let lost = leadership.wait_for(|now| now.leader.is_none());
                if tokio::time::timeout(STABLE_AFTER, lost).await.is_err() {
                    return;
                }

                let Ok(again) = self.leader_check.try_lock() else { return };
                checking = again;
            } else if self.ranks.own() >= LeaderRank::LowDisk
                || self.raft.trigger().elect(true).await.is_err()
            {
                return;
            }
            wait = turn.saturating_mul(turn_number.saturating_add(1)).saturating_mul(1 << tried);
        }
    }
}

/// How long `address` took to refuse a connection, which is one round trip. `None` if it refuses
/// none within the time limit.
async fn time_to_refusal(address: &str, links: &PeerLinks) -> Option<Duration> {
    let asked = async {
        for wait in PORT_CHECK_DELAYS_MS {
            tokio::time::sleep(Duration::from_millis(wait)).await;
            let dialed = Instant::now();
            if links.is_refused(address).await {
                return Some(dialed.elapsed());
            }
        }
        None
    };
    tokio::time::timeout(PORT_CHECK_LIMIT, asked).await.ok().flatten()
}
