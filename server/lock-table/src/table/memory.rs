//! Estimates the table's memory usage, to enforce `table_bytes_max`.
//!
//! All servers must reject the same commands, so they need the same estimate. It is therefore
//! computed from the records and does not depend on the allocator. `tests/memory.rs` compares it
//! with actual memory usage.

use super::LockTable;
use crate::session::{Request, Session, SessionKind};
use crate::types::{INLINE_BYTES, Metadata, Name, Owner, Rejection};

// The size of each kind of record, including its index entries. Assumes that the B-trees are about
// half full.
const STREAM_BYTES: u64 = 270;
const UNARY_BYTES: u64 = 400;
const DONE_BYTES: u64 = 250;
const REQUEST_BYTES: u64 = 250;
const FURTHER_NAME_BYTES: u64 = 115;
const FINISHED_TICKET_BYTES: u64 = 64;
const FINISHED_ID_BYTES: u64 = 64;
/// Assumes an owner and reason of moderate length. A rough value suffices: revocations are rare,
/// with at most one per held lock.
const REVOCATION_BYTES: u64 = 300;
/// Far more than metadata takes, but changing an estimate needs a new state machine version.
const METADATA_BYTES: u64 = 550;
const METADATA_ENTRY_BYTES: u64 = 100;

/// Overhead of one allocation: its header, a reference count, and rounding up.
const ALLOCATION_BYTES: u64 = 32;

fn text(bytes: &[u8]) -> u64 {
    match bytes.len() {
        0..=INLINE_BYTES => 0,
        len => len as u64 + ALLOCATION_BYTES,
    }
}

impl Session {
    pub(crate) fn memory_bytes(&self) -> u64 {
        let kind = match &self.kind {
            SessionKind::Stream(_) => STREAM_BYTES,
            SessionKind::Done => DONE_BYTES,
            SessionKind::Unary { name, request_id, .. } => {
                let id = request_id.as_ref().map_or(0, |id| text(id.as_bytes()));
                UNARY_BYTES + text(name.as_bytes()) + id
            }
        };
        kind + text(self.owner.as_bytes())
    }
}

impl Request {
    pub(crate) fn memory_bytes(&self) -> u64 {
        request_bytes(self.names.as_slice(), &self.metadata)
    }
}

pub(super) fn request_bytes(names: &[Name], metadata: &Metadata) -> u64 {
    let texts: u64 = names.iter().map(|name| text(name.as_bytes())).sum();
    let further = (names.len() as u64).saturating_sub(1) * FURTHER_NAME_BYTES;
    REQUEST_BYTES + texts + further + metadata.memory_bytes()
}

/// The estimated size of a new stream session.
pub(super) fn stream_bytes(owner: &Owner) -> u64 {
    STREAM_BYTES + text(owner.as_bytes())
}

/// The estimated size of a new unary lock, excluding its request ID.
pub(super) fn unary_bytes(owner: &Owner, name: &Name, metadata: &Metadata) -> u64 {
    UNARY_BYTES
        + text(owner.as_bytes())
        + text(name.as_bytes())
        + request_bytes(std::slice::from_ref(name), metadata)
}

impl Metadata {
    pub(crate) fn memory_bytes(&self) -> u64 {
        if self.is_empty() {
            return 0;
        }
        METADATA_BYTES + self.len() as u64 * METADATA_ENTRY_BYTES + self.byte_count()
    }
}

impl LockTable {
    /// The table's estimated memory usage, in bytes. Identical on all servers.
    pub fn memory_bytes(&self) -> u64 {
        let tickets = self.finished.len() as u64 * FINISHED_TICKET_BYTES;
        let revocations = self.revocations.len() as u64 * REVOCATION_BYTES;
        self.records_bytes
            + tickets
            + self.finished_ids.len() as u64 * FINISHED_ID_BYTES
            + revocations
    }

    /// Returns the rejection for a table-wide limit that has been reached, if any. Such a limit
    /// prevents acquiring even free locks.
    pub fn no_room(&self) -> Option<Rejection> {
        let limits = &self.settings()?.limits;
        let reached = |what, is, max| (is >= max).then_some(Rejection::LimitReached { what, max });
        let full = self.check_memory().err();
        full.or_else(|| reached("sessions", self.sessions.len() as u64, limits.sessions_max))
            .or_else(|| reached("locks", self.locks.len() as u64, limits.locks_max))
    }

    /// Rejects new records once the table has reached its memory limit. The check ignores the size
    /// of the new record, so the table can exceed the limit by one request (about 100 KB at most).
    /// A release must always work, so the record that it leaves for deduplication can exceed the
    /// limit too.
    pub(crate) fn check_memory(&self) -> Result<(), Rejection> {
        let max = self.limits().table_bytes_max;
        (self.memory_bytes() < max).ok_or(Rejection::TableFull { max })
    }
}
