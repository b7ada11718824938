//! Tests `Coordinator`, the API for managing locks by name on an embedded server: the behavior and
//! errors of each call.

use std::sync::Arc;
use std::time::Duration;

use raftlock::LostReason;
use raftlock_harness::cluster::{eventually, soon};
use raftlock_server::node::Environment;
use raftlock_server::{Coordinator, CoordinatorError, Node, NodeBuilder, NodeError};
use raftlock_sim::simdisk::{self, Disk};

const LONG: Duration = Duration::from_secs(600);
const SHORT: Duration = Duration::from_secs(4);

fn config(dir: &std::path::Path) -> NodeBuilder {
    crate::embedded::embedded(dir).name("me")
}

/// Starts a coordinator on a single-server cluster.
async fn single_server(dir: &std::path::Path) -> Arc<Coordinator> {
    let coordinator = Coordinator::new("127.0.0.1:0", Vec::<String>::new(), config(dir));
    in_time(coordinator.connect()).await.expect("it starts");
    Arc::new(coordinator)
}

pub async fn in_time<T>(what: impl Future<Output = T>) -> T {
    soon("a response from the server", what).await
}

fn is_not_held(result: Result<(), CoordinatorError>) -> bool {
    matches!(result, Err(CoordinatorError::NotHeld { .. }))
}

#[tokio::test]
async fn a_lock_can_be_acquired_inspected_and_released() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let coordinator = single_server(dir.path()).await;
    let token = coordinator.lock("k", LONG).await.expect("granted");
    assert_eq!(coordinator.token("k"), Some(token));
    let locks = coordinator.locks();
    assert_eq!((locks.len(), locks[0].name.as_str(), locks[0].token), (1, "k", token));
    assert!(locks[0].remaining > LONG / 2, "{locks:?}");
    let info = coordinator.client().expect("connected").get("k").await.expect("a response");
    assert_eq!((info.holders[0].owner.as_str(), info.holders[0].token), ("me", token));

    let lost = coordinator.lost("k").expect("held");
    coordinator.release("k").await.expect("released");
    assert_eq!(in_time(lost).await, LostReason::Released);
    assert_eq!((coordinator.token("k"), coordinator.locks()), (None, vec![]));
    assert!(is_not_held(coordinator.release("k").await));
    assert!(is_not_held(coordinator.renew("k", LONG).await));
    assert!(coordinator.lost("k").is_err());
    assert!(coordinator.lock("k", LONG).await.expect("granted") > token);
    coordinator.shutdown().await;
}

#[tokio::test]
async fn a_lock_expires_after_its_ttl_even_if_its_holder_is_alive() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let coordinator = single_server(dir.path()).await;
    let token = coordinator.lock("k", SHORT).await.expect("granted");
    assert_eq!(in_time(coordinator.lost("k").expect("held")).await, LostReason::Expired);
    assert_eq!(coordinator.token("k"), None);
    assert!(is_not_held(coordinator.renew("k", LONG).await));
    // The holder sees its lease expire slightly before the cluster does. A new request therefore
    // waits briefly, and is then granted.
    assert!(in_time(coordinator.lock("k", LONG)).await.expect("granted") > token);
    coordinator.shutdown().await;
}

#[tokio::test]
async fn a_renewal_can_lengthen_or_shorten_the_lease() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let coordinator = single_server(dir.path()).await;
    let remaining = || coordinator.locks()[0].remaining;
    coordinator.lock("k", LONG).await.expect("granted");
    coordinator.renew("k", 2 * LONG).await.expect("renewed");
    assert!(remaining() > LONG);
    coordinator.renew("k", SHORT).await.expect("renewed");
    assert!(remaining() <= SHORT);
    assert_eq!(in_time(coordinator.lost("k").expect("held")).await, LostReason::Expired);
    coordinator.shutdown().await;
}

#[tokio::test]
async fn lock_waits_for_another_holder_and_try_lock_does_not() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let coordinator = single_server(dir.path()).await;
    let other = coordinator.client().expect("connected").lock("k").await.expect("granted");
    assert_eq!(coordinator.try_lock("k", LONG).await.expect("a response"), None);
    let waiting = tokio::spawn({
        let coordinator = coordinator.clone();
        async move { coordinator.lock("k", LONG).await }
    });
    let client = coordinator.client().expect("connected");
    eventually("it waits", async || (client.get("k").await.ok()?.queue_length == 1).then_some(()))
        .await;
    assert!(matches!(coordinator.lock("k", LONG).await, Err(CoordinatorError::InUse { .. })));
    assert!(is_not_held(coordinator.release("k").await), "the lock is not granted yet");
    let token = other.token();
    other.release().await.expect("released");
    assert!(in_time(waiting).await.expect("no panic").expect("granted") > token);
    assert!(matches!(coordinator.try_lock("k", LONG).await, Err(CoordinatorError::InUse { .. })));
    assert!(coordinator.try_lock("free", LONG).await.expect("a response").is_some());
    coordinator.shutdown().await;
}

#[tokio::test]
async fn a_dropped_lock_call_leaves_the_queue_and_can_be_retried() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let coordinator = single_server(dir.path()).await;
    let client = coordinator.client().expect("connected");
    let other = client.lock("k").await.expect("granted");
    let waited =
        tokio::time::timeout(Duration::from_millis(100), coordinator.lock("k", LONG)).await;
    assert!(waited.is_err(), "it is held by another");
    eventually("the queue empties", async || {
        (client.get("k").await.ok()?.queue_length == 0).then_some(())
    })
    .await;
    other.release().await.expect("released");
    in_time(coordinator.lock("k", LONG)).await.expect("the lock can be requested again");
    coordinator.shutdown().await;
}

