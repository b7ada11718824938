//! The parameters of a simulated run, derived from its mode and seed.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use super::conditions::Conditions;
use super::failover::Setup;
use super::slow_disks::SlowDisks;

/// The host names for up to five initial servers, and one more that may join later.
pub(crate) const SERVERS: [&str; 6] = ["n1", "n2", "n3", "n4", "n5", "n6"];

/// The host names for clients. A run uses the first [`Plan::clients`] of them.
pub(crate) const CLIENTS: [&str; 8] = ["c1", "c2", "c3", "c4", "c5", "c6", "c7", "c8"];

/// The maximum clock drift that RaftLock's guarantees allow: 0.5%.
const DRIFT_MAX: f64 = 0.005;

/// The maximum drift in runs that deliberately exceed that limit. These runs check only the
/// fencing guarantees.
const EXCESSIVE_DRIFT: f64 = 0.1;

/// What a run requires of the cluster, in addition to the safety checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The `safety` suite: after random faults, everything is healed, and every client must acquire
    /// every lock.
    Healing,
    /// The `liveness` suite: after random faults, only a majority is healed, and it must
    /// serve requests.
    Liveness,
    /// The scripted test in [`failover`](super::failover).
    Failover,
    /// The scripted test in `placement.rs`.
    Placement,
    /// The scripted test in `deposed.rs`.
    Deposed,
}

/// The plan of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed for every random choice in the run.
    pub seed: u64,
    /// The kind of run.
    pub mode: Mode,
    /// Constant network, fsync and DNS latencies. If `None`, only faults slow anything down.
    pub(crate) conditions: Option<Arc<Conditions>>,
    /// Disks that are slower than any in `conditions`.
    pub(crate) slow_disks: SlowDisks,
    /// The number of servers that bootstrap the cluster.
    pub initial_voters: usize,
    /// When an additional server joins the cluster, if one does.
    pub joins_at: Option<Duration>,
    /// The number of clients.
    pub clients: usize,
    /// The maximum number of clients that make unary calls instead of using the SDK.
    pub unary: usize,
    /// The number of exclusive locks that the clients compete for.
    pub locks: usize,
    /// The range of TTLs, in milliseconds.
    pub ttl_ms: std::ops::Range<u64>,
    /// How long faults are injected.
    pub chaos: Duration,
    /// The longest delay of a message.
    pub latency_max: Duration,
    /// Bytes of log after which a server takes a snapshot. With a small value, slow followers need
    /// a snapshot to catch up.
    pub snapshot_log_bytes: u64,
    /// Whether dead members are removed.
    pub remove_dead: bool,
    /// Whether servers may restart at different addresses. No disk is lost in such a run.
    pub moves: bool,
    /// Whether to hold back acknowledgements to a leader until it is deposed, and to test for stale
    /// reads after each election.
    pub late_responses: bool,
    /// The server with `--last-resort-leader`, if any. It should lead only while no other
    /// server can.
    pub last_resort: Option<&'static str>,
    /// The clock rates of servers and of clients, in the order of their hosts.
    pub rates: [Vec<f64>; 2],
    /// Whether clock drift exceeds the supported limit.
    pub excessive_drift: bool,
    /// The pause between two faults, in milliseconds.
    pub pause_ms: std::ops::Range<u64>,
    /// The ACL file's limit on new locks and sessions per second on each server. If `None`, the run
    /// has no ACL file.
    pub rate: Option<u32>,
}

impl Plan {
    /// Derives the plan from the mode and seed.
    pub fn of(mode: Mode, seed: u64) -> Plan {
        match mode {
            Mode::Healing => Plan::healing(seed).with_slow_disks(),
            Mode::Liveness => Plan::liveness(seed).with_slow_disks(),
            Mode::Failover => Plan::failover(seed),
            Mode::Placement => Plan::placement(seed),
            Mode::Deposed => Plan::deposed(seed),
        }
    }

    /// Adds the seed's slow disks, if any. TTLs grow so that a renewal can commit in time, and
    /// faults are spread out so that the cluster serves between them.
    fn with_slow_disks(self) -> Plan {
        let slow_disks = SlowDisks::random(self.seed);
        let extra_ttl_ms = 3 * slow_disks.commit_time().as_millis() as u64;
        let scale_ms = |ms| slow_disks.scale(Duration::from_millis(ms)).as_millis() as u64;
        Plan {
            slow_disks,
            ttl_ms: self.ttl_ms.start + extra_ttl_ms..self.ttl_ms.end + extra_ttl_ms,
            chaos: self.chaos + 30 * slow_disks.fsync + 3 * slow_disks.stall,
            pause_ms: scale_ms(self.pause_ms.start)..scale_ms(self.pause_ms.end),
            ..self
        }
    }

