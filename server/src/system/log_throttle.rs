//! Rate-limits log messages, so that one recurring problem cannot flood the log.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::system::mutex::lock;

/// The log target for denials, revocations, cluster changes and ACL file changes. Do not change the
/// messages or field names of audit lines: operators search for them.
pub const AUDIT: &str = "audit";

/// Allows one log line per interval, which is one second by default.
#[derive(Debug)]
pub struct LogThrottle {
    pause: Duration,
    /// When the last line was logged, and how many lines have been suppressed since.
    state: Mutex<(Option<Instant>, u64)>,
}

impl Default for LogThrottle {
    fn default() -> Self {
        LogThrottle::new(Duration::from_secs(1))
    }
}

impl LogThrottle {
    pub fn new(pause: Duration) -> LogThrottle {
        LogThrottle { pause, state: Mutex::default() }
    }

    /// If a line may be logged now, returns the number of lines suppressed since the last one.
    /// Otherwise returns `None`.
    pub fn pass(&self) -> Option<u64> {
        let mut state = lock(&self.state);
        let (last, left_out) = &mut *state;
        if last.is_some_and(|last| last.elapsed() < self.pause) {
            *left_out += 1;
            return None;
        }
        *last = Some(Instant::now());
        Some(std::mem::take(left_out))
    }
}
