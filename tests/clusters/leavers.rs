//! How a waiting unary `Lock` call ends: the caller disconnects, the server shuts down, or the lock is granted. (For admin calls
//! whose caller disconnects, see `tests/sim/src/world/operator.rs`.)

use raftlock_harness::cluster::{TestCluster, eventually};
use raftlock_harness::http::metric;
use raftlock_proto::v1::*;
use raftlock_server::config::HttpListen;

use crate::raw::{lock, patient, reason};

#[tokio::test]
async fn who_hangs_up_while_waiting_leaves_no_wait_behind_on_any_node() {
    let cluster =
        TestCluster::start_with(3, |config| config.http_listen = HttpListen::At("127.0.0.1:0".to_owned()))
            .await;
    let leader = cluster.leader().await;
    let waiters = |wanted: u64| {
        let cluster = &cluster;
        async move || (cluster.status(leader).waiters == wanted).then_some(())
    };
    let holder = LockRequest { ttl_seconds: 600, ..lock("k", "holder") };
    let held = cluster.client(leader).await.lock(holder).await.expect("answered").into_inner();
    assert!(held.success);
    for node in 0..3 {
        let mut client = cluster.client(node).await;
        let request = LockRequest { ttl_seconds: 86_400, wait_ms: 300_000, ..lock("k", "leaver") };
        let waiting = tokio::spawn(async move { client.lock(patient(request)).await });
        eventually("it waits", waiters(1)).await;
        waiting.abort();
        eventually("it does not wait any more", waiters(0)).await;
    }
    // The waits were canceled explicitly. If the server had merely stopped renewing them, they would have expired after ten
    // seconds.
    let port = cluster.node(leader).http_address().expect("it has the port");
    assert_eq!(metric(port, "raftlock_session_ends_total{cause=\"expired\"}").await, 0);
    cluster.end().await;
}

/// The caller gets a retryable error instead of a broken connection.
#[tokio::test]
async fn who_waits_at_a_node_that_stops_gets_an_answer() {
    let mut cluster = TestCluster::start(1).await;
    let mut client = cluster.client(0).await;
    assert!(client.lock(lock("k", "holder")).await.expect("answered").into_inner().success);
    let request = LockRequest { wait_ms: 300_000, ..lock("k", "waiter") };
    let waiting = tokio::spawn(async move { client.lock(patient(request)).await });
    eventually("it waits", async || (cluster.status(0).waiters == 1).then_some(())).await;
    cluster.stop(0).await;
    let refused = waiting.await.expect("no panic").expect_err("nobody released the lock");
    assert_eq!(reason(&refused), "NOT_SERVING");
}

/// The caller gets its full TTL, although the lock table initially grants a waiter only a short lease.
#[tokio::test]
async fn who_stays_is_granted_what_it_asked_for() {
    let cluster = TestCluster::start(3).await;
    for node in 0..3 {
        let mut client = cluster.client(node).await;
        let name = format!("k{node}");
        assert!(client.lock(lock(&name, "holder")).await.expect("answered").into_inner().success);
        let request = LockRequest { ttl_seconds: 3_600, wait_ms: 300_000, ..lock(&name, "waiter") };
        let mut waiter = client.clone();
        let waiting = tokio::spawn(async move { waiter.lock(patient(request)).await });
        eventually("it waits", async || (cluster.status(cluster.leader().await).waiters == 1).then_some(()))
            .await;
        let unlock =
            UnlockRequest { resource_id: name.clone(), client_id: "holder".into(), ..Default::default() };
        assert!(client.unlock(unlock).await.expect("answered").into_inner().success);
        let granted = waiting.await.expect("no panic").expect("answered").into_inner();
        assert!(granted.success && granted.remaining_ms == 3_600_000, "{granted:?}");
        let seen = client
            .get_lock(GetLockRequest { resource_id: name, ..Default::default() })
            .await
            .expect("answered")
            .into_inner();
        assert!(seen.holders[0].remaining_ms > 3_500_000, "{seen:?}");
    }
    cluster.end().await;
}
