//! Periodic jobs that wait for their lock in a unary call.

use std::time::Duration;

use raftlock_harness::raw::{lock, patient};
use raftlock_proto::v1::{GetLockRequest, LockRequest, Schedule, UnlockRequest};
use raftlock_sim::world::scenario::scenario;
use tokio::time::sleep;

#[test]
fn a_periodic_run_keeps_its_start_time_when_the_leader_requeues_it() {
    scenario(async |cluster| {
        let [leader] = cluster.bootstrap().await;
        let mut client = cluster.raw_client(leader);
        assert!(client.lock(lock("job", "previous")).await.expect("granted").into_inner().success);
        let mut host = client.clone();
        let first = tokio::spawn(async move { host.lock(patient(run("host"))).await });
        sleep(Duration::from_secs(3)).await;

        // Make the leader requeue the run. A retry with the same request ID shares the first call's
        // queue entry. When the retry times out, that entry is removed. The first call is still
        // open, so the leader queues it again.
        let mut retry = tonic::Request::new(run("host"));
        retry.set_timeout(Duration::from_secs(1));
        client.lock(retry).await.expect_err("the retry times out");
        sleep(Duration::from_secs(1)).await;
        let request = GetLockRequest { resource_id: "job".to_owned(), ..Default::default() };
        let waiters = client.get_lock(request).await.expect("a response").into_inner().waiters;
        assert!(waiters[0].waiting_ms < 2_000, "the run was not requeued: {waiters:?}");

        client.unlock(unlock("previous")).await.expect("a response");
        assert!(first.await.expect("no panic").expect("a response").into_inner().success);
        client
            .unlock(UnlockRequest { keep_ms: 600_000, ..unlock("host") })
            .await
            .expect("a response");
        let skipped = client.lock(run("other")).await.expect("a response").into_inner();
        // The simulated wall clock does not advance, so the age of the run is just its wait before
        // the requeue.
        assert!(skipped.done && (3_950..=4_050).contains(&skipped.last_run_ms), "{skipped:?}");
    });
}

fn run(owner: &str) -> LockRequest {
    let schedule = Some(Schedule { period_ms: 3_600_000, ..Default::default() });
    LockRequest { request_id: "1".to_owned(), wait_ms: 600_000, schedule, ..lock("job", owner) }
}

fn unlock(owner: &str) -> UnlockRequest {
    UnlockRequest {
        resource_id: "job".to_owned(),
        client_id: owner.to_owned(),
        ..Default::default()
    }
}