    fn healing(seed: u64) -> Plan {
        let mut rng = fastrand::Rng::with_seed(seed ^ 0x0005_EED0_F91A);
        let initial_voters = if rng.u8(0..5) == 0 { 5 } else { 3 };
        let excessive_drift = rng.u8(0..10) == 0;
        let off = if excessive_drift { EXCESSIVE_DRIFT } else { DRIFT_MAX };
        let rates = [SERVERS.len(), CLIENTS.len()]
            .map(|count| (0..count).map(|_| 1.0 + off * (2.0 * rng.f64() - 1.0)).collect());
        // TTLs above 10 s cover a special case. A client that waited for a lock must confirm the
        // grant within 10 s, to show that it is still alive. Otherwise the leader frees the lock
        // before its TTL is over.
        let ttl_from =
            if rng.u8(0..6) == 0 { rng.u64(10_000..12_000) } else { rng.u64(1_000..5_000) };
        let pause_from = rng.u64(100..1_500);
        Plan {
            seed,
            mode: Mode::Healing,
            conditions: None,
            slow_disks: SlowDisks::default(),
            initial_voters,
            joins_at: rng.bool().then(|| Duration::from_millis(rng.u64(3_000..30_000))),
            clients: rng.usize(2..=CLIENTS.len()),
            locks: rng.usize(1..=5),
            ttl_ms: ttl_from..ttl_from + rng.u64(1..5_000),
            chaos: Duration::from_secs(rng.u64(30..50)),
            latency_max: Duration::from_millis(rng.u64(2..20)),
            snapshot_log_bytes: rng.u64(2_000..25_000),
            remove_dead: rng.u8(0..3) == 0,
            moves: seed % 8 == 3,
            late_responses: seed.is_multiple_of(4),
            last_resort: (seed % 8 == 5).then(|| SERVERS[(seed / 8 % 3) as usize]),
            rates,
            excessive_drift,
            pause_ms: pause_from..2 * pause_from + 100,
            unary: rng.usize(0..=2),
            rate: (rng.u8(0..3) == 0).then(|| rng.u32(3..30)),
        }
    }

    /// The plan for liveness mode. Dead members are not removed, so that a majority of the initial
    /// hosts remains a quorum. Clock drift stays within the limit, so that every check applies. The
    /// chaos phase is shorter and has fewer clients, because its main purpose here is to leave the
    /// cluster in a random state.
    fn liveness(seed: u64) -> Plan {
        let mut rng = fastrand::Rng::with_seed(seed ^ 0x11FE_0E55);
        let conditions = Conditions::random(&mut rng);
        let bootstrap = if conditions.starts_slow { conditions.lookup } else { Duration::ZERO };
        Plan {
            mode: Mode::Liveness,
            conditions: Some(Arc::new(conditions)),
            initial_voters: if rng.bool() { 5 } else { 3 },
            joins_at: (rng.u8(0..4) == 0).then(|| Duration::from_millis(rng.u64(3_000..8_000))),
            clients: rng.usize(2..=3),
            locks: rng.usize(1..=2),
            chaos: bootstrap + Duration::from_millis(rng.u64(8_000..18_000)),
            remove_dead: false,
            late_responses: false,
            // Keep unary clients rare, because they spoil this mode's test of an idle cluster. The
            // lock table remembers a finished unary request for a while. Until that record expires,
            // the leader keeps appending entries to advance the table's clock.
            unary: usize::from(rng.u8(0..4) == 0),
            rates: [SERVERS.len(), CLIENTS.len()].map(|count| {
                (0..count).map(|_| 1.0 + DRIFT_MAX * (2.0 * rng.f64() - 1.0)).collect()
            }),
            excessive_drift: false,
            rate: None,
            ..Plan::healing(seed)
        }
    }

    /// The plan for the failover test, which has no random faults and no client other than the
    /// availability probe.
    fn failover(seed: u64) -> Plan {
        let Setup { voters, round_trip_ms, fsync_ms } = Setup::of(seed);
        let ms = Duration::from_millis;
        Plan {
            mode: Mode::Failover,
            conditions: Some(Arc::new(Conditions::uniform(ms(round_trip_ms), ms(fsync_ms)))),
            initial_voters: voters,
            joins_at: None,
            clients: 0,
            chaos: Duration::ZERO,
            moves: false,
            last_resort: None,
            ..Plan::liveness(seed)
        }
    }

    /// Like the failover plan, with one distant server.
    fn placement(seed: u64) -> Plan {
        let initial_voters = if seed % 2 == 1 { 3 } else { 5 };
        let far = SERVERS[(seed / 4) as usize % initial_voters];
        Plan {
            mode: Mode::Placement,
            conditions: Some(Arc::new(Conditions::with_far_server(far))),
            initial_voters,
            last_resort: Some(far),
            ..Plan::failover(seed)
        }
    }

    /// Like the failover plan, on a fast network. The test repeats its fault until a read reaches a
    /// deposed leader, and `chaos` is the time limit for those attempts.
    fn deposed(seed: u64) -> Plan {
        Plan {
            mode: Mode::Deposed,
            conditions: Some(Arc::new(Conditions::uniform(
                Duration::from_millis(2),
                Duration::ZERO,
            ))),
            initial_voters: if seed % 2 == 1 { 3 } else { 5 },
            chaos: Duration::from_secs(40),
            late_responses: true,
            ..Plan::failover(seed)
        }
    }

    /// The one-way delay of a message between two hosts, while no fault slows their link down.
    pub(crate) fn delay(&self, one: &str, other: &str) -> RangeInclusive<Duration> {
        match &self.conditions {
            Some(conditions) => conditions.delay(one, other),
            None => Duration::from_millis(1)..=self.latency_max,
        }
    }

    /// The hosts that may run a server.
    pub(crate) fn hosts(&self) -> &'static [&'static str] {
        let count = self.initial_voters + usize::from(self.joins_at.is_some());
        &SERVERS[..count]
    }

    /// The index of a client's host in `client_hosts`.
    pub(crate) fn client_at(&self, host: &str) -> usize {
        self.client_hosts().iter().position(|client| *client == host).expect("it runs a client")
    }

    /// Whether the client on `host` makes unary calls. The first client always uses the SDK.
    pub(crate) fn is_unary(&self, host: &str) -> bool {
        let at = self.client_at(host);
        at > 0 && at + self.unary >= self.clients
    }

    /// The hosts that run clients.
    pub(crate) fn client_hosts(&self) -> &'static [&'static str] {
        &CLIENTS[..self.clients]
    }
}
