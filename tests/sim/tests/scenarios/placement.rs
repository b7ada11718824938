//! Tests leader placement. A server that runs with `--last-resort-leader` (a *marked* server) must
//! lead only while no other server can.
//!
//! The tests mark the follower with the lower member ID, because it would otherwise be the first to
//! start an election. They call that follower `far`, and the unmarked one `near`.

use std::time::Duration;

use raftlock_harness::raw::lock;
use raftlock_sim::world::scenario::{Cluster, Server, assert_elapsed, now, scenario};
use tokio::time::sleep;
use tonic::Code;

use crate::assert_rejected;
use crate::partitions::holders;
use crate::transfers::{replicate, transfer_to, until_replicated};

#[test]
fn a_marked_server_leads_if_it_alone_has_the_newest_log_and_then_transfers_leadership() {
    scenario(async |cluster| {
        let [leader, far, near] = cluster.bootstrap().await;
        mark(cluster, far).await;
        assert!(cluster.status(far).last_resort_leader && !cluster.status(near).last_resort_leader);
        cluster.cut(leader, near);
        let token = acquire(cluster, "k", &[far]).await;
        cluster.kill(leader).await;
        assert_eq!(cluster.leader().await, far);
        until_leads(cluster, near).await;
        assert_eq!(holders(cluster, near, "k").await, [token]);
    });
}

#[test]
fn a_crash_of_the_leader_elects_the_unmarked_server_within_a_second() {
    scenario(async |cluster| {
        // No lock is held, so the log does not grow and both followers can win.
        let [leader, far, near] = cluster.bootstrap().await;
        mark(cluster, far).await;
        // The restarted server briefly dials the leader to check that the leader is alive. Wait for
        // that to finish before the kill. In the simulator, a dial in flight would hang instead of
        // failing, and delay the failover.
        sleep(Duration::from_millis(500)).await;
        let killed = now();
        cluster.kill(leader).await;
        assert_eq!(cluster.leader().await, near);
        assert_elapsed(killed, ..=1_000);
    });
}

#[test]
fn transfers_and_shutdowns_avoid_the_marked_server() {
    scenario(async |cluster| {
        let [leader, far, near] = cluster.bootstrap().await;
        mark(cluster, far).await;
        let term = cluster.status(leader).term;
        let rejected =
            assert_rejected(cluster.change(leader, transfer_to(far)).await, "--last-resort-leader");
        assert_eq!(rejected.code(), Code::FailedPrecondition);
        assert_eq!(cluster.status(leader).term, term);

        for (from, to) in [(leader, near), (near, leader), (leader, near), (near, leader)] {
            cluster.change(from, transfer_to("")).await.expect("it is transferred");
            assert_eq!(cluster.leader().await, to);
            cluster.until_ready().await;
        }
        cluster.stop(leader).await;
        assert_eq!(cluster.leader().await, near);
    });
}

#[test]
fn a_marked_server_leads_while_the_others_are_low_on_disk_space() {
    scenario(async |cluster| {
        let [leader, far, near] = cluster.bootstrap().await;
        mark(cluster, far).await;
        cluster.fill_disk(near).await;
        cluster.fill_disk(leader).await;
        until_leads(cluster, far).await;
        let term = cluster.status(far).term;
        acquire(cluster, "granted by the marked server", &[leader, near]).await;

        // The marked leader's transfer skips the server that is still low on disk space.
        cluster.free_disk(near);
        until_leads(cluster, near).await;
        assert_eq!(cluster.status(near).term, term + 1);
    });
}

#[test]
fn a_leader_that_is_low_on_disk_space_waits_until_its_successor_reaches_a_quorum() {
    scenario(async |cluster| {
        let [leader, successor, other] = cluster.bootstrap().await;
        cluster.fill_disk(other).await;
        cluster.kill(successor).await;
        cluster.fill_disk(leader).await;
        let (term, restarted) = (cluster.status(leader).term, now());
        // The restarted server receives the log immediately, but cannot request votes until it has
        // resolved its peers' names.
        cluster.slow_down_dns();
        cluster.start(successor).await;
        until_leads(cluster, successor).await;
        assert_eq!(cluster.status(successor).term, term + 1, "the first transfer succeeds");
        assert_elapsed(restarted, ..=10_000);
    });
}

#[test]
fn a_cluster_of_marked_servers_serves_and_prefers_the_first_that_loses_its_mark() {
    scenario(async |cluster| {
        let [leader, one, other] = cluster.bootstrap().await;
        for server in [one, other, leader] {
            mark(cluster, server).await;
        }
        assert_ne!(cluster.leader().await, leader);
        cluster
            .change(one, transfer_to(leader))
            .await
            .expect("a marked leader can name a marked server");
        until_leads(cluster, leader).await;
        cluster.until_ready().await;
        cluster.kill(leader).await;
        acquire(cluster, "k", &[one, other]).await;

        let term = cluster.status(one).term;
        // Wait longer than a marked leader takes to start a transfer, to check that none happens.
        sleep(Duration::from_secs(6)).await;
        cluster.configure(leader, |settings| settings.config.last_resort_leader = false);
        cluster.start(leader).await;
        until_leads(cluster, leader).await;
        assert_eq!(cluster.status(leader).term, term + 1, "no transfer among the marked servers");
    });
}

/// Restarts a server with `--last-resort-leader`, and waits until the leader has learned of
/// the setting.
async fn mark(cluster: &Cluster, server: Server) {
    cluster.configure(server, |settings| settings.config.last_resort_leader = true);
    cluster.restart(server).await;
    cluster.until_ready().await;
    replicate(cluster, &cluster.running()).await;
}

/// Acquires a lock, and waits until the grant is replicated to `followers`. Returns the
/// fencing token.
async fn acquire(cluster: &Cluster, name: &str, followers: &[Server]) -> u64 {
    let mut leader = cluster.raw_client(cluster.leader().await);
    let granted = leader.lock(lock(name, "a")).await.expect("the leader serves").into_inner();
    assert!(granted.success, "{granted:?}");
    until_replicated(cluster, followers).await;
    granted.fencing_token
}

async fn until_leads(cluster: &Cluster, server: Server) {
    cluster
        .eventually(&format!("{server} leads"), async || {
            (cluster.leader().await == server).then_some(())
        })
        .await;
}
