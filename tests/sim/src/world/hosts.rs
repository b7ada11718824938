//! Runs real servers on simulated hosts. Each host has turmoil's simulated network, a clock with an
//! adjustable rate, and a disk that loses unsynced data in a power cut.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::simdisk;
use raftlock_server::clock::Clock;
use raftlock_server::config::Config;
use raftlock_server::net::{BoxFuture, Connection, Listen, Net, RemoteEnd};
use raftlock_server::node::{Environment, Node, NodeError, Witness};
use raftlock_server::store::{FreeSpace, Space, Store, StoreError, Valve, WriterMode};
use tokio::sync::Notify;

use super::lock;

pub(crate) const CLIENT_PORT: u16 = 50051;
pub(crate) const PEER_PORT: u16 = 50052;

/// The servers that are up, by host.
pub(crate) type RunningServers = Arc<Mutex<BTreeMap<&'static str, Arc<Node>>>>;

/// Each host's [`Valve`], which lets the harness delay disk writes. A restarted server gets a
/// new one.
pub(crate) type Valves = Arc<Mutex<BTreeMap<&'static str, Valve>>>;

/// The servers that have exited with an error, by host.
pub(crate) type ExitErrors = Arc<Mutex<BTreeMap<&'static str, NodeError>>>;

/// The service manager of each host. A restarted server gets a new one.
pub(crate) type Managers = Arc<Mutex<BTreeMap<&'static str, ServiceManager>>>;

/// A stand-in for a service manager such as systemd. It can ask its server to stop, as
/// SIGTERM does.
#[derive(Clone, Default)]
pub(crate) struct ServiceManager {
    pub(crate) stop: Arc<Notify>,
    /// Whether the server should leave its cluster before it stops.
    pub(crate) leaves: Arc<AtomicBool>,
    /// Set once the server has stopped.
    pub(crate) has_stopped: Arc<AtomicBool>,
}

/// The hosts for which dials fail with "connection refused". A real kernel does this immediately if
/// no process is listening, whereas turmoil would queue the connection until the host restarts.
pub(crate) type ClosedHosts = Arc<Mutex<BTreeSet<&'static str>>>;

/// The hosts whose disks have little free space.
pub(crate) type LowDisks = Arc<Mutex<BTreeSet<&'static str>>>;

/// The peer ports of servers that restarted on a different port, which simulates a change of
/// address. This map plays the role of DNS. A server that resolves a seed's name gets the new port.
/// A server that dials a peer's stored address still uses the old one.
pub(crate) type Moved = Arc<Mutex<BTreeMap<&'static str, u16>>>;

/// How long a dial takes to fail with "connection refused": the shortest round trip.
const REFUSED_AFTER: Duration = Duration::from_millis(2);

/// The configuration of a simulated server.
pub(crate) fn config(host: &str, disk: String, seeds: &[&str], expect: usize) -> Config {
    let mut config = Config::new(host, disk);
    config.listen = format!("0.0.0.0:{CLIENT_PORT}");
    config.peer_listen = format!("0.0.0.0:{PEER_PORT}");
    config.insecure = true;
    config.seeds = seeds.iter().map(|seed| format!("{seed}:{PEER_PORT}")).collect();
    config.bootstrap_expect = Some(expect);
    config.ballast_bytes = 0;
    config
}

/// The simulated network, clock and disk of a server.
pub(crate) fn environment(
    rate: f64,
    witness: Option<Arc<dyn Witness>>,
    closed_hosts: ClosedHosts,
    moved: Moved,
) -> Environment {
    Environment {
        net: Arc::new(SimNet { closed_hosts, moved }),
        clock: Arc::new(SimClock { start: tokio::time::Instant::now(), rate }),
        vfs: Some(simdisk::VFS.to_owned()),
        writer: WriterMode::Inline,
        witness,
        ..Environment::default()
    }
}

