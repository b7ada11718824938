//! Options for opening a store.

use std::path::PathBuf;

use super::valve::Valve;
use super::wal_limits::WalLimits;

/// The default size of the in-memory cache of recent log entries.
///
/// The cache lets the server apply entries and replicate to a slightly lagging follower without
/// reading from disk. 32 MiB covers a few seconds of a busy cluster's log. For a follower that is
/// further behind, the store reads the file.
pub const CACHE_BYTES: usize = 32 << 20;

/// Options for [`Store::open`](super::Store::open).
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// The data directory, which is created if missing. With `vfs`, this is a path prefix that only
    /// that VFS interprets.
    pub dir: PathBuf,
    /// The name of a registered SQLite VFS that simulates a disk, or `None` for the operating
    /// system's file system. Only with `None` does the store check the file system type, fsync the
    /// directory and create the ballast file.
    pub vfs: Option<String>,
    /// Where the writers run.
    pub writer: WriterMode,
    /// Allow a data directory on tmpfs or ramfs. For demos and tests only: a reboot erases the
    /// vote, so the server could vote twice in one term.
    pub allow_volatile: bool,
    /// Whether other hosts can reach the server. Its new data directory must then not be on a
    /// container's overlay file system, unless `allow_volatile` is set.
    pub is_exposed: bool,
    /// The size of the ballast file, which only reserves space. Deleting it on a full disk makes
    /// room for a final WAL checkpoint. 64 MiB in production; 0 disables it.
    pub ballast_bytes: u64,
    /// How many bytes of already persisted entries to cache in memory. Use [`CACHE_BYTES`] unless
    /// memory is scarce. Entries that are not on disk yet always stay in memory.
    pub cache_bytes: usize,
    /// When the WALs are checkpointed.
    pub wal_limits: WalLimits,
}

/// Where the writers run. Each SQLite file has one writer, which executes the queued reads and
/// writes (jobs).
#[derive(Debug, Clone)]
pub enum WriterMode {
    /// On a dedicated thread per file, as in production.
    Thread,
    /// On the caller's thread, inside the call, for single-threaded simulations. Uses the same
    /// queue and batching code.
    Inline,
    /// Like `Inline`, but a test can simulate a stalled disk: jobs wait while the given [`Valve`]
    /// is shut.
    Behind(Valve),
}

impl StoreOptions {
    /// Returns production options for a store in `dir`, without a ballast file.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            vfs: None,
            writer: WriterMode::Thread,
            allow_volatile: false,
            is_exposed: false,
            ballast_bytes: 0,
            cache_bytes: CACHE_BYTES,
            wal_limits: WalLimits::default(),
        }
    }

    /// Returns options for a store on the simulated disk `disk` of the SQLite VFS `vfs`. The writer
    /// runs on the caller's thread.
    pub fn simulated(vfs: &str, disk: &str) -> Self {
        Self { vfs: Some(vfs.to_owned()), writer: WriterMode::Inline, ..Self::new(disk) }
    }
}
