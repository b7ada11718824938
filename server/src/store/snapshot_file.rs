//! The writer's operations on `snapshots.db`: write, finish, read and delete snapshots.
//!
//! - Each snapshot gets a local number, which is part of its chunks' keys. The number is not reused
//!   while any such chunk remains.
//! - A snapshot is finished once its row records the number of chunks. Unfinished snapshots are
//!   deleted at startup.
//! - Deleting a snapshot removes its row immediately. Its chunks become garbage, which is deleted
//!   incrementally while the writer is idle.

use super::batch::FileOps;
use super::schema::{checksum_at, to_sql};
use super::slices::verify_slice;
use super::snapshot_rows::{CHUNKS_MAX, SnapshotHead, chunk, find_garbage, load, row_checksum};
use super::{CHUNK_BYTES_MAX, Entries, SnapshotInfo, StoreError, schema};
use bytes::Bytes;
use rusqlite::{Connection, params};
use std::collections::{BTreeMap, VecDeque};

/// The number of garbage chunks to delete per idle step. A chunk is at most 1 MiB, which bounds the
/// pages that SQLite must read.
const SLICE_ROWS: i64 = 8;

pub(super) enum SnapshotWork {
    Begin(String, Bytes),
    Append(String, u64, Bytes),
    Finish(String),
    Read(String, u64),
    Look(String),
    /// Deletes all snapshots but these.
    Keep(Vec<String>),
    /// See [`verify_slice`].
    Verify(Option<u64>),
}

pub(super) enum SnapshotReply {
    Done,
    Snapshot(Option<SnapshotInfo>),
    Chunk(Bytes),
    Rows(Entries),
}

pub(super) struct SnapshotFile {
    snapshots: BTreeMap<String, SnapshotHead>,
    garbage: VecDeque<u64>,
    number_next: u64,
}

impl SnapshotFile {
    /// Loads the finished snapshots and deletes unfinished ones. Fails if the current snapshot,
    /// whose ID is `current`, is not among the finished ones.
    pub(super) fn open(db: &Connection, current: Option<&str>) -> Result<Self, StoreError> {
        Self::run(db, "sweeping", "DELETE FROM snapshot WHERE chunks IS NULL", [])?;
        let snapshots = load(db)?;

        if let Some(id) = current
            && !snapshots.contains_key(id)
        {
            let what = "is the current snapshot, but is missing";
            return Err(StoreError::bad_row(Self::FILE, "snapshot", id, what));
        }

        let garbage = find_garbage(db, &snapshots)?;
        let taken = snapshots.values().map(|s| s.number).chain(garbage.iter().copied());
        let number_next = taken.max().map_or(0, |number| number + 1);
        Ok(Self { snapshots, garbage, number_next })
    }

    /// Begins or resumes a snapshot. An unfinished snapshot with different `meta` starts over.
    fn begin(
        &mut self,
        db: &Connection,
        id: String,
        meta: Bytes,
    ) -> Result<SnapshotInfo, StoreError> {
        if let Some(SnapshotHead { info, .. }) = self.snapshots.get(&id) {
            if info.finished || info.meta == meta {
                return Ok(info.clone());
            }
            self.forget(db, &id)?;
        }

        let number = self.number_next;
        self.number_next += 1;
        let sql =
            "INSERT INTO snapshot(number, id, chunks, crc, meta) VALUES(?1, ?2, NULL, ?3, ?4)";
        let crc = row_checksum(&id, None, &meta);
        Self::run(
            db,
            "beginning a snapshot",
            sql,
            params![to_sql(number)?, id, crc, meta.as_ref()],
        )?;

        let info = SnapshotInfo { id: id.clone(), meta, chunks: 0, bytes: 0, finished: false };
        self.snapshots.insert(id, SnapshotHead { number, info: info.clone() });
        Ok(info)
    }

    fn append(
        &mut self,
        db: &Connection,
        id: &str,
        seq: u64,
        data: &[u8],
    ) -> Result<(), StoreError> {
        let SnapshotHead { number, info } =
            self.snapshots.get_mut(id).ok_or_else(|| missing(id))?;
        if seq < info.chunks {
            // A retried chunk, for example after a lost response, is accepted if its bytes are
            // the same.
            let there = chunk(db, *number, seq)?;
            return if there == data {
                Ok(())
            } else {
                Err(misuse(id, seq, "already exists with different contents"))
            };
        }

        if info.finished {
            return Err(misuse(id, seq, "was appended after the snapshot was finished"));
        }
        if seq > info.chunks {
            return Err(misuse(id, seq, "leaves a gap"));
        }

        let at = *number * CHUNKS_MAX + seq;
        let sql = "INSERT INTO chunk(at, crc, data) VALUES(?1, ?2, ?3)";
        Self::run(
            db,
            "appending to a snapshot",
            sql,
            params![to_sql(at)?, checksum_at(at, data), data],
        )?;

        info.chunks += 1;
        info.bytes += data.len() as u64;
        Ok(())
    }

