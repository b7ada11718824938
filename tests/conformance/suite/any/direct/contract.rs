//! The contract in `docs/guides/clients.md`: what happens to a lock, its done mark and its caller
//! when work is canceled, the lock is lost, the client is closed, or the process exits.

use std::time::Duration;

use raftlock::{Client, Holder};
use raftlock_harness::cluster::{eventually, soon};
use tokio::time::Instant;

use crate::conformance::driver::{Driver, start};
use crate::support::cli::{finish, raftlock};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Return,
    Fail,
    Cancel,
    Revoke,
    Close,
    Exit,
}

/// The state of a lock after the driver has exited.
#[derive(Clone, Copy, Debug, PartialEq)]
enum After {
    Free,
    Held,
    Marked,
}

use After::{Free, Held, Marked};
use Event::{Cancel, Close, Exit, Fail, Return, Revoke};

/// The event, how the lock is held, what the caller gets, and what becomes of the lock.
const CONTRACT: &[(Event, &str, &str, After)] = &[
    (Return, "block delay=60000", "ran", Free),
    (Return, "once delay=60000", "ran", Marked),
    (Fail, "block delay=60000", "failed", Free),
    (Fail, "once delay=60000", "failed", Free),
    (Cancel, "block", "cancelled", Free),
    (Cancel, "once", "cancelled", Free),
    (Cancel, "block delay=60000", "cancelled", Held),
    (Cancel, "once delay=60000", "cancelled", Held),
    (Cancel, "every delay=60000", "cancelled", Held),
    (Cancel, "lead delay=60000", "cancelled", Free),
    // In Rust and Python, this lock shares its session with the canceled ones.
    (Cancel, "lock delay=60000", "", Free),
    (Revoke, "lock", "lost revoked", Free),
    (Revoke, "block", "unsure", Free),
    (Revoke, "once", "unsure", Free),
    (Revoke, "every", "unsure", Free),
    (Revoke, "lead", "lost revoked", Free),
    (Revoke, "block delay=60000", "unsure", Held),
    (Close, "lock", "", Free),
    (Close, "lock delay=60000", "", Free),
    (Close, "block", "cancelled", Free),
    (Close, "once", "cancelled", Free),
    // The work returns normally, although it has not finished.
    (Close, "once quiet=1", "", Free),
    (Close, "every quiet=1", "", Free),
    (Close, "block delay=60000", "cancelled", Held),
    (Close, "once delay=60000", "cancelled", Held),
    (Close, "lead delay=60000", "", Free),
    (Close, "block stubborn=1", "ran", Free),
    (Close, "once stubborn=1", "ran", Marked),
    (Close, "every stubborn=1", "ran", Marked),
    (Exit, "block stubborn=1", "", Held),
    (Exit, "once stubborn=1", "", Held),
    (Exit, "lead stubborn=1", "", Held),
];

/// Holds a lock in each of the ways that the contract lists for `events`, in one driver. A row is
/// its own lock name and command ID.
async fn check(events: &[Event], ttl_ms: u32) {
    let (_cluster, mut driver, sdk) = start(1).await;
    let rows = CONTRACT.iter().filter(|(event, ..)| events.contains(event));
    let rows: Vec<_> =
        rows.map(|row| (format!("{:?}:{}", row.0, row.1.replace(' ', ":")), *row)).collect();
    for (name, (_, how, ..)) in &rows {
        let (command, options) = how.split_once(' ').unwrap_or((how, ""));
        let (job, word) = match command {
            "lock" => ("", "held"),
            "once" => ("keep=3600000", "working"),
            "every" => ("period=3600000", "working"),
            _ => ("", "working"),
        };
        let line = format!("{command} {name} ttl={ttl_ms} {job} {options}");
        driver.ask(name, &Vec::from_iter(line.split_whitespace()).join(" "), word).await;
    }
    for (name, (event, how, ..)) in &rows {
        match event {
            Return => driver.tell(name, "finish"),
            Fail => driver.tell(name, "fail"),
            Cancel if !how.starts_with("lock") => driver.tell(name, "cancel"),
            Revoke => {
                let token = holder(&sdk, name).await.expect("held").token;
                sdk.revoke(name, token, "test").await.expect("it serves");
            }
            Cancel | Close | Exit => {}
        }
    }
    if events.contains(&Close) {
        driver.ask("client", "client close", "closed").await;
        for (name, _) in rows.iter().filter(|(_, row)| row.1.starts_with("lock")) {
            driver.ask(name, "check", "invalid").await;
            assert!(holder(&sdk, name).await.is_some(), "{name} was freed under its holder");
            driver.ask(name, "release", "released").await;
            assert!(holder(&sdk, name).await.is_none(), "{name} was not released");
        }
        for (name, _) in rows.iter().filter(|(name, _)| name.contains("stubborn")) {
            is_renewed(&sdk, name).await;
        }
        for (name, _) in rows.iter().filter(|(name, _)| name.contains("stubborn")) {
            driver.tell(name, "finish");
        }
    }
    for (name, (_, _, says, _)) in rows.iter().filter(|(_, row)| !row.2.is_empty()) {
        match says.starts_with("lost") {
            true => drop(driver.eventually_says(name, says).await),
            false => drop(driver.says(name, says).await),
        }
    }
    end(driver, events.contains(&Exit)).await;
    for (name, (.., after)) in rows.iter().filter(|(_, row)| row.3 != Free) {
        assert_eq!(
            holder(&sdk, name).await.map(|holder| holder.done),
            Some(*after == Marked),
            "{name}"
        );
    }
    for (name, _) in rows.iter().filter(|(_, row)| row.3 == Free) {
        if events.contains(&Revoke) {
            eventually(name, async || holder(&sdk, name).await.is_none().then_some(())).await;
        }
        assert!(holder(&sdk, name).await.is_none(), "{name} was not released");
    }
}

