//! Counts grants, rejections, waits, failed jobs, ended sessions and elections, for metrics.
//!
//! Every server applies every batch of commands, but only the leader that proposed a batch counts
//! it, so the sum over all servers is the cluster's total. That total may miss the last few batches
//! of a leader that died or lost its quorum.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lock_table::{ContentionKind, EndCause, Event, FailedRuns, Outcome, Output, Rejection};

use crate::system::histogram::Histogram;
use crate::system::log_throttle::LogThrottle;

/// The minimum interval between warnings that all new locks are being rejected.
const FULL_PAUSE: Duration = Duration::from_secs(60);

/// The exhausted resource that caused a new lock or session to be rejected.
#[derive(Clone, Copy, Debug)]
pub enum Shortage {
    /// The leader is low on disk space, so all new locks are rejected.
    Disk,
    /// The lock table has reached a cluster-wide limit, so all new locks are rejected.
    Table,
    /// The principal has reached its quota in the ACL file.
    Quota,
    /// The lock has too many waiters.
    Queue,
    /// Another limit, such as the number of locks per session.
    Other,
}

impl Shortage {
    /// Every variant, with its metric label.
    pub const ALL: [(Shortage, &str); 5] = [
        (Shortage::Disk, "disk"),
        (Shortage::Table, "table"),
        (Shortage::Quota, "quota"),
        (Shortage::Queue, "queue"),
        (Shortage::Other, "other"),
    ];

    fn of(rejection: &Rejection) -> Option<Shortage> {
        match rejection {
            Rejection::TableFull { .. }
            | Rejection::LimitReached { what: "sessions" | "locks", .. } => Some(Shortage::Table),
            Rejection::QueueFull { .. } => Some(Shortage::Queue),
            Rejection::LimitReached { .. } => Some(Shortage::Other),
            _ => None,
        }
    }
}

/// What the lock table did in the batches that this server proposed, and the elections that this
/// server started.
#[derive(Debug)]
pub struct LockActivity {
    pub grants: AtomicU64,
    /// The number of rejected requests for new locks and sessions, indexed by [`Shortage`].
    rejected: [AtomicU64; Shortage::ALL.len()],
    full: LogThrottle,
    /// The wait times of requests that were queued and then granted, as measured by the lock
    /// table's clock.
    pub granted_waits: Histogram,
    pub timed_out: AtomicU64,
    /// Waits that ended because the lock was marked done.
    pub found_done: AtomicU64,
    /// Runs of periodic jobs that ended without a done mark.
    pub failed_runs: AtomicU64,
    failed_run_log: LogThrottle,
    pub sessions_expired: AtomicU64,
    pub sessions_closed: AtomicU64,
    /// Excludes elections caused by a leadership transfer, because those do not indicate a
    /// lost leader.
    pub elections: AtomicU64,
    /// The term of the last election that was counted.
    election_term: AtomicU64,
}

impl Default for LockActivity {
    fn default() -> Self {
        LockActivity {
            grants: AtomicU64::default(),
            rejected: Default::default(),
            full: LogThrottle::new(FULL_PAUSE),
            // The largest bucket bound is two minutes.
            granted_waits: Histogram::new(Duration::from_millis(16)),
            timed_out: AtomicU64::default(),
            found_done: AtomicU64::default(),
            failed_runs: AtomicU64::default(),
            failed_run_log: LogThrottle::per_second(FailedRuns::NAMES_MAX),
            sessions_expired: AtomicU64::default(),
            sessions_closed: AtomicU64::default(),
            elections: AtomicU64::default(),
            election_term: AtomicU64::default(),
        }
    }
}

impl LockActivity {
    /// Counts an election for `term`. May be called for every vote request, because each term is
    /// counted only once.
    pub fn add_election(&self, term: u64) {
        if self.election_term.fetch_max(term, Ordering::Relaxed) < term {
            self.elections.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a rejection, and logs a warning if the shortage affects all clients.
    pub fn note_rejection(&self, shortage: Shortage) {
        self.rejected[shortage as usize].fetch_add(1, Ordering::Relaxed);
        let why = match shortage {
            Shortage::Disk => "the leader is low on disk space",
            Shortage::Table => {
                "the lock table is full; run `raftlock teams` to see usage by principal"
            }
            Shortage::Quota | Shortage::Queue | Shortage::Other => return,
        };

        if let Some(left_out) = self.full.pass() {
            tracing::warn!(left_out, "rejecting all new locks: {why}");
        }
    }

    /// Counts failed runs, and logs their lock names, which the metric cannot carry.
    pub fn add_failed_runs(&self, FailedRuns { count, names }: &FailedRuns) {
        self.failed_runs.fetch_add(*count, Ordering::Relaxed);
        self.failed_run_log.leave_out(count - names.len() as u64);

        for name in names {
            if let Some(left_out) = self.failed_run_log.pass() {
                // Do not reword this message: operators search their logs for it.
                tracing::warn!(
                    name = name.as_str(),
                    left_out,
                    "a periodic job ended without being marked done"
                );
            }
        }
    }

    /// The number of rejected requests for each metric label.
    pub fn rejected(&self) -> [(&'static str, u64); Shortage::ALL.len()] {
        Shortage::ALL.map(|(shortage, name)| {
            (name, self.rejected[shortage as usize].load(Ordering::Relaxed))
        })
    }

    /// Counts the outputs of a batch. `grants` is how far the batch advanced the fencing token
    /// counter, as each grant takes one token.
    pub fn add(&self, mut grants: u64, outputs: &[Output]) {
        for output in outputs {
            let count = match output {
                // Raising the token floor skips fencing tokens without granting any lock.
                Output::Outcome { outcome: Outcome::TokenFloorRaised { .. }, .. } => {
                    grants = 0;
                    continue;
                }
                Output::Event(Event::Granted { waited_ms, .. }) => {
                    self.granted_waits.record(Duration::from_millis(*waited_ms));
                    continue;
                }
                Output::Outcome { outcome: Outcome::Rejected(rejection), .. } => {
                    if let Some(shortage) = Shortage::of(rejection) {
                        self.note_rejection(shortage);
                    }
                    continue;
                }
                Output::Event(Event::WaitEnded { contention: Some(contention), .. })
                    if contention.kind == ContentionKind::Done =>
                {
                    &self.found_done
                }
                Output::Event(Event::WaitEnded { .. }) => &self.timed_out,
                Output::Event(Event::SessionEnded { cause: EndCause::Expired, .. }) => {
                    &self.sessions_expired
                }
                Output::Event(Event::SessionEnded { cause: EndCause::Closed, .. }) => {
                    &self.sessions_closed
                }
                _ => continue,
            };
            count.fetch_add(1, Ordering::Relaxed);
        }

        self.grants.fetch_add(grants, Ordering::Relaxed);
    }
}
