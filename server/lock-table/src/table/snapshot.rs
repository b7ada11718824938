//! Writes a point-in-time snapshot of the lock table, chunk by chunk, while the table continues to
//! apply batches.
//!
//! Each chunk has a format byte, a checksum and a chunk number. The first chunk starts with the
//! table header (settings and counters). Then come the sessions, requests, finished tickets,
//! finished request IDs and revocations, each in key order, and an end marker. The table's indexes
//! are not written, because `restore.rs` rebuilds them when it reads the snapshot.

use std::ops::ControlFlow;

use super::records::{self, chunk};
use super::{BatchInProgress, LockTable, TableHeader};
use crate::envelope::{SNAPSHOT_FORMAT, seal};
use crate::fields::Field;

/// A chunk ends once it reaches this size. A record is at most about 100 KB (64 long names and
/// maximal metadata), so a chunk stays below 1 MiB.
const CHUNK_BYTES: usize = 256 * 1024;

/// A snapshot in progress. It needs no position of its own: the records are in copy-on-write maps
/// (`cow.rs`), each of which tracks how far it has been read.
#[derive(Debug)]
pub(crate) struct Snapshot {
    /// `None` once it has been written to the first chunk.
    header: Option<TableHeader>,
    index: u64,
}

impl LockTable {
    /// Begins a snapshot of the table as it is now. Aborts a snapshot in progress. Fails while a
    /// batch is in progress.
    pub fn snapshot_begin(&mut self) -> Result<(), BatchInProgress> {
        if self.in_batch() {
            return Err(BatchInProgress);
        }

        let (record_counts, revocation_count) = self.record_counts();
        let header = TableHeader { record_counts, revocation_count, ..self.header.clone() };

        self.sessions.scan_begin();
        self.requests.scan_begin();
        self.finished.scan_begin();
        self.finished_ids.by_time.scan_begin();
        self.revocations.scan_begin();

        self.snapshot = Some(Snapshot { header: Some(header), index: 0 });
        Ok(())
    }

    /// Returns the next chunk, which has at most `budget` records and is under 1 MiB, or `None`
    /// after the last chunk. The chunks represent the table as it was when the snapshot began,
    /// regardless of batches applied since.
    pub fn snapshot_step(&mut self, budget: usize) -> Option<Vec<u8>> {
        let mut snapshot = self.snapshot.take()?;
        let bytes = seal(SNAPSHOT_FORMAT, CHUNK_BYTES, |out| {
            snapshot.index.put(out, chunk::INDEX);
            snapshot.header.take().put(out, chunk::HEADER);
            if self.write_records(out, budget.max(1)) {
                snapshot.index += 1;
                self.snapshot = Some(snapshot);
            } else {
                true.put(out, chunk::IS_LAST);
            }
        });
        Some(bytes)
    }

    /// Writes records until the chunk is full. Returns whether more records may remain.
    fn write_records(&mut self, out: &mut Vec<u8>, budget: usize) -> bool {
        let mut written = 0;
        let mut is_enough = |len: usize| {
            written += 1;
            match written < budget && len < CHUNK_BYTES {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        };

        // A scan returns `true` when the chunk is full, so `||` skips the remaining scans.
        self.sessions.scan_next(|id, session| {
            records::write_session(out, id, session);
            is_enough(out.len())
        }) || self.requests.scan_next(|sequence, request| {
            records::write_request(out, sequence, request);
            is_enough(out.len())
        }) || self.finished.scan_next(|key, finished| {
            records::write_finished(out, key, finished);
            is_enough(out.len())
        }) || self.finished_ids.by_time.scan_next(|key, ()| {
            records::write_finished_id(out, key);
            is_enough(out.len())
        }) || self.revocations.scan_next(|sequence, revoked| {
            records::write_revocation(out, sequence, revoked);
            is_enough(out.len())
        })
    }

    /// How many records of each kind there are, in the order in which they are written.
    pub(crate) fn record_counts(&self) -> ([u64; 4], u64) {
        let Self { sessions, requests, finished, finished_ids, revocations, .. } = self;
        let counts = [sessions.len(), requests.len(), finished.len(), finished_ids.len()];
        (counts.map(|count| count as u64), revocations.len() as u64)
    }

    /// Aborts the snapshot in progress.
    pub fn snapshot_abort(&mut self) {
        self.snapshot = None;
        self.sessions.scan_abort();
        self.requests.scan_abort();
        self.finished.scan_abort();
        self.finished_ids.by_time.scan_abort();
        self.revocations.scan_abort();
    }
}
