//! Leadership transfer (Raft thesis 3.10): which voter takes over, and when it is ready.
//!
//! Once a transfer is triggered, the leader proposes nothing more in its term. If the target does
//! not take over, the cluster is unavailable until the next election, in which the old leader may
//! campaign too. Before the trigger, the target must therefore be connected and caught up, and have
//! a working disk with enough space.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::async_runtime::{Instant as _, WatchReceiver};
use raftlock_proto::majority;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::RaftHandle;
use crate::peers::links::Lane;
use crate::raft::leadership::rank::LeaderRank;
use crate::raft::replication::addresses::newest;

/// How long a stopping leader waits for a voter whose connection is closed. The voter may be gone,
/// or may have just restarted.
const RECONNECT_LIMIT: Duration = Duration::from_secs(1);

/// How often a stopping leader checks its connections.
const CHECK_CONNECTIONS_EVERY: Duration = Duration::from_millis(50);

/// A voter that could take over as the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferTarget {
    pub id: u64,
    pub rank: LeaderRank,
    /// The time since the voter last responded.
    pub silence: Duration,
    /// The last log index that the voter is known to have.
    pub matched: Option<u64>,
    /// Whether the control connection to the voter is open. openraft sends the transfer request
    /// only once, on that connection. Appends use a different connection, so a restarted voter can
    /// catch up while its control connection is still down.
    pub is_connected: bool,
}

/// Whether leadership can be transferred now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferReadiness {
    /// This voter has the whole log.
    Ready(u64),
    /// This voter has the whole log, but one with a better rank may be about to catch up.
    SecondBest(u64),
    /// At least one voter is alive, but none is connected and has the whole log yet.
    Behind,
    /// No other voter is alive.
    Nobody,
}

impl RaftHandle {
    /// Transfers leadership to another live voter (`to`, if given). Waits up to `limit` for that
    /// voter to have the whole log, and then up to `limit` for the new leader. The caller must have
    /// stopped proposing. Does nothing if this server is not the leader or is the only voter.
    pub async fn hand_over(&self, to: Option<u64>, limit: Duration) {
        let search =
            self.target(|| self.eligible_voters(to), to.is_some(), Instant::now() + limit / 2);
        self.transfer(search, limit).await;
    }

    /// Like [`Self::hand_over`] to any voter, but waits at most [`RECONNECT_LIMIT`] for voters
    /// whose connection is closed. When several servers stop in turn, those voters do not return.
    pub async fn hand_over_before_stop(&self, limit: Duration) {
        let best_until = Instant::now() + limit / 2;
        let reconnect_until = best_until.min(Instant::now() + RECONNECT_LIMIT);
        let connected_voters = || {
            let mut voters = self.eligible_voters(None);
            voters.retain(|id| self.is_connected_to(*id));
            voters
        };

        let search = async {
            let among_all = self.target(|| self.eligible_voters(None), false, best_until);
            match timeout_at(reconnect_until, among_all).await {
                Ok(target) => target,
                Err(_) => self.target(connected_voters, false, best_until).await,
            }
        };
        self.transfer(search, limit).await;
    }

    /// Resolves once this server has been disconnected from a quorum for [`RECONNECT_LIMIT`].
    pub async fn quorum_disconnected(&self) {
        let mut deadline = Instant::now() + RECONNECT_LIMIT;
        while Instant::now() < deadline {
            let voters = self.membership().voters;
            let connected =
                voters.iter().filter(|id| **id == self.me() || self.is_connected_to(**id));
            if connected.count() >= majority(voters.len()) {
                deadline = Instant::now() + RECONNECT_LIMIT;
            }
            sleep(CHECK_CONNECTIONS_EVERY).await;
        }
    }

