//! A leader that is kept off the CPU, as by a quota, still sends its heartbeats in time. Raft would
//! never replace it, so it must transfer leadership.

use std::time::Duration;

use raftlock::Client;
use raftlock_harness::cluster::eventually;
use raftlock_harness::http::metric;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::floods::{Flood, FloodKind};
use super::{DURATION, Deployment};
use crate::cli_support::{finish, raftlock};
use crate::support::{Processes, chosen_binary, cpu_seconds};

/// The default period of a cgroup's CPU quota.
const PERIOD: Duration = Duration::from_millis(100);

/// Lets a server run only for `quota` of each period, while `test` runs.
async fn with_quota<T>(
    cluster: &Processes,
    at: usize,
    quota: Duration,
    test: impl Future<Output = T>,
) -> T {
    let throttle = async {
        loop {
            cluster.signal(at, libc::SIGSTOP);
            sleep(PERIOD - quota).await;
            cluster.signal(at, libc::SIGCONT);
            sleep(quota).await;
        }
    };
    let output = tokio::select! {
        output = test => output,
        never = throttle => never,
    };
    cluster.signal(at, libc::SIGCONT);
    output
}

async fn until_starved(cluster: &Processes, at: usize) {
    let is_starved = async || cluster.status(at).await?.cpu_starved.then_some(());
    eventually("the server reports that it is starved", is_starved).await;
}

#[tokio::test]
async fn health_and_the_metrics_show_a_starved_server() {
    let cluster = Processes::start_binary(1, &[], chosen_binary()).await;
    let shown = async {
        until_starved(&cluster, 0).await;
        assert_eq!(metric(&cluster.http(0), "raftlock_cpu_starved").await, 1);

        let health = raftlock(["health", "--endpoints", &cluster.endpoints()]);
        let done = spawn_blocking(|| finish(health)).await.expect("the command finishes");
        done.exits(0).complains(&["warning", "the server is starved of CPU time"]);
    };
    with_quota(&cluster, 0, PERIOD / 10, shown).await;

    let has_recovered = async || (!cluster.status(0).await?.cpu_starved).then_some(());
    eventually("the report ends", has_recovered).await;
}

#[tokio::test]
async fn a_starved_leader_transfers_leadership() {
    let cluster = Processes::start_binary(3, &[], chosen_binary()).await;
    let leader = cluster.leader().await;
    let name = cluster.status(leader).await.expect("it serves").leader_name;

    let is_replaced = async || {
        let seen = cluster.status((leader + 1) % 3).await?.leader_name;
        (!seen.is_empty() && seen != name).then_some(())
    };
    with_quota(&cluster, leader, PERIOD / 10, eventually("a new leader", is_replaced)).await;
    cluster.until_logged("the leader is starved of CPU time").await;
}

#[tokio::test]
async fn a_starved_leader_does_not_choose_a_starved_successor() {
    let cluster = Processes::start_binary(3, &[], chosen_binary()).await;
    let leader = cluster.leader().await;
    let (starved, healthy) = ((leader + 1) % 3, (leader + 2) % 3);

    let quota = PERIOD / 10;
    let has_no_successor = cluster.until_logged("no other voter can take over");
    let all = with_quota(&cluster, healthy, quota, has_no_successor);
    let is_replaced = async || {
        let status = cluster.status(healthy).await?;
        (status.leader_name == status.node?.name).then_some(())
    };
    let recovery = async {
        all.await;
        assert!(!cluster.log(leader).contains("transferring leadership"));
        eventually("the healthy server leads", is_replaced).await;
    };
    with_quota(&cluster, leader, quota, with_quota(&cluster, starved, quota, recovery)).await;
}

#[tokio::test]
async fn a_transfer_that_names_no_voter_avoids_a_starved_one() {
    let cluster = Processes::start_binary(3, &[], chosen_binary()).await;
    let starved = (cluster.leader().await + 1) % 3;

    let transfers = async {
        until_starved(&cluster, starved).await;
        // By chance, the starved voter would be the first to have the whole log in some of them.
        for _ in 0..12 {
            cluster.hand_over(cluster.leader().await).await;
            assert_ne!(cluster.leader().await, starved);
        }
    };
    with_quota(&cluster, starved, PERIOD / 4, transfers).await;
}

#[tokio::test]
#[ignore = "saturates the machine: .ci/run overload"]
async fn no_lock_is_lost_when_the_leader_gets_a_fifth_of_the_cpu_time_that_it_used() {
    let deployment = Deployment::start(chosen_binary()).await;
    let (cluster, leader) = (&deployment.cluster, deployment.leader);
    let mut holders = Vec::new();
    for first in 0..3 {
        let endpoints = [first, first + 1, first + 2].map(|at| deployment.address(at)).join(",");
        let client = Client::connect(endpoints).await.expect("it serves");
        let guard = client.lock(format!("held-{first}")).ttl(DURATION).await.expect("granted");
        holders.push((client, guard));
    }
    let flood = Flood::start(FloodKind::StreamAcquires, deployment.address(1));

    let (began, before) = (Instant::now(), cpu_seconds(cluster.pid(leader)));
    sleep(DURATION / 2).await;
    let share = (cpu_seconds(cluster.pid(leader)) - before) / began.elapsed().as_secs_f64();
    let quota = PERIOD.mul_f64(share / 5.0);
    println!("the leader used {:.0}% of a core, and gets {quota:.1?}", share * 100.0);

    with_quota(cluster, leader, quota, sleep(2 * DURATION)).await;
    flood.stop();
    for (_, guard) in &holders {
        assert!(guard.is_held(), "{}: {:?}", guard.name(), guard.loss_detail());
    }
    assert_ne!(cluster.leader().await, leader);
}
