//! Split brain: servers that each ran as a single-server cluster later discover each other through
//! their seeds. A server that starts and finds another cluster *yields* to it, which means that it
//! does not serve clients.
//!
//! If the other cluster is later wiped or removed from the seeds, the server can *take over*. It
//! waits for `--grant-after` so that the other cluster's leases expire, raises its fencing tokens
//! above that cluster's, and starts serving.

use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use raftlock::Client;
use raftlock_harness::cluster::{TestCluster, copy_dir, eventually, soon};
use raftlock_harness::wires::FreePorts;
use raftlock_proto::v1::LockRequest;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_server::config::Config;
use raftlock_server::net::{BoxFuture, Connection, Listen, Net, TcpNet};
use raftlock_server::node::Environment;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::raw::lock;

/// The TTL of the unary locks in these tests.
const TTL: Duration = Duration::from_secs(3);

/// A group of servers, each of which has the whole group as its seeds.
struct Hosts {
    cluster: TestCluster,
    _dir: tempfile::TempDir,
    /// Keeps the ports reserved while a server is down.
    _ports: FreePorts,
}

impl Deref for Hosts {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.cluster
    }
}

impl DerefMut for Hosts {
    fn deref_mut(&mut self) -> &mut TestCluster {
        &mut self.cluster
    }
}

impl Hosts {
    async fn new(count: usize) -> Hosts {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let ports = FreePorts::take(2 * count);
        let configs = (0..count).map(|at| {
            let name = format!("n{}", at + 1);
            let mut config = Config::new(&name, dir.path().join(&name));
            (config.peer_listen, config.listen) =
                (ports.addresses[at].clone(), ports.addresses[count + at].clone());
            config.seeds = ports.addresses[..count].to_vec();
            (config.allow_volatile_data, config.ballast_bytes) = (true, 0);
            config
        });
        let cluster = TestCluster::of(configs.collect(), |_, environment| environment).await;
        Hosts { cluster, _dir: dir, _ports: ports }
    }

    /// Runs a server as a single-server cluster, acquires and releases `locks` locks to lengthen
    /// its log, and stops it.
    async fn run_alone(&mut self, at: usize, locks: usize) {
        let config = with_seeds(&self.configs[at], Vec::new());
        let mut alone = TestCluster::launch(config).await;
        let server = alone.node(0);
        server.ready().await;
        for lock in 0..locks {
            server
                .client()
                .lock(format!("lock-{lock}"))
                .await
                .expect("granted")
                .release()
                .await
                .expect("held");
        }
        alone.stop(0).await;
    }

    fn wipe(&self, at: usize) {
        std::fs::remove_dir_all(&self.configs[at].data_dir).expect("the directory exists");
    }

