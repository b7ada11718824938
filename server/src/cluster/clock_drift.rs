//! Clock drift detection: compares this server's clock with cluster time, the clock for leases that
//! the leader advances through the log. Drift is only logged and shown in `status`.

use std::sync::Mutex;
use std::time::Duration;

use crate::raft::RaftHandle;
use crate::system::clock::{Clock, TICK};
use crate::system::mutex::lock;

/// A server with more unapplied entries than this is catching up. Its cluster time jumps, so it is
/// not measured.
const BEHIND_MAX: u64 = 64;

/// The length of one measurement span. Cluster time advances in steps of up to 400 ms, which cause
/// an error of less than 10% over this span.
const PACE_SPAN: Duration = Duration::from_secs(5);

/// How far the rate of cluster time may differ from this server's clock, in percent. Healthy clocks
/// differ by up to 0.5%, and a measurement is accurate to 10%. A larger difference means that a
/// machine is faulty.
const PACE_BOUND_PERCENT: u64 = 20;

/// How fast cluster time moves, compared with this server's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    /// As fast as this server's clock.
    Steady,
    /// Too slow: the leader stalls, or cannot commit. Leases last longer than they should.
    Slow,
    /// Too fast: the leader's clock is too fast, or this server's too slow. Leases may end early.
    Fast,
}

/// Compares the rate of cluster time with this server's clock. The result is only reported and
/// never acted on, because a server cannot know which of the two clocks is wrong.
#[derive(Debug, Default)]
struct PaceGauge {
    /// This server's clock and the cluster time at the start of the current span.
    began: Option<(Duration, Duration)>,
    /// Cluster time was too fast in the last span.
    was_fast: bool,
}

impl PaceGauge {
    /// Takes a measurement, and returns the pace at the end of each span. `cluster` is `None` while
    /// the cluster is idle or no leader is known, which ends the span without a result. `Fast`
    /// requires two fast spans in a row, because cluster time also jumps once when a restarted
    /// server applies its backlog.
    fn observe(&mut self, own: Duration, cluster: Option<Duration>) -> Option<Pace> {
        let Some(cluster) = cluster else {
            self.began = None;
            self.was_fast = false;
            return None;
        };

        let (own_began, cluster_began) = *self.began.get_or_insert((own, cluster));
        let passed = own.saturating_sub(own_began);
        if passed < PACE_SPAN {
            return None;
        }

        self.began = Some((own, cluster));
        let percent = cluster.saturating_sub(cluster_began).as_millis() as u64 * 100
            / passed.as_millis() as u64;
        let is_fast = percent > 100 + PACE_BOUND_PERCENT;
        let was_fast = std::mem::replace(&mut self.was_fast, is_fast);
        match percent {
            percent if percent < 100 - PACE_BOUND_PERCENT => Some(Pace::Slow),
            _ if is_fast => was_fast.then_some(Pace::Fast),
            _ => Some(Pace::Steady),
        }
    }
}

/// The last result, for `status`. `None` while there is none.
#[derive(Debug, Default)]
pub struct PaceReport(Mutex<Option<Pace>>);

impl PaceReport {
    /// The text for `status`; empty while there is no result.
    pub fn as_str(&self) -> &'static str {
        match *lock(&self.0) {
            None => "",
            Some(Pace::Steady) => "steady",
            Some(Pace::Slow) => "slow",
            Some(Pace::Fast) => "fast",
        }
    }
}

/// Measures the drift at every tick, and updates `report`. Never returns.
pub async fn run(report: &PaceReport, raft: &RaftHandle, clock: &dyn Clock) {
    let mut gauge = PaceGauge::default();
    let mut term = 0;
    loop {
        tokio::time::sleep(TICK).await;

        let leadership = raft.leadership().borrow().clone();
        let same_term = std::mem::replace(&mut term, leadership.term) == leadership.term;
        let (now, moves) =
            raft.machine().read_unsynchronized(|table| (table.now(), table.needs_time()));
        let positions = raft.positions();
        let behind = positions.committed.saturating_sub(positions.applied) > BEHIND_MAX;
        let is_measurable = same_term && moves && !behind;
        let leader = if is_measurable { leadership.leader } else { None };
        let cluster = leader.as_ref().map(|_| Duration::from_millis(now.get()));

        if cluster.is_none() {
            *lock(&report.0) = None;
        }
        let Some(pace) = gauge.observe(clock.monotonic(), cluster) else { continue };

        let last = lock(&report.0).replace(pace);
        let leader = leader.map(|(_, member)| member.name).unwrap_or_default();
        match pace {
            _ if last == Some(pace) => {}
            Pace::Slow => tracing::warn!(
                leader,
                "cluster time is running slower than this server's clock: the leader is stalling or \
                 cannot commit, so leases last longer"
            ),
            Pace::Fast => tracing::warn!(
                leader,
                "cluster time is running faster than this server's clock, so leases may expire early: \
                 check the clocks of the leader and this host"
            ),
            Pace::Steady if last.is_some() => {
                tracing::info!(leader, "cluster time is steady again")
            }
            Pace::Steady => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A gauge's results over 6 s in which cluster time runs at `percent` of the speed of this
    /// server's clock.
    fn pace(percent: u64) -> Vec<Pace> {
        let mut gauge = PaceGauge::default();
        let at = |tick: u64| Duration::from_millis(tick * 200);
        (0..=30)
            .filter_map(|tick| gauge.observe(at(tick), Some(at(tick) * percent as u32 / 100)))
            .collect()
    }

    #[test]
    fn a_large_drift_from_the_local_clock_is_reported() {
        assert_eq!(pace(100), [Pace::Steady]);
        assert_eq!(pace(90), [Pace::Steady], "a late batch is tolerated");
        assert_eq!((pace(0), pace(50)), (vec![Pace::Slow], vec![Pace::Slow]));
        assert_eq!(pace(200), [], "one fast span may be a server catching up");
    }

    #[test]
    fn catching_up_is_not_reported_as_a_fast_clock() {
        let (mut gauge, seconds) = (PaceGauge::default(), Duration::from_secs);
        assert_eq!(gauge.observe(seconds(0), Some(seconds(0))), None);
        assert_eq!(gauge.observe(seconds(5), Some(seconds(900))), None);
        assert_eq!(gauge.observe(seconds(10), Some(seconds(905))), Some(Pace::Steady));
        assert_eq!(gauge.observe(seconds(15), Some(seconds(915))), None);
        assert_eq!(gauge.observe(seconds(20), Some(seconds(925))), Some(Pace::Fast));
    }

    #[test]
    fn a_span_without_a_leader_has_no_result() {
        let mut gauge = PaceGauge::default();
        let seconds = Duration::from_secs;
        assert_eq!(gauge.observe(seconds(0), Some(seconds(0))), None);
        assert_eq!(gauge.observe(seconds(4), None), None);
        assert_eq!(gauge.observe(seconds(8), Some(seconds(0))), None, "a new span begins");
        assert_eq!(gauge.observe(seconds(13), Some(seconds(5))), Some(Pace::Steady));
    }
}
