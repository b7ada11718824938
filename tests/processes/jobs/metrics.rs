//! The metrics that reveal a hung or failed job.

use std::process::Stdio;
use std::time::Duration;

use raftlock::{Client, Schedule};
use raftlock_harness::cluster::eventually;
use raftlock_harness::http::metric;

use crate::support::Processes;
use crate::support::cli::{Running, raftlock};

/// Starts a daily job, which succeeds when its stdin closes.
fn start_job(cluster: &Processes, name: &str) -> Running {
    let mut job =
        raftlock(["once", name, "--every=1d", "--endpoints", &cluster.endpoints(), "cat"]);
    job.stdin(Stdio::piped());
    Running::start(job)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_that_ends_with_a_done_mark_is_no_timeout() {
    let cluster = Processes::start(1, &[]).await;
    let mut hosts = [(); 3].map(|()| start_job(&cluster, "report"));
    eventually("two hosts wait", async || cluster.status(0).await.filter(|at| at.waiters == 2))
        .await;

    hosts.iter_mut().for_each(Running::close_stdin);
    for host in &mut hosts {
        assert_eq!(host.wait().code(), Some(0));
    }
    assert_eq!(metric(&cluster.http(0), "raftlock_waits_total{end=\"timeout\"}").await, 0);
    assert_eq!(metric(&cluster.http(0), "raftlock_waits_total{end=\"done\"}").await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_run_that_outlasts_its_period_overruns_and_only_one_without_a_mark_fails() {
    let mut cluster = Processes::start(1, &[]).await;
    let client = Client::connect([&cluster.servers[0].listen]).await.unwrap();
    let start = async |name: &str, period| {
        let run = client.lock(name).ttl(Duration::from_hours(1));
        run.scheduled(Schedule::every(period), Duration::ZERO).await.unwrap()
    };
    let (short, long) = (Duration::from_secs(2), Duration::from_hours(24));

    let _plain = client.lock("plain").ttl(long).await.unwrap();
    start("finished", short).await.finish(long).await.unwrap();
    let slow = start("slow", long).await;
    let hung = start("hung", short).await;

    // The gauge is rebuilt from the server's data.
    cluster.restart_with(0, None).await;
    let http = cluster.http(0);
    let overrunning = async || metric(&http, "raftlock_jobs_overrunning").await;
    eventually("one job overruns", async || (overrunning().await == 1).then_some(())).await;

    cluster.until_logged(&format!("its period name=\"hung\" token={}", hung.token())).await;

    slow.finish(long).await.unwrap();
    assert_eq!(overrunning().await, 1);
    assert_eq!(metric(&http, "raftlock_job_failures_total").await, 0);

    hung.release().await.unwrap();
    assert_eq!(overrunning().await, 0);
    assert_eq!(metric(&http, "raftlock_job_failures_total").await, 1);
    cluster.until_logged("without being marked done name=\"hung\"").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_names_every_job_of_several_that_fail_together() {
    let cluster = Processes::start(1, &[]).await;
    let client = Client::connect([&cluster.servers[0].listen]).await.unwrap();
    let names = Vec::from_iter((0..12).map(|number| format!("nightly-{number}")));

    let mut runs = Vec::new();
    for name in &names {
        let daily = Schedule::every(Duration::from_hours(24));
        runs.push(client.lock(name).scheduled(daily, Duration::ZERO).await.unwrap());
    }
    drop(runs);

    for name in &names {
        cluster.until_logged(&format!("without being marked done name=\"{name}\"")).await;
    }
}
