//! A clock for leases that stays safe while a time service, such as chrony, slews the
//! system's clocks.
//!
//! A time service corrects a small error by slewing: CLOCK_MONOTONIC and CLOCK_BOOTTIME then run up
//! to 8.33 % faster or slower (chrony's default `maxslewrate`). CLOCK_MONOTONIC_RAW is not slewed,
//! but stops while the machine is suspended. So this clock reads both a slewed clock and the raw
//! clock, and compares the time that elapsed on each. A lock holder uses the larger value, so that
//! it never overestimates its lease. The cluster uses the smaller value, so that it never expires a
//! lease early.
//!
//! Linux and macOS have a raw clock, and the Windows clock is never slewed. On other systems, a
//! time service must not slew by more than 1%, which is the safety margin that a holder subtracts
//! from each lease.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

/// Time is measured in spans of this length, and one of the two clocks is chosen for each span. In
/// a longer span, fast and slow slewing could cancel out and go unnoticed. Shorter spans would
/// accumulate more error: the two clocks are read a few nanoseconds apart, and each span can add
/// that difference.
const SPAN: Duration = Duration::from_millis(100);

/// The wall clock time since `time`, or zero if it is in the future. Never used for a lease.
#[allow(clippy::disallowed_methods, reason = "this is the clock file")]
pub(crate) fn age_of(time: SystemTime) -> Duration {
    SystemTime::now().duration_since(time).unwrap_or_default()
}

/// The wall clock time in nanoseconds, which tells apart the copies of a process. Never used for
/// a lease.
#[allow(clippy::disallowed_methods, reason = "this is the clock file")]
pub(crate) fn unix_nanos() -> u128 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos()
}

/// Whether to use the larger or the smaller of the two elapsed times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockChoice {
    /// Never undercounts elapsed time, and includes time spent suspended. Used by holders.
    AtLeast,
    /// Never overcounts elapsed time. Used by the cluster.
    AtMost,
}

/// Combines two system clocks into one monotonic clock. A forked child can keep using its copy,
/// which drifts from the parent's by only a few milliseconds per day.
#[derive(Debug)]
pub struct SteadyClock {
    counts: ClockChoice,
    span: Mutex<Span>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Span {
    /// The readings of both system clocks at the start of the span.
    began: [Duration; 2],
    /// The combined clock's value at the start of the span.
    before: Duration,
}

impl SteadyClock {
    /// Creates a clock that starts at the current reading of the slewed system clock.
    pub fn new(counts: ClockChoice) -> SteadyClock {
        let began = read(counts);
        SteadyClock { counts, span: Mutex::new(Span { began, before: began[0] }) }
    }

    /// Returns the current time.
    pub fn now(&self) -> Duration {
        // Read the clocks with the mutex held. Otherwise a thread could get an earlier time than
        // another thread got before.
        let mut span = self.span.lock().unwrap_or_else(PoisonError::into_inner);
        span.advance(self.counts, read(self.counts))
    }
}

impl Span {
    fn advance(&mut self, counts: ClockChoice, now: [Duration; 2]) -> Duration {
        let slewed = now[0].saturating_sub(self.began[0]);
        let raw = now[1].saturating_sub(self.began[1]);
        let passed = match counts {
            ClockChoice::AtLeast => slewed.max(raw),
            ClockChoice::AtMost => slewed.min(raw),
        };

        let time = self.before + passed;
        if passed >= SPAN {
            *self = Span { began: now, before: time };
        }
        time
    }
}

/// Reads the slewed clock and the raw one.
#[cfg(unix)]
fn read(counts: ClockChoice) -> [Duration; 2] {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let clocks = match counts {
        ClockChoice::AtLeast => [libc::CLOCK_BOOTTIME, libc::CLOCK_MONOTONIC_RAW],
        ClockChoice::AtMost => [libc::CLOCK_MONOTONIC, libc::CLOCK_MONOTONIC_RAW],
    };
    // Outside Linux, holders use CLOCK_MONOTONIC too, because no other clock there is better at
    // counting suspended time.
    #[cfg(target_vendor = "apple")]
    let clocks = [libc::CLOCK_MONOTONIC, libc::CLOCK_MONOTONIC_RAW];
    #[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
    let clocks = [libc::CLOCK_MONOTONIC; 2];
    let _ = counts; // only Linux and Android use this argument
    clocks.map(clock)
}

/// Reads the system's only monotonic clock, which is never slewed and includes time
/// spent suspended.
#[cfg(not(unix))]
fn read(_: ClockChoice) -> [Duration; 2] {
    static START: std::sync::LazyLock<std::time::Instant> =
        std::sync::LazyLock::new(std::time::Instant::now);
    [START.elapsed(); 2]
}

/// Reads a clock through libc, so that tests can fake it with `LD_PRELOAD`.
#[cfg(unix)]
fn clock(id: libc::clockid_t) -> Duration {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is a valid timespec that outlives the call, which writes nothing else.
    let failed = unsafe { libc::clock_gettime(id, &mut now) };
    assert_eq!(failed, 0, "clock {id} cannot be read, so no lease can be trusted on this system");
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Maps each second of the test to the clock's rate during that second.
    type Rate = fn(u64) -> f64;

    /// The time that the combined clock measures over 60 s, read every 10 ms, if the slewed clock
    /// runs at the given rate.
    fn counted(counts: ClockChoice, slewed: Rate) -> Duration {
        let mut span = Span { began: [Duration::ZERO; 2], before: Duration::ZERO };
        let (mut first, mut time) = (Duration::ZERO, Duration::ZERO);
        for step in 1..=6_000 {
            first += Duration::from_millis(10).mul_f64(slewed(step / 100));
            let next = span.advance(counts, [first, Duration::from_millis(10 * step)]);
            assert!(next >= time, "the clock went backward");
            time = next;
        }
        time
    }

    #[test]
    fn slewing_never_makes_a_holder_undercount_or_the_cluster_overcount_time() {
        let minute = Duration::from_secs(60);
        let cases: [(&str, Rate); 5] = [
            ("fast", |_| 1.0833),
            ("slow", |_| 0.9167),
            ("slow, then fast", |second| if second < 30 { 0.9167 } else { 1.0833 }),
            ("alternating", |second| if second % 2 == 0 { 1.0833 } else { 0.9167 }),
            ("machine suspended", |second| if second == 7 { 100.0 } else { 1.0 }),
        ];
        for (what, slewed) in cases {
            let (least, most) =
                (counted(ClockChoice::AtLeast, slewed), counted(ClockChoice::AtMost, slewed));
            assert!(least >= minute, "{what}: a holder counted {least:?}");
            assert!(most <= minute, "{what}: the cluster counted {most:?}");
        }
    }

    #[test]
    fn the_combined_clock_keeps_pace_with_the_raw_clock() {
        for counts in [ClockChoice::AtLeast, ClockChoice::AtMost] {
            let steady = SteadyClock::new(counts);
            let (began, raw) = (steady.now(), read(counts)[1]);
            std::thread::sleep(SPAN * 3);
            let (passed, raw) = (steady.now() - began, read(counts)[1] - raw);
            let apart = passed.abs_diff(raw);
            assert!(apart < raw / 5, "{counts:?}: {passed:?} of {raw:?}");
        }
    }
}
