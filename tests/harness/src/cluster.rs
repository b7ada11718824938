//! The cluster of `raftlock_testing`, with raw gRPC clients, which only our own tests need.

use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::time::Duration;

use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_server::config::Config;
use raftlock_server::node::Environment;
use raftlock_testing::Cluster;
pub use raftlock_testing::PATIENCE;
pub use raftlock_testing::wait::{eventually, soon, until};
use tonic::transport::Channel;

/// Nodes in one process. Their long election timeouts prevent unplanned elections on a busy machine: see [`calm`].
pub struct TestCluster(Cluster);

impl TestCluster {
    /// Starts `count` nodes that found one cluster, and waits until all of them serve.
    pub async fn start(count: usize) -> TestCluster {
        TestCluster::start_with(count, |_| {}).await
    }

    /// The same; `change` edits each node's configuration.
    pub async fn start_with(count: usize, change: impl Fn(&mut Config)) -> TestCluster {
        TestCluster::start_on(count, change, |_, environment| environment).await
    }

    /// The same; `environment` replaces parts of each node, such as its clock or its view of the free disk space.
    pub async fn start_on(
        count: usize,
        change: impl Fn(&mut Config),
        environment: impl Fn(usize, Environment) -> Environment + Send + Sync + 'static,
    ) -> TestCluster {
        let change = |config: &mut Config| {
            calm(config);
            change(config);
        };
        let cluster = Cluster::start_on(count, change, environment).await;
        // The first leader is ready a moment before it has committed the cluster's settings. Until then it rejects membership changes
        // with UNAVAILABLE, which a raw client does not retry.
        eventually("the leader has applied the cluster's settings", async || {
            (!cluster.status(cluster.leader().await).limits.is_empty()).then_some(())
        })
        .await;
        TestCluster(cluster)
    }

    /// Nodes with these configurations, which are down until `restart` starts them. For tests of how nodes find or reject each other.
    pub async fn of(
        configs: Vec<Config>,
        environment: impl Fn(usize, Environment) -> Environment + Send + Sync + 'static,
    ) -> TestCluster {
        let mut cluster = Cluster::start_on(0, |_| {}, environment).await;
        cluster.nodes.resize_with(configs.len(), || None);
        cluster.configs = configs;
        TestCluster(cluster)
    }

    /// Starts one node with this configuration, and does not wait until it serves.
    pub async fn launch(config: Config) -> TestCluster {
        let mut cluster = TestCluster::of(vec![config], |_, environment| environment).await;
        cluster.restart(0).await;
        cluster
    }

    /// A raw client of one node.
    pub async fn client(&self, at: usize) -> RaftLockClient<Channel> {
        RaftLockClient::connect(format!("http://{}", self.address(at))).await.expect("the node listens")
    }

    /// Ends every node as a crash does. A graceful stop would wait seconds for the streams that a test left open.
    pub async fn end(mut self) {
        for node in self.nodes.iter_mut().filter_map(Option::take) {
            node.abandon().await;
        }
    }
}

impl Deref for TestCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl DerefMut for TestCluster {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.0
    }
}

/// Sets election timeouts that are longer than the delay of a heartbeat when many tests share two cores. An unplanned election
/// fails the calls of clients that do not retry.
pub fn calm(config: &mut Config) {
    config.heartbeat = Duration::from_millis(200);
    config.election_min = Duration::from_secs(2);
    config.election_max = Duration::from_secs(3);
}

/// Sets the default election timeouts, for a test that waits for several elections and tolerates one more.
pub fn lively(config: &mut Config) {
    let usual = Config::new(&config.node_name, &config.data_dir);
    (config.heartbeat, config.election_min, config.election_max) =
        (usual.heartbeat, usual.election_min, usual.election_max);
}

/// Pause between two calls of a client that creates load. Without it the clients take the CPU from the nodes under test.
pub const PAUSE: Duration = Duration::from_millis(5);

/// Copies the files of one folder into another, as a backup of a data directory does.
pub fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a folder");
    for entry in std::fs::read_dir(from).expect("a folder") {
        let file = entry.expect("an entry").path();
        std::fs::copy(&file, to.join(file.file_name().expect("a name"))).expect("it can be copied");
    }
}
