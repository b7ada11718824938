//! Periodic jobs run once in each period, and election candidates keep campaigning while their
//! quota is full or their server is down.

use std::time::Duration;

use tokio::time::sleep_until;

use crate::conformance::driver::{Driver, start, waiters};
use crate::support::Processes;
use crate::support::cli::{finish, raftlock};

/// The standard example of the Java library ShedLock, with a minute scaled down to 300 ms: a
/// 3-minute job is scheduled every 15 minutes, and its runs must start at least 14 minutes apart.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_periodic_job_runs_once_in_each_period() {
    const PERIOD: Duration = Duration::from_millis(4500);
    const JOB: Duration = Duration::from_millis(900);
    let (cluster, mut a, _) = start(1).await;
    let mut b = Driver::start(&cluster.endpoints()).await;
    for host in [&mut a, &mut b] {
        host.ask("connect", "get report", "state").await;
    }
    for round in 0..3 {
        let id = round.to_string();
        for host in [&mut a, &mut b] {
            host.tell(&id, "every report period=4500 gap=4200");
        }
        let (a_runs, started) = tokio::select! {
            (_, at) = a.says(&id, "working") => (true, at),
            (_, at) = b.says(&id, "working") => (false, at),
        };
        let (runner, standby) = if a_runs { (&mut a, &mut b) } else { (&mut b, &mut a) };
        waiters(&cluster, 1).await;
        sleep_until(started + JOB).await;
        runner.ask(&id, "finish", "ran").await;
        standby.says(&id, "done").await;
        // Measure from the job's actual start, so that a slow machine cannot shorten the period.
        sleep_until(started + PERIOD).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_periodic_job_runs_as_soon_as_its_period_is_shortened() {
    let (_cluster, mut driver, _) = start(1).await;
    for invalid in ["period=999", "period=5000 gap=5000"] {
        driver.ask("0", &format!("every report {invalid}"), "error invalid").await;
    }
    driver.tell("1", "every report period=3600000");
    let (_, started) = driver.says("1", "working").await;
    driver.ask("1", "finish", "ran").await;
    sleep_until(started + Duration::from_secs(1)).await;
    let since_ms: u64 =
        driver.ask("2", "every report period=3600000", "done").await.parse().expect("ms");
    assert!((900..600_000).contains(&since_ms), "{since_ms}");
    driver.ask("3", "every report period=1000", "working").await;
    driver.ask("3", "finish", "ran").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_candidate_keeps_campaigning_while_its_quota_is_full() {
    let dir = tempfile::tempdir().expect("a directory");
    let acl = dir.path().join("auth.toml");
    std::fs::write(&acl, "[anonymous]\nlock = [\"*\"]\nobserve = true\nlocks = 1\n")
        .expect("written");
    let cluster = Processes::start(1, &[&format!("--auth={}", acl.display())]).await;
    let mut driver = Driver::start(&cluster.endpoints()).await;
    driver.ask("other", "lock other", "held").await;
    driver.ask("plain", "lock scheduler", "error limit").await;
    driver.tell("endless", "lead scheduler");
    driver.ask("limited", "lead scheduler wait=1500", "error limit").await;
    driver.ask("other", "release", "released").await;
    driver.says("endless", "working").await;
    driver.ask("endless", "finish", "ran").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn at_the_done_mark_limit_a_job_fails_before_it_starts() {
    let (cluster, mut driver, sdk) = start(1).await;
    finish(raftlock(["limits", "sessions_max", "20", "--endpoints", &cluster.endpoints()]))
        .exits(0);
    driver.tell("first", "every report period=3600000");
    let (_, started) = driver.says("first", "working").await;
    driver.ask("first", "finish", "ran").await;
    for number in 1..10 {
        let guard = sdk.lock(format!("paid:{number}")).await.expect("free");
        guard.finish(Duration::from_secs(3600)).await.expect("below the limit");
    }
    driver.ask("new", "once paid:10 keep=3600000", "error limit").await;
    driver.ask("periodic", "every other period=3600000", "error limit").await;
    driver.ask("old", "once paid:1 keep=3600000", "done").await;
    driver.ask("plain", "lock plain", "held").await;
    // A run that replaces its own mark needs no room.
    sleep_until(started + Duration::from_secs(1)).await;
    driver.ask("again", "every report period=1000", "working").await;
    driver.ask("again", "finish", "ran").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn frequent_triggers_run_a_job_only_after_five_sixths_of_its_period() {
    const HOUR_MS: u64 = 3_600_000;
    let daily =
        |hours_ago| format!("every report period={} age={}", 24 * HOUR_MS, hours_ago * HOUR_MS);
    let (cluster, mut first, _) = start(1).await;
    let mut second = Driver::start(&cluster.endpoints()).await;

    first.ask("run", &daily(21), "working").await;
    first.ask("run", "finish", "ran").await;
    for hours_ago in (2..=20).rev() {
        for scheduler in [&mut first, &mut second] {
            scheduler.ask(&hours_ago.to_string(), &daily(hours_ago), "done").await;
        }
    }

    first.ask("next", &daily(0), "working").await;
    first.ask("next", "finish", "ran").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn an_overdue_run_is_made_up_once_and_does_not_delay_the_next() {
    let (cluster, mut a, sdk) = start(1).await;
    let mut b = Driver::start(&cluster.endpoints()).await;
    let overdue = "every report period=3600000 age=3500000";

    a.ask("1", overdue, "working").await;
    a.ask("1", "finish", "ran").await;
    let mark = sdk.get("report").await.expect("it serves").holders.remove(0);
    assert!(mark.remaining > Duration::from_secs(2_900), "{mark:?}");
    b.ask("2", overdue, "done").await;

    b.ask("3", "every report period=3600000", "working").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_candidate_that_starts_before_its_server_leads() {
    let mut server = Processes::start(1, &[]).await;
    server.kill(0);
    let mut driver =
        Driver::configured(&server.endpoints(), &[("DRIVER_CONNECT_TIMEOUT", "500")]).await;

    driver.tell("candidate", "lead scheduler");
    // Each of these calls takes a connect timeout.
    for id in ["1", "2"] {
        driver.ask(id, "get scheduler", "error unavailable").await;
    }
    server.spawn(0);
    driver.says("candidate", "working").await;
}
