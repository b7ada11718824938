//! The demo's three in-process servers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftlock_server::config::Config;
use raftlock_server::node::{Environment, Node};
use raftlock_testing::wires::FreePorts;

use crate::os::scratch::free_ports;
use crate::output::failure::{Failure, chain};
use crate::output::print;

const NAMES: [&str; 3] = ["server-1", "server-2", "server-3"];

/// How long the servers may take to elect a leader, on a busy machine.
const ELECTION_LIMIT: Duration = Duration::from_secs(30);

/// The demo's cluster. A killed server restarts with the same data and ports.
pub struct DemoServers {
    running: BTreeMap<String, Node>,
    directory: PathBuf,
    /// The peer ports, followed by the client ports.
    ports: FreePorts,
}

impl DemoServers {
    pub async fn start(directory: &Path) -> Result<DemoServers, Failure> {
        let ports = free_ports(2 * NAMES.len())?;
        let mut servers =
            DemoServers { running: BTreeMap::new(), directory: directory.to_owned(), ports };
        servers.start_missing().await?;
        Ok(servers)
    }

    /// Starts the servers that are not running.
    pub async fn start_missing(&mut self) -> Result<(), Failure> {
        let (peers, clients) = self.ports.addresses.split_at(NAMES.len());
        for (at, name) in NAMES.into_iter().enumerate() {
            if self.running.contains_key(name) {
                continue;
            }

            let mut config = Config::new(name, self.directory.join(name));
            config.cluster_name = format!("demo-{}", std::process::id());
            config.listen = clients[at].clone();
            config.peer_listen = peers[at].clone();
            config.seeds = peers.to_vec();
            config.bootstrap_expect = Some(NAMES.len());
            config.allow_volatile_data = true;
            config.ballast_bytes = 0;

            let started = Node::start(config, Environment::default()).await;
            let server =
                started.map_err(|error| Failure::Other(format!("{name}: {}", chain(&error))))?;
            self.running.insert(name.to_owned(), server);
        }
        Ok(())
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.ports.addresses[NAMES.len()..].to_vec()
    }

    /// Waits until all running servers agree on a running leader, and returns its name.
    pub async fn leader(&self) -> Result<String, Failure> {
        let agreed = async {
            loop {
                let leaders: Vec<String> =
                    self.running.values().map(|server| server.status().leader_name).collect();
                let is_agreed =
                    |leader: &String| self.running.contains_key(leader) && *leader == leaders[0];
                if leaders.iter().all(is_agreed) {
                    return leaders[0].clone();
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };

        let agreed = tokio::time::timeout(ELECTION_LIMIT, agreed).await;
        agreed.map_err(|_| {
            Failure::NoLeader(format!(
                "no leader was elected within {}",
                print::brief(ELECTION_LIMIT)
            ))
        })
    }

    /// Stops a server abruptly, as in a crash.
    pub async fn kill(&mut self, name: &str) {
        if let Some(server) = self.running.remove(name) {
            server.abandon().await;
        }
    }

    pub async fn kill_all(self) {
        for server in self.running.into_values() {
            server.abandon().await;
        }
    }

    pub async fn stop(self) {
        for server in self.running.into_values() {
            server.shutdown().await;
        }
    }
}
