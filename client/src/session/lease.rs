//! Computes when a lease expires for its holder, which must never be later than it expires on
//! the cluster.
//!
//! [`Lease`] computes one session's deadline. The keeper (the client's background thread) publishes
//! the deadline in a [`LeaseCell`], which guards read from any thread. A guard that sees the
//! deadline pass marks the cell as permanently expired. [`GuardCell`] holds the state of one lock
//! under a lease.

mod grant;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::net::wire::Number;
use crate::system::environment::LeaseClock;
use crate::system::process::ProcessId;
pub(crate) use grant::GuardCell;

/// The same moment on the lease clock and on the keeper's timers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub boot: BootTime,
    pub at: Instant,
}

/// A reading of the lease clock, which, unlike timers, keeps running while the machine
/// is suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BootTime(Duration);

impl BootTime {
    pub(crate) const ZERO: BootTime = BootTime(Duration::ZERO);

    pub(crate) fn read(clock: &LeaseClock) -> BootTime {
        BootTime(clock())
    }

    /// How long until `later`; zero if it has passed.
    pub(crate) fn until(self, later: BootTime) -> Duration {
        later.0.saturating_sub(self.0)
    }

    pub(crate) fn plus(self, duration: Duration) -> BootTime {
        BootTime(self.0 + duration)
    }

    fn nanos(self) -> u64 {
        u64::try_from(self.0.as_nanos()).expect("a machine does not run for 584 years")
    }
}

/// The effect of a renewal response on the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RenewalResponse {
    /// The lease now expires at this time.
    Until(BootTime),
    /// The response contained nothing new.
    Known,
    /// The response arrived after the lease had expired, and has no effect.
    Late,
}

/// How long a lease lasts. Locks with the same terms share a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LeaseTerms {
    /// How long the lease lasts on the client.
    pub ttl: Duration,
    /// How much longer the lease lasts on the cluster. This delays the next grant after the holder
    /// has lost its lock.
    pub lock_delay: Duration,
}

impl From<Duration> for LeaseTerms {
    fn from(ttl: Duration) -> LeaseTerms {
        LeaseTerms { ttl, lock_delay: Duration::ZERO }
    }
}

/// One session's lease, computed from the numbered renewals that the client sent and the responses
/// that it received.
///
/// - The client counts the lease from just before it *first* queued the acknowledged renewal. The
///   cluster counts from when it applied that renewal, which is later.
/// - A renewal with a lower TTL can shorten the lease. The client moves its deadline as soon as it
///   queues such a renewal, because the cluster may apply the renewal even if no response
///   ever arrives.
#[derive(Debug)]
pub(crate) struct Lease {
    /// The TTL for future renewals.
    pub ttl: Duration,
    /// How much longer each lease is for the cluster than for the client.
    pub lock_delay: Duration,
    /// The renewals that are newer than the latest acknowledged renewal.
    queued: BTreeMap<Number, SentRenewal>,
    highest_acked: Option<(Number, SentRenewal)>,
    deadline: Option<BootTime>,
    /// The latencies of the last two responses.
    latencies: [Option<Duration>; 2],
}

#[derive(Clone, Copy, Debug)]
struct SentRenewal {
    at: BootTime,
    ttl: Duration,
}

impl SentRenewal {
    fn end(&self) -> BootTime {
        self.at.plus(self.ttl - margin(self.ttl))
    }
}

/// How much earlier a lease expires for the holder than on the cluster. Covers the drift between
/// the two clocks, and the time between checking the lease and acting on the result.
pub(crate) fn margin(ttl: Duration) -> Duration {
    (ttl / 100).max(Duration::from_millis(50))
}

impl Lease {
    pub(crate) fn new(LeaseTerms { ttl, lock_delay }: LeaseTerms) -> Lease {
        Lease {
            ttl,
            lock_delay,
            queued: BTreeMap::new(),
            highest_acked: None,
            deadline: None,
            latencies: [None; 2],
        }
    }

