//! Rate-limits log messages, so that one recurring problem cannot flood the log.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::system::mutex::lock;

/// The log target for denials, revocations, cluster changes and ACL file changes. Do not change the
/// messages or field names of audit lines: operators search for them.
pub const AUDIT: &str = "audit";

/// Allows a number of log lines per interval: one per second by default.
#[derive(Debug)]
pub struct LogThrottle {
    pause: Duration,
    lines_max: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// When the first line of the current interval was logged.
    began: Option<Instant>,
    /// The number of lines logged in that interval.
    lines: usize,
    /// The number of lines suppressed since the last one.
    left_out: u64,
}

impl Default for LogThrottle {
    fn default() -> Self {
        LogThrottle::per_second(1)
    }
}

impl LogThrottle {
    pub fn new(pause: Duration) -> LogThrottle {
        LogThrottle { pause, lines_max: 1, state: Mutex::default() }
    }

    pub fn per_second(lines_max: usize) -> LogThrottle {
        LogThrottle { lines_max, ..LogThrottle::new(Duration::from_secs(1)) }
    }

    /// If a line may be logged now, returns the number of lines suppressed since the last one.
    /// Otherwise returns `None`.
    pub fn pass(&self) -> Option<u64> {
        let mut state = lock(&self.state);
        if state.began.is_none_or(|began| began.elapsed() >= self.pause) {
            state.began = Some(Instant::now());
            state.lines = 0;
        }

        if state.lines == self.lines_max {
            state.left_out += 1;
            return None;
        }
        state.lines += 1;
        Some(std::mem::take(&mut state.left_out))
    }

    /// Counts lines that the caller has suppressed itself.
    pub fn leave_out(&self, lines: u64) {
        lock(&self.state).left_out += lines;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_next_interval_reports_the_lines_over_the_limit() {
        let throttle = LogThrottle::per_second(2);
        assert_eq!([(); 4].map(|()| throttle.pass()), [Some(0), Some(0), None, None]);

        throttle.leave_out(5);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!([(); 3].map(|()| throttle.pass()), [Some(7), Some(0), None]);
    }
}
