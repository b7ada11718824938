//! A client that has moved to the leader pauses little longer when that leader fails.

use std::time::Duration;

use raftlock::Client;
use raftlock_testing::wait::at_most;
use tokio::time::{Instant, sleep};

use crate::conformance::driver::{Driver, waiters};
use crate::conformance::json::direct::leader::{FIRST_MOVE, endpoints, moves, roles, round};
use crate::conformance::json::failures::are_renewed;
use crate::support::Processes;

/// Acquires and releases a lock until `end`, and returns the longest time between two grants.
async fn longest_pause(driver: &mut Driver, name: &str, end: Instant) -> Duration {
    let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
    while last < end {
        let id = format!("{name}-{:?}", end - last);
        driver.ask(&id, &format!("lock {name}"), "held").await;
        longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
        driver.ask(&id, "release", "released").await;
        // Keeps the second client from making 100 grants before the failure.
        sleep(Duration::from_millis(10)).await;
    }
    longest
}

/// Compares a client that has moved to the leader with one that is still on a follower, during
/// the same failure. `BASELINE_DRIVER` can name a released client for the second role.
async fn pauses_little_longer_than_through_a_follower(signal: i32) {
    let baseline =
        std::env::var("BASELINE_DRIVER").or_else(|_| std::env::var("DRIVER")).expect("set");
    let mut longest = [Duration::ZERO; 2];
    for _ in 0..5 {
        let cluster = Processes::start(3, &[]).await;
        let [leader, first, second] = roles(&cluster).await;
        let sdk = Client::connect(endpoints(&cluster, &[first, second])).await.expect("it serves");
        let mut moved = Driver::start(&endpoints(&cluster, &[first, second, leader])).await;
        let mut stayed =
            Driver::run(&baseline, &endpoints(&cluster, &[first, second, leader]), &[]).await;
        let held = moved.hold(3, "ttl=10000").await;
        round(&mut stayed).await;
        moves(&mut moved, &cluster, leader, FIRST_MOVE).await;
        let busy = sdk.lock("busy").await.expect("free");
        moved.tell("first", "lock busy");
        waiters(&cluster, 1).await;
        let later = tokio::spawn(sdk.lock("busy").acquire());
        waiters(&cluster, 2).await;

        let end = Instant::now() + Duration::from_secs(4);
        let failure = async {
            sleep(Duration::from_millis(500)).await;
            cluster.signal(leader, signal);
        };
        let (on_leader, on_follower, ()) = tokio::join!(
            longest_pause(&mut moved, "a", end),
            longest_pause(&mut stayed, "b", end),
            failure
        );
        println!("paused for {on_leader:?} on the leader, and {on_follower:?} on a follower");
        longest = [longest[0].max(on_leader), longest[1].max(on_follower)];

        are_renewed(&sdk, &held).await;
        busy.release().await.expect("released");
        moved.says("first", "held").await;
        assert!(!later.is_finished(), "the waiter lost its queue position");
        moved.still_holds(&held).await;
    }
    at_most("the longest pause on the leader", longest[0], longest[1] + Duration::from_millis(300));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_move_hardly_lengthens_the_pause_after_a_killed_leader() {
    pauses_little_longer_than_through_a_follower(libc::SIGKILL).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_move_hardly_lengthens_the_pause_after_a_frozen_leader() {
    pauses_little_longer_than_through_a_follower(libc::SIGSTOP).await;
}
