//! Tests leadership transfers. A failed transfer causes an outage until the next election, so a
//! leader must start only transfers that can succeed.

use std::time::Duration;

use raftlock_harness::raw::{Stream, lock};
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{ChangeMembersRequest, SetLimit, StatusRequest};
use raftlock_sim::world::scenario::{Cluster, Load, Server, assert_elapsed, now, scenario};
use tokio::time::sleep;
use tonic::Code;

use crate::assert_rejected;

#[test]
fn leadership_moves_to_the_named_voter_or_to_any_other() {
    scenario(async |cluster| {
        let [leader, one, other] = cluster.bootstrap().await;
        let load = Load::start(cluster);
        for target in [other, one, leader] {
            load.continues().await;
            let message =
                cluster.change(leader, transfer_to(target)).await.expect("it is transferred");
            assert_eq!(message, format!("{target} is now the leader"));
            assert_eq!(cluster.leader().await, target);
        }
        load.continues().await;
        cluster.change(one, transfer_to("")).await.expect("it is transferred");
        assert_ne!(cluster.leader().await, leader);
        load.continues().await;
        load.finish().await;
    });
}

/// A former leader must not report itself as ready until it has connected to its successor and can
/// forward requests. Normally, the successor's vote request first leaves it without a leader, and
/// therefore unready. This test drops that request, so the old leader goes directly from leading
/// to following.
#[test]
fn a_former_leader_is_not_ready_until_it_reaches_its_successor() {
    scenario(async |cluster| {
        let [old, new, _] = cluster.bootstrap().await;
        let term = cluster.status(new).term;
        let lose_vote_request = async {
            cluster.until("the election starts", || cluster.status(new).term > term).await;
            cluster.cut(old, new);
            sleep(Duration::from_millis(5)).await;
            cluster.heal();
            cluster
                .until("the successor is known", || {
                    cluster.status(old).leader_id == cluster.id(new)
                })
                .await;
            assert!(!cluster.status(old).ready, "{old} can neither serve nor forward a request");
        };
        let (transferred, ()) =
            tokio::join!(cluster.change(old, transfer_to(new)), lose_vote_request);
        transferred.expect("it is transferred");
        cluster.until_ready().await;
    });
}

#[test]
fn a_transfer_to_a_server_that_has_just_restarted_succeeds() {
    scenario(async |cluster| {
        let [first, second, _] = cluster.bootstrap().await;
        // The leader has one connection to the target for appends, and another for heartbeats and
        // transfers. After the restart, the first is redialed immediately, while the second may
        // still be backing off. So the target can be caught up before it is reachable for a
        // transfer. Varying the downtime starts the transfer at different points in that backoff.
        let targets = [second, first].into_iter().cycle();
        for (target, downtime_ms) in targets.zip((100..400).step_by(30)) {
            cluster.stop(target).await;
            sleep(Duration::from_millis(downtime_ms)).await;
            cluster.start(target).await;
            replicate(cluster, &[target]).await;
            let leader = cluster.leader().await;
            cluster.change(leader, transfer_to(target)).await.expect("the server takes over");
            assert_eq!(cluster.leader().await, target);
            cluster.until_ready().await;
        }
    });
}

/// Nothing is written during the restart, so the target is always caught up. After a short
/// downtime, the leader may start the transfer before it has sent the new process a heartbeat.
/// After a longer one, the leader has not heard from the target recently.
#[test]
fn a_transfer_to_a_restarted_server_of_an_idle_cluster_succeeds() {
    scenario(async |cluster| {
        let [first, second, _] = cluster.bootstrap().await;
        for (target, downtime_ms) in
            [second, first].into_iter().cycle().zip((0..100).step_by(10).chain([700, 1_000, 1_300]))
        {
            replicate(cluster, &[target]).await;
            cluster.stop(target).await;
            sleep(Duration::from_millis(downtime_ms)).await;
            cluster.start(target).await;
            let leader = cluster.leader().await;
            cluster.change(leader, transfer_to(target)).await.expect("the server takes over");
            cluster.until_ready().await;
        }
    });
}

/// A ping reopens the connection to the target long before the next heartbeat is due.
#[test]
fn a_transfer_to_a_restarted_server_of_an_idle_cluster_needs_no_heartbeat() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| {
            settings.config.heartbeat = Duration::from_secs(2);
            settings.config.election_min = Duration::from_secs(10);
            settings.config.election_max = Duration::from_secs(20);
        });
        let [leader, target, _] = cluster.bootstrap().await;
        replicate(cluster, &[target]).await;
        sleep(Duration::from_secs(1)).await;
        cluster.restart(target).await;
        sleep(Duration::from_millis(400)).await;
        let began = now();
        cluster.change(leader, transfer_to(target)).await.expect("the server takes over");
        assert_elapsed(began, ..=500);
    });
}

