//! The reads that are safe while a batch is only partly applied, that is, between two calls of
//! [`LockTable::step`].
//!
//! In the middle of a batch, a session may be gone while its requests remain, and a free lock may
//! still have waiters. Most reads of [`LockTable`] would panic in that state. `tests/mid_batch.rs`
//! calls every method here after each step of randomly generated batches, so add any new method to
//! that test too.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Growth, LockTable, TableCounts, TeamCounts};
use crate::command::Command;
use crate::limits::Settings;
use crate::types::{ClusterTime, Metadata, Name, Owner, Rejection, SessionId, Token, Ttl};

/// A lock table that may be in the middle of a batch. Used for admission control, scheduling and
/// status. Results can reflect a partly applied batch, so they must never decide who holds a lock.
#[derive(Clone, Copy, Debug)]
pub struct MidBatchView<'a>(&'a LockTable);

impl LockTable {
    /// Returns a view with only the reads that are safe at any time.
    pub fn mid_batch(&self) -> MidBatchView<'_> {
        MidBatchView(self)
    }
}

macro_rules! safe_reads {
    ($($method:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {$(
        #[doc = concat!("See [`LockTable::", stringify!($method), "`].")]
        pub fn $method(self, $($argument: $kind),*) -> $result {
            self.0.$method($($argument),*)
        }
    )*};
}

impl<'a> MidBatchView<'a> {
    safe_reads! {
        // Table-wide state and totals.
        now() -> ClusterTime;
        rules() -> u32;
        settings() -> Option<&'a Settings>;
        last_token() -> Token;
        needs_time() -> bool;
        more_due() -> bool;
        next_timeout_ms() -> Option<u64>;
        counts() -> TableCounts;
        memory_bytes() -> u64;
        no_room() -> Option<Rejection>;
        no_room_for_mark(name: &Name) -> Option<Rejection>;
        done_marks_percent() -> u64;
        overrunning_jobs() -> impl Iterator<Item = (&'a Name, Token)>;

        // Usage by principal.
        teams() -> impl Iterator<Item = (&'a str, TeamCounts)>;
        team(name: &str) -> TeamCounts;
        all_but(principals: impl Iterator<Item = &'a str>) -> TeamCounts;
        all_but_named(names: &Arc<BTreeSet<String>>) -> TeamCounts;

        // Sessions and locks.
        has_session(session: SessionId) -> bool;
        names(prefix: &'a str, after: Option<&str>) -> impl Iterator<Item = &'a Name>;
        queue_length(name: &Name) -> usize;
        unary_lease(owner: &Owner, name: &Name) -> Option<(Ttl, u64)>;

        // What a command would do.
        is_repeat(command: &Command) -> bool;
        would_wait(command: &Command) -> bool;
        successor(command: &Command) -> Option<SessionId>;
        owner_of(command: &'a Command) -> Option<&'a Owner>;
        requested(command: &Command) -> Option<Growth>;
        stored(command: &Command) -> Option<(Growth, Metadata)>;
        mark_to_succeed(command: &'a Command) -> Option<(&'a Name, &'a Owner, Growth)>;
        adds_receipt(command: &Command) -> bool;
    }
}
