//! The steady conditions of a simulated run: link latency, fsync time and DNS lookup time. Unlike
//! faults, they are never healed.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::operator::OPERATOR;
use super::plan::{CLIENTS, SERVERS};
use super::probe::PROBE;
use super::reader::READER;

/// Each run picks one of these maximum round-trip times, in milliseconds. Each link then gets 50%
/// to 100% of that time.
const ROUND_TRIPS_MS: [u64; 5] = [4, 20, 45, 70, 100];

/// The fsync time of a slow disk, in milliseconds.
const FSYNC_MS: RangeInclusive<u64> = 10..=100;

/// The lookup time when the first of two DNS servers is down: the resolver's default timeout, plus
/// the second query.
const SLOW_LOOKUP_MS: RangeInclusive<u64> = 5_005..=5_100;

/// The maximum jitter, as a fraction of a message's delay.
const JITTER: f64 = 0.2;

/// The network, disk and DNS latencies of one run.
#[derive(Clone, Debug)]
pub(crate) struct Conditions {
    /// The round-trip time for each pair of hosts, with the smaller name first.
    round_trips: BTreeMap<(&'static str, &'static str), Duration>,
    /// The fsync time of each server, in the order of [`SERVERS`].
    pub(crate) fsyncs: Vec<Duration>,
    /// How long a server's DNS lookup takes once the resolver is slow. Zero if the resolver is
    /// never slow.
    pub(crate) lookup: Duration,
    /// Whether the resolver is slow from the start. Otherwise it becomes slow after the bootstrap.
    pub(crate) starts_slow: bool,
}

impl Conditions {
    /// Random conditions. One run in three has slow disks, and one in three has a slow resolver.
    pub(crate) fn random(rng: &mut fastrand::Rng) -> Conditions {
        let ms = Duration::from_millis;
        let longest = ROUND_TRIPS_MS[rng.usize(0..ROUND_TRIPS_MS.len())];
        let round_trips = links().map(|link| (link, ms(rng.u64(longest / 2..=longest)))).collect();
        let (any_slow, all_slow) = (rng.u8(0..3) == 0, rng.bool());
        let mut fsync = || if any_slow && (all_slow || rng.bool()) { rng.u64(FSYNC_MS) } else { 0 };
        let fsyncs = SERVERS.iter().map(|_| ms(fsync())).collect();
        let lookup = ms(if rng.u8(0..3) == 0 { rng.u64(SLOW_LOOKUP_MS) } else { 0 });
        Conditions { round_trips, fsyncs, lookup, starts_slow: rng.bool() }
    }

    /// The same round-trip time between all servers, the same fsync time on every disk, and a fast
    /// resolver. Clients are midway between the servers.
    pub(crate) fn uniform(round_trip: Duration, fsync: Duration) -> Conditions {
        let time = |(one, other)| match SERVERS.contains(&one) && SERVERS.contains(&other) {
            true => round_trip,
            false => round_trip / 2,
        };
        Conditions {
            round_trips: links().map(|link| (link, time(link))).collect(),
            fsyncs: vec![fsync; SERVERS.len()],
            lookup: Duration::ZERO,
            starts_slow: false,
        }
    }

    /// A fast network and fast disks, except that `far` is 80 ms away from every other host.
    pub(crate) fn with_far_server(far: &str) -> Conditions {
        let mut conditions = Conditions::uniform(Duration::from_millis(2), Duration::ZERO);
        let links = conditions
            .round_trips
            .iter_mut()
            .filter(|((one, other), _)| *one == far || *other == far);
        links.for_each(|(_, time)| *time = Duration::from_millis(80));
        conditions
    }

    /// The round-trip time between two hosts, without jitter. Zero from a host to itself.
    pub(crate) fn round_trip(&self, one: &str, other: &str) -> Duration {
        self.round_trips.get(&(one.min(other), one.max(other))).copied().unwrap_or_default()
    }

    /// The range of one-way delays between two hosts. The simulation rounds each delay up to a
    /// multiple of its 5 ms step.
    pub(crate) fn delay(&self, one: &str, other: &str) -> RangeInclusive<Duration> {
        let least = self.round_trip(one, other) / 2;
        least..=least.mul_f64(1.0 + JITTER)
    }

    /// The longest round-trip time of any link, without jitter.
    pub(crate) fn round_trip_max(&self) -> Duration {
        self.round_trips.values().copied().max().unwrap_or_default()
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (round_trip, Conditions { fsyncs, lookup, .. }) = (self.round_trip_max(), self);
        write!(f, "round trips up to {round_trip:?}, fsyncs of {fsyncs:?}, lookups of {lookup:?}")
    }
}

/// Every pair of hosts that a run may have, the smaller name first.
fn links() -> impl Iterator<Item = (&'static str, &'static str)> {
    let hosts = || SERVERS.into_iter().chain(CLIENTS).chain([READER, OPERATOR, PROBE]);
    hosts().flat_map(move |one| {
        hosts().filter(move |other| one < *other).map(move |other| (one, other))
    })
}
