//! A leader that is kept off the CPU, as by a quota, still sends its heartbeats in time. Raft would
//! never replace it, so it must transfer leadership.

use std::time::Duration;

use raftlock::Client;
use raftlock_harness::cluster::eventually;
use tokio::time::{Instant, sleep};

use super::floods::{Flood, FloodKind};
use super::{DURATION, Deployment};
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
