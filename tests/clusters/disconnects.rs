//! How a waiting unary `Lock` call ends: the caller disconnects, the server shuts down, or the lock
//! is granted. (For admin calls whose caller disconnects, see `tests/sim/src/world/operator.rs`.)

use raftlock_harness::cluster::{TestCluster, eventually};
use raftlock_harness::http::metric;
use raftlock_proto::v1::*;
use raftlock_server::config::HttpListen;

use crate::raw::{lock, patient, reason};

#[tokio::test]
async fn a_waiter_that_disconnects_from_any_server_leaves_the_queue() {
    let cluster = TestCluster::start_with(3, |config| {
        config.http_listen = HttpListen::At("127.0.0.1:0".to_owned())
    })
    .await;
    let leader = cluster.leader().await;
    let waiters = |wanted: u64| {
        let cluster = &cluster;
        async move || (cluster.status(leader).waiters == wanted).then_some(())
    };
    let holder = LockRequest { ttl_seconds: 600, ..lock("k", "holder") };
    let held = cluster.client(leader).await.lock(holder).await.expect("a response").into_inner();
    assert!(held.success);
    for server in 0..3 {
        let mut client = cluster.client(server).await;
        let request = LockRequest { ttl_seconds: 86_400, wait_ms: 300_000, ..lock("k", "leaver") };
        let waiting = tokio::spawn(async move { client.lock(patient(request)).await });
        eventually("the call is queued", waiters(1)).await;
        waiting.abort();
        eventually("the waiter has left the queue", waiters(0)).await;
    }
    // A waiter also leaves the queue if its server merely stops renewing its 10 s lease. No lease
    // expired, which proves that the servers actively canceled the waits.
    let port = cluster.node(leader).http_address().expect("the HTTP port is open");
    assert_eq!(metric(port, "raftlock_session_ends_total{cause=\"expired\"}").await, 0);
    cluster.end().await;
}

/// The caller gets a retryable error instead of a broken connection.
#[tokio::test]
async fn a_waiter_gets_an_error_response_when_its_server_shuts_down() {
    let mut cluster = TestCluster::start(1).await;
    let mut client = cluster.client(0).await;
    assert!(client.lock(lock("k", "holder")).await.expect("a response").into_inner().success);
    let request = LockRequest { wait_ms: 300_000, ..lock("k", "waiter") };
    let waiting = tokio::spawn(async move { client.lock(patient(request)).await });
    eventually("the call is queued", async || (cluster.status(0).waiters == 1).then_some(())).await;
    cluster.stop(0).await;
    let rejected = waiting.await.expect("no panic").expect_err("nobody released the lock");
    assert_eq!(reason(&rejected), "NOT_SERVING");
}

/// The lock table initially grants a waiter only a short lease, in case the caller is gone. The
/// leader must extend that lease before it responds.
#[tokio::test]
async fn a_waiter_that_stays_connected_is_granted_its_full_ttl() {
    let cluster = TestCluster::start(3).await;
    for server in 0..3 {
        let mut client = cluster.client(server).await;
        let name = format!("k{server}");
        assert!(client.lock(lock(&name, "holder")).await.expect("a response").into_inner().success);
        let request = LockRequest { ttl_seconds: 3_600, wait_ms: 300_000, ..lock(&name, "waiter") };
        let mut waiter = client.clone();
        let waiting = tokio::spawn(async move { waiter.lock(patient(request)).await });
        eventually("the call is queued", async || {
            (cluster.status(cluster.leader().await).waiters == 1).then_some(())
        })
        .await;
        let unlock = UnlockRequest {
            resource_id: name.clone(),
            client_id: "holder".into(),
            ..Default::default()
        };
        assert!(client.unlock(unlock).await.expect("a response").into_inner().success);
        let granted = waiting.await.expect("no panic").expect("a response").into_inner();
        assert!(granted.success && granted.remaining_ms == 3_600_000, "{granted:?}");
        let seen = client
            .get_lock(GetLockRequest { resource_id: name, ..Default::default() })
            .await
            .expect("a response")
            .into_inner();
        assert!(seen.holders[0].remaining_ms > 3_500_000, "{seen:?}");
    }
    cluster.end().await;
}
