//! Which servers vote, and which may join or bootstrap a cluster.

use raftlock_harness::cluster::eventually;

use crate::cli_support::{Done, finish, raftlock};
use crate::support::Processes;

fn run(cluster: &Processes, line: &str) -> Done {
    finish(raftlock(line.split(' ').chain(["--endpoints", &cluster.endpoints()])))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_servers_tolerate_two_failures() {
    let mut cluster = Processes::start(5, &[]).await;
    let leader = cluster.leader().await;
    let status = eventually("a status", async || cluster.status(leader).await).await;
    assert_eq!(status.voters_wanted, 5);

    cluster.kill(leader);
    cluster.kill(cluster.leader().await);
    cluster.leader().await;
    run(&cluster, "lock job").exits(0);
}
