//! Three servers and two gateways on loopback, connected through the fault-injecting proxies of
//! `raftlock_faults`.
//!
//! Faults apply to a pair of hosts, so a proxy must know which host has connected. The source
//! address does not tell, because all hosts share the loopback address. So each gateway gets its
//! own proxy to each server. That is impossible between servers, because a server advertises one
//! address to all its peers. The proxy of a peer port therefore looks up which process owns
//! each connection.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use raftlock_faults::{Host, Links};
use tokio::net::TcpListener;
use tokio::task::block_in_place;

use super::gateway::GatewayProcess;
use crate::support::Processes;

pub const SERVERS: usize = 3;
pub const GATEWAYS: usize = 2;

/// Raft timeouts that are longer than the defaults, to tolerate a busy machine, but short enough
/// for an election during a fault.
pub const TIMEOUTS: &[&str] = &["--heartbeat=100ms", "--election-min=500ms", "--election-max=1s"];

pub fn gateway_host(at: usize) -> Host {
    Host::client(at)
}

/// The test process, in which all clients run.
pub fn clients_host() -> Host {
    Host::client(GATEWAYS)
}

pub struct Deployment {
    pub cluster: Processes,
    pub gateways: Vec<GatewayProcess>,
    /// The addresses of the proxies in front of the gateways.
    pub gateway_addresses: Vec<String>,
    pub links: Links,
    pids: Pids,
}

impl Deployment {
    pub async fn start(seed: u64, timeouts: &[&str]) -> Deployment {
        let (links, pids) = (Links::new(seed), Pids::default());
        let mut cluster = Processes::of(SERVERS, timeouts);
        let mut seeds = Vec::new();
        for (at, server) in cluster.servers.iter_mut().enumerate() {
            seeds.push(
                open_proxy(&links, Sender::Peer(pids.clone()), Host::server(at), &server.peer)
                    .await,
            );
            server.args.push(format!("--peer-advertise={}", seeds[at]));
        }
        for server in &mut cluster.servers {
            let flag =
                server.args.iter().position(|arg| arg == "--seeds").expect("servers have seeds");
            server.args[flag + 1] = seeds.join(",");
        }
        let (mut gateways, mut gateway_addresses) = (Vec::new(), Vec::new());
        for at in 0..GATEWAYS {
            let (host, mut endpoints) = (gateway_host(at), Vec::new());
            for (to, server) in cluster.servers.iter().enumerate() {
                endpoints.push(
                    open_proxy(&links, Sender::Known(host), Host::server(to), &server.listen).await,
                );
            }
            let gateway = GatewayProcess::new(&endpoints.join(","));
            gateway_addresses.push(
                open_proxy(&links, Sender::Known(clients_host()), host, gateway.address()).await,
            );
            gateways.push(gateway);
        }
        let mut deployment = Deployment { cluster, gateways, gateway_addresses, links, pids };
        (0..SERVERS).for_each(|at| deployment.start_server(at));
        deployment.cluster.ready().await;
        (0..GATEWAYS).for_each(|at| deployment.start_gateway(at));
        deployment
    }

    pub fn start_server(&mut self, at: usize) {
        self.cluster.spawn(at);
        self.pids.set(Host::server(at), self.cluster.pid(at));
    }

    pub fn start_gateway(&mut self, at: usize) {
        let gateway = &mut self.gateways[at];
        gateway.spawn();
        gateway.wait_until_listening();
    }
}

/// How a proxy identifies the host that connects to it.
enum Sender {
    Known(Host),
    Peer(Pids),
}

/// Returns the address of a new proxy for `target`, which runs until the test's runtime shuts down.
async fn open_proxy(links: &Links, sender: Sender, to: Host, target: &str) -> String {
    let links = links.clone();
    let target: SocketAddr = target.parse().expect("an IP address and a port");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((near, source)) = listener.accept().await {
            let from = match &sender {
                Sender::Known(host) => Some(*host),
                Sender::Peer(pids) => block_in_place(|| pids.owner(source.port(), address.port())),
            };
            if let Some(from) = from {
                tokio::spawn(links.clone().forward(near, from, to, target));
            }
        }
    });
    address.to_string()
}

/// The current process of each server.
#[derive(Clone, Default)]
struct Pids(Arc<Mutex<BTreeMap<Host, u32>>>);

impl Pids {
    fn set(&self, host: Host, pid: u32) {
        self.0.lock().expect("not poisoned").insert(host, pid);
    }

    /// The server that opened the connection between these ports. `None` if the connection is gone.
    fn owner(&self, source: u16, destination: u16) -> Option<Host> {
        let (source, destination) = (format!(":{source:04X}"), format!(":{destination:04X}"));
        let sockets = std::fs::read_to_string("/proc/net/tcp").expect("procfs is mounted");
        // The second and third columns are the local and the remote address, and the tenth is
        // the inode.
        let inode = sockets.lines().find_map(|line| {
            let mut columns = line.split_whitespace().skip(1);
            let is_match =
                columns.next()?.ends_with(&source) && columns.next()?.ends_with(&destination);
            columns.nth(6).filter(|_| is_match)
        })?;
        let socket = PathBuf::from(format!("socket:[{inode}]"));
        let owns = |pid: u32| {
            let mut files =
                std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            files.any(|file| std::fs::read_link(file.path()).is_ok_and(|link| link == socket))
        };
        let pids = self.0.lock().expect("not poisoned").clone();
        pids.into_iter().find(|(_, pid)| owns(*pid)).map(|(host, _)| host)
    }
}