    /// Transfers leadership to the voter that `search` returns.
    async fn transfer(&self, search: impl Future<Output = Option<u64>>, limit: Duration) {
        let me = self.me();
        let mut leadership = self.leadership();
        let is_alone = self.membership().voters.iter().all(|voter| *voter == me);
        if is_alone || leadership.borrow().serving.is_none() {
            return;
        }

        let Ok(Some(target)) = timeout(limit, search).await else {
            tracing::warn!(
                "cannot transfer leadership: every other voter is unreachable, lagging, stalled or low on disk space"
            );
            return;
        };
        if self.raft.trigger().transfer_leader(target).await.is_err() {
            return;
        }

        let moved =
            leadership.wait_for(|now| now.leader.as_ref().is_some_and(|(leader, _)| *leader != me));
        // The election's four fsyncs may each queue behind another write, and `limit` allows for
        // only three.
        let limit = limit + 5 * self.ranks.disk().fsync;
        let _ = timeout(limit, moved).await;
    }

    /// Waits until a live voter among `eligible` has the whole log. Until `best_until`, keeps
    /// waiting if a voter with a better [`LeaderRank`] may still catch up. Returns `None` if no
    /// voter is eligible or, unless one was named, none is alive.
    async fn target(
        &self,
        eligible: impl Fn() -> BTreeSet<u64>,
        is_named: bool,
        best_until: Instant,
    ) -> Option<u64> {
        let mut metrics = self.raft.metrics();
        loop {
            let last_log = metrics.borrow_watched().last_log_index.unwrap_or(0);
            let candidates = self.without_stopping(eligible());
            let mut targets = self.transfer_targets();
            targets.retain(|target| candidates.contains(&target.id));

            match transfer_readiness(&targets, candidates.len(), last_log) {
                TransferReadiness::Ready(target) => return Some(target),
                TransferReadiness::SecondBest(target) => {
                    match timeout_at(best_until, metrics.changed()).await {
                        Ok(changed) => changed.ok()?,
                        Err(_) => return Some(target),
                    }
                }
                TransferReadiness::Behind => metrics.changed().await.ok()?,
                // The named voter may have just restarted, and this leader may not have redialed
                // it yet.
                TransferReadiness::Nobody if is_named && !candidates.is_empty() => {
                    metrics.changed().await.ok()?
                }
                TransferReadiness::Nobody => return None,
            }
        }
    }

    /// The other voters that may take over (only `to`, if given), whether or not they are alive.
    fn eligible_voters(&self, to: Option<u64>) -> BTreeSet<u64> {
        let mut voters = self.membership().voters;
        voters.retain(|id| {
            *id != self.me() && to.is_none_or(|to| to == *id) && !self.ranks.is_unfit(*id)
        });
        voters
    }

    /// Removes the stopping voters, which may exit before the transfer request arrives. But if all
    /// are stopping, one should still take over, so that their clients can release their locks.
    fn without_stopping(&self, mut voters: BTreeSet<u64>) -> BTreeSet<u64> {
        if voters.iter().any(|id| !self.ranks.is_stopping(*id)) {
            voters.retain(|id| !self.ranks.is_stopping(*id));
        }
        voters
    }

    /// Whether the control connection to a member is open.
    fn is_connected_to(&self, id: u64) -> bool {
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let Some(listed) = membership.membership().get_node(&id) else { return false };
        self.links
            .is_connected(Lane::Control, &newest(&self.addresses.borrow(), id, listed).peer_address)
    }

    /// Opens a replication connection to `address` in the background. Returns whether the
    /// connection is already open.
    pub fn prepare_replication(&self, address: &str) -> bool {
        self.links.dial_ahead(Lane::Replication, address);
        self.links.is_connected(Lane::Replication, address)
    }

    /// The other voters that respond to this leader. Empty on a follower.
    pub fn transfer_targets(&self) -> Vec<TransferTarget> {
        let now = self.raft.metrics().borrow_watched().clone();
        let voters = now.membership_config.membership().voter_ids().filter(|id| *id != self.me());
        let targets = voters.filter_map(|id| {
            let silence = now.heartbeat.as_ref()?.get(&id)?.as_ref()?.elapsed();
            let matched =
                now.replication.as_ref()?.get(&id).and_then(Option::as_ref).map(|at| at.index);
            let is_connected = self.is_connected_to(id);
            Some(TransferTarget {
                id,
                rank: self.ranks.of_peer(id),
                silence,
                matched,
                is_connected,
            })
        });

        // The limit must be generous. `silence` counts from when the last acknowledged heartbeat
        // was sent, so even for a healthy voter it grows to two round trips before the next
        // acknowledgement arrives.
        targets.filter(|target| target.silence <= self.election_max).collect()
    }
}

