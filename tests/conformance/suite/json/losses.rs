//! A holder that loses its lock is notified before the next holder acquires it. The driver is the
//! process that wraps the client under test.

use std::time::Duration;

use raftlock::Client;
use raftlock_harness::proxy::Proxy;
use raftlock_testing::wait::soon;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::conformance::driver::{Driver, sdk, start, waiters};
use crate::support::cli::{finish, raftlock};
use crate::support::{Processes, signal_process};

/// Clients report a loss a tenth of the TTL before the lease expires. This TTL makes that margin
/// 1 s, so that the driver's report reaches the test before the next grant, even on a busy machine.
const TTL: &str = "ttl=10000";

/// Queues a Rust SDK waiter for each lock. Each task checks that it gets a higher fencing token,
/// and returns the time of its grant.
pub async fn successors(
    cluster: &Processes,
    sdk: &Client,
    held: &[(String, u64)],
) -> Vec<JoinHandle<Instant>> {
    let wait = |(name, token): (String, u64)| {
        let sdk = sdk.clone();
        tokio::spawn(async move {
            let guard = soon("the next one gets the lock", sdk.lock(name).acquire())
                .await
                .expect("granted");
            assert!(guard.token().get() > token);
            Instant::now()
        })
    };
    let waiting = held.iter().cloned().map(wait).collect();
    waiters(cluster, held.len()).await;
    waiting
}

pub async fn is_notified_in_time(
    driver: &mut Driver,
    held: &[(String, u64)],
    successors: Vec<JoinHandle<Instant>>,
) {
    let mut least = Duration::MAX;
    for ((name, _), successor) in held.iter().zip(successors) {
        let (told, began) = (driver.says(name, "lost").await.1, successor.await.expect("no panic"));
        assert!(told < began, "{name}: two holders for {:?}", told - began);
        least = least.min(began - told);
        driver.ask(name, "check", "invalid").await;
    }
    println!("{} losses, each told at least {least:?} before the next holder began", held.len());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_partitioned_holder_is_notified_in_time_and_its_release_does_not_block() {
    let cluster = Processes::start(3, &[]).await;
    let proxies = [0, 1, 2].map(|at| Proxy::to(&cluster.servers[at].listen));
    let endpoints = proxies.each_ref().map(|proxy| proxy.address.as_str()).join(",");
    let (mut driver, sdk) = (Driver::start(&endpoints).await, sdk(&cluster).await);
    let held = driver.hold(200, TTL).await;
    let next = successors(&cluster, &sdk, &held).await;
    driver.still_holds(&held).await;
    proxies.iter().for_each(Proxy::cut);
    is_notified_in_time(&mut driver, &held, next).await;
    // If each release waited for a server, these would take many minutes.
    let releases = async {
        for (name, _) in &held {
            driver.ask(name, "release", "released").await;
        }
    };
    soon("all releases return", releases).await;
    proxies.iter().for_each(Proxy::heal);
    driver.ask("again", "lock lock-0", "held").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_holder_is_notified_even_while_all_servers_are_frozen() {
    let (cluster, mut driver, sdk) = start(3).await;
    let held = driver.hold(50, TTL).await;
    let next = successors(&cluster, &sdk, &held).await;
    (0..3).for_each(|at| cluster.signal(at, libc::SIGSTOP));
    for (name, _) in &held {
        driver.says(name, "lost").await;
    }
    (0..3).for_each(|at| cluster.signal(at, libc::SIGCONT));
    // The responses to the pending renewals arrive now. They must not make a lost lock valid again.
    for ((name, _), next) in held.iter().zip(next) {
        driver.ask(name, "check", "invalid").await;
        next.await.expect("no panic");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_revoked_holder_learns_the_reason_and_is_notified_in_time() {
    let (cluster, mut driver, sdk) = start(1).await;
    let held = driver.hold(50, TTL).await;
    let next = successors(&cluster, &sdk, &held).await;
    let revoke = format!(
        "revoke --prefix lock- --yes --id ann --reason stuck --endpoints {}",
        cluster.endpoints()
    );
    finish(raftlock(revoke.split(' '))).exits(0);
    for (name, _) in &held {
        driver.says(name, "revoked ann stuck").await;
    }
    is_notified_in_time(&mut driver, &held, next).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_frozen_client_sees_the_loss_at_its_first_check_after_resuming() {
    let (cluster, mut driver, sdk) = start(1).await;
    let held = driver.hold(50, TTL).await;
    let next = successors(&cluster, &sdk, &held).await;
    signal_process(driver.pid(), libc::SIGSTOP);
    for ((name, _), next) in held.iter().zip(next) {
        next.await.expect("no panic");
        driver.tell(name, "check");
    }
    signal_process(driver.pid(), libc::SIGCONT);
    for (name, _) in &held {
        let mut said = [driver.says(name, "").await.0, driver.says(name, "").await.0];
        said.sort();
        assert!(said[0] == "invalid" && said[1].starts_with("lost"), "{said:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn an_exiting_client_frees_its_locks_and_a_killed_clients_leases_expire() {
    let (cluster, mut driver, sdk) = start(1).await;
    let _busy = sdk.lock("busy").await.expect("free");
    let held = driver.hold(20, "ttl=600000").await;
    driver.tell("waits", "lock busy");
    waiters(&cluster, 1).await;
    driver.end().await;
    assert!(sdk.get("busy").await.expect("it serves").waiters.is_empty());
    for (name, _) in held {
        assert!(sdk.get(name).await.expect("it serves").holders.is_empty());
    }

    let mut driver = Driver::start(&cluster.endpoints()).await;
    let next = successors(&cluster, &sdk, &driver.hold(20, "ttl=5000").await).await;
    drop(driver);
    for next in next {
        next.await.expect("no panic");
    }
}
