//! Measures free disk space, and defines the thresholds below which a server is low on space.
//!
//! A server with little space rejects new locks. That saves the remaining space for renewals and
//! releases, which must be written to the log too. This module only measures; `node/disk_space.rs`
//! acts on the result.

use super::wal_limits::CHECKPOINT_BYTES;
use super::{Store, StoreError};

/// The free space needed to checkpoint both database files. Each has a WAL of [`CHECKPOINT_BYTES`],
/// and a checkpoint copies the WAL into the main file, which may grow by the same amount.
const CHECKPOINT_ROOM_BYTES: u64 = 2 * 2 * CHECKPOINT_BYTES;

/// The size and free space of the data directory's file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The bytes available to an unprivileged process.
    pub free_bytes: u64,
    /// The total size of the file system.
    pub total_bytes: u64,
}

/// Measures free disk space. Tests can supply their own implementation.
pub trait FreeSpace: std::fmt::Debug + Send + Sync + 'static {
    /// Measures the file system that `store` writes to. Called about once per second, so it must
    /// return quickly.
    fn space(&self, store: &Store) -> Result<Space, StoreError>;
}

/// Measures the data directory's file system.
#[derive(Debug)]
pub struct DiskSpace;

impl FreeSpace for DiskSpace {
    fn space(&self, store: &Store) -> Result<Space, StoreError> {
        store.space()
    }
}

/// Thresholds for free disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watermarks {
    /// Below this, the server rejects new locks.
    pub low_bytes: u64,
    /// At or above this, the server accepts new locks again. The gap prevents flapping.
    pub high_bytes: u64,
    /// Below this, the server deletes the ballast file, which only reserves space. There should
    /// then be enough room to checkpoint both database files.
    pub critical_bytes: u64,
}

impl Watermarks {
    /// Computes the thresholds for a server whose log grows by `log_bytes` between snapshots and
    /// whose last snapshot had `snapshot_bytes`.
    ///
    /// The low threshold is the amount that the server writes, even without new locks, before it
    /// next frees space: the log between two snapshots, the next snapshot alongside the current
    /// one, and the checkpoints of both files. That could be most of a small disk, so the low
    /// threshold is capped at an eighth of the disk.
    pub fn of(total_bytes: u64, log_bytes: u64, snapshot_bytes: u64) -> Self {
        let needed = CHECKPOINT_ROOM_BYTES.saturating_add(log_bytes).saturating_add(snapshot_bytes);
        let low_bytes = needed.min(total_bytes / 8);
        Self {
            low_bytes,
            high_bytes: low_bytes.saturating_mul(2),
            critical_bytes: CHECKPOINT_ROOM_BYTES.min(low_bytes / 2),
        }
    }
}

/// Tracks whether the server is low on disk space, with hysteresis between the low and high
/// [`Watermarks`].
#[derive(Debug, Clone, Default)]
pub struct SpaceGauge {
    is_low: bool,
}

impl SpaceGauge {
    /// Records a measurement and returns whether the server is low on disk space.
    pub fn observe(&mut self, space: Space, marks: Watermarks) -> bool {
        let threshold = if self.is_low { marks.high_bytes } else { marks.low_bytes };
        self.is_low = space.free_bytes < threshold;
        self.is_low
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_low_watermark_covers_the_log_a_snapshot_and_checkpoints() {
        let marks = Watermarks::of(1 << 40, 64 * MIB, 100 * MIB);
        assert_eq!(marks.low_bytes, (32 + 64 + 100) * MIB);
        assert_eq!((marks.high_bytes, marks.critical_bytes), (2 * marks.low_bytes, 32 * MIB));
    }

    #[test]
    fn watermarks_are_capped_on_a_small_disk() {
        let marks = Watermarks::of(64 * MIB, 64 * MIB, 0);
        assert_eq!(
            (marks.low_bytes, marks.high_bytes, marks.critical_bytes),
            (8 * MIB, 16 * MIB, 4 * MIB)
        );
    }
}
