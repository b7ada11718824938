//! Decides when a leader resends a heartbeat, and when it pauses heartbeats altogether. `network` sends them.
//!
//! openraft has one heartbeat in flight per follower, and a follower responds only after its pending fsync. While that response
//! is late, the heartbeat is resent, so that a stalled disk does not cause an election. A response to a resent heartbeat can
//! safely count for the earlier original. The reverse, counting an old response for a newer heartbeat, would break ReadIndex, so
//! all outstanding requests are dropped when the first one completes.
//!
//! A follower that receives heartbeats rejects pre-votes. A leader without a quorum could thereby keep the majority from electing
//! a new one: with five voters, one dead server and two broken links are enough. Such a leader pauses its heartbeats
//! (CheckQuorum, Raft thesis 6.2), and resumes them periodically in case its quorum is back.

use std::sync::Mutex;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use crate::config::Config;
use crate::system::mutex::lock;

/// The length of a pause, as a multiple of the maximum election timeout: one for the leader lease on the follower, one for the
/// follower's election timeout, and two that openraft adds for a candidate that has seen a longer log. Heartbeats then resume for
/// one election timeout.
const PAUSE_ELECTIONS: u32 = 4;

/// The heartbeat timing of one server.
#[derive(Debug)]
pub struct Heartbeats {
    resend_after: Duration,
    election_max: Duration,
    quorum_lost_at: Mutex<Option<Instant>>,
}

impl Heartbeats {
    pub fn new(config: &Config) -> Heartbeats {
        Heartbeats {
            resend_after: config.election_min,
            election_max: config.election_max,
            quorum_lost_at: Mutex::default(),
        }
    }

    /// Records whether this server is a leader that has lost its quorum.
    pub fn note_quorum_lost(&self, is_lost: bool) {
        let mut lost_at = lock(&self.quorum_lost_at);
        *lost_at = is_lost.then(|| lost_at.unwrap_or_else(Instant::now));
    }

    pub fn are_paused(&self) -> bool {
        lock(&self.quorum_lost_at).is_some_and(|lost_at| {
            let elections = lost_at.elapsed().as_millis() / self.election_max.as_millis();
            elections % u128::from(PAUSE_ELECTIONS + 1) < u128::from(PAUSE_ELECTIONS)
        })
    }

    /// Calls `send` periodically until any call completes, and returns that result. The timeout of `send` bounds the number of
    /// calls.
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
