//! The basic operations of every client (locks, jobs and elections) behave as they do in the
//! Rust SDK.

use std::time::Duration;

use crate::conformance::driver::{start, waiters};
use crate::support::cli::{finish, raftlock};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn try_locks_shared_locks_semaphores_and_reads_work() {
    let (_cluster, mut driver, sdk) = start(1).await;
    let name = r#"zahlung:"ä\🔒""#;
    let token = driver.ask("1", &format!("lock {name} meta=addr:here"), "held").await;
    let holder = sdk.get(name).await.expect("it serves").holders.remove(0);
    assert_eq!((holder.token.to_string(), &*holder.metadata["addr"]), (token.clone(), "here"));
    driver.ask("2", &format!("get {name}"), &format!("state 0 {token}")).await;
    driver.ask("3", &format!("lock {name} wait=0"), "busy").await;
    driver.ask("4", &format!("lock {name} wait=300"), "busy").await;
    driver.ask("1", "release", "released").await;
    driver.ask("5", &format!("get {name}"), "state 0 -").await;
    driver.ask("6", "watch book", "state 0 -").await;
    let steps = [
        ("book shared=1", "held"),
        ("book shared=1", "held"),
        ("book wait=0", "busy"),
        ("pool permits=2/3", "held"),
        ("pool permits=2/3 wait=0", "busy"),
        ("pool permits=1/3", "held"),
        ("short ttl=5", "error invalid"),
        ("twice,twice", "error invalid"),
    ];
    for (step, (lock, response)) in steps.into_iter().enumerate() {
        driver.ask(&format!("step-{step}"), &format!("lock {lock}"), response).await;
    }
    assert_ne!(driver.says("6", "state 0").await.0, "-");
    driver.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_canceled_waiter_leaves_the_queue() {
    let (cluster, mut driver, sdk) = start(1).await;
    let _busy = sdk.lock("busy").await.expect("free");
    driver.tell("1", "lock busy");
    waiters(&cluster, 1).await;
    driver.ask("1", "cancel", "cancelled").await;
    waiters(&cluster, 0).await;
    assert_eq!(cluster.expired_sessions(0).await, 0, "the waiter expired instead of leaving");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn several_free_locks_share_commits_and_the_highest_fencing_token() {
    let (cluster, mut driver, sdk) = start(1).await;
    let commits = async || {
        cluster.status(0).await.and_then(|status| status.counters).expect("it leads").batches
    };
    let names = Vec::from_iter((0..64).map(|number| format!("k{number}")));

    let before = commits().await;
    let token = driver.number("1", &format!("lock {}", names.join(",")), "held").await;
    let committed = commits().await - before;
    assert!(committed < 64, "{committed} commits");

    for name in &names {
        assert!(sdk.get(name).await.expect("it serves").holders[0].token.get() <= token);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_waiter_for_several_locks_holds_none_of_them() {
    let (cluster, mut driver, sdk) = start(1).await;
    let b = sdk.lock("b").await.expect("free");
    driver.tell("1", "lock a,b");
    waiters(&cluster, 1).await;
    // Rust and Python queue for both locks in one request. The other clients queue for one, and
    // leave the other free.
    let a = sdk.get("a").await.expect("it serves");
    let a = match a.queue_length {
        0 => Some(
            sdk.lock("a").wait(Duration::from_secs(20)).await.expect("it is not kept meanwhile"),
        ),
        _ => a.holder().map(|holder| panic!("{} holds a lock while it waits", holder.owner)),
    };
    let before = a.as_ref().unwrap_or(&b).token().get();
    drop((a, b));
    assert!(driver.token("1", "held").await > before);
    for name in ["a", "b"] {
        assert_eq!(sdk.get(name).await.expect("it serves").holders.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn work_runs_once_unless_it_fails() {
    let (cluster, mut driver, _) = start(1).await;
    driver.ask("0", "once report keep=1", "error invalid").await;
    driver.ask("1", "once report keep=600000", "working").await;
    driver.ask("1", "fail", "failed").await;
    driver.ask("2", "once report keep=600000", "working").await;
    driver.tell("3", "once report keep=600000");
    waiters(&cluster, 1).await;
    driver.ask("2", "finish", "ran").await;
    driver.says("3", "done").await;
    driver.ask("4", "lock report", "done").await;

    driver.ask("5", "once untold keep=600000 ttl=3000", "working").await;
    cluster.signal(0, libc::SIGSTOP);
    driver.ask("5", "finish", "unsure").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_leader_that_has_lost_its_lock_leads_again() {
    let (cluster, mut driver, sdk) = start(1).await;
    driver.tell("1", "lead scheduler ttl=3000");
    let first = driver.token("1", "working").await;
    finish(raftlock(["revoke", "scheduler", "--now", "--endpoints", &cluster.endpoints()]))
        .exits(0);
    driver.says("1", "lost").await;
    assert!(driver.token("1", "working").await > first);
    driver.ask("1", "finish", "ran").await;
    assert!(sdk.get("scheduler").await.expect("it serves").holders.is_empty());
}

/// Once the limit is lowered, the server rejects the client's wait as too long. The client must
/// read the new limit from the error's metadata, and continue with shorter waits.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn lowering_the_limits_breaks_neither_held_locks_nor_unbounded_waits() {
    let (cluster, mut driver, _) = start(1).await;
    let held = driver.hold(1, "ttl=5000").await;
    for limit in ["ttl_ms_max", "wait_ms_max"] {
        finish(raftlock(["limits", limit, "4000", "--endpoints", &cluster.endpoints()])).exits(0);
    }
    driver.tell("endless", "lock lock-0 ttl=4000");
    driver.ask("longer", "lock lock-0 ttl=4000 wait=6000", "busy").await;
    driver.still_holds(&held).await;
    driver.ask("lock-0", "release", "released").await;
    driver.says("endless", "held").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_skipped_job_releases_nothing() {
    let (cluster, mut driver, sdk) = start(1).await;
    let commands = async || {
        cluster.status(0).await.and_then(|status| status.counters).expect("it leads").commands
    };
    let report = sdk.lock("report").await.expect("free");
    report.finish(Duration::from_secs(600)).await.expect("it is held");

    let before = commands().await;
    for id in 0..20 {
        driver.ask(&id.to_string(), "once report keep=60000", "done").await;
    }
    // Rust and Python also open a session.
    let sent = commands().await - before;
    assert!(sent < 25, "{sent} commands for 20 skipped jobs");
}
