//! Periodic jobs: decides whether a job is due.
//!
//! A completed run leaves a *done mark*, which keeps the job's lock unavailable. Marks expire in
//! cluster time, which stalls whenever there is no leader, so a mark could outlast the job's
//! period. A request with a [`JobSchedule`] therefore records its start time by the leader's wall
//! clock, and its mark keeps that time. A later request is *due*, and replaces the mark, if it
//! started at least its minimum gap (`min_gap_ms`) after that time.
//!
//! A wrong wall clock can remove a done mark early, but cannot take a lock from its holder. Nor can
//! it block a job permanently, because marks still expire in cluster time. A mark that was set
//! without a schedule is never replaced.

use super::{HoldEnd, LockTable};
use crate::command::JobSchedule;
use crate::outcome::EndCause;
use crate::types::{LockMode, Name, Owner, ScheduledRun, Sequence, Token};

/// Reports that a run replaced a done mark early by specifying a shorter minimum gap than the run
/// that set the mark. Used for the audit log, and not part of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "fields named after their types")]
pub struct EarlyRun {
    pub name: Name,
    /// The fencing token of the mark.
    pub token: Token,
    pub mark_owner: Owner,
    pub mark_run: ScheduledRun,
    pub owner: Owner,
    pub run: ScheduledRun,
}

/// The maximum number of early runs recorded between calls to [`LockTable::take_early_runs`], so
/// that logging cannot stall a server.
const EARLY_RUNS_MAX: usize = 256;

impl LockTable {
    /// Builds the record of a run, with its start time, for a new request that has a schedule.
    /// Returns `None` if the schedule does not apply. It applies only to a single exclusive lock.
    pub(crate) fn scheduled_run(
        &self,
        schedule: Option<Box<JobSchedule>>,
        names: &[Name],
        mode: LockMode,
    ) -> Option<Box<ScheduledRun>> {
        let JobSchedule { period_ms, min_gap_ms, elapsed_ms } = *schedule?;
        let applies = self.has_schedules()
            && self.wall_ms > 0
            && names.len() == 1
            && mode == LockMode::Exclusive;
        let started_ms = self.wall_ms.saturating_sub(elapsed_ms);
        applies.then(|| Box::new(ScheduledRun { period_ms, min_gap_ms, started_ms }))
    }

    /// Returns the lock's done mark if `run` is due and may therefore replace it.
    pub(crate) fn mark_to_replace(
        &self,
        name: &Name,
        run: Option<&ScheduledRun>,
    ) -> Option<Sequence> {
        let run = run?;
        let mark = self.done_mark(name)?;
        run.is_due_after(self.request(mark).run.as_deref()?).then_some(mark)
    }

    /// The early runs since the last call.
    pub fn take_early_runs(&mut self) -> Vec<EarlyRun> {
        std::mem::take(&mut self.early_runs)
    }

    /// Records an [`EarlyRun`] if `owner`'s `run` is about to replace `mark` before the mark's own
    /// minimum gap has passed.
    pub(crate) fn note_if_early(
        &mut self,
        mark: Sequence,
        owner: Option<Owner>,
        run: Option<ScheduledRun>,
    ) {
        let marked = self.request(mark);
        if let Some(owner) = owner
            && let Some(run) = run
            && let Some(&mark_run) = marked.run.as_deref()
            && let Some(token) = marked.token()
            && run.started_ms.saturating_sub(mark_run.started_ms) < mark_run.min_gap_ms
            && self.early_runs.len() < EARLY_RUNS_MAX
        {
            let name = marked.names.as_slice()[0].clone();
            let mark_owner = self.session(marked.session).owner.clone();
            self.early_runs.push(EarlyRun { name, token, mark_owner, mark_run, owner, run });
        }
    }

    /// Removes a done mark, so that the caller can grant the lock right away. `end_session` alone
    /// would leave the mark holding the lock until after the current command.
    pub(crate) fn remove_mark(&mut self, mark: Sequence) {
        self.end_session(self.request(mark).session, EndCause::Reopened);
        let ended = self.work.ending.take();
        self.remove_request(mark, HoldEnd::Reopened, ended.as_ref());
    }

    /// The time from the start of the run that set this lock's done mark to the start of `run`; 0
    /// if there is no mark or no `run`.
    pub(crate) fn last_run_ms(&self, name: &Name, run: Option<&ScheduledRun>) -> u64 {
        let Some(run) = run else { return 0 };
        let Some(mark) = self.done_mark(name) else { return 0 };

        let mark = self.request(mark);
        let started_ms = match &mark.run {
            Some(last) => last.started_ms,
            // A mark without a schedule has no start time, so use the time when the mark was set.
            // The work started before that, so the result is a lower bound.
            None => self.wall_ms.saturating_sub(self.header.now.since(mark.state.since())),
        };
        run.started_ms.saturating_sub(started_ms)
    }

    fn done_mark(&self, name: &Name) -> Option<Sequence> {
        self.locks.get(name).filter(|lock| self.is_done(lock))?.first_holder()
    }
}
