//! The basics of a three-server cluster: every server accepts requests, acknowledged locks survive
//! crashes, nothing is served without a quorum, and a lagging follower catches up from a snapshot.

use std::sync::Arc;
use std::time::Duration;

use raftlock_harness::cluster::{TestCluster, eventually, soon};
use raftlock_proto::v1::*;
use raftlock_server::clock::{Clock, SystemClock};
use raftlock_server::node::Environment;
use tonic::Code;

fn lock(name: &str, owner: &str) -> LockRequest {
    LockRequest {
        resource_id: name.into(),
        client_id: owner.into(),
        ttl_seconds: 600,
        ..Default::default()
    }
}

#[tokio::test]
async fn every_server_handles_calls_and_reports_the_same_cluster_id() {
    let cluster = TestCluster::start(3).await;
    let mut ids = Vec::new();
    for at in 0..3 {
        let mut client = cluster.client(at).await;
        let name = format!("job-{at}");
        let request = LockRequest { request_id: "1".into(), ..lock(&name, "worker-42") };
        let response = client.lock(request.clone()).await.expect("any server locks");
        ids.push(response.metadata().get("raftlock-cluster-id").expect("named").clone());
        let granted = response.into_inner();
        assert!(granted.success, "{granted:?}");
        assert_eq!(granted.message, "Lock acquired");
        let again = client.lock(request).await.expect("a retry").into_inner();
        assert_eq!((again.success, again.fencing_token), (true, granted.fencing_token));
        assert!(again.message.contains("already held by this client_id"), "{again:?}");

        let held = client
            .lock(lock(&name, "other"))
            .await
            .expect("a held lock is not an error")
            .into_inner();
        assert!(!held.success);
        assert_eq!(
            (held.holder.as_str(), held.fencing_token),
            ("worker-42", granted.fencing_token)
        );

        let view = client
            .get_lock(GetLockRequest { resource_id: name.clone(), ..Default::default() })
            .await
            .expect("read")
            .into_inner();
        assert_eq!(view.holders[0].fencing_token, granted.fencing_token);

        let unlock = UnlockRequest {
            resource_id: name,
            client_id: "worker-42".into(),
            ..Default::default()
        };
        let released = client.unlock(unlock).await.expect("any server unlocks").into_inner();
        assert_eq!((released.success, released.message.as_str()), (true, "Lock released"));
    }
    assert!(ids.windows(2).all(|pair| pair[0] == pair[1]), "{ids:?}");
    cluster.end().await;
}

#[tokio::test]
async fn a_follower_that_is_asked_not_to_forward_names_the_leader() {
    let cluster = TestCluster::start(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let mut request = tonic::Request::new(lock("k", "a"));
    request.metadata_mut().insert("raftlock-no-forward", "1".parse().expect("ASCII"));
    let status = cluster.client(follower).await.lock(request).await.expect_err("not the leader");
    assert_eq!(status.code(), Code::Unavailable);
    use tonic_types::StatusExt;
    let details = status.get_error_details();
    let info = details.error_info().expect("a reason");
    assert_eq!(info.reason, "NOT_LEADER");
    assert_eq!(info.metadata["leader_endpoint"], cluster.address(leader));
    cluster.end().await;
}

#[tokio::test]
async fn a_lock_survives_a_crash_of_the_leader_and_of_all_servers() {
    let mut cluster = TestCluster::start(3).await;
    let follower = cluster.follower().await;
    let granted =
        cluster.client(follower).await.lock(lock("k", "a")).await.expect("granted").into_inner();
    assert!(granted.success);

    let leader = cluster.leader().await;
    cluster.kill(leader).await;
    let token = eventually("the survivors serve", async || {
        let view = cluster
            .client(follower)
            .await
            .get_lock(GetLockRequest { resource_id: "k".into(), ..Default::default() })
            .await
            .ok()?;
        Some(view.into_inner().holders.first()?.fencing_token)
    });
    assert_eq!(token.await, granted.fencing_token);

    for at in (0..3).filter(|at| *at != leader) {
        cluster.kill(at).await;
    }
    for at in 0..3 {
        cluster.restart(at).await;
    }
    cluster.ready().await;
    for at in 0..3 {
        let held = eventually("each server responds again", async || {
            Some(cluster.client(at).await.lock(lock("k", "b")).await.ok()?.into_inner())
        });
        assert_eq!((held.await.holder.as_str(), granted.success), ("a", true));
    }
    let other = eventually("new grants", async || {
        Some(cluster.client(0).await.lock(lock("k2", "b")).await.ok()?.into_inner())
    });
    assert!(other.await.fencing_token > granted.fencing_token, "tokens rise across restarts");
    cluster.end().await;
}

#[tokio::test]
async fn a_follower_far_behind_is_caught_up_by_a_snapshot() {
    let mut cluster = TestCluster::start_with(3, |config| config.snapshot_log_bytes = 20_000).await;
    let down = cluster.follower().await;
    let had = cluster.nodes[down].as_ref().expect("it is up").status().last_log_index;
    cluster.stop(down).await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader).await;
    // Acquire locks until the leader has purged the log entries that the follower needs.
    let mut count = 0;
    let purged = eventually("the log is purged", async || {
        for _ in 0..50 {
            count += 1;
            let granted = client
                .lock(lock(&format!("lock-{count}"), &"x".repeat(200)))
                .await
                .ok()?
                .into_inner();
            assert!(granted.success);
        }
        let status = cluster.nodes[leader].as_ref()?.status();
        (status.purged_index > had).then_some(())
    });
    purged.await;
    cluster.restart(down).await;
    let server = cluster.nodes[down].as_ref().expect("it is up");
    soon("it finds the leader", server.ready()).await;
    let applied = cluster.nodes[leader].as_ref().expect("it is up").status().applied_index;
    eventually("the follower has caught up", async || {
        let status = cluster.nodes[down].as_ref()?.status();
        (status.applied_index >= applied && status.locks >= count).then_some(())
    })
    .await;
    cluster.end().await;
}