    /// The TTL to request from the cluster, which includes the lock delay.
    pub(crate) fn asked_ttl(&self) -> Duration {
        self.ttl + self.lock_delay
    }

    /// Reverts to the last accepted TTL after the cluster has rejected a renewal. Returns whether
    /// the TTL changed.
    pub(crate) fn revert_ttl(&mut self) -> bool {
        let accepted_ttl = self.highest_acked.map_or(self.ttl, |(_, renewal)| renewal.ttl);
        std::mem::replace(&mut self.ttl, accepted_ttl) != accepted_ttl
    }

    pub(crate) fn deadline(&self) -> Option<BootTime> {
        self.deadline
    }

    /// Records that renewal `number` is about to be queued. If it shortens the lease, moves the
    /// deadline and returns the new value, because the cluster may apply the renewal at any time
    /// from now on.
    pub(crate) fn queue(&mut self, number: Number, at: BootTime) -> Option<BootTime> {
        let end = self.queued.entry(number).or_insert(SentRenewal { at, ttl: self.ttl }).end();
        let deadline = self.deadline.as_mut().filter(|deadline| end < **deadline)?;
        *deadline = end;
        Some(end)
    }

    /// When other clients may acquire this lease's locks, if there are no further renewals.
    pub(crate) fn free_at(&self) -> Option<BootTime> {
        Some(self.deadline?.plus(margin(self.ttl) + self.lock_delay))
    }

    /// When renewal `number` was queued. Known only for the latest acknowledged renewal and
    /// newer ones.
    pub(crate) fn queued_at(&self, number: Number) -> Option<BootTime> {
        match self.highest_acked {
            Some((acked, renewal)) if acked == number => Some(renewal.at),
            _ => self.queued.get(&number).map(|renewal| renewal.at),
        }
    }

    /// The typical response latency. Uses the lower of two samples, because one of them may include
    /// a failover.
    pub(crate) fn latency(&self) -> Duration {
        self.latencies.into_iter().flatten().min().unwrap_or_default()
    }

    /// Whether any renewal is still awaiting a response.
    pub(crate) fn has_pending(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Handles a response in which the cluster reports `number` as the latest renewal that it
    /// has applied.
    pub(crate) fn on_response(&mut self, number: Number, now: BootTime) -> RenewalResponse {
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            return RenewalResponse::Late;
        }
        if !self.queued.contains_key(&number) {
            return RenewalResponse::Known;
        }

        let end = self.queued.range(number..).map(|(_, queued)| queued.end()).min();
        let end = end.expect("the number itself is in the range");
        if now >= end {
            return RenewalResponse::Late;
        }

        self.latencies = [self.latencies[1], Some(self.queued[&number].at.until(now))];
        self.highest_acked = Some((number, self.queued[&number]));
        self.queued.retain(|&queued, _| queued > number);
        self.deadline = Some(end);
        RenewalResponse::Until(end)
    }
}

/// The minimum response timeout, which must cover a round trip and a commit.
const RESPONSE_LIMIT_MIN: Duration = Duration::from_millis(100);

/// The maximum response timeout, regardless of the TTL.
///
/// With a long TTL, the lease could afford a longer timeout, but waiters cannot: a stream that
/// delivers no renewal responses delivers no grants either. HTTP/2 pings (`transport.rs`) do not
/// replace this timeout, because a server that cannot reach the leader still responds to pings.
///
/// Five seconds is longer than an election. A needless failover is cheap anyway: it costs the
/// cluster one read per session.
pub(super) const RESPONSE_LIMIT_MAX: Duration = Duration::from_secs(5);

