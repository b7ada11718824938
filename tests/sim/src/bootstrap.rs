//! Tests cluster bootstrap under random faults, on the simulated network and disks of
//! [`crate::world`].
//!
//! Five servers start at random times, each with one of two overlapping lists of seed servers. To
//! bootstrap, one server proposes a cluster and asks the others to *promise* to join it, until it
//! has three members. During the chaos phase, links are cut or delayed, servers lose power or
//! restart with empty disks, and one server may die permanently. A calm phase without faults
//! follows. The checks are:
//!
//! - *Safety*: at most one cluster forms during the whole run.
//! - *Liveness*: a cluster forms in the calm phase. The exception is when servers are bound by
//!   their promise to a proposer that has since died or lost its disk. They then log instructions,
//!   and the cluster must form once an operator has followed them.
//!
//! A server whose disk is wiped forgets its promise, and could help to form a second cluster. No
//! protocol can fully prevent that (see `server/src/cluster/bootstrap`). So the test wipes a disk
//! only before it has observed a cluster. The server then stays down for longer than a round of
//! promises takes, so that no proposer still counts its old promise. A wipe can still fall between
//! the last promise and the test's first observation of the cluster. The cluster has then lost an
//! initial member, and the run ends as inconclusive.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::simdisk;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;

use crate::tally::Tally;
use crate::world::hosts::{
    ClosedHosts, ExitErrors, Moved, PEER_PORT, RunningServers, ServiceManager, config, environment,
    serve,
};
use crate::world::{align_task_ids, lock};

/// The length of the chaos phase. It ends sooner if a cluster starts serving.
const CHAOS: Duration = Duration::from_secs(6);

/// The time limit for the calm phase. It allows for stuck bootstrap proposals, which time out after
/// ten seconds.
const CALM: Duration = Duration::from_secs(40);

/// How long each phase continues once a cluster is serving, to check that no second cluster forms.
const AFTER: Duration = Duration::from_millis(1_500);

/// How long a wiped server stays down: longer than it takes to collect promises.
const WIPED_FOR: Duration = Duration::from_millis(2_500);

const HOSTS: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
const EXPECT: usize = 3;

/// What happened in one run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The number of power cuts after which the server restarted with its data.
    pub crashes: usize,
    /// The number of restarts with an empty disk.
    pub wipes: usize,
    /// The number of times that links were cut or delayed.
    pub cuts: usize,
    /// Whether a server died permanently.
    pub death: bool,
    /// Whether bootstrap was stuck until an operator wiped the servers that asked for it in
    /// their logs.
    pub blocked: bool,
    /// Whether an initial member was wiped just as the cluster formed, which makes the run
    /// inconclusive.
    pub too_late: bool,
}

impl Outcome {
    /// Converts the outcome to counts that can be summed over runs.
    pub fn tally(&self) -> Tally {
        let mut tally = Tally::default();
        tally.add("bootstrap schedules", 1);
        tally.add("bootstrap power cuts", self.crashes as u64);
        tally.add("bootstrap disks wiped", self.wipes as u64);
        tally.add("bootstrap links cut", self.cuts as u64);
        tally.add("bootstrap deaths", self.death.into());
        tally.add("bootstrap operators called", self.blocked.into());
        tally.add("bootstrap wipes that came too late", self.too_late.into());
        tally
    }
}

/// Whether every kind of fault occurred often enough. Always true for fewer than 200 runs, which
/// are too few to judge.
pub fn has_enough_faults(all: &Tally) -> bool {
    let more = |name: &str, than: u64| all.get(name) > than;
    all.get("bootstrap schedules") < 200
        || more("bootstrap power cuts", 500)
            && more("bootstrap disks wiped", 50)
            && more("bootstrap links cut", 500)
            && more("bootstrap deaths", 10)
            // Fewer than 1% of the runs may be inconclusive.
            && 100 * all.get("bootstrap wipes that came too late") < all.get("bootstrap schedules")
}

