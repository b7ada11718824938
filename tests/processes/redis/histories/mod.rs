//! Generated histories. In each round, many clients send seeded sequences of commands to two
//! gateways while a fault occurs. Each client has a lock of its own, which a rival may hold at
//! first. `client.rs` generates a history, and `check.rs` compares it with the final state of
//! its lock.
//!
//! Runs with real processes are not exactly reproducible. `SEED` selects the sequences of the long
//! run. `RAFTLOCK_PROGRAM` selects another binary, such as a release with known faults.

mod check;
mod client;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use raftlock::Client;
use raftlock_harness::cluster::eventually;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use self::client::{History, generate, generate_with_rival};
use super::calls::connect;
use super::gateway::GatewayProcess;
use super::interceptor::{CaughtCall, Interceptor};
use super::resp::Reply;
use crate::support::{Processes, chosen_binary};

const CLIENTS: usize = 120;

/// Further clients, which have a rival. They start shortly before the fault.
const RIVALED_CLIENTS: usize = 60;

/// Concurrent reads share a round of heartbeats, so they cost far less than sequential ones.
const READERS: usize = 32;

/// The fault starts this long after the first commands, and lasts for [`FAULT`].
const CALM: Duration = Duration::from_millis(1_000);
const FAULT: Duration = Duration::from_millis(2_000);

/// Longer than the timeout of a Redis command, so that the gateway replies `NOLEADER`.
const LONG_FAULT: Duration = Duration::from_millis(7_000);

const ELECTION: &[&str] = &["--heartbeat=200ms", "--election-min=1200ms", "--election-max=1600ms"];

#[derive(Clone, Copy, Debug)]
enum Fault {
    FreezeLeader,
    KillLeader,
    /// The leader executes the first gateway's calls, but the responses wait for the end of
    /// the fault.
    StallResponses(Duration),
    /// The first gateway's calls of these methods reach the leader late, and in any order.
    DelayCalls(&'static str),
    /// The first gateway's releases reach the leader only after the fault.
    StallReleases,
    /// Half of the first gateway's attempts to acquire fail, and reach the leader only after
    /// the fault.
    DeliverLate,
}

const SHORT_FAULTS: [Fault; 5] = [
    Fault::DeliverLate,
    Fault::FreezeLeader,
    Fault::StallResponses(FAULT),
    Fault::DelayCalls("Unlock Batch"),
    Fault::DelayCalls("GetLock"),
];

const OTHER_FAULTS: [Fault; 4] = [
    Fault::KillLeader,
    Fault::StallResponses(LONG_FAULT),
    Fault::DelayCalls("Lock Renew Unlock Batch GetLock"),
    Fault::StallReleases,
];

/// A call that the gateway had given up on, and that reached the leader between these times.
struct LateCall {
    body: Vec<u8>,
    arrived: (Instant, Instant),
}

impl LateCall {
    /// Protobuf puts the length before a string, so a longer lock name does not match.
    fn names(&self, key: &str) -> bool {
        let field = [&[u8::try_from(key.len()).expect("a short name")], key.as_bytes()].concat();
        self.body.windows(field.len()).any(|bytes| bytes == field)
    }
}

struct Lab {
    cluster: Processes,
    /// One for each server, in the path of the first gateway.
    interceptors: Vec<Interceptor>,
    gateways: [GatewayProcess; 2],
}

impl Lab {
    async fn start() -> Lab {
        let cluster = Processes::start_binary(3, ELECTION, chosen_binary()).await;
        let interceptors =
            join_all(cluster.servers.iter().map(|server| Interceptor::start(&server.listen))).await;
        let intercepted: Vec<_> =
            interceptors.iter().map(|interceptor| interceptor.address.as_str()).collect();
        let mut gateways =
            [intercepted.join(","), cluster.endpoints()].map(|to| GatewayProcess::new(&to));
        gateways.iter_mut().for_each(GatewayProcess::spawn);
        gateways.iter().for_each(GatewayProcess::wait_until_listening);
        Lab { cluster, interceptors, gateways }
    }

    async fn round(&mut self, number: usize, fault: Fault, rng: &mut StdRng) -> Vec<History> {
        let leader = self.cluster.leader().await;
        for gateway in &self.gateways {
            client::warm_up(&mut connect(gateway).await).await;
        }
        let (started, mut clients) = (Instant::now(), JoinSet::new());
        for client in 0..CLIENTS + RIVALED_CLIENTS {
            let gateways = self.gateways.each_ref().map(|gateway| gateway.address().to_owned());
            let (key, rng) = (format!("{number}-{client}"), StdRng::seed_from_u64(rng.random()));
            clients.spawn(async move {
                if client < CLIENTS {
                    return generate(key, gateways, rng).await;
                }
                sleep(CALM * 3 / 4).await;
                generate_with_rival(key, gateways, rng).await
            });
        }
        sleep_until(started + CALM).await;
        let late_calls = self.inject(fault, leader, rng).await;
        let mut histories = clients.join_all().await;
        for history in &mut histories {
            let own = late_calls.iter().filter(|call| call.names(&history.key));
            history.late_acquires = own.map(|call| call.arrived).collect();
        }
        self.cluster.ready().await;
        histories
    }