/// How long to wait for a renewal response before trying the next endpoint. This is normally a
/// ninth of the TTL. It is capped at an equal share of the time `left` on the lease, so that all
/// `endpoints` can be tried before the lease expires. The cap matters late in a lease, and when
/// `extend` has raised `ttl` but the old, shorter lease still applies.
pub(crate) fn response_limit(ttl: Duration, left: Option<Duration>, endpoints: u32) -> Duration {
    let share = left.map_or(Duration::MAX, |left| left / (endpoints + 1));
    (ttl / 9).min(share).clamp(RESPONSE_LIMIT_MIN, RESPONSE_LIMIT_MAX)
}

/// An atomic deadline on the lease clock: a time in nanoseconds, [`EXPIRED`] or [`NEVER`].
///
/// The first thread that sees the deadline pass sets it to [`EXPIRED`], which is final. A late
/// renewal therefore cannot revive a lock that has already been observed as lost.
#[derive(Debug)]
struct Deadline(AtomicU64);

const EXPIRED: u64 = 0;
const NEVER: u64 = u64::MAX;

impl Deadline {
    fn new(at: Option<BootTime>) -> Deadline {
        Deadline(AtomicU64::new(at.map_or(NEVER, BootTime::nanos)))
    }

    /// The time remaining, or `None` once the deadline has passed.
    fn remaining(&self, clock: &LeaseClock) -> Option<Duration> {
        loop {
            let deadline = self.0.load(Ordering::Acquire);
            match deadline {
                EXPIRED => return None,
                NEVER => return Some(Duration::MAX),
                _ => {}
            }

            let now = BootTime::read(clock).nanos();
            if now < deadline {
                return Some(Duration::from_nanos(deadline - now));
            }

            // If another thread has moved the deadline since the load, check again.
            if self
                .0
                .compare_exchange(deadline, EXPIRED, Ordering::AcqRel, Ordering::Acquire)
                .is_ok()
            {
                return None;
            }
        }
    }

    /// Moves the deadline, or removes it if `at` is `None`. Does nothing and returns `false` if it
    /// is already marked as expired.
    fn set(&self, at: Option<BootTime>) -> bool {
        let moved = |old| (old != EXPIRED).then_some(at.map_or(NEVER, BootTime::nanos));
        self.0.try_update(Ordering::AcqRel, Ordering::Acquire, moved).is_ok()
    }

    fn end(&self) {
        self.0.store(EXPIRED, Ordering::Release);
    }
}

/// The deadline of a session's lease. Guards read it on any thread, without the keeper.
pub(crate) struct LeaseCell {
    deadline: Deadline,
    /// The remaining time to report while there is no deadline, in nanoseconds. Only for the stub.
    suspended_ttl: AtomicU64,
    /// Whether a renewal is overdue.
    at_risk: watch::Sender<bool>,
    clock: LeaseClock,
    /// A forked child has a copy of this cell but no keeper, so it must not count the lock as held.
    process: ProcessId,
}

impl LeaseCell {
    pub(crate) fn new(clock: LeaseClock, deadline: BootTime) -> LeaseCell {
        LeaseCell {
            deadline: Deadline::new(Some(deadline)),
            suspended_ttl: AtomicU64::new(0),
            at_risk: watch::Sender::new(false),
            clock,
            process: ProcessId::current(),
        }
    }

