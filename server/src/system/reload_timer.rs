//! Decides when a configuration file is read again.

use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// How often a file is read if nobody requests it.
pub const READ_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum interval between two reads, which bounds the work that status requests can cause.
const READ_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// Fires periodically, and early on request.
#[derive(Debug, Default)]
pub struct ReloadTimer(Notify);

impl ReloadTimer {
    /// Makes the next read happen soon.
    pub fn request(&self) {
        self.0.notify_one();
    }

    /// Waits until the next read is due.
    pub async fn due(&self) {
        sleep(READ_INTERVAL_MIN).await;
        let _ = timeout(READ_INTERVAL - READ_INTERVAL_MIN, self.0.notified()).await;
    }
}
