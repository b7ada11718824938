//! The only module in the server that reads the system clocks.
//!
//! Leases are measured in cluster time. Each batch (Raft log entry) advances it by `dt`, the time
//! since the previous batch, which [`LeaderClock`] computes from the leader's monotonic clock.
//! Invariant: over any interval, the sum of the `dt`s is at most the elapsed time. Cluster time
//! therefore never runs faster than real time, and no lease expires early.
//!
//! Clients cannot renew while the leader is stalled, so counting a stall could expire the leases of
//! healthy clients (as in etcd issue 15247). `dt` is therefore capped, and later batches never make
//! up for the lost time.
//!
//! Leases do not depend on the wall clock. Fencing tokens use it only for their starting value.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raftlock::steady::{ClockChoice, SteadyClock};
use tokio::time::{Interval, MissedTickBehavior};

/// How often the leader advances cluster time while any session exists.
pub const TICK: Duration = Duration::from_millis(200);

/// The maximum time that one batch can add. A longer gap means that the leader stalled, which must
/// not shorten leases.
pub const DT_MAX: Duration = Duration::from_millis(2 * TICK.as_millis() as u64);

/// A longer gap between two batches counts as a stall in `raftlock status`.
const STALL: Duration = Duration::from_millis(3 * TICK.as_millis() as u64);

/// A source of time, which a simulation can replace.
pub trait Clock: Send + Sync + fmt::Debug + 'static {
    /// Returns the time since a fixed instant. It never goes backward or runs faster than
    /// real time.
    fn monotonic(&self) -> Duration;
    /// Returns the Unix time in seconds, used for a cluster's first fencing token.
    fn unix_seconds(&self) -> u64;
    /// Returns the Unix time in milliseconds, used for the lock history and to decide whether a
    /// periodic job is due. No lease depends on it.
    fn unix_ms(&self) -> i64 {
        self.unix_seconds().saturating_mul(1_000).cast_signed()
    }
}

/// The operating system's clocks.
#[derive(Debug)]
pub struct SystemClock(SteadyClock);

impl SystemClock {
    /// Returns the system clock as a shared trait object.
    pub fn shared() -> Arc<dyn Clock> {
        Arc::new(SystemClock(SteadyClock::new(ClockChoice::AtMost)))
    }
}

impl Clock for SystemClock {
    fn monotonic(&self) -> Duration {
        self.0.now()
    }

    #[allow(clippy::disallowed_methods, reason = "this is the clock file")]
    fn unix_seconds(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
    }

    #[allow(clippy::disallowed_methods, reason = "this is the clock file")]
    fn unix_ms(&self) -> i64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
    }
}

/// Yields the CPU to other threads, and returns whether that took at most `limit`. Uses tokio's
/// clock, which does not advance during the yield in a simulation, so that simulations stay
/// deterministic.
pub(crate) fn yield_thread(limit: Duration) -> bool {
    let offered = tokio::time::Instant::now();
    std::thread::yield_now();
    offered.elapsed() <= limit
}

/// Returns the CPU time that this process has used, or `None` if the system does not tell.
pub(crate) fn process_cpu_time() -> Option<Duration> {
    #[cfg(unix)]
    return rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime).try_into().ok();
    #[cfg(not(unix))]
    None
}

/// Computes how much cluster time each batch adds during one leadership term.
#[derive(Debug)]
pub struct LeaderClock {
    clock: Arc<dyn Clock>,
    /// When this leader built its previous batch. `None` before the first batch, which adds
    /// no time.
    closed: Option<Duration>,
    /// The remainder from rounding down to milliseconds, which is carried over to the next batch.
    rest: Duration,
    stalls: u64,
}

impl LeaderClock {
    /// Creates the clock for a leader that is starting to serve.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        LeaderClock { clock, closed: None, rest: Duration::ZERO, stalls: 0 }
    }

    /// Returns the `dt` of a new batch, in milliseconds. Call it once per batch, after closing the
    /// batch (taking its contents from the queue), so that the batch includes any renewal that
    /// arrived before the clock was read.
    ///
    /// `ticking` says whether the leader was supposed to propose a batch every [`TICK`] since the
    /// previous batch. If so, a long gap counts as a stall. If not, the leader was merely idle.
    pub fn close_batch(&mut self, ticking: bool) -> u64 {
        let now = self.clock.monotonic();
        let Some(before) = self.closed.replace(now) else { return 0 };
        let passed = now.saturating_sub(before);
        if ticking && passed > STALL {
            self.stalls += 1;
        }

        let dt = (passed + self.rest).min(DT_MAX);
        let ms = dt.as_millis() as u64;
        self.rest = dt - Duration::from_millis(ms);
        ms
    }

    /// Returns the Unix time in milliseconds, or 0 if the clock is set before 1970.
    pub fn wall_ms(&self) -> u64 {
        self.clock.unix_ms().try_into().unwrap_or(0)
    }

    /// Returns how many times the gap between two batches exceeded three ticks while ticks
    /// were due.
    pub fn stalls(&self) -> u64 {
        self.stalls
    }
}

/// Returns an interval that ticks immediately and then once per `every`. After a late tick, the
/// next one follows a full interval later.
pub fn ticker(every: Duration) -> Interval {
    let mut ticker = tokio::time::interval(every);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticker
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[derive(Debug, Default)]
    struct FakeClock(AtomicU64);

    impl FakeClock {
        fn advance(&self, micros: u64) {
            self.0.fetch_add(micros, Ordering::Relaxed);
        }
    }

    impl Clock for FakeClock {
        fn monotonic(&self) -> Duration {
            Duration::from_micros(self.0.load(Ordering::Relaxed))
        }

        fn unix_seconds(&self) -> u64 {
            0
        }
    }

    #[test]
    fn the_first_batch_of_a_leader_adds_no_time() {
        let clock = Arc::new(FakeClock::default());
        clock.advance(5_000_000);
        let mut leader = LeaderClock::new(clock.clone());
        assert_eq!(leader.close_batch(true), 0);
        clock.advance(7_000);
        assert_eq!(leader.close_batch(true), 7);
    }

    #[test]
    fn the_rounding_remainder_is_carried_over() {
        let clock = Arc::new(FakeClock::default());
        let mut leader = LeaderClock::new(clock.clone());
        leader.close_batch(true);
        let mut sum = 0;
        for _ in 0..1_000 {
            clock.advance(1_700);
            sum += leader.close_batch(true);
        }
        assert_eq!(sum, 1_700);
    }

    #[test]
    fn time_lost_in_a_stall_is_never_made_up() {
        let clock = Arc::new(FakeClock::default());
        let mut leader = LeaderClock::new(clock.clone());
        leader.close_batch(true);
        clock.advance(5_000_000);
        assert_eq!(leader.close_batch(true), DT_MAX.as_millis() as u64);
        for _ in 0..100 {
            clock.advance(1_000);
            assert_eq!(
                leader.close_batch(true),
                1,
                "later batches add only their own elapsed time"
            );
        }
        assert_eq!(leader.stalls(), 1);
        clock.advance(5_000_000);
        assert_eq!(leader.close_batch(false), DT_MAX.as_millis() as u64);
        assert_eq!(leader.stalls(), 1, "idle time is not a stall");
    }
}
