//! A client's event hook and log report what happens to each lock, and why. A hook that fails or
//! blocks must not affect any lock. The driver is the process that wraps the client under test.

use raftlock_testing::wait::eventually;

use crate::conformance::driver::{Driver, sdk, waiters};
use crate::conformance::json::failures::are_renewed;
use crate::support::Processes;
use crate::support::cli::{finish, raftlock};

async fn observed(endpoints: &str) -> Driver {
    Driver::configured(endpoints, &[("DRIVER_EVENTS", "print")]).await
}

/// Expects that the next event begins with these words, and returns the duration in milliseconds
/// that follows them.
async fn duration(driver: &mut Driver, words: &str) -> u128 {
    driver.says("event", words).await.0.parse().expect("milliseconds")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn the_hook_gets_wait_times_hold_times_and_skipped_jobs() {
    let cluster = Processes::start(1, &[]).await;
    let (mut driver, sdk) = (observed(&cluster.endpoints()).await, sdk(&cluster).await);
    let (began, busy) = (tokio::time::Instant::now(), sdk.lock("job").await.expect("free"));
    driver.tell("1", "lock job");
    waiters(&cluster, 1).await;
    // This second acquire serves as a timer: the first one waits at least 300 ms meanwhile.
    driver.ask("2", "lock job wait=300", "busy").await;
    driver.says("event", "failed job").await;
    busy.release().await.expect("released");
    let token = driver.token("1", "held").await;
    let waited = duration(&mut driver, &format!("acquired job {token}")).await;
    assert!((250..=began.elapsed().as_millis()).contains(&waited), "{waited} ms");

    driver.ask("3", "lock job wait=300", "busy").await;
    driver.says("event", "failed job").await;
    driver.ask("1", "release", "released").await;
    let held = duration(&mut driver, &format!("released job {token}")).await;
    assert!(250 <= held && held + waited <= began.elapsed().as_millis() + 2, "{held} ms");

    driver.ask("4", "once report keep=600000", "working").await;
    driver.ask("4", "finish", "ran").await;
    driver.ask("5", "once report keep=600000", "done").await;
    for event in ["acquired report", "released report", "skipped report"] {
        driver.says("event", event).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_loss_is_reported_once_and_logged_with_its_cause() {
    let cluster = Processes::start(1, &[]).await;
    let mut driver = observed(&cluster.endpoints()).await;
    for (cause, options) in [("revoked", ""), ("max_hold", "max=300"), ("expired", "renew=0")] {
        let name = format!("job-{cause}");
        let token = driver
            .number(cause, format!("lock {name} ttl=3000 {options}").trim_end(), "held")
            .await;
        if cause == "revoked" {
            finish(raftlock(["revoke", &name, "--endpoints", &cluster.endpoints()])).exits(0);
        }
        assert_eq!(driver.eventually_says(cause, "lost").await, cause);
        driver.ask(cause, "release", "released").await;
        // If the previous loss had been reported twice, the duplicate would appear here instead.
        driver.says("event", &format!("acquired {name} {token}")).await;
        let lost = driver.says("event", &format!("lost {name} {token}")).await.0;
        assert_eq!(lost.split(' ').nth(1), Some(cause), "{lost}");
        while !driver.says("log", "").await.0.contains(&name) {}
    }
    driver.ask("last", "lock last", "held").await;
    driver.says("event", "acquired last").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_loss_names_the_rejected_auth_token_without_revealing_it() {
    let directory = tempfile::tempdir().expect("a directory");
    let acl = directory.path().join("auth.toml");
    let admit = |hash: &str| {
        let new = directory.path().join("new");
        std::fs::write(
            &new,
            format!("[anonymous]\nobserve = true\n[app]\ntokens = [\"{hash}\"]\nlock = [\"*\"]\n"),
        )
        .and_then(|()| std::fs::rename(&new, &acl))
        .expect("written");
    };
    let (token, hash) = raftlock_server::auth::new_token();
    // The client reports the error of its last renewal as the cause of the loss. That renewal has a
    // short deadline, so it can time out before the server rejects the auth token. The test then
    // starts over.
    eventually("a loss names the auth token", async || {
        admit(&hash);
        let cluster = Processes::start(1, &[&format!("--auth={}", acl.display())]).await;
        let variables = [("DRIVER_EVENTS", "print"), ("RAFTLOCK_AUTH_TOKEN", &token)];
        let mut driver = Driver::configured(&cluster.endpoints(), &variables).await;
        driver.ask("1", "lock job ttl=4000", "held").await;
        admit(&raftlock_server::auth::new_token().1);
        driver.says("1", "lost expired").await;
        let why = driver.eventually_says("event", "lost job").await;
        assert!(why.contains(&cluster.endpoints()) && !why.contains(&token), "{why}");
        println!("{why}");
        why.contains("token").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_failover_names_the_server_that_failed() {
    let mut cluster = Processes::start(3, &[]).await;
    let leader = cluster.leader().await;
    let endpoints = [0, 1, 2].map(|after| cluster.servers[(leader + after) % 3].listen.clone());
    let mut driver = observed(&endpoints.join(",")).await;
    let held = driver.hold(1, "ttl=10000").await;
    driver.says("event", "acquired").await;
    cluster.kill(leader);
    driver.eventually_says("event", &format!("failover {}", endpoints[0])).await;
    are_renewed(&sdk(&cluster).await, &held).await;
    driver.still_holds(&held).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_hook_that_fails_or_blocks_delays_no_renewal_and_no_loss_signal() {
    let cluster = Processes::start(1, &[]).await;
    let sdk = sdk(&cluster).await;
    for hook in ["throw", "block"] {
        let mut driver = Driver::configured(&cluster.endpoints(), &[("DRIVER_EVENTS", hook)]).await;
        let held = driver.hold(2, "ttl=5000").await;
        driver.ask("1", &format!("lock {hook} max=300"), "held").await;
        driver.says("1", "lost max_hold").await;
        if hook == "throw" {
            driver.eventually_says("event", "lost throw").await;
        }
        are_renewed(&sdk, &held).await;
        driver.still_holds(&held).await;
        driver.end().await;
    }
}