/// Runs one seed.
///
/// # Panics
/// If a check fails.
pub fn run(seed: u64) -> Outcome {
    align_task_ids();
    raftlock_server::seed_thread_rng(seed);
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .without_time()
        .with_target(false)
        .with_writer(move || writer.clone())
        .finish()
        // Enable turmoil's span, which adds the host name to each line.
        .with(
            Targets::new()
                .with_targets([("raftlock_server", Level::INFO), ("turmoil", Level::INFO)]),
        );
    tracing::subscriber::with_default(subscriber, || Run::new(seed, log).run())
}

struct Run<'a> {
    seed: u64,
    rng: fastrand::Rng,
    sim: turmoil::Sim<'a>,
    servers: RunningServers,
    ended: ExitErrors,
    log: Log,
    /// The hosts that are down, and when each restarts. `None` means never.
    down: BTreeMap<&'static str, Option<Duration>>,
    lists: [Vec<&'static str>; 2],
    /// For each cluster ID observed so far, the host names and member IDs of its servers.
    clusters: BTreeMap<String, BTreeSet<(&'static str, u64)>>,
    /// The member ID of each wiped disk, and when the disk was wiped.
    wiped: BTreeMap<u64, Duration>,
    serving: bool,
    steps: u64,
    outcome: Outcome,
}

impl Run<'_> {
    fn new(seed: u64, log: Log) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut sim = turmoil::Builder::new()
            .rng_seed(seed)
            .tick_duration(Duration::from_millis(5))
            .simulation_duration(CHAOS + CALM * 2 + Duration::from_secs(60))
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(Duration::from_millis(rng.u64(5..80)))
            .tcp_capacity(65_536)
            .build();
        let lists = match rng.u8(0..3) {
            0 => [HOSTS[..3].to_vec(), HOSTS[2..].to_vec()],
            1 => [HOSTS[..4].to_vec(), HOSTS[1..].to_vec()],
            _ => [HOSTS.to_vec(), HOSTS.to_vec()],
        };
        // The server with the smallest name proposes the cluster, so assign the names at random.
        let mut names = ["a", "b", "c", "d", "e"];
        rng.shuffle(&mut names);
        let (servers, ended) = (RunningServers::default(), ExitErrors::default());
        for (host, name) in HOSTS.into_iter().zip(names) {
            let fitting: Vec<_> = lists.iter().filter(|list| list.contains(&host)).collect();
            let seeds = fitting[rng.usize(0..fitting.len())];
            let mut config = config(name, disk_id(seed, host), seeds, EXPECT);
            config.peer_advertise = Some(format!("{host}:{PEER_PORT}"));
            // Use slower Raft timers than the defaults: this test is about the time before there is
            // a leader.
            config.heartbeat = Duration::from_millis(150);
            (config.election_min, config.election_max) =
                (Duration::from_millis(750), Duration::from_millis(1_500));
            simdisk::mount(&disk_id(seed, host), simdisk::Disk::new());
            let (servers, ended) = (servers.clone(), ended.clone());
            let first_delay = Cell::new(Duration::from_millis(rng.u64(0..2_000)));
            sim.host(host, move || {
                let (config, servers, ended, delay) =
                    (config.clone(), servers.clone(), ended.clone(), first_delay.take());
                async move {
                    tokio::time::sleep(delay).await;
                    let environment =
                        environment(1.0, None, ClosedHosts::default(), Moved::default());
                    serve(host, config, environment, servers, ended, ServiceManager::default())
                        .await
                }
            });
        }
        let (down, clusters, wiped, serving, steps, outcome) = Default::default();
        Run {
            seed,
            rng,
            sim,
            servers,
            ended,
            log,
            down,
            lists,
            clusters,
            wiped,
            serving,
            steps,
            outcome,
        }
    }

    fn run(mut self) -> Outcome {
        let (mut next, mut until) = (Duration::ZERO, CHAOS);
        while self.sim.elapsed() < until {
            if self.outcome.too_late {
                return self.ended();
            }
            if self.serving {
                until = until.min(self.sim.elapsed() + AFTER);
            }
            if self.sim.elapsed() >= next {
                next = self.sim.elapsed() + Duration::from_millis(self.rng.u64(20..700));
                self.inject_fault();
            }
            self.step();
        }
        self.calm();
        if !self.bootstraps_within(CALM) {
            self.operate();
            assert!(
                self.bootstraps_within(CALM),
                "{}",
                self.failure("no cluster formed, even after the requested wipes")
            );
        }
        let until = self.sim.elapsed() + AFTER;
        while self.sim.elapsed() < until {
            self.step();
        }
        self.ended()
    }

    fn ended(self) -> Outcome {
        drop(self.sim);
        lock(&self.servers).clear();
        HOSTS.iter().for_each(|host| simdisk::unmount(&disk_id(self.seed, host)));
        self.outcome
    }

    fn inject_fault(&mut self) {
        let now = self.sim.elapsed();
        let (one, other) = (self.rng.usize(0..HOSTS.len()), self.rng.usize(0..HOSTS.len() - 1));
        let (one, other) = (HOSTS[one], HOSTS[(one + 1 + other) % HOSTS.len()]);
        match self.rng.u8(0..10) {
            0 | 1 => {
                self.sim.partition(one, other);
                self.outcome.cuts += 1;
            }
            2 => {
                HOSTS
                    .into_iter()
                    .filter(|host| *host != one)
                    .for_each(|host| self.sim.partition(one, host));
                self.outcome.cuts += 1;
            }
            3 => {
                self.sim.hold(one, other);
                self.outcome.cuts += 1;
            }
            4 => self.heal(),
            5 if !self.down.contains_key(one) && self.may_die() => {
                self.power_cut(one, false);
                self.down.insert(one, None);
                self.outcome.death = true;
            }
            6 if !self.down.contains_key(one) && self.clusters.is_empty() => {
                self.power_cut(one, true);
                self.down.insert(one, Some(now + WIPED_FOR));
                self.outcome.wipes += 1;
            }
            _ if !self.down.contains_key(one) => {
                self.power_cut(one, false);
                let pause = Duration::from_millis(self.rng.u64(50..2_000));
                self.down.insert(one, Some(now + pause));
                self.outcome.crashes += 1;
            }
            _ => {}
        }
    }

    /// Randomly decides whether to kill a server permanently. At most one dies, and only if each
    /// seed list still has enough servers.
    fn may_die(&mut self) -> bool {
        !self.outcome.death && self.lists[0].len() > EXPECT && self.rng.bool()
    }

    fn power_cut(&mut self, host: &'static str, wiped: bool) {
        let id = disk_id(self.seed, host);
        let disk = simdisk::mounted(&id).expect("every server has a disk");
        lock(&disk).kill();
        if let Some(server) = lock(&self.servers).remove(host)
            && wiped
        {
            self.wiped.extend(server.status().node.map(|server| (server.id, self.sim.elapsed())));
        }
        self.sim.crash(host);
        let left = match wiped {
            true => simdisk::Disk::new(),
            false => {
                simdisk::Disk::boot(lock(&disk).crash(self.rng.u64(..), self.rng.u32(0..=100)))
            }
        };
        simdisk::mount(&id, left);
        lock(&self.log.0)
            .lines
            .push(format!("--- {host}: power cut{}", if wiped { ", wiped" } else { "" }));
    }

    fn heal(&mut self) {
        for (at, one) in HOSTS.into_iter().enumerate() {
            for other in &HOSTS[at + 1..] {
                self.sim.repair(one, *other);
                self.sim.release(one, *other);
            }
        }
    }

    /// Starts the calm phase: heals all links. A server that died permanently stays down.
    fn calm(&mut self) {
        self.heal();
        let now = self.sim.elapsed();
        self.down.values_mut().flatten().for_each(|until| *until = now.max(*until));
    }

    fn bootstraps_within(&mut self, limit: Duration) -> bool {
        let until = self.sim.elapsed() + limit;
        while self.sim.elapsed() < until && !self.serving {
            self.step();
        }
        self.serving
    }

    fn step(&mut self) {
        if let Err(error) = self.sim.step() {
            panic!("{}", self.failure(&format!("the simulation failed: {error}")));
        }
        if let Some((host, why)) = lock(&self.ended).first_key_value() {
            panic!("{}", self.failure(&format!("{host} exited: {why}")));
        }
        let now = self.sim.elapsed();
        let due: Vec<_> =
            self.down.iter().filter(|(_, at)| at.is_some_and(|at| at <= now)).collect();
        let due: Vec<&'static str> = due.into_iter().map(|(host, _)| *host).collect();
        for host in due {
            self.down.remove(host);
            self.sim.bounce(host);
        }
        self.steps += 1;
        if self.steps.is_multiple_of(4) {
            self.observe();
        }
    }

    /// Records which cluster each server belongs to, and panics if there is a second cluster.
    fn observe(&mut self) {
        for (host, server) in &*lock(&self.servers) {
            let status = server.status();
            if status.cluster_id.is_empty() {
                continue;
            }
            let id = status.node.as_ref().map_or(0, |server| server.id);
            self.clusters.entry(status.cluster_id.clone()).or_default().insert((*host, id));
            self.serving |= status.ready && status.leader_id == id;
            let now = self.sim.elapsed();
            let mut wiped = status.members.iter().filter_map(|member| self.wiped.get(&member.id));
            self.outcome.too_late |= !self.outcome.blocked && wiped.any(|at| now < *at + WIPED_FOR);
        }
        if self.outcome.too_late {
            return;
        }
        if self.clusters.len() > 1 {
            panic!("{}", self.failure("two clusters"));
        }
    }

    /// Acts as an operator: wipes the servers whose logs ask for it, and restarts the others. The
    /// quorum loss runbook also says to wipe the servers of a cluster that has never served.
    fn operate(&mut self) {
        self.outcome.blocked = true;
        let mut emptied = self.logged("empty its data directory");
        emptied.extend(self.logged("follow the quorum loss runbook"));
        assert!(
            !emptied.is_empty(),
            "{}",
            self.failure("no cluster formed, and no server asks to be wiped")
        );
        let until = self.sim.elapsed() + WIPED_FOR;
        for host in &emptied {
            self.power_cut(host, true);
            self.down.insert(host, Some(until));
        }
        // A cluster may have been initialized before bootstrap got stuck. It never served and never
        // will, so its replacement does not count as a second cluster.
        self.clusters.clear();
        // Servers that saw the stuck cluster keep waiting for it until they are restarted.
        let others = HOSTS.into_iter().filter(|host| !self.down.contains_key(host));
        for host in others.collect::<Vec<_>>() {
            self.power_cut(host, false);
            self.down.insert(host, Some(until));
        }
    }

    /// The hosts whose recent log lines contain `what`.
    fn logged(&self, what: &str) -> BTreeSet<&'static str> {
        let lines = &lock(&self.log.0).lines;
        let recent = &lines[lines.len().saturating_sub(3 * HOSTS.len())..];
        let logged = |host: &str, line: &String| {
            line.contains(&format!("name={host:?}")) && line.contains(what)
        };
        HOSTS.into_iter().filter(|host| recent.iter().any(|line| logged(host, line))).collect()
    }

    fn failure(&self, what: &str) -> String {
        let lines = lock(&self.log.0).lines.join("\n");
        format!(
            "{lines}\nseed {}: {what}: {:?}, {:?}, after {:?}, lists {:?}\nto reproduce: \
             tests/sim/run bootstrap --seeds 1 --from {}",
            self.seed,
            self.clusters,
            self.outcome,
            self.sim.elapsed(),
            self.lists,
            self.seed
        )
    }
}

fn disk_id(seed: u64, host: &str) -> String {
    format!("bootstrap-{seed}-{host}")
}

/// The captured logs of all servers. Each line includes its host name.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Lines>>);

#[derive(Default)]
struct Lines {
    lines: Vec<String>,
}

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        lock(&self.0).lines.push(String::from_utf8_lossy(bytes).trim_end().to_owned());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_cluster_forms_despite_faults() {
        let mut all = Tally::default();
        (1..=4).for_each(|seed| all.merge(&run(seed).tally()));
        println!("{all}");
        let happened = ["bootstrap power cuts", "bootstrap links cut"].map(|fault| all.get(fault));
        assert!(happened.iter().all(|times| *times > 5), "too few faults occurred: {all}");
    }
}
