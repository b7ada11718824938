//! Clients keep their locks and their queue positions when servers fail. The driver is the process
//! that wraps the client under test.

use std::time::Duration;

use raftlock::Client;
use raftlock_testing::wait::{eventually, soon};
use tokio::time::sleep;

use crate::conformance::driver::{Driver, sdk, start, waiters};
use crate::support::Processes;

/// Waits until each lock has been renewed, and asserts that its fencing token is unchanged.
pub async fn are_renewed(sdk: &Client, held: &[(String, u64)]) {
    let remaining = async |(name, token): &(String, u64)| {
        let holders = eventually("it responds", async || sdk.get(name).await.ok()).await.holders;
        assert_eq!(holders.first().map(|holder| holder.token.get()), Some(*token), "{name}");
        holders[0].remaining
    };
    let renewed = held.iter().map(async |lock| {
        let mut before = remaining(lock).await;
        loop {
            sleep(Duration::from_millis(200)).await;
            let now = remaining(lock).await;
            if now > std::mem::replace(&mut before, now) {
                return;
            }
        }
    });
    soon("all are renewed", futures_util::future::join_all(renewed)).await;
}

/// Injects `failure` into the leader, which is the driver's first endpoint. The driver holds 20
/// locks, and both watches and waits for another lock, ahead of a second waiter. Its locks, its
/// watch and its queue position must survive.
async fn survives(mut cluster: Processes, failure: impl AsyncFnOnce(&mut Processes, usize)) {
    let (leader, sdk) = (cluster.leader().await, sdk(&cluster).await);
    let endpoints = [0, 1, 2].map(|after| cluster.servers[(leader + after) % 3].listen.clone());
    let mut driver = Driver::start(&endpoints.join(",")).await;
    let held = driver.hold(20, "ttl=10000").await;
    let busy = sdk.lock("busy").await.expect("free");
    driver.ask("watch", "watch busy", "state").await;
    driver.tell("first", "lock busy");
    waiters(&cluster, 1).await;
    let second = tokio::spawn(sdk.lock("busy").acquire());
    waiters(&cluster, 2).await;

    failure(&mut cluster, leader).await;
    are_renewed(&sdk, &held).await;
    busy.release().await.expect("released");
    let token = driver.token("first", "held").await;
    assert!(!second.is_finished());
    while !driver.says("watch", "state").await.0.ends_with(&token.to_string()) {}
    driver.still_holds(&held).await;
    driver.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn locks_and_queue_positions_survive_a_killed_leader() {
    survives(Processes::start(3, &[]).await, async |cluster, leader| cluster.kill(leader)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn locks_and_queue_positions_survive_a_frozen_leader() {
    survives(Processes::start(3, &[]).await, async |cluster, leader| {
        cluster.signal(leader, libc::SIGSTOP)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn locks_and_queue_positions_survive_a_server_replacement() {
    survives(Processes::start(3, &[]).await, async |cluster, old| {
        assert_eq!(cluster.terminate(old).await, Some(0));
        std::fs::remove_dir_all(&cluster.servers[old].data).expect("it was there");
        cluster.spawn(old);
        cluster.ready().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn sixteen_workers_keep_mutual_exclusion_through_ten_leader_crashes() {
    let (mut cluster, one, _) = start(3).await;
    let mut drivers = [one, Driver::start(&cluster.endpoints()).await];
    let file = tempfile::NamedTempFile::new().expect("a file");
    let written = || std::fs::read_to_string(file.path()).expect("it is there");
    for worker in 0..16 {
        drivers[worker % 2].tell(
            &worker.to_string(),
            &format!("work account {} ttl=10000", file.path().display()),
        );
    }
    let await_progress = async || {
        let before = written().lines().count();
        eventually("the workers make progress", async || {
            (written().lines().count() > before + 64).then_some(())
        })
        .await;
    };
    for _ in 0..10 {
        await_progress().await;
        let leader = cluster.leader().await;
        cluster.kill(leader);
        await_progress().await;
        cluster.spawn(leader);
        cluster.ready().await;
    }
    for worker in 0..16 {
        drivers[worker % 2].ask(&worker.to_string(), "finish", "ran").await;
    }
    let (written, mut last) = (written(), 0);
    for turn in written.lines().collect::<Vec<_>>().chunks(2) {
        let token: u64 = turn[0].trim_start_matches("in ").parse().expect("a token");
        assert_eq!(turn[1], format!("out {token}"), "two workers held the lock");
        assert!(token > last, "{token} after {last}");
        last = token;
    }
}
