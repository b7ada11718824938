//! Membership changes over real TCP and on real files. The other cases are in
//! `tests/sim/tests/scenarios/members.rs`.

use std::time::Duration;

use raftlock_harness::cluster::{TestCluster, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_leader_rejoins_under_a_new_id_and_can_then_leave_the_cluster() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.connect().await;
    let guard = client.lock("k").ttl(Duration::from_secs(600)).await.expect("granted");
    let wiped = cluster.leader().await;
    let id = |cluster: &TestCluster| {
        cluster.status(wiped).node.expect("a status describes its server").id
    };
    let old_id = id(&cluster);
    cluster.kill(wiped).await;
    std::fs::remove_dir_all(&cluster.configs[wiped].data_dir).expect("the directory exists");
    cluster.restart(wiped).await;
    let new_id = id(&cluster);
    assert_ne!(old_id, new_id, "a new disk makes a new member");

    eventually("the new member has replaced the old one", async || {
        let members = cluster.status(wiped).members;
        let is_voter = members.iter().any(|member| member.id == new_id && member.role == "voter");
        (is_voter && members.iter().all(|member| member.id != old_id)).then_some(())
    })
    .await;

    cluster.nodes[wiped].take().expect("it is running").leave().await.expect("it is removed");
    eventually("two members are left", async || {
        (cluster.status((wiped + 1) % 3).members.len() == 2).then_some(())
    })
    .await;
    let lock = eventually("the lock is read", async || client.get("k").await.ok()).await;
    assert_eq!(lock.holders[0].token, guard.token());
    cluster.end().await;
}
