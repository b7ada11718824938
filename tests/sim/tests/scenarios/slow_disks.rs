//! Slow disks on all servers, with the default timeouts.

use std::time::Duration;

use raftlock_sim::world::Mode;
use raftlock_sim::world::scenario::{Cluster, Server, assert_elapsed, now, run_seeds, scenario};
use tokio::task::spawn_local;
use tokio::time::sleep;

use crate::transfers::transfer_to;

const SECOND: Duration = Duration::from_secs(1);

async fn bootstrap<const N: usize>(cluster: &Cluster, fsync_ms: u64) -> [Server; N] {
    cluster.configure_all(|settings| {
        (settings.fsync_time, settings.config.voters) = (Duration::from_millis(fsync_ms), N as u32);
    });
    cluster.bootstrap().await
}

/// For longer than the default TTL, a holder keeps its lock, every call succeeds, and there is
/// no election.
async fn assert_steady(cluster: &Cluster, leader: Server) {
    let (term, client, began) = (cluster.status(leader).term, cluster.client("a"), now());
    let held = client.lock("held").await.expect("granted");
    while now() - began < 35 * SECOND {
        client.lock("k").await.expect("granted").release().await.expect("released");
        client.get("k").await.expect("read");
        // A new client must open a session, while the holder's lease keeps the leader's
        // pipeline full.
        let newcomer = cluster.client("newcomer");
        drop(newcomer.lock("new").wait(15 * SECOND).await.expect("granted"));
        // A lock with its own session must not be starved by the client's other requests.
        let busy = async {
            loop {
                drop(client.lock("busy").await.expect("granted"));
            }
        };
        tokio::select! {
            biased;
            own = client.lock("own").max_hold(60 * SECOND).wait(15 * SECOND) => drop(own.expect("granted")),
            () = busy => {}
        }
    }
    assert!(held.is_held());
    assert_eq!(cluster.status(leader).term, term);
}

#[test]
fn fsyncs_of_1_s_cause_no_election() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.snapshot_log_bytes = 1_000);
        let [leader, _, _] = bootstrap(cluster, 1_000).await;
        assert_steady(cluster, leader).await;
        assert!(cluster.status(leader).snapshot_index > 0);
    });
}

/// Stalls these servers' disks for 3 s out of every 7 s.
pub fn stall_repeatedly(cluster: &Cluster, servers: Vec<Server>) {
    let cluster = cluster.clone();
    spawn_local(async move {
        loop {
            sleep(4 * SECOND).await;
            let disks: Vec<_> = servers.iter().map(|server| cluster.stall_disk(server)).collect();
            sleep(3 * SECOND).await;
            disks.iter().for_each(|disk| disk.open());
        }
    });
}

#[test]
fn shared_stalls_of_3_s_cause_no_election() {
    scenario(async |cluster| {
        let servers @ [leader, _, _] = bootstrap(cluster, 0).await;
        stall_repeatedly(cluster, servers.to_vec());
        assert_steady(cluster, leader).await;
    });
}

fn assert_fails_over<const N: usize>(fsync_ms: u64, limit_ms: u128) {
    scenario(async move |cluster| {
        let leader = bootstrap::<N>(cluster, fsync_ms).await[0];
        let client = cluster.client("a");
        let held = client.lock("held").await.expect("granted");
        let killed = now();
        cluster.kill(leader).await;
        let _guard = client.lock("k").await.expect("granted");
        assert_elapsed(killed, ..=limit_ms);
        assert!(held.is_held());
    });
}

#[test]
fn failover_takes_at_most_5_s_with_fsyncs_of_400_ms() {
    assert_fails_over::<3>(400, 5_000);
}

#[test]
fn failover_takes_at_most_15_s_with_fsyncs_of_1_s() {
    assert_fails_over::<3>(1_000, 15_000);
}

#[test]
fn five_voters_fail_over_with_fsyncs_of_1_s() {
    assert_fails_over::<5>(1_000, 15_000);
}

fn assert_transfers(fsync_ms: u64) {
    scenario(async move |cluster| {
        let [leader, one, other] = bootstrap(cluster, fsync_ms).await;
        let client = cluster.client("a");
        let held = client.lock("held").await.expect("granted");
        for target in [one, other, leader] {
            cluster.change(leader, transfer_to(target)).await.expect("transferred");
            drop(client.lock("k").await.expect("granted"));
            assert_eq!(cluster.leader().await, target);
        }
        assert!(held.is_held());
    });
}

#[test]
fn leadership_is_transferred_with_fsyncs_of_400_ms() {
    assert_transfers(400);
}

#[test]
fn leadership_is_transferred_with_fsyncs_of_1_s() {
    assert_transfers(1_000);
}

#[test]
fn a_rolling_restart_loses_no_lock_with_fsyncs_of_1_s() {
    scenario(async |cluster| {
        let servers = bootstrap::<3>(cluster, 1_000).await;
        let client = cluster.client("a");
        let held = client.lock("held").await.expect("granted");
        for server in servers {
            cluster.restart(server).await;
            cluster.until_ready().await;
            drop(client.lock("k").await.expect("granted"));
        }
        assert!(held.is_held());
    });
}

#[test]
fn a_server_joins_and_the_leader_leaves_with_fsyncs_of_1_s() {
    scenario(async |cluster| {
        let [leader, follower, _] = bootstrap(cluster, 1_000).await;
        let held = cluster.client("a").lock("held").await.expect("granted");
        cluster.start("n4").await;
        cluster.until_ready().await;
        cluster.leave(leader).await;
        let votes = || cluster.member(follower, "n4").is_some_and(|member| member.role == "voter");
        cluster.until("the new server votes", votes).await;
        assert!(held.is_held());
    });
}

/// The gate's other seeds have no slow disks. Seed 14 has slow fsyncs, and seed 13 has stalls.
#[test]
#[ignore = "slow: .ci/run simulation"]
fn a_majority_with_slow_disks_serves_despite_random_faults() {
    run_seeds(Mode::Liveness, &[13, 14]);
}
