//! The schema of `raft.db` and `snapshots.db`: their tables, their format version, and how numbers
//! and small records are stored in columns.
//!
//! A release can read the files of older releases, and rejects a newer format with
//! [`StoreError::Newer`]. A file whose first transaction was never committed counts as absent, and
//! is created again.

use super::{Floor, SnapshotPointer, StoreError};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use rusqlite::Connection;
use rusqlite::types::Value;

/// The name of the lock history's file. `history_writer.rs` has its tables.
pub(super) const HISTORY_FILE: &str = "history.db";

/// The prefix of the names of callers' values in `raft.db`.
pub(super) const NODE: &str = "node/";

/// One of the two SQLite files.
pub(super) struct DatabaseFile {
    pub(super) name: &'static str,
    /// Every release must use exactly this text, see [`check`].
    tables: &'static str,
    pub(super) small_table: &'static str,
    /// The name of the table that holds the bulk of the data, and of its key.
    pub(super) large_table: (&'static str, &'static str),
}

/// The Raft log, and small named values: the vote, the floor (the last purged entry), the snapshot
/// pointer and the server's identity.
///
/// Log rows are appended at the end of one B-tree and deleted at its beginning.
pub(super) const RAFT: DatabaseFile = DatabaseFile {
    name: "raft.db",
    tables: "CREATE TABLE log(idx INTEGER PRIMARY KEY, crc INTEGER NOT NULL, data BLOB NOT NULL);
             CREATE TABLE value(name TEXT PRIMARY KEY, crc INTEGER NOT NULL, data BLOB NOT NULL) WITHOUT ROWID;",
    small_table: "value",
    large_table: ("log", "idx"),
};

/// Snapshots, in a file of their own so that writing one does not block commits of the log.
///
/// `chunks` is null while a snapshot is unfinished. A chunk's key consists of its snapshot's number
/// and its position, see `snapshot_rows`; chunks whose snapshot has no row are garbage.
pub(super) const SNAPSHOTS: DatabaseFile = DatabaseFile {
    name: "snapshots.db",
    tables:
        "CREATE TABLE snapshot(number INTEGER PRIMARY KEY, id TEXT NOT NULL UNIQUE, chunks INTEGER,
                                   crc INTEGER NOT NULL, meta BLOB NOT NULL);
             CREATE TABLE chunk(at INTEGER PRIMARY KEY, crc INTEGER NOT NULL, data BLOB NOT NULL);",
    small_table: "snapshot",
    large_table: ("chunk", "at"),
};

/// The newest format that this server reads, and the one it writes.
const FORMAT: i64 = 1;

/// "RLCK": distinguishes our files from other SQLite files.
const APPLICATION_ID: i64 = 0x524C_434B;

/// Whether no transaction was ever committed to the file. Rejects a file that is not ours or has a
/// newer format. Changes nothing.
pub(super) fn is_new(db: &Connection, file: &DatabaseFile) -> Result<bool, StoreError> {
    let number =
        |sql: &'static str| match pragma(db, file.name, sql)?.first().and_then(|row| row.first()) {
            Some(Value::Integer(n)) => Ok(*n),
            other => Err(StoreError::Unfit {
                file: file.name,
                what: format!("{sql} returned {other:?}"),
            }),
        };

    let application = number("PRAGMA application_id")?;
    let format = number("PRAGMA user_version")?;
    if application == APPLICATION_ID {
        return match format {
            ..=FORMAT => Ok(false),
            found => Err(StoreError::Newer { file: file.name, found, known: FORMAT }),
        };
    }

    match (application, format, number("SELECT count(*) FROM sqlite_schema")?) {
        (0, 0, 0) => Ok(true),
        _ => Err(StoreError::Foreign { file: file.name }),
    }
}

/// Creates the tables in one transaction: after a crash there are all of them or none.
pub(super) fn create(db: &Connection, file: &DatabaseFile) -> Result<(), StoreError> {
    let sql = format!(
        "BEGIN IMMEDIATE; {} PRAGMA application_id={APPLICATION_ID}; PRAGMA user_version={FORMAT}; COMMIT;",
        file.tables
    );
    db.execute_batch(&sql)
        .map_err(|e| StoreError::from_sqlite(file.name, "creating the tables", e))?;

    if !db.is_autocommit() {
        let what = "the transaction is still open after the first COMMIT".to_owned();
        return Err(StoreError::Unfit { file: file.name, what });
    }
    Ok(())
}

/// Compares the stored schema with the expected one. SQLite has no checksum for its text, and one
/// flipped bit in `PRIMARY KEY` hides every row.
pub(super) fn check(db: &Connection, file: &DatabaseFile) -> Result<(), StoreError> {
    // ANALYZE adds tables of statistics, which change no data.
    let rows = "SELECT hex(type), hex(name), hex(tbl_name), hex(sql) FROM sqlite_schema WHERE name NOT GLOB 'sqlite_stat[1-4]'";
    let fresh = Connection::open_in_memory()
        .map_err(|e| StoreError::from_sqlite(file.name, "checking the schema", e))?;
    create(&fresh, file)?;
    if pragma(db, file.name, rows)? != pragma(&fresh, file.name, rows)? {
        return Err(StoreError::bad_file(file.name, "the schema is corrupt or was modified"));
    }
    Ok(())
}