#[tokio::test]
async fn concurrent_renewals_and_a_release_run_in_call_order() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let coordinator = single_server(dir.path()).await;
    for _ in 0..20 {
        coordinator.lock("k", LONG).await.expect("granted");
        let (first, released, second) = in_time(async {
            tokio::join!(
                coordinator.renew("k", 2 * LONG),
                coordinator.release("k"),
                coordinator.renew("k", 2 * LONG)
            )
        })
        .await;
        first.expect("it was first");
        released.expect("it waited for the renewal");
        assert!(is_not_held(second));
        assert_eq!(coordinator.token("k"), None);
    }
    coordinator.shutdown().await;
}

#[tokio::test]
async fn calls_fail_while_disconnected_and_work_after_reconnecting() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let coordinator =
        Arc::new(Coordinator::new("127.0.0.1:0", Vec::<String>::new(), config(dir.path())));
    let is_not_connected = |error| matches!(error, CoordinatorError::NotConnected);
    assert!(is_not_connected(coordinator.lock("k", LONG).await.expect_err("no server")));
    assert!(is_not_connected(coordinator.client().expect_err("no server")));
    assert!(coordinator.members().is_empty());
    in_time(coordinator.connect()).await.expect("it starts");
    let token = coordinator.lock("k", LONG).await.expect("granted");
    let _held = coordinator.client().expect("connected").lock("other").await.expect("granted");
    let waiting = tokio::spawn({
        let coordinator = coordinator.clone();
        async move { coordinator.lock("other", LONG).await }
    });
    let client = coordinator.client().expect("connected");
    eventually("it waits", async || {
        (client.get("other").await.ok()?.queue_length == 1).then_some(())
    })
    .await;

    let of_another_task = tokio::spawn({
        let coordinator = coordinator.clone();
        async move { coordinator.lock("busy", LONG).await }
    });
    in_time(of_another_task).await.expect("no panic").expect("granted");

    in_time(coordinator.shutdown()).await;
    assert!(is_not_connected(in_time(waiting).await.expect("no panic").expect_err("shut down")));
    assert!(is_not_connected(coordinator.renew("k", LONG).await.expect_err("shut down")));
    assert_eq!(coordinator.token("k"), None);
    in_time(coordinator.connect()).await.expect("it starts again");
    assert!(in_time(coordinator.lock("k", LONG)).await.expect("shutdown released it") > token);
    let busy = coordinator.client().expect("connected").get("busy").await.expect("a response");
    assert!(!busy.is_free(), "the other task may still be working");
    coordinator.shutdown().await;
}

#[tokio::test]
async fn calls_report_the_error_of_a_failed_server() {
    let disk = simdisk::mount("coordinator-fails", Disk::new());
    let environment = Environment { vfs: Some(simdisk::VFS.to_owned()), ..Environment::default() };
    let config = config("coordinator-fails".as_ref()).environment(environment);
    let coordinator = Coordinator::new("127.0.0.1:0", Vec::<String>::new(), config);
    in_time(coordinator.connect()).await.expect("it starts");
    coordinator.lock("k", LONG).await.expect("granted");
    let lost = coordinator.lost("k").expect("held");
    disk.lock().expect("not poisoned").kill();
    assert!(matches!(in_time(coordinator.failed()).await, NodeError::Store(_)));
    assert_eq!(in_time(lost).await, LostReason::ClientClosed);
    let error = in_time(coordinator.lock("other", LONG)).await.expect_err("the server has failed");
    assert!(matches!(error, CoordinatorError::Node(NodeError::Store(_))), "{error}");
    assert!(is_not_held(coordinator.renew("k", LONG).await));
    in_time(coordinator.shutdown()).await;
    simdisk::unmount("coordinator-fails");
}

#[tokio::test]
async fn a_coordinator_can_be_shut_down_during_cluster_discovery() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    // No server listens at the seed address.
    let seeds = raftlock_testing::wires::FreePorts::take(1);
    let coordinator =
        Arc::new(Coordinator::new("127.0.0.1:0", &seeds.addresses, config(dir.path())));
    let connecting = tokio::spawn({
        let coordinator = coordinator.clone();
        async move { coordinator.connect().await }
    });
    eventually("the server starts", async || coordinator.client().ok()).await;
    in_time(coordinator.shutdown()).await;
    let ended = in_time(connecting).await.expect("no panic");
    assert!(matches!(ended, Err(CoordinatorError::NotConnected)), "{ended:?}");
}

#[tokio::test]
async fn connect_reports_an_invalid_server_configuration() {
    let coordinator =
        Coordinator::new("nowhere", ["127.0.0.1:7946"], Node::builder().data_dir("x"));
    let error = coordinator.connect().await.expect_err("an invalid address");
    assert!(error.to_string().contains("bind"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_waits_for_another_tasks_release() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let coordinator =
        Arc::new(Coordinator::new("127.0.0.1:0", Vec::<String>::new(), config(dir.path())));
    in_time(coordinator.connect()).await.expect("it starts");
    let holder = coordinator.clone();
    let (granted, is_granted) = tokio::sync::oneshot::channel();
    let holding = tokio::spawn(async move {
        holder.lock("k", LONG).await.expect("granted");
        let lost = holder.lost("k").expect("held");
        granted.send(()).expect("the test waits");
        lost.await;
        holder.release("k").await
    });
    in_time(is_granted).await.expect("no panic");

    in_time(coordinator.shutdown()).await;
    in_time(holding).await.expect("no panic").expect("released");
}
