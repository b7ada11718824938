//! Unary commands that share a commit.
//!
//! A *handover* is a release together with the grant to the next waiter. A command *lingers* when
//! the leader delays it briefly so that it can share a commit with later ones. A *routine* renewal
//! arrives on schedule, after a third of the TTL. A *tick* is a log entry that the leader commits
//! periodically to advance cluster time.

use std::time::Duration;

use raftlock_harness::raw::{lock, patient};
use raftlock_proto::v1::{Counters, GetLockRequest, LockRequest, RenewRequest, UnlockRequest};
use raftlock_sim::world::scenario::{Cluster, Server, scenario};
use tokio::time::sleep;

#[test]
fn a_handover_takes_one_commit_and_grants_the_full_ttl() {
    scenario(async |cluster| {
        let [leader] = cluster.bootstrap().await;
        let mut client = cluster.raw_client(leader);
        let fencing_token =
            client.lock(lock("k", "ann")).await.expect("granted").into_inner().fencing_token;
        let mut waiter = client.clone();
        let waiting = tokio::spawn(async move { waiter.lock(patient(wait("bob"))).await });
        cluster.until("the call is parked", || cluster.status(leader).waiters == 1).await;

        let before = after_a_tick(cluster, leader).await;
        let (resource_id, client_id) = ("k".to_owned(), "ann".to_owned());
        let release = UnlockRequest { resource_id, client_id, fencing_token, ..Default::default() };
        assert!(client.unlock(release).await.expect("a response").into_inner().success);
        let granted = waiting.await.expect("no panic").expect("a response").into_inner();
        assert_eq!((granted.message.as_str(), granted.remaining_ms), ("Lock acquired", 60_000));
        assert_eq!(counters(cluster, leader).batches, before.batches + 1);
    });
}

#[test]
fn only_an_acquire_that_joins_a_long_queue_lingers() {
    scenario(async |cluster| {
        let [leader] = cluster.bootstrap().await;
        let mut client = cluster.raw_client(leader);
        assert!(client.lock(lock("k", "ann")).await.expect("granted").into_inner().success);
        let mut queued_ms = Vec::new();
        for number in 1..=5 {
            let before = after_a_tick(cluster, leader).await;
            let (mut waiter, request) =
                (client.clone(), patient(wait(&format!("waiter-{number}"))));
            tokio::spawn(async move { waiter.lock(request).await });
            cluster.until("the call is parked", || cluster.status(leader).waiters == number).await;
            queued_ms.push(queued_ms_since(cluster, leader, before));
        }
        assert!(matches!(queued_ms[..], [0, 0, 0, 0, 40..=45]), "{queued_ms:?}");
        let request = GetLockRequest { resource_id: "k".to_owned(), ..Default::default() };
        let waiters = client.get_lock(request).await.expect("a response").into_inner().waiters;
        assert_eq!(waiters[0].owner, "waiter-1");
    });
}

#[test]
fn a_routine_renewal_lingers_and_an_early_one_does_not() {
    scenario(async |cluster| {
        let [leader] = cluster.bootstrap().await;
        let mut client = cluster.raw_client(leader);
        let request = LockRequest { ttl_seconds: 6, ..lock("k", "ann") };
        assert!(client.lock(request).await.expect("granted").into_inner().success);
        let mut renew_after = async |pause: Duration| {
            sleep(pause).await;
            let before = after_a_tick(cluster, leader).await;
            let (resource_id, client_id) = ("k".to_owned(), "ann".to_owned());
            let renewal = RenewRequest { resource_id, client_id, ..Default::default() };
            assert!(client.renew(renewal).await.expect("a response").into_inner().success);
            queued_ms_since(cluster, leader, before)
        };
        let queued_ms =
            [renew_after(Duration::ZERO).await, renew_after(Duration::from_secs(2)).await];
        assert!(matches!(queued_ms, [0, 40..=45]), "{queued_ms:?}");
    });
}

fn wait(owner: &str) -> LockRequest {
    LockRequest {
        request_id: "1".to_owned(),
        wait_ms: 600_000,
        answer_ms: 600_000,
        ..lock("k", owner)
    }
}

fn counters(cluster: &Cluster, leader: Server) -> Counters {
    cluster.status(leader).counters.expect("the leader has counters")
}

/// Waits for a tick on an idle leader, so that no tick disturbs the measurement that follows.
/// Returns the leader's counters.
async fn after_a_tick(cluster: &Cluster, leader: Server) -> Counters {
    let before = counters(cluster, leader).batches;
    cluster.until("a tick is committed", || counters(cluster, leader).batches > before).await;
    counters(cluster, leader)
}

/// How long commands have waited in the proposal queue since `before`.
fn queued_ms_since(cluster: &Cluster, leader: Server, before: Counters) -> u64 {
    (counters(cluster, leader).queued_us - before.queued_us) / 1_000
}