#[test]
fn a_stopping_follower_does_not_wait_for_an_idle_leader() {
    scenario(async |cluster| {
        let [_, follower, _] = cluster.bootstrap().await;
        replicate(cluster, &[follower]).await;
        sleep(Duration::from_secs(1)).await;
        let began = now();
        cluster.stop(follower).await;
        assert_elapsed(began, ..=200);
    });
}

#[test]
fn a_transfer_to_a_follower_that_hangs_ends() {
    scenario(async |cluster| assert_survives_a_hung_successor(cluster).await);
}

/// A last-resort server normally does not campaign while it leads.
#[test]
fn a_transfer_from_a_last_resort_leader_to_a_follower_that_hangs_ends() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.last_resort_leader = true);
        assert_survives_a_hung_successor(cluster).await;
    });
}

/// The third server cannot connect to the leader, so only the leader itself can end the transfer
/// and win the next election.
async fn assert_survives_a_hung_successor(cluster: &Cluster) {
    let [leader, successor, other] = cluster.bootstrap().await;
    let channel = cluster.channel(leader);
    let (mut admin, mut client) = (AdminClient::new(channel.clone()), RaftLockClient::new(channel));
    admin.status(StatusRequest {}).await.expect("the client connects before the firewall is up");
    cluster.kill(other).await;
    replicate(cluster, &[successor]).await;
    cluster.block_connections(leader);
    cluster.start(other).await;
    until_replicated(cluster, &[successor, other]).await;

    let (term, began) = (cluster.status(leader).term, now());
    cluster.isolate(successor);
    let transfer = ChangeMembersRequest { change: Some(transfer_to(successor)), force: false };
    admin.change_members(transfer).await.expect_err("the successor does not take over");
    let granted =
        cluster.eventually("a grant", async || client.lock(lock("k", "a")).await.ok()).await;
    assert!(granted.into_inner().success);
    assert_elapsed(began, ..=10_000);
    assert!(cluster.status(leader).term > term, "the transfer did not start");
}

#[test]
fn no_transfer_starts_to_a_server_that_is_low_on_disk_space() {
    scenario(async |cluster| {
        let [leader, one, other] = cluster.bootstrap().await;
        cluster.fill_disk(one).await;
        cluster.fill_disk(other).await;
        replicate(cluster, &[one, other]).await;
        let term = cluster.status(leader).term;
        for target in [one, ""] {
            let rejected =
                assert_rejected(cluster.change(leader, transfer_to(target)).await, "disk space");
            assert_eq!(rejected.code(), Code::FailedPrecondition);
            // A leader that has started a transfer commits nothing more in its term, so a commit
            // proves that no transfer started.
            replicate(cluster, &[one, other]).await;
            assert_eq!(cluster.status(leader).term, term);
        }
    });
}

#[test]
fn a_stopping_leader_transfers_to_a_voter_that_is_alive() {
    scenario(async |cluster| {
        let [_, one, other] = cluster.bootstrap().await;
        for dead in [other, one] {
            // Both followers have the whole log. They differ only in that one of them no
            // longer responds.
            cluster.change(dead, transfer_to("n1")).await.expect("n1 leads");
            replicate(cluster, &[one, other]).await;
            cluster.kill(dead).await;
            sleep(Duration::from_millis(200)).await;
            cluster.stop("n1").await;
            let [alive] = cluster.running()[..] else { panic!("one server is running") };
            let role = cluster.status(alive).node.expect("a status describes its server").role;
            assert_eq!(role, "leader", "it cannot be elected without the old leader's vote");
            cluster.start("n1").await;
            cluster.start(dead).await;
            cluster.until_ready().await;
        }
    });
}

/// The stopping voter is the first to have the whole log, and is still connected.
#[test]
fn a_stopping_leader_skips_a_voter_that_is_stopping_too() {
    scenario(async |cluster| {
        let [leader, stopping, staying] = cluster.bootstrap().await;
        let term = cluster.status(leader).term;
        while_stopping(cluster, stopping, async {
            cluster.hold(leader, staying);
            replicate(cluster, &[stopping]).await;
            let catch_up_late = async {
                sleep(Duration::from_millis(50)).await;
                cluster.release(leader, staying);
            };
            tokio::join!(cluster.stop(leader), catch_up_late);

            assert_eq!(cluster.status(staying).leader_id, cluster.id(staying));
            assert_eq!(cluster.status(staying).term, term + 1);
        })
        .await;
    });
}

