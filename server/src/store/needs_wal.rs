//! Detects a missing WAL. After a crash, `raft.db` without its WAL is a valid database that lacks
//! acknowledged entries, and SQLite opens it without a word.
//!
//! While the store is open, the main file has a row that the WAL deletes. The row is therefore
//! visible only if the WAL is gone, or after a crash in the middle of `log_file::arm`, which
//! leaves a WAL with a header. A clean close copies the deletion into the main file.
//!
//! So do a start and a truncating checkpoint. If the power fails in the middle of one of these
//! copies, and the WAL is then lost too, this check can miss it.
//!
//! The row's value is the server's boot count. In a data directory that a release before 0.2.0 has
//! used since, the row may remain although the WAL is empty. The later boot cancels the row.

use rusqlite::{Connection, OptionalExtension};

use super::schema::{NODE, RAFT};
use super::{StoreError, wal};

/// The name of the server's boot count, for [`Store::put_value`](super::Store::put_value).
pub const BOOT: &str = "boot";

pub(super) const NEEDS_WAL: &str = "raft/needs_wal";

/// Fails if the WAL is missing or empty, although the store was not closed. Call this before the
/// first checkpoint.
pub(super) fn check(db: &Connection) -> Result<(), StoreError> {
    if !wal::exists(db)? && value(db, NEEDS_WAL)? == Some(boot(db)?) {
        return Err(StoreError::MissingWal);
    }
    Ok(())
}

/// Empty before the first boot is counted.
pub(super) fn boot(db: &Connection) -> Result<Vec<u8>, StoreError> {
    Ok(value(db, &format!("{NODE}{BOOT}"))?.unwrap_or_default())
}

/// Does not verify the row: `scan.rs` and `verify.rs` do, and decide what corruption means.
fn value(db: &Connection, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
    let sql = "SELECT CAST(data AS BLOB) FROM value WHERE name = ?1";
    let value = db.query_row(sql, [name], |row| row.get(0)).optional();
    value.map_err(|error| StoreError::from_sqlite(RAFT.name, "reading a value", error))
}
