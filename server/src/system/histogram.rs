//! A histogram of durations, for metrics. Recording a duration costs two atomic additions.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The number of finite bucket bounds. Each bound adds one time series to every histogram.
const BOUNDS: usize = 14;

/// A histogram with exponential buckets: each upper bound is twice the previous one.
#[derive(Debug)]
pub struct Histogram {
    first_bound: Duration,
    /// The count in each bucket, not cumulative. The last bucket has no upper bound.
    counts: [AtomicU64; BOUNDS + 1],
    sum_us: AtomicU64,
}

/// The default buckets range from 1 ms to about 8 s.
impl Default for Histogram {
    fn default() -> Self {
        Histogram::new(Duration::from_millis(1))
    }
}

impl Histogram {
    /// `first_bound` must be at least one microsecond.
    pub fn new(first_bound: Duration) -> Histogram {
        Histogram { first_bound, counts: Default::default(), sum_us: AtomicU64::default() }
    }

    pub fn record(&self, duration: Duration) {
        let us = duration.as_micros() as u64;
        let first_us = self.first_bound.as_micros() as u64;
        let doublings = us.div_ceil(first_us).max(1).next_power_of_two().trailing_zeros() as usize;
        self.counts[doublings.min(BOUNDS)].fetch_add(1, Ordering::Relaxed);
        self.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Returns each bucket's upper bound in seconds and its cumulative count. The last bound
    /// is infinite.
    pub fn buckets(&self) -> [(f64, u64); BOUNDS + 1] {
        let mut bound = self.first_bound.as_secs_f64();
        let mut count = 0;
        let mut buckets = self.counts.each_ref().map(|counter| {
            count += counter.load(Ordering::Relaxed);
            let bucket = (bound, count);
            bound *= 2.0;
            bucket
        });
        buckets[BOUNDS].0 = f64::INFINITY;
        buckets
    }

    /// The number of recorded durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().map(|counter| counter.load(Ordering::Relaxed)).sum()
    }

    /// The mean duration, or zero if none was recorded.
    pub fn mean(&self) -> Duration {
        Duration::from_micros(self.sum_us.load(Ordering::Relaxed) / self.count().max(1))
    }

    pub fn sum(&self) -> Duration {
        Duration::from_micros(self.sum_us.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative_and_include_their_upper_bound() {
        let histogram = Histogram::default();
        for us in [0, 1_000, 1_001, 2_000, 2_001, 4_096_000, 8_192_000, 8_192_001, u64::MAX >> 1] {
            histogram.record(Duration::from_micros(us));
        }
        let buckets = histogram.buckets();
        assert_eq!(buckets[..4], [(0.001, 2), (0.002, 4), (0.004, 5), (0.008, 5)]);
        assert_eq!(buckets[11..], [(2.048, 5), (4.096, 6), (8.192, 7), (f64::INFINITY, 9)]);
        assert_eq!(histogram.count(), 9);
    }
}
