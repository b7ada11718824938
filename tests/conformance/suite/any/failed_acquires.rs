//! Each acquire call that fails emits exactly one `failed` event, and no other call emits one.
//! Events arrive in order, so each test ends with a failure: an unwanted event would precede it.

use tokio::time::Instant;

use crate::conformance::driver::{Driver, sdk, waiters};
use crate::support::Processes;

const EVENTS: (&str, &str) = ("DRIVER_EVENTS", "print");

/// Starts a server whose anonymous principal has these lines in the ACL file.
async fn restricted(directory: &tempfile::TempDir, permissions: &str) -> Processes {
    let acl = directory.path().join("auth.toml");
    std::fs::write(&acl, format!("[anonymous]\nobserve = true\n{permissions}\n")).expect("written");
    Processes::start(1, &[&format!("--auth={}", acl.display())]).await
}

/// Expects that the next `failed` event has these lock names and this kind. Returns its wait time
/// in milliseconds.
async fn next_failure(driver: &mut Driver, names: &str, kind: &str) -> u128 {
    let event = driver.eventually_says("event", "failed").await;
    let words: Vec<&str> = event.split(' ').collect();
    assert_eq!(words.len(), 3, "{event}");
    assert_eq!((words[0], words[2]), (names, kind), "{event}");
    words[1].parse().expect("milliseconds")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_denial_a_timeout_and_a_missing_permission_each_emit_one_event() {
    let directory = tempfile::tempdir().expect("a directory");
    let cluster = restricted(&directory, "lock = [\"job-*\"]").await;
    let mut driver = Driver::configured(&cluster.endpoints(), &[EVENTS]).await;
    driver.ask("holder", "lock job-held", "held").await;

    driver.ask("1", "lock job-held wait=0", "busy").await;
    next_failure(&mut driver, "job-held", "busy").await;

    let began = Instant::now();
    driver.ask("2", "lock job-held wait=300", "busy").await;
    let waited = next_failure(&mut driver, "job-held", "timeout").await;
    assert!((250..=began.elapsed().as_millis() + 2).contains(&waited), "{waited} ms");

    driver.ask("3", "lock job-free,job-held wait=300", "busy").await;
    next_failure(&mut driver, "job-free,job-held", "timeout").await;

    for name in ["foreign", "last"] {
        driver.ask(name, &format!("lock {name}"), "error denied").await;
        next_failure(&mut driver, name, "permission_denied").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn an_outage_emits_one_event_however_often_the_call_retries() {
    let mut server = Processes::start(1, &[]).await;
    server.kill(0);
    let variables = [EVENTS, ("DRIVER_CONNECT_TIMEOUT", "500")];
    let mut driver = Driver::configured(&server.endpoints(), &variables).await;

    for name in ["job", "last"] {
        driver.ask(name, &format!("lock {name} wait=0"), "error unavailable").await;
        next_failure(&mut driver, name, "unavailable").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_grant_a_skip_failed_work_and_a_canceled_wait_emit_no_event() {
    let cluster = Processes::start(1, &[]).await;
    let mut driver = Driver::configured(&cluster.endpoints(), &[EVENTS]).await;
    let sdk = sdk(&cluster).await;

    driver.ask("fails", "once report keep=600000", "working").await;
    driver.ask("fails", "fail", "failed").await;
    driver.ask("runs", "once report keep=600000", "working").await;
    driver.ask("runs", "finish", "ran").await;
    driver.ask("skipped", "once report keep=600000", "done").await;

    let _holder = sdk.lock("busy").await.expect("free");
    driver.tell("canceled", "lock busy");
    waiters(&cluster, 1).await;
    driver.ask("canceled", "cancel", "cancelled").await;
    waiters(&cluster, 0).await;

    driver.ask("last", "lock report", "done").await;
    next_failure(&mut driver, "report", "done").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_candidate_emits_an_event_only_when_it_gives_up() {
    let directory = tempfile::tempdir().expect("a directory");
    let cluster = restricted(&directory, "lock = [\"job-*\"]\nlocks = 1").await;
    let mut driver = Driver::configured(&cluster.endpoints(), &[EVENTS]).await;
    driver.ask("other", "lock job-other", "held").await;

    // Both candidates retry while the quota is full.
    driver.tell("endless", "lead job-endless");
    driver.ask("limited", "lead job-limited wait=1500", "error limit").await;
    next_failure(&mut driver, "job-limited", "limit_reached").await;

    driver.ask("other", "release", "released").await;
    driver.says("endless", "working").await;
    driver.ask("endless", "finish", "ran").await;

    driver.ask("last", "lead last", "error denied").await;
    next_failure(&mut driver, "last", "permission_denied").await;
}
