//! SDK clients that acquire and release locks while a scenario runs. None of their calls may fail.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use raftlock::{Client, LockGuard};
use tokio::task::{JoinHandle, spawn_local};

use super::{Cluster, now};
use crate::history::History;

const CLIENTS: usize = 3;

/// The number of locks that the clients compete for.
const HOT_LOCKS: usize = 2;

/// A client's pause between two acquires.
const PAUSE: Duration = Duration::from_millis(150);

/// A background load of three clients. Each client keeps every tenth lock that it acquires until
/// the scenario ends.
pub struct Load {
    cluster: Cluster,
    progress: Progress,
    tasks: Vec<JoinHandle<Vec<LockGuard>>>,
}

#[derive(Clone)]
struct Progress {
    history: History,
    grants: Rc<Cell<usize>>,
    is_stopped: Rc<Cell<bool>>,
}

impl Load {
    /// Starts the clients.
    pub fn start(cluster: &Cluster) -> Load {
        let progress = Progress {
            history: History::with_clock(now),
            grants: Rc::default(),
            is_stopped: Rc::default(),
        };
        let start = |at| spawn_local(work(at, cluster.client(&format!("c{at}")), progress.clone()));
        Load { cluster: cluster.clone(), tasks: (0..CLIENTS).map(start).collect(), progress }
    }

    /// Waits for 20 more grants.
    pub async fn continues(&self) {
        let grants = &self.progress.grants;
        let before = grants.get();
        self.cluster.until("the clients get locks", || grants.get() >= before + 20).await;
    }

    /// Stops the clients, checks their history, and checks that the cluster still has every lock
    /// that they kept.
    pub async fn finish(self) {
        self.progress.is_stopped.set(true);
        let mut kept = Vec::new();
        for task in self.tasks {
            kept.extend(task.await.expect("a panic fails the scenario"));
        }
        self.progress.history.check().expect("the history is valid");
        let reader = self.cluster.client("reader");
        let mut held = BTreeSet::new();
        for lock in reader.list("").await.expect("the locks are listed") {
            let info = reader.get(&lock.name).await.expect("the lock is read");
            held.extend(info.holders.iter().map(|holder| (lock.name.clone(), holder.token.get())));
        }
        let durable =
            self.progress.history.check_durable(&held).expect("no acknowledged grant is lost");
        assert_eq!(durable, kept.len(), "every lock that was kept is still held");
    }
}

/// Runs one client, and returns the locks that it kept.
async fn work(
    at: usize,
    client: Client,
    Progress { history, grants, is_stopped }: Progress,
) -> Vec<LockGuard> {
    let mut kept = Vec::new();
    for round in (0..).take_while(|_| !is_stopped.get()) {
        let keeps = round % 10 == 0;
        let name = if keeps {
            format!("kept-{at}-{round}")
        } else {
            format!("hot-{}", (at + round) % HOT_LOCKS)
        };
        let asked = history.now();
        let guard =
            client.lock(&name).ttl(Duration::from_secs(20)).await.expect("no acquire fails");
        let hold = history.granted(&format!("c{at}"), &name, guard.token().get(), asked);
        if keeps {
            kept.push(guard);
        } else {
            history.releasing(hold);
            guard.release().await.expect("no release fails");
            history.released(hold);
        }
        grants.update(|grants| grants + 1);
        tokio::time::sleep(PAUSE).await;
    }
    kept
}
