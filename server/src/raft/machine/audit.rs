//! Audit log messages that are written while a log entry is applied to the lock table.

use lock_table::{EarlyRun, Event, Output, RevokedHold};

use crate::auth::AUDIT;

/// Logs each revoked lock and who revoked it. Every server that is running at the time logs this.
/// All strings are quoted, because clients control them.
pub(super) fn log_revocations(index: u64, outputs: &[Output]) {
    for output in outputs {
        let Output::Event(Event::Revoked(hold)) = output else { continue };
        let RevokedHold { name, owner, token, ends_in_ms, revocation, .. } = &**hold;
        let name = name.as_str();
        let holder = owner.as_str();
        let by = revocation.by.as_str();
        let reason = revocation.reason.as_ref().map(|reason| reason.as_str());
        tracing::warn!(
            target: AUDIT, name, token = token.get(), holder, by, reason, ends_in_ms, index,
            "lock revoked"
        );
    }
}

/// Logs periodic jobs that ran early. After a run, the job's lock is marked done, which blocks it
/// until the next period. Revoking that mark needs the `force` permission. But a client can also
/// clear it by requesting the lock with a shorter period, which does not need that permission. So
/// an early run is audited like a revocation.
pub(super) fn log_early_runs(index: u64, early_runs: &[EarlyRun]) {
    for early in early_runs {
        let name = early.name.as_str();
        let holder = early.mark_owner.as_str();
        let by = early.owner.as_str();
        let min_gap_ms = early.mark_run.min_gap_ms;
        let new_min_gap_ms = early.run.min_gap_ms;
        tracing::warn!(
            target: AUDIT, name, token = early.token.get(), holder, by,
            min_gap_ms, new_min_gap_ms, index,
            "done mark cleared early"
        );
    }
}
