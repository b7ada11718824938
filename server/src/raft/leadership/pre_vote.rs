//! Denies pre-votes while an election may still be waiting for slow disks.
//!
//! An election has four vote fsyncs in a row, and openraft starts its election timer before each.
//! With slow disks, every election would be interrupted by the next. During a pause, this server
//! neither grants a pre-vote nor accepts one for itself. Real votes are unaffected, so safety does
//! not depend on the pause.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::system::mutex::lock;

/// The longest pause on a disk that is normally fast. After a single long stall, a failover can
/// take this much longer.
const PAUSE_MAX: Duration = Duration::from_millis(1_200);

/// The start of the latest pause, and its length before capping.
#[derive(Debug, Default)]
pub struct PreVotePause(Mutex<Option<(Instant, Duration)>>);

impl PreVotePause {
    /// Pauses for as long as a peer with this `fsync` time needs to finish its current write, and
    /// to store a vote.
    pub fn begin(&self, fsync: Duration) {
        *lock(&self.0) = Some((Instant::now(), 2 * fsync));
    }

    pub fn is_active(&self, steady_fsync: Duration) -> bool {
        lock(&self.0)
            .is_some_and(|(began, length)| began.elapsed() < length.min(PAUSE_MAX + steady_fsync))
    }
}
