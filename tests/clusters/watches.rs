//! Watches on a real cluster: a watcher never sees a lock's fencing token decrease, and converges
//! on the state of the lock table.

use std::collections::BTreeMap;

use raftlock::{Client, LockInfo, Watch};
use raftlock_harness::cluster::{PAUSE, TestCluster, eventually, lively, soon};

const LOCKS: usize = 20;

async fn client_of(endpoints: &str) -> Client {
    Client::builder().endpoints(endpoints).owner("a").connect().await.expect("a server responds")
}

/// Keeps acquiring and releasing locks, with some held at any time, until the future is dropped.
async fn change_locks(client: Client, first: usize) {
    let mut held = BTreeMap::new();
    for round in first..=usize::MAX {
        let at = round % LOCKS;
        match held.remove(&at) {
            Some(guard) => drop(guard),
            // An acquire may fail, or a lock may be lost, while there is no leader.
            None => drop(
                client
                    .lock(format!("k{at}"))
                    .try_acquire()
                    .await
                    .map(|guard| held.insert(at, guard)),
            ),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Fencing tokens by lock name.
type Tokens = BTreeMap<String, u64>;

/// The lock states that a watcher has received.
#[derive(Default)]
struct Seen {
    held: Tokens,
    highest: Tokens,
}

impl Seen {
    fn add(&mut self, lock: &LockInfo) {
        let Some(holder) = lock.holder() else {
            self.held.remove(&lock.name);
            return;
        };
        let (name, token) = (lock.name.clone(), holder.token.get());
        let before = self.highest.insert(name.clone(), token);
        assert!(before <= Some(token), "{name}: token {token} came after {before:?}");
        self.held.insert(name, token);
    }

    /// Reads from the watch until the received states match `table`.
    async fn until_it_has(&mut self, watch: &mut Watch, table: &Tokens) {
        while self.held != *table {
            let what = format!("told {:?}, and the table has {table:?}", self.held);
            self.add(&soon(&what, watch.next()).await.expect("a state"));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_on_all_servers_converge_on_the_state_of_the_lock_table() {
    let mut cluster = TestCluster::start(3).await;
    let all = cluster.endpoints();
    let mut writers = tokio::task::JoinSet::new();
    for first in [0, 7] {
        writers.spawn(change_locks(client_of(&all).await, first));
    }
    let mut watchers = tokio::task::JoinSet::new();
    let (tables, table) = tokio::sync::watch::channel(None::<Tokens>);
    let mut idle = client_of(&all).await.watch_all("k");
    for config in &cluster.configs {
        // Each client has only this server as its endpoint, so it reconnects when the
        // server restarts.
        let client = client_of(&config.listen).await;
        let mut table = table.clone();
        watchers.spawn(async move {
            let (mut watch, mut seen) = (client.watch_all("k"), Seen::default());
            let all = loop {
                tokio::select! {
                    lock = watch.next() => seen.add(&lock.expect("a state")),
                    all = table.wait_for(Option::is_some) => break all.expect("the sender is alive").clone(),
                }
            };
            seen.until_it_has(&mut watch, &all.unwrap_or_default()).await;
            seen.highest.len()
        });
    }
    let leader = cluster.leader().await;
    let reader = client_of(&all).await;
    let progress = async |reader: &Client| {
        let before = cluster_token(reader).await;
        eventually("locks are taken", async || {
            (cluster_token(reader).await > before + 40).then_some(())
        })
        .await;
    };
    progress(&reader).await;
    cluster.kill(leader).await;
    progress(&reader).await;
    cluster.restart(leader).await;
    cluster.ready().await;
    progress(&reader).await;
    // This drops the writers' guards, but their releases may still be in flight afterwards.
    writers.shutdown().await;
    let kept = reader.lock("k-last").await.expect("granted");
    let list = async || {
        let locks = reader.list("k").await.ok()?;
        Some(
            locks
                .into_iter()
                .filter_map(|lock| Some((lock.name, lock.token?.get())))
                .collect::<Tokens>(),
        )
    };
    let settled = eventually("only the last lock is held", async || {
        list().await.filter(|held| held.len() == 1)
    })
    .await;
    tables.send_replace(Some(settled.clone()));
    while let Some(seen) = watchers.join_next().await {
        assert_eq!(seen.expect("the watcher is right"), LOCKS + 1, "it was told of all locks");
    }
    Seen::default().until_it_has(&mut idle, &settled).await;
    drop(kept);
    cluster.end().await;
}

/// Acquires a lock and returns its fencing token, as a measure of how many grants the cluster
/// has made.
async fn cluster_token(client: &Client) -> u64 {
    eventually("a grant", async || Some(client.lock("probe").await.ok()?.token().get())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_on_a_partitioned_server_fails_over_to_another() {
    let cluster = TestCluster::start_with(3, lively).await;
    let leader = cluster.leader().await;
    // The client prefers the leader, so the watch runs on the server that is partitioned below.
    let watching = client_of(&cluster.endpoints()).await;
    let mut watch = watching.watch("k");
    assert!(watch.next().await.expect("a state").is_free());
    let others: Vec<_> =
        (0..3).filter(|at| *at != leader).map(|at| cluster.configs[at].listen.clone()).collect();
    let others = client_of(&others.join(",")).await;
    cluster.isolate(leader);
    let guard = others.lock("k").await.expect("granted by the next leader");
    let told = soon("the next state", watch.next()).await.expect("a state");
    assert_eq!(told.holder().map(|holder| holder.token), Some(guard.token()));
    cluster.end().await;
}
