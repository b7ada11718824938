//! A leadership transfer that fails is an outage until the next election, so a leader starts only one that can succeed.

use std::time::Duration;

use raftlock_harness::cluster::{TestCluster, eventually};
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::{ChangeMembersRequest, SetLimit};
use tonic::{Code, Status};

use crate::low_disk::Disks;

pub async fn change(cluster: &TestCluster, change: Change) -> Result<(), Status> {
    let address = cluster.address(cluster.leader().await);
    let mut admin = AdminClient::connect(format!("http://{address}")).await.expect("it listens");
    let request = ChangeMembersRequest { change: Some(change), force: false };
    admin.change_members(request).await.map(drop)
}

/// Commits an entry and waits until all three servers have it. The leader learns each follower's rank from the response.
pub async fn refresh_ranks(cluster: &TestCluster) {
    // Unlike a lock, a limit causes no further entries.
    let limit = SetLimit { name: "table_bytes_max".into(), value: 256 << 20 };
    change(cluster, Change::Limit(limit)).await.expect("the limit is set");
    until_replicated(cluster, &[0, 1, 2]).await;
}

/// Waits until the leader knows that `servers` have its whole log.
pub async fn until_replicated(cluster: &TestCluster, servers: &[usize]) {
    let leader = cluster.leader().await;
    eventually("the log is replicated", async || {
        let status = cluster.status(leader);
        let has_log = |at: &usize| {
            let member = status.members.iter().find(|member| member.name == cluster.configs[*at].node_name);
            member.is_some_and(|member| member.matched_index == Some(status.last_log_index))
        };
        servers.iter().all(has_log).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_has_just_restarted_takes_over() {
    let mut cluster = TestCluster::start_with(3, |config| config.heartbeat = Duration::from_millis(10)).await;
    for _ in 0..5 {
        let target = cluster.follower().await;
        cluster.stop(target).await;
        // A heartbeat fails meanwhile, so the leader pauses before it redials for heartbeats and transfers. The next append dials at once.
        tokio::time::sleep(3 * cluster.configs[target].heartbeat).await;
        cluster.restart(target).await;
        let name = cluster.configs[target].node_name.clone();
        refresh_ranks(&cluster).await;
        change(&cluster, Change::TransferLeader(name)).await.expect("the server takes over");
        assert_eq!(cluster.leader().await, target);
        cluster.ready().await;
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_transfer_starts_to_a_server_that_is_low_on_disk_space() {
    let disks = Disks::roomy(3);
    let cluster = TestCluster::start_on(3, |_| {}, disks.environment()).await;
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    for at in followers {
        disks.set(at, 1 << 20);
        eventually("the disk is low", async || cluster.status(at).disk_low.then_some(())).await;
    }
    refresh_ranks(&cluster).await;
    let term = cluster.status(leader).term;

    for to in [cluster.configs[followers[0]].node_name.clone(), String::new()] {
        let rejected = change(&cluster, Change::TransferLeader(to)).await.expect_err("no server has space");
        assert_eq!(rejected.code(), Code::FailedPrecondition);
        assert!(rejected.message().contains("disk space"), "{rejected}");
        // A leader that has started a transfer commits nothing more in its term.
        refresh_ranks(&cluster).await;
        assert_eq!(cluster.status(leader).term, term);
    }
    cluster.end().await;
}
