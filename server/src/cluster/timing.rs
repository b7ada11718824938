//! Warns when the election timeouts are too short for this server's network and disk, and suggests
//! longer ones.
//!
//! A leader accepts writes only while a quorum has acknowledged a heartbeat that was sent less than
//! `election_max` ago. A heartbeat is one round trip old when it is acknowledged. Only one is in
//! flight per follower, so the next acknowledgement can take another heartbeat interval and another
//! round trip. So `election_max` must exceed 2 × round trip + heartbeat interval.
//!
//! Heartbeats do not wait for the disk, but votes and commits do. Their timeouts allow for fsyncs
//! of up to [`fsync_max`].
//!
//! Every server runs this check, because any voter may become the leader.

use std::sync::Mutex;
use std::time::Duration;

use super::members::roster::Roster;
use crate::config::Config;
use crate::raft::leadership::rank::Ranks;
use crate::store::Store;
use crate::system::log_throttle::LogThrottle;
use crate::system::mutex::lock;
use crate::system::recent::RecentDurations;

/// Warn if a heartbeat's age or the fsync time exceeds this percentage of its limit. The rest is a
/// margin for jitter.
const WARN_AT_PERCENT: u32 = 80;

/// How often the warning is logged.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// The current warning, for `status`.
#[derive(Debug, Default)]
pub struct TimingReport(Mutex<Option<String>>);

impl TimingReport {
    pub fn warning(&self) -> Option<String> {
        lock(&self.0).clone()
    }
}

/// Updates `report`, and whether the disk counts as slow, after each round of pings. Never returns.
pub async fn run(
    report: &TimingReport,
    roster: &Roster,
    ranks: &Ranks,
    store: &Store,
    config: &Config,
) {
    let mut ping_rounds = roster.views();
    let log = LogThrottle::new(LOG_EVERY);
    let fsync_times = store.fsync_times();
    let mut fsyncs = RecentDurations::default();
    let mut count = fsync_times.count();
    let mut sum = fsync_times.sum();
    let mut previous = Duration::ZERO;

    // This loop never ends, because `roster` owns the channel's sender.
    while ping_rounds.changed().await.is_ok() {
        let count_before = std::mem::replace(&mut count, fsync_times.count());
        let sum_before = std::mem::replace(&mut sum, fsync_times.sum());
        if count > count_before {
            let latest = (sum - sum_before).div_f64((count - count_before) as f64);
            fsyncs.record(latest);
            ranks.disk().fsync = latest.min(previous).min(fsync_max(config));
            previous = latest;
        }
        let fsync = fsyncs.median().unwrap_or_default();
        ranks.disk().is_slow = fsync > fsync_max(config);

        let voters: Vec<u64> =
            ping_rounds.borrow().iter().filter(|view| view.voter).map(|view| view.id).collect();
        let round_trips = voters.iter().filter_map(|id| roster.contact(*id)?.round_trip).collect();
        let warning = quorum_round_trip(round_trips, voters.len())
            .and_then(|round_trip| warning(round_trip, fsync, config));

        if let Some(warning) = &warning
            && log.pass().is_some()
        {
            tracing::warn!("{warning}");
        }
        *lock(&report.0) = warning;
    }
}

/// The round-trip time to the slowest voter in this server's fastest quorum. `None` if it needs no
/// other voter, or too few respond.
fn quorum_round_trip(mut round_trips: Vec<Duration>, voters: usize) -> Option<Duration> {
    round_trips.sort_unstable();
    round_trips.get((voters / 2).checked_sub(1)?).copied()
}

/// Slower fsyncs can keep an election from finishing, and make a checkpoint look like a
/// stalled leader.
fn fsync_max(config: &Config) -> Duration {
    2 * config.election_max
}

fn warning(round_trip: Duration, fsync: Duration, config: &Config) -> Option<String> {
    let fits = |time: Duration, limit: Duration| time * 100 <= limit * WARN_AT_PERCENT;
    if fits(2 * round_trip + config.heartbeat, config.election_max)
        && fits(fsync, fsync_max(config))
    {
        return None;
    }

    let needed = 2 * (round_trip + fsync) + config.heartbeat;
    let election_min = needed.max(config.election_min).as_millis().next_multiple_of(100);
    Some(format!(
        "--election-max {}ms is too short for a round trip of {}ms to a quorum and an fsync of {}ms, so requests may stall or fail. \
         Fix the latency, or restart every server with --election-min {election_min}ms --election-max {}ms",
        config.election_max.as_millis(),
        round_trip.as_millis(),
        fsync.as_millis(),
        2 * election_min,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn a_distant_minority_does_not_count() {
        assert_eq!(quorum_round_trip(vec![ms(400), ms(1)], 3), Some(ms(1)));
        assert_eq!(quorum_round_trip(vec![ms(400)], 3), Some(ms(400)), "the near voter is dead");
        assert_eq!(quorum_round_trip(vec![ms(400), ms(1), ms(300), ms(90)], 5), Some(ms(90)));
        assert_eq!(quorum_round_trip(vec![ms(400)], 5), None);
        assert_eq!(quorum_round_trip(Vec::new(), 1), None);
    }

    #[test]
    fn the_suggested_timeouts_are_valid_and_end_the_warning() {
        let defaults = Config::new("n1", "data");
        assert_eq!(warning(ms(200), ms(5), &defaults), None);
        assert_eq!(warning(ms(100), ms(900), &defaults), None);
        for (round_trip, fsync, min, max) in [(300, 1, 700, 1_400), (1, 1_500, 3_100, 6_200)] {
            let text = warning(ms(round_trip), ms(fsync), &defaults).expect("too slow");
            assert!(
                text.ends_with(&format!("--election-min {min}ms --election-max {max}ms")),
                "{text}"
            );
            let advised =
                Config { election_min: ms(min), election_max: ms(max), ..defaults.clone() };
            assert_eq!(advised.validate(), Ok(()));
            assert_eq!(warning(ms(round_trip), ms(fsync), &advised), None);
        }
    }
}
