//! Low disk space: the server rejects new locks with `DISK_LOW` but still serves existing ones, and
//! leadership moves to a server with enough space.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftlock::Client;
use raftlock_harness::cluster::{TestCluster, eventually};
use raftlock_proto::v1::*;
use raftlock_server::node::Environment;
use raftlock_server::store::{FreeSpace, Space, Store, StoreError};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::raw::{Stream, acquire};

const GIB: u64 = 1 << 30;

/// Fake disks: the free space that each server sees.
#[derive(Clone, Debug)]
pub struct Disks(Arc<Vec<AtomicU64>>);

impl Disks {
    pub fn roomy(count: usize) -> Disks {
        Disks(Arc::new((0..count).map(|_| AtomicU64::new(500 * GIB)).collect()))
    }

    pub fn set(&self, at: usize, free_bytes: u64) {
        self.0[at].store(free_bytes, Ordering::Relaxed);
    }

    pub fn environment(
        &self,
    ) -> impl Fn(usize, Environment) -> Environment + Send + Sync + 'static {
        let disks = self.clone();
        move |at, environment| Environment {
            space: Arc::new(Disk(disks.clone(), at)),
            ..environment
        }
    }
}

#[derive(Debug)]
struct Disk(Disks, usize);

impl FreeSpace for Disk {
    fn space(&self, _: &Store) -> Result<Space, StoreError> {
        let free_bytes = self.0.0[self.1].load(Ordering::Relaxed);
        Ok(Space { free_bytes, total_bytes: 1_000 * GIB })
    }
}

fn lock(name: &str, owner: &str) -> LockRequest {
    LockRequest {
        resource_id: name.into(),
        client_id: owner.into(),
        ttl_seconds: 60,
        ..Default::default()
    }
}

fn reason(status: &Status) -> String {
    status.get_error_details().error_info().map(|info| info.reason.clone()).unwrap_or_default()
}

#[tokio::test]
async fn a_server_low_on_disk_rejects_new_locks_and_serves_existing_ones() {
    let disks = Disks::roomy(1);
    let cluster =
        TestCluster::start_on(1, |config| config.ballast_bytes = 1 << 20, disks.environment())
            .await;
    let mut client = cluster.client(0).await;
    let old = LockRequest { request_id: "1".into(), ..lock("old", "a") };
    assert!(client.lock(old.clone()).await.expect("granted").into_inner().success);
    let sdk = Client::connect(&cluster.endpoints()).await.expect("it serves");
    let held = sdk.lock("held").await.expect("granted");
    let mut stream = Stream::open(&cluster, 0).await;
    let session = stream.session().await;
    stream.say([acquire(session, 1, "first".into())]).await;
    let token = stream.granted(1).await;
    let ballast = cluster.configs[0].data_dir.join("ballast");
    assert!(ballast.exists());

    disks.set(0, 20 << 20); // so low that the server also deletes its ballast file, which reserves space for this case
    let mut count = 0;
    let rejected = eventually("a new lock is rejected", async || {
        count += 1;
        client.lock(lock(&format!("new-{count}"), "a")).await.err()
    })
    .await;
    assert_eq!(
        (rejected.code(), reason(&rejected).as_str()),
        (Code::ResourceExhausted, "DISK_LOW")
    );
    let status = cluster.status(0);
    assert!(status.disk_low && status.ready, "{status:?}");
    assert_eq!(status.disk_free_bytes, 20 << 20);
    // Requests on session streams are rejected too: both an acquire in an open session, and opening
    // a new session.
    let error = sdk.lock("new").wait(Duration::from_secs(5)).await.expect_err("rejected");
    assert!(format!("{error:?}").contains("DISK_LOW"), "{error:?}");
    let other = Client::connect(&cluster.endpoints()).await.expect("connecting opens no session");
    let error = other.lock("new").wait(Duration::from_secs(5)).await.expect_err("rejected");
    assert!(format!("{error:?}").contains("DISK_LOW"), "{error:?}");
    eventually("the ballast file is deleted", async || (!ballast.exists()).then_some(())).await;

    // A retry gets the grant of the original request. If it were rejected, the client would hold
    // the lock without knowing it.
    let again = client.lock(old).await.expect("a retry is accepted").into_inner();
    assert!(again.success && again.message.contains("already held"), "{again:?}");
    assert_eq!(stream.session().await, session, "a retried open returns the same session");
    stream.say([acquire(session, 1, "first".into())]).await;
    assert_eq!(stream.granted(1).await, token);

    // Metadata updates need disk space too.
    assert!(held.annotate([("step", "2")]).await.is_err());
    // Existing locks can still be renewed and released.
    let renew = RenewRequest {
        resource_id: "old".into(),
        client_id: "a".into(),
        ttl_seconds: 90,
        ..Default::default()
    };
    assert!(client.renew(renew).await.expect("renewed").into_inner().success);
    held.release().await.expect("released");
    let unlock =
        UnlockRequest { resource_id: "old".into(), client_id: "a".into(), ..Default::default() };
    assert!(client.unlock(unlock).await.expect("released").into_inner().success);
    sdk.close().await;

    // The check has hysteresis: the server recovers only when free space is well above
    // the threshold.
    let low = 33 << 20;
    disks.set(0, low + low / 2 + (64 << 20));
    eventually("the free space is checked", async || {
        (cluster.status(0).disk_free_bytes > low).then_some(())
    })
    .await;
    assert!(cluster.status(0).disk_low, "the disk stays low between the two thresholds");
    disks.set(0, GIB);
    eventually("new locks are taken again", async || client.lock(lock("new", "a")).await.ok())
        .await;
    assert!(!cluster.status(0).disk_low);
    other.close().await;
    cluster.end().await;
}

