//! A leadership transfer over real TCP. The other cases are in
//! `tests/sim/tests/scenarios/transfers.rs`.

use std::time::Duration;

use raftlock_harness::cluster::{PATIENCE, TestCluster, eventually};
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::{ChangeMembersRequest, SetLimit};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_can_be_transferred_to_a_server_that_has_just_restarted() {
    let mut cluster = TestCluster::start_with(3, |config| {
        config.heartbeat = Duration::from_millis(10);
        // The election timeout also limits each step of a transfer, and a busy disk can take
        // seconds to persist a vote.
        config.election_max = PATIENCE / 4;
    })
    .await;
    for _ in 0..5 {
        let (leader, target) = (cluster.leader().await, cluster.follower().await);
        cluster.stop(target).await;
        // Let a heartbeat fail. The leader then waits a while before it redials the connection that
        // carries heartbeats and transfer requests. Log replication has its own connection, so the
        // target can catch up during that wait. A transfer at that moment must still succeed.
        tokio::time::sleep(3 * cluster.configs[target].heartbeat).await;
        cluster.restart(target).await;
        // Append exactly one log entry, by setting a limit. With a lock, the leader would keep
        // appending entries to time its lease.
        change(
            &cluster,
            Change::Limit(SetLimit { name: "table_bytes_max".into(), value: 256 << 20 }),
        )
        .await;
        eventually("the log is replicated", async || {
            let status = cluster.status(leader);
            status
                .members
                .iter()
                .all(|member| member.matched_index == Some(status.last_log_index))
                .then_some(())
        })
        .await;
        change(&cluster, Change::TransferLeader(cluster.configs[target].node_name.clone())).await;
        assert_eq!(cluster.leader().await, target);
        cluster.ready().await;
    }
    cluster.end().await;
}

async fn change(cluster: &TestCluster, change: Change) {
    let address = cluster.address(cluster.leader().await);
    let mut admin =
        AdminClient::connect(format!("http://{address}")).await.expect("the leader listens");
    let request = ChangeMembersRequest { change: Some(change), force: false };
    admin.change_members(request).await.expect("the change is made");
}
