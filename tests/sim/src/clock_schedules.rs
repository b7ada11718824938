//! Tests the leader's clock with random leader changes and stalls. A leader records the elapsed
//! time in each batch (log entry) that it proposes. The sum of these times is *cluster time*, in
//! which leases are measured. Cluster time must not outrun real time over any interval, not just
//! over the whole run.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock_server::clock::{Clock, DT_MAX, LeaderClock};

use crate::tally::Tally;
use crate::world::lock;

/// Each seed runs `LEADERS` successive leaders, each of which proposes `BATCHES` batches.
const LEADERS: u64 = 4;
const BATCHES: u64 = 60;

#[derive(Clone, Debug, Default)]
struct ManualClock(Arc<Mutex<Duration>>);

impl Clock for ManualClock {
    fn monotonic(&self) -> Duration {
        *lock(&self.0)
    }

    fn unix_seconds(&self) -> u64 {
        0
    }
}

/// Runs one seed.
///
/// # Errors
/// Describes the failed check, with the leader and batch at which it failed.
pub fn run(seed: u64) -> Result<Tally, String> {
    let (mut rng, real_clock) = (fastrand::Rng::with_seed(seed), ManualClock::default());
    let mut tally = Tally::default();
    tally.add("clock schedules", 1);
    for leader in 0..LEADERS {
        advance(&mut rng, &real_clock, &mut tally);
        let mut clock = LeaderClock::new(Arc::new(real_clock.clone()));
        // Real time and cluster time at the end of each batch of this leader.
        let mut ends: Vec<(Duration, Duration)> = Vec::new();
        for batch in 0..BATCHES {
            advance(&mut rng, &real_clock, &mut tally);
            let dt = Duration::from_millis(clock.close_batch(true));
            let wrong =
                |what: &str| Err(format!("leader {leader}, batch {batch}: {what}: dt {dt:?}"));
            let Some((_, before)) = ends.last().copied() else {
                if !dt.is_zero() {
                    return wrong("the first batch of a leader adds time");
                }
                ends.push((real_clock.monotonic(), Duration::ZERO));
                continue;
            };
            if dt > DT_MAX {
                return wrong("a stall added more than DT_MAX");
            }
            let (now, cluster) = (real_clock.monotonic(), before + dt);
            // Allow 1 ms: rounding can carry a fraction of a millisecond from the preceding batch
            // into the interval.
            let faster = |(real, at): &(Duration, Duration)| {
                cluster - *at > now - *real + Duration::from_millis(1)
            };
            if ends.iter().any(faster) {
                return wrong("over some interval, cluster time ran faster than real time");
            }
            ends.push((now, cluster));
        }
    }
    Ok(tally)
}

/// Advances the clock: usually by the time between two batches, sometimes by a stall.
fn advance(rng: &mut fastrand::Rng, real_clock: &ManualClock, tally: &mut Tally) {
    let stall = rng.u8(0..12) == 0;
    tally.add("stalls of a leader", stall.into());
    let micros = if stall { rng.u64(600_000..8_000_000) } else { rng.u64(100..250_000) };
    *lock(&real_clock.0) += Duration::from_micros(micros);
}
