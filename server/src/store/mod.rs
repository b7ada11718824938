//! Durable storage for everything that a server must remember after a power failure. The store
//! treats all data as opaque bytes.
//!
//! The data directory contains two SQLite files, each with one connection and one writer: `raft.db`
//! (the log, the vote, small values and the pointer to the current snapshot) and `snapshots.db`.
//! This is the only module that uses SQLite, so it also contains the optional lock history
//! (`history.rs`).
//!
//! # How an append works
//!
//! [`Store::append`] (`log.rs`) adds the rows to the in-memory tail, where they are readable
//! immediately, and queues them (`writer.rs`). The writer groups all pending jobs into one
//! transaction (`batch.rs`, `log_file.rs`), commits it, which fsyncs the WAL, and then responds to
//! the callers in order. Snapshots work the same way with the other file (`snapshots.rs`,
//! `snapshot_file.rs`).
//!
//! # Guarantees
//!
//! - Nothing is acknowledged before COMMIT has returned.
//! - Votes, appends, truncations, purges and snapshot pointer updates share one queue, so the disk
//!   always reflects a prefix of the calls.
//! - The log on disk has no gaps, even after a crash. At startup, every unpurged row is read and
//!   verified (`scan.rs`). A store with a corrupt row, schema or WAL (`wal.rs`) fails to open and
//!   is never repaired.
//! - Corruption that is found later, by a read or a purge, does not stop the store (`damage.rs`).
//! - After the first failed write (`error.rs`), the store returns that error from every call and
//!   writes nothing more. It neither retries nor exits the process: [`Store::poisoned`] notifies
//!   the server.
//! - Only [`Store::close`] writes at shutdown. A store that is dropped or
//!   [abandoned](Store::abandon) leaves its files as a crash would.
//!
//! # Determinism
//!
//! The store has no timers, randomness or retries, and no option to relax fsync. In a simulation,
//! the VFS is a simulated disk and the writer runs on the caller's thread; all other code is the
//! same as in production.

mod batch;
mod connect;
mod damage;
mod data_dir;
mod error;
mod fsync;
mod history;
mod history_writer;
mod log;
mod log_file;
mod needs_wal;
mod options;
mod past_holds;
mod refusal;
mod scan;
mod schema;
mod slices;
mod snapshot_file;
mod snapshot_rows;
mod snapshots;
mod space;
mod valve;
mod verify;
mod wal;
mod wal_limits;
mod writer;

pub use error::StoreError;
pub(crate) use history::HistoryFile;
pub(crate) use needs_wal::BOOT;
pub use options::{CACHE_BYTES, StoreOptions, WriterMode};
pub(crate) use past_holds::{HoldFilter, HoldFlags, PastHold, PastHolds};
pub use space::{DiskSpace, FreeSpace, Space, SpaceGauge, Watermarks};
pub use valve::Valve;
pub use wal_limits::WalLimits;

use crate::system::histogram::Histogram;
use bytes::Bytes;
use connect::{OnLoss, connect};
use damage::Damage;
use data_dir::FileLocation;
use error::Poison;
use log_file::LogFile;
use rusqlite::Connection;
use scan::Memory;
use snapshot_file::SnapshotFile;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::sync::{Notify, Semaphore, watch};
use writer::Writer as FileWriter;

/// The completion callback of an append. The writer calls it once, with `Ok` after COMMIT or with
/// the error that stopped the store. Keep it short. It may call the store, but must not wait for
/// the store.
pub type OnWritten = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// Log entries, each with its index.
pub type Entries = Vec<(u64, Bytes)>;

/// The recommended size of one log read for replication. It is well below the 8 MiB limit on
/// messages between servers, yet two messages of this size in flight saturate a fast network.
pub const READ_BYTES_MAX: usize = 2 << 20;

/// The maximum size of a snapshot chunk. A transfer acknowledges each chunk, so a larger chunk
/// would delay the following ones.
pub const CHUNK_BYTES_MAX: usize = 1 << 20;

/// The maximum size of a log entry, which matches the 8 MiB limit on messages between servers. Real
/// entries are much smaller: their commands total at most 1 MiB before encoding.
pub const ENTRY_BYTES_MAX: usize = 8 << 20;

/// The end of the purged part of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Floor {
    /// The last purged index.
    pub index: u64,
    /// Opaque data stored by the caller.
    pub data: Bytes,
}

