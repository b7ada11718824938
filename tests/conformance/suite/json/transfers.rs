//! Multi-lock calls on busy locks, in the clients that send one request per lock.

use std::time::Duration;

use raftlock::{Client, LockGuard};
use raftlock_harness::cluster::{eventually, soon};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::conformance::driver::start;

pub const WORK: Duration = Duration::from_millis(10);

async fn queue_has(sdk: &Client, name: &str, length: u32) {
    let has_length = async || (sdk.get(name).await.ok()?.queue_length == length).then_some(());
    eventually(&format!("{length} wait for {name}"), has_length).await;
}

/// Lets the driver, which waits for `a`, fail its first round on `b`. Returns both locks once the
/// driver waits for `a` again.
async fn spoil_round(sdk: &Client, a: LockGuard) -> (LockGuard, LockGuard) {
    let b = sdk.lock("b").await.expect("it is free");
    let again = tokio::spawn(sdk.lock("a").acquire());
    queue_has(sdk, "a", 2).await;
    a.release().await.expect("it was held");
    let a = soon("the round fails", again).await.expect("no panic").expect("granted");
    queue_has(sdk, "a", 1).await;
    (a, b)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_multi_lock_call_keeps_its_first_lock_while_it_passes_through_a_similar_queue() {
    let (_cluster, mut driver, sdk) = start(1).await;
    let a = sdk.lock("a").await.expect("it is free");
    driver.tell("transfer", "lock b,a ttl=60000");
    queue_has(&sdk, "a", 1).await;
    let (a, b) = spoil_round(&sdk, a).await;
    sleep(Duration::from_secs(4)).await;
    a.release().await.expect("it was held");
    queue_has(&sdk, "b", 1).await;
    sdk.lock("a").wait(Duration::from_secs(1)).await.expect_err("the driver keeps it for 6 s");
    drop(b);
    driver.says("transfer", "held").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_multi_lock_call_succeeds_beside_eight_busy_single_lock_users() {
    let (_cluster, mut driver, sdk) = start(1).await;
    let mut users = JoinSet::new();
    for name in ["a", "b"].repeat(4) {
        let sdk = sdk.clone();
        users.spawn(async move {
            while let Ok(_guard) = sdk.lock(name).await {
                sleep(WORK).await;
            }
        });
    }
    for id in (0..5).map(|number| number.to_string()) {
        driver.ask(&id, "lock b,a wait=30000", "held").await;
        driver.ask(&id, "release", "released").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_deadlock_with_reverse_nesting_or_an_atomic_request_resolves_itself() {
    let (_cluster, mut driver, sdk) = start(1).await;
    for (id, is_atomic) in [("nested", false), ("atomic", true)] {
        let a = sdk.lock("a").await.expect("it is free");
        driver.tell(id, "lock b,a");
        queue_has(&sdk, "a", 1).await;
        // In its second round, the driver keeps `a` while it waits for `b`.
        let (a, b) = spoil_round(&sdk, a).await;
        let b = (!is_atomic).then_some(b);
        let rival = tokio::spawn(
            sdk.lock_all(["a", "b"].into_iter().take(1 + usize::from(is_atomic))).acquire(),
        );
        queue_has(&sdk, "a", 2).await;
        a.release().await.expect("it was held");
        let rival = soon("the deadlock resolves", rival).await.expect("no panic").expect("granted");
        queue_has(&sdk, "b", 1).await;
        // The driver now waits for `b`, for as long as that takes, and leaves `a` alone.
        assert_eq!(sdk.get("a").await.expect("it serves").queue_length, 0);
        drop((rival, b));
        driver.says(id, "held").await;
        driver.ask(id, "release", "released").await;
    }
}
