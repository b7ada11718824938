//! Tests the health probes and metrics on the HTTP port during quorum loss and disk failures.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use raftlock_harness::cluster::{TestCluster, eventually};
use raftlock_harness::http::get;
use raftlock_server::config::{Config, HttpListen};
use raftlock_server::node::{Environment, Node};
use raftlock_server::store::{FreeSpace, Space, Store, StoreError};
use raftlock_sim::simdisk::{self, Disk};
use tokio::net::TcpStream;

fn with_port(config: &mut Config) {
    config.http_listen = HttpListen::At("127.0.0.1:0".to_owned());
}

fn port(node: &Node) -> String {
    node.http_address().expect("it has the port").to_owned()
}

async fn wait_for_status(what: &str, port: &str, path: &str, code: u16) {
    eventually(what, async || (get(port, path).await.0 == code).then_some(())).await;
}

#[tokio::test]
async fn a_server_without_a_quorum_is_live_but_not_ready() {
    let mut cluster = TestCluster::start_with(3, with_port).await;
    let port = port(cluster.node(0));
    wait_for_status("it is ready", &port, "/readyz", 200).await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    wait_for_status("it finds no leader", &port, "/readyz", 503).await;
    assert_eq!(get(&port, "/livez").await.0, 200);
    let (_, metrics) = get(&port, "/metrics").await;
    assert!(metrics.contains("\nraftlock_ready 0\n"), "{metrics}");
    cluster.end().await;
}

#[tokio::test]
async fn a_failed_server_is_live_and_reports_why_it_is_not_ready() {
    let disk = simdisk::mount("http-fails", Disk::new());
    let change = |config: &mut Config| {
        config.data_dir = "http-fails".into();
        with_port(config);
    };
    let simulated =
        |_, environment| Environment { vfs: Some(simdisk::VFS.to_owned()), ..environment };
    let mut cluster = TestCluster::start_on(1, change, simulated).await;
    let mut node = cluster.nodes[0].take().expect("it is up");
    let port = port(&node);
    wait_for_status("it is ready", &port, "/readyz", 200).await;

    // While a lock is held, the leader periodically appends log entries to advance cluster time, so
    // it will hit the disk failure.
    let _guard = node.client().lock("k").await.expect("granted");
    disk.lock().expect("not poisoned").kill();
    let error = node.failed().await;
    node.stop_serving().await;
    assert_eq!(get(&port, "/livez").await.0, 200);
    assert_eq!(get(&port, "/readyz").await, (503, format!("{error}\n")));
    assert!(get(&port, "/metrics").await.1.contains("\nraftlock_failed 1\n"));
    for closed in [node.client_address(), node.peer_address()] {
        assert!(TcpStream::connect(closed).await.is_err(), "{closed} is open");
    }
    drop(node);
    eventually("the last port is closed", async || TcpStream::connect(&port).await.err()).await;
    simdisk::unmount("http-fails");
}

/// Reports ample free space on the simulated disks. A server that is low on space would not stand
/// for election.
#[derive(Debug)]
struct AmpleSpace;

impl FreeSpace for AmpleSpace {
    fn space(&self, _: &Store) -> Result<Space, StoreError> {
        Ok(Space { free_bytes: 1 << 40, total_bytes: 1 << 40 })
    }
}

/// Raft's main loop waits for each vote to be stored, so it hangs if the disk hangs during
/// an election.
#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn the_liveness_probe_fails_while_raft_hangs_unless_the_disk_is_known_to_be_stalled() {
    let disk_of = |name: &str| format!("http-hangs-{name}");
    let disks = ["n1", "n2", "n3"].map(|name| simdisk::mount(&disk_of(name), Disk::new()));
    let change = move |config: &mut Config| {
        config.data_dir = disk_of(&config.node_name).into();
        // The disk then counts as stalled only after 16 s, whereas the probe fails after 10 s.
        config.election_max = Duration::from_secs(8);
        with_port(config);
    };
    let simulated = |_, environment| Environment {
        vfs: Some(simdisk::VFS.to_owned()),
        space: Arc::new(AmpleSpace),
        ..environment
    };
    let mut cluster = TestCluster::start_on(3, change, simulated).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let port = port(cluster.node(follower));
    assert_eq!(get(&port, "/livez").await.0, 200);

    // Wait until the disk is idle. If a log write hung first, Raft would postpone storing its vote
    // until that write completed. Its main loop would keep running in the meantime, and the probe
    // would not fail.
    eventually("nothing is written", async || {
        let before = cluster.status(follower).counters?.flushes;
        tokio::time::sleep(Duration::from_secs(1)).await;
        (cluster.status(follower).counters?.flushes == before).then_some(())
    })
    .await;
    let (release, released) = mpsc::channel::<()>();
    let disk = disks[follower].clone();
    let hanging = std::thread::spawn(move || {
        let _disk = disk.lock().expect("not poisoned");
        let _ = released.recv();
    });
    cluster.kill(leader).await;
    wait_for_status("it must vote, and cannot store the vote", &port, "/livez", 503).await;
    wait_for_status("a restart would not help", &port, "/livez", 200).await;
    drop(release);
    hanging.join().expect("no panic");
    wait_for_status("it has stored the vote", &port, "/readyz", 200).await;
    cluster.end().await;
}
