//! A test cluster whose servers run in this process.

use std::sync::Arc;

use raftlock::Client;
use raftlock_proto::v1::StatusResponse;
use raftlock_server::config::Config;
use raftlock_server::node::{Environment, Node};

use crate::wait;
use crate::wires::{FreePorts, Switchboard, WiredNet};

/// A cluster of in-process servers. See the [crate documentation](crate) for an example.
pub struct Cluster {
    /// Each server's configuration, which is kept across restarts.
    pub configs: Vec<Config>,
    /// The servers, with `None` for each one that is down.
    pub nodes: Vec<Option<Node>>,
    /// Controls the network links between the servers.
    pub switchboard: Arc<Switchboard>,
    environment: Box<dyn Fn(usize, Environment) -> Environment + Send + Sync>,
    /// Keeps the ports reserved, so that a server can restart on the same ones.
    _ports: FreePorts,
    _dir: tempfile::TempDir,
}

impl Cluster {
    /// Bootstraps a cluster of `count` servers and waits until all of them are ready.
    ///
    /// # Panics
    /// If a server fails to start, or no leader is elected within [`PATIENCE`](crate::PATIENCE).
    pub async fn start(count: usize) -> Cluster {
        Cluster::start_with(count, |_| {}).await
    }

    /// Like [`start`](Cluster::start), but applies `change` to each server's configuration.
    ///
    /// # Panics
    /// See [`start`](Cluster::start).
    pub async fn start_with(count: usize, change: impl Fn(&mut Config)) -> Cluster {
        Cluster::start_on(count, change, |_, environment| environment).await
    }

    /// Like [`start_with`](Cluster::start_with), but `environment` can replace each server's
    /// dependencies, such as its clock or its free disk space check.
    ///
    /// # Panics
    /// See [`start`](Cluster::start).
    pub async fn start_on(
        count: usize,
        change: impl Fn(&mut Config),
        environment: impl Fn(usize, Environment) -> Environment + Send + Sync + 'static,
    ) -> Cluster {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let ports = FreePorts::take(count * 2);
        let seeds = &ports.addresses[..count];

        let configs = (0..count).map(|at| {
            let name = format!("n{}", at + 1);
            let mut config = Config::new(&name, dir.path().join(&name));
            config.peer_listen = seeds[at].clone();
            config.listen = ports.addresses[count + at].clone();
            config.seeds = seeds.to_vec();
            config.bootstrap_expect = Some(count);
            config.allow_volatile_data = true;
            config.ballast_bytes = 0;
            change(&mut config);
            config
        });
        let configs: Vec<Config> = configs.collect();

        let nodes = (0..count).map(|_| None).collect();
        let switchboard = Arc::new(Switchboard::default());
        let environment = Box::new(environment);
        let mut cluster =
            Cluster { nodes, configs, switchboard, environment, _ports: ports, _dir: dir };

        for at in 0..count {
            cluster.restart(at).await;
        }
        cluster.ready().await;
        cluster
    }

    /// Restarts a server that is down.
    ///
    /// # Panics
    /// If the server is already running or fails to start.
    pub async fn restart(&mut self, at: usize) {
        assert!(self.nodes[at].is_none(), "the server is already running");
        let config = self.configs[at].clone();
        let net =
            WiredNet { me: config.peer_listen.clone(), switchboard: self.switchboard.clone() };
        let environment =
            (self.environment)(at, Environment { net: Arc::new(net), ..Environment::default() });

        let started = Node::start_on_its_own_runtime(config, environment).await;
        self.nodes[at] = Some(started.expect("failed to start the server"));
    }

    /// Simulates a crash: the server stops without writing anything further or notifying its peers.
    ///
    /// # Panics
    /// If the server is not running.
    pub async fn kill(&mut self, at: usize) {
        self.nodes[at].take().expect("the server is not running").abandon().await;
    }

    /// Shuts a server down gracefully.
    ///
    /// # Panics
    /// If the server is not running.
    pub async fn stop(&mut self, at: usize) {
        self.nodes[at].take().expect("the server is not running").shutdown().await;
    }

    /// Partitions two servers: their open connections stall, and new ones are refused. Client
    /// connections are unaffected.
    pub fn cut(&self, one: usize, other: usize) {
        let (one, other) = (self.peer_address(one), self.peer_address(other));
        self.switchboard.cut(one, other);
        self.switchboard.cut(other, one);
    }

    /// Partitions a server from all other servers.
    pub fn isolate(&self, at: usize) {
        for other in 0..self.configs.len() {
            if other != at {
                self.cut(at, other);
            }
        }
    }

    /// Heals all partitions.
    pub fn heal(&self) {
        self.switchboard.heal();
    }

    /// Waits until every running server is ready, meaning that it is the leader or can reach
    /// the leader.
    ///
    /// # Panics
    /// If this takes longer than [`PATIENCE`](crate::PATIENCE).
    pub async fn ready(&self) {
        for node in self.nodes.iter().flatten() {
            wait::soon("a leader is elected", node.ready()).await;
        }
    }

    /// Waits until a server reports that it is the leader, and returns its index.
    ///
    /// # Panics
    /// If this takes longer than [`PATIENCE`](crate::PATIENCE).
    pub async fn leader(&self) -> usize {
        let leads = |node: &Option<Node>| {
            let status = node.as_ref().map(Node::status);
            status.is_some_and(|status| {
                status.ready && status.node.is_some_and(|node| node.role == "leader")
            })
        };
        wait::eventually("a leader is elected", async || self.nodes.iter().position(leads)).await
    }

    /// Returns the index of a running server that is not the leader.
    ///
    /// # Panics
    /// If there is no such server.
    pub async fn follower(&self) -> usize {
        let leader = self.leader().await;
        (0..self.nodes.len())
            .find(|at| *at != leader && self.nodes[*at].is_some())
            .expect("no follower is running")
    }

    /// Returns a running server.
    ///
    /// # Panics
    /// If the server is not running.
    pub fn node(&self, at: usize) -> &Node {
        self.nodes[at].as_ref().expect("the server is not running")
    }

    /// Returns a running server's status.
    ///
    /// # Panics
    /// If the server is not running.
    pub fn status(&self, at: usize) -> StatusResponse {
        self.node(at).status()
    }

    /// Returns all peer addresses, which identify the links in the [`Switchboard`].
    pub fn peers(&self) -> Vec<String> {
        self.configs.iter().map(|config| config.peer_listen.clone()).collect()
    }

    /// Returns a client configured with all servers as endpoints.
    ///
    /// # Panics
    /// If no server responds.
    pub async fn connect(&self) -> Client {
        Client::connect(self.endpoints()).await.expect("failed to connect to the cluster")
    }

    /// Returns a server's client address.
    pub fn address(&self, at: usize) -> String {
        self.configs[at].listen.clone()
    }

    /// Returns all client addresses, in the format that [`Client::connect`] accepts.
    pub fn endpoints(&self) -> String {
        let endpoints: Vec<String> =
            self.configs.iter().map(|config| format!("http://{}", config.listen)).collect();
        endpoints.join(",")
    }

    /// Shuts down all running servers gracefully. Dropping the cluster instead simulates a crash.
    pub async fn end(mut self) {
        for node in self.nodes.iter_mut().filter_map(Option::take) {
            node.shutdown().await;
        }
    }

    fn peer_address(&self, at: usize) -> &str {
        &self.configs[at].peer_listen
    }
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let up: Vec<bool> = self.nodes.iter().map(Option::is_some).collect();
        f.debug_struct("Cluster").field("up", &up).finish_non_exhaustive()
    }
}
