//! Storage errors, grouped by what the operator can do about them.
//!
//! There are four kinds:
//! - The store fails to *open*. The message says why, and what to do.
//! - The store rejects a *call*. This indicates a bug in the caller, and changes nothing.
//! - A *read* fails. The store records that as damage (`damage.rs`), and keeps working.
//! - The *disk* has failed. This is permanent (see [`Poison`]), and the server stops serving
//!   (`node/lifecycle.rs`).

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

use crate::system::advice::CHECK_QUORUM_FIRST;

/// Why a call to the store failed. Cheap to clone, because one failed commit is reported to
/// many callers.
#[derive(Debug, Clone, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say what the fields are")]
pub enum StoreError {
    /// A row or page is corrupt or was modified externally. If the corruption is not in a known
    /// row, `table` and `row` are `-`.
    #[error(
        "{file}: {}{what}. This server's disk cannot be trusted: replace the server, and do not repair or copy the file. \
         {CHECK_QUORUM_FIRST}",
        if *table == "-" { String::new() } else { format!("table {table}, row {row}: ") }
    )]
    Corrupt {
        file: &'static str,
        table: &'static str,
        row: String,
        what: String,
        #[source]
        source: Option<Arc<rusqlite::Error>>,
    },

    /// The server crashed, and `raft.db-wal` has been deleted or emptied since.
    #[error(
        "raft.db-wal is missing or empty, but the server did not shut down cleanly, so acknowledged changes may be lost. \
         If the file was moved, put it back, overwriting the empty one, and restart. Otherwise, replace the server. \
         {CHECK_QUORUM_FIRST}"
    )]
    MissingWal,

    /// The disk is full. The write in progress was not acknowledged.
    #[error(
        // Do not reword the first sentence: the documentation tells operators to search for it.
        "{file}: the disk is full, or a quota is used up. Free up space (you can delete the ballast \
         file), then restart the server; no acknowledged data was lost"
    )]
    DiskFull {
        file: &'static str,
        #[source]
        source: Arc<dyn std::error::Error + Send + Sync>,
    },

    /// A read or write failed. After a failed fsync, the page cache may differ from the disk, so
    /// the store does not retry.
    #[error(
        "{file}: {doing} failed. Do not restart on this disk: replace the server, or reboot the host first. \
         {CHECK_QUORUM_FIRST}"
    )]
    Io {
        file: &'static str,
        doing: &'static str,
        #[source]
        source: Arc<dyn std::error::Error + Send + Sync>,
    },

    /// The data directory or a file in it is inaccessible, or SQLite has run out of memory. The
    /// data is intact.
    #[error("{what}: {doing} failed. {}", access_advice(&**source))]
    Access {
        what: String,
        doing: &'static str,
        #[source]
        source: Arc<dyn std::error::Error + Send + Sync>,
    },

    /// SQLite does not meet the store's requirements: it ignored a setting, or its version is
    /// too old.
    #[error("{file}: {what}. This build is not safe to run on this host")]
    Unfit { file: &'static str, what: String },

    /// The data directory was written by a newer release.
    #[error(
        "{file} has format version {found}, but this server supports only up to {known}: run the newer \
         release that wrote it, or replace the server. {CHECK_QUORUM_FIRST}"
    )]
    Newer { file: &'static str, found: i64, known: i64 },

    /// The file is a SQLite database that RaftLock did not create.
    #[error(
        "{file} is not a RaftLock database: check --data-dir. If the path is right, the file is corrupt. {CHECK_QUORUM_FIRST}"
    )]
    Foreign { file: &'static str },

    /// Another process has the data directory open.
    #[error(
        "{file} is in use by another process: each server needs its own data directory (--data-dir)"
    )]
    InUse { file: &'static str },

    /// The data directory is on a file system that loses its data on reboot.
    #[error(
        "{dir} is on {kind}, which loses its data on reboot: use a persistent disk, or set `allow-volatile-data`"
    )]
    Volatile { dir: PathBuf, kind: &'static str },

    /// The data directory would be lost with its container.
    #[error(
        "{dir} is on a container's overlay file system, so a new container would forget every lock: mount a volume there, or set `allow-volatile-data`"
    )]
    Overlay { dir: PathBuf },

    /// The data directory is on a file system with unreliable file locking and fsync.
    #[error("{dir} is on {kind}, where file locking and fsync are unreliable: use a local disk")]
    Remote { dir: PathBuf, kind: &'static str },

    /// The disk failed earlier. The source is the first error.
    #[error("the store has stopped after a disk error")]
    Poisoned(#[source] Arc<StoreError>),

    /// The store was closed or abandoned.
    #[error("the store is closed")]
    Closed,

    /// There is no such snapshot or chunk. Nothing was changed.
    #[error("{what} is not in the store")]
    Missing { what: String },

    /// The caller violated a precondition. Nothing was changed.
    #[error("invalid call to the store: {0}")]
    Misuse(String),
}

impl StoreError {
    /// Converts a SQLite error to the variant that says what to do about it.
    pub(super) fn from_sqlite(
        file: &'static str,
        doing: &'static str,
        error: rusqlite::Error,
    ) -> Self {
        use rusqlite::Error::{
            FromSqlConversionFailure, IntegralValueOutOfRange, InvalidColumnType, Utf8Error,
        };
        use rusqlite::ErrorCode::{
            CannotOpen, ConstraintViolation, DatabaseBusy, DatabaseCorrupt, DatabaseLocked,
            DiskFull, NotADatabase, OutOfMemory, PermissionDenied, ReadOnly,
        };

        let code = match &error {
            // The store writes no row that it cannot read, and none that violates a constraint.
            FromSqlConversionFailure(..)
            | IntegralValueOutOfRange(..)
            | InvalidColumnType(..)
            | Utf8Error(..) => Some(DatabaseCorrupt),
            other => other.sqlite_error_code(),
        };

        let source = Arc::new(error);
        match code {
            Some(DiskFull) => Self::DiskFull { file, source },
            Some(ConstraintViolation | DatabaseCorrupt | NotADatabase) => Self::Corrupt {
                file,
                table: "-",
                row: "-".to_owned(),
                what: format!("SQLite detected corruption while {doing}"),
                source: Some(source),
            },
            Some(DatabaseBusy | DatabaseLocked) => Self::InUse { file },
            Some(CannotOpen | OutOfMemory | PermissionDenied | ReadOnly) => {
                Self::Access { what: file.to_owned(), doing, source }
            }
            _ => Self::Io { file, doing, source },
        }
    }

    /// Turns an I/O error into `DiskFull` if `errno` shows that a write exceeded a quota or a file
    /// size limit. Such a write leaves the stored data intact. A failed fsync may have lost data,
    /// so it always remains an I/O error.
    pub(super) fn with_errno(self, errno: i32) -> Self {
        let is_write = |source: &(dyn std::error::Error + 'static)| {
            let code = source.downcast_ref().and_then(rusqlite::Error::sqlite_extended_error_code);
            code == Some(rusqlite::ffi::SQLITE_IOERR_WRITE)
        };
        let kind = io::Error::from_raw_os_error(errno).kind();

        match self {
            Self::Io { file, source, .. }
                if matches!(kind, ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge)
                    && is_write(&*source) =>
            {
                Self::DiskFull { file, source }
            }
            other => other,
        }
    }

    /// The error for a corrupt or missing row.
    pub(super) fn bad_row(
        file: &'static str,
        table: &'static str,
        row: impl ToString,
        what: impl Into<String>,
    ) -> Self {
        Self::Corrupt { file, table, row: row.to_string(), what: what.into(), source: None }
    }

    /// The error for corruption outside the rows.
    pub(super) fn bad_file(file: &'static str, what: impl Into<String>) -> Self {
        Self::bad_row(file, "-", "-", what)
    }

    /// Whether the call was rejected before anything was changed, so that the store continues
    /// to work.
    pub(super) fn is_rejection(&self) -> bool {
        matches!(self, Self::Missing { .. } | Self::Misuse(_))
    }
}

fn access_advice(source: &(dyn std::error::Error + 'static)) -> &'static str {
    match source.downcast_ref().and_then(rusqlite::Error::sqlite_error_code) {
        Some(rusqlite::ErrorCode::OutOfMemory) => "Give the server more memory, and restart it",
        _ => "Check the path, its permissions and its mount",
    }
}

/// Holds the store's first disk error. `raft.db` and `snapshots.db` share one `Poison`, because
/// they are on the same disk.
///
/// The error is permanent. After a failed sync Linux marks the pages clean, so a second sync
/// reports success for bytes that never reached the disk. A failed COMMIT may also turn out to be
/// committed after a crash. The store therefore returns this error to every pending and later call,
/// and writes nothing more. Whether the process exits is decided elsewhere.
#[derive(Debug, Default)]
pub(super) struct Poison(watch::Sender<Option<StoreError>>);

impl Poison {
    /// Keeps `cause` if it is the first error; returns the error that every caller gets from
    /// now on.
    pub(super) fn set(&self, cause: StoreError) -> StoreError {
        self.0.send_if_modified(|first| {
            if first.is_some() {
                return false;
            }
            tracing::error!(
                %cause,
                "the store has stopped: no further writes are made or acknowledged"
            );
            *first = Some(cause.clone());
            true
        });
        self.error().unwrap_or(StoreError::Poisoned(Arc::new(cause)))
    }

    /// The error that callers get; `None` while the disk works.
    pub(super) fn error(&self) -> Option<StoreError> {
        self.0.borrow().clone().map(|cause| StoreError::Poisoned(Arc::new(cause)))
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Option<StoreError>> {
        self.0.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::ffi;

    use super::*;

    #[test]
    fn running_out_of_memory_is_not_a_disk_failure() {
        let error = rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_NOMEM), None);
        let error = StoreError::from_sqlite("raft.db", "appending", error);
        assert!(matches!(error, StoreError::Access { .. }), "{error:?}");
        assert_eq!(
            error.to_string(),
            "raft.db: appending failed. Give the server more memory, and restart it"
        );
    }
}
