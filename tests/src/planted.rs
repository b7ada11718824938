//! Bugs that the suites must find: a suite that never fails proves nothing.
//!
//! `tests/planted.patch` puts them into a copy of the sources. In a run one of them is active, or none. Each bug names the
//! cheapest suite that finds it, among those that search for unknown bugs too.

/// One bug.
#[derive(Clone, Copy, Debug)]
pub struct Planted {
    /// Its name in the patch.
    pub name: &'static str,
    /// What it does.
    pub what: &'static str,
    /// The suite that must find it, a subcommand of `prove`.
    pub suite: &'static str,
    /// How many seeds that may take.
    pub seeds: u64,
}

const fn bug(name: &'static str, what: &'static str, suite: &'static str, seeds: u64) -> Planted {
    Planted { name, what, suite, seeds }
}

/// All of them.
pub const PLANTED: [Planted; 24] = [
    bug("ack-before-commit", "appends are answered before their COMMIT", "crash", 3),
    bug("vote-not-saved", "a vote is answered and not written", "crash", 3),
    bug("synchronous-normal", "the WAL is synced at checkpoints only", "crash", 3),
    bug("truncate-forward", "the log is cut from the front, in two transactions", "crash", 20),
    bug("snapshot-without-membership", "a snapshot forgets who the members are", "sim", 100),
    bug("wall-clock-in-apply", "each node adds some time of its own", "sim", 10),
    bug("time-restarts", "cluster time begins anew with each leader", "sim", 20),
    bug("no-clamp", "a stalled leader's time passes for its leases too", "clock", 100),
    bug("no-dedup", "a repeated acquire is another acquire", "sim", 100),
    bug("release-ignores-token", "a release with an old token releases", "table", 10),
    bug("deadline-from-reply", "a client counts its lease from the answer", "schedules", 200),
    bug("revocation-forgotten", "a client goes on renewing a revoked lock", "schedules", 200),
    bug("revoked-at-once", "a revoked lock passes on before its holder's lease is over", "schedules", 200),
    bug("local-read", "a leader answers reads without asking its quorum", "sim", 100),
    bug("unconfirmed-read", "a late acknowledgement confirms a leader for a later read", "sim", 100),
    bug("grant-to-the-dead", "a session past its deadline is granted locks", "table", 10),
    bug("identity-unchecked", "an emptied node answers for its old self", "sim", 100),
    bug("work-unconfirmed", "work counts as done before the cluster knows it", "sim", 100),
    bug("wait-without-end", "a repeated wait goes on when its caller has hung up", "sim", 20),
    bug("clamp-without-reanchor", "a stalled leader catches its lost time up", "clock", 100),
    bug("naive-clock", "time is the leader's base and what elapsed since", "clock", 100),
    bug(
        "late-heartbeat-redials",
        "a heartbeat has one interval, and a timeout drops its connection",
        "liveness",
        50,
    ),
    bug("no-check-quorum", "a leader without a quorum keeps sending heartbeats", "liveness", 100),
    bug("lookup-in-dial", "a dial has 500 ms, its DNS lookup included", "liveness", 50),
];