    /// Returns the calls that [`Fault::DeliverLate`] has failed, and delivered later.
    async fn inject(&mut self, fault: Fault, leader: usize, rng: &mut StdRng) -> Vec<LateCall> {
        let (methods, length) = match fault {
            Fault::FreezeLeader => {
                self.cluster.signal(leader, libc::SIGSTOP);
                sleep(FAULT).await;
                self.cluster.signal(leader, libc::SIGCONT);
                return Vec::new();
            }
            Fault::KillLeader => {
                self.cluster.kill(leader);
                sleep(FAULT).await;
                self.cluster.spawn(leader);
                return Vec::new();
            }
            Fault::StallResponses(length) => ("Lock Renew Unlock Batch GetLock", length),
            Fault::DelayCalls(methods) => (methods, FAULT),
            Fault::StallReleases => ("Unlock Batch", LONG_FAULT),
            Fault::DeliverLate => ("Lock Batch", FAULT),
        };
        let (mut trap, end, mut calls) =
            (self.interceptors[leader].trap(methods), Instant::now() + length, JoinSet::new());
        let mut deliver = |mut call: CaughtCall| {
            let mut late_body = None;
            let (executed, answered) = match fault {
                Fault::StallResponses(_) => (Instant::now(), end),
                Fault::StallReleases => {
                    (end + Duration::from_millis(rng.random_range(0..1_000)), end)
                }
                Fault::DeliverLate if rng.random_bool(0.5) => {
                    call.fail();
                    late_body = Some(call.body().to_vec());
                    (end + Duration::from_millis(rng.random_range(500..1_500)), end)
                }
                Fault::DeliverLate => (Instant::now(), Instant::now()),
                _ => (
                    Instant::now() + Duration::from_millis(rng.random_range(0..1_000)),
                    Instant::now(),
                ),
            };
            calls.spawn(async move {
                sleep_until(executed).await;
                let response = call.forward().await;
                let arrived = (executed, Instant::now());
                sleep_until(answered).await;
                response.into_iter().for_each(|response| call.respond(response));
                late_body.map(|body| LateCall { body, arrived })
            });
        };
        while let Ok(call) = timeout_at(end, trap.next()).await {
            deliver(call);
        }
        trap.close().into_iter().for_each(deliver);
        calls.join_all().await.into_iter().flatten().collect()
    }

    /// Waits until each gateway can read every lock, which it does only after the earlier commands
    /// on that lock.
    async fn drain(&self, histories: &[(Fault, History)]) {
        let read = async |gateway, histories: &[(Fault, History)]| {
            let mut connection = connect(gateway).await;
            for (_, history) in histories {
                let mut is_read = async || {
                    !matches!(connection.call(&["GET", &history.key]).await, Ok(Reply::Error(_)))
                };
                eventually("the gateway reads the lock", async || is_read().await.then_some(()))
                    .await;
            }
        };
        for gateway in &self.gateways {
            join_all(
                histories.chunks(histories.len().div_ceil(READERS)).map(|part| read(gateway, part)),
            )
            .await;
        }
    }
}

/// Checks all locks only at the end, so that an undo in the background has had time to run.
async fn run(seed: u64, faults: impl Iterator<Item = Fault>) {
    let (mut lab, mut rng, mut histories) =
        (Lab::start().await, StdRng::seed_from_u64(seed), Vec::new());
    for (number, fault) in faults.enumerate() {
        histories.extend(
            lab.round(number, fault, &mut rng).await.into_iter().map(|history| (fault, history)),
        );
    }
    lab.drain(&histories).await;
    let observer = Client::connect(lab.cluster.endpoints()).await.expect("the cluster is up");
    let (mut counts, mut violations) = (BTreeMap::<_, usize>::new(), Vec::new());
    let locks =
        stream::iter(&histories).map(|(_, history)| observer.get(&history.key)).buffered(READERS);
    for ((fault, history), lock) in histories.iter().zip(locks.collect::<Vec<_>>().await) {
        let holder = lock.expect("the cluster is up").holders.into_iter().next();
        for (property, is_kept) in check::properties(history, holder.as_ref()) {
            *counts.entry(property).or_default() += 1;
            violations
                .extend((!is_kept).then(|| format!("{property:?} with {fault:?}: {history}")));
        }
    }
    println!("seed {seed}: {} histories; checks: {counts:?}", histories.len());
    assert!(
        violations.is_empty(),
        "seed {seed}: {} violations:\n{}",
        violations.len(),
        violations.join("\n")
    );
    assert_eq!(counts.len(), check::PROPERTIES, "a property was never checked: {counts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn generated_histories_lose_no_lock_and_reject_no_release() {
    raftlock_harness::cpu::reserve_core();
    run(1, SHORT_FAULTS.into_iter()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes minutes; `.ci/run long-impatient-redis` runs it"]
async fn many_histories_with_all_faults() {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("a number"));
    run(seed, SHORT_FAULTS.into_iter().chain(OTHER_FAULTS).cycle().take(27)).await;
}
