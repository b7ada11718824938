//! `--token-floor`, the lower bound for new fencing tokens, on an existing cluster.

use std::time::Duration;

use raftlock_harness::cluster::TestCluster;
use raftlock_proto::v1::LockRequest;

use crate::raw::lock;

/// Restarts all servers with this floor. Also sets `--grant-after` to an hour. That delay is only
/// for disaster recovery, so it must not hold up this restart.
async fn restart_with(cluster: &mut TestCluster, token_floor: u64) {
    for at in 0..cluster.nodes.len() {
        cluster.kill(at).await;
    }
    for at in 0..cluster.nodes.len() {
        (cluster.configs[at].token_floor, cluster.configs[at].grant_after) =
            (token_floor, Duration::from_secs(3_600));
        cluster.restart(at).await;
    }
    cluster.ready().await;
}

async fn token_of(cluster: &TestCluster, name: &str) -> u64 {
    let mut client = cluster.client(cluster.leader().await).await;
    let request = LockRequest { request_id: "1".into(), ..lock(name, "ann") };
    let granted = client.lock(request).await.expect("a response").into_inner();
    assert!(granted.success, "{granted:?}");
    granted.fencing_token
}

#[tokio::test]
async fn the_first_grant_after_a_restart_is_above_the_floor() {
    for count in [1, 3] {
        let mut cluster = TestCluster::start(count).await;
        let held = token_of(&cluster, "held").await;
        let floor = held * 2;
        restart_with(&mut cluster, floor).await;
        assert_eq!(token_of(&cluster, "new").await, floor + 1);
        assert_eq!(token_of(&cluster, "held").await, held, "a holder keeps its token");
        cluster.end().await;
    }
}
