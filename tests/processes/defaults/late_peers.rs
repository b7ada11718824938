//! A server without seeds has lost its disk, and starts before its former peers do.

use std::fs;

use raftlock_harness::cluster::eventually;

use crate::support::Processes;
use crate::support::cli::{finish, raftlock};

/// Grows a cluster from `n1`, stops all servers, and starts `n1` on an empty disk with `flags`.
async fn wiped_first_server(flags: &[&str]) -> Processes {
    let mut cluster = Processes::alone();
    cluster.servers[0].args.push("--node-name=n1".to_owned());
    cluster.spawn_all().await;
    cluster.add(0);
    cluster.add(0);
    for at in 0..3 {
        cluster.until_voter(at, "n3", 3).await;
    }
    // The status also shows the voters of a joint configuration, which has no quorum without `n1`.
    // A removal waits for the end of that configuration before it looks for the member.
    let removal = ["members", "remove", "nobody", "--endpoints", &cluster.servers[0].listen];
    finish(raftlock(removal)).complains(&["nobody"]);

    (0..3).for_each(|at| cluster.kill(at));
    fs::remove_dir_all(&cluster.servers[0].data).unwrap();
    cluster.servers[0].args.extend(flags.iter().map(ToString::to_string));
    cluster.spawn(0);
    cluster.ready().await;
    cluster
}

/// Waits until `n1` exits, and checks that it names the remedy.
async fn assert_stops(cluster: &mut Processes) {
    assert_eq!(eventually("n1 exits", async || cluster.ended(0)).await, Some(74));
    let log = cluster.log(0);
    assert!(log.contains("empty the data directories") && log.contains("set --seeds"), "{log}");
    cluster.kill(0);
}

/// Waits until `n2` has given up on the former `n1`, which it has then pinged many times.
async fn until_pinged(cluster: &Processes) {
    cluster.until_logged("member is dead").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_stops_when_they_call_and_does_not_restart_until_it_is_wiped() {
    let mut cluster = wiped_first_server(&[]).await;
    // A restart does not end the first minute.
    cluster.restart_with(0, None).await;
    cluster.spawn(1);
    assert_stops(&mut cluster).await;

    cluster.kill(1);
    let seeds = format!("--seeds={}", cluster.servers[1].peer);
    cluster.servers[0].args.push(seeds);
    cluster.spawn(0);
    assert_stops(&mut cluster).await;

    fs::remove_dir_all(&cluster.servers[0].data).unwrap();
    cluster.spawn_all().await;
    let ids = [cluster.status(0).await, cluster.status(1).await].map(|at| at.unwrap().cluster_id);
    assert_eq!(ids[0], ids[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_expect_declares_the_clusters_unrelated() {
    let mut cluster = wiped_first_server(&[]).await;
    cluster.spawn(1);
    assert_stops(&mut cluster).await;

    cluster.spawn_with(0, |serve| _ = serve.arg("--bootstrap-expect=1"));
    until_pinged(&cluster).await;
    eventually("n1 serves", async || cluster.status(0).await.filter(|at| at.ready)).await;

    // Without the flag, the calls are like those after the first minute.
    assert_eq!(cluster.terminate(0).await, Some(0));
    cluster.spawn(0);
    let health = async || {
        let health = finish(raftlock(["health", "--endpoints", &cluster.servers[0].listen]));
        health.stdout.contains("(n2) (split brain)").then_some(())
    };
    eventually("health reports the other cluster", health).await;
    assert_eq!(cluster.ended(0), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_admits_no_others_cannot_be_stopped_by_a_neighbor() {
    let mut cluster = wiped_first_server(&["--insecure"]).await;
    cluster.spawn(1);
    until_pinged(&cluster).await;

    let status = eventually("n1 responds", async || cluster.status(0).await).await;
    assert!(status.ready && status.other_cluster.is_empty(), "{status:?}");
}
