//! Queries, changes to a held lock, the maximum hold time, client settings and test support work
//! the same way in every client. The driver is the process that wraps the client under test.

use std::time::Duration;

use raftlock::{Client, Error};
use raftlock_testing::PATIENCE;
use raftlock_testing::wait::{eventually, soon};
use tokio::time::Instant;

use crate::conformance::driver::{Driver, sdk, start, waiters};
use crate::conformance::json::failures::are_renewed;
use crate::support::cli::dead_endpoint;
use crate::support::{Processes, tested_binary};

/// The remaining lease of a held lock, according to the cluster.
async fn lease(sdk: &Client, name: &str) -> Duration {
    sdk.get(name).await.expect("a response").holders.first().expect("a holder").remaining
}

/// Waits for the lock, and returns the time of the grant.
async fn acquired_at(sdk: &Client, name: &str) -> Instant {
    let _guard =
        soon("the next holder gets the lock", sdk.lock(name).acquire()).await.expect("granted");
    Instant::now()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn locks_are_listed_checked_and_revoked() {
    let (_cluster, mut driver, sdk) = start(1).await;
    // More locks than fit in one page of `ListLocks`.
    let names: Vec<_> = (0..1_100).map(|number| format!("job/{number:04}")).collect();
    let guards =
        futures_util::future::try_join_all(names.iter().map(|name| sdk.lock(name).acquire()));
    let (guards, _other) = (guards.await.expect("free"), sdk.lock("other").await.expect("free"));
    let expected: Vec<_> =
        guards.iter().map(|guard| format!("{}={}", guard.name(), guard.token())).collect();
    assert_eq!(driver.ask("1", "list job/", "locks").await, expected.join(","));
    driver.ask("2", "list nothing/", "locks -").await;

    let (token, foreign) = (guards[0].token(), guards[1].token());
    driver.ask("3", &format!("holds job/0000 {token}"), "holds true").await;
    driver.ask("4", &format!("holds job/0000 {foreign}"), "holds false").await;
    driver.ask("5", &format!("revoke job/0000 {foreign} wrong"), "revocation false").await;
    driver.ask("6", &format!("revoke job/0000 {token} stuck"), "revocation true").await;
    assert_eq!(soon("the holder is notified", guards[0].revoked()).await.reason, "stuck");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_prefix_watch_reports_a_release_that_it_missed() {
    let cluster = Processes::start(3, &[]).await;
    let (leader, sdk) = (cluster.leader().await, sdk(&cluster).await);
    let watched = (leader + 1) % 3;
    let endpoints = [watched, leader].map(|at| cluster.servers[at].listen.clone()).join(",");
    let mut driver = Driver::start(&endpoints).await;
    let a = sdk.lock("job/a").await.expect("free");
    driver.ask("w", "watchall job/", &format!("change job/a {}", a.token())).await;
    let (_other, b) =
        (sdk.lock("other").await.expect("free"), sdk.lock("job/b").await.expect("free"));
    driver.says("w", &format!("change job/b {}", b.token())).await;

    cluster.signal(watched, libc::SIGSTOP);
    a.release().await.expect("released");
    cluster.signal(watched, libc::SIGKILL);
    driver.says("w", "change job/a -").await;
    b.release().await.expect("released");
    driver.says("w", "change job/b -").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_lease_is_extended_and_its_remaining_time_is_known() {
    let (_cluster, mut driver, sdk) = start(1).await;
    for (name, options) in [("renewed", "ttl=10000"), ("manual", "ttl=10000 renew=0")] {
        driver.ask(name, &format!("lock {name} {options}"), "held").await;
        assert!((1..=10_000).contains(&driver.number(name, "remaining", "remaining").await));
        driver.ask(name, "extend 5", "error invalid").await;
        driver.ask(name, "extend 600000", "extended").await;
        let on_server = lease(&sdk, name).await.as_millis() as u64;
        let local = driver.number(name, "remaining", "remaining").await;
        assert!(500_000 < local && local < on_server, "{local} ms of {on_server} ms");
        driver.ask(name, "release", "released").await;
        assert!(sdk.get(name).await.expect("a response").is_free());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_lock_without_renewal_expires_and_is_never_reacquired() {
    let (_cluster, mut driver, sdk) = start(1).await;
    // The driver must report the loss before the next grant. The Rust and Python clients expire
    // this lease only 50 ms before the cluster does, which is too tight for a test. So `delay` sets
    // a lock delay: the cluster waits another 2 s before it grants the expired lock again.
    driver.ask("1", "lock job ttl=5000 renew=0 delay=2000", "held").await;
    let began = acquired_at(&sdk, "job").await;
    assert!(driver.says("1", "lost expired").await.1 < began);
    driver.ask("1", "remaining", "remaining 0").await;
    for command in ["extend 60000", "annotate step:2", "mark 60000"] {
        driver.ask("1", command, "error lost").await;
    }
    sdk.lock("job").wait(PATIENCE).await.expect("free").release().await.expect("released");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn metadata_is_replaced_and_work_is_marked_done() {
    let (_cluster, mut driver, sdk) = start(1).await;
    driver.ask("1", "lock job meta=file:a.csv", "held").await;
    for rows in ["500", "1000"] {
        driver.ask("1", &format!("annotate rows:{rows}"), "annotated").await;
        let metadata = sdk.get("job").await.expect("a response").holders.remove(0).metadata;
        assert_eq!(Vec::from_iter(metadata), [("rows".to_owned(), rows.to_owned())]);
    }
    driver.ask("1", &format!("annotate rows:{}", "9".repeat(5_000)), "error invalid").await;
    driver.ask("1", "check", "valid").await;
    driver.ask("1", "mark 600000", "marked").await;
    assert!(matches!(sdk.lock("job").await, Err(Error::Done(_))));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_lock_delay_follows_a_loss_but_not_a_release() {
    let (_cluster, mut driver, sdk) = start(1).await;
    driver.ask("0", "lock job delay=61000", "error invalid").await;
    driver.ask("1", "lock job ttl=10000 delay=60000", "held").await;
    assert!(driver.number("1", "remaining", "remaining").await <= 10_000);
    assert!(lease(&sdk, "job").await > Duration::from_secs(60));
    driver.ask("1", "release", "released").await;
    assert!(sdk.get("job").await.expect("a response").is_free());

    let asked = Instant::now();
    driver.ask("2", "lock job ttl=2000 delay=4000 renew=0", "held").await;
    driver.says("2", "lost expired").await;
    driver.ask("2", "release", "released").await;
    assert!(acquired_at(&sdk, "job").await - asked > Duration::from_secs(6));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn client_wide_defaults_apply() {
    let cluster = Processes::start(1, &[]).await;
    let defaults = [("DRIVER_TTL", "600000"), ("DRIVER_MAX_HOLD", "1000")];
    let (mut driver, sdk) =
        (Driver::configured(&cluster.endpoints(), &defaults).await, sdk(&cluster).await);
    driver.ask("own", "lock own ttl=60000 max=600000", "held").await;
    driver.ask("default", "lock default", "held").await;
    assert!(lease(&sdk, "default").await > Duration::from_secs(500));
    assert!(lease(&sdk, "own").await <= Duration::from_secs(60));
    driver.says("default", "lost max_hold").await;
    driver.ask("own", "check", "valid").await;

    let mut driver =
        Driver::configured(&dead_endpoint(), &[("DRIVER_CONNECT_TIMEOUT", "500")]).await;
    eventually("a call fails sooner than the default timeout of 5 s allows", async || {
        let began = Instant::now();
        driver.ask("1", "get job", "error unavailable").await;
        (began.elapsed() < Duration::from_secs(4)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn certificates_come_from_memory_or_from_the_system() {
    let directory = tempfile::tempdir().expect("a directory");
    let (acl, (token, hash)) =
        (directory.path().join("auth.toml"), raftlock_server::auth::new_token());
    let principals =
        format!("[client]\nlock = [\"a\"]\n[script]\ntokens = [\"{hash}\"]\nlock = [\"b\"]\n");
    std::fs::write(&acl, principals).expect("written");
    let cluster = Processes::start_with_tls(1, &[&format!("--auth={}", acl.display())]).await;
    let mut driver =
        Driver::with(&cluster.endpoints(), &[("DRIVER_TLS_PEM", &cluster.tls("client"))]).await;
    driver.ask("1", "lock a", "held").await;

    cluster.certify("other");
    for (ca, response) in [("other/client/ca.crt", "error"), ("client/ca.crt", "held")] {
        let ca = cluster.tls(ca).display().to_string();
        let variables = [
            ("DRIVER_TLS_SYSTEM", "1"),
            ("DRIVER_CONNECT_TIMEOUT", "3000"),
            ("SSL_CERT_FILE", &ca),
            ("NODE_EXTRA_CA_CERTS", &ca),
            ("RAFTLOCK_AUTH_TOKEN", &token),
        ];
        Driver::configured(&cluster.endpoints(), &variables)
            .await
            .ask("1", "lock b", response)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn work_that_ignores_its_maximum_hold_time_keeps_others_out_until_the_lease_expires() {
    let (_cluster, mut driver, sdk) = start(1).await;
    let other = driver.hold(1, "ttl=6000").await;
    let asked = Instant::now();
    // The maximum hold time exceeds the TTL, so the client must renew the lease to reach it.
    driver.ask("1", "lock job ttl=6000 max=7000", "held").await;
    let told = driver.says("1", "lost max_hold").await.1;
    assert!(told - asked >= Duration::from_millis(6_900));
    driver.ask("1", "check", "invalid").await;
    // The client renews about every 2 s until the maximum hold time of 7 s. So its last renewal
    // came later than 4 s, and the 6 s lease lasts until at least 10 s.
    assert!(acquired_at(&sdk, "job").await - asked > Duration::from_millis(9_900));
    are_renewed(&sdk, &other).await;
    driver.still_holds(&other).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_release_after_the_maximum_hold_time_frees_the_lock() {
    let (cluster, mut driver, sdk) = start(1).await;
    driver.ask("1", "lock job ttl=600000 max=300", "held").await;
    driver.says("1", "lost max_hold").await;
    driver.ask("1", "extend 900000", "error lost").await;
    let next = tokio::spawn(sdk.lock("job").acquire());
    waiters(&cluster, 1).await;
    driver.ask("1", "release", "released").await;
    drop(
        soon("the next holder does not wait for the TTL", next)
            .await
            .expect("no panic")
            .expect("granted"),
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn exceeding_the_maximum_hold_time_fails_a_job_and_deposes_an_elected_leader() {
    let cluster = Processes::start(1, &[]).await;
    let mut driver = Driver::configured(&cluster.endpoints(), &[("DRIVER_EVENTS", "print")]).await;
    driver.ask("1", "once report keep=600000 ttl=3000 max=500", "working").await;
    assert!(driver.eventually_says("event", "lost report").await.contains("max_hold"));
    driver.ask("1", "finish", "unsure").await;
    driver.ask("2", "lock report", "held").await;

    let first = driver.number("3", "lead scheduler ttl=3000 max=500", "working").await;
    driver.says("3", "lost max_hold").await;
    assert!(driver.token("3", "working").await > first);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn the_stub_grants_denies_and_loses_without_a_server() {
    let variables = [("DRIVER_STUB", "1"), ("DRIVER_EVENTS", "print")];
    let mut driver = Driver::configured(&dead_endpoint(), &variables).await;
    let first = driver.number("1", "lock job", "held").await;
    driver.ask("1", "check", "valid").await;
    driver.ask("s", "stub lose job", "stubbed").await;
    driver.says("1", "lost expired").await;
    driver.ask("1", "check", "invalid").await;
    driver.eventually_says("event", &format!("lost job {first}")).await;
    driver.ask("1", "release", "released").await;
    driver.ask("s", "stub deny job", "stubbed").await;
    driver.ask("2", "lock job wait=0", "busy").await;
    driver.ask("s", "stub grant job", "stubbed").await;
    assert!(driver.number("3", "once job keep=60000", "working").await > first);
    driver.ask("3", "finish", "ran").await;
    driver.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn the_fixture_starts_a_real_server() {
    let variables = [("DRIVER_FIXTURE", "1"), ("RAFTLOCK_PROGRAM", tested_binary())];
    let mut driver = Driver::configured(&dead_endpoint(), &variables).await;
    driver.ask("1", "lock job", "held").await;
    driver.ask("2", "lock job wait=0", "busy").await;
    driver.end().await;
}