    /// The time remaining, or `None` once the lease has expired.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        if self.is_inherited() {
            return None;
        }
        match self.deadline.remaining(&self.clock)? {
            Duration::MAX => Some(Duration::from_nanos(self.suspended_ttl.load(Ordering::Relaxed))),
            left => Some(left),
        }
    }

    fn is_inherited(&self) -> bool {
        ProcessId::current() != self.process
    }

    /// The time until the lease expires or an individual lock's `earlier` deadline passes,
    /// whichever comes first.
    fn remaining_until(&self, earlier: &Deadline) -> Option<Duration> {
        let lease = self.remaining()?;
        Some(earlier.remaining(&self.clock)?.min(lease))
    }

    /// Moves the deadline. Does nothing and returns `false` if the lease is already marked
    /// as expired.
    pub(crate) fn set(&self, deadline: BootTime) -> bool {
        self.deadline.set(Some(deadline))
    }

    /// Keeps the lease at its full `ttl` until the next [`set`](Self::set), however far the clock
    /// jumps. This is how the stub renews.
    pub(crate) fn suspend_expiry(&self, ttl: Duration) {
        self.suspended_ttl.store(ttl.as_nanos().try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
        self.deadline.set(None);
    }

    pub(crate) fn end(&self) {
        self.deadline.end();
    }

    pub(crate) fn set_at_risk(&self, at_risk: bool) {
        self.at_risk.send_if_modified(|before| std::mem::replace(before, at_risk) != at_risk);
    }

    pub(crate) fn is_at_risk(&self) -> bool {
        *self.at_risk.borrow()
    }

    /// Resolves when a renewal is overdue.
    pub(crate) async fn until_at_risk(&self) {
        // This cannot fail, because the sender lives as long as `self`.
        let _ = self.at_risk.subscribe().wait_for(|at_risk| *at_risk).await;
    }
}