    fn finish(&mut self, db: &Connection, id: &str) -> Result<SnapshotInfo, StoreError> {
        let SnapshotHead { number, info } =
            self.snapshots.get_mut(id).ok_or_else(|| missing(id))?;
        if !info.finished {
            let crc = row_checksum(id, Some(info.chunks), &info.meta);
            let sql = "UPDATE snapshot SET chunks = ?2, crc = ?3 WHERE number = ?1";
            Self::run(
                db,
                "finishing a snapshot",
                sql,
                params![to_sql(*number)?, to_sql(info.chunks)?, crc],
            )?;
            info.finished = true;
        }
        Ok(info.clone())
    }

    fn forget(&mut self, db: &Connection, id: &str) -> Result<(), StoreError> {
        if let Some(SnapshotHead { number, .. }) = self.snapshots.remove(id) {
            let sql = "DELETE FROM snapshot WHERE number = ?1";
            Self::run(db, "deleting a snapshot", sql, [to_sql(number)?])?;
            self.garbage.push_back(number);
        }
        Ok(())
    }
}

impl FileOps for SnapshotFile {
    type Work = SnapshotWork;
    type Reply = SnapshotReply;
    type Piggyback = ();

    const FILE: &'static str = schema::SNAPSHOTS.name;
    const WRITES_ARE_OPTIONAL: bool = true;

    fn writes(work: &SnapshotWork) -> bool {
        !matches!(work, SnapshotWork::Read(..) | SnapshotWork::Look(_) | SnapshotWork::Verify(_))
    }

    fn perform(
        &mut self,
        db: &Connection,
        work: SnapshotWork,
    ) -> Result<SnapshotReply, StoreError> {
        use SnapshotReply::{Chunk, Done, Rows, Snapshot};
        match work {
            SnapshotWork::Begin(id, meta) => {
                self.begin(db, id, meta).map(|info| Snapshot(Some(info)))
            }
            SnapshotWork::Append(id, seq, data) => self.append(db, &id, seq, &data).map(|()| Done),
            SnapshotWork::Finish(id) => self.finish(db, &id).map(|info| Snapshot(Some(info))),
            SnapshotWork::Look(id) => {
                Ok(Snapshot(self.snapshots.get(&id).map(|head| head.info.clone())))
            }
            SnapshotWork::Read(id, seq) => {
                let head = self.snapshots.get(&id).filter(|head| seq < head.info.chunks);
                let head = head.ok_or_else(|| missing(&format!("{id}, chunk {seq}")))?;
                chunk(db, head.number, seq).map(Chunk)
            }
            SnapshotWork::Verify(before) => {
                let rows = verify_slice(db, &schema::SNAPSHOTS, before)?;
                if before.is_none() {
                    load(db)?;
                }
                Ok(Rows(rows))
            }
            SnapshotWork::Keep(ids) => {
                let forgotten: Vec<String> =
                    self.snapshots.keys().filter(|id| !ids.contains(id)).cloned().collect();
                forgotten.iter().try_for_each(|id| self.forget(db, id)).map(|()| Done)
            }
        }
    }

    fn has_idle_work(&self) -> bool {
        !self.garbage.is_empty()
    }

    fn idle(&mut self, db: &Connection) -> Result<(), StoreError> {
        let Some(number) = self.garbage.front() else {
            return Ok(());
        };

        let (from, until) = (to_sql(number * CHUNKS_MAX)?, to_sql((number + 1) * CHUNKS_MAX)?);
        let sql = "DELETE FROM chunk WHERE at IN
                   (SELECT at FROM chunk WHERE at >= ?1 AND at < ?2 ORDER BY at LIMIT ?3)";
        if Self::run(db, "sweeping", sql, params![from, until, SLICE_ROWS])? == 0 {
            self.garbage.pop_front();
        }
        Ok(())
    }
}

fn missing(what: &str) -> StoreError {
    StoreError::Missing { what: format!("snapshot {what}") }
}

fn misuse(id: &str, seq: u64, what: &str) -> StoreError {
    StoreError::Misuse(format!("chunk {seq} of snapshot {id} {what}"))
}

/// Rejects a chunk that is too large for a row, or whose number is too high.
pub(super) fn check_chunk(id: &str, seq: u64, data: &[u8]) -> Result<(), StoreError> {
    if data.len() > CHUNK_BYTES_MAX {
        return Err(misuse(id, seq, "exceeds the maximum chunk size"));
    }
    if seq >= CHUNKS_MAX {
        return Err(misuse(id, seq, "exceeds the maximum number of chunks"));
    }
    Ok(())
}
