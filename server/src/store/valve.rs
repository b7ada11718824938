//! A valve that holds back the store's writers, to simulate a stalled disk or slow fsyncs.
//!
//! In a simulation, writers are *inline*: they have no thread, and whoever queues a job also runs
//! it. If the valve is shut or has an fsync time, the job stays queued, and [`Valve::tend`] runs
//! it later.

use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use crate::system::mutex::lock;

/// Pauses the inline writers of a simulated disk. Clones share the same valve.
#[derive(Clone, Default)]
pub struct Valve(Arc<Mutex<ValveState>>, Arc<Notify>);

#[derive(Default)]
struct ValveState {
    shut: bool,
    fsync_time: Duration,
    writers: Vec<Weak<dyn HeldWriter>>,
}

/// An inline writer behind a valve, for either SQLite file. Its jobs run on the caller's thread.
pub(super) trait HeldWriter: Send + Sync {
    /// Runs all queued jobs.
    fn do_jobs(&self);
    /// Fixes the contents of the next transaction, and returns how many queued jobs it takes.
    /// `None` if no queued job writes.
    fn begin_transaction(&self) -> Option<usize>;
    /// Runs the first `count` queued jobs in one transaction. `count` must be at least 1.
    fn do_first_jobs(&self, count: usize);
}

impl Valve {
    /// Creates an open valve behind which each transaction takes `fsync_time`. Jobs queued in the
    /// meantime wait for the next transaction.
    pub fn with_fsync_time(fsync_time: Duration) -> Valve {
        Valve(
            Arc::new(Mutex::new(ValveState { fsync_time, ..ValveState::default() })),
            Arc::default(),
        )
    }

    /// Makes queued jobs wait from now on.
    pub fn shut(&self) {
        lock(&self.0).shut = true;
    }

    /// Lets [`tend`](Self::tend) run the pending jobs. Later jobs do not wait.
    pub fn open(&self) {
        lock(&self.0).shut = false;
        self.let_through();
    }

    /// Lets [`tend`](Self::tend) run the pending jobs once, without opening the valve.
    pub fn let_through(&self) {
        self.1.notify_one();
    }

    /// Runs the jobs that are let through, until the future is dropped. Run it on the server's
    /// runtime, because it invokes the completion callbacks.
    pub async fn tend(&self) {
        loop {
            self.1.notified().await;
            let writers = lock(&self.0).writers.clone();
            let fsync_time = self.fsync_time();

            let mut syncing = Vec::new();
            for writer in writers.iter().filter_map(Weak::upgrade) {
                let delayed = if fsync_time.is_zero() { None } else { writer.begin_transaction() };
                match delayed {
                    Some(jobs) => syncing.push((writer, jobs)),
                    None => writer.do_jobs(),
                }
            }

            if !syncing.is_empty() {
                tokio::time::sleep(fsync_time).await;
                syncing.into_iter().for_each(|(writer, jobs)| writer.do_first_jobs(jobs));
                // Called for its side effect: unless the valve is shut, it triggers another pass of
                // this loop. That pass runs any remaining jobs, or else the writers'
                // background work.
                self.holds_back();
            }
        }
    }

    pub(super) fn fsync_time(&self) -> Duration {
        lock(&self.0).fsync_time
    }

    pub(super) fn add(&self, writer: Weak<dyn HeldWriter>) {
        lock(&self.0).writers.push(writer);
    }

    /// Whether a writer must leave its queued jobs to [`tend`](Self::tend). If the valve is open
    /// but simulates slow fsyncs, this also wakes `tend`, which runs the jobs after the delay.
    pub(super) fn holds_back(&self) -> bool {
        let state = lock(&self.0);
        let is_slow = !state.fsync_time.is_zero();
        if is_slow && !state.shut {
            self.let_through();
        }
        is_slow || state.shut
    }

    fn is_shut(&self) -> bool {
        lock(&self.0).shut
    }
}

impl fmt::Debug for Valve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Valve").field("shut", &self.is_shut()).finish_non_exhaustive()
    }
}
