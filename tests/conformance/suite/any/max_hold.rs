//! A maximum hold time costs no extra command, and a lock that exceeds it expires like that of a
//! holder that has died.

use std::time::Duration;

use raftlock_testing::wait::{eventually, soon};
use tokio::time::Instant;

use crate::conformance::driver::{Driver, sdk, start};
use crate::support::Processes;
use crate::support::cli::{finish, raftlock};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_pair_with_a_maximum_hold_time_costs_two_commands_once_warm() {
    let (cluster, mut driver, _) = start(1).await;
    let commands = async || {
        let counters = eventually("a status", async || cluster.status(0).await?.counters);
        counters.await.commands
    };

    // A stall of the machine can make a warm client cold again, so this takes the cheapest run.
    let mut costs = Vec::new();
    for run in 0..5 {
        let before = commands().await;
        for pair in 0..10 {
            let id = format!("{run}-{pair}");
            driver.ask(&id, "lock job ttl=600000 max=600000", "held").await;
            driver.ask(&id, "release", "released").await;
        }
        costs.push(commands().await - before);
    }
    assert_eq!(costs.iter().min(), Some(&20), "{costs:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_hung_lock_expires_after_an_earlier_one_was_released_and_the_history_shows_both() {
    let cluster = Processes::start(1, &["--history=1MiB"]).await;
    let (mut driver, sdk) = (Driver::start(&cluster.endpoints()).await, sdk(&cluster).await);
    let options = "ttl=6000 delay=1000 max=1000";
    driver.ask("1", &format!("lock job {options}"), "held").await;
    driver.ask("1", "release", "released").await;

    driver.ask("2", &format!("lock job {options}"), "held").await;
    let told = driver.says("2", "lost max_hold").await.1;
    // The lease in cluster time is at most one TTL plus the lock delay, and nothing renews it.
    let lease = sdk.get("job").await.expect("a response").holder().map(|holder| holder.remaining);
    assert!(lease.is_some_and(|lease| lease <= Duration::from_secs(7)), "{lease:?}");
    let _next = soon("the lock expires", sdk.lock("job").acquire()).await.expect("granted");
    assert!(Instant::now() - told > Duration::from_secs(1), "the lock delay was skipped");

    let history = raftlock(["history", "job", "--json", "--endpoints", &cluster.endpoints()]);
    let history = finish(history).exits(0).json();
    let ends = [0, 1].map(|hold| history["holds"][hold]["end"].as_str());
    assert_eq!(ends, [Some("RELEASED"), Some("EXPIRED")], "{history}");
}
