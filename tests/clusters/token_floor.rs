//! `--token-floor`, the lower bound for new fencing tokens, on an existing cluster. Raising the
//! floor requires state machine version 3. `tests/sim/tests/scenarios/upgrades.rs` tests a floor
//! that has to wait for that upgrade.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lock_table::RULES_OF_TOKEN_FLOOR;
use raftlock_harness::cluster::TestCluster;
use raftlock_server::node::Environment;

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
    let granted = client.lock(lock(name, "ann")).await.expect("a response").into_inner();
    assert!(granted.success, "{granted:?}");
    granted.fencing_token
}

#[tokio::test]
async fn the_first_grant_after_a_restart_is_above_the_floor() {
    let mut cluster = TestCluster::start(3).await;
    let held = token_of(&cluster, "held").await;
    restart_with(&mut cluster, held + 1_000).await;
    assert_eq!(token_of(&cluster, "new").await, held + 1_001);
    assert_eq!(token_of(&cluster, "held").await, held, "a holder keeps its token");
    cluster.end().await;
}

#[tokio::test]
async fn a_single_server_upgrades_its_state_machine_version_only_for_a_floor_above_its_tokens() {
    for old in [1, 2] {
        let version = Arc::new(AtomicU32::new(old));
        let known = version.clone();
        let environment = move |_, environment| Environment {
            rules: known.load(Ordering::Relaxed),
            ..environment
        };
        let mut cluster = TestCluster::start_on(1, |_| {}, environment).await;
        let first = token_of(&cluster, "a").await;

        version.store(RULES_OF_TOKEN_FLOOR, Ordering::Relaxed);
        restart_with(&mut cluster, first).await;
        assert_eq!((token_of(&cluster, "b").await, cluster.status(0).rules), (first + 1, old));
        // The state machine version is unchanged, so a downgrade still works.
        version.store(old, Ordering::Relaxed);
        restart_with(&mut cluster, first).await;
        assert_eq!(token_of(&cluster, "c").await, first + 2);

        version.store(RULES_OF_TOKEN_FLOOR, Ordering::Relaxed);
        restart_with(&mut cluster, first + 1_000).await;
        assert_eq!(
            (token_of(&cluster, "d").await, cluster.status(0).rules),
            (first + 1_001, RULES_OF_TOKEN_FLOOR)
        );
        cluster.end().await;
    }
}

#[tokio::test]
async fn a_multi_server_cluster_ignores_the_floor_before_state_machine_version_3() {
    let environment = |at, environment: Environment| Environment {
        rules: if at == 0 { 2 } else { environment.rules },
        ..environment
    };
    let mut cluster = TestCluster::start_on(3, |_| {}, environment).await;
    let first = token_of(&cluster, "a").await;
    restart_with(&mut cluster, first + 1_000).await;
    assert_eq!(token_of(&cluster, "b").await, first + 1);
    assert_eq!(cluster.status(cluster.leader().await).rules, 2);
    cluster.end().await;
}