/// The remaining servers need a leader while their clients release their locks.
#[test]
fn a_stopping_leader_still_transfers_if_every_voter_is_stopping() {
    scenario(async |cluster| {
        let [leader, one, other] = cluster.bootstrap().await;
        let mut admin = AdminClient::new(cluster.channel(one));
        let term = cluster.status(leader).term;
        let stop_leader = async {
            replicate(cluster, &[one, other]).await;
            let began = now();
            cluster.stop(leader).await;
            assert_elapsed(began, ..=200);

            let status = admin.status(StatusRequest {}).await.expect("it is still draining");
            assert_eq!(status.into_inner().term, term + 1);
        };
        while_stopping(cluster, one, while_stopping(cluster, other, stop_leader)).await;
    });
}

/// The first voter exits without having reported that it is stopping, so the leader would
/// prefer it.
#[test]
fn a_stopping_leader_waits_only_a_second_for_a_voter_that_is_gone() {
    scenario(async |cluster| {
        let [leader, gone, draining] = with_long_elections(cluster).await;
        cluster.kill(gone).await;
        let stop_leader = async {
            replicate(cluster, &[draining]).await;
            let began = now();
            cluster.stop(leader).await;
            assert_elapsed(began, ..1_300);
        };
        while_stopping(cluster, draining, stop_leader).await;
    });
}

/// The leader's last batch can never commit, and no voter can take over.
#[test]
fn a_stopping_leader_waits_only_a_second_for_a_quorum_that_is_gone() {
    scenario(async |cluster| {
        let [leader, one, other] = with_long_elections(cluster).await;
        cluster.raw_client(leader).lock(lock("held", "holder")).await.expect("granted");
        cluster.kill(one).await;
        cluster.kill(other).await;
        sleep(Duration::from_millis(500)).await;

        let began = now();
        cluster.stop(leader).await;
        assert_elapsed(began, ..1_300);
    });
}

#[test]
fn a_stopping_leader_waits_for_a_voter_that_is_restarting() {
    scenario(async |cluster| {
        let [leader, restarting, draining] = with_long_elections(cluster).await;
        let stop_leader = async {
            replicate(cluster, &[restarting, draining]).await;
            cluster.kill(restarting).await;
            let start_late = async {
                sleep(Duration::from_millis(300)).await;
                cluster.start(restarting).await;
            };
            tokio::join!(cluster.stop(leader), start_late);
            assert_eq!(cluster.status(restarting).leader_id, cluster.id(restarting));
        };
        while_stopping(cluster, draining, stop_leader).await;
    });
}

async fn with_long_elections(cluster: &Cluster) -> [Server; 3] {
    cluster.configure_all(|settings| {
        settings.config.election_min = Duration::from_secs(6);
        settings.config.election_max = Duration::from_secs(12);
    });
    cluster.bootstrap().await
}

/// Stops `server` gracefully, and runs `steps` while the server waits for its last client
/// to disconnect.
async fn while_stopping(cluster: &Cluster, server: Server, steps: impl Future<Output = ()>) {
    let mut stream = Stream::over(cluster.raw_client(server)).await;
    let delay_exit = async move {
        stream.hear_draining().await;
        steps.await;
    };
    tokio::join!(cluster.stop(server), delay_exit);
}

/// Builds a request to transfer leadership to `name`. An empty name means any voter.
pub fn transfer_to(name: &str) -> Change {
    Change::TransferLeader(name.to_owned())
}

/// Commits an entry, and waits until the leader knows that `followers` have it. Their responses
/// also tell the leader how suitable each is as a successor.
pub async fn replicate(cluster: &Cluster, followers: &[Server]) {
    let leader = cluster.leader().await;
    // Set a limit rather than acquire a lock. While a lease runs, the leader keeps appending
    // entries to advance the lease clock.
    let limit = SetLimit { name: "table_bytes_max".into(), value: 256 << 20 };
    cluster.change(leader, Change::Limit(limit)).await.expect("the limit is set");
    until_replicated(cluster, followers).await;
}

/// Waits until the leader knows that `followers` have its whole log.
pub async fn until_replicated(cluster: &Cluster, followers: &[Server]) {
    let leader = cluster.leader().await;
    let matched = |follower| cluster.member(leader, follower)?.matched_index;
    let has_log =
        |follower: &Server| matched(follower) == Some(cluster.status(leader).last_log_index);
    cluster.until("the log is replicated", || followers.iter().all(has_log)).await;
}
