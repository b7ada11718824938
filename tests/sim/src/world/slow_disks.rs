//! Throttled cloud volumes: steady fsyncs of up to 1 s, or recurring stalls of up to 3 s, on one
//! server or on all. They are never healed, so a run's progress bounds grow with the delay.

use std::pin::pin;
use std::time::Duration;

use raftlock_server::store::Valve;
use tokio::time::{sleep, timeout};

use super::plan::SERVERS;

/// The time from the start of one stall to the start of the next.
const STALL_PERIOD: Duration = Duration::from_secs(7);

/// The slow disks of one run. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SlowDisks {
    pub(crate) fsync: Duration,
    pub(crate) stall: Duration,
    /// The only affected server. `None` means all servers.
    only: Option<&'static str>,
}

impl SlowDisks {
    /// One seed in seven has slow fsyncs, and another has stalls. About a quarter of those runs are
    /// at the limit.
    pub(crate) fn random(seed: u64) -> SlowDisks {
        let (mut rng, ms) = (fastrand::Rng::with_seed(seed ^ 0x510D_15C5), Duration::from_millis);
        let only = (rng.u8(0..3) == 0).then(|| SERVERS[rng.usize(0..3)]);
        let severity = rng.u64(100..1_300).min(1_000);
        match seed % 7 {
            0 => SlowDisks { fsync: ms(severity), stall: Duration::ZERO, only },
            // Without an fsync time, writes would bypass `tend`.
            6 => SlowDisks { fsync: ms(1), stall: ms(3 * severity), only },
            _ => SlowDisks::default(),
        }
    }

    /// The delays of one server's disk.
    pub(crate) fn of(self, host: &str) -> SlowDisks {
        if self.only.is_none_or(|only| only == host) { self } else { SlowDisks::default() }
    }

    /// The longest commit of a healthy cluster. A command waits for the two batches in flight, and
    /// then for its own fsync.
    pub(crate) fn commit_time(self) -> Duration {
        3 * self.fsync + self.stall
    }

    /// Scales a progress bound for healthy disks: by four with fsyncs of 1 s, and by two with
    /// stalls of 3 s.
    pub(crate) fn scale(self, bound: Duration) -> Duration {
        bound + bound.mul_f64((3 * self.fsync + self.stall / 3).as_secs_f64())
    }

    /// Completes the writes behind `valve`, except during stalls. All disks stall at the same time.
    pub(crate) async fn tend(self, valve: Valve) {
        let mut writes = pin!(valve.tend());
        if self.stall.is_zero() {
            return writes.await;
        }
        loop {
            let now = turmoil::sim_elapsed().unwrap_or_default();
            let phase = Duration::from_millis((now.as_millis() % STALL_PERIOD.as_millis()) as u64);
            sleep(self.stall.saturating_sub(phase)).await;
            let _ = timeout(STALL_PERIOD - phase.max(self.stall), &mut writes).await;
        }
    }
}
