//! Detects that a leader has lost contact with its quorum, or cannot commit although its
//! quorum responds.
//!
//! In openraft, a leader that has lost its quorum stays leader until it learns of another one. It
//! rejects new entries, and those that it has already appended stay uncommitted. Clients must not
//! hang on those entries, so such a leader stops serving. If the quorum is restored, the leader
//! begins a new [`ServingTerm`](crate::raft::ServingTerm): an uninterrupted period of serving.
//!
//! Heartbeats prove little: they are small, have their own connection, and do not wait for any
//! disk. A leader whose entries make no [`CommitProgress`] is *stalled*. It stops serving too,
//! and *yields*: it sends nothing for a while, so that the followers elect another leader. A
//! transfer would not work, because no follower can catch up. If no other server takes over, the
//! leader tries again, for twice as long.
//!
//! The limit on a stall is long, to outlast slow disks. A leader that is *cut off*, whose entries
//! do not even reach the followers, yields early instead. The followers wait out the leader's lease
//! before they campaign, so progress in that time still cancels the yield.
//!
//! Safety does not depend on any of this: a write needs its commit, and a read needs its own
//! confirmation (`read_index.rs`).

use std::time::Duration;

use tokio::time::Instant;

use crate::raft::types::LeaderId;

/// How long a leader serves without a response from a quorum, as a multiple of the maximum election
/// timeout. After one timeout, openraft rejects new entries, and the other servers may have elected
/// a leader. The extra margin avoids stopping prematurely, which forces every client of this server
/// to resume its sessions.
const ELECTIONS_IN_SILENCE: u32 = 3;

/// A leader is stalled after this long without progress, or after the limit on silence if that is
/// longer. It exceeds the timeouts of a dial and an append, so that one broken connection causes
/// no election.
const STALL_LIMIT_MIN: Duration = Duration::from_secs(6);

/// How often the limit doubles. After that, a stalled leader keeps yielding about once a minute.
const STALL_DOUBLINGS_MAX: u32 = 3;

/// A leader does not yield early for this long after a late heartbeat. After an outage, the
/// replication connection may recover later than the heartbeats, but a keepalive timeout replaces
/// it within this time. And where heartbeats are always late, such as at a round trip of 200 ms,
/// TCP's slow start can delay a large append for longer than [`QuorumContact::cut_off_limit`].
const RECOVERY_TIME: Duration = Duration::from_secs(3);

/// A server does not yield early for this long after any yield, even in a later term. If the links
/// of all servers are bad, every voter leads again within this time, so each causes only one
/// early election.
const EARLY_YIELD_BACKOFF: Duration = Duration::from_mins(2);

/// How long a leader yields, in maximum election timeouts. Even a follower of the worst rank
/// campaigns sooner (`node/placement.rs`).
const ELECTIONS_IN_YIELD: u32 = 6;

/// Counters that change when a leader gets closer to its next commit. Resends, learners, and voters
/// that already have the entry do not change them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitProgress {
    pub committed: Option<u64>,
    /// The sum of the voters' log positions, each capped at the entry that must be committed next.
    pub entries: u64,
    /// The snapshot chunks that voters have acknowledged.
    pub chunks: u64,
}

/// How the other voters respond to a leader.
#[derive(Clone, Copy, Debug)]
pub struct Responses {
    /// The time since a quorum last responded, or `None` if none has responded yet.
    pub silence: Option<Duration>,
    /// Enough voters to elect another leader respond to heartbeats, but not on their replication
    /// connections for [`QuorumContact::cut_off_limit`].
    pub is_cut_off: bool,
}

/// What a leader may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// No quorum has responded for too long.
    pub is_silent: bool,
    pub is_stalled: bool,
    pub is_yielding: bool,
    /// When this may change without further news. `None`: never.
    pub changes_in: Option<Duration>,
}

impl Standing {
    pub fn may_serve(&self) -> bool {
        !self.is_silent && !self.is_stalled
    }
}

/// Tracks whether a leader hears from its quorum, and makes progress.
#[derive(Debug)]
pub struct QuorumContact {
    election_max: Duration,
    leadership: Option<CurrentLeadership>,
    lost: bool,
    losses: u64,
    may_yield_early_at: Instant,
}

#[derive(Debug)]
struct CurrentLeadership {
    leader: LeaderId,
    began: Instant,
    /// The first entry of this term. Nothing is committed before that entry is.
    first_index: u64,
    progress: Option<CommitProgress>,
    /// When the wait for progress began. During a yield, this is the end of the yield.
    waits_since: Instant,
    /// The number of yields since the last progress.
    yields: u32,
    was_silent: bool,
    /// When the quorum's next response is late.
    response_due: Instant,
}

