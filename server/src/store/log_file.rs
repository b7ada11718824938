//! The writer's operations on `raft.db`: log rows, small named values, the floor (the last purged
//! entry) and the snapshot pointer.
//!
//! - Rows at or below the stored floor are purged: no read returns them, and each transaction
//!   deletes a few.
//! - Rows above the floor are contiguous after every transaction.

use super::batch::FileOps;
use super::connect::complete_checkpoint;
use super::needs_wal::{self, NEEDS_WAL};
use super::schema::{checksum, checksum_at, encode_floor, encode_pointer, from_sql, to_sql};
use super::slices::verify_slice;
use super::{Entries, Floor, SnapshotPointer, StoreError, schema};
use bytes::Bytes;
use rusqlite::{Connection, Row, params};
use std::collections::BTreeMap;
use std::ops::Range;

/// Names of the store's own values. Callers' names get the prefix `schema::NODE`, so the two
/// cannot collide.
pub(super) const VOTE: &str = "raft/vote";
pub(super) const COMMITTED: &str = "raft/committed";
pub(super) const FLOOR: &str = "raft/floor";
pub(super) const BEGIN: &str = "raft/begin";
pub(super) const POINTER: &str = "raft/snapshot";

/// A transaction deletes at most this many purged rows and bytes, or twice what the previous one
/// appended. That keeps transactions short without letting purged rows accumulate. Bytes are
/// limited too, because deleting a row reads all its pages.
const PURGE_ROWS: u64 = 256;
const PURGE_BYTES: u64 = 4 << 20;

pub(super) enum LogWork {
    Append(Entries),
    Truncate(u64),
    /// Writes a named value. The name includes its prefix.
    Put(String, Bytes),
    Switch(SnapshotPointer, Option<Floor>),
    /// Reads a range of entries, up to a byte limit. The entries were in the log when the read
    /// was queued.
    Read(Range<u64>, usize),
    /// See [`verify_slice`].
    Verify(Option<u64>),
}

/// Values that are written along with the next transaction, but never trigger one. Newer values
/// replace older ones.
#[derive(Default)]
pub(super) struct LogPiggyback {
    pub(super) committed: Option<Bytes>,
    pub(super) floor: Option<Floor>,
}

pub(super) struct LogFile {
    floor: Option<u64>,
    /// Where the log begins: after the floor, or at its first row.
    begin: Option<u64>,
    /// There may be purged rows to delete.
    has_purged: bool,
    /// The number of rows appended since the last cleanup. `fresh_bytes` is their size.
    fresh_rows: u64,
    fresh_bytes: u64,
}

impl LogFile {
    pub(super) fn new(floor: Option<u64>, begin: Option<u64>) -> Self {
        Self { floor, begin, has_purged: floor.is_some(), fresh_rows: 0, fresh_bytes: 0 }
    }

    fn append(&mut self, db: &Connection, rows: &[(u64, Bytes)]) -> Result<(), StoreError> {
        if self.begin.is_none()
            && let Some((first, _)) = rows.first()
        {
            // Record where a log without a floor begins. Otherwise the startup scan could not
            // detect the loss of its first rows.
            put(db, BEGIN, &first.to_le_bytes())?;
            self.begin = Some(*first);
        }

        let failed = |e| StoreError::from_sqlite(Self::FILE, "appending", e);
        let mut insert = db
            .prepare_cached("INSERT INTO log(idx, crc, data) VALUES(?1, ?2, ?3)")
            .map_err(failed)?;
        for (index, data) in rows {
            insert
                .execute(params![to_sql(*index)?, checksum_at(*index, data), data.as_ref()])
                .map_err(failed)?;
            self.fresh_rows += 1;
            self.fresh_bytes += data.len() as u64;
        }
        Ok(())
    }

    fn truncate(&mut self, db: &Connection, from: u64) -> Result<(), StoreError> {
        Self::run(db, "truncating", "DELETE FROM log WHERE idx >= ?1", params![to_sql(from)?])?;
        if self.floor.is_none() && self.begin.is_some_and(|begin| from <= begin) {
            Self::run(db, "truncating", "DELETE FROM value WHERE name = ?1", params![BEGIN])?;
            self.begin = None;
        }
        Ok(())
    }

    fn move_floor(&mut self, db: &Connection, floor: &Floor) -> Result<(), StoreError> {
        if self.floor.is_some_and(|f| f >= floor.index) {
            return Ok(());
        }
        put(db, FLOOR, &encode_floor(floor))?;
        self.floor = Some(floor.index);
        self.begin = Some(floor.index + 1);
        self.has_purged = true;
        Ok(())
    }

