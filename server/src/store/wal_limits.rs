//! The sizes at which a WAL is checkpointed.

/// Once the WAL holds this many frames (4 KiB each, so 8 MiB), the writer checkpoints it, and then
/// overwrites it from the start.
///
/// A checkpoint blocks commits while it copies and syncs, so it must take much less time than a
/// heartbeat interval: 8 MiB take roughly ten milliseconds on a suitable disk. A smaller limit
/// would sync the main file more often than needed.
const CHECKPOINT_FRAMES: i64 = 2048;

/// [`CHECKPOINT_FRAMES`] in bytes, for calculating disk space.
pub(super) const CHECKPOINT_BYTES: u64 = CHECKPOINT_FRAMES as u64 * 4096;

/// A checkpoint truncates the WAL file only if it has at least this many frames (256 MiB).
/// Truncating costs a sync of the file's metadata, and so does each commit while the file grows
/// again. Overwriting costs neither.
const TRUNCATE_FRAMES: i64 = 65_536;

/// The sizes of a WAL, in frames, at which it is checkpointed. Only tests change them.
#[derive(Clone, Copy, Debug)]
pub struct WalLimits {
    /// From this size, the WAL is overwritten from its start.
    pub restart_frames: i64,
    /// From this size, its file is truncated.
    pub truncate_frames: i64,
}

impl Default for WalLimits {
    fn default() -> Self {
        WalLimits { restart_frames: CHECKPOINT_FRAMES, truncate_frames: TRUNCATE_FRAMES }
    }
}

impl WalLimits {
    /// The checkpoint mode for a WAL with this number of frames, or `None` if no checkpoint is due.
    pub(super) fn checkpoint_mode(self, frames: i64) -> Option<&'static str> {
        if frames >= self.truncate_frames {
            Some("TRUNCATE")
        } else if frames >= self.restart_frames {
            Some("RESTART")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wal_is_truncated_only_when_it_is_huge() {
        let checkpoint_mode = |frames| WalLimits::default().checkpoint_mode(frames);
        assert_eq!(checkpoint_mode(CHECKPOINT_FRAMES - 1), None);
        assert_eq!(checkpoint_mode(CHECKPOINT_FRAMES), Some("RESTART"));
        assert_eq!(checkpoint_mode(TRUNCATE_FRAMES - 1), Some("RESTART"));
        assert_eq!(checkpoint_mode(TRUNCATE_FRAMES), Some("TRUNCATE"));
    }
}
