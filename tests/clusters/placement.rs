//! A server with `--last-resort-leader` leads only while no other server can.

use std::sync::Arc;

use raftlock_harness::cluster::{TestCluster, eventually};
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::{GetLockRequest, LockRequest};
use raftlock_server::node::{Environment, ExtraConfig, Node};
use raftlock_testing::wires::WiredNet;
use tonic::{Code, Status};

use crate::low_disk::Disks;
use crate::transfers::{change, refresh_ranks, until_replicated};

/// Three servers, some of which are marked as last resort.
struct MarkedCluster {
    cluster: TestCluster,
    disks: Disks,
}

impl MarkedCluster {
    /// Returns the cluster, its leader, and its followers. The follower with the lower ID comes first: without a mark, it would be
    /// the first to stand for election after a crash of the leader.
    async fn start() -> (MarkedCluster, [usize; 3]) {
        let disks = Disks::roomy(3);
        let cluster = TestCluster::start_on(3, |_| {}, disks.environment()).await;
        let leader = cluster.leader().await;
        let mut servers = [0, 1, 2];
        servers.sort_by_key(|at| (*at != leader, cluster.status(*at).node.map(|node| node.id)));
        (MarkedCluster { cluster, disks }, servers)
    }

    /// Restarts a server with the mark.
    async fn mark(&mut self, at: usize) {
        self.cluster.stop(at).await;
        let config = self.cluster.configs[at].clone();
        let net = WiredNet { me: config.peer_listen.clone(), switchboard: self.cluster.switchboard.clone() };
        let environment =
            self.disks.environment()(at, Environment { net: Arc::new(net), ..Environment::default() });
        let mut extra = ExtraConfig::default();
        extra.last_resort_leader = true;
        self.cluster.nodes[at] = Some(Node::start_with(config, extra, environment).await.expect("it starts"));
        self.cluster.ready().await;
        refresh_ranks(&self.cluster).await;
    }

    /// Acquires a lock, and waits until the leader knows that `servers` have its whole log. Returns the fencing token.
    async fn replicate(&self, name: &str, servers: &[usize]) -> u64 {
        let request = LockRequest {
            resource_id: name.into(),
            client_id: "a".into(),
            ttl_seconds: 600,
            ..Default::default()
        };
        let granted = eventually("a lock is granted", async || {
            let leader = self.cluster.leader().await;
            self.cluster.client(leader).await.lock(request.clone()).await.ok()
        });
        let granted = granted.await.into_inner();
        assert!(granted.success, "{granted:?}");
        until_replicated(&self.cluster, servers).await;
        granted.fencing_token
    }

    fn name(&self, at: usize) -> &str {
        &self.cluster.configs[at].node_name
    }

    async fn until_leads(&self, at: usize) {
        eventually("the expected server leads", async || (self.cluster.leader().await == at).then_some(()))
            .await;
    }

    /// Asks the leader for a transfer. An empty name means any voter.
    async fn transfer(&self, to: &str) -> Result<(), Status> {
        change(&self.cluster, Change::TransferLeader(to.to_owned())).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_marked_server_leads_if_it_alone_has_the_newest_log_and_then_transfers_leadership() {
    let (mut marked, [leader, far, near]) = MarkedCluster::start().await;
    marked.mark(far).await;
    assert!(marked.cluster.status(far).last_resort_leader && !marked.cluster.status(near).last_resort_leader);
    marked.cluster.cut(leader, near);
    let token = marked.replicate("k", &[far]).await;
    marked.cluster.kill(leader).await;
    marked.until_leads(far).await;
    marked.until_leads(near).await;

    let request = GetLockRequest { resource_id: "k".into(), ..Default::default() };
    let lock = eventually("the new leader serves", async || {
        marked.cluster.client(near).await.get_lock(request.clone()).await.ok()
    });
    assert_eq!(lock.await.into_inner().holders[0].fencing_token, token);
    marked.cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_of_the_leader_elects_the_unmarked_server() {
    // No lock is held, so that the log does not grow and both followers can win.
    let (mut marked, [leader, far, near]) = MarkedCluster::start().await;
    marked.mark(far).await;
    marked.cluster.kill(leader).await;
    assert_eq!(marked.cluster.leader().await, near, "the unmarked server has a head start");
    marked.cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_and_shutdowns_avoid_the_marked_server() {
    let (mut marked, [leader, far, near]) = MarkedCluster::start().await;
    marked.mark(far).await;
    let term = marked.cluster.status(leader).term;
    let rejected = marked.transfer(marked.name(far)).await.expect_err("it would transfer back");
    assert_eq!(rejected.code(), Code::FailedPrecondition);
    assert!(rejected.message().contains("--last-resort-leader"), "{rejected}");
    assert_eq!(marked.cluster.status(leader).term, term);

    for expected in [near, leader, near, leader] {
        marked.transfer("").await.expect("transferred");
        assert_eq!(marked.cluster.leader().await, expected);
        marked.cluster.ready().await;
    }
    marked.cluster.stop(leader).await;
    assert_eq!(marked.cluster.leader().await, near);
    marked.cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn low_disk_takes_precedence_over_the_mark() {
    let (mut marked, [leader, far, near]) = MarkedCluster::start().await;
    marked.mark(far).await;
    marked.disks.set(near, 1 << 20);
    eventually("the disk is low", async || marked.cluster.status(near).disk_low.then_some(())).await;
    marked.disks.set(leader, 1 << 20);
    marked.until_leads(far).await;
    let term = marked.cluster.status(far).term;
    marked.replicate("granted by the marked server", &[leader, near]).await;

    // The marked leader passes over the server that is still low.
    marked.disks.set(near, 500 << 30);
    marked.until_leads(near).await;
    assert_eq!(marked.cluster.status(near).term, term + 1);
    marked.cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_marked_servers_serves_and_prefers_the_first_that_loses_its_mark() {
    let (mut marked, [leader, one, other]) = MarkedCluster::start().await;
    for at in [one, other, leader] {
        marked.mark(at).await;
    }
    marked.transfer(marked.name(leader)).await.expect("a marked leader can name another marked server");
    marked.until_leads(leader).await;
    marked.cluster.ready().await;
    marked.cluster.kill(leader).await;
    marked.replicate("k", &[one, other]).await;

    let term = marked.cluster.status(one).term;
    marked.cluster.restart(leader).await;
    marked.until_leads(leader).await;
    assert_eq!(marked.cluster.status(leader).term, term + 1, "no transfer among the marked servers");
    marked.cluster.end().await;
}
