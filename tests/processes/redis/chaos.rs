//! Redis clients on two gateways and native (Rust SDK) clients contend for the same locks while
//! servers and gateways fail. The history checks of `tests/sim/README.md` verify what the
//! clients observed.
//!
//! Each round injects every fault once, in an order that the seed determines. Runs with real
//! processes are not exactly reproducible. For a longer run:
//!
//! ```sh
//! CHAOS_ROUNDS=20 CHAOS_SEED=7 cargo test --workspace --test processes redis::chaos::no_lock -- --nocapture
//! ```

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use raftlock::CancellationToken;
use raftlock_faults::{Host, LinkFaults};
use raftlock_harness::cluster::{eventually, soon};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::contenders::{
    Contender, HONEST, NATIVE_GRANTS, Observations, RedisContender, grants_of_gateway,
};
use super::deployment::{Deployment, GATEWAYS, SERVERS, TIMEOUTS, clients_host, gateway_host};
use crate::support::CALM;

/// The grants that each gateway and the native clients must complete before the first fault, and
/// after each fault.
const PROGRESS: u64 = 3;
/// Each gateway fault is paired with a fault of the leader, which begins this much later. Leases
/// expire only while there is a leader, so the delay lets the gateway's clients lose their
/// locks first.
const GATEWAY_ALONE_MS: Range<u64> = 600..1_400;
/// How long both faults last together, which is usually enough for an election.
const BOTH_MS: Range<u64> = 1_200..1_800;
/// While a test waits for grants, TTLs grow by one second per this many seconds.
const TTL_GROWTH_SECS: u64 = 4;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Freeze,
    Partition,
    Delay,
    LoseResponses,
}

const FAULTS: [Fault; 5] =
    [Fault::Kill, Fault::Freeze, Fault::Partition, Fault::Delay, Fault::LoseResponses];

struct Workload {
    locks: usize,
    redis_clients: usize,
    native_clients: usize,
    /// The fraction of its TTL on which a Redis client relies.
    reliance: f64,
}

struct Run {
    // Declared before `deployment`, so that the clients are dropped first.
    clients: JoinSet<()>,
    deployment: Deployment,
    observations: Arc<Mutex<Observations>>,
    stop: CancellationToken,
    rng: StdRng,
}

impl Run {
    async fn start(seed: u64, timeouts: &[&str], workload: Workload) -> Run {
        let Workload { locks, redis_clients, native_clients, reliance } = workload;
        let mut run = Run {
            clients: JoinSet::new(),
            deployment: Deployment::start(seed, timeouts).await,
            observations: Arc::new(Mutex::new(Observations::new())),
            stop: CancellationToken::new(),
            rng: StdRng::seed_from_u64(seed),
        };
        for at in 0..redis_clients {
            let contender = run.contender(format!("redis{at}"), locks);
            let client =
                RedisContender::new(contender, &run.deployment.gateway_addresses, reliance);
            run.clients.spawn(client.run(at % GATEWAYS));
        }
        for at in 0..native_clients {
            let contender = run.contender(format!("native{at}"), locks);
            run.clients.spawn(contender.run_native(run.deployment.cluster.endpoints()));
        }
        run
    }

    fn contender(&mut self, name: String, locks: usize) -> Contender {
        let rng = StdRng::seed_from_u64(self.rng.random());
        Contender {
            name,
            locks,
            rng,
            observations: self.observations.clone(),
            stop: self.stop.clone(),
        }
    }

