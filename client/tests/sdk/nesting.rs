//! Tests acquiring a lock inside a block. Only a wait that can never end is an error.

use raftlock::{Client, Error};
use raftlock_testing::Cluster;
use raftlock_testing::wait::{eventually, soon};
use tokio::task::LocalSet;
use tokio::time::timeout;

use crate::support::s;

#[tokio::test(flavor = "multi_thread")]
async fn waiting_indefinitely_for_the_enclosing_lock_fails_immediately() {
    let cluster = Cluster::start(1).await;
    let client = cluster.connect().await;
    for (outer, inner) in [
        (client.lock("a"), client.lock("a")),
        (client.lock("a"), client.lock("a").shared()),
        (client.lock("a").shared(), client.lock("a")),
        (client.lock_all(["b", "a"]), client.lock_all(["c", "a"])),
    ] {
        let helper = async |_: &_| client.with_lock("other", async |_| inner.await).await;
        let nested = timeout(s(10.0), outer.with_lock(helper)).await.expect("no deadlock");
        let error = nested.unwrap().unwrap().unwrap_err();
        assert!(matches!(&error, Error::InvalidArgument(why) if why.contains("\"a\"")), "{error}");
    }

    let guard = client.lock("a").await.unwrap();
    let (inner, runtime) = (client.lock("a"), tokio::runtime::Handle::current());
    let nested = guard.run_blocking(move |_| runtime.block_on(inner.acquire()));
    let nested = soon("the thread returns", nested).await.unwrap();
    assert!(matches!(nested, Err(Error::InvalidArgument(_))), "{nested:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_locks_permits_and_limited_waits_may_nest() {
    let cluster = Cluster::start(1).await;
    let client = cluster.connect().await;
    for lock in [client.lock("a").shared(), client.lock("b").permits(1, 2)] {
        let nested = lock.clone().with_lock(async |_| lock.await.map(drop));
        nested.await.unwrap().unwrap();
    }

    let nested = client.with_lock("c", async |_| {
        assert!(client.lock("c").try_acquire().await.unwrap().is_none());
        client.lock("c").wait(s(0.01)).await
    });
    // On a stalled machine, the wait ends before the server responds.
    let waited = nested.await.unwrap();
    assert!(matches!(waited, Err(Error::WaitTimeout(_) | Error::Unavailable(_))), "{waited:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_task_may_wait_for_the_block_to_end() {
    let cluster = Cluster::start(1).await;
    let client = cluster.connect().await;
    let local = LocalSet::new();
    let spawn_waiters = async |_: &_| {
        let acquiring = client.lock("a").acquire();
        let spawned = tokio::spawn(async { acquiring.await.map(drop) });
        let acquiring = client.lock("a").acquire();
        let spawned_here = local.spawn_local(async { acquiring.await.map(drop) });
        local.run_until(has_waiters(&client, 2)).await;
        [spawned, spawned_here]
    };

    for waiter in client.with_lock("a", spawn_waiters).await.unwrap() {
        soon("the waiter gets the lock", local.run_until(waiter)).await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_cluster_may_have_a_lock_of_the_same_name() {
    let (east, west) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let (east, west) = (east.connect().await, west.connect().await);
    east.with_lock("a", async |_| west.lock("a").await.map(drop)).await.unwrap().unwrap();
}

async fn has_waiters(client: &Client, count: u32) {
    let are_queued = async || (client.get("a").await.ok()?.queue_length == count).then_some(());
    eventually("the waiters are queued", are_queued).await;
}