#[tokio::test]
async fn a_partitioned_leader_grants_nothing() {
    let cluster = TestCluster::start(3).await;
    let old = cluster.leader().await;
    let peers: Vec<String> =
        cluster.configs.iter().map(|config| config.peer_listen.clone()).collect();
    cluster.switchboard.isolate(&peers[old], &peers);
    let new = (old + 1) % 3;
    let granted = eventually("the majority grants", async || {
        let granted =
            cluster.client(new).await.lock(lock("k", "majority")).await.ok()?.into_inner();
        granted.success.then_some(granted)
    })
    .await;
    let mut request = tonic::Request::new(lock("k", "minority"));
    request.set_timeout(Duration::from_secs(2));
    let rejected = cluster.client(old).await.lock(request).await;
    assert!(
        rejected.as_ref().is_err() || !rejected.as_ref().is_ok_and(|a| a.get_ref().success),
        "{rejected:?}"
    );
    cluster.switchboard.heal();
    let held = eventually("the old leader follows", async || {
        Some(cluster.client(old).await.lock(lock("k", "late")).await.ok()?.into_inner())
    })
    .await;
    assert_eq!((held.holder.as_str(), held.fencing_token), ("majority", granted.fencing_token));
    cluster.end().await;
}

#[tokio::test]
async fn a_server_without_a_quorum_serves_neither_writes_nor_reads() {
    let mut cluster = TestCluster::start(3).await;
    // The call is retried in case the leader changes.
    let granted = eventually("a lock is granted", async || {
        Some(cluster.client(0).await.lock(lock("k", "a")).await.ok()?.into_inner())
    })
    .await;
    assert!(granted.success);
    // All servers crash. Only the former leader restarts: although it has the newest log and vote,
    // it must not serve alone.
    let alone = cluster.leader().await;
    for at in 0..3 {
        cluster.kill(at).await;
    }
    cluster.restart(alone).await;
    // An unready server retires used connections, which can cancel the next call on one. So each
    // call gets its own connection.
    let client = || cluster.client(alone);
    let watched = tokio::time::Instant::now();
    // Keep checking until the server has had time to campaign: more than twice the longest election
    // timeout of 3 s.
    while watched.elapsed() < Duration::from_secs(7) {
        let read = client()
            .await
            .get_lock(GetLockRequest { resource_id: "k".into(), ..Default::default() })
            .await;
        assert_eq!(read.expect_err("no quorum").code(), Code::Unavailable);
        let list = client().await.list_locks(ListLocksRequest::default()).await;
        assert_eq!(list.expect_err("no quorum").code(), Code::Unavailable);
        let write = client().await.lock(lock("k2", "a")).await;
        assert_eq!(write.expect_err("no quorum").code(), Code::Unavailable);
        let status = cluster.status(alone);
        assert!(!status.ready && status.leader_name.is_empty(), "{status:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // A second server restores the quorum.
    cluster.restart((alone + 1) % 3).await;
    let token = eventually("two servers form a quorum", async || {
        let view = cluster
            .client(alone)
            .await
            .get_lock(GetLockRequest { resource_id: "k".into(), ..Default::default() })
            .await
            .ok()?
            .into_inner();
        Some(view.holders.first()?.fencing_token)
    });
    assert_eq!(token.await, granted.fencing_token);
    cluster.end().await;
}

/// A clock that runs twice as fast as it should.
#[derive(Debug)]
struct DoubleTime(Arc<dyn Clock>);

impl Clock for DoubleTime {
    fn monotonic(&self) -> Duration {
        self.0.monotonic() * 2
    }

    fn unix_seconds(&self) -> u64 {
        self.0.unix_seconds()
    }
}

#[tokio::test]
async fn a_clock_that_runs_too_fast_is_reported_in_the_status() {
    let wrong = |at, environment: Environment| match at {
        0 => Environment { clock: Arc::new(DoubleTime(SystemClock::shared())), ..environment },
        _ => environment,
    };
    let cluster = TestCluster::start_on(3, |_| {}, wrong).await;
    let leader = cluster.leader().await;
    assert!(
        cluster
            .client(leader)
            .await
            .lock(lock("k", "a"))
            .await
            .expect("granted")
            .into_inner()
            .success
    );
    // Each server compares its own clock with cluster time, which follows the leader's clock. The
    // lock above keeps cluster time advancing. If the server with the fast clock is the leader, the
    // others see cluster time run ahead. If that server is a follower, it sees cluster time lag,
    // and the others see no difference.
    //
    // On a busy machine, a stalled leader can distort one comparison. The servers compare every few
    // seconds, so the test waits until all results are as expected.
    eventually("every server reports its clock comparison", async || {
        let leads = |at| cluster.status(at).node.is_some_and(|server| server.role == "leader");
        let wrong_leads = leads(0);
        let expected = |at| match (at == 0, wrong_leads) {
            (true, true) | (false, false) => "steady",
            (true, false) => "slow",
            (false, true) => "fast",
        };
        (0..3).all(|at| cluster.status(at).cluster_clock == expected(at)).then_some(())
    })
    .await;
    cluster.end().await;
}
