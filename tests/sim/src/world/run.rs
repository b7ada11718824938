//! Builds the simulated cluster and runs one seed. A run of the `safety` suite has three phases:
//!
//! 1. Chaos: random faults are injected.
//! 2. Calm: all faults are healed, and every client must acquire every lock.
//! 3. Quiet: the clients have finished, and every session, lock and waiter must disappear.
//!
//! Most invariants are checked continuously, and all of them at the end. Liveness mode and the
//! scripted tests have their own phases, but the same checks.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::simdisk;
use raftlock_server::node::{Environment, Node};
use raftlock_server::store::{Valve, WriterMode};

use super::acl::TempAclFile;
use super::clients::{CALM_WAIT, Shared, work};
use super::faults::Faults;
use super::freeze::Freezer;
use super::hosts::{
    ExitErrors, LowDisks, Managers, PEER_PORT, RunningServers, ServiceManager, SimSpace, Valves,
    config, describe, environment, serve,
};
use super::log_checker::LogChecker;
use super::network::Network;
use super::operator::{OPERATOR, operate};
use super::plan::{Mode, Plan};
use super::probe::{PROBE, Probe};
use super::reader::{READER, read};
use super::{align_task_ids, lock, unary};
use crate::tally::Tally;

/// One step of the simulation. A message takes at least two steps, so a commit is slower than on a
/// real network.
pub(super) const TICK: Duration = Duration::from_millis(5);

/// The time limit for the whole calm phase, in which each client waits for several locks in turn.
pub(super) const CALM_LIMIT: Duration = Duration::from_secs(3 * CALM_WAIT.as_secs());

/// The time limit for the quiet phase: the longest TTL, plus the time for which an election may
/// delay lease expiry, plus a margin.
pub(super) const QUIET_LIMIT: Duration = Duration::from_secs(30);

/// The number of steps between polls for a log violation. Polling in every step would slow the
/// simulation down.
const POLL_EVERY: u64 = 10;

/// The event log of a run, with one line per event.
#[derive(Clone, Default)]
pub(crate) struct Trace(Arc<Mutex<Vec<String>>>);

impl Trace {
    pub(crate) fn line(&self, at: Duration, what: &str) {
        lock(&self.0).push(format!("{:>9.3} {what}", at.as_secs_f64()));
    }
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Everything that happened, one line each, with its simulated time.
    pub trace: Vec<String>,
    /// The event counts of the run.
    pub tally: Tally,
}

/// The report of a failed run.
#[derive(Debug)]
pub struct Failure {
    /// The check that failed, and what was seen.
    pub what: String,
    /// Everything that happened before the failure.
    pub trace: Vec<String>,
    /// The client history, as JSON lines.
    pub history: String,
}

/// Runs the simulation for one seed.
///
/// # Errors
/// Describes the first check that failed.
pub fn run(mode: Mode, seed: u64) -> Result<Outcome, Failure> {
    align_task_ids();
    raftlock_server::seed_thread_rng(seed);
    let mut world = World::new(Plan::of(mode, seed));
    let (trace, history) = (world.trace.clone(), world.shared.history.clone());
    let ended = catch_unwind(AssertUnwindSafe(|| world.live()));
    let taken = || std::mem::take(&mut *lock(&trace.0));
    let failure = |what| Failure { what, trace: taken(), history: history.lines() };
    match ended {
        Ok(ended) => {
            world.end();
            match ended {
                Ok(tally) => Ok(Outcome { trace: taken(), tally }),
                Err(what) => Err(failure(what)),
            }
        }
        Err(panic) => {
            // The world may be in an inconsistent state. Dropping it could panic again and abort
            // the process.
            std::mem::forget(world);
            let said = panic.downcast_ref::<String>().cloned();
            let said = said.or_else(|| panic.downcast_ref::<&str>().map(|said| (*said).to_owned()));
            Err(failure(said.unwrap_or_else(|| "a panic".to_owned())))
        }
    }
}

/// A running simulation: its servers, clients, network and checks.
pub(crate) struct World {
    pub(crate) plan: Arc<Plan>,
    pub(crate) sim: turmoil::Sim<'static>,
    pub(crate) servers: RunningServers,
    pub(crate) ended: ExitErrors,
    pub(crate) valves: Valves,
    pub(crate) managers: Managers,
    pub(crate) network: Network,
    pub(crate) probe: Probe,
    pub(crate) low_disks: LowDisks,
    pub(crate) acl: Option<TempAclFile>,
    pub(crate) freezers: Vec<Freezer>,
    pub(crate) trace: Trace,
    pub(crate) shared: Shared,
    pub(crate) checker: LogChecker,
    steps: u64,
}