    /// Deletes some purged rows, oldest first. Runs only as part of a transaction that another
    /// job triggered.
    fn delete_purged_rows(&mut self, db: &Connection) -> Result<(), StoreError> {
        let rows_max = PURGE_ROWS.max(2 * std::mem::take(&mut self.fresh_rows));
        let bytes_max = PURGE_BYTES.max(2 * std::mem::take(&mut self.fresh_bytes));
        let Some(floor) = self.floor else { return Ok(()) };
        if !self.has_purged {
            return Ok(());
        }

        let last = last_to_delete(db, to_sql(floor)?, to_sql(rows_max)?, to_sql(bytes_max)?)
            .map_err(|e| StoreError::from_sqlite(Self::FILE, "purging", e))?;
        self.has_purged = last.is_some();
        if let Some(last) = last {
            Self::run(db, "purging", "DELETE FROM log WHERE idx <= ?1", params![last])?;
        }
        Ok(())
    }

    fn verify(&self, db: &Connection, before: Option<u64>) -> Result<Entries, StoreError> {
        let rows = verify_slice(db, &schema::RAFT, before)?;
        if before.is_none() {
            values(db)?;
        }

        let has_gap =
            |pair: &&[(u64, Bytes)]| Some(pair[0].0) > self.begin && pair[0].0 != pair[1].0 + 1;
        match rows.windows(2).find(has_gap) {
            Some(pair) => Err(StoreError::bad_row(Self::FILE, "log", pair[0].0 - 1, "is missing")),
            None => Ok(rows),
        }
    }
}

impl FileOps for LogFile {
    type Work = LogWork;
    /// The entries that a read found; empty for a write.
    type Reply = Entries;
    type Piggyback = LogPiggyback;

    const FILE: &'static str = schema::RAFT.name;
    const WRITES_ARE_OPTIONAL: bool = false;

    fn checkpoint(db: &Connection, mode: &str) -> Result<(), StoreError> {
        // Arming includes a checkpoint that does not truncate.
        if mode == "TRUNCATE" {
            complete_checkpoint(db, Self::FILE, mode)?;
        }
        arm(db)
    }

    fn writes(work: &LogWork) -> bool {
        !matches!(work, LogWork::Read(..) | LogWork::Verify(_))
    }

    fn perform(&mut self, db: &Connection, work: LogWork) -> Result<Entries, StoreError> {
        match work {
            LogWork::Append(rows) => self.append(db, &rows)?,
            LogWork::Truncate(from) => self.truncate(db, from)?,
            LogWork::Put(name, data) => put(db, &name, &data)?,
            LogWork::Switch(pointer, floor) => {
                put(db, POINTER, &encode_pointer(&pointer))?;
                if let Some(floor) = floor {
                    self.move_floor(db, &floor)?;
                }
            }
            LogWork::Read(range, bytes_max) => return read(db, range, bytes_max),
            LogWork::Verify(before) => return self.verify(db, before),
        }
        Ok(Entries::new())
    }

    fn clean_up(&mut self, db: &Connection) -> Result<(), StoreError> {
        self.delete_purged_rows(db)
    }

    fn write_piggyback(
        &mut self,
        db: &Connection,
        piggyback: LogPiggyback,
    ) -> Result<(), StoreError> {
        if let Some(committed) = piggyback.committed {
            put(db, COMMITTED, &committed)?;
        }
        piggyback.floor.map_or(Ok(()), |floor| self.move_floor(db, &floor))
    }
}

/// Checks that a row is entry `wanted` of the log, and returns the entry.
pub(super) fn checked_row(row: &Row<'_>, wanted: u64) -> Result<Bytes, StoreError> {
    let bad = |what: String| StoreError::bad_row(LogFile::FILE, "log", wanted, what);
    let columns = || -> rusqlite::Result<(i64, i64, &[u8])> {
        Ok((row.get(0)?, row.get(1)?, row.get_ref(2)?.as_blob()?))
    };
    let (index, crc, data) = columns().map_err(|e| bad(format!("unreadable ({e})")))?;

    let index = from_sql(index);
    if index != wanted {
        return Err(bad(format!("is missing, the next row is {index}")));
    }
    if crc != checksum_at(index, data) {
        return Err(bad("checksum mismatch".to_owned()));
    }
    Ok(Bytes::copy_from_slice(data))
}

/// Reads and verifies all named values.
pub(super) fn values(db: &Connection) -> Result<BTreeMap<String, Bytes>, StoreError> {
    let failed = |e| StoreError::from_sqlite(LogFile::FILE, "reading the values", e);
    let mut select =
        db.prepare("SELECT name, crc, data FROM value ORDER BY name").map_err(failed)?;
    let mut rows = select.query([]).map_err(failed)?;

    let mut values = BTreeMap::new();
    while let Some(row) = rows.next().map_err(failed)? {
        let (name, data) = checked_value(row)?;
        values.insert(name, data);
    }
    Ok(values)
}

fn checked_value(row: &Row<'_>) -> Result<(String, Bytes), StoreError> {
    let columns = || -> rusqlite::Result<(&str, i64, &[u8])> {
        Ok((row.get_ref(0)?.as_str()?, row.get(1)?, row.get_ref(2)?.as_blob()?))
    };
    let (name, crc, data) = columns().map_err(|e| {
        StoreError::bad_row(LogFile::FILE, "value", "?", format!("unreadable ({e})"))
    })?;

    if crc != checksum(name.as_bytes(), data) {
        return Err(StoreError::bad_row(LogFile::FILE, "value", name, "checksum mismatch"));
    }
    Ok((name.to_owned(), Bytes::copy_from_slice(data)))
}