impl fmt::Debug for LeaseCell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseCell").field("remaining", &self.remaining()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn at(ms: u64) -> BootTime {
        BootTime(Duration::from_millis(ms))
    }

    fn lease(ttl_ms: u64, queued: &[(u64, u64)]) -> Lease {
        let mut lease = Lease::new(Duration::from_millis(ttl_ms).into());
        for &(number, ms) in queued {
            lease.queue(Number(number), at(ms));
        }
        lease
    }

    #[test]
    fn the_margin_is_one_percent_but_at_least_50_ms() {
        assert_eq!(margin(Duration::from_secs(1)), Duration::from_millis(50));
        assert_eq!(margin(Duration::from_secs(5)), Duration::from_millis(50));
        assert_eq!(margin(Duration::from_secs(30)), Duration::from_millis(300));
    }

    #[test]
    fn the_deadline_counts_from_when_the_acknowledged_renewal_was_queued() {
        // Each case lists renewals as (number, time queued) and responses as (number, time
        // received, expected result). The TTL is 10 s, so the margin is 100 ms.
        type Case<'a> = (&'a [(u64, u64)], &'a [(u64, u64, RenewalResponse)]);
        let until = |ms| RenewalResponse::Until(at(ms));
        let cases: [Case; 7] = [
            (&[(1, 1_000)], &[(1, 1_005, until(10_900))]),
            // A slow response gives no more time than a fast response.
            (&[(1, 1_000)], &[(1, 9_000, until(10_900))]),
            // If the same renewal is queued twice, the lease counts from the first time.
            (&[(1, 1_000), (1, 4_000)], &[(1, 4_005, until(10_900))]),
            // A response that arrives after a newer response is ignored.
            (
                &[(1, 0), (2, 3_000)],
                &[(2, 3_005, until(12_900)), (1, 3_006, RenewalResponse::Known)],
            ),
            // A response to a renewal that was never queued is ignored.
            (&[(1, 0)], &[(7, 5, RenewalResponse::Known)]),
            // A response that arrives at or after the deadline cannot save the lease.
            (&[(1, 0), (2, 9_000)], &[(1, 1, until(9_900)), (2, 9_900, RenewalResponse::Late)]),
            (&[(1, 0)], &[(1, 9_900, RenewalResponse::Late)]),
        ];
        for (queued, responses) in cases {
            let mut lease = lease(10_000, queued);
            for &(number, now, want) in responses {
                assert_eq!(
                    lease.on_response(Number(number), at(now)),
                    want,
                    "{queued:?} {responses:?}"
                );
            }
        }
    }

    #[test]
    fn a_shorter_ttl_takes_effect_as_soon_as_it_is_requested() {
        let mut lease = lease(30_000, &[(1, 0), (2, 1_000)]);
        assert_eq!(lease.on_response(Number(1), at(10)), RenewalResponse::Until(at(29_700)));
        lease.ttl = Duration::from_secs(5);
        assert_eq!(lease.queue(Number(3), at(2_000)), Some(at(6_950)));
        // The response to an earlier 30 s renewal does not restore the longer lease.
        assert_eq!(lease.on_response(Number(2), at(2_100)), RenewalResponse::Until(at(6_950)));
        assert_eq!(lease.on_response(Number(3), at(2_200)), RenewalResponse::Until(at(6_950)));
        // A longer TTL takes effect only when its response arrives.
        lease.ttl = Duration::from_secs(30);
        assert_eq!(lease.queue(Number(4), at(3_000)), None);
        assert_eq!(lease.deadline(), Some(at(6_950)));
        assert_eq!(lease.on_response(Number(4), at(3_100)), RenewalResponse::Until(at(32_700)));
    }

    #[test]
    fn a_renewal_is_pending_until_it_is_acknowledged() {
        let mut lease = lease(10_000, &[(1, 0), (2, 10)]);
        assert!(lease.has_pending());
        lease.on_response(Number(1), at(20));
        assert!(lease.has_pending());
        lease.on_response(Number(2), at(20));
        assert!(!lease.has_pending());
    }

    #[test]
    fn the_renewal_timeout_is_a_ninth_of_the_ttl_capped_by_the_remaining_lease() {
        let ms = Duration::from_millis;
        let limit =
            |ttl, left: Option<u64>, endpoints| response_limit(ms(ttl), left.map(ms), endpoints);
        assert_eq!(limit(9_000, None, 3), ms(1_000));
        assert_eq!(limit(9_000, Some(5_910), 3), ms(1_000));
        assert_eq!(limit(600, None, 3), ms(100));
        // The remaining lease bounds the timeout late in the lease, and while a longer TTL has not
        // been granted yet.
        assert_eq!(limit(9_000, Some(1_200), 3), ms(300));
        assert_eq!(limit(3_600_000, Some(1_200), 3), ms(300));
        assert_eq!(limit(9_000, Some(10), 3), ms(100));
        // A silent stream is noticed, however long the TTL.
        assert_eq!(limit(3_600_000, Some(2_000_000), 3), ms(5_000));
        // Even if every endpoint uses its full timeout, all of them are tried before the
        // lease expires.
        for (left, endpoints) in [(6_000, 3), (6_000, 9), (2_000, 5)] {
            let mut left = ms(left);
            for _ in 0..endpoints {
                left = left.saturating_sub(response_limit(ms(9_000), Some(left), endpoints));
            }
            assert!(left > Duration::ZERO, "{endpoints} endpoints");
        }
    }

    #[test]
    fn a_rejected_ttl_reverts_to_the_last_accepted_ttl() {
        let mut lease = lease(9_000, &[(1, 0)]);
        assert_eq!(lease.on_response(Number(1), at(10)), RenewalResponse::Until(at(8_910)));
        lease.ttl = Duration::from_secs(60);
        lease.queue(Number(2), at(1_000));
        assert!(lease.revert_ttl());
        assert_eq!(lease.ttl, Duration::from_secs(9));
        assert!(!lease.revert_ttl());
    }

    #[test]
    fn a_lease_that_was_observed_as_expired_cannot_be_extended() {
        let now = Arc::new(AtomicU64::new(0));
        let clock: LeaseClock = {
            let now = now.clone();
            Arc::new(move || Duration::from_millis(now.load(Ordering::Relaxed)))
        };
        let cell = LeaseCell::new(clock, at(100));
        assert_eq!(cell.remaining(), Some(Duration::from_millis(100)));
        assert!(cell.set(at(200)));
        now.store(150, Ordering::Relaxed);
        assert_eq!(cell.remaining(), Some(Duration::from_millis(50)));
        now.store(200, Ordering::Relaxed);
        assert_eq!(cell.remaining(), None);
        assert!(!cell.set(at(900)));
        assert_eq!(cell.remaining(), None);
    }
}