/// Selects the successor. `candidates` is the number of eligible voters, and `targets` are those
/// known to be alive.
fn transfer_readiness(
    targets: &[TransferTarget],
    candidates: usize,
    last_log: u64,
) -> TransferReadiness {
    let ready =
        targets.iter().filter(|target| target.is_connected && target.matched == Some(last_log));
    let Some(ready) = ready.min_by_key(|target| (target.rank, target.silence)) else {
        return if targets.is_empty() {
            TransferReadiness::Nobody
        } else {
            TransferReadiness::Behind
        };
    };

    let has_last_resort = targets
        .iter()
        .any(|target| matches!(target.rank, LeaderRank::LastResort | LeaderRank::Corrupt));
    // A voter with a better rank may be missing from `targets`: right after an election, it may not
    // have responded yet.
    let may_be_unheard = targets.len() < candidates && ready.rank > LeaderRank::Normal;
    let is_outranked = targets.iter().any(|target| target.rank < ready.rank);
    match has_last_resort && (may_be_unheard || is_outranked) {
        true => TransferReadiness::SecondBest(ready.id),
        false => TransferReadiness::Ready(ready.id),
    }
}

#[cfg(test)]
mod tests {
    use super::TransferReadiness::{Behind, Nobody, Ready, SecondBest};
    use super::*;

    fn target(id: u64, silence_ms: u64, matched: u64) -> TransferTarget {
        let silence = Duration::from_millis(silence_ms);
        TransferTarget {
            id,
            rank: LeaderRank::Normal,
            silence,
            matched: Some(matched),
            is_connected: true,
        }
    }

    fn readiness(targets: &[TransferTarget]) -> TransferReadiness {
        transfer_readiness(targets, targets.len(), 90)
    }

    #[test]
    fn leadership_goes_only_to_a_voter_with_the_whole_log() {
        let (behind, ready, quicker) = (target(3, 20, 89), target(4, 50, 90), target(5, 10, 90));
        assert_eq!(readiness(&[]), Nobody);
        assert_eq!(readiness(&[behind]), Behind);
        assert_eq!(readiness(&[behind, ready]), Ready(4));
        assert_eq!(readiness(&[ready, quicker]), Ready(5));
    }

    #[test]
    fn leadership_goes_only_to_a_connected_voter() {
        let restarted = TransferTarget { is_connected: false, ..target(3, 10, 90) };
        assert_eq!(readiness(&[restarted]), Behind);
        assert_eq!(readiness(&[restarted, target(4, 50, 90)]), Ready(4));
    }

    #[test]
    fn the_best_rank_is_preferred() {
        let (behind, ready) = (target(3, 20, 89), target(4, 50, 90));
        let far = TransferTarget { rank: LeaderRank::LastResort, ..target(5, 10, 90) };
        let low = TransferTarget { rank: LeaderRank::LowDisk, ..target(6, 5, 90) };
        assert_eq!(readiness(&[low, far, ready]), Ready(4));
        assert_eq!(readiness(&[low, far]), Ready(5));
        assert_eq!(
            readiness(&[low]),
            Ready(6),
            "a voter without a current report is still accepted"
        );
        assert_eq!(readiness(&[far, behind]), SecondBest(5));
        assert_eq!(
            transfer_readiness(&[far], 2, 90),
            SecondBest(5),
            "one voter has not responded yet"
        );
        assert_eq!(transfer_readiness(&[far, ready], 4, 90), Ready(4));
        assert_eq!(readiness(&[low, TransferTarget { matched: Some(89), ..far }]), SecondBest(6));
    }
}