async fn end(mut driver: Driver, is_abrupt: bool) {
    if is_abrupt {
        driver.tell("client", "client exit");
        driver.exits().await;
    } else {
        driver.end().await;
    }
}

async fn holder(sdk: &Client, name: &str) -> Option<Holder> {
    sdk.get(name).await.expect("it serves").holders.pop()
}

async fn is_renewed(sdk: &Client, name: &str) {
    let mut before = Duration::MAX;
    let grows = async || {
        let holder =
            holder(sdk, name).await.unwrap_or_else(|| panic!("{name} is free under running work"));
        (std::mem::replace(&mut before, holder.remaining) < holder.remaining).then_some(())
    };
    eventually(&format!("{name} is renewed"), grows).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn only_canceled_work_keeps_its_lock_for_the_lock_delay() {
    check(&[Return, Fail, Cancel], 600_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn lost_work_is_reported_and_sets_no_done_mark() {
    check(&[Revoke], 6_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn closing_the_client_frees_no_lock_under_running_work() {
    check(&[Close], 15_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn exiting_frees_no_lock_under_running_work() {
    check(&[Exit], 600_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn the_lock_of_canceled_work_is_free_after_the_lock_delay() {
    let (cluster, mut driver, sdk) = start(1).await;
    driver.ask("job", "block charge,receipt ttl=600000 delay=2000", "working").await;
    // Outdates a unary client's lease version, as a renewal in flight does. A session's lock
    // rejects this call.
    let owner = holder(&sdk, "receipt").await.expect("held").owner;
    finish(raftlock([
        "renew",
        "receipt",
        "--id",
        &owner,
        "--ttl=10m",
        "--endpoints",
        &cluster.endpoints(),
    ]));
    let canceled = Instant::now();
    driver.ask("job", "cancel", "cancelled").await;
    let _next = soon("the lock is free", sdk.lock("charge").acquire()).await.expect("granted");
    assert!(canceled.elapsed() >= Duration::from_secs(2), "{:?}", canceled.elapsed());
    drop(soon("the other lock is free", sdk.lock("receipt").acquire()).await.expect("granted"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn extending_a_lock_does_not_lengthen_a_later_one() {
    let (_cluster, mut driver, sdk) = start(1).await;
    driver.ask("first", "lock first ttl=20000", "held").await;
    driver.ask("first", "extend 3600000", "extended").await;
    driver.ask("later", "lock later ttl=20000", "held").await;
    assert!(holder(&sdk, "later").await.expect("held").remaining <= Duration::from_secs(20));
    assert!(holder(&sdk, "first").await.expect("held").remaining > Duration::from_secs(3_000));
}

/// The release gets no response, and the lease expires before the client stops trying.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn work_that_finishes_late_in_an_outage_is_not_reported_as_lost() {
    let (cluster, mut driver, _) = start(1).await;
    driver.ask("job", "block charge ttl=4900", "working").await;
    cluster.signal(0, libc::SIGSTOP);
    driver.ask("job", "finish", "ran").await;
}