    fn observations(&self) -> MutexGuard<'_, Observations> {
        self.observations.lock().expect("not poisoned")
    }

    async fn round(&mut self) {
        let (mut of_gateways, mut of_leaders) = (FAULTS, FAULTS);
        of_gateways.shuffle(&mut self.rng);
        of_leaders.shuffle(&mut self.rng);
        for (of_gateway, of_leader) in of_gateways.into_iter().zip(of_leaders) {
            let (gateway, leader) =
                (self.rng.random_range(0..GATEWAYS), self.deployment.cluster.leader().await);
            println!(
                "gateway {}: {of_gateway:?}; leader n{}: {of_leader:?}",
                gateway + 1,
                leader + 1
            );
            self.break_gateway(gateway, of_gateway);
            sleep(Duration::from_millis(self.rng.random_range(GATEWAY_ALONE_MS))).await;
            self.break_server(leader, of_leader);
            sleep(Duration::from_millis(self.rng.random_range(BOTH_MS))).await;
            self.deployment.links.heal();
            match of_leader {
                Fault::Kill => self.deployment.start_server(leader),
                Fault::Freeze => self.deployment.cluster.signal(leader, libc::SIGCONT),
                _ => {}
            }
            match of_gateway {
                Fault::Kill => self.deployment.start_gateway(gateway),
                Fault::Freeze => self.deployment.gateways[gateway].process().signal(libc::SIGCONT),
                _ => {}
            }
            self.await_progress().await;
        }
    }

    fn break_gateway(&mut self, at: usize, fault: Fault) {
        let (links, gateway) = (&self.deployment.links, gateway_host(at));
        let servers: Vec<Host> = (0..SERVERS).map(Host::server).collect();
        match fault {
            Fault::Kill => self.deployment.gateways[at].kill(),
            Fault::Freeze => self.deployment.gateways[at].process().signal(libc::SIGSTOP),
            Fault::Partition => links.partition(&[gateway], &servers),
            Fault::Delay => {
                for other in servers.into_iter().chain([clients_host()]) {
                    links.set_both(gateway, other, &delays());
                }
            }
            Fault::LoseResponses => {
                servers.iter().for_each(|server| links.set(*server, gateway, &cuts()))
            }
        }
    }

    fn break_server(&mut self, at: usize, fault: Fault) {
        let (links, server) = (&self.deployment.links, Host::server(at));
        let peers: Vec<Host> =
            (0..SERVERS).map(Host::server).filter(|peer| *peer != server).collect();
        match fault {
            Fault::Kill => self.deployment.cluster.kill(at),
            Fault::Freeze => self.deployment.cluster.signal(at, libc::SIGSTOP),
            // The gateways and the native clients still reach the old leader.
            Fault::Partition => links.partition(&[server], &peers),
            Fault::Delay => peers.iter().for_each(|peer| links.set_both(server, *peer, &delays())),
            Fault::LoseResponses => peers.iter().for_each(|peer| links.set(server, *peer, &cuts())),
        }
    }

    async fn await_progress(&self) {
        let counts = (0..GATEWAYS).map(grants_of_gateway).chain([NATIVE_GRANTS.to_owned()]);
        let before = self.observations().tally.clone();
        for count in counts {
            let wanted = before.get(&count) + PROGRESS;
            self.observe(&format!("more {count}"), |seen| {
                (seen.tally.get(&count) >= wanted).then_some(())
            })
            .await;
        }
    }

    /// Waits until `find` returns a value. TTLs grow meanwhile: a hold is recorded only if its
    /// client learns the fencing token within the lease, and on a busy machine that can take longer
    /// than the usual TTL.
    async fn observe<T>(&self, what: &str, find: impl Fn(&Observations) -> Option<T>) -> T {
        let began = Instant::now();
        let poll = async || {
            let mut seen = self.observations();
            seen.extra_ttl = Duration::from_secs(began.elapsed().as_secs() / TTL_GROWTH_SECS);
            find(&seen)
        };
        let found = eventually(what, poll).await;
        self.observations().extra_ttl = Duration::ZERO;
        found
    }

    /// Stops the clients, and runs all checks.
    async fn finish(mut self) {
        self.stop.cancel();
        while let Some(ended) = soon("the clients stop", self.clients.join_next()).await {
            ended.expect("no client panics");
        }
        self.check_observations();
        let servers = &self.deployment.cluster;
        let is_empty = async || {
            servers.status(servers.leader().await).await.filter(|status| status.locks == 0)
        };
        eventually("H9: no lock is left", is_empty).await;
        for gateway in &self.deployment.gateways {
            assert!(!gateway.log().contains("panicked"), "a gateway panicked");
        }
    }

    fn check_observations(&self) {
        let (seen, links) = (self.observations(), self.deployment.links.tally());
        println!("{}; {links}", seen.tally);
        if let Err(violation) = seen.history().check() {
            let file = concat!(env!("CARGO_TARGET_TMPDIR"), "/redis-chaos.jsonl");
            std::fs::write(file, seen.history().lines()).expect("the directory is writable");
            panic!("{violation}\nto check again: tests/sim/run history {file}");
        }
        assert!(seen.wrong_replies.is_empty(), "{:#?}", seen.wrong_replies);
        // A run whose faults had no effect proves nothing.
        for what in ["Redis clients excluded", "commands without a reply", "extensions"] {
            assert!(seen.tally.get(what) > 0, "no {what}");
        }
        for what in [
            "pieces delayed",
            "pieces and connections held up",
            "connections cut with data in flight",
        ] {
            assert!(links.get(what) > 0, "no {what}");
        }
    }
}

fn delays() -> LinkFaults {
    LinkFaults { delay_ms: Some((20, 300)), lost_percent: 10, ..LinkFaults::default() }
}

fn cuts() -> LinkFaults {
    LinkFaults { cut_permille: 200, ..LinkFaults::default() }
}

fn setting(name: &str) -> u64 {
    let parse = |text: String| {
        text.parse().unwrap_or_else(|_| panic!("{name} must be a number, got {text}"))
    };
    std::env::var(name).map_or(1, parse)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_lock_has_two_holders_while_servers_and_gateways_fail() {
    let seed = setting("CHAOS_SEED");
    println!("seed {seed}");
    let workload = Workload { locks: 4, redis_clients: 6, native_clients: 2, reliance: HONEST };
    let mut run = Run::start(seed, TIMEOUTS, workload).await;
    run.await_progress().await;
    for _ in 0..setting("CHAOS_ROUNDS") {
        run.round().await;
    }
    run.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_checks_catch_redis_clients_that_overstay_their_leases() {
    // Two clients on one lock overlap as soon as the first lease expires, and put little load on
    // the cluster.
    let workload = Workload { locks: 1, redis_clients: 2, native_clients: 0, reliance: 2.0 };
    let run = Run::start(setting("CHAOS_SEED"), CALM, workload).await;
    let two_holders =
        |seen: &Observations| seen.history().check().err().filter(|found| found.check == "H1");
    println!("{}", run.observe("the checks find two holders", two_holders).await);
}
