//! An estimate of the memory that the table takes.
//!
//! All nodes must refuse the same commands, so they need the same estimate. It is therefore computed from the records,
//! and does not depend on the allocator. `tests/memory.rs` compares it with the real memory of tables.

use super::LockTable;
use crate::session::{Request, Session, SessionKind};
use crate::types::{INLINE_BYTES, Metadata, Name, Owner, Rejection};

// Bytes of each kind of record, with its entries in all maps. The nodes of the maps are about half full.
const STREAM_BYTES: u64 = 270;
const UNARY_BYTES: u64 = 400;
const DONE_BYTES: u64 = 250;
const REQUEST_BYTES: u64 = 250;
const FURTHER_NAME_BYTES: u64 = 115;
const FINISHED_TICKET_BYTES: u64 = 64;
const FINISHED_ID_BYTES: u64 = 64;
/// With texts of some length. Revocations are rare, and at most as many as held locks.
const REVOCATION_BYTES: u64 = 300;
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

/// Of a new session of a stream.
pub(super) fn stream_bytes(owner: &Owner) -> u64 {
    STREAM_BYTES + text(owner.as_bytes())
}

/// About what a new unary lock takes, without its request id.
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
    /// Estimated memory of the table in bytes. The same on all nodes.
    pub fn memory_bytes(&self) -> u64 {
        let tickets = self.finished.len() as u64 * FINISHED_TICKET_BYTES;
        let revocations = self.revocations.len() as u64 * REVOCATION_BYTES;
        self.records_bytes + tickets + self.finished_ids.len() as u64 * FINISHED_ID_BYTES + revocations
    }

    /// Why nobody gets a new lock now, although locks are free: a limit of the whole table is reached.
    pub fn no_room(&self) -> Option<Rejection> {
        let limits = &self.settings()?.limits;
        let reached = |what, is, max| (is >= max).then_some(Rejection::LimitReached { what, max });
        let full = self.check_memory().err();
        full.or_else(|| reached("sessions", self.sessions.len() as u64, limits.sessions_max))
            .or_else(|| reached("locks", self.locks.len() as u64, limits.locks_max))
    }

    /// Refuses new records when the table has reached its limit. The table may exceed the limit by one request, about
    /// 100 KB at most, and by the records of finished requests.
    pub(crate) fn check_memory(&self) -> Result<(), Rejection> {
        let max = self.limits().table_bytes_max;
        if self.memory_bytes() < max { Ok(()) } else { Err(Rejection::TableFull { max }) }
    }
}
