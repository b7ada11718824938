//! Waiting unary calls keep their queue positions across leader changes and server shutdowns.

use std::time::Duration;

use raftlock_harness::cluster::{PAUSE, TestCluster, eventually, lively};
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::*;
use tokio::task::JoinHandle;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::raw::{lock, patient, reason};

type Waiting = JoinHandle<Result<LockResponse, Status>>;

/// Spawns a call to server `at` that waits for the lock `k`.
async fn spawn_waiter(cluster: &TestCluster, at: usize, owner: &'static str) -> Waiting {
    let mut client = cluster.client(at).await;
    let request = LockRequest { wait_ms: 300_000, request_id: "1".into(), ..lock("k", owner) };
    tokio::spawn(async move { Ok(client.lock(patient(request)).await?.into_inner()) })
}

/// Like [`spawn_waiter`], but retries while the server is unavailable.
async fn spawn_retrying_waiter(cluster: &TestCluster, at: usize, owner: &'static str) -> Waiting {
    let mut client = cluster.client(at).await;
    let request = LockRequest { wait_ms: 300_000, request_id: "1".into(), ..lock("k", owner) };
    tokio::spawn(async move {
        loop {
            match client.lock(patient(request.clone())).await {
                Err(status) if status.code() == Code::Unavailable => {
                    tokio::time::sleep(PAUSE).await
                }
                response => return Ok(response?.into_inner()),
            }
        }
    })
}

/// Starts a cluster in which `holder` holds the lock `k` and two waiters queue for it in order.
/// Each waiter is given as its server's offset from the leader's index, and its owner name.
async fn start(waiters: [(usize, &'static str); 2]) -> (TestCluster, usize, [Waiting; 2]) {
    let cluster = TestCluster::start_with(3, lively).await;
    let leader = cluster.leader().await;
    let held = eventually("the lock is taken", async || {
        Some(cluster.client(leader).await.lock(lock("k", "holder")).await.ok()?.into_inner())
    });
    assert!(held.await.success);
    let mut waiting = Vec::new();
    for (from_leader, owner) in waiters {
        waiting.push(spawn_waiter(&cluster, (leader + from_leader) % 3, owner).await);
        let count = waiting.len() as u64;
        eventually("the call is queued", async || {
            (cluster.status(leader).waiters == count).then_some(())
        })
        .await;
    }
    (cluster, leader, waiting.try_into().expect("two"))
}

/// Releases the lock, and checks that both waiters are granted it in queue order.
async fn assert_fifo_grants(
    cluster: TestCluster,
    at: usize,
    owners: [&str; 2],
    waiting: [Waiting; 2],
) {
    let (mut holder, mut token) = ("holder", 0);
    for (owner, waiting) in owners.into_iter().zip(waiting) {
        eventually("it is released", async || {
            let (resource_id, client_id) = ("k".to_owned(), holder.to_owned());
            let unlock = UnlockRequest { resource_id, client_id, ..Default::default() };
            cluster.client(at).await.unlock(unlock).await.ok()
        })
        .await;
        let granted =
            waiting.await.expect("no panic").unwrap_or_else(|status| panic!("{owner}: {status:?}"));
        assert!(granted.success && granted.fencing_token > token, "{owner}: {granted:?}");
        (holder, token) = (owner, granted.fencing_token);
    }
    cluster.end().await;
}

#[tokio::test]
async fn calls_keep_waiting_across_a_leadership_transfer() {
    let (cluster, leader, waiting) = start([(0, "at-the-leader"), (1, "at-a-follower")]).await;
    let mut admin = AdminClient::connect(format!("http://{}", cluster.address(leader)))
        .await
        .expect("it is up");
    let transfer =
        ChangeMembersRequest { change: Some(Change::TransferLeader(String::new())), force: false };
    admin.change_members(transfer).await.expect("done");
    assert_fifo_grants(cluster, leader, ["at-the-leader", "at-a-follower"], waiting).await;
}

#[tokio::test]
async fn calls_keep_waiting_when_the_leader_crashes() {
    let (mut cluster, leader, waiting) = start([(1, "first"), (2, "second")]).await;
    cluster.kill(leader).await;
    assert_fifo_grants(cluster, (leader + 1) % 3, ["first", "second"], waiting).await;
}

/// Shuts down the first waiter's server. That waiter is told to retry, does so on another server,
/// and is still served first.
async fn check_queue_position_survives_shutdown(from_leader: usize) {
    let (mut cluster, leader, [first, second]) =
        start([(from_leader, "first"), (2, "second")]).await;
    let (stops, stays) = ((leader + from_leader) % 3, (leader + 2) % 3);
    let server = cluster.nodes[stops].take().expect("it is up");
    let stopping = tokio::spawn(server.shutdown());
    let status = first.await.expect("no panic").expect_err("nobody has released the lock");
    assert_eq!(
        (status.code(), reason(&status).as_str()),
        (Code::Unavailable, "NOT_SERVING"),
        "{status:?}"
    );
    let pause = status.get_details_retry_info().and_then(|info| info.retry_delay);
    assert!(pause.is_some_and(|pause| pause < Duration::from_secs(1)), "{pause:?}");
    let first = spawn_retrying_waiter(&cluster, stays, "first").await;
    stopping.await.expect("no panic");
    assert_fifo_grants(cluster, stays, ["first", "second"], [first, second]).await;
}

#[tokio::test]
async fn a_waiter_on_a_leader_that_shuts_down_keeps_its_queue_position() {
    check_queue_position_survives_shutdown(0).await;
}

#[tokio::test]
async fn a_waiter_on_a_follower_that_shuts_down_keeps_its_queue_position() {
    check_queue_position_survives_shutdown(1).await;
}