/// Reads up to `bytes_max` from the start of `range`. The range is known to be in the log, so a
/// missing row means corruption.
fn read(db: &Connection, range: Range<u64>, bytes_max: usize) -> Result<Entries, StoreError> {
    let failed = |e| StoreError::from_sqlite(LogFile::FILE, "reading the log", e);
    let mut select = db
        .prepare_cached("SELECT idx, crc, data FROM log WHERE idx >= ?1 AND idx < ?2 ORDER BY idx")
        .map_err(failed)?;
    let mut rows =
        select.query(params![to_sql(range.start)?, to_sql(range.end)?]).map_err(failed)?;

    let mut found = Vec::new();
    let mut bytes = 0;
    for wanted in range {
        let Some(row) = rows.next().map_err(failed)? else {
            return Err(StoreError::bad_row(LogFile::FILE, "log", wanted, "is missing"));
        };
        let data = checked_row(row, wanted)?;
        bytes += data.len();
        if bytes > bytes_max && !found.is_empty() {
            break;
        }
        found.push((wanted, data));
    }
    Ok(found)
}

/// The last purged row to delete in this transaction. SQLite knows a row's length without reading
/// the row.
fn last_to_delete(
    db: &Connection,
    floor: i64,
    rows_max: i64,
    bytes_max: i64,
) -> rusqlite::Result<Option<i64>> {
    let mut select = db.prepare_cached(
        "SELECT idx, length(data) FROM log WHERE idx <= ?1 ORDER BY idx LIMIT ?2",
    )?;
    let mut rows = select.query(params![floor, rows_max])?;

    let mut last = None;
    let mut bytes = 0;
    while let Some(row) = rows.next()? {
        bytes += row.get::<_, i64>(1)?;
        if bytes > bytes_max && last.is_some() {
            break;
        }
        last = Some(row.get(0)?);
    }
    Ok(last)
}

/// Checkpoints and restarts the WAL, so that the main file has the row that `needs_wal.rs` checks.
/// Call this before the first write that is acknowledged, and after every other checkpoint. The
/// WAL's name must be on disk.
pub(super) fn arm(db: &Connection) -> Result<(), StoreError> {
    put(db, NEEDS_WAL, &needs_wal::boot(db)?)?;
    complete_checkpoint(db, LogFile::FILE, "RESTART")?;
    LogFile::run(db, "restarting the WAL", "DELETE FROM value WHERE name = ?1", [NEEDS_WAL])?;
    Ok(())
}

fn put(db: &Connection, name: &str, data: &[u8]) -> Result<(), StoreError> {
    let sql = "INSERT INTO value(name, crc, data) VALUES(?1, ?2, ?3)
               ON CONFLICT(name) DO UPDATE SET crc = excluded.crc, data = excluded.data";
    LogFile::run(db, "writing a value", sql, params![name, checksum(name.as_bytes(), data), data])
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_with_purged_rows(rows: u64, len: usize) -> (Connection, LogFile) {
        let db = Connection::open_in_memory().unwrap();
        schema::create(&db, &schema::RAFT).unwrap();
        let mut file = LogFile::new(None, None);
        let rows: Vec<_> = (0..rows).map(|i| (i, Bytes::from(vec![0; len]))).collect();
        file.append(&db, &rows).unwrap();
        (file.fresh_rows, file.fresh_bytes) = (0, 0);
        let floor = Floor { index: rows.len() as u64 - 1, data: Bytes::new() };
        file.move_floor(&db, &floor).unwrap();
        (db, file)
    }

    fn rows_left(db: &Connection) -> u64 {
        db.query_row("SELECT count(*) FROM log", [], |r| r.get(0).map(from_sql)).unwrap()
    }

    #[test]
    fn a_transaction_deletes_a_bounded_number_of_the_oldest_purged_rows() {
        let (db, mut file) = file_with_purged_rows(1000, 10);
        file.delete_purged_rows(&db).unwrap();
        assert_eq!(rows_left(&db), 1000 - PURGE_ROWS);
        let first =
            db.query_row("SELECT min(idx) FROM log", [], |r| r.get(0).map(from_sql)).unwrap();
        assert_eq!(first, PURGE_ROWS);
        // A large append raises the limit to twice the number of appended rows.
        file.fresh_rows = 300;
        file.delete_purged_rows(&db).unwrap();
        assert_eq!(rows_left(&db), 1000 - PURGE_ROWS - 600);
    }

    #[test]
    fn a_transaction_deletes_a_bounded_number_of_bytes_but_at_least_one_row() {
        let (db, mut file) = file_with_purged_rows(8, 1 << 20);
        file.delete_purged_rows(&db).unwrap();
        assert_eq!(rows_left(&db), 4);
        let (db, mut file) = file_with_purged_rows(2, 6 << 20);
        file.delete_purged_rows(&db).unwrap();
        assert_eq!(rows_left(&db), 1);
    }
}
