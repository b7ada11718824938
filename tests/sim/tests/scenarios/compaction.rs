//! Followers that need a snapshot, but cannot receive one, must not keep the other servers from
//! purging their logs. Nor may compaction keep a slow follower from receiving a snapshot.

use std::time::Duration;

use raftlock_sim::world::scenario::{Cluster, Server, scenario};
use tokio::time::sleep;

/// Makes snapshots due for `seconds`, and checks that each server purges its log every 10 s.
async fn assert_purging(cluster: &Cluster, servers: &[Server], seconds: u32) {
    let client = cluster.client_of("writer", servers);
    for _ in 0..seconds / 10 {
        let before =
            Vec::from_iter(servers.iter().map(|server| cluster.status(server).purged_index));
        for _ in 0..10 {
            drop(client.lock("k").metadata("note", "x".repeat(4_000)).await.expect("granted"));
            sleep(Duration::from_secs(1)).await;
        }
        for (server, before) in servers.iter().zip(before) {
            assert!(
                cluster.status(server).purged_index > before,
                "{server} has purged nothing for 10 s"
            );
        }
    }
}

async fn assert_catches_up(cluster: &Cluster, follower: Server, leader: Server) {
    let applied = cluster.status(leader).applied_index;
    assert_purging(cluster, &[leader], 10).await;
    cluster
        .until("the follower has caught up", || cluster.status(follower).applied_index > applied)
        .await;
}

#[test]
fn followers_with_hung_disks_do_not_stop_compaction() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| {
            (settings.config.snapshot_log_bytes, settings.config.voters) = (1, 5)
        });
        let [healthy @ .., first, second] = cluster.bootstrap::<5>().await;
        let first_disk = cluster.stall_disk(first);
        assert_purging(cluster, &healthy, 10).await;
        let second_disk = cluster.stall_disk(second);
        assert_purging(cluster, &healthy, 50).await;
        for (follower, disk) in [(first, first_disk), (second, second_disk)] {
            disk.open();
            assert_catches_up(cluster, follower, healthy[0]).await;
        }
    });
}

#[test]
fn a_silent_or_dead_follower_does_not_stop_compaction() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.snapshot_log_bytes = 1);
        let [healthy @ .., failed] = cluster.bootstrap::<3>().await;
        cluster.isolate(failed);
        assert_purging(cluster, &healthy, 30).await;
        cluster.kill(failed).await;
        cluster.heal();
        assert_purging(cluster, &healthy, 20).await;
        cluster.start(failed).await;
        assert_catches_up(cluster, failed, healthy[0]).await;
    });
}

/// The leader replaces its snapshot twice a second, and the follower needs an fsync of 1 s to
/// respond to a transfer.
#[test]
fn a_follower_with_a_slow_disk_receives_a_snapshot_during_frequent_compaction() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.snapshot_log_bytes = 1);
        let [healthy @ .., slow] = cluster.bootstrap::<3>().await;
        cluster.kill(slow).await;
        assert_purging(cluster, &healthy, 10).await;
        let (client, missed) =
            (cluster.client_of("busy", &healthy), cluster.status(healthy[0]).purged_index);
        tokio::task::spawn_local(async move {
            loop {
                drop(client.lock("busy").await.expect("granted"));
                sleep(Duration::from_millis(100)).await;
            }
        });
        cluster.configure(slow, |settings| settings.fsync_time = Duration::from_secs(1));
        cluster.start(slow).await;
        cluster
            .until("the follower has a snapshot", || cluster.status(slow).applied_index >= missed)
            .await;
    });
}
