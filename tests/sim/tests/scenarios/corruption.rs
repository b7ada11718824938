//! Data that rots while its server runs, and the size of a quiet cluster's log.

use std::time::Duration;

use raftlock_server::node::NodeError;
use raftlock_server::store::StoreError;
use raftlock_sim::world::scenario::{Cluster, Server, scenario};
use tokio::time::sleep;

use crate::transfers::transfer_to;
use crate::{assert_rejected, fill, fill_until_purged};

/// The text in the metadata of one lock from [`fill`].
const NEEDLE: &[u8] = b"<large-0007><large-0007>";

/// The offsets of the needle, at least one in each copy of that lock's metadata.
fn offsets(file: &[u8]) -> Vec<usize> {
    let starts = file
        .iter()
        .enumerate()
        .filter(|(at, byte)| **byte == b'<' && file[*at..].starts_with(NEEDLE));
    starts.map(|(at, _)| at).step_by(50).collect()
}

fn flip_bit(file: &mut [u8]) {
    offsets(file).into_iter().for_each(|at| file[at + 1] ^= 1);
}

fn zero_block(file: &mut [u8]) {
    for at in offsets(file) {
        let block = at / 4096 * 4096;
        file[block..].iter_mut().take(4096).for_each(|byte| *byte = 0);
    }
}

/// Lets the time between two background checks pass.
fn skip_to_next_check(cluster: &Cluster) {
    cluster.jump_clocks(Duration::from_secs(600));
}

async fn until_reported(cluster: &Cluster, server: Server, problem: &str) {
    let reports = |by: &Server| {
        cluster.member(by, server).is_some_and(|member| member.disk_problem == problem)
    };
    cluster
        .until(&format!("the disk problem of {server} is {problem:?}"), || {
            cluster.running().iter().all(reports)
        })
        .await;
}

/// Replaces a server's disk as the manual says, and waits until the server votes again and has
/// every lock.
async fn replace_disk(cluster: &Cluster, server: Server) {
    let locks = cluster.status(cluster.leader().await).locks;
    cluster.kill(server).await;
    cluster.wipe(server);
    cluster.start(server).await;
    let has_rejoined = || {
        let status = cluster.status(server);
        let voters = status
            .members
            .iter()
            .filter(|member| member.role == "voter" && member.state == "alive");
        status.ready && status.locks == locks && voters.count() == 3 && status.members.len() == 3
    };
    cluster.until("the server has rejoined", has_rejoined).await;
}

/// Waits until the corrupt leader has transferred leadership, and checks that it can be replaced.
async fn assert_contained(cluster: &Cluster, leader: Server) {
    until_reported(cluster, leader, "corrupt").await;
    cluster
        .until("leadership moves", || ![leader, ""].contains(&&*cluster.status(leader).leader_name))
        .await;
    assert_rejected(cluster.change(leader, transfer_to(leader)).await, "has corrupt data");
    replace_disk(cluster, leader).await;
}

async fn survives_rot_in_the_snapshot(cluster: &Cluster, rot: fn(&mut [u8])) {
    cluster.configure_all(|settings| settings.config.snapshot_log_bytes = 1 << 20);
    let [leader, follower, _] = cluster.bootstrap().await;
    fill_until_purged(cluster, leader).await;
    cluster.corrupt(leader, "snapshots.db", rot);
    replace_disk(cluster, follower).await;
    assert!(cluster.status(leader).corruption.starts_with("snapshots.db: "));
    assert_contained(cluster, leader).await;
}

/// The leader has its recent entries in memory, so only the background check reads them.
async fn finds_rot_in_the_log(cluster: &Cluster, rot: fn(&mut [u8])) {
    let [leader, follower, _] = cluster.bootstrap().await;
    fill(cluster, leader, "large", 100).await;
    sleep(Duration::from_secs(5)).await;
    cluster.corrupt(leader, "raft.db", rot);
    replace_disk(cluster, follower).await;
    skip_to_next_check(cluster);
    until_reported(cluster, leader, "corrupt").await;
    assert!(cluster.status(leader).corruption.starts_with("raft.db: "));
    assert_contained(cluster, leader).await;
}