    fn serving(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|at| self.nodes[*at].as_ref().is_some_and(|server| server.status().ready))
            .collect()
    }

    /// Acquires a lock with a unary call, and returns its fencing token.
    async fn token_at(&self, at: usize, name: &str, owner: &str) -> u64 {
        let mut client = RaftLockClient::connect(format!("http://{}", self.configs[at].listen))
            .await
            .expect("it listens");
        let request = LockRequest { ttl_seconds: TTL.as_secs() as i64, ..lock(name, owner) };
        let granted = client.lock(request).await.expect("it serves").into_inner();
        assert!(granted.success, "{granted:?}");
        granted.fencing_token
    }

    /// Waits until a server gives this reason for not being ready.
    async fn wait_for_reason(&self, at: usize, reason: &str) {
        eventually(reason, async || {
            let status = self.node(at).status();
            assert!(!status.ready, "n{} serves", at + 1);
            status.no_new_locks?.contains(reason).then_some(())
        })
        .await;
    }

    /// Waits until one server is ready and all others report that they yield to it. Returns
    /// its index.
    async fn wait_until_one_serves(&self) -> usize {
        let first =
            eventually("one server is ready", async || self.serving().first().copied()).await;

        let name = format!("(n{})", first + 1);
        for at in (0..self.nodes.len()).filter(|at| *at != first) {
            eventually("the server reports the cluster that it yields to", async || {
                let status = self.node(at).status();
                assert!(!status.ready, "n{} serves beside n{}", at + 1, first + 1);
                status.other_cluster.contains(&name).then_some(())
            })
            .await;
        }
        first
    }

    /// Follows the recovery steps that the servers log: wipes every server except `first`, so that
    /// they join its cluster.
    async fn wipe_and_rejoin(&mut self, first: usize) {
        for at in (0..self.nodes.len()).filter(|at| *at != first) {
            self.stop(at).await;
            self.wipe(at);
            self.restart(at).await;
        }
        let cluster = self.node(first).status().cluster_id;
        eventually("one cluster", async || {
            let all = (0..self.nodes.len()).map(|at| self.node(at).status());
            all.into_iter()
                .all(|status| {
                    status.ready
                        && status.cluster_id == cluster
                        && status.members.len() == self.nodes.len()
                })
                .then_some(())
        })
        .await;
    }

    async fn end(self) {
        self.cluster.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_servers_that_ran_alone_the_one_with_the_longer_log_serves() {
    let mut hosts = Hosts::new(2).await;
    hosts.run_alone(0, 1).await;
    hosts.run_alone(1, 30).await;
    for at in 0..2 {
        hosts.restart(at).await;
    }
    assert_eq!(hosts.wait_until_one_serves().await, 1);
    hosts.wipe_and_rejoin(1).await;
    // If there were still two clusters, both would grant the lock.
    let locks = async |at: usize| {
        let client = Client::connect(&hosts.configs[at].listen).await.expect("it serves");
        (client.lock("job").try_acquire().await.expect("a response"), client)
    };
    let (held, _client) = locks(0).await;
    assert!(held.is_some());
    assert!(locks(1).await.0.is_none());
    hosts.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_of_three_clones_of_a_single_server_serves() {
    let mut hosts = Hosts::new(3).await;
    hosts.run_alone(0, 1).await;
    for at in 1..3 {
        copy_dir(&hosts.configs[0].data_dir, &hosts.configs[at].data_dir);
    }
    for at in 0..3 {
        hosts.restart(at).await;
    }
    let first = hosts.wait_until_one_serves().await;
    hosts.wipe_and_rejoin(first).await;
    hosts.end().await;
}

/// Sets up a split brain in which n1 serves and n2 has yielded. n2 is on state machine version 2,
/// and its data says that the client `cron` holds the lock `nightly`. Also returns n1's latest
/// fencing token, which is higher than all of n2's.
async fn split_brain() -> (Hosts, u64) {
    let mut hosts = Hosts::new(2).await;
    let config = with_seeds(&hosts.configs[1], Vec::new());
    let mut kept =
        TestCluster::of(vec![config], |_, environment| Environment { rules: 2..=2, ..environment })
            .await;
    kept.restart(0).await;
    kept.ready().await;
    for lock in 0..30 {
        hosts.token_at(1, &format!("lock-{lock}"), "cron").await;
    }
    let nightly = hosts.token_at(1, "nightly", "cron").await;
    kept.end().await;
    hosts.configs[0].token_floor = nightly + 1_000;
    hosts.run_alone(0, 1).await;
    hosts.restart(0).await;
    hosts.node(0).ready().await;
    hosts.restart(1).await;
    assert_eq!(
        hosts.wait_until_one_serves().await,
        0,
        "a starting server yields, however long its log is"
    );
    let token = hosts.token_at(0, "pay", "ann").await;
    (hosts, token)
}

/// Checks that n2 serves again only after a restart with `--grant-after`. Returns its first fencing
/// token after that takeover.
async fn check_takeover(hosts: &mut Hosts) -> u64 {
    hosts.wait_for_reason(1, "with --grant-after").await;
    // n2 remembers that it yielded, even after a restart and the loss of the other cluster.
    hosts.stop(1).await;
    hosts.restart(1).await;
    hosts.wait_for_reason(1, "with --grant-after").await;

    hosts.stop(1).await;
    hosts.configs[1].grant_after = TTL;
    let began = Instant::now();
    hosts.restart(1).await;
    soon("n2 takes over", hosts.node(1).ready()).await;
    assert!(began.elapsed() >= TTL, "the other cluster's leases have not expired");
    let status = hosts.node(1).status();
    assert_eq!((status.rules, status.other_cluster.as_str(), status.locks), (3, "", 0));
    hosts.token_at(1, "nightly", "cron").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_takeover_from_a_wiped_server_waits_for_its_leases_and_exceeds_its_tokens() {
    let (mut hosts, theirs) = split_brain().await;
    hosts.stop(0).await;
    hosts.restart(0).await;
    assert_eq!(hosts.wait_until_one_serves().await, 0, "n2 still yields after n1 restarts");
    hosts.stop(0).await;
    hosts.wipe(0);
    hosts.configs[0].token_floor = 0;
    hosts.restart(0).await;
    assert!(check_takeover(&mut hosts).await > theirs);
    eventually("both are one cluster", async || (hosts.serving() == [0, 1]).then_some(())).await;
    assert_eq!(hosts.node(0).status().cluster_id, hosts.node(1).status().cluster_id);
    hosts.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_after_delays_a_takeover_from_a_removed_seed_but_not_later_restarts() {
    let (mut hosts, _) = split_brain().await;
    // After a power failure, n2 starts before n1. It must still yield, because clients may hold
    // locks granted by n1.
    hosts.stop(0).await;
    hosts.stop(1).await;
    hosts.restart(1).await;
    eventually("n2 remembers that it yielded to n1", async || {
        hosts.node(1).status().other_cluster.contains("(n1)").then_some(())
    })
    .await;
    hosts.stop(1).await;
    hosts.configs[1].seeds.remove(0);
    hosts.configs[1].token_floor = 1 << 60;
    hosts.restart(1).await;
    assert!(check_takeover(&mut hosts).await > 1 << 60);

    hosts.stop(1).await;
    hosts.configs[1].grant_after = Duration::from_secs(3_600);
    hosts.restart(1).await;
    soon("an ordinary restart", hosts.node(1).ready()).await;
    hosts.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_server_serves_despite_foreign_unreachable_or_silent_seeds() {
    let mut hosts = Hosts::new(3).await;
    hosts.run_alone(0, 1).await;
    let (foreign, offline) = (1, 2);
    hosts.configs[foreign].cluster_name = "another".to_owned();
    hosts.configs[foreign].seeds.clear();
    hosts.restart(foreign).await;
    hosts.node(foreign).ready().await;
    // This seed accepts connections and reads requests, but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let silent_address = silent.local_addr().expect("it is bound").to_string();
    tokio::spawn(async move {
        while let Ok((mut connection, _)) = silent.accept().await {
            tokio::spawn(async move { while connection.read_u8().await.is_ok() {} });
        }
    });
    let own = hosts.configs[0].peer_listen.clone();
    let peer = |at: usize| hosts.configs[at].peer_listen.clone();
    let with_own = |other: usize| vec![own.clone(), peer(other)];
    for seeds in [vec![own.clone()], with_own(foreign), with_own(offline), vec![silent_address]] {
        hosts.configs[0].seeds = seeds;
        hosts.restart(0).await;
        soon("it serves", hosts.node(0).ready()).await;
        assert_eq!(hosts.node(0).status().other_cluster, "");
        hosts.stop(0).await;
    }
    hosts.end().await;
}

/// A resolver that delays all lookups until the given time. It resolves `seed.test` to the
/// loopback address.
#[derive(Debug)]
struct SlowResolver(Instant);

impl Net for SlowResolver {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        TcpNet.dial(address)
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(async move {
            tokio::time::sleep_until(self.0).await;
            Ok(vec![address.replace("seed.test", "127.0.0.1")])
        })
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>> {
        TcpNet.listen(address)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_timeout_for_a_seed_starts_after_its_dns_lookup() {
    let mut hosts = Hosts::new(2).await;
    hosts.run_alone(0, 1).await;
    let seeds = vec![hosts.configs[1].peer_listen.replace("127.0.0.1", "seed.test")];
    let resolved = Instant::now() + Duration::from_secs(3);
    let environment =
        move |_, environment| Environment { net: Arc::new(SlowResolver(resolved)), ..environment };
    let mut slow = TestCluster::of(vec![with_seeds(&hosts.configs[0], seeds)], environment).await;
    slow.restart(0).await;
    slow.ready().await;
    assert!(resolved.elapsed() >= Duration::from_secs(4), "{:?}", resolved.elapsed());
    slow.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_started_partitioned_report_the_split_brain_and_keep_serving() {
    let mut hosts = Hosts::new(2).await;
    hosts.isolate(0);
    for at in 0..2 {
        hosts.run_alone(at, 1).await;
        hosts.restart(at).await;
    }
    eventually("both serve", async || (hosts.serving() == [0, 1]).then_some(())).await;
    hosts.heal();
    for (at, other) in [(0, "(n2)"), (1, "(n1)")] {
        eventually("the server detects the other cluster", async || {
            hosts.node(at).status().other_cluster.contains(other).then_some(())
        })
        .await;
    }
    assert_eq!(hosts.serving(), [0, 1], "both keep serving, so that holders keep their locks");
    hosts.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_keeps_serving_when_another_cluster_uses_a_seed_address() {
    let mut hosts = Hosts::new(4).await;
    let foreign = hosts.configs[3].peer_listen.clone();
    for config in &mut hosts.configs[..3] {
        config.bootstrap_expect = Some(3);
    }
    for at in 0..3 {
        hosts.restart(at).await;
    }
    eventually("all serve", async || (hosts.serving() == [0, 1, 2]).then_some(())).await;
    hosts.configs[3].seeds.clear();
    hosts.restart(3).await;
    hosts.node(3).ready().await;
    for at in 0..3 {
        assert!(hosts.configs[at].seeds.contains(&foreign));
        hosts.stop(at).await;
        hosts.restart(at).await;
        eventually("it serves again", async || hosts.serving().contains(&at).then_some(())).await;
    }
    assert_eq!(hosts.node(0).status().members.len(), 3);
    hosts.end().await;
}

fn with_seeds(config: &Config, seeds: Vec<String>) -> Config {
    let mut config = config.clone();
    config.seeds = seeds;
    config
}
