//! Applies the `locks` and `memory` quotas to the commands of clients. `ledger.rs` does
//! the counting.
//!
//! The leader checks each request against its own ACL file before proposing it. The lock table
//! therefore knows nothing about quotas, and servers may temporarily have different ones.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lock_table::{Command, Contention, LockTable};
use raftlock_proto::reason;

use super::LocalLeader;
pub use super::ledger::usage;
use super::ledger::{self, OverQuota};
use super::rejected::Rejected;
use crate::auth::AclFile;
use crate::observers::Shortage;
use crate::responses::convert;
use crate::responses::streams::Origin;

impl LocalLeader {
    fn file_with_limits(&self) -> Option<Arc<AclFile>> {
        self.acl.as_ref()?.with_limits()
    }

    /// Whether the command is a retry of a request that is in the lock table or in flight.
    pub(super) fn is_repeat(&self, command: &Command) -> bool {
        let file = self.file_with_limits();
        self.raft
            .machine()
            .read_unsynchronized(|table| self.ledgers.is_repeat(table, file.as_deref(), command))
    }

    /// Rejects a command that would exceed its principal's quota. Otherwise reserves quota for the
    /// command until its outcome is delivered to `origin`, the waiting call or stream.
    pub(super) fn within_quota(
        &self,
        command: &mut Command,
        origin: Origin,
    ) -> Result<Origin, OverQuota> {
        if ledger::operation(command).is_none() {
            return Ok(origin);
        }
        let Some(file) = self.file_with_limits() else { return Ok(origin) };

        let machine = self.raft.machine();
        machine.name_principals(&file.names);
        machine.read_unsynchronized(|table| self.ledgers.admit(table, &file, command, origin))
    }

    /// Takes acquires that exceed a quota. For each one that would fail anyway because its lock is
    /// unavailable, returns what blocks it. The client then receives that result instead of a
    /// quota error.
    ///
    /// This uses a linearizable read. Proposing the command to find out would be unsafe: the lock
    /// might be free by then, and acquiring it would exceed the quota.
    pub(super) async fn blocked_anyway(&self, commands: &[&Command]) -> Vec<Option<Contention>> {
        let read = |table: &LockTable| {
            commands.iter().map(|command| table.refusal(command)).collect::<Vec<_>>()
        };
        let machine = self.raft.machine();
        if machine.read(read).await.iter().any(Option::is_some)
            && self.raft.read_point().await.is_ok()
        {
            return machine.read(read).await;
        }
        vec![None; commands.len()]
    }

    /// Counts and logs a rejection.
    pub(super) fn reject(&self, OverQuota { principal, problem }: OverQuota) -> Rejected {
        self.raft.machine().activity().note_rejection(Shortage::Quota);
        principal.refused.fetch_add(1, Ordering::Relaxed);
        if let Some(left_out) = principal.refusals.pass() {
            tracing::warn!(target: crate::auth::AUDIT, left_out, problem, "refused");
        }
        Rejected::Limited(convert::error(reason::LIMIT_REACHED, problem))
    }
}
