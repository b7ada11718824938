//! Computes when `raftlock run` must terminate its command if the lease cannot be renewed.

use std::time::Duration;

/// The action to take, given the remaining lease time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Let the command run, and check again after `at_most`.
    Run { at_most: Duration },
    /// Send SIGTERM, and SIGKILL after `at_most`.
    Terminate { at_most: Duration },
    /// Send SIGKILL now.
    Kill,
}

/// The remaining lease times at which to send SIGTERM and SIGKILL.
///
/// Both are in the last quarter of the lease. A healthy lease never gets there, because it is
/// renewed after a third of the TTL. The remaining time comes from the SDK, whose deadline is
/// always earlier than the cluster's. So the lock is still held when the signals are sent.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    terminate_at: Duration,
    kill_at: Duration,
}

impl Plan {
    /// `kill_after` is the time from SIGTERM to SIGKILL, if the lease is long enough.
    pub fn new(ttl: Duration, kill_after: Duration) -> Plan {
        // Killed processes exit within milliseconds. The extra margin is for a machine under load.
        let kill_at = (ttl / 20).clamp(Duration::from_millis(100), Duration::from_secs(1));
        let grace = kill_after.min((ttl / 4).saturating_sub(kill_at));
        Plan { terminate_at: kill_at + grace, kill_at }
    }

    /// The remaining lease time at which the watchdog process sends SIGKILL on its own, in case
    /// `run` is stuck or stopped.
    pub fn watchdog_at(&self) -> Duration {
        self.kill_at / 2
    }

    /// What to do when `remaining` of the lease is left.
    pub fn next(&self, remaining: Duration) -> Next {
        if remaining <= self.kill_at {
            Next::Kill
        } else if remaining <= self.terminate_at {
            Next::Terminate { at_most: remaining - self.kill_at }
        } else {
            Next::Run { at_most: remaining - self.terminate_at }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_long_lease_allows_the_full_grace_period() {
        let plan = Plan::new(ms(30_000), ms(5_000));
        assert_eq!(plan.next(ms(20_000)), Next::Run { at_most: ms(14_000) });
        assert_eq!(plan.next(ms(6_000)), Next::Terminate { at_most: ms(5_000) });
        assert_eq!(plan.next(ms(1_000)), Next::Kill);
        assert_eq!(plan.watchdog_at(), ms(500));
    }

    #[test]
    fn a_short_lease_shortens_the_grace_period() {
        for ttl in [1_000, 2_000, 4_000, 10_000] {
            let plan = Plan::new(ms(ttl), ms(5_000));
            let (terminate_at, kill_at) = (plan.terminate_at, plan.kill_at);
            assert!(ms(100) <= kill_at && kill_at < terminate_at, "{plan:?}");
            // A successful renewal leaves more than half of the TTL, so a healthy lease never
            // triggers SIGTERM.
            assert!(terminate_at <= ms(ttl / 4), "{plan:?}");
        }
    }

    #[test]
    fn a_zero_grace_period_skips_sigterm() {
        let plan = Plan::new(ms(30_000), Duration::ZERO);
        assert_eq!(plan.next(ms(1_001)), Next::Run { at_most: ms(1) });
        assert_eq!(plan.next(ms(1_000)), Next::Kill);
    }
}
