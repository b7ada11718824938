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
}
