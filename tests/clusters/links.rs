//! Faulty links between servers: packet loss in one direction, and a temporary partition. Nothing
//! acknowledged is lost, the leader stays the same, and the affected follower catches up
//! automatically.

use std::time::Duration;

use raftlock_harness::cluster::{TestCluster, eventually};
use raftlock_proto::v1::*;

fn lock(name: &str) -> LockRequest {
    LockRequest {
        resource_id: name.into(),
        client_id: "a".into(),
        ttl_seconds: 60,
        ..Default::default()
    }
}

/// The leader and its term.
async fn leader_and_term(cluster: &TestCluster) -> (usize, u64) {
    let leader = cluster.leader().await;
    (leader, cluster.status(leader).term)
}

async fn caught_up(cluster: &TestCluster, follower: usize, index: u64) {
    eventually("the follower has what it missed", async || {
        (cluster.status(follower).applied_index >= index).then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_leader_reconnects_when_a_link_drops_traffic_in_one_direction() {
    let cluster = TestCluster::start(3).await;
    let (leader, term) = leader_and_term(&cluster).await;
    let follower = cluster.follower().await;
    let peers = cluster.peers();
    let mut client = cluster.client(leader).await;
    for (round, leader_is_mute) in [true, false].into_iter().enumerate() {
        let dials = cluster.switchboard.dials(&peers[leader], &peers[follower]);
        match leader_is_mute {
            true => cluster.switchboard.mute(&peers[leader], &peers[follower]),
            false => cluster.switchboard.mute(&peers[follower], &peers[leader]),
        }
        eventually("the leader dials again", async || {
            (cluster.switchboard.dials(&peers[leader], &peers[follower]) > dials + 1).then_some(())
        })
        .await;

        let granted =
            client.lock(lock(&format!("k{round}"))).await.expect("the other two are a quorum");
        assert!(granted.into_inner().success);

        let applied = cluster.status(leader).applied_index;
        cluster.switchboard.heal();
        caught_up(&cluster, follower, applied).await;

        assert_eq!(
            leader_and_term(&cluster).await,
            (leader, term),
            "round {round}: the leader is unchanged"
        );
    }
    cluster.end().await;
}

#[tokio::test]
async fn a_partitioned_follower_rejoins_without_an_election() {
    let cluster = TestCluster::start(3).await;
    let (leader, term) = leader_and_term(&cluster).await;
    let follower = cluster.follower().await;
    cluster.switchboard.isolate(&cluster.peers()[follower], &cluster.peers());
    // The partition lasts 7 s, more than twice the longest election timeout. The follower must not
    // raise its term.
    let mut client = cluster.client(leader).await;
    for n in 0..70 {
        client.lock(lock(&format!("k{n}"))).await.expect("the other two are a quorum");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(cluster.status(follower).term, term, "the follower's pre-votes failed");
    let applied = cluster.status(leader).applied_index;
    cluster.switchboard.heal();
    caught_up(&cluster, follower, applied).await;
    assert_eq!(leader_and_term(&cluster).await, (leader, term));
    cluster.end().await;
}
