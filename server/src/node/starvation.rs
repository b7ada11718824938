//! Detects that Raft's thread is kept off the CPU, for example by a container's CPU quota.
//!
//! A timer fires late either because the server is busy, or because it cannot run. The lateness
//! minus the process's CPU time counts only the latter, so a server that is merely overloaded is
//! not starved, even if its connection threads displace Raft's. A blocking call on that thread
//! looks like starvation too, so this works only if no application shares the process.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::system::clock::process_cpu_time;

/// The duration of each timer. A timer does not notice a pause that ends before it is due, so this
/// is much shorter than the usual period of a CPU quota, 100 ms.
const SAMPLE: Duration = Duration::from_millis(10);

/// Observing doubles the CPU time of an idle server. The only voter cannot transfer leadership, and
/// merely reports starvation, so it skips this many rounds after one in which it was not starved.
const ROUNDS_SKIPPED_ALONE: u32 = 4;

/// Decides in which rounds to call [`observe`].
#[derive(Default)]
pub struct Observations {
    rounds_to_skip: u32,
}

impl Observations {
    /// Starts a round, and returns whether to observe it.
    pub fn begin_round(&mut self, has_other_voters: bool) -> bool {
        let is_observed = has_other_voters || self.rounds_to_skip == 0;
        self.rounds_to_skip =
            if is_observed { ROUNDS_SKIPPED_ALONE } else { self.rounds_to_skip - 1 };
        is_observed
    }

    pub fn on_starved(&mut self) {
        self.rounds_to_skip = 0;
    }
}

/// Waits for `duration`. Returns whether the server could not run for over half of that time.
pub async fn observe(duration: Duration) -> bool {
    let began = Instant::now();
    let mut off_cpu = Duration::ZERO;

    while began.elapsed() < duration {
        let due = Instant::now() + SAMPLE;
        let cpu_before = process_cpu_time();
        sleep(SAMPLE).await;

        let Some((after, before)) = process_cpu_time().zip(cpu_before) else { continue };
        off_cpu += due.elapsed().saturating_sub(after.saturating_sub(before));
    }
    off_cpu > began.elapsed() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_thread_whose_timers_fire_on_time_is_not_starved() {
        assert!(!observe(Duration::from_secs(1)).await);
    }

    #[test]
    fn only_a_server_that_is_alone_and_not_starved_skips_rounds() {
        let mut observations = Observations::default();
        let rounds = [(); 6].map(|()| observations.begin_round(false));
        assert_eq!(rounds, [true, false, false, false, false, true]);

        observations.on_starved();
        assert!(observations.begin_round(false));
        assert!(observations.begin_round(true));
    }
}