/// Checks the structure of a table's pages. If `scope` is a number, checks the whole file, and
/// reports that many errors.
pub(super) fn quick_check(
    db: &Connection,
    file: &'static str,
    scope: &str,
) -> Result<(), StoreError> {
    let health = pragma(db, file, &format!("PRAGMA quick_check({scope})"))?;
    let is_intact = health == [[Value::Text("ok".to_owned())]];
    is_intact.ok_or_else(|| {
        StoreError::bad_file(file, format!("quick_check returned {:?}", health.first()))
    })
}

/// Steps a statement to completion, because some errors appear only at the last step, and returns
/// its rows.
pub(super) fn pragma(
    db: &Connection,
    file: &'static str,
    sql: &str,
) -> Result<Vec<Vec<Value>>, StoreError> {
    let run = || -> rusqlite::Result<Vec<Vec<Value>>> {
        let mut statement = db.prepare_cached(sql)?;
        let columns = statement.column_count();
        let mut rows = statement.query([])?;
        let mut result = Vec::new();
        while let Some(row) = rows.next()? {
            result.push((0..columns).map(|i| row.get(i)).collect::<rusqlite::Result<_>>()?);
        }
        Ok(result)
    };
    run().map_err(|e| StoreError::from_sqlite(file, "reading or changing a setting", e))
}

/// Converts to SQLite's signed integers. A number above `i64::MAX` is not a valid index, so it is
/// rejected rather than wrapped.
pub(super) fn to_sql(number: u64) -> Result<i64, StoreError> {
    i64::try_from(number)
        .map_err(|_| StoreError::Misuse(format!("{number} exceeds the maximum index")))
}

/// The inverse of [`to_sql`]. The store never writes a negative number, and a corrupt one becomes
/// so large that every check rejects it.
pub(super) fn from_sql(number: i64) -> u64 {
    number.cast_unsigned()
}

/// The CRC32C of a row's key and data. Including the key detects a row that appears under the
/// wrong key.
pub(super) fn checksum(key: &[u8], data: &[u8]) -> i64 {
    i64::from(crc32c::crc32c_append(crc32c::crc32c(key), data))
}

/// CRC32C of a row whose key is a number.
pub(super) fn checksum_at(index: u64, data: &[u8]) -> i64 {
    checksum(&index.to_le_bytes(), data)
}

/// Encodes the floor as its index, followed by the caller's opaque data.
pub(super) fn encode_floor(floor: &Floor) -> Bytes {
    let mut out = BytesMut::with_capacity(8 + floor.data.len());
    out.put_u64_le(floor.index);
    out.put_slice(&floor.data);
    out.freeze()
}

pub(super) fn decode_floor(mut bytes: Bytes) -> Option<Floor> {
    let index = bytes.try_get_u64_le().ok()?;
    Some(Floor { index, data: bytes })
}

/// Encodes the snapshot pointer as a presence flag and value for `covers`, the length-prefixed id,
/// and the caller's opaque data.
pub(super) fn encode_pointer(pointer: &SnapshotPointer) -> Bytes {
    let mut out = BytesMut::with_capacity(17 + pointer.id.len() + pointer.meta.len());
    out.put_u8(u8::from(pointer.covers.is_some()));
    out.put_u64_le(pointer.covers.unwrap_or(0));
    out.put_u64_le(pointer.id.len() as u64);
    out.put_slice(pointer.id.as_bytes());
    out.put_slice(&pointer.meta);
    out.freeze()
}

pub(super) fn decode_pointer(mut bytes: Bytes) -> Option<SnapshotPointer> {
    let covers_any = bytes.try_get_u8().ok()? == 1;
    let covers = bytes.try_get_u64_le().ok()?;
    let id_len = usize::try_from(bytes.try_get_u64_le().ok()?).ok()?;

    if id_len > bytes.len() {
        return None;
    }
    let id = String::from_utf8(bytes.split_to(id_len).to_vec()).ok()?;
    Some(SnapshotPointer { id, covers: covers_any.then_some(covers), meta: bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_and_truncated_ones_are_rejected() {
        let floor = Floor { index: 7, data: Bytes::from_static(b"log id") };
        assert_eq!(decode_floor(encode_floor(&floor)), Some(floor));
        assert_eq!(decode_floor(Bytes::from_static(b"short")), None);
        for covers in [None, Some(0), Some(u64::MAX)] {
            let pointer =
                SnapshotPointer { id: "a-1".to_owned(), covers, meta: Bytes::from_static(b"m") };
            assert_eq!(decode_pointer(encode_pointer(&pointer)), Some(pointer.clone()));
            let cut = encode_pointer(&pointer).slice(..18);
            assert_eq!(decode_pointer(cut), None);
        }
    }

    #[test]
    fn a_row_under_another_key_has_another_checksum() {
        assert_ne!(checksum_at(1, b"x"), checksum_at(2, b"x"));
    }
}