impl World {
    fn new(plan: Plan) -> World {
        let plan = Arc::new(plan);
        let trace = Trace::default();
        let network = Network { conditions: plan.conditions.clone(), ..Network::default() };
        let starts_slow = plan.conditions.as_ref().is_some_and(|conditions| conditions.starts_slow);
        network.resolver_is_slow.store(starts_slow, Ordering::Relaxed);
        let shared = Shared::new(plan.clone(), network.clone(), trace.clone());
        let rates = plan.rates[0].iter().copied();
        let rates = (rates.clone().fold(1.0, f64::min), rates.fold(1.0, f64::max));
        let checker = LogChecker::new(rates, trace.clone());
        let (servers, ended, valves) =
            (RunningServers::default(), ExitErrors::default(), Valves::default());
        let (probe, low_disks) = (Probe::default(), LowDisks::default());
        let (managers, acl) = (Managers::default(), TempAclFile::of(&plan));
        let auth = acl.as_ref().map(TempAclFile::file);
        let mut sim = turmoil::Builder::new()
            .rng_seed(plan.seed)
            .tick_duration(TICK)
            .simulation_duration(
                plan.chaos
                    + plan.slow_disks.scale(CALM_LIMIT + 2 * QUIET_LIMIT + Duration::from_secs(60)),
            )
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(plan.latency_max)
            .tcp_capacity(65_536)
            .build();
        for (at, host) in plan.hosts().iter().enumerate() {
            simdisk::mount(&disk_id(plan.seed, host), simdisk::Disk::new());
            let (plan, checker) = (plan.clone(), checker.clone());
            let (servers, ended, valves) = (servers.clone(), ended.clone(), valves.clone());
            let network = network.clone();
            let (managers, low_disks, auth) = (managers.clone(), low_disks.clone(), auth.clone());
            sim.host(*host, move || {
                let mut config = config(
                    host,
                    disk_id(plan.seed, host),
                    &plan.hosts()[..plan.initial_voters],
                    plan.initial_voters,
                );
                if matches!(plan.mode, Mode::Healing | Mode::Liveness) {
                    config.snapshot_log_bytes = plan.snapshot_log_bytes;
                }
                if let Some(port) = lock(&network.moved).get(host) {
                    config.peer_listen = format!("0.0.0.0:{port}");
                    // In liveness mode, a server moves like a Kubernetes pod: it keeps its name,
                    // which resolves to the new address.
                    config.peer_advertise =
                        (plan.mode == Mode::Liveness).then(|| format!("{host}:{PEER_PORT}"));
                }
                config.auth = auth.clone();
                config.last_resort_leader = plan.last_resort == Some(host);
                config.voters = plan.initial_voters as u32;
                config.remove_dead_after = plan.remove_dead.then_some(Duration::from_secs(10));
                let (plan, checker) = (plan.clone(), checker.clone());
                let (servers, ended) = (servers.clone(), ended.clone());
                let network = network.clone();
                let space = Arc::new(SimSpace { host, low_disks: low_disks.clone() });
                let fsync = plan.conditions.as_ref().map(|conditions| conditions.fsyncs[at]);
                let disk = plan.slow_disks.of(host);
                let valve = Valve::with_fsync_time(fsync.unwrap_or_default().max(disk.fsync));
                lock(&valves).insert(host, valve.clone());
                let manager = ServiceManager::default();
                lock(&managers).insert(host, manager.clone());
                async move {
                    let late = if at < plan.initial_voters { None } else { plan.joins_at };
                    let now = turmoil::sim_elapsed().unwrap_or_default();
                    tokio::time::sleep(late.unwrap_or_default().saturating_sub(now)).await;
                    let (closed_hosts, moved) =
                        (network.closed_hosts.clone(), network.moved.clone());
                    let mut environment = Environment {
                        writer: WriterMode::Behind(valve.clone()),
                        space,
                        ..environment(
                            plan.rates[0][at],
                            Some(checker.of(host)),
                            closed_hosts,
                            moved,
                        )
                    };
                    if let Some(net) = network.of(host) {
                        environment.net = Arc::new(net);
                    }
                    tokio::spawn(disk.tend(valve));
                    serve(host, config, environment, servers, ended, manager).await
                }
            });
        }
        let freezers: Vec<Freezer> =
            plan.client_hosts().iter().map(|_| Freezer::default()).collect();
        for (host, freezer) in plan.client_hosts().iter().zip(&freezers) {
            let (shared, freezer, incarnation) =
                (shared.clone(), freezer.clone(), Arc::new(AtomicU64::new(0)));
            sim.host(*host, move || {
                let (shared, freezer) = (shared.clone(), freezer.clone());
                let incarnation = incarnation.fetch_add(1, Ordering::Relaxed) + 1;
                async move {
                    match shared.plan.is_unary(host) {
                        true => unary::work(host, incarnation, shared, freezer).await,
                        false => work(host, incarnation, shared, freezer).await,
                    }
                }
            });
        }
        let (asked, log) = (shared.clone(), checker.clone());
        sim.host(READER, move || read(asked.clone(), log.clone()));
        let asked = shared.clone();
        sim.host(OPERATOR, move || operate(asked.clone()));
        if plan.conditions.is_some() {
            let (probe, shared) = (probe.clone(), shared.clone());
            sim.host(PROBE, move || probe.clone().run(shared.clone()));
            set_latencies(&sim, &plan);
        }
        World {
            plan,
            sim,
            servers,
            ended,
            valves,
            managers,
            network,
            probe,
            low_disks,
            acl,
            freezers,
            trace,
            shared,
            checker,
            steps: 0,
        }
    }

