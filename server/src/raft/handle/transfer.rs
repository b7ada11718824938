//! Leadership transfer (Raft thesis 3.10): waits until the successor is ready, and hands over.
//! `leadership/successor.rs` decides which voter is the best successor.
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
use crate::raft::Leadership;
use crate::raft::leadership::successor::{Candidate, best_first};
use crate::raft::replication::addresses::newest;

/// How long a stopping leader waits for a voter whose connection is closed. The voter may be gone,
/// or may have just restarted.
const RECONNECT_LIMIT: Duration = Duration::from_secs(1);

/// How often a stopping leader checks its connections.
const CHECK_CONNECTIONS_EVERY: Duration = Duration::from_millis(50);

/// For a starved leader, a voter counts as alive for this many election timeouts. That is as long as
/// the leader keeps serving without a response from a quorum.
const STARVED_SILENCE_ELECTIONS: u32 = 3;

/// The result of a leadership transfer, as far as this server knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransferOutcome {
    /// No voter was ready to take over, so this server's term continues.
    NotStarted,
    /// A voter was asked to take over, but this server knows of no other leader.
    Unconfirmed,
    /// The server with this name leads now.
    Done(String),
}

impl TransferOutcome {
    pub fn is_done(&self) -> bool {
        matches!(self, TransferOutcome::Done(_))
    }
}

/// Whether leadership can be transferred now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferReadiness {
    /// This voter has the whole log.
    Ready(u64),
    /// This voter has the whole log, but a better successor may be about to catch up.
    SecondBest(u64),
    /// At least one voter is alive, but none is connected and has the whole log yet.
    Behind,
    /// No other voter is alive.
    Nobody,
}

impl RaftHandle {
    /// Transfers leadership to the best live voter (of `among`, if given). Waits up to `limit` for
    /// that voter to have the whole log, and then up to `limit` for the new leader. The caller must
    /// have stopped proposing. Does nothing if this server is not the leader or is the only voter.
    pub async fn hand_over(&self, among: Option<&[u64]>, limit: Duration) -> TransferOutcome {
        let best_until = Instant::now() + limit / 2;
        let search = self.target(|| self.eligible_voters(among), among.is_some(), best_until);
        self.transfer(search, limit).await
    }