/// Where the log begins and ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogState {
    /// The floor, if the log was ever purged.
    pub floor: Option<Floor>,
    /// The index of the last entry, or `None` if the log has no entries, regardless of what
    /// was purged.
    pub last: Option<u64>,
}

/// Identifies the current snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotPointer {
    /// The snapshot's ID in `snapshots.db`.
    pub id: String,
    /// The last log index that the snapshot covers, if any.
    pub covers: Option<u64>,
    /// Opaque data stored by the caller.
    pub meta: Bytes,
}

/// The state of a snapshot in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The snapshot's ID.
    pub id: String,
    /// The data that the caller supplied when beginning the snapshot.
    pub meta: Bytes,
    /// The number of chunks on disk.
    pub chunks: u64,
    /// The total size of those chunks, in bytes.
    pub bytes: u64,
    /// Whether all chunks have been written.
    pub finished: bool,
}

/// Statistics since the store was opened, for metrics and tests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// `raft.db`.
    pub log: FileStats,
    /// `snapshots.db`.
    pub snapshots: FileStats,
}

/// Statistics for one file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileStats {
    /// The number of transactions.
    pub commits: u64,
    /// The number of calls served from the file. Exceeds `commits` if calls shared a transaction.
    pub jobs: u64,
    /// The number of WAL checkpoints, excluding those at startup and shutdown.
    pub checkpoints: u64,
    /// The total time spent committing, including writes and fsync.
    pub committing: Duration,
    /// Bytes that the commits wrote to the WAL.
    pub wal_bytes: u64,
}

/// An open store. Cheap to clone. Dropping the last clone leaves the files as a crash would.
#[derive(Clone)]
pub struct Store {
    inner: Arc<StoreShared>,
}

struct StoreShared {
    /// Never locked across an await. Lock order: memory, then a writer's queue.
    memory: Arc<Mutex<Memory>>,
    log: FileWriter<LogFile>,
    snapshots: FileWriter<SnapshotFile>,
    /// Permits for appends that wait for the disk, in bytes.
    room: Arc<Semaphore>,
    appended: Notify,
    poison: Arc<Poison>,
    damage: Arc<Damage>,
    location: FileLocation,
}

/// Copies the data of a stopped server into the directory `to`, and returns when the server
/// last wrote.
pub(crate) fn copy(dir: &Path, to: &Path) -> io::Result<SystemTime> {
    if !has_data(dir) {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            "the directory contains no server data",
        ));
    }

    let mut written = None;
    for file in [schema::RAFT.name, schema::SNAPSHOTS.name] {
        data_dir::check_unused(&dir.join(file))?;
        for name in [file.to_owned(), format!("{file}-wal")] {
            let from = dir.join(&name);
            match fs::copy(&from, to.join(&name)) {
                Ok(_) => written = written.max(Some(fs::metadata(&from)?.modified()?)),
                Err(error) if error.kind() == io::ErrorKind::NotFound && name != file => {}
                Err(error) => return Err(error),
            }
        }
    }

    if dir.join(refusal::MARKER).try_exists()? {
        fs::write(to.join(refusal::MARKER), "")?;
    }
    Ok(written.expect("there is at least one file"))
}

/// Returns whether this directory contains a server's data.
pub fn has_data(dir: &Path) -> bool {
    dir.join(schema::RAFT.name).exists()
}

impl Store {
    /// Opens the data directory, creating it if necessary, and verifies everything that the store
    /// relies on.
    ///
    /// This blocks while it reads the whole log, so call it before starting the runtime or on a
    /// blocking thread. After an error, the files are either unchanged or in the state that a crash
    /// during this call would leave.
    pub fn open(options: StoreOptions) -> Result<Self, StoreError> {
        Self::open_with(options, &mut Err)
    }

