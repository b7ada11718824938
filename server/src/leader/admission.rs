//! Decides whether the leader accepts a command, for session streams and unary calls alike. The
//! leader may be overloaded, low on disk space, or out of room for done marks. Quotas are in
//! `quota.rs`.

use lock_table::{Command, MidBatchView, Ttl};
use raftlock_proto::reason;
use raftlock_proto::v1::OpError;

use super::LocalLeader;
use super::rejected::Rejected;
use crate::observers::Shortage;
use crate::proposer::CommandClass;
use crate::responses::convert;

/// Under overload, the renewal of a fresh lease may be rejected. A lease is fresh for the first
/// tenth of its TTL, but at most this long.
///
/// The cap matters for clients that use a lock delay (extra time before an expired lock is granted
/// again). With a 5 s TTL and a 60 s delay, a client requests a 65 s lease, but must still renew
/// within 5 s. Without the cap, its lease would be fresh for 6.5 s, and all of its renewals could
/// be rejected.
const FRESH_MS_MAX: u64 = 500;

/// The properties of a request that affect its admission.
#[derive(Default)]
pub struct Conditions {
    /// A rate limit or quota error from the server that the client is connected to. Retries are
    /// exempt from such errors, and only the leader can reliably recognize a retry.
    pub unless_repeated: Option<OpError>,
    /// Whether the command acquires the lock of a job, which will be marked done.
    pub is_job: bool,
}

impl LocalLeader {
    /// Returns the command's class in the proposal queue, or why the command is rejected.
    ///
    /// Retries are always admitted: the first attempt may have acquired the lock, and a rejected
    /// client would never learn that. So call this before the quota check, which records the
    /// command as in flight and would make it look like a retry.
    pub(super) fn admit(
        &self,
        command: &Command,
        conditions: Conditions,
    ) -> Result<CommandClass, Rejected> {
        if let Some(error) = conditions.unless_repeated
            && !self.is_repeat(command)
        {
            return Err(Rejected::Limited(error));
        }
        self.check_disk_space(command)?;
        if conditions.is_job {
            self.check_room_for_mark(command)?;
        }
        self.classify(command)
    }

    /// Commands that do not grow the table, such as renewals and releases, are always accepted.
    fn check_disk_space(&self, command: &Command) -> Result<(), Rejected> {
        if grows_table(command) && self.raft.disk_is_low() && !self.is_repeat(command) {
            self.raft.machine().activity().note_rejection(Shortage::Disk);
            return Err(Rejected::DiskLow);
        }
        Ok(())
    }

    /// Rejects the acquire of a job that could not be marked done, because every host would then
    /// run the job.
    fn check_room_for_mark(&self, command: &Command) -> Result<(), Rejected> {
        let name = match command {
            Command::UnaryLock { name, .. } => Some(name),
            Command::Acquire { names, .. } => names.first(),
            _ => None,
        };

        match self.raft.machine().read_unsynchronized(|table| table.no_room_for_mark(name?)) {
            Some(full) if !self.is_repeat(command) => {
                let message =
                    format!("the job was not started, because it could not be marked done: {full}");
                Err(Rejected::Limited(convert::error(reason::LIMIT_REACHED, message)))
            }
            _ => Ok(()),
        }
    }

    /// The proposal queue has a separate limit for each class.
    fn classify(&self, command: &Command) -> Result<CommandClass, Rejected> {
        let class = match command {
            Command::UnaryRenew { .. } => CommandClass::Renewal,
            _ if grows_table(command) => CommandClass::New,
            _ => return Ok(CommandClass::Upkeep),
        };

        if self.proposer.has_room(class) {
            Ok(class)
        } else if self.is_repeat(command) {
            Ok(CommandClass::Retry)
        } else if self.raft.machine().read_unsynchronized(|table| is_due_renewal(table, command)) {
            Ok(CommandClass::Upkeep)
        } else {
            Err(Rejected::Busy)
        }
    }
}

fn grows_table(command: &Command) -> bool {
    matches!(
        command,
        Command::Open { .. }
            | Command::Acquire { .. }
            | Command::UnaryLock { .. }
            | Command::Annotate { .. }
            | Command::UnaryAnnotate { .. }
    )
}

/// Whether the command renews an existing lease that is no longer fresh (see [`FRESH_MS_MAX`]). A
/// client that floods the leader with renewals fails this check, because its leases were just
/// renewed or do not exist.
fn is_due_renewal(table: MidBatchView<'_>, command: &Command) -> bool {
    let Command::UnaryRenew { owner, name, .. } = command else { return false };
    table.unary_lease(owner, name).is_some_and(|(ttl, remaining_ms)| is_due(ttl, remaining_ms))
}

fn is_due(ttl: Ttl, remaining_ms: u64) -> bool {
    ttl.get().saturating_sub(remaining_ms) >= FRESH_MS_MAX.min(ttl.get() / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_after_a_third_of_the_ttl_is_due_whatever_the_lock_delay() {
        for delay_ms in [0, 60_000] {
            let on_server = 5_000 + delay_ms;
            assert!(is_due(Ttl::new(on_server), on_server - 5_000 / 3));
            assert!(!is_due(Ttl::new(on_server), on_server - 400));
        }
    }
}