    /// Like [`Self::hand_over`] to any voter, but waits at most [`RECONNECT_LIMIT`] for voters
    /// whose connection is closed. When several servers stop in turn, those voters do not return.
    pub async fn hand_over_before_stop(&self, limit: Duration) -> TransferOutcome {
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
        self.transfer(search, limit).await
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
    async fn transfer(
        &self,
        search: impl Future<Output = Option<u64>>,
        limit: Duration,
    ) -> TransferOutcome {
        let mut leadership = self.leadership();
        let other_leader = |now: &Leadership| {
            let (_, leader) = now.leader.as_ref().filter(|(id, _)| *id != self.me())?;
            Some(leader.name.clone())
        };

        let has_started = self.start_transfer(search, limit).await;
        if has_started {
            // The election's four fsyncs may each queue behind another write, and `limit` allows
            // for only three.
            let limit = limit + 5 * self.ranks.disk().fsync;
            let _ = timeout(limit, leadership.wait_for(|now| other_leader(now).is_some())).await;
        }

        match other_leader(&leadership.borrow()) {
            Some(name) => TransferOutcome::Done(name),
            None if has_started => TransferOutcome::Unconfirmed,
            None => TransferOutcome::NotStarted,
        }
    }

    /// Asks the voter that `search` returns to take over. Returns whether it was asked.
    async fn start_transfer(
        &self,
        search: impl Future<Output = Option<u64>>,
        limit: Duration,
    ) -> bool {
        let is_alone = self.membership().voters.iter().all(|voter| *voter == self.me());
        if is_alone || self.leadership.borrow().serving.is_none() {
            return false;
        }

        let Ok(Some(target)) = timeout(limit, search).await else {
            tracing::warn!(
                "cannot transfer leadership: every other voter is unreachable, lagging, stalled or low on disk space"
            );
            return false;
        };
        self.raft.trigger().transfer_leader(target).await.is_ok()
    }

    /// Waits until a live voter among `eligible` has the whole log. Until `best_until`, keeps
    /// waiting if a better successor may still catch up. Returns `None` if no voter is eligible or,
    /// unless the caller has named them, none is alive.
    async fn target(
        &self,
        eligible: impl Fn() -> BTreeSet<u64>,
        is_named: bool,
        best_until: Instant,
    ) -> Option<u64> {
        let mut metrics = self.raft.metrics();
        loop {
            let last_log = metrics.borrow_watched().last_log_index.unwrap_or(0);
            let voters = self.without_stopping(eligible());
            let candidates = self.candidates(&voters);

            match transfer_readiness(&candidates, voters.len(), last_log) {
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
                TransferReadiness::Nobody if is_named && !voters.is_empty() => {
                    metrics.changed().await.ok()?
                }
                TransferReadiness::Nobody => return None,
            }
        }
    }

    /// The other voters (of `among`, if given) that may take over, whether or not they are alive.
    fn eligible_voters(&self, among: Option<&[u64]>) -> BTreeSet<u64> {
        let mut voters = self.membership().voters;
        voters.retain(|id| {
            let is_named = among.is_none_or(|among| among.contains(id));
            *id != self.me() && is_named && !self.ranks.is_unfit(*id)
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

    /// Those of `members` that respond to this leader, from the best successor to the worst. Empty
    /// on a follower.
    pub fn candidates(&self, members: &BTreeSet<u64>) -> Vec<Candidate> {
        let now = self.raft.metrics().borrow_watched().clone();
        let others = members.iter().copied().filter(|id| *id != self.me());
        let candidates = others.filter_map(|id| {
            let silence = now.heartbeat.as_ref()?.get(&id)?.as_ref()?.elapsed();
            let matched =
                now.replication.as_ref()?.get(&id).and_then(Option::as_ref).map(|at| at.index);
            let is_connected = self.is_connected_to(id);
            Some(Candidate { id, report: self.ranks.peer(id), silence, matched, is_connected })
        });

        // The limit must be generous. `silence` counts from when the last acknowledged heartbeat
        // was sent, so even for a healthy voter it grows to two round trips before the next
        // acknowledgement arrives. A starved leader adds its own delays.
        let elections = if self.ranks.is_starved() { STARVED_SILENCE_ELECTIONS } else { 1 };
        let silence_max = self.election_max * elections;
        best_first(candidates.filter(|candidate| candidate.silence <= silence_max).collect())
    }
}

/// Finds the best successor that is ready. `eligible` is the number of eligible voters, and
/// `candidates` are those known to be alive, best first.
fn transfer_readiness(
    candidates: &[Candidate],
    eligible: usize,
    last_log: u64,
) -> TransferReadiness {
    let Some(best) = candidates.first() else { return TransferReadiness::Nobody };
    let is_ready =
        |candidate: &&Candidate| candidate.is_connected && candidate.matched == Some(last_log);
    let Some(ready) = candidates.iter().find(is_ready) else { return TransferReadiness::Behind };

    // Right after an election, a better voter may not have responded yet.
    let may_be_unheard = candidates.len() < eligible && !ready.is_healthy();
    if may_be_unheard || best.drawbacks() < ready.drawbacks() {
        TransferReadiness::SecondBest(ready.id)
    } else {
        TransferReadiness::Ready(ready.id)
    }
}

#[cfg(test)]
mod tests {
    use super::TransferReadiness::{Behind, Nobody, Ready, SecondBest};
    use super::*;
    use crate::raft::leadership::rank::{LeaderRank, RankReport};
    use crate::raft::leadership::successor::tests::{HEALTHY, READY};

    fn candidate(id: u64, silence_ms: u64, matched: u64) -> Candidate {
        let silence = Duration::from_millis(silence_ms);
        Candidate { id, silence, matched: Some(matched), ..READY }
    }

    fn readiness(candidates: &[Candidate]) -> TransferReadiness {
        transfer_readiness(&best_first(candidates.to_vec()), candidates.len(), 90)
    }

    #[test]
    fn leadership_goes_only_to_a_voter_with_the_whole_log() {
        let (behind, ready) = (candidate(3, 20, 89), candidate(4, 50, 90));
        assert_eq!(readiness(&[]), Nobody);
        assert_eq!(readiness(&[behind]), Behind);
        assert_eq!(readiness(&[behind, ready]), Ready(4));
        assert_eq!(readiness(&[ready, candidate(5, 10, 90)]), Ready(5));
    }

    #[test]
    fn leadership_goes_only_to_a_connected_voter() {
        let restarted = Candidate { is_connected: false, ..candidate(3, 10, 90) };
        assert_eq!(readiness(&[restarted]), Behind);
        assert_eq!(readiness(&[restarted, candidate(4, 50, 90)]), Ready(4));
    }

    #[test]
    fn a_better_successor_gets_time_to_catch_up() {
        let (behind, ready) = (candidate(3, 20, 89), candidate(4, 50, 90));
        let last_resort = RankReport { rank: LeaderRank::LastResort, ..HEALTHY };
        let far = Candidate { report: Some(last_resort), ..candidate(5, 10, 90) };
        let unknown = Candidate { report: None, ..candidate(6, 5, 90) };
        assert_eq!(readiness(&[unknown, far, ready]), Ready(4));
        assert_eq!(readiness(&[unknown, far]), Ready(5));
        assert_eq!(readiness(&[unknown]), Ready(6), "a voter without a report is still accepted");
        assert_eq!(readiness(&[far, behind]), SecondBest(5));
        assert_eq!(
            transfer_readiness(&[far], 2, 90),
            SecondBest(5),
            "one voter has not responded yet"
        );
        assert_eq!(transfer_readiness(&[ready, far], 4, 90), Ready(4));

        let starved = RankReport { is_starved: true, ..HEALTHY };
        let starved = Candidate { report: Some(starved), ..candidate(7, 5, 90) };
        assert_eq!(readiness(&[starved, behind]), SecondBest(7));
        assert_eq!(readiness(&[starved]), Ready(7), "all voters may be starved");
        assert_eq!(readiness(&[unknown, Candidate { matched: Some(89), ..far }]), SecondBest(6));
    }
}
