//! Clients keep their locks and their queue positions when servers fail. The driver is the process
//! that wraps the client under test.

use std::time::Duration;

use raftlock::Client;
use raftlock_testing::wait::{at_most, eventually, soon};
use tokio::time::{Instant, sleep, sleep_until};

use super::driver::{Driver, sdk, start, waiters};
use crate::support::{Processes, cpu_seconds};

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
async fn a_ttl_of_30_seconds_survives_an_outage_of_16_seconds() {
    let (cluster, mut driver, sdk) = start(1).await;
    let asked = Instant::now();
    let held = driver.hold(3, "ttl=30000").await;
    // The outage begins at the worst moment: shortly before the first renewal, when the remaining
    // lease is shortest.
    let outage = asked + Duration::from_secs(9);
    sleep_until(outage).await;
    cluster.signal(0, libc::SIGSTOP);
    sleep_until(outage + Duration::from_secs(16)).await;
    cluster.signal(0, libc::SIGCONT);
    // Without a renewal, the locks would be lost by now.
    sleep_until(asked + Duration::from_secs(31)).await;
    driver.still_holds(&held).await;
    are_renewed(&sdk, &held).await;
    driver.end().await;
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

/// A performance test, which is here because it needs a driver. Run it alone: an unoptimized server
/// needs most of a core to renew this many locks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn ten_thousand_locks_take_less_than_a_fifth_of_a_core() {
    const TTL: Duration = Duration::from_secs(30);
    let (cluster, mut driver, _) = start(1).await;
    let held = driver.hold(10_000, "ttl=30000").await;
    // Warm up: JIT compilers are still busy during the first rounds of renewals.
    sleep(TTL).await;
    let cpu_times =
        || [driver.pid(), cluster.pid(0)].map(|pid| Duration::from_secs_f64(cpu_seconds(pid)));
    let (began, before) = (Instant::now(), cpu_times());
    sleep(TTL).await;
    let (took, after) = (began.elapsed(), cpu_times());
    let (used, server) = (after[0] - before[0], after[1] - before[1]);
    let percent = |time: Duration| 100.0 * time.div_duration_f64(took);
    println!(
        "10,000 locks: {:.1} % of a core, and {:.1} % in the server",
        percent(used),
        percent(server)
    );
    driver.still_holds(&held).await;
    assert_eq!(eventually("it responds", async || cluster.status(0).await).await.locks, 10_000);
    // On a slow machine, a client needs more than a fifth of a core even without a regression. The
    // server is slower there too, so the test also accepts up to two thirds of the server's
    // CPU time.
    at_most("CPU time of the client", used, (took / 5).max(server * 2 / 3));
}