impl QuorumContact {
    /// `election_max` is the maximum election timeout.
    pub fn new(election_max: Duration) -> Self {
        QuorumContact {
            election_max,
            leadership: None,
            lost: false,
            losses: 0,
            may_yield_early_at: Instant::now(),
        }
    }

    /// A heartbeat is late once the last acknowledged one is this old.
    pub fn heartbeat_limit(&self) -> Duration {
        self.election_max / 2
    }

    /// How long a leader that is cut off waits for progress. A keepalive, which is sent after the
    /// minimum election timeout, can be retransmitted in that time.
    pub fn cut_off_limit(&self) -> Duration {
        self.election_max * 3 / 2
    }

    /// Updates the standing of `leader`, whose log ends at `last_index`. `progress` gets the first
    /// index of the term, and returns `None` if nothing is pending.
    pub fn update(
        &mut self,
        leader: LeaderId,
        last_index: u64,
        responses: Responses,
        progress: impl FnOnce(u64) -> Option<CommitProgress>,
    ) -> Standing {
        let now = Instant::now();
        let silence_max = self.election_max * ELECTIONS_IN_SILENCE;
        let heartbeat_limit = self.heartbeat_limit();
        let cut_off_limit = self.cut_off_limit();

        self.leadership.take_if(|known| known.leader != leader);
        let current = self.leadership.get_or_insert(CurrentLeadership {
            leader,
            began: now,
            first_index: last_index,
            progress: None,
            waits_since: now,
            yields: 0,
            was_silent: false,
            response_due: now + heartbeat_limit,
        });

        let silence = responses.silence.unwrap_or(now - current.began);
        let silent_in = silence_max.saturating_sub(silence);
        let is_silent = silent_in.is_zero();

        let was_response_late = current.response_due <= now;
        current.response_due = now + heartbeat_limit.saturating_sub(silence);
        if was_response_late {
            self.may_yield_early_at = self.may_yield_early_at.max(now + RECOVERY_TIME);
        }

        let progress = progress(current.first_index);
        let has_progressed = current.progress != progress;
        current.progress = progress;
        if has_progressed || progress.is_none() {
            current.waits_since = now;
            current.yields = 0;
        }

        // Time without a quorum does not count. That is not this leader's fault, and `heartbeat.rs`
        // already permits an election.
        if current.was_silent || is_silent {
            current.waits_since = current.waits_since.max(now);
        }
        current.was_silent = is_silent;

        let may_yield_early = now >= self.may_yield_early_at && current.yields == 0;
        let limit = match responses.is_cut_off && may_yield_early {
            true => cut_off_limit,
            false => {
                silence_max.max(STALL_LIMIT_MIN) * (1 << current.yields.min(STALL_DOUBLINGS_MAX))
            }
        };

        if now >= current.waits_since + limit {
            tracing::warn!(
                "this leader has committed nothing for {limit:?}, although a quorum is responding: letting another server take over. \
                 Check the disks of this server and its followers, this server's certificate, and the MTU between the servers"
            );
            current.waits_since = now + self.election_max * ELECTIONS_IN_YIELD;
            current.yields = current.yields.saturating_add(1);
            self.may_yield_early_at = now + EARLY_YIELD_BACKOFF;
        }

        let is_yielding = now < current.waits_since;
        let changes_in = match is_yielding {
            true => Some(current.waits_since - now),
            false => Some(silent_in.min(current.waits_since + limit - now))
                .filter(|left| !left.is_zero()),
        };
        let standing =
            Standing { is_silent, is_stalled: current.yields > 0, is_yielding, changes_in };

        if !standing.may_serve() && !self.lost {
            self.losses += 1;
        }
        self.lost = !standing.may_serve();
        standing
    }

    /// How many times the leader had to stop serving. The count is part of a `ServingTerm`, so a
    /// task can detect a loss even if the quorum was restored before the task looked.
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

