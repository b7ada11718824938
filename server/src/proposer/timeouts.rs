//! Decides when the leader closes an extra batch, so that a wait times out promptly.
//!
//! Only a batch advances cluster time, so a wait would otherwise last until the next [`TICK`]. The
//! extra batch is an ordinary one, and adds only the time that has really passed.

use std::time::Duration;

use tokio::time::Instant;

use crate::system::clock::TICK;

/// The minimum interval between two extra batches, however many waits time out.
const SPACING: Duration = Duration::from_millis(10);

pub(super) struct Timeouts {
    last_batch: Instant,
    /// The earliest time for the next extra batch.
    not_before: Instant,
}

impl Timeouts {
    pub fn new() -> Timeouts {
        Timeouts { last_batch: Instant::now(), not_before: Instant::now() }
    }

    /// When to close a batch for a wait that has `remaining_ms` left after the last batch, which
    /// must have been applied. `None` if a tick comes first.
    pub fn due_at(&self, remaining_ms: u64) -> Option<Instant> {
        let remaining = Duration::from_millis(remaining_ms);
        (remaining < TICK).then(|| self.not_before.max(self.last_batch + remaining))
    }

    /// Call this after each batch is closed. `was_due` says whether a wait had timed out.
    pub fn on_batch(&mut self, was_due: bool) {
        self.last_batch = Instant::now();
        if was_due {
            self.not_before = self.last_batch + SPACING;
        }
    }
}
