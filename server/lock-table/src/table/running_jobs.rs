//! Tracks the periodic jobs that are running, for metrics. Not part of the replicated state.

use std::collections::BTreeSet;

use super::LockTable;
use crate::session::{Request, SessionKind};
use crate::types::{ClusterTime, Name, Sequence, Token};

/// The running periodic jobs, by when they will have held their lock for a whole period. Derived
/// from the requests.
pub(crate) type RunningJobs = BTreeSet<(ClusterTime, Sequence)>;

/// Runs of periodic jobs that have ended without a done mark.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailedRuns {
    /// How many there were.
    pub count: u64,
    /// The locks of the first [`FailedRuns::NAMES_MAX`] runs.
    pub names: Vec<Name>,
}

impl FailedRuns {
    /// More names would flood a log, and would accumulate in a table whose owner never takes them.
    pub const NAMES_MAX: usize = 100;
}

impl LockTable {
    /// The lock and fencing token of each periodic job that has held its lock for longer than its
    /// period. Visits only those jobs, and can be called in the middle of a batch.
    pub fn overrunning_jobs(&self) -> impl Iterator<Item = (&Name, Token)> {
        let overrunning = self.running_jobs.range(..(self.header.now, Sequence::new(0)));
        overrunning.map(|(_, sequence)| {
            let request = self.request(*sequence);
            (&request.names.as_slice()[0], request.token().expect("the index has only holders"))
        })
    }

    /// The runs that have failed since the last call.
    pub fn take_failed_runs(&mut self) -> Option<FailedRuns> {
        self.failed_runs.take()
    }

    /// Adds a request that was just inserted or granted, if it is a running job.
    pub(crate) fn note_run_started(&mut self, sequence: Sequence) {
        if let Some(entry) = self.running_job(sequence, self.request(sequence)) {
            self.running_jobs.insert(entry);
        }
    }

    /// Removes a request that is about to become a done mark.
    pub(crate) fn note_run_done(&mut self, sequence: Sequence) {
        if let Some(at) = overruns_at(self.request(sequence)) {
            self.running_jobs.remove(&(at, sequence));
        }
    }

    /// Records a failed run, if the removed request was a running job.
    pub(crate) fn note_run_removed(&mut self, sequence: Sequence, request: &Request) {
        if overruns_at(request).is_some_and(|at| self.running_jobs.remove(&(at, sequence))) {
            let failed = self.failed_runs.get_or_insert_default();
            failed.count += 1;
            if failed.names.len() < FailedRuns::NAMES_MAX {
                failed.names.push(request.names.as_slice()[0].clone());
            }
        }
    }

    /// Compares the index with the requests.
    pub(super) fn check_running_jobs(&self) -> Result<(), String> {
        let expected: RunningJobs = self
            .requests
            .iter()
            .filter_map(|(sequence, request)| self.running_job(sequence, request))
            .collect();
        (expected == self.running_jobs)
            .ok_or_else(|| "the index of running jobs is wrong".to_owned())
    }

    /// The index entry of a request, if it is a running job.
    fn running_job(
        &self,
        sequence: Sequence,
        request: &Request,
    ) -> Option<(ClusterTime, Sequence)> {
        let at = overruns_at(request)?;
        let is_mark = matches!(self.session(request.session).kind, SessionKind::Done);
        (!is_mark).then_some((at, sequence))
    }
}

/// When a granted run of a periodic job will have lasted for its period.
fn overruns_at(request: &Request) -> Option<ClusterTime> {
    let run = request.run.as_deref()?;
    (!request.is_queued()).then(|| request.state.since().after(run.period_ms))
}
