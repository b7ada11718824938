//! Detects that a leader has lost contact with its quorum.
//!
//! In openraft, a leader that has lost its quorum stays leader until it learns of another one. It rejects new entries, and those
//! that it has already appended stay uncommitted. Clients must not hang on those entries, so such a leader stops serving. If the
//! quorum is restored, the leader begins a new [`ServingTerm`](super::ServingTerm): an uninterrupted period of serving.
//!
//! A leader counts toward the quorum for an entry only once its own disk has stored that entry. A leader whose stalled disk
//! blocks commits is therefore treated as having lost its quorum too, even though its heartbeats are acknowledged.
//!
//! Safety does not depend on any of this: a write needs its commit, and a read needs its own confirmation (`read_index.rs`).

use std::time::Duration;

use tokio::time::Instant;

use super::types::LeaderId;

/// How long a leader serves without a response from a quorum, as a multiple of the maximum election timeout. After one timeout,
/// openraft rejects new entries, and the other servers may have elected a leader. The extra margin avoids stopping prematurely,
/// which forces every client of this server to resume its sessions.
const ELECTIONS_IN_SILENCE: u32 = 3;

/// Tracks how much longer a leader may serve without hearing from its quorum.
#[derive(Debug)]
pub struct QuorumContact {
    silence_max: Duration,
    leads_since: Option<(LeaderId, Instant)>,
    /// Set while this leader's own disk blocks commits: the commit index, and when it got stuck.
    blocked_since: Option<(Option<u64>, Instant)>,
    lost: bool,
    losses: u64,
}

impl QuorumContact {
    /// `election_max` is the maximum election timeout.
    pub fn new(election_max: Duration) -> Self {
        QuorumContact {
            silence_max: election_max * ELECTIONS_IN_SILENCE,
            leads_since: None,
            blocked_since: None,
            lost: false,
            losses: 0,
        }
    }

    /// Records whether this leader's disk lags. `is_behind` means that another voter has stored the entry after `committed`, and
    /// this leader has not.
    pub fn note_own_disk(&mut self, committed: Option<u64>, is_behind: bool) {
        let known = self.blocked_since.filter(|(index, _)| *index == committed);
        self.blocked_since = is_behind.then(|| known.unwrap_or_else(|| (committed, Instant::now())));
    }

    /// How long `leader` may continue to serve if no more responses arrive. Zero means that it must stop now. `silence` is the
    /// time since a quorum last responded, or `None` if none has responded yet.
    pub fn left(&mut self, leader: LeaderId, silence: Option<Duration>) -> Duration {
        let now = Instant::now();
        let since = match self.leads_since {
            Some((known, since)) if known == leader => since,
            _ => now,
        };
        self.leads_since = Some((leader, since));
        // A stalled disk is tolerated twice as long as a silent quorum. The disk may only be slow, and an election would not help
        // if all disks are slow.
        let blocked_for = self.blocked_since.map_or(Duration::ZERO, |(_, since)| now - since);
        let left = self.silence_max.saturating_sub(silence.unwrap_or(now - since));
        let left = left.min((2 * self.silence_max).saturating_sub(blocked_for));
        self.losses += u64::from(left.is_zero() && !self.lost);
        self.lost = left.is_zero();
        left
    }

    /// How many times the quorum was lost. The count is part of a `ServingTerm`, so a task can detect a loss even if the quorum
    /// was restored before the task looked.
    pub fn losses(&self) -> u64 {
        self.losses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION: Duration = Duration::from_millis(600);

    fn leader(term: u64) -> LeaderId {
        LeaderId { term, node_id: 1 }
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_serves_only_while_a_quorum_responds() {
        let mut quorum = QuorumContact::new(ELECTION);
        assert_eq!(quorum.left(leader(1), Some(Duration::ZERO)), 3 * ELECTION);
        assert_eq!(quorum.left(leader(1), Some(ELECTION)), 2 * ELECTION);
        assert_eq!(quorum.losses(), 0);
        for _ in 0..2 {
            assert_eq!(quorum.left(leader(1), Some(4 * ELECTION)), Duration::ZERO);
            assert_eq!(quorum.losses(), 1, "one outage counts as one loss");
        }
        assert_eq!(quorum.left(leader(1), Some(Duration::ZERO)), 3 * ELECTION);
        assert_eq!(quorum.left(leader(1), Some(3 * ELECTION)), Duration::ZERO);
        assert_eq!(quorum.losses(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_never_got_a_response_has_the_same_timeout() {
        let mut quorum = QuorumContact::new(ELECTION);
        assert_eq!(quorum.left(leader(1), None), 3 * ELECTION);
        tokio::time::advance(ELECTION).await;
        assert_eq!(quorum.left(leader(1), None), 2 * ELECTION);
        tokio::time::advance(2 * ELECTION).await;
        assert_eq!(quorum.left(leader(1), None), Duration::ZERO);
        assert_eq!(quorum.left(leader(2), None), 3 * ELECTION, "a new term resets the timeout");
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_with_a_stalled_disk_stops_serving_despite_acknowledged_heartbeats() {
        let mut quorum = QuorumContact::new(ELECTION);
        let mut after_five_elections = async |committed, is_behind| {
            tokio::time::advance(5 * ELECTION).await;
            quorum.note_own_disk(Some(committed), is_behind);
            quorum.left(leader(1), Some(Duration::ZERO))
        };
        assert_eq!(after_five_elections(7, true).await, 3 * ELECTION);
        assert_eq!(after_five_elections(8, true).await, 3 * ELECTION, "a slow disk that commits");
        assert_eq!(after_five_elections(8, true).await, ELECTION);
        assert_eq!(after_five_elections(8, true).await, Duration::ZERO);
        assert_eq!(after_five_elections(8, false).await, 3 * ELECTION);
    }
}