    /// The simulated time, as the harness sees it.
    pub(crate) fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    pub(crate) fn say(&self, what: &str) {
        self.trace.line(self.now(), &format!("--- {what}"));
    }

    /// A server that reports itself as the leader. It may have been deposed.
    pub(crate) fn leader(&self) -> Option<(&'static str, Arc<Node>)> {
        let servers = lock(&self.servers);
        let leads =
            |server: &Node| server.status().node.is_some_and(|server| server.role == "leader");
        servers
            .iter()
            .find(|(_, server)| leads(server))
            .map(|(host, server)| (*host, server.clone()))
    }

    fn live(&mut self) -> Result<Tally, String> {
        let mut faults = Faults::new(&self.plan);
        if let Some(conditions) = &self.plan.conditions {
            self.say(&format!("{} voters, {conditions}", self.plan.initial_voters));
        }
        self.say(&format!("{:?}", self.plan.slow_disks));
        match self.plan.mode {
            Mode::Healing => self.run_healing(&mut faults),
            Mode::Liveness => self.run_liveness(&mut faults),
            Mode::Failover => self.run_failover(&mut faults),
            Mode::Placement => self.run_placement(&mut faults),
            Mode::Deposed => self.run_deposed(&mut faults),
        }?;
        self.verdict(&faults)
    }

    fn run_healing(&mut self, faults: &mut Faults) -> Result<(), String> {
        self.run_chaos(faults)?;
        faults.over(self);
        self.say("calm");
        let clients = self.plan.clients;
        let all_served = |world: &World| lock(&world.shared.done).len() == clients;
        self.until("every client gets every lock", CALM_LIMIT, faults, all_served)?;
        self.say("quiet");
        self.until(
            "all leases end and all servers catch up",
            QUIET_LIMIT,
            faults,
            World::is_quiet,
        )?;
        if self.plan.last_resort.is_some() {
            self.check_placement(faults)?;
        }
        Ok(())
    }

    pub(super) fn run_chaos(&mut self, faults: &mut Faults) -> Result<(), String> {
        while self.now() < self.plan.chaos {
            faults.inject_due(self)?;
            self.step()?;
        }
        Ok(())
    }

    /// Runs for `time` without new faults.
    pub(super) fn run_for(&mut self, time: Duration, faults: &mut Faults) -> Result<(), String> {
        let until = self.now() + time;
        self.until("time passes", time, faults, |world| world.now() >= until)
    }

    /// Runs without new faults until `holds`. `limit` is the bound for healthy disks, and is scaled
    /// for slow ones.
    pub(super) fn until(
        &mut self,
        what: &str,
        limit: Duration,
        faults: &mut Faults,
        holds: impl Fn(&World) -> bool,
    ) -> Result<(), String> {
        let limit = self.plan.slow_disks.scale(limit);
        let until = self.now() + limit;
        while !holds(self) {
            if self.now() > until {
                return Err(format!(
                    "liveness: not within {limit:?}: {what}; {}",
                    self.describe_state()
                ));
            }
            if let Some(what) = lock(&self.shared.unserved).clone() {
                return Err(format!("liveness: {what}; {}", self.describe_state()));
            }
            faults.maintain(self)?;
            self.step()?;
        }
        Ok(())
    }