/// Runs a server until its host crashes or `manager` stops it. If the server fails, records the
/// error in `ended`.
pub(crate) async fn serve(
    host: &'static str,
    config: Config,
    environment: Environment,
    servers: RunningServers,
    ended: ExitErrors,
    manager: ServiceManager,
) -> turmoil::Result {
    let why = match Node::start(config, environment).await {
        Ok(server) => {
            let server = Arc::new(server);
            lock(&servers).insert(host, server.clone());
            let why = tokio::select! {
                biased;
                why = server.failed() => Some(why),
                () = manager.stop.notified() => None,
            };
            lock(&servers).remove(host);
            let Some(why) = why else {
                let server = Arc::into_inner(server).expect("nobody else uses it while it runs");
                match manager.leaves.load(Ordering::Relaxed) {
                    true => server.leave().await?,
                    false => server.shutdown().await,
                }
                manager.has_stopped.store(true, Ordering::Relaxed);
                return std::future::pending().await;
            };
            // Simulate the exit of the process: stop the server without a graceful shutdown.
            if let Some(server) = Arc::into_inner(server) {
                server.abandon().await;
            }
            why
        }
        Err(why) => why,
    };
    lock(&ended).insert(host, why);
    std::future::pending().await
}

/// Describes the state of every server, for failure messages.
pub(crate) fn describe(servers: &RunningServers, ended: &ExitErrors) -> String {
    let servers = lock(servers);
    let views = servers.iter().map(|(host, server)| {
        let seen = server.status();
        let role = seen.node.map(|server| server.role).unwrap_or_default();
        let members: Vec<String> = seen
            .members
            .iter()
            .map(|member| format!("{}:{}:{}", member.name, member.role, member.state))
            .collect();
        format!(
            "{host} {role} term {} applied {} of {}, {} sessions, {} locks, {} waiters, members {members:?}",
            seen.term, seen.applied_index, seen.last_log_index, seen.sessions, seen.locks, seen.waiters
        )
    });
    format!("{}; ended {:?}", views.collect::<Vec<_>>().join("; "), *lock(ended))
}

#[derive(Debug)]
struct SimNet {
    closed_hosts: ClosedHosts,
    moved: Moved,
}

impl Net for SimNet {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let host = address.split(':').next().unwrap_or(address);
            if lock(&self.closed_hosts).contains(host) {
                tokio::time::sleep(REFUSED_AFTER).await;
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            Ok(Box::new(turmoil::net::TcpStream::connect(address).await?) as Connection)
        })
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        let host = address.split(':').next().unwrap_or(address);
        let moved = lock(&self.moved).get(host).map(|port| format!("{host}:{port}"));
        Box::pin(std::future::ready(Ok(vec![moved.unwrap_or_else(|| address.to_owned())])))
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>> {
        Box::pin(async move {
            let port = turmoil::net::TcpListener::bind(address).await?;
            Ok(Box::new(SimPort { port, address: address.to_owned() }) as Box<dyn Listen>)
        })
    }
}

struct SimPort {
    port: turmoil::net::TcpListener,
    address: String,
}

impl Listen for SimPort {
    fn address(&self) -> String {
        self.address.clone()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Connection, RemoteEnd)>> {
        Box::pin(async move {
            Ok((Box::new(self.port.accept().await?.0) as Connection, RemoteEnd::default()))
        })
    }
}

/// The free space of one host's disk.
#[derive(Debug)]
pub(crate) struct SimSpace {
    pub(crate) host: &'static str,
    pub(crate) low_disks: LowDisks,
}

impl FreeSpace for SimSpace {
    fn space(&self, _: &Store) -> Result<Space, StoreError> {
        let total_bytes = 1 << 40;
        let free_bytes = if lock(&self.low_disks).contains(self.host) { 0 } else { total_bytes };
        Ok(Space { free_bytes, total_bytes })
    }
}

/// A monotonic clock that starts with its server and has its own rate.
#[derive(Debug)]
struct SimClock {
    start: tokio::time::Instant,
    rate: f64,
}

impl Clock for SimClock {
    fn monotonic(&self) -> Duration {
        self.start.elapsed().mul_f64(self.rate)
    }

    fn unix_seconds(&self) -> u64 {
        1_800_000_000
    }
}
