//! The pause after a client has tried every endpoint without success. Only this file uses the
//! `backoff` crate.

use std::time::Duration;

use backoff::backoff::Backoff;
use backoff::{ExponentialBackoff, ExponentialBackoffBuilder};

use crate::net::wire::RETRY_AFTER_MAX;
use crate::system::environment::Random;

const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// With this multiplier, a pause is about a third of the outage so far, so a client reconnects soon
/// after an election.
const GROWTH: f64 = 1.3;
/// The pause while a lock is held, which is just long enough that "connection refused" errors do
/// not cause a busy loop.
const PAUSE_HELD: Duration = Duration::from_millis(100);
/// Replaces [`PAUSE_MAX`] while an expired session has yet to be closed, because its locks block
/// other clients until then.
const PAUSE_MAX_LEFT_BEHIND: Duration = Duration::from_secs(1);
/// The jitter of each pause, as a fraction, so that clients that lost the same server do not all
/// reconnect together.
const SPREAD: f64 = 0.5;

#[derive(Debug)]
pub(crate) struct Retry {
    policy: ExponentialBackoff,
}

impl Retry {
    pub(crate) fn new() -> Retry {
        let policy = ExponentialBackoffBuilder::new()
            .with_initial_interval(PAUSE_FIRST)
            .with_max_interval(PAUSE_MAX)
            .with_multiplier(GROWTH)
            // `Random` adds the jitter, from the client's own seed. The caller's time limit ends
            // the retries.
            .with_randomization_factor(0.0)
            .with_max_elapsed_time(None)
            .build();
        Retry { policy }
    }

    /// Resets the backoff after a successful connection.
    pub(crate) fn reset(&mut self) {
        self.policy.reset();
    }

    /// The pause while a lock is held.
    pub(crate) fn pause_held(&self, random: &mut Random) -> Duration {
        random.around(PAUSE_HELD, SPREAD)
    }

    /// The pause while no lock is held. `asked` is the delay that the server requested. `lease` is
    /// the time remaining on a session's lease, and the pause is capped at a quarter of that time.
    /// `left_behind` is whether an expired session has yet to be closed.
    pub(crate) fn pause(
        &mut self,
        random: &mut Random,
        asked: Option<Duration>,
        lease: Option<Duration>,
        left_behind: bool,
    ) -> Duration {
        let own = self.policy.next_backoff().unwrap_or(PAUSE_MAX);
        let own = if left_behind { own.min(PAUSE_MAX_LEFT_BEHIND) } else { own };
        let asked = asked.unwrap_or_default().min(RETRY_AFTER_MAX);
        let pause = random.around(own, SPREAD).max(asked);
        lease.map_or(pause, |lease| pause.min(lease / 4).max(PAUSE_FIRST))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_a_limit_and_start_again_after_success() {
        let mut random = Random::new(Some(1)).unwrap();
        let mut retry = Retry::new();
        let pauses: Vec<Duration> =
            (0..20).map(|_| retry.pause(&mut random, None, None, false)).collect();
        assert!(pauses[0] <= PAUSE_FIRST.mul_f64(1.5), "{pauses:?}");
        assert!(
            pauses[19] >= PAUSE_MAX.mul_f64(0.5) && pauses[19] <= PAUSE_MAX.mul_f64(1.5),
            "{pauses:?}"
        );
        retry.reset();
        assert!(retry.pause(&mut random, None, None, false) <= PAUSE_FIRST.mul_f64(1.5));
    }

    #[test]
    fn the_pause_honors_retry_after_but_is_capped_by_the_remaining_lease() {
        let mut random = Random::new(Some(1)).unwrap();
        let mut retry = Retry::new();
        let (second, minute) = (Duration::from_secs(1), Duration::from_secs(60));
        assert_eq!(retry.pause(&mut random, Some(second), None, false), second);
        assert_eq!(retry.pause(&mut random, Some(minute), None, false), RETRY_AFTER_MAX);
        assert_eq!(retry.pause(&mut random, Some(minute), Some(second), false), second / 4);
    }
}
