//! Decides when a leader resends a heartbeat, and when it pauses heartbeats altogether. `network`
//! sends them.
//!
//! **Resending.** openraft sends a follower no new heartbeat until the previous one has a response,
//! and a follower responds only after it has stored the leader's vote. A follower with a stalled
//! disk would thus hear nothing more, and start an election. So the heartbeat is resent while its
//! response is late. The first response to any copy completes the heartbeat, and the other copies
//! are canceled. Their responses must not count for a later heartbeat: ReadIndex needs a response
//! to a request that was sent after the read began.
//!
//! **Pausing.** A follower that receives heartbeats rejects pre-votes. A leader without a quorum
//! could thereby block an election. Suppose that one of five voters is dead, and the leader reaches
//! only one follower. The other two need that follower's vote, and never get it. So a leader
//! without a quorum pauses its heartbeats (CheckQuorum, Raft thesis 6.2), and resumes them
//! periodically in case its quorum is back. A leader that yields (`quorum.rs`) pauses its
//! appends too.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use crate::config::Config;
use crate::system::mutex::lock;

/// The length of a pause, in maximum election timeouts. It must be long enough for a follower to
/// start an election:
/// - For one timeout after the last heartbeat, the follower still considers the leader alive.
/// - Its election timer then runs for up to one more.
/// - openraft waits another two if an earlier election showed that a peer has a longer log.
///
/// After each pause, heartbeats resume for one election timeout.
const PAUSE_ELECTIONS: u32 = 4;

/// The heartbeat timing of one server.
#[derive(Debug)]
pub struct Heartbeats {
    resend_after: Duration,
    election_max: Duration,
    quorum_lost_at: Mutex<Option<Instant>>,
    is_yielding: AtomicBool,
}

impl Heartbeats {
    pub fn new(config: &Config) -> Heartbeats {
        Heartbeats {
            resend_after: config.election_min,
            election_max: config.election_max,
            quorum_lost_at: Mutex::default(),
            is_yielding: AtomicBool::default(),
        }
    }

    /// Records whether this server is a leader that has lost its quorum.
    pub fn note_quorum_lost(&self, is_lost: bool) {
        let mut lost_at = lock(&self.quorum_lost_at);
        *lost_at = is_lost.then(|| lost_at.unwrap_or_else(Instant::now));
    }

    /// Records whether this server is a leader that lets the others elect a successor.
    pub fn note_yielding(&self, is_yielding: bool) {
        self.is_yielding.store(is_yielding, Ordering::Relaxed);
    }

    pub fn is_yielding(&self) -> bool {
        self.is_yielding.load(Ordering::Relaxed)
    }

    pub fn are_paused(&self) -> bool {
        self.is_yielding()
            || lock(&self.quorum_lost_at).is_some_and(|lost_at| {
                let elections = lost_at.elapsed().as_millis() / self.election_max.as_millis();
                elections % u128::from(PAUSE_ELECTIONS + 1) < u128::from(PAUSE_ELECTIONS)
            })
    }

    /// Calls `send` periodically until any call completes, and returns that result. The timeout of
    /// `send` bounds the number of calls.
    pub async fn resend_while_late<F: Future>(&self, send: impl Fn() -> F) -> F::Output {
        let mut in_flight = FuturesUnordered::from_iter([send()]);
        loop {
            tokio::select! {
                biased;
                Some(result) = in_flight.next() => return result,
                () = sleep(self.resend_after) => if !self.are_paused() {
                    in_flight.push(send());
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn heartbeats() -> Heartbeats {
        Heartbeats::new(&Config::new("n1", "data"))
    }

    /// How many heartbeats are sent if each response takes `delay_ms`.
    async fn sent(heartbeats: &Heartbeats, delay_ms: u64) -> u32 {
        let count = Cell::new(0);
        let send = || {
            count.set(count.get() + 1);
            sleep(Duration::from_millis(delay_ms))
        };
        heartbeats.resend_while_late(send).await;
        count.get()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_late_heartbeat_is_resent_and_not_during_a_pause() {
        let heartbeats = heartbeats();
        assert_eq!(sent(&heartbeats, 200).await, 1);
        assert_eq!(sent(&heartbeats, 1_600).await, 6);
        heartbeats.note_quorum_lost(true);
        assert_eq!(sent(&heartbeats, 1_600).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_without_a_quorum_pauses_for_four_election_timeouts_of_five() {
        let heartbeats = heartbeats();
        assert!(!heartbeats.are_paused());
        let mut paused = Vec::new();
        for _ in 0..7 {
            heartbeats.note_quorum_lost(true);
            paused.push(heartbeats.are_paused());
            sleep(heartbeats.election_max).await;
        }
        assert_eq!(paused, [true, true, true, true, false, true, true]);
        heartbeats.note_quorum_lost(false);
        assert!(!heartbeats.are_paused());
    }
}
