//! Extends the in-process cluster of `raftlock_testing` with helpers that only this repository's
//! tests need, such as raw gRPC clients.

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

/// Servers in the test's process. Their long election timeouts prevent unplanned elections on a
/// busy machine: see [`calm`].
pub struct TestCluster(Cluster);

impl TestCluster {
    /// Bootstraps a cluster of `count` servers, and waits until all are ready.
    pub async fn start(count: usize) -> TestCluster {
        TestCluster::start_with(count, |_| {}).await
    }

    /// Like [`TestCluster::start`], but `change` edits each server's configuration.
    pub async fn start_with(count: usize, change: impl Fn(&mut Config)) -> TestCluster {
        TestCluster::start_on(count, change, |_, environment| environment).await
    }

    /// Like [`TestCluster::start_with`], but `environment` replaces parts of each server, such as
    /// its clock or its free disk space.
    pub async fn start_on(
        count: usize,
        change: impl Fn(&mut Config),
        environment: impl Fn(usize, Environment) -> Environment + Send + Sync + 'static,
    ) -> TestCluster {
        crate::cpu::reserve();
        let change = |config: &mut Config| {
            calm(config);
            change(config);
        };
        let cluster = Cluster::start_on(count, change, environment).await;
        // The first leader reports ready just before it commits the cluster's settings. Until that
        // commit, it rejects membership changes with UNAVAILABLE. A raw gRPC client would not
        // retry, so wait here.
        eventually("the leader has applied the cluster's settings", async || {
            (!cluster.status(cluster.leader().await).limits.is_empty()).then_some(())
        })
        .await;
        TestCluster(cluster)
    }

    /// Creates a cluster with these configurations, without starting any server. Start each one
    /// with `restart`. For tests of how servers discover or reject each other.
    pub async fn of(
        configs: Vec<Config>,
        environment: impl Fn(usize, Environment) -> Environment + Send + Sync + 'static,
    ) -> TestCluster {
        crate::cpu::reserve();
        let mut cluster = Cluster::start_on(0, |_| {}, environment).await;
        cluster.nodes.resize_with(configs.len(), || None);
        cluster.configs = configs;
        TestCluster(cluster)
    }

    /// Starts one server with this configuration, without waiting until it is ready.
    pub async fn launch(config: Config) -> TestCluster {
        let mut cluster = TestCluster::of(vec![config], |_, environment| environment).await;
        cluster.restart(0).await;
        cluster
    }

    /// Connects a raw gRPC client to one server.
    pub async fn client(&self, at: usize) -> RaftLockClient<Channel> {
        RaftLockClient::connect(format!("http://{}", self.address(at)))
            .await
            .expect("the server listens")
    }

    /// Stops every server abruptly, as in a crash. A graceful shutdown would wait seconds for the
    /// streams that a test left open.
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

/// Sets long election timeouts, because heartbeats are delayed when many tests share two cores. An
/// unplanned election would fail the calls of clients that do not retry.
pub fn calm(config: &mut Config) {
    config.heartbeat = Duration::from_millis(200);
    config.election_min = Duration::from_secs(2);
    config.election_max = Duration::from_secs(3);
}

/// Restores the default election timeouts, for tests that wait for several elections and can
/// tolerate an unplanned one.
pub fn lively(config: &mut Config) {
    let usual = Config::new(&config.node_name, &config.data_dir);
    (config.heartbeat, config.election_min, config.election_max) =
        (usual.heartbeat, usual.election_min, usual.election_max);
}

/// The pause between two calls of a load-generating client. Without it, the clients would starve
/// the servers of CPU time.
pub const PAUSE: Duration = Duration::from_millis(5);

/// Copies the files of one directory into another, like a backup of a data directory.
pub fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("a directory") {
        let file = entry.expect("an entry").path();
        std::fs::copy(&file, to.join(file.file_name().expect("a name"))).expect("it can be copied");
    }
}
