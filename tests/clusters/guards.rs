//! The SDK's `LockGuard` against a real cluster: an application that blocks its thread, futures
//! dropped at critical moments, and a process that exits right after dropping its guard.

use std::time::{Duration, Instant};

use raftlock::Client;
use raftlock_harness::cluster::{PATIENCE, PAUSE, TestCluster, eventually, soon};

async fn client(cluster: &TestCluster, owner: &str) -> Client {
    Client::builder()
        .endpoints(cluster.endpoints())
        .owner(owner)
        .connect()
        .await
        .expect("a server responds")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[allow(clippy::disallowed_methods, reason = "the harness measures with its own clock")]
async fn a_blocked_application_keeps_its_lock() {
    let cluster = TestCluster::start(3).await;
    let watcher = client(&cluster, "watcher").await;
    let (endpoints, ttl) = (cluster.endpoints(), Duration::from_secs(5));
    let (taken, told) = tokio::sync::oneshot::channel();
    let (seen, done) = std::sync::mpsc::channel::<()>();
    let application = std::thread::spawn(move || {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let client = Client::builder()
                .endpoints(endpoints)
                .owner("blocked")
                .connect()
                .await
                .expect("the server responds");
            let guard = client.lock("k").ttl(ttl).await.expect("granted");
            taken.send(guard.token().get()).expect("the test listens");
            // This blocks the only worker: no task of this runtime runs.
            std::thread::sleep(ttl * 3 / 2);
            assert!(guard.is_held(), "{:?}", guard.state());
            done.recv().expect("the test has finished checking");
            client.close().await;
        });
    });
    let token = told.await.expect("granted");
    let begun = Instant::now();
    while begun.elapsed() < ttl * 3 / 2 {
        let info = watcher.get("k").await.expect("read");
        assert_eq!(info.holders[0].token.get(), token, "held all the time");
        assert!(watcher.lock("k").try_acquire().await.expect("a response").is_none());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    seen.send(()).expect("the application waits");
    tokio::task::spawn_blocking(|| application.join()).await.expect("joined").expect("no panic");
    watcher.close().await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acquire_that_is_dropped_leaves_neither_waiter_nor_holder() {
    let cluster = TestCluster::start(3).await;
    let (holder, hasty) = (client(&cluster, "holder").await, client(&cluster, "hasty").await);
    let guard = holder.lock("k").await.expect("granted");
    // The future is dropped while it is queued.
    let queued = tokio::spawn({
        let hasty = hasty.clone();
        async move { hasty.lock("k").await }
    });
    eventually("queued", async || (holder.get("k").await.ok()?.queue_length == 1).then_some(()))
        .await;
    queued.abort();
    eventually("no ghost waiter", async || {
        (holder.get("k").await.ok()?.queue_length == 0).then_some(())
    })
    .await;
    guard.release().await.expect("released");

    // The future is dropped at about the moment of its grant: the release of the lock and the drop
    // race, fifty times.
    for round in 0..50u64 {
        let guard = holder.lock("k").await.expect("granted");
        let queued = tokio::spawn({
            let hasty = hasty.clone();
            async move { drop(hasty.lock("k").await) }
        });
        eventually("queued", async || {
            (holder.get("k").await.ok()?.queue_length == 1).then_some(())
        })
        .await;
        let released = tokio::spawn(guard.release());
        tokio::time::sleep(Duration::from_micros(round * 40)).await;
        queued.abort();
        released.await.expect("no panic").expect("released");
        eventually("no orphan holder", async || {
            holder.get("k").await.ok()?.is_free().then_some(())
        })
        .await;
    }
    holder.close().await;
    hasty.close().await;
    cluster.end().await;
}

const CHILD: &str = "RAFTLOCK_TEST_CHILD_ENDPOINTS";
const CHILD_ENDS_BY: &str = "RAFTLOCK_TEST_CHILD_ENDS_BY";

/// The child process of the next test: it drops its guard and exits.
#[test]
fn child_drops_its_guard_and_ends() {
    let Ok(endpoints) = std::env::var(CHILD) else { return };
    let ends_by = std::env::var(CHILD_ENDS_BY).expect("the parent test sets it");
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let client = Client::connect(endpoints).await.expect("the server responds");
        drop(client.lock("k").ttl(Duration::from_secs(600)).await.expect("granted"));
        println!("it had the lock");
        match ends_by.as_str() {
            "close" => client.close().await,
            "exit" => std::process::exit(0), // exits without dropping the client
            _ => {}
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guard_dropped_just_before_process_exit_still_releases_its_lock() {
    let cluster = TestCluster::start(3).await;
    let next = client(&cluster, "next").await;
    for ends_by in ["close", "exit", "return"] {
        let ended = tokio::process::Command::new(std::env::current_exe().expect("this test"))
            .args(["--exact", "guards::child_drops_its_guard_and_ends", "--nocapture"])
            .envs([(CHILD, cluster.endpoints().as_str()), (CHILD_ENDS_BY, ends_by)])
            .output()
            .await
            .expect("it runs");
        let said = String::from_utf8_lossy(&ended.stdout);
        assert!(ended.status.success() && said.contains("it had the lock"), "{ends_by}: {said}");
        let guard = next.lock("k").wait(PATIENCE).await.expect(ends_by);
        guard.release().await.expect("released");
    }
    next.close().await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_semaphore_and_multi_lock_guards_work_against_a_real_cluster() {
    let cluster = TestCluster::start(3).await;
    let (a, b) = (client(&cluster, "a").await, client(&cluster, "b").await);
    // Shared locks are compatible with each other, but not with an exclusive lock.
    let (one, two) =
        (a.lock("s").shared().await.expect("a"), b.lock("s").shared().await.expect("b"));
    assert!(a.lock("s").try_acquire().await.expect("a response").is_none());
    drop((one, two));
    eventually("free again", async || a.get("s").await.ok()?.is_free().then_some(())).await;
    // Permits can be taken up to the capacity.
    let both = (
        a.lock("p").permits(2, 3).await.expect("2 of 3"),
        b.lock("p").permits(1, 3).await.expect("1 of 3"),
    );
    assert!(b.lock("p").permits(1, 3).try_acquire().await.expect("a response").is_none());
    drop(both);
    // Acquiring several locks is all or nothing.
    let held = b.lock("y").await.expect("granted");
    assert!(a.lock_all(["x", "y"]).try_acquire().await.expect("a response").is_none());
    assert!(a.get("x").await.expect("read").is_free(), "neither lock was acquired");
    held.release().await.expect("released");
    let all = a.lock_all(["x", "y"]).await.expect("granted");
    assert_eq!(a.get("x").await.expect("read").holders[0].token, all.token());
    // The error of a wait that timed out names the holder.
    let error = b.lock("x").wait(Duration::from_millis(200)).await.expect_err("held");
    assert!(error.to_string().contains('a'), "{error}");
    drop(all);
    a.close().await;
    assert!(b.get("x").await.expect("read").is_free(), "close waits for the release");
    b.close().await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[allow(clippy::disallowed_methods, reason = "the harness measures with its own clock")]
async fn a_lock_delay_postpones_the_next_grant_after_a_loss_but_not_after_a_release() {
    let cluster = TestCluster::start(3).await;
    let (partitioned, delay) = (cluster.follower().await, Duration::from_secs(2));
    let first = Client::builder()
        .endpoints(&cluster.configs[partitioned].listen)
        .connect()
        .await
        .expect("the server responds");

    let others: Vec<_> = (0..3)
        .filter(|at| *at != partitioned)
        .map(|at| cluster.configs[at].listen.clone())
        .collect();
    let next = Client::connect(others.join(",")).await.expect("the other servers respond");

    // A lock delay keeps a lock unavailable for a while after its holder has lost it. It must not
    // apply after a normal release. If it did, a delay this long would make the test time out.
    let guard = first.lock("k").lock_delay(PATIENCE).await.expect("granted");
    let granted = async || {
        let guard = soon("the next grant", next.lock("k").acquire()).await.expect("granted");
        (Instant::now(), guard)
    };
    let (released, (_, again)) = tokio::join!(guard.release(), granted());
    released.expect("released");

    again.release().await.expect("released");

    let guard =
        first.lock("k").ttl(Duration::from_secs(4)).lock_delay(delay).await.expect("granted");
    cluster.isolate(partitioned);
    let lost = async {
        // The last time at which the guard was certainly held.
        let mut held = Instant::now();
        while let (now, true) = (Instant::now(), guard.is_held()) {
            held = now;
            tokio::time::sleep(PAUSE).await;
        }
        held
    };
    let (lost, (at, _again)) = tokio::join!(lost, granted());
    assert!(at >= lost + delay, "lost, and granted {:?} later", at.saturating_duration_since(lost));
    cluster.end().await;
}
