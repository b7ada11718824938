//! Features take no longer than their commits justify. A client's round trip takes 10 ms here.

use std::time::Duration;

use raftlock_sim::world::scenario::{Cluster, Server, assert_elapsed, now, scenario};
use tokio::time::sleep;

fn batches(cluster: &Cluster, leader: Server) -> u64 {
    cluster.status(leader).counters.expect("the leader has counters").batches
}

#[test]
fn extend_takes_one_commit_and_does_not_linger() {
    scenario(async |cluster| {
        let [leader] = cluster.bootstrap().await;
        let client = cluster.client_of("ann", &[leader]);
        let guard = client.lock("k").ttl(Duration::from_secs(60)).await.expect("granted");

        // The TTL changes only the first time.
        for _ in 0..2 {
            let (began, before) = (now(), batches(cluster, leader));
            guard.extend(Duration::from_secs(90)).await.expect("extended");
            assert_elapsed(began, ..=10);
            assert_eq!(batches(cluster, leader), before + 1);
        }
    });
}

#[test]
fn background_renewals_share_commits_after_an_extend() {
    scenario(async |cluster| {
        let [leader] = cluster.bootstrap().await;
        let mut holders = Vec::new();
        for number in 0..40 {
            let client = cluster.client_of("ann", &[leader]);
            let name = format!("k{number}");
            let guard = client.lock(name).ttl(Duration::from_secs(1)).await.expect("granted");
            guard.extend(Duration::from_millis(1_200)).await.expect("extended");
            holders.push((client, guard));
        }

        // There are 100 renewals per second, and each batch collects them for 40 ms.
        let before = batches(cluster, leader);
        sleep(Duration::from_secs(1)).await;
        let committed = batches(cluster, leader) - before;
        assert!(committed <= 26, "{committed} commits");
    });
}
