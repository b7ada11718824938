//! The rows of `snapshots.db`: their keys, and how they are read and checked.
//!
//! Snapshots are numbered in order, and stored in chunks. A chunk's key is
//! `snapshot number * 2^24 + chunk position`. Each snapshot is therefore one range of keys, and a
//! new one goes at the end of the `chunk` table. Chunks of a snapshot that is no longer in the
//! `snapshot` table are garbage.

use super::schema::{SNAPSHOTS, checksum, checksum_at, from_sql, to_sql};
use super::{SnapshotInfo, StoreError};
use bytes::Bytes;
use rusqlite::{Connection, OptionalExtension as _, Row};
use std::collections::{BTreeMap, VecDeque};

/// The maximum number of chunks in a snapshot: at 1 MiB a chunk, 16 TiB.
pub(super) const CHUNKS_MAX: u64 = 1 << 24;

/// A snapshot's metadata, which is available without reading its chunks.
pub(super) struct SnapshotHead {
    pub(super) number: u64,
    pub(super) info: SnapshotInfo,
}

/// The numbers of deleted snapshots that still have chunks. Takes one query per snapshot number.
pub(super) fn find_garbage(
    db: &Connection,
    snapshots: &BTreeMap<String, SnapshotHead>,
) -> Result<VecDeque<u64>, StoreError> {
    let failed = |e| StoreError::from_sqlite(SNAPSHOTS.name, "scanning for orphaned chunks", e);
    let mut next = db.prepare("SELECT min(at) FROM chunk WHERE at >= ?1").map_err(failed)?;

    let mut garbage = VecDeque::new();
    let mut from = 0;
    let first = |row: &Row<'_>| row.get::<_, Option<i64>>(0);
    while let Some(at) = next.query_row([to_sql(from)?], first).map_err(failed)? {
        let number = from_sql(at) / CHUNKS_MAX;
        if !snapshots.values().any(|s| s.number == number) {
            garbage.push_back(number);
        }
        from = (number + 1) * CHUNKS_MAX;
    }
    Ok(garbage)
}

/// Loads the finished snapshots; each must have all its chunks. The chunks' checksums are verified
/// when they are read.
pub(super) fn load(db: &Connection) -> Result<BTreeMap<String, SnapshotHead>, StoreError> {
    let failed = |e| StoreError::from_sqlite(SNAPSHOTS.name, "reading the snapshots", e);
    let mut select = db
        .prepare("SELECT number, id, chunks, crc, meta FROM snapshot WHERE chunks IS NOT NULL")
        .map_err(failed)?;
    let mut count = db
        .prepare(
            "SELECT count(*), coalesce(sum(length(data)), 0) FROM chunk WHERE at >= ?1 AND at < ?2",
        )
        .map_err(failed)?;

    let mut rows = select.query([]).map_err(failed)?;
    let mut snapshots = BTreeMap::new();
    while let Some(row) = rows.next().map_err(failed)? {
        let SnapshotHead { number, mut info } = checked_row(row)?;
        let (from, until) = (to_sql(number * CHUNKS_MAX)?, to_sql((number + 1) * CHUNKS_MAX)?);
        let (chunks, bytes): (i64, i64) =
            count.query_row([from, until], |r| Ok((r.get(0)?, r.get(1)?))).map_err(failed)?;

        if from_sql(chunks) != info.chunks {
            let what = format!("has {chunks} chunks, expected {}", info.chunks);
            return Err(StoreError::bad_row(SNAPSHOTS.name, "snapshot", info.id, what));
        }

        info.bytes = from_sql(bytes);
        snapshots.insert(info.id.clone(), SnapshotHead { number, info });
    }
    Ok(snapshots)
}

/// Decodes and verifies the row of a finished snapshot. The caller fills in the total size of
/// its chunks.
fn checked_row(row: &Row<'_>) -> Result<SnapshotHead, StoreError> {
    let columns = || -> rusqlite::Result<(i64, &str, i64, i64, &[u8])> {
        Ok((
            row.get(0)?,
            row.get_ref(1)?.as_str()?,
            row.get(2)?,
            row.get(3)?,
            row.get_ref(4)?.as_blob()?,
        ))
    };

    let bad =
        |row: String, what: String| StoreError::bad_row(SNAPSHOTS.name, "snapshot", row, what);
    let (number, id, chunks, crc, meta) =
        columns().map_err(|e| bad("?".to_owned(), format!("unreadable ({e})")))?;

    let chunks = from_sql(chunks);
    if crc != row_checksum(id, Some(chunks), meta) {
        return Err(bad(id.to_owned(), "checksum mismatch".to_owned()));
    }

    let meta = Bytes::copy_from_slice(meta);
    let info = SnapshotInfo { id: id.to_owned(), meta, chunks, bytes: 0, finished: true };
    Ok(SnapshotHead { number: from_sql(number), info })
}

pub(super) fn chunk(db: &Connection, number: u64, seq: u64) -> Result<Bytes, StoreError> {
    let at = number * CHUNKS_MAX + seq;
    let read = || -> rusqlite::Result<Option<(i64, Vec<u8>)>> {
        let mut select = db.prepare_cached("SELECT crc, data FROM chunk WHERE at = ?1")?;
        select.query_row([at.cast_signed()], |r| Ok((r.get(0)?, r.get(1)?))).optional()
    };
    let found =
        read().map_err(|e| StoreError::from_sqlite(SNAPSHOTS.name, "reading a snapshot", e))?;
    match found {
        Some((crc, data)) if crc == checksum_at(at, &data) => Ok(data.into()),
        Some(_) => Err(StoreError::bad_row(SNAPSHOTS.name, "chunk", at, "checksum mismatch")),
        None => Err(StoreError::bad_row(SNAPSHOTS.name, "chunk", at, "is missing")),
    }
}

/// The checksum of a snapshot's row. Covers the id, the number of chunks once it is known, and
/// the metadata.
pub(super) fn row_checksum(id: &str, chunks: Option<u64>, meta: &[u8]) -> i64 {
    let mut key = id.as_bytes().to_vec();
    key.extend(chunks.map_or([0xFF; 8], u64::to_le_bytes));
    checksum(&key, meta)
}