#[tokio::test]
async fn leadership_moves_to_a_server_with_enough_disk_space() {
    let disks = Disks::roomy(3);
    let mut cluster = TestCluster::start_on(3, |_| {}, disks.environment()).await;
    let first = cluster.leader().await;
    disks.set(first, 1 << 20);
    let second = eventually("a server with free space is the leader", async || {
        let leader = cluster.leader().await;
        (leader != first).then_some(leader)
    })
    .await;
    assert!(cluster.status(first).disk_low);
    let granted = eventually("new locks are granted", async || {
        Some(cluster.client(first).await.lock(lock("k", "a")).await.ok()?.into_inner())
    })
    .await;
    assert!(granted.success, "the server with the low disk forwards to the leader");

    // The leader crashes. Of the two remaining servers, the one with free space becomes the leader.
    // If that takes longer than an election timeout, as on a busy machine, the server with the low
    // disk is elected first and then transfers leadership.
    let third = (0..3).find(|at| *at != first && *at != second).expect("there are three");
    cluster.kill(second).await;
    eventually("the server with free space is the leader", async || {
        let status = cluster.status(third);
        (status.ready && status.leader_name == cluster.configs[third].node_name).then_some(())
    })
    .await;

    // When all servers are low on space, the cluster still elects a leader and serves
    // existing locks.
    disks.set(third, 1 << 20);
    eventually("both are low", async || cluster.status(third).disk_low.then_some(())).await;
    cluster.restart(second).await;
    disks.set(second, 1 << 20);
    eventually("all are low", async || cluster.status(second).disk_low.then_some(())).await;
    let leader = cluster.leader().await;
    cluster.kill(leader).await;
    let left = (0..3).find(|at| *at != leader).expect("two are left");
    let unlock =
        || UnlockRequest { resource_id: "k".into(), client_id: "a".into(), ..Default::default() };
    let released = eventually("a held lock can be released", async || {
        Some(cluster.client(left).await.unlock(unlock()).await.ok()?.into_inner())
    })
    .await;
    assert!(released.success);
    cluster.end().await;
}
