//! Verifies either file a slice at a time, so that its writer can commit in between.

use bytes::Bytes;
use rusqlite::Connection;

use super::schema::{self, DatabaseFile, checksum_at, from_sql, to_sql};
use super::{Entries, StoreError};

/// The size of a slice. It is small, because the next commit waits for it.
const SLICE_BYTES: usize = 256 << 10;

/// Each row counts as at least this large, so that a slice of small rows takes no longer.
pub(super) const ROW_BYTES_MIN: usize = 256;

/// The key above all rows, at which a check starts.
const KEY_END: u64 = i64::MAX as u64;

/// Verifies and returns one slice of a file's large table: the rows below the key `before`, in
/// descending order. The first slice has no `before`. It also empties SQLite's cache, and checks
/// the structure of the small tables.
pub(super) fn verify_slice(
    db: &Connection,
    file: &DatabaseFile,
    before: Option<u64>,
) -> Result<Entries, StoreError> {
    let failed = |e| StoreError::from_sqlite(file.name, "verifying the file", e);
    if before.is_none() {
        db.release_memory().map_err(failed)?;
        schema::check(db, file)?;
        schema::quick_check(db, file.name, file.small_table)?;
    }

    let (table, key) = file.large_table;
    let sql = format!("SELECT {key}, crc, data FROM {table} WHERE {key} < ?1 ORDER BY {key} DESC");
    let mut select = db.prepare_cached(&sql).map_err(failed)?;
    let mut rows = select.query([to_sql(before.unwrap_or(KEY_END))?]).map_err(failed)?;

    let mut found = Entries::new();
    let mut bytes = 0;
    let mut above = before.unwrap_or(KEY_END);
    while bytes < SLICE_BYTES
        && let Some(row) = rows.next().map_err(failed)?
    {
        let at = from_sql(row.get(0).map_err(failed)?);
        match (row.get::<_, i64>(1), row.get::<_, Vec<u8>>(2)) {
            // The order is checked too, or a corrupt B-tree could make the check loop forever.
            (Ok(crc), Ok(data)) if crc == checksum_at(at, &data) && at < above => {
                bytes += data.len().max(ROW_BYTES_MIN);
                above = at;
                found.push((at, Bytes::from(data)));
            }
            _ => return Err(StoreError::bad_row(file.name, table, at, "checksum mismatch")),
        }
    }
    Ok(found)
}