    /// How much longer an idle leader may serve.
    fn left(quorum: &mut QuorumContact, term: u64, silence: Option<Duration>) -> Duration {
        let standing =
            quorum.update(leader(term), 0, Responses { silence, is_cut_off: false }, |_| None);
        assert_eq!(standing.may_serve(), standing.changes_in.is_some());
        standing.changes_in.unwrap_or_default()
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_serves_only_while_a_quorum_responds() {
        let mut quorum = QuorumContact::new(ELECTION);
        assert_eq!(left(&mut quorum, 1, Some(Duration::ZERO)), 3 * ELECTION);
        assert_eq!(left(&mut quorum, 1, Some(ELECTION)), 2 * ELECTION);
        assert_eq!(quorum.losses(), 0);
        for _ in 0..2 {
            assert_eq!(left(&mut quorum, 1, Some(4 * ELECTION)), Duration::ZERO);
            assert_eq!(quorum.losses(), 1, "one outage counts as one loss");
        }
        assert_eq!(left(&mut quorum, 1, Some(Duration::ZERO)), 3 * ELECTION);
        assert_eq!(left(&mut quorum, 1, Some(3 * ELECTION)), Duration::ZERO);
        assert_eq!(quorum.losses(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_never_got_a_response_has_the_same_timeout() {
        let mut quorum = QuorumContact::new(ELECTION);
        assert_eq!(left(&mut quorum, 1, None), 3 * ELECTION);
        tokio::time::advance(ELECTION).await;
        assert_eq!(left(&mut quorum, 1, None), 2 * ELECTION);
        tokio::time::advance(2 * ELECTION).await;
        assert_eq!(left(&mut quorum, 1, None), Duration::ZERO);
        assert_eq!(left(&mut quorum, 2, None), 3 * ELECTION, "a new term resets the timeout");
    }

    fn waiting(quorum: &mut QuorumContact, entries: u64, silence: Duration) -> Standing {
        quorum.update(leader(1), 9, Responses { silence: Some(silence), is_cut_off: false }, |_| {
            Some(CommitProgress { committed: Some(7), entries, chunks: 0 })
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_leader_yields_less_and_less_often_and_serves_again_after_progress() {
        let (mut quorum, mut lengths, mut was_yielding) =
            (QuorumContact::new(ELECTION), vec![0], false);
        while lengths.len() <= 10 {
            let standing = waiting(&mut quorum, 0, Duration::ZERO);
            if std::mem::replace(&mut was_yielding, standing.is_yielding) != standing.is_yielding {
                lengths.push(0);
            }
            assert_eq!(standing.may_serve(), lengths.len() == 1);
            *lengths.last_mut().unwrap() += 1;
            tokio::time::advance(ELECTION).await;
        }
        assert_eq!(lengths[..10], [10, 6, 20, 6, 40, 6, 80, 6, 80, 6]);
        assert!(waiting(&mut quorum, 1, Duration::ZERO).may_serve());
        assert_eq!(quorum.losses(), 1);
    }

    /// How many milliseconds pass until a leader that is cut off yields. `silence_ms` maps the
    /// elapsed time to the quorum's silence.
    async fn yields_after(
        quorum: &mut QuorumContact,
        term: u64,
        silence_ms: impl Fn(u64) -> u64,
    ) -> u64 {
        for elapsed in (0..).step_by(100) {
            let responses = Responses {
                silence: Some(Duration::from_millis(silence_ms(elapsed))),
                is_cut_off: true,
            };
            let progress = |_| Some(CommitProgress { committed: Some(7), entries: 0, chunks: 0 });
            if quorum.update(leader(term), 9, responses, progress).is_yielding {
                return elapsed;
            }
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        unreachable!()
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_is_cut_off_yields_early_unless_it_has_yielded_recently() {
        let mut quorum = QuorumContact::new(ELECTION);
        assert_eq!(yields_after(&mut quorum, 1, |_| 0).await, 900);
        tokio::time::advance(EARLY_YIELD_BACKOFF / 2).await;
        assert_eq!(yields_after(&mut quorum, 2, |_| 0).await, 6_000);
        tokio::time::advance(EARLY_YIELD_BACKOFF).await;
        assert_eq!(yields_after(&mut quorum, 3, |_| 0).await, 900);
        assert_eq!(yields_after(&mut QuorumContact::new(10 * ELECTION), 1, |_| 0).await, 9_000);
    }

    #[tokio::test(start_paused = true)]
    async fn late_heartbeats_postpone_an_early_yield() {
        let outage = |elapsed| if elapsed < 1_300 { elapsed } else { 0 };
        assert_eq!(yields_after(&mut QuorumContact::new(ELECTION), 1, outage).await, 4_300);
        let distant = |elapsed| 200 + elapsed % 200;
        assert_eq!(yields_after(&mut QuorumContact::new(ELECTION), 1, distant).await, 6_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_is_not_stalled_by_an_outage_of_its_quorum() {
        let mut quorum = QuorumContact::new(ELECTION);
        waiting(&mut quorum, 0, 3 * ELECTION);
        tokio::time::advance(100 * ELECTION).await;
        assert!(waiting(&mut quorum, 0, Duration::ZERO).may_serve());
    }
}
