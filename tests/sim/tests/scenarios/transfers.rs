//! Tests leadership transfers. A failed transfer causes an outage until the next election, so a leader must start only transfers
//! that can succeed.

use std::time::Duration;

use raftlock_proto::v1::SetLimit;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_sim::world::scenario::{Cluster, Load, Server, scenario};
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
            let message = cluster.change(leader, transfer_to(target)).await.expect("it is transferred");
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

/// A former leader must not report itself as ready until it has connected to its successor and can forward requests. Normally,
/// the successor's vote request first leaves it without a leader, and therefore unready. This test drops that request, so the old
/// leader goes directly from leading to following.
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
                .until("the successor is known", || cluster.status(old).leader_id == cluster.id(new))
                .await;
            assert!(!cluster.status(old).ready, "{old} can neither serve nor forward a request");
        };
        let (transferred, ()) = tokio::join!(cluster.change(old, transfer_to(new)), lose_vote_request);
        transferred.expect("it is transferred");
        cluster.until_ready().await;
    });
}

#[test]
fn a_transfer_to_a_server_that_has_just_restarted_succeeds() {
    scenario(async |cluster| {
        let [first, second, _] = cluster.bootstrap().await;
        // The leader has one connection to the target for appends, and another for heartbeats and transfers. After the restart,
        // the first is redialed immediately, while the second may still be backing off. So the target can be caught up before it
        // is reachable for a transfer. Varying the downtime starts the transfer at different points in that backoff.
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

#[test]
fn no_transfer_starts_to_a_server_that_is_low_on_disk_space() {
    scenario(async |cluster| {
        let [leader, one, other] = cluster.bootstrap().await;
        cluster.fill_disk(one).await;
        cluster.fill_disk(other).await;
        replicate(cluster, &[one, other]).await;
        let term = cluster.status(leader).term;
        for target in [one, ""] {
            let rejected = assert_rejected(cluster.change(leader, transfer_to(target)).await, "disk space");
            assert_eq!(rejected.code(), Code::FailedPrecondition);
            // A leader that has started a transfer commits nothing more in its term, so a commit proves that no transfer started.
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
            // Both followers have the whole log. They differ only in that one of them no longer responds.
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

/// Builds a request to transfer leadership to `name`. An empty name means any voter.
pub fn transfer_to(name: &str) -> Change {
    Change::TransferLeader(name.to_owned())
}

/// Commits an entry, and waits until the leader knows that `followers` have it. Their responses also tell the leader how suitable
/// each is as a successor.
pub async fn replicate(cluster: &Cluster, followers: &[Server]) {
    let leader = cluster.leader().await;
    // Set a limit rather than acquire a lock. While a lease runs, the leader keeps appending entries to advance the lease clock.
    let limit = SetLimit { name: "table_bytes_max".into(), value: 256 << 20 };
    cluster.change(leader, Change::Limit(limit)).await.expect("the limit is set");
    until_replicated(cluster, followers).await;
}

/// Waits until the leader knows that `followers` have its whole log.
pub async fn until_replicated(cluster: &Cluster, followers: &[Server]) {
    let leader = cluster.leader().await;
    let matched = |follower| cluster.member(leader, follower)?.matched_index;
    let has_log = |follower: &Server| matched(follower) == Some(cluster.status(leader).last_log_index);
    cluster.until("the log is replicated", || followers.iter().all(has_log)).await;
}
