//! The metrics that reveal a hung or failed job.

use std::process::Stdio;

use raftlock_harness::cluster::eventually;
use raftlock_harness::http::metric;

use crate::cli_support::{Running, raftlock};
use crate::support::Processes;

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
