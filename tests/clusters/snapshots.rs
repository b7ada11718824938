//! Large snapshots: taking or sending one does not block clients, and an interrupted transfer
//! resumes where it stopped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use raftlock_harness::cluster::{TestCluster, calm, eventually, lively};
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::*;
use raftlock_server::config::Config;
use tonic::transport::Channel;

/// Bytes of metadata in each lock, close to the maximum.
const METADATA_BYTES: usize = 4_000;

/// Number of locks in the table. Its snapshot has about 6 MB: many chunks, but small enough for a
/// debug build, which checks the table after each batch.
const LOCKS: usize = 1_500;

fn heavy(number: usize) -> LockRequest {
    let metadata = BTreeMap::from([("m".to_owned(), "x".repeat(METADATA_BYTES))]);
    LockRequest {
        resource_id: format!("heavy-{number}"),
        client_id: "loader".into(),
        ttl_seconds: 600,
        metadata: metadata.into_iter().collect(),
        ..Default::default()
    }
}

/// Starts a cluster, stops a follower, and fills the lock table until that follower can catch up
/// only from a large snapshot. Returns the cluster and the indexes of the leader and the
/// stopped follower.
async fn loaded(timers: impl Fn(&mut Config)) -> (TestCluster, usize, usize) {
    let change = |config: &mut Config| {
        config.snapshot_log_bytes = 1 << 19;
        timers(config);
    };
    let mut cluster = TestCluster::start_with(3, change).await;
    let down = cluster.follower().await;
    let had = cluster.status(down).last_log_index;
    cluster.stop(down).await;
    let leader = cluster.leader().await;
    let client = cluster.client(leader).await;
    load(&client, LOCKS).await;
    let all = cluster.status(leader).applied_index;
    eventually(
        "a snapshot covers all locks, and the entries that the follower needs are purged",
        async || {
            load(&client, 50).await;
            // The leader checks only twice a second whether a snapshot is due. Pause, so that the
            // log does not grow much in between.
            tokio::time::sleep(Duration::from_millis(100)).await;
            let status = cluster.status(leader);
            (status.purged_index > had && status.snapshot_index >= all).then_some(())
        },
    )
    .await;
    (cluster, leader, down)
}

/// Acquires the first `count` locks, or renews them.
async fn load(client: &RaftLockClient<Channel>, count: usize) {
    let calls = stream::iter(0..count).map(|number| {
        let mut client = client.clone();
        async move { client.lock(heavy(number)).await.expect("granted") }
    });
    calls.buffer_unordered(64).for_each(async |_| {}).await;
}

/// A background task that acquires and releases a lock in a loop, and counts the completed cycles.
struct Prober {
    stop: Arc<AtomicBool>,
    completed: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<()>,
}

impl Prober {
    fn start(mut client: RaftLockClient<Channel>) -> Prober {
        let (stop, completed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stopped, count) = (stop.clone(), completed.clone());
        let task = tokio::spawn(async move {
            while !stopped.load(Ordering::Relaxed) {
                let name = "probe".to_owned();
                let lock = LockRequest {
                    resource_id: name.clone(),
                    client_id: "prober".into(),
                    ..Default::default()
                };
                assert!(client.lock(lock).await.expect("granted").into_inner().success);
                let unlock = UnlockRequest {
                    resource_id: name,
                    client_id: "prober".into(),
                    ..Default::default()
                };
                assert!(client.unlock(unlock).await.expect("released").into_inner().success);
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        Prober { stop, completed, task }
    }

    fn completed(&self) -> u64 {
        self.completed.load(Ordering::Relaxed)
    }

    async fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("every call succeeded");
    }
}

async fn caught_up(cluster: &TestCluster, server: usize, index: u64) {
    eventually("the server has caught up", async || {
        (cluster.status(server).applied_index >= index).then_some(())
    })
    .await;
}

/// The link is cut whenever it has carried half the size of the snapshot. A transfer that restarted
/// from the beginning would never finish.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_snapshot_transfer_resumes_where_it_stopped() {
    /// The link carries 3 MB between two cuts. About 2 MB of that goes to log entries and to the
    /// four snapshot chunks that are lost in transit. The rest delivers at least two of the
    /// snapshot's roughly 24 chunks.
    const CUTS_MAX: usize = 12;
    // The test uses short timeouts, because the leader notices a broken link only after an
    // election timeout.
    let (mut cluster, leader, down) = loaded(lively).await;
    let (from, to) = (cluster.peers()[leader].clone(), cluster.peers()[down].clone());
    let applied = cluster.status(leader).applied_index;
    let half = (LOCKS * METADATA_BYTES / 2) as u64;
    let mut cuts = 0;
    cluster.switchboard.cut_after(&from, &to, half);
    cluster.restart(down).await;
    loop {
        let done = eventually("the link is cut, or the transfer is complete", async || {
            let done = cluster.status(down).applied_index >= applied;
            (done || cluster.switchboard.is_cut(&from, &to)).then_some(done)
        })
        .await;
        if done {
            break;
        }
        cuts += 1;
        assert!(cuts <= CUTS_MAX, "the transfer restarts from the beginning after each cut");
        cluster.switchboard.cut_after(&from, &to, half);
        cluster.switchboard.heal();
    }
    println!("{cuts} cuts");
    assert!(cuts > 0, "no link was cut");
    assert!(cluster.status(down).locks as usize >= LOCKS);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_continue_while_large_snapshots_are_taken_and_sent() {
    let (mut cluster, leader, down) = loaded(calm).await;
    let client = cluster.client(leader).await;
    let term = cluster.status(leader).term;
    let prober = Prober::start(client.clone());

    let snapshot = cluster.status(leader).snapshot_index;
    load(&client, LOCKS).await;
    eventually("a snapshot of the large table was taken", async || {
        load(&client, 50).await;
        (cluster.status(leader).snapshot_index > snapshot).then_some(())
    })
    .await;
    let while_taken = prober.completed();
    assert!(while_taken > 0, "no call completed while the snapshot was taken");

    // Commits also continue while the snapshot is sent to the follower.
    let applied = cluster.status(leader).applied_index;
    cluster.restart(down).await;
    caught_up(&cluster, down, applied).await;
    let while_sent = prober.completed() - while_taken;
    prober.stop().await;
    println!("completed {while_taken} while taken, {while_sent} while sent");
    assert!(while_sent > 0, "no call completed while the snapshot was sent");
    assert_eq!(cluster.status(leader).term, term, "there was no election");
    cluster.end().await;
}
