//! Floods that saturate the leader's CPU must not cause an election, or make any holder lose
//! its lock.
//!
//! Three servers with default timeouts share one core, so that a flood saturates a fast machine
//! too. The tests depend on real time, and need an optimized binary in `RAFTLOCK_PROGRAM` and an
//! otherwise idle machine: `.ci/run overload` runs them one at a time.
//!
//! ```text
//! floods    the load, from 1,200 connections
//! holders   clients of each kind that renew a lock with a 5 s TTL on time
//! starved   a leader that gets a fraction of the CPU time that it needs
//! ```

#![cfg(target_os = "linux")]

mod floods;
mod holders;
mod starved;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use futures_util::future::try_join_all;
use raftlock_harness::cluster::eventually;
use raftlock_harness::released;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::watch_request::What;
use raftlock_proto::v1::{LockRequest, StatusResponse, UnlockRequest, WatchRequest};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::conformance::driver::Driver;
use crate::support::cli::Running;
use crate::support::{Processes, chosen_binary, largest_metadata, peak_memory};
use floods::{DONE, Flood, FloodKind};

/// The duration of a flood: twice the TTL of the holders' locks.
const DURATION: Duration = Duration::from_secs(10);
const MEMORY_BYTES_MAX: usize = 1 << 30;

struct Deployment {
    cluster: Processes,
    leader: usize,
    term: u64,
    gateway: String,
    _gateway: Running,
}

impl Deployment {
    async fn start(binary: PathBuf) -> Deployment {
        raise_file_limit();
        let all = affinity();
        set_affinity(&first_core(&all));
        let cluster = Processes::start_starvable(3, binary.clone()).await;
        set_affinity(&all);
        let mut command = Command::new(binary);
        command.args(["redis", "--listen=127.0.0.1:0", "--endpoints", &cluster.endpoints()]);
        let process = Running::printing(command);
        let gateway = process.line(|line| Some(line.strip_prefix("listening on ")?.to_owned()));
        let leader = cluster.leader().await;
        let mut deployment = Deployment { cluster, leader, term: 0, gateway, _gateway: process };
        deployment.term = deployment.status().await.term;
        deployment
    }

    async fn status(&self) -> StatusResponse {
        eventually("the leader's status", async || self.cluster.status(self.leader).await).await
    }

    fn address(&self, after_leader: usize) -> &str {
        &self.cluster.servers[(self.leader + after_leader) % 3].listen
    }

    async fn client(&self) -> RaftLockClient<raftlock::ServerChannel> {
        RaftLockClient::new(self.cluster.channel(self.leader).await.expect("it serves"))
    }

    /// Opens a watch on a follower. The task returns the status that ends the watch.
    async fn watch(&self, after_leader: usize) -> JoinHandle<Status> {
        let channel =
            self.cluster.channel((self.leader + after_leader) % 3).await.expect("it serves");
        let request = WatchRequest { what: Some(What::Prefix("idle/".to_owned())) };
        let opened = RaftLockClient::new(channel).watch(request).await;
        let mut messages = opened.expect("the watch opens").into_inner();

        tokio::spawn(async move {
            loop {
                if let Err(status) = messages.message().await {
                    return status;
                }
            }
        })
    }

    /// Runs a flood, and checks that no lock is lost, no election happens, no watch ends, and
    /// memory stays bounded. Returns the number of rejections.
    async fn survives(&self, kind: FloodKind, address: &str) -> u64 {
        self.survives_for(DURATION, kind, address).await
    }

    async fn survives_for(&self, duration: Duration, kind: FloodKind, address: &str) -> u64 {
        let holders = holders::acquire(self).await;
        let watches = [self.watch(1).await, self.watch(2).await];
        let (before, flood) = (self.status().await.last_token, Flood::start(kind, address));
        let slowest = holders.keep_until(Instant::now() + duration).await;
        let rejected = flood.stop();
        let after = self.status().await;
        let memory =
            (0..3).map(|at| peak_memory(self.cluster.pid(at))).max().expect("three servers");
        let grants = (after.last_token - before) / duration.as_secs();
        println!(
            "{kind:?}: {grants} grants/s, {rejected} rejections, slowest renewal {slowest:.0?}, peak memory {} MiB",
            memory >> 20
        );
        assert_eq!(after.term, self.term, "there was an election");
        assert!(memory < MEMORY_BYTES_MAX);
        for watch in watches {
            assert!(!watch.is_finished(), "a watch ended: {:?}", watch.await);
            watch.abort();
        }
        rejected
    }
}

fn raise_file_limit() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })
        .expect("within the hard limit");
}

fn affinity() -> libc::cpu_set_t {
    // SAFETY: an empty set is all zeros, and the call writes at most the given size.
    unsafe {
        let mut cores = std::mem::zeroed();
        assert_eq!(libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &mut cores), 0);
        cores
    }
}

/// Sets the CPU affinity of this thread, which the processes that it starts inherit.
fn set_affinity(cores: &libc::cpu_set_t) {
    // SAFETY: the call reads the given size.
    assert_eq!(unsafe { libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), cores) }, 0);
}

fn first_core(cores: &libc::cpu_set_t) -> libc::cpu_set_t {
    // SAFETY: an empty set is all zeros, and every index is within a set.
    unsafe {
        let first = (0..libc::CPU_SETSIZE as usize).find(|core| libc::CPU_ISSET(*core, cores));
        let mut one = std::mem::zeroed();
        libc::CPU_SET(first.expect("this thread runs on a core"), &mut one);
        one
    }
}

#[tokio::test]
#[ignore = "saturates the machine: .ci/run overload"]
async fn large_acquires() {
    let deployment = Deployment::start(chosen_binary()).await;
    deployment.survives(FloodKind::LargeAcquires, deployment.address(0)).await;
}