#[test]
fn the_background_check_finds_a_flipped_bit_in_the_leaders_log() {
    scenario(async |cluster| finds_rot_in_the_log(cluster, flip_bit).await);
}

#[test]
fn the_background_check_finds_a_zeroed_block_in_the_leaders_log() {
    scenario(async |cluster| finds_rot_in_the_log(cluster, zero_block).await);
}

#[test]
fn a_sole_server_replaces_its_corrupt_snapshot_and_can_restart() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.snapshot_log_bytes = 1 << 20);
        let [server] = cluster.bootstrap().await;
        fill_until_purged(cluster, server).await;
        let locks = cluster.status(server).locks;
        cluster.corrupt(server, "snapshots.db", flip_bit);
        skip_to_next_check(cluster);
        until_reported(cluster, server, "corrupt").await;
        sleep(Duration::from_secs(5)).await;
        skip_to_next_check(cluster);
        until_reported(cluster, server, "").await;
        cluster.restart(server).await;
        cluster.until("the server has every lock", || cluster.status(server).locks == locks).await;
    });
}

/// The zeroed pages include the table that the next snapshot is written to.
#[test]
fn a_server_that_cannot_write_snapshots_serves_until_its_disk_is_low() {
    scenario(async |cluster| {
        let [server] = cluster.bootstrap().await;
        fill(cluster, server, "large", 10).await;
        cluster.corrupt(server, "snapshots.db", |file| {
            file.iter_mut().skip(4096).for_each(|byte| *byte = 0)
        });
        for round in ["first", "second"] {
            skip_to_next_check(cluster);
            sleep(Duration::from_secs(6)).await;
            assert_ne!(cluster.status(server).corruption, "");
            fill(cluster, server, round, 1).await;
        }
        cluster.fill_disk(server).await;
        let error = cluster.exit_error(server).await;
        assert!(
            matches!(error, NodeError::Store(StoreError::Corrupt { file: "snapshots.db", .. })),
            "{error:?}"
        );
    });
}

#[test]
fn a_server_with_a_corrupt_snapshot_does_not_start() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.snapshot_log_bytes = 1);
        let [server] = cluster.bootstrap().await;
        fill(cluster, server, "large", 10).await;
        sleep(Duration::from_secs(2)).await;
        cluster.stop(server).await;
        cluster.corrupt(server, "snapshots.db", flip_bit);
        let error = match cluster.try_start(server).await {
            Ok(()) => cluster.exit_error(server).await,
            Err(error) => error,
        };
        assert!(
            matches!(error, NodeError::Store(StoreError::Corrupt { file: "snapshots.db", .. })),
            "{error:?}"
        );
    });
}

#[test]
fn a_flipped_bit_in_the_leaders_snapshot_does_not_stop_a_disk_replacement() {
    scenario(async |cluster| survives_rot_in_the_snapshot(cluster, flip_bit).await);
}

#[test]
fn a_zeroed_block_in_the_leaders_snapshot_does_not_stop_a_disk_replacement() {
    scenario(async |cluster| survives_rot_in_the_snapshot(cluster, zero_block).await);
}

/// No other server could send the log, so the leader must replace the entries with a snapshot.
#[test]
fn a_sole_server_with_a_corrupt_log_brings_a_new_server_up_to_date() {
    scenario(async |cluster| {
        let [leader] = cluster.bootstrap().await;
        // The first entries leave the log's cache of 32 MiB.
        fill(cluster, leader, "large", 9_000).await;
        cluster.corrupt(leader, "raft.db", zero_block);
        cluster.start("n2").await;
        cluster
            .until("the new server has every lock", || cluster.status("n2").locks == 9_000)
            .await;
        fill(cluster, leader, "later", 1).await;
        until_reported(cluster, leader, "corrupt").await;
    });
}

#[test]
fn a_quiet_clusters_log_stays_bounded() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.snapshot_log_bytes = 64 << 10);
        let [server] = cluster.bootstrap().await;
        let client = cluster.client("holder");
        let _held = client.lock("held").await.expect("granted");
        while cluster.status(server).last_log_index < 400 {
            sleep(Duration::from_secs(1)).await;
            let status = cluster.status(server);
            assert!(status.last_log_index - status.purged_index < 170, "{status:?}");
        }
    });
}
