//! The [`Store`] methods for snapshots, which are written and read in chunks, and made current by
//! one small transaction in `raft.db`.
//!
//! Snapshots have their own file and writer, so writing one does not block commits of the log. To
//! store a snapshot, call `begin_snapshot`, `append_chunk` for each chunk, and `finish_snapshot`.
//! `switch_snapshot` then makes it the *current* snapshot, from which the server recovers at its
//! next start.

use super::log_file::LogWork;
use super::schema::to_sql;
use super::snapshot_file::{SnapshotReply, SnapshotWork, check_chunk};
use super::writer::job;
use super::{Floor, SnapshotInfo, SnapshotPointer, Store, StoreError};
use crate::system::mutex::lock;
use bytes::Bytes;
use std::sync::Arc;

impl Store {
    /// Begins or resumes a snapshot. If one with the same `id` and `meta` was begun since the store
    /// was opened, its chunks are kept and the result says how many there are. With a different
    /// `meta`, the snapshot starts over. A finished snapshot is left unchanged.
    pub async fn begin_snapshot(&self, id: &str, meta: Bytes) -> Result<SnapshotInfo, StoreError> {
        self.call_for_info(SnapshotWork::Begin(id.to_owned(), meta)).await
    }

    /// Appends chunk `seq` and returns once it is on disk. Chunks are numbered consecutively from 0
    /// and hold at most [`CHUNK_BYTES_MAX`](super::CHUNK_BYTES_MAX) bytes. Retrying with the same
    /// bytes is safe.
    pub async fn append_chunk(&self, id: &str, seq: u64, data: Bytes) -> Result<(), StoreError> {
        check_chunk(id, seq, &data)?;
        self.inner.snapshots.call(SnapshotWork::Append(id.to_owned(), seq, data)).await.map(drop)
    }

    /// Marks the snapshot as complete and returns once all of it is on disk. Idempotent.
    pub async fn finish_snapshot(&self, id: &str) -> Result<SnapshotInfo, StoreError> {
        self.call_for_info(SnapshotWork::Finish(id.to_owned())).await
    }

    /// Reads a chunk and verifies its checksum.
    pub async fn read_chunk(&self, id: &str, seq: u64) -> Result<Bytes, StoreError> {
        match self.inner.snapshots.call(SnapshotWork::Read(id.to_owned(), seq)).await? {
            SnapshotReply::Chunk(data) => Ok(data),
            _ => unreachable!("`Read` returns a chunk"),
        }
    }

    /// The state of a snapshot, finished or not.
    pub async fn snapshot(&self, id: &str) -> Result<Option<SnapshotInfo>, StoreError> {
        match self.inner.snapshots.call(SnapshotWork::Look(id.to_owned())).await? {
            SnapshotReply::Snapshot(info) => Ok(info),
            _ => unreachable!("`Look` returns the snapshot's state"),
        }
    }

    /// Deletes all snapshots, including unfinished ones, except those in `ids` and the current one.
    /// They disappear from reads immediately; their rows are deleted incrementally while the writer
    /// is idle.
    pub async fn keep_snapshots(&self, ids: &[String]) -> Result<(), StoreError> {
        let mut ids = ids.to_vec();
        ids.extend(self.current_snapshot().map(|pointer| pointer.id));
        self.inner.snapshots.call(SnapshotWork::Keep(ids)).await.map(drop)
    }

    /// Makes a finished snapshot the current one and, if `floor` is given, purges the log up to it
    /// in the same transaction. Returns once the change is on disk. Once queued, the change
    /// completes even if the future is dropped.
    pub async fn switch_snapshot(
        &self,
        pointer: SnapshotPointer,
        floor: Option<Floor>,
    ) -> Result<(), StoreError> {
        if !self.snapshot(&pointer.id).await?.is_some_and(|info| info.finished) {
            return Err(StoreError::Missing {
                what: format!("a finished snapshot {}", pointer.id),
            });
        }
        if let Some(floor) = &floor {
            to_sql(floor.index.saturating_add(1))?;
            if pointer.covers.is_none_or(|covers| covers < floor.index) {
                let what =
                    format!("snapshot {} does not cover the log up to {}", pointer.id, floor.index);
                return Err(StoreError::Misuse(what));
            }
        }

        let covers = pointer.covers;
        let work = LogWork::Switch(pointer.clone(), floor.clone());
        let written = Arc::clone(&self.inner.memory);
        let (job, reply) = job(work, move || lock(&written).pointer = Some(pointer));

        {
            let mut memory = lock(&self.inner.memory);
            if covers < memory.covers_newest {
                return Ok(()); // a newer snapshot was installed while this one was being taken
            }

            self.inner.log.enqueue(job)?;
            memory.covers_newest = covers;
            if let Some(floor) = floor {
                memory.tail.purge(floor);
            }
        }
        self.inner.log.start_and_wait(reply).await.map(drop)
    }

    /// Returns the current snapshot as recorded on disk.
    pub fn current_snapshot(&self) -> Option<SnapshotPointer> {
        lock(&self.inner.memory).pointer.clone()
    }

    async fn call_for_info(&self, work: SnapshotWork) -> Result<SnapshotInfo, StoreError> {
        match self.inner.snapshots.call(work).await? {
            SnapshotReply::Snapshot(Some(info)) => Ok(info),
            _ => unreachable!("`Begin` and `Finish` return the snapshot's state"),
        }
    }
}
