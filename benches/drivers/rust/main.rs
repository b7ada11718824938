//! Load through a Rust lock library:
//! `load raftlock|raftlock-drop|etcd-client|zookeeper-client|rslock`.
//! ../README.md describes the commands.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::env;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::task::JoinSet;
use tokio::time::Instant;
use zookeeper_client::{Acls, CreateMode, LockOptions, LockPrefix};

/// Longer than any run, so that no lease in etcd or Redis needs a renewal.
const LEASE_SECS: u32 = 600;

/// One caller's handle to the shared connection.
#[derive(Clone)]
enum Library {
    RaftLock(raftlock::Client),
    /// Drops each guard, and so does not wait for the release.
    RaftLockDrop(raftlock::Client),
    Etcd {
        client: Box<etcd_client::Client>,
        lease: i64,
    },
    ZooKeeper(zookeeper_client::Client),
    Redlock(rslock::LockManager),
}

impl Library {
    async fn connect(name: &str, endpoint: &str) -> Result<Library> {
        Ok(match name {
            "raftlock" => Library::RaftLock(connect_raftlock(endpoint).await?),
            "raftlock-drop" => Library::RaftLockDrop(connect_raftlock(endpoint).await?),
            "etcd-client" => Library::Etcd {
                client: etcd_client::Client::connect([endpoint], None).await?.into(),
                lease: 0,
            },
            "zookeeper-client" => {
                Library::ZooKeeper(zookeeper_client::Client::connect(endpoint).await?)
            }
            "rslock" => {
                let urls = endpoint.split(',').map(|server| format!("redis://{server}"));
                Library::Redlock(rslock::LockManager::new(urls.collect()))
            }
            _ => bail!("unknown library: {name}"),
        })
    }

    async fn close(self) {
        if let Library::RaftLock(client) | Library::RaftLockDrop(client) = self {
            client.close().await;
        }
    }

    async fn for_new_caller(&self) -> Result<Library> {
        let mut library = self.clone();
        // Callers with the same lease would not exclude each other.
        if let Library::Etcd { client, lease } = &mut library {
            *lease = client.lease_grant(LEASE_SECS.into(), None).await?.id();
        }
        Ok(library)
    }

    /// Acquires the lock, runs `work`, and releases the lock.
    async fn locked(&mut self, name: &str, work: impl Future<Output = ()>) -> Result<()> {
        match self {
            Library::RaftLock(client) => {
                let guard = client.lock(name).await?;
                work.await;
                guard.release().await?;
            }
            Library::RaftLockDrop(client) => {
                let _guard = client.lock(name).await?;
                work.await;
            }
            Library::Etcd { client, lease } => {
                let lock = client
                    .lock(name, Some(etcd_client::LockOptions::new().with_lease(*lease)))
                    .await?;
                work.await;
                client.unlock(lock.key()).await?;
            }
            Library::ZooKeeper(client) => {
                let parents = CreateMode::Persistent.with_acls(Acls::anyone_all());
                let options =
                    LockOptions::new(Acls::anyone_all()).with_ancestor_options(parents)?;
                let lock =
                    client.lock(LockPrefix::new_curator(name, "lock-")?, b"", options).await?;
                work.await;
                client.delete(lock.lock_path(), None).await?;
                // Dropping the lock would send a second delete, in the background.
                std::mem::forget(lock);
            }
            Library::Redlock(manager) => {
                let lock =
                    manager.acquire_no_guard(name, Duration::from_secs(LEASE_SECS.into())).await?;
                work.await;
                manager.unlock(&lock).await;
            }
        }
        Ok(())
    }
}

async fn connect_raftlock(endpoints: &str) -> Result<raftlock::Client> {
    let mut builder = raftlock::Client::builder().endpoints(endpoints);
    if let Ok(directory) = env::var("RAFTLOCK_TLS") {
        builder = builder.tls(directory);
    }
    if let Ok(seconds) = env::var("LOAD_MAX_HOLD_SECS") {
        builder = builder.default_max_hold(Duration::from_secs(seconds.parse()?));
    }
    Ok(builder.connect().await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    let name = env::args().nth(1).context("the library's name is missing")?;
    let mut kept: HashMap<(usize, String), Library> = HashMap::new();
    for line in std::io::stdin().lines() {
        let line = line?;
        let [workload, count, seconds, endpoint] = line.split(' ').collect::<Vec<_>>()[..] else {
            bail!("invalid command: {line}")
        };
        let count = count.parse()?;
        let time = Duration::from_secs_f64(seconds.parse()?);

        let (done, took) = match workload {
            "kept" => {
                let library = match kept.entry((count, endpoint.to_owned())) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => entry.insert(Library::connect(&name, endpoint).await?),
                };
                run(library, "pairs", count, time).await?
            }
            "close" => {
                for (_, library) in kept.drain() {
                    library.close().await;
                }
                (0, Duration::ZERO)
            }
            _ => {
                let library = Library::connect(&name, endpoint).await?;
                let result = run(&library, workload, count, time).await?;
                library.close().await;
                result
            }
        };
        println!("{done} {}", took.as_secs_f64());
    }
    Ok(())
}

async fn run(
    library: &Library,
    workload: &str,
    count: usize,
    time: Duration,
) -> Result<(u64, Duration)> {
    let mut callers = Vec::new();
    for number in 0..count {
        let name =
            if workload == "pairs" { format!("/bench-{number}") } else { "/bench-hot".to_owned() };
        callers.push((library.for_new_caller().await?, name));
    }
    if let ("block", [(library, name)]) = (workload, &mut callers[..]) {
        let block = async {
            println!("start");
            tokio::time::sleep(time).await;
        };
        library.locked(name, block).await?;
        return Ok((1, time));
    }
    pairs(callers.clone(), time / 10).await?;
    println!("start");
    let began = Instant::now();
    Ok((pairs(callers, time).await?, began.elapsed()))
}

async fn pairs(callers: Vec<(Library, String)>, time: Duration) -> Result<u64> {
    let deadline = Instant::now() + time;
    let running = JoinSet::from_iter(callers.into_iter().map(|(mut library, name)| async move {
        let mut done = 0;
        while Instant::now() < deadline {
            library.locked(&name, async { done += 1 }).await?;
        }
        Ok(done)
    }));
    running.join_all().await.into_iter().sum()
}
