//! Liveness mode, modeled on TigerBeetle's simulator: a majority of voters that can reach each
//! other must serve requests, whatever is wrong with the other servers. A run has four phases:
//!
//! 1. Bootstrap: the cluster forms, with the network, disk and DNS latencies chosen for the run.
//! 2. Chaos: random faults are injected, as in the `safety` suite.
//! 3. Majority: a random majority is healed. All other faults remain, and more are added. A new
//!    client must get a grant and a read within 10 s, and the other clients must each acquire
//!    every lock.
//! 4. Idle: no lock is held, so the leader appends no entries, and only heartbeats confirm its
//!    quorum. The network pauses once. A new client must again get a grant and a read within 10 s.
//!    If the leader is in the majority, it must remain the leader.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::faults::Faults;
use super::lock;
use super::probe::Load;
use super::run::{CALM_LIMIT, QUIET_LIMIT, World};

/// How long a healthy majority may take to serve a grant and a read.
pub(super) const SERVES_WITHIN: Duration = Duration::from_secs(10);

/// The length of the idle phase. It is longer than a leader keeps serving without hearing from
/// a quorum.
const IDLE: Duration = Duration::from_secs(3);

/// How long the network pauses in the idle phase: long enough to delay a heartbeat, but too short
/// to cause an election.
const LATE_HEARTBEAT: Duration = Duration::from_millis(150);

impl World {
    pub(super) fn run_liveness(&mut self, faults: &mut Faults) -> Result<(), String> {
        self.bootstrap(faults)?;
        self.shared.is_bootstrapped.store(true, Ordering::Relaxed);
        self.network.resolver_is_slow.store(true, Ordering::Relaxed);
        self.run_chaos(faults)?;

        let majority = faults.heal_a_majority(self);
        self.must_serve("after the majority was healed", faults)?;
        let clients = self.plan.clients;
        let all_served = |world: &World| lock(&world.shared.done).len() == clients;
        self.until("every client gets every lock", CALM_LIMIT, faults, all_served)?;
        self.until("every lease ends", QUIET_LIMIT, faults, |world| world.is_idle(&majority))?;

        self.say("idle");
        let (index, term) = (self.checker.last_index(), self.checker.last_term());
        // Exempt a leader that runs with `--last-resort-leader`. That flag makes it hand leadership
        // to another server when it can.
        let leader = majority
            .iter()
            .find(|host| self.leads(host, term) && Some(**host) != self.plan.last_resort);
        faults.pause_links(self, &majority, LATE_HEARTBEAT);
        self.run_for(IDLE, faults)?;
        faults
            .tally
            .add("idle periods without appends", (self.checker.last_index() == index).into());
        self.must_serve("after an idle period", faults)?;
        // Also check that the term is unchanged. If heartbeats were broken, there would be one
        // election after another. Each new leader would still serve briefly, so the requests above
        // could succeed anyway.
        if let Some(leader) = leader.filter(|_| self.checker.last_term() != term) {
            return Err(format!(
                "liveness: the healthy leader {leader} was replaced while idle; {}",
                self.describe_state()
            ));
        }
        self.until("every lease ends", QUIET_LIMIT, faults, |world| world.is_idle(&majority))
    }

    /// Runs until every initial server is a voter and ready.
    pub(super) fn bootstrap(&mut self, faults: &mut Faults) -> Result<(), String> {
        let lookup = self.network.conditions.as_ref().map(|conditions| conditions.lookup);
        self.until(
            "the cluster bootstraps",
            SERVES_WITHIN + lookup.unwrap_or_default(),
            faults,
            |world| {
                let servers = lock(&world.servers);
                let initial_voters = &world.plan.hosts()[..world.plan.initial_voters];
                initial_voters.iter().all(|host| {
                    servers.get(host).map(|server| server.status()).is_some_and(|status| {
                        let voters = status.members.iter().filter(|member| member.role == "voter");
                        status.ready && voters.count() == initial_voters.len()
                    })
                })
            },
        )
    }

    fn must_serve(&mut self, when: &str, faults: &mut Faults) -> Result<(), String> {
        let began = self.now();
        self.probe.start(Load::Calls);
        self.until(&format!("a grant and a read {when}"), SERVES_WITHIN, faults, |world| {
            let seen = world.probe.seen();
            seen.granted.is_some() && seen.read.is_some()
        })?;
        self.say(&format!("served {:?} {when}", self.now() - began));
        self.probe.stop();
        Ok(())
    }

    pub(super) fn leads(&self, host: &str, term: u64) -> bool {
        lock(&self.servers).get(host).map(|server| server.status()).is_some_and(|status| {
            status.ready
                && status.term == term
                && status.node.is_some_and(|server| server.role == "leader")
        })
    }

    /// Whether the client that measures availability (`probe`) has exited, and one of `hosts` has
    /// applied the whole log and has no session, lock or waiter.
    pub(super) fn is_idle(&self, hosts: &[&str]) -> bool {
        let servers = lock(&self.servers);
        let mut views = hosts.iter().filter_map(|host| Some(servers.get(host)?.status()));
        let idle = (self.checker.last_index(), 0, 0, 0);
        !self.probe.seen().is_running
            && views
                .any(|seen| (seen.applied_index, seen.sessions, seen.locks, seen.waiters) == idle)
    }
}
