//! A test hook that observes applied log entries. It is not used in production, and is unrelated to
//! Raft witness members. It sees every entry, even those that compaction removes from the log
//! before a test could read them.
//!
//! A witness only observes: it changes nothing and makes no decisions.

use std::fmt;

/// A log entry that a server has just applied.
#[derive(Clone, Copy, Debug)]
pub struct Applied<'a> {
    /// The entry's log index.
    pub index: u64,
    /// The term in which the entry was proposed.
    pub term: u64,
    /// The member ID of the leader that proposed the entry.
    pub leader: u64,
    /// The encoded batch of commands, or `None` for a blank or membership entry.
    pub batch: Option<&'a [u8]>,
    /// The running hash of the table after this entry.
    pub fingerprint: u64,
}

/// Observes a server's state machine, for tests. `applied` runs while the table is locked, before
/// readers can see the entry, so it must return quickly.
pub trait Witness: Send + Sync + fmt::Debug {
    /// Called after an entry is applied.
    fn applied(&self, entry: &Applied<'_>);

    /// Called after a snapshot that covers the log up to `index` replaces the table.
    fn installed(&self, index: u64, fingerprint: u64);

    /// Called when this server, as a follower, detects that the leader's process has exited.
    fn leader_gone(&self);
}