    /// Like [`open`](Self::open), but `on_loss` may accept a missing or corrupt WAL, or a corrupt schema. A server must
    /// never do that.
    pub(crate) fn open_with(
        options: StoreOptions,
        on_loss: OnLoss<'_>,
    ) -> Result<Self, StoreError> {
        let location = FileLocation::prepare(&options)?;
        let log_db = open_file(&schema::RAFT, &options, &location, on_loss)?;
        let (memory, log) = scan::scan(&log_db, options.cache_bytes)?;
        let snapshot_db = open_file(&schema::SNAPSHOTS, &options, &location, on_loss)?;
        let snapshots =
            SnapshotFile::open(&snapshot_db, memory.pointer.as_ref().map(|p| p.id.as_str()))?;

        location.restrict_files();
        location.sync_names()?;
        // A corrupt file that `on_loss` has accepted may not be writable.
        log_file::arm(&log_db).or_else(on_loss)?;
        location.make_ballast(options.ballast_bytes);

        let poison = Arc::<Poison>::default();
        let damage = Arc::<Damage>::default();
        let inner = StoreShared {
            memory: Arc::new(Mutex::new(memory)),
            log: FileWriter::start(log_db, log, &poison, &damage, &options)?,
            snapshots: FileWriter::start(snapshot_db, snapshots, &poison, &damage, &options)?,
            room: Arc::new(Semaphore::new(log::WAITING_BYTES_MAX)),
            appended: Notify::new(),
            poison,
            damage,
            location,
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Watches for a disk error. The value changes once, to the first error, and the server
    /// then stops.
    pub fn poisoned(&self) -> watch::Receiver<Option<StoreError>> {
        self.inner.poison.subscribe()
    }

    /// Makes a small synced write, and waits for all earlier jobs of both files. `number` must
    /// differ from the last one, because SQLite does not write an unchanged row.
    pub(crate) async fn probe(&self, number: u64) -> Result<(), StoreError> {
        self.put_value("probe", Bytes::copy_from_slice(&number.to_le_bytes())).await?;
        self.snapshot("").await.map(drop)
    }

    /// Measures the data directory's file system, for a [`SpaceGauge`].
    pub fn space(&self) -> Result<Space, StoreError> {
        self.inner.location.space()
    }

    /// Returns whether a data file was deleted while the store was open.
    pub fn is_emptied(&self) -> bool {
        self.deleted_file().is_some()
    }

    /// The name of a deleted data file. It is a WAL only if both databases exist, so that a
    /// graceful shutdown loses nothing.
    pub(crate) fn deleted_file(&self) -> Option<String> {
        self.inner.location.deleted_file()
    }

    /// Deletes the ballast file, which only reserves space, so that a full disk has room for a
    /// final checkpoint. Returns `false` if there is no such file.
    pub fn drop_ballast(&self) -> Result<bool, StoreError> {
        self.inner.location.drop_ballast()
    }

    /// Returns statistics since the store was opened.
    pub fn stats(&self) -> StoreStats {
        StoreStats { log: self.inner.log.stats(), snapshots: self.inner.snapshots.stats() }
    }

    /// The durations of the log's commits, including their fsyncs.
    pub(crate) fn fsync_times(&self) -> Arc<Histogram> {
        self.inner.log.commit_times()
    }

    /// Returns whether both handles refer to the same store.
    pub fn is(&self, other: &Store) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    /// Finishes pending jobs, checkpoints the files and closes them. Later calls fail.
    pub async fn close(&self) -> Result<(), StoreError> {
        let snapshots = self.inner.snapshots.close().await;
        let log = self.inner.log.close().await;
        snapshots.and(log)
    }

    /// Closes the files as a crash would: pending jobs are neither executed nor completed, and
    /// nothing more is written. Blocks until any running transaction finishes. For tests and
    /// simulations.
    pub fn abandon(&self) {
        self.inner.log.abandon();
        self.inner.snapshots.abandon();
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("log", &self.log_state()).finish_non_exhaustive()
    }
}

/// Opens a file. A new file is closed, synced and opened again, so that a server never votes with a
/// file that could disappear after a power failure.
fn open_file(
    file: &schema::DatabaseFile,
    options: &StoreOptions,
    location: &FileLocation,
    on_loss: OnLoss<'_>,
) -> Result<Connection, StoreError> {
    let (db, is_new) = connect(file, options, on_loss)?;
    if !is_new {
        return Ok(db);
    }
    drop(db);
    location.sync_new_file(file.name)?;
    connect(file, options, on_loss).map(|(db, _)| db)
}

#[cfg(test)]
pub(crate) fn test_store(dir: &tempfile::TempDir) -> Store {
    let options = StoreOptions {
        writer: WriterMode::Inline,
        allow_volatile: true,
        ballast_bytes: 0,
        ..StoreOptions::new(dir.path().to_owned())
    };
    Store::open(options).expect("a store")
}
