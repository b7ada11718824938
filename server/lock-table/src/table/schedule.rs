//! Periodic jobs: decides whether a job is due.
//!
//! A schedule follows the wall clock, while cluster time stalls whenever there is no leader. So a request with a [`JobSchedule`] records when
//! its run started by the leader's wall clock, and its done mark keeps that record. A later request that is due replaces such a mark.
//!
//! The wall clock can only remove a done mark early, never a holder. A mark still expires in cluster time, so a wrong clock cannot stop a
//! job. A mark that was set without a schedule is never replaced.

use super::{HoldEnd, LockTable};
use crate::command::{JobSchedule, RULES_OF_SCHEDULES};
use crate::outcome::EndCause;
use crate::types::{LockMode, Name, ScheduledRun, Sequence};

impl LockTable {
    /// The run that a new request starts. Ignores the schedule under older rules, and for anything but one exclusive lock.
    pub(crate) fn scheduled_run(
        &self,
        schedule: Option<Box<JobSchedule>>,
        names: &[Name],
        mode: LockMode,
    ) -> Option<Box<ScheduledRun>> {
        let JobSchedule { period_ms, min_gap_ms, elapsed_ms } = *schedule?;
        let applies = self.rules() >= RULES_OF_SCHEDULES
            && self.wall_ms > 0
            && names.len() == 1
            && mode == LockMode::Exclusive;
        let started_ms = self.wall_ms.saturating_sub(elapsed_ms);
        applies.then(|| Box::new(ScheduledRun { period_ms, min_gap_ms, started_ms }))
    }

    /// The done mark of this lock, if `run` is due to replace it.
    pub(crate) fn mark_to_replace(&self, name: &Name, run: Option<&ScheduledRun>) -> Option<Sequence> {
        let run = run?;
        let mark = self.done_mark(name)?;
        run.is_due_after(self.request(mark).run.as_deref()?).then_some(mark)
    }

    /// Removes a done mark within the current unit of work, so that the lock can be granted in the same unit.
    pub(crate) fn remove_mark(&mut self, mark: Sequence) {
        self.end_session(self.request(mark).session, EndCause::Reopened);
        let ended = self.work.ending.take();
        self.remove_request(mark, HoldEnd::Reopened, ended.as_ref());
    }

    /// How long before `run` the run behind this lock's done mark started; 0 if there is no mark or no `run`.
    pub(crate) fn last_run_ms(&self, name: &Name, run: Option<&ScheduledRun>) -> u64 {
        let Some((run, mark)) = run.and_then(|run| Some((run, self.request(self.done_mark(name)?)))) else {
            return 0;
        };
        let started_ms = match &mark.run {
            Some(last) => last.started_ms,
            // Only the end of that run is known, in cluster time. So the result is a lower bound.
            None => self.wall_ms.saturating_sub(self.header.now.since(mark.state.since())),
        };
        run.started_ms.saturating_sub(started_ms)
    }

    fn done_mark(&self, name: &Name) -> Option<Sequence> {
        self.locks.get(name).filter(|lock| self.is_done(lock))?.first_holder()
    }
}