#[tokio::test]
#[ignore = "saturates the machine: .ci/run overload"]
async fn large_acquires_through_a_follower() {
    let deployment = Deployment::start(chosen_binary()).await;
    deployment.survives(FloodKind::LargeAcquires, deployment.address(1)).await;
}

#[tokio::test]
#[ignore = "saturates the machine: .ci/run overload"]
async fn small_acquires() {
    let deployment = Deployment::start(chosen_binary()).await;
    deployment.survives(FloodKind::SmallAcquires, deployment.address(0)).await;
}

#[tokio::test]
#[ignore = "saturates the machine: .ci/run overload"]
async fn acquires_on_streams_get_a_retryable_error() {
    let deployment = Deployment::start(chosen_binary()).await;
    assert!(deployment.survives(FloodKind::StreamAcquires, deployment.address(0)).await > 0);
}

#[tokio::test]
#[ignore = "saturates the machine: .ci/run overload"]
async fn acquires_through_the_gateway() {
    let deployment = Deployment::start(chosen_binary()).await;
    deployment.survives(FloodKind::RedisAcquires, &deployment.gateway).await;
}

/// Floods the leader, a follower, and all servers as a load balancer would, while a Go client holds
/// 200 locks through that follower.
async fn flood_each_way(kind: FloodKind) {
    for flooded in [&[0][..], &[1], &[0, 1, 2]] {
        let deployment = Deployment::start(chosen_binary()).await;
        let scanned = raftlock::Client::connect(deployment.address(0)).await.expect("it serves");
        let _scanned =
            try_join_all((0..5_000).map(|at| scanned.lock(format!("scanned-{at}")).acquire()))
                .await
                .expect("granted");
        let mut driver = Driver::start(deployment.address(1)).await;
        let held = driver.hold(200, "ttl=5000").await;
        let addresses: Vec<_> = flooded.iter().map(|at| deployment.address(*at)).collect();
        print!("servers {flooded:?}, of which 0 leads: ");
        deployment.survives_for(3 * DURATION, kind, &addresses.join(",")).await;
        driver.still_holds(&held).await;
    }
}

#[tokio::test]
#[ignore = "saturates the machine, and needs a client: .ci/run overload"]
async fn full_batches_with_a_go_client() {
    flood_each_way(FloodKind::FullBatches).await;
}

#[tokio::test]
#[ignore = "saturates the machine, and needs a client: .ci/run overload"]
async fn reads_with_a_go_client() {
    flood_each_way(FloodKind::Reads).await;
}

#[tokio::test]
#[ignore = "saturates the machine: .ci/run overload"]
async fn small_requests_with_large_responses() {
    let deployment = Deployment::start(chosen_binary()).await;
    let (mut client, resource_id, client_id) =
        (deployment.client().await, DONE.to_owned(), "job".to_owned());
    let lock = LockRequest {
        resource_id: resource_id.clone(),
        client_id: client_id.clone(),
        metadata: largest_metadata(),
        ..Default::default()
    };
    client.lock(lock).await.expect("granted");
    let finish = UnlockRequest { resource_id, client_id, keep_ms: 600_000, ..Default::default() };
    assert!(client.unlock(finish).await.expect("a response").into_inner().success);
    for after_leader in [0, 1] {
        deployment.survives(FloodKind::LargeResponses, deployment.address(after_leader)).await;
    }
}

#[tokio::test]
#[ignore = "saturates the machine: .ci/run overload"]
async fn during_a_flood_of_renewals_a_dead_holders_lock_expires_and_is_acquired() {
    let deployment = Deployment::start(chosen_binary()).await;
    let mut client = deployment.client().await;
    let lock = |name: &str, owner: &str, ttl_ms| LockRequest {
        resource_id: name.into(),
        client_id: owner.into(),
        ttl_ms,
        ..Default::default()
    };
    for request in [lock(floods::RENEWED, floods::OWNER, 600_000), lock("orphan", "dead", 3_000)] {
        assert!(client.lock(request).await.expect("a response").into_inner().success);
    }
    let began = Instant::now();
    let successor = async {
        while !client
            .lock(lock("orphan", "successor", 3_000))
            .await
            .expect("an acquire is admitted")
            .into_inner()
            .success
        {
            sleep(Duration::from_millis(100)).await;
        }
        began.elapsed()
    };
    let (took, _) =
        tokio::join!(successor, deployment.survives(FloodKind::Renewals, deployment.address(0)));
    println!("the lock with a 3 s TTL was acquired again after {took:.1?}");
    assert!(took < DURATION, "only after the flood");
}

#[tokio::test]
#[ignore = "saturates the machine, and needs a released binary: .ci/run overload"]
async fn benchmark_throughput_is_at_least_half_of_the_release() {
    for kind in [FloodKind::LargeAcquires, FloodKind::SmallAcquires] {
        let mut rates = [Vec::new(), Vec::new()];
        for _ in 0..3 {
            let binaries = [released::program(), chosen_binary()];
            for (rates, binary) in rates.iter_mut().zip(binaries) {
                let deployment = Deployment::start(binary).await;
                let (before, flood) = (
                    deployment.status().await.last_token,
                    Flood::start(kind, deployment.address(0)),
                );
                let began = Instant::now();
                sleep(DURATION).await;
                flood.stop();
                // The measurement includes the requests that are still queued when the flood stops,
                // which can take seconds to commit.
                let grants = deployment.status().await.last_token - before;
                rates.push((grants as f64 / began.elapsed().as_secs_f64()) as u64);
                rates.sort_unstable();
            }
        }
        let [released, current] = rates;
        println!("{kind:?}: {current:?} grants/s, and {released:?} with the release");
        assert!(2 * current[1] >= released[1]);
    }
}
