//! Remembers that a server refused to start because its WAL was corrupt. Opening `raft.db` with any
//! SQLite tool deletes that WAL, and leaves a valid database that lacks acknowledged entries. A
//! marker file keeps the server from voting with that database.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use super::StoreError;
use super::fsync::sync;

pub(super) const MARKER: &str = "raft.db-corrupt";

/// Passes on the result of checking the WAL, and records a corruption. Fails if an earlier start
/// has recorded one.
pub(super) fn check(dir: &Path, wal: Result<(), StoreError>) -> Result<(), StoreError> {
    let marker = dir.join(MARKER);
    if let Err(StoreError::Corrupt { .. }) = wal
        && let Err(error) =
            File::create(&marker).and_then(|file| file.sync_all()).and_then(|()| sync(dir))
    {
        tracing::error!(
            %error,
            "failed to create {MARKER}: do not open raft.db with any tool, or the next start will accept it"
        );
    }
    wal?;

    match marker.try_exists().map_err(failed("reading"))? {
        true => Err(StoreError::bad_file(
            "raft.db",
            "an earlier start found its WAL corrupt, so commits may be missing",
        )),
        false => Ok(()),
    }
}

/// Deletes the marker of a database that no longer exists. Call this before creating a new one.
pub(super) fn forget(dir: &Path) -> Result<(), StoreError> {
    match fs::remove_file(dir.join(MARKER)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync(dir)).map_err(failed("deleting")),
    }
}

fn failed(doing: &'static str) -> impl Fn(io::Error) -> StoreError {
    move |error| StoreError::Io { file: MARKER, doing, source: Arc::new(error) }
}