    pub(super) fn step(&mut self) -> Result<(), String> {
        self.sim.step().map_err(|error| format!("the simulation failed: {error}"))?;
        self.steps += 1;
        if self.steps.is_multiple_of(POLL_EVERY) {
            self.checker.broken().map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Whether no session is open, no client waits, and every server has applied the same entries.
    fn is_quiet(&self) -> bool {
        let servers = lock(&self.servers);
        let views = servers.values().map(|server| server.status());
        let views: Vec<_> = views
            .map(|seen| (seen.applied_index, seen.sessions, seen.locks, seen.waiters))
            .collect();
        servers.len() == self.plan.hosts().len()
            && views.iter().all(|view| *view == (views[0].0, 0, 0, 0))
            && servers.values().all(|server| server.status().ready)
    }

    pub(super) fn describe_state(&self) -> String {
        format!("{}; done {:?}", describe(&self.servers, &self.ended), *lock(&self.shared.done))
    }

    fn verdict(&self, faults: &Faults) -> Result<Tally, String> {
        self.checker.broken().map_or(Ok(()), Err)?;
        let replay = self.checker.replay(self.plan.chaos, self.plan.slow_disks)?;
        for (client, name, token) in self.shared.history.grants() {
            let granted = replay.grants.get(&token);
            if granted.is_none_or(|(owner, names)| *owner != client || !names.contains(&name)) {
                return Err(format!(
                    "{client} saw token {token} for {name}; the log says {granted:?}"
                ));
            }
        }
        let left = replay.table.counts();
        if (left.sessions, left.held, left.waiters) != (0, 0, 0) {
            return Err(format!("H9: {left:?} are left in the end"));
        }
        let history = &self.shared.history;
        let checked = match self.plan.excessive_drift {
            true => history.check_tokens(),
            false => {
                history.check_against(&replay.timelines).and_then(|()| history.check().map(drop))
            }
        };
        checked.map_err(|violation| violation.to_string())?;
        let mut tally = lock(&self.shared.tally).clone();
        if !faults.any_injected() || tally.get("grants") == 0 {
            return Err(format!("H11: the run is invalid: {tally}, {}", faults.tally));
        }
        tally.add("leases expired in the calm phase", replay.ended_in_the_calm);
        tally.add("unknown operations", history.unknown() as u64);
        tally.merge(&faults.tally);
        tally.merge(&self.checker.tally());
        if let Some(conditions) = &self.plan.conditions {
            let has_slow_disk =
                conditions.fsyncs[..self.plan.initial_voters].iter().any(|time| !time.is_zero());
            let is_distant = conditions.round_trip_max() > Duration::from_millis(60);
            tally.add("runs with five voters", (self.plan.initial_voters == 5).into());
            tally.add("runs with round trips over 60 ms", is_distant.into());
            tally.add("runs with slow fsyncs", has_slow_disk.into());
            tally.add("runs with a slow resolver", (!conditions.lookup.is_zero()).into());
        }
        let disks = self.plan.slow_disks;
        tally
            .add("runs with fsyncs over 300 ms", (disks.fsync > Duration::from_millis(300)).into());
        tally.add("runs with recurring disk stalls", (!disks.stall.is_zero()).into());
        tally.add("runs with a last-resort server", self.plan.last_resort.is_some().into());
        tally.add("simulated seeds", 1);
        tally.add("simulated seconds", self.now().as_secs());
        Ok(tally)
    }

    /// Tears down the simulation. Disables the disks first, so that destructors cannot write
    /// to them.
    fn end(self) {
        let World { plan, sim, servers, .. } = self;
        let ids = plan.hosts().iter().map(|host| disk_id(plan.seed, host));
        let ids: Vec<String> = ids.collect();
        ids.iter().filter_map(|id| simdisk::mounted(id)).for_each(|disk| lock(&disk).kill());
        drop(sim);
        lock(&servers).clear();
        ids.iter().for_each(|id| simdisk::unmount(id));
    }
}

/// Sets the baseline latency of each link.
fn set_latencies(sim: &turmoil::Sim<'_>, plan: &Plan) {
    let hosts = [plan.hosts(), plan.client_hosts(), &[READER, OPERATOR, PROBE]].concat();
    for (at, one) in hosts.iter().enumerate() {
        for other in &hosts[at + 1..] {
            let delay = plan.delay(one, other);
            sim.set_link_latency(*one, *other, *delay.start());
            sim.set_link_max_message_latency(*one, *other, *delay.end());
        }
    }
}

pub(crate) fn disk_id(seed: u64, host: &str) -> String {
    format!("sim-{seed}-{host}")
}
