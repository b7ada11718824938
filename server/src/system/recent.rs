//! A moving median of durations, such as ping and fsync times. It ignores a single outlier, but
//! follows a lasting change.

use std::collections::VecDeque;
use std::time::Duration;

/// The size of the window. For pings between servers, it covers four seconds.
const SAMPLES_MAX: usize = 16;

/// With fewer durations, one outlier could be the median.
const SAMPLES_MIN: usize = 3;

#[derive(Clone, Debug, Default)]
pub struct RecentDurations(VecDeque<Duration>);

impl RecentDurations {
    pub fn record(&mut self, duration: Duration) {
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(duration);
    }

    /// `None` until there are [`SAMPLES_MIN`] durations.
    pub fn median(&self) -> Option<Duration> {
        let mut sorted = Vec::from_iter(self.0.iter().copied());
        sorted.sort_unstable();
        (sorted.len() >= SAMPLES_MIN).then(|| sorted[(sorted.len() - 1) / 2])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_ignores_a_stall_and_follows_a_lasting_change() {
        let mut recent = RecentDurations::default();
        let mut after = |milliseconds: &[u64]| {
            milliseconds.iter().for_each(|ms| recent.record(Duration::from_millis(*ms)));
            recent.median().map(|median| median.as_millis())
        };
        assert_eq!(after(&[900, 2]), None);
        assert_eq!(after(&[1]), Some(2));
        assert_eq!(after(&[2; 100]), Some(2));
        assert_eq!(after(&[300; SAMPLES_MAX / 2 + 1]), Some(300));
    }
}
