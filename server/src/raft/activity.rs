//! Counts grants, refusals, waits, the ends of sessions, and elections, for metrics.
//!
//! Every node applies every batch, but only the node that proposed a batch counts it. So the sum over all nodes is that of the cluster.
//! It may lack the last few batches of a leader that died or lost its quorum.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lock_table::{EndCause, Event, Outcome, Output, Rejection};

use crate::system::histogram::Histogram;
use crate::system::log_throttle::LogThrottle;

/// How often the log says that nobody gets a new lock.
const FULL_PAUSE: Duration = Duration::from_secs(60);

/// What there is too little of for a new lock or session.
#[derive(Clone, Copy, Debug)]
pub enum Shortage {
    /// The leader's disk is low: nobody gets a lock.
    Disk,
    /// The lock table has as much as the cluster's limits allow: nobody gets a lock.
    Table,
    /// The client has what the rights file allows it.
    Quota,
    /// The lock has too many waiters.
    Queue,
    /// Another limit, such as that of the locks of a session.
    Other,
}

impl Shortage {
    /// As the metrics name them.
    pub const ALL: [(Shortage, &str); 5] = [
        (Shortage::Disk, "disk"),
        (Shortage::Table, "table"),
        (Shortage::Quota, "quota"),
        (Shortage::Queue, "queue"),
        (Shortage::Other, "other"),
    ];

    fn of(rejection: &Rejection) -> Option<Shortage> {
        match rejection {
            Rejection::TableFull { .. } | Rejection::LimitReached { what: "sessions" | "locks", .. } => {
                Some(Shortage::Table)
            }
            Rejection::QueueFull { .. } => Some(Shortage::Queue),
            Rejection::LimitReached { .. } => Some(Shortage::Other),
            _ => None,
        }
    }
}

/// What the lock table did in the batches that this node proposed, and the elections that this node started.
#[derive(Debug)]
pub struct LockActivity {
    pub grants: AtomicU64,
    /// Requests for new locks and sessions that were refused, by [`Shortage`].
    refused: [AtomicU64; Shortage::ALL.len()],
    full: LogThrottle,
    /// How long requests waited that were granted after a wait, in cluster time.
    pub granted_waits: Histogram,
    pub timed_out: AtomicU64,
    pub sessions_expired: AtomicU64,
    pub sessions_closed: AtomicU64,
    /// Without those of a leadership transfer: only these show that a leader was lost.
    pub elections: AtomicU64,
    /// The term of the last one.
    election_term: AtomicU64,
}

impl Default for LockActivity {
    fn default() -> Self {
        LockActivity {
            grants: AtomicU64::default(),
            refused: Default::default(),
            full: LogThrottle::new(FULL_PAUSE),
            // The longest bound is two minutes.
            granted_waits: Histogram::new(Duration::from_millis(16)),
            timed_out: AtomicU64::default(),
            sessions_expired: AtomicU64::default(),
            sessions_closed: AtomicU64::default(),
            elections: AtomicU64::default(),
            election_term: AtomicU64::default(),
        }
    }
}

impl LockActivity {
    /// Adds an election for `term`. Call this for each voter that is asked: it counts once.
    pub fn add_election(&self, term: u64) {
        if self.election_term.fetch_max(term, Ordering::Relaxed) < term {
            self.elections.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a refusal. The log names one that would meet everybody.
    pub fn refuse(&self, shortage: Shortage) {
        self.refused[shortage as usize].fetch_add(1, Ordering::Relaxed);
        let why = match shortage {
            Shortage::Disk => "the leader is low on disk space",
            Shortage::Table => "the lock table is full; run `raftlock teams` to see usage by principal",
            Shortage::Quota | Shortage::Queue | Shortage::Other => return,
        };
        if let Some(left_out) = self.full.pass() {
            tracing::warn!(left_out, "rejecting all new locks: {why}");
        }
    }

    /// How many requests were refused, and why.
    pub fn refused(&self) -> [(&'static str, u64); Shortage::ALL.len()] {
        Shortage::ALL.map(|(shortage, name)| (name, self.refused[shortage as usize].load(Ordering::Relaxed)))
    }

    /// Adds a batch that gave out so many tokens.
    pub fn add(&self, mut grants: u64, outputs: &[Output]) {
        for output in outputs {
            let count = match output {
                // The tokens that a floor skips are no grants.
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
                        self.refuse(shortage);
                    }
                    continue;
                }
                Output::Event(Event::WaitEnded { .. }) => &self.timed_out,
                Output::Event(Event::SessionEnded { cause: EndCause::Expired, .. }) => &self.sessions_expired,
                Output::Event(Event::SessionEnded { cause: EndCause::Closed, .. }) => &self.sessions_closed,
                _ => continue,
            };
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.grants.fetch_add(grants, Ordering::Relaxed);
    }
}
