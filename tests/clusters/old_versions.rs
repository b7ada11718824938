//! A leader upgrades a cluster of an old state machine version before it serves, unless that would
//! stop a running member. Servers that are limited to version 2 stand in for an old release.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use lock_table::RULES_NEWEST;
use raftlock_harness::cluster::{TestCluster, soon};
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::{ChangeMembersRequest, LockRequest, RenewRequest};
use raftlock_server::node::{Environment, Node, NodeError};

use crate::raw::lock;

const MINUTE_MS: i64 = 60_000;

/// The servers that are current from their next start.
type Upgraded = Arc<Mutex<BTreeSet<usize>>>;

async fn old_cluster(count: usize) -> (TestCluster, Upgraded) {
    let upgraded = Upgraded::default();
    let current = upgraded.clone();
    let environment = move |at, environment| match current.lock().unwrap().contains(&at) {
        true => environment,
        false => Environment { rules: 2..=2, ..environment },
    };
    (TestCluster::start_on(count, |_| {}, environment).await, upgraded)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_request_runs_under_the_newest_version_although_an_old_member_is_down() {
    let (mut cluster, upgraded) = old_cluster(3).await;
    let request = LockRequest { ttl_seconds: 600, ..lock("k", "ann") };
    let granted = cluster.client(0).await.lock(request).await.unwrap().into_inner();
    assert_eq!((granted.success, granted.lease_version), (true, 0));

    for at in 0..3 {
        cluster.kill(at).await;
    }
    upgraded.lock().unwrap().extend([0, 1]);
    for at in [0, 1] {
        cluster.restart(at).await;
    }
    cluster.ready().await;

    let leader = cluster.leader().await;
    assert_eq!(cluster.status(leader).rules, RULES_NEWEST);
    let extend = RenewRequest {
        resource_id: "k".into(),
        client_id: "ann".into(),
        at_least_ms: 60 * MINUTE_MS,
        ..Default::default()
    };
    let renewed = cluster.client(leader).await.renew(extend).await.unwrap().into_inner();
    assert_eq!(renewed.remaining_ms, 60 * MINUTE_MS);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_stops_instead_of_upgrading_a_cluster_with_a_running_old_member() {
    let (mut cluster, upgraded) = old_cluster(3).await;
    // The check at startup must miss the old members.
    let server = cluster.follower().await;
    cluster.stop(server).await;
    cluster.isolate(server);
    upgraded.lock().unwrap().insert(server);
    cluster.restart(server).await;
    cluster.heal();
    cluster.ready().await;

    let leader = cluster.address(cluster.leader().await);
    let mut admin = AdminClient::connect(format!("http://{leader}")).await.unwrap();
    let change = Some(Change::TransferLeader(cluster.configs[server].node_name.clone()));
    let request = ChangeMembersRequest { change, force: false };
    let transfer = async {
        // The leader rejects the transfer until it has reconnected to the server.
        loop {
            let _ = admin.change_members(request.clone()).await;
        }
    };
    let error = tokio::select! {
        error = soon("the new leader stops", cluster.node(server).failed()) => error,
        () = transfer => unreachable!(),
    };
    assert!(matches!(error, NodeError::PeerTooOld(_)), "{error}");

    cluster.stop(server).await;
    upgraded.lock().unwrap().clear();
    cluster.restart(server).await;
    cluster.ready().await;
    assert_eq!(cluster.status(cluster.leader().await).rules, 2, "the downgrade works");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_server_refuses_an_old_seed_only_if_it_has_the_same_cluster_name() {
    let (cluster, _) = old_cluster(1).await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = cluster.configs[0].clone();
    config.node_name = "new".into();
    config.data_dir = dir.path().into();
    config.listen = "127.0.0.1:0".into();
    config.peer_listen = "127.0.0.1:0".into();
    config.seeds = cluster.peers();

    let error = Node::start(config.clone(), Environment::default()).await.err().unwrap();
    assert!(matches!(error, NodeError::PeerTooOld(_)), "{error}");

    config.cluster_name = "other".into();
    Node::start(config, Environment::default()).await.unwrap().shutdown().await;
    cluster.end().await;
}
