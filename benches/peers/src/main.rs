//! Takes and releases locks of etcd or Redis as fast as they allow, and prints how many pairs that were in a second.
//!
//! With `pairs` each client has a lock of its own; with `hot` all want the same. `run` beside this crate starts the servers.

#![allow(clippy::disallowed_methods, reason = "it measures real time")]

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use etcd_client::LockOptions;
use redis::aio::MultiplexedConnection;

/// Longer than any run, so that nothing has to be renewed.
const LEASE: Duration = Duration::from_secs(600);

/// The clients of Redis share so many connections. Those of etcd share one to the leader, as those of RaftLock's SDK do.
const REDIS_CONNECTIONS: usize = 4;

/// Deletes a lock only if its owner still has it.
const RELEASE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) else return 0 end";

enum Client {
    /// With a lease of its own: one lease holds a lock only once.
    Etcd(Box<etcd_client::Client>, i64),
    /// With the name of the owner.
    Redis(MultiplexedConnection, String, redis::Script),
}

impl Client {
    async fn etcd(endpoints: &str, count: usize) -> Result<Vec<Client>> {
        for endpoint in endpoints.split(',') {
            let mut server = etcd_client::Client::connect([endpoint], None).await?;
            let status = server.status().await?;
            if status.header().is_some_and(|header| header.member_id() == status.leader()) {
                let mut clients = Vec::new();
                for _ in 0..count {
                    let lease = server.lease_grant(LEASE.as_secs() as i64, None).await?.id();
                    clients.push(Client::Etcd(Box::new(server.clone()), lease));
                }
                return Ok(clients);
            }
        }
        bail!("none of {endpoints} leads")
    }

    async fn redis(endpoint: &str, count: usize) -> Result<Vec<Client>> {
        let mut connections = Vec::new();
        for _ in 0..REDIS_CONNECTIONS {
            connections.push(redis::Client::open(endpoint)?.get_multiplexed_async_connection().await?);
        }
        let each = connections.into_iter().cycle().take(count).enumerate();
        Ok(each
            .map(|(at, it)| Client::Redis(it, format!("owner-{at}"), redis::Script::new(RELEASE)))
            .collect())
    }

    async fn pair(&mut self, name: &str) -> Result<()> {
        match self {
            Client::Etcd(server, lease) => {
                let held = server.lock(name, Some(LockOptions::new().with_lease(*lease))).await?;
                server.unlock(held.key()).await?;
            }
            Client::Redis(server, owner, release) => {
                let mut set = redis::cmd("SET");
                set.arg(name).arg(&*owner).arg("NX").arg("EX").arg(LEASE.as_secs());
                let granted: Option<String> = set.query_async(server).await?;
                ensure!(granted.is_some(), "{name} is held, and Redis has no queue to wait in");
                let deleted: i64 = release.key(name).arg(&*owner).invoke_async(server).await?;
                ensure!(deleted == 1, "{name} was lost");
            }
        }
        Ok(())
    }

    /// Counts the pairs that end in time.
    async fn work(mut self, name: String, end: Instant) -> Result<u64> {
        let mut pairs = 0;
        loop {
            self.pair(&name).await?;
            if Instant::now() >= end {
                return Ok(pairs);
            }
            pairs += 1;
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [peer, endpoints, workload, count, secs] = &arguments[..] else {
        bail!("usage: peers etcd|redis ENDPOINTS pairs|hot CLIENTS SECS");
    };
    let (count, secs): (usize, u64) = (count.parse()?, secs.parse()?);
    let clients = match (&**peer, &**workload) {
        ("etcd", "pairs" | "hot") => Client::etcd(endpoints, count).await?,
        ("redis", "pairs") => Client::redis(endpoints, count).await?,
        _ => bail!("there is no workload {workload} for {peer}"),
    };
    let end = Instant::now() + Duration::from_secs(secs);
    let tasks = clients.into_iter().enumerate().map(|(at, client)| {
        tokio::spawn(client.work(format!("lock-{}", if workload == "hot" { 0 } else { at }), end))
    });
    let mut pairs = 0;
    for task in tasks.collect::<Vec<_>>() {
        pairs += task.await??;
    }
    println!("{}", pairs as f64 / secs as f64);
    Ok(())
}
