//! Servers that restart at a different address. The cluster identifies a server by its data
//! directory, not by its address.

use std::time::Duration;

use raftlock_harness::cluster::{PAUSE, TestCluster, copy_dir, eventually, soon};
use raftlock_harness::wires::FreePorts;
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::{ChangeMembersRequest, GetLockRequest, LockRequest};
use raftlock_server::node::NodeError;

fn lock(name: &str) -> LockRequest {
    LockRequest {
        resource_id: name.into(),
        client_id: "a".into(),
        ttl_seconds: 600,
        ..Default::default()
    }
}

/// Assigns new ports to a server that is down. The ports stay reserved until the returned value
/// is dropped.
fn relocate(cluster: &mut TestCluster, at: usize) -> FreePorts {
    let ports = FreePorts::take(2);
    let config = &mut cluster.configs[at];
    (config.peer_listen, config.listen) = (ports.addresses[0].clone(), ports.addresses[1].clone());
    ports
}

/// Waits until every running server is ready and lists every member at its current address.
async fn wait_for_current_addresses(cluster: &TestCluster) {
    eventually("every server knows the current addresses", async || {
        let up = (0..cluster.nodes.len()).filter(|at| cluster.nodes[*at].is_some());
        let sees = |by: usize, config: &raftlock_server::config::Config| {
            cluster.status(by).members.iter().any(|member| {
                let addresses = (&member.peer_address, &member.address);
                member.name == config.node_name
                    && addresses == (&config.peer_listen, &config.listen)
            })
        };
        let mut up =
            up.map(|by| cluster.status(by).ready && cluster.configs.iter().all(|of| sees(by, of)));
        up.all(|knows| knows).then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_membership_is_updated_when_a_server_restarts_at_a_new_address() {
    let mut cluster = TestCluster::start(3).await;
    let (leader, moved) = (cluster.leader().await, cluster.follower().await);
    let other = 3 - leader - moved;
    cluster.kill(moved).await;
    let _ports = relocate(&mut cluster, moved);
    cluster.client(leader).await.lock(lock("before")).await.expect("the others serve");
    cluster.restart(moved).await;
    wait_for_current_addresses(&cluster).await;
    cluster.client(moved).await.lock(lock("after")).await.expect("it reaches the leader");

    // The new address is stored in the membership, so a server that restarts while the moved server
    // is down still knows it.
    eventually("the server has caught up", async || {
        (cluster.status(moved).applied_index == cluster.status(leader).applied_index).then_some(())
    })
    .await;
    cluster.kill(moved).await;
    cluster.kill(other).await;
    cluster.restart(other).await;
    wait_for_current_addresses(&cluster).await;

    // Stop the leader, and move the third server too. The next leader is then certain to have
    // moved, and clients must be given its new address.
    cluster.restart(moved).await;
    cluster.kill(leader).await;
    cluster.kill(other).await;
    let _ports = relocate(&mut cluster, other);
    cluster.restart(other).await;
    let leads = cluster.leader().await;
    for at in [moved, other] {
        eventually("the leader's address is known", async || {
            (cluster.status(at).leader_address == cluster.configs[leads].listen).then_some(())
        })
        .await;
    }
    cluster.end().await;
}

#[tokio::test]
async fn a_server_that_advertises_an_unreachable_address_keeps_its_old_one() {
    let mut cluster = TestCluster::start(3).await;
    let (leader, at) = (cluster.leader().await, cluster.follower().await);
    cluster.kill(at).await;
    let nowhere = FreePorts::take(1);
    cluster.configs[at].peer_advertise = Some(nowhere.addresses[0].clone());
    cluster.restart(at).await;
    cluster.ready().await;
    let name = cluster.configs[at].node_name.clone();
    let transfer =
        ChangeMembersRequest { change: Some(Change::TransferLeader(name.clone())), force: false };
    for by in [leader, at] {
        if by == at {
            let mut admin = AdminClient::connect(format!("http://{}", cluster.address(leader)))
                .await
                .expect("up");
            admin.change_members(transfer.clone()).await.expect("the transfer succeeds");
        }
        // Three seconds is longer than the cluster takes to record a new address, or to notice that
        // a member is missing.
        let until = tokio::time::Instant::now() + Duration::from_secs(3);
        while tokio::time::Instant::now() < until {
            let status = cluster.status(leader);
            let member = status.members.iter().find(|member| member.name == name).expect("listed");
            assert_eq!(member.peer_address, cluster.configs[at].peer_listen);
            assert_ne!(member.state, "dead");
            tokio::time::sleep(PAUSE).await;
        }
    }
    cluster.ready().await;
    cluster.kill(3 - leader - at).await;
    cluster.client(leader).await.lock(lock("k")).await.expect("two of three are enough");
    cluster.end().await;
}

#[tokio::test]
async fn servers_that_all_change_address_together_find_each_other_through_one_seed() {
    let mut cluster = TestCluster::start(3).await;
    let held = cluster.client(0).await.lock(lock("kept")).await.expect("granted").into_inner();
    for at in 0..3 {
        cluster.kill(at).await;
    }
    let _ports: Vec<FreePorts> = (0..3).map(|at| relocate(&mut cluster, at)).collect();
    let seed = cluster.configs[0].peer_listen.clone();
    for at in 0..3 {
        cluster.configs[at].seeds = vec![seed.clone()];
        cluster.restart(at).await;
    }
    wait_for_current_addresses(&cluster).await;
    for at in 0..3 {
        let request = GetLockRequest { resource_id: "kept".into(), ..Default::default() };
        let seen =
            cluster.client(at).await.get_lock(request).await.expect("a response").into_inner();
        assert_eq!(
            seen.holders.first().map(|holder| holder.fencing_token),
            Some(held.fencing_token)
        );
    }
    let next = cluster.client(1).await.lock(lock("next")).await.expect("granted").into_inner();
    assert!(next.fencing_token > held.fencing_token);
    cluster.end().await;
}

#[tokio::test]
async fn a_stale_copy_of_a_data_directory_does_not_replace_the_original_server() {
    let mut cluster = TestCluster::start(3).await;
    let at = cluster.follower().await;
    cluster.stop(at).await;
    let mut copy = cluster.configs[at].clone();
    copy.data_dir = copy.data_dir.with_file_name("copy");
    copy_dir(&cluster.configs[at].data_dir, &copy.data_dir);
    for _ in 0..2 {
        cluster.restart(at).await;
        wait_for_current_addresses(&cluster).await;
        cluster.stop(at).await;
    }
    // The copy cannot find an original that has moved, so the peers must reject it.
    let _new_ports = relocate(&mut cluster, at);
    cluster.restart(at).await;
    wait_for_current_addresses(&cluster).await;

    let ports = FreePorts::take(2);
    (copy.peer_listen, copy.listen) = (ports.addresses[0].clone(), ports.addresses[1].clone());
    let mut copy = TestCluster::launch(copy).await;
    let why = soon("the server detects its stale data", copy.node(0).failed()).await;
    assert!(matches!(why, NodeError::StaleStorage(_)), "{why}");
    copy.stop(0).await;
    wait_for_current_addresses(&cluster).await;
    cluster.client(at).await.lock(lock("k")).await.expect("the original still serves");
    cluster.end().await;
}
