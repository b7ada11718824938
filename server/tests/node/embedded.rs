//! Tests servers embedded in an application: their built-in clients, what happens to lock guards on
//! failures, and shutdown.

use std::time::Duration;

use raftlock::{Client, LostReason};
use raftlock_harness::cluster::eventually;
use raftlock_server::NodeBuilder;
use raftlock_server::config::Config;
use raftlock_server::members::MemberEvent;
use raftlock_server::node::{Environment, Node, NodeError};
use raftlock_server::store::{Valve, WriterMode};
use raftlock_testing::Cluster;

use crate::coordinator::in_time;
use raftlock_sim::simdisk::{self, Disk};

/// The settings that every test of the embedding API uses.
pub fn embedded(dir: &std::path::Path) -> NodeBuilder {
    Node::builder().data_dir(dir).allow_volatile_data(true).ballast_bytes(0)
}

/// Starts a single-server cluster.
async fn single_server(dir: &std::path::Path) -> Node {
    let node = embedded(dir).bind("127.0.0.1:0").start().await.expect("it starts");
    in_time(node.ready()).await;
    node
}

const LONG: Duration = Duration::from_secs(600);

#[tokio::test]
async fn a_leader_crash_loses_only_the_guards_of_its_own_client() {
    let mut trio = Cluster::start(3).await;
    let clients: Vec<Client> = (0..3).map(|at| trio.node(at).client()).collect();
    let leader = trio.leader().await;
    let mut guards = Vec::new();
    for (at, client) in clients.iter().enumerate() {
        let ttl = if at == leader { Duration::from_secs(3) } else { LONG };
        guards.push(
            in_time(client.lock(format!("of-{at}")).ttl(ttl).into_future()).await.expect("granted"),
        );
    }
    trio.kill(leader).await;

    let orphan = guards.remove(leader);
    let survivor = (leader + 1) % 3;
    let next = in_time(clients[survivor].lock(orphan.name()).ttl(LONG).into_future())
        .await
        .expect("granted");
    assert!(!orphan.is_held(), "the old guard must be lost before the next grant");
    assert!(next.token() > orphan.token());
    for guard in &guards {
        in_time(guard.extend(LONG)).await.expect("the new leader renews it");
        assert!(guard.is_held());
    }
    let held = clients[survivor].list("of-").await.expect("a response");
    assert_eq!(held.len(), 3, "{held:?}");
    drop(guards);
    trio.end().await;
}

#[tokio::test]
async fn a_server_that_shuts_down_waits_for_its_holders_to_release() {
    let mut trio = Cluster::start(3).await;
    let leaving = trio.leader().await;
    let staying = (leaving + 1) % 3;
    let guard = trio.node(leaving).client().lock("k").ttl(LONG).await.expect("granted");
    let waiter = trio.node(staying).client();
    let waiting = tokio::spawn(async move { waiter.lock("k").ttl(LONG).await });
    let watcher = trio.node(staying).client();
    eventually("a waiter is queued", async || {
        (watcher.get("k").await.ok()?.queue_length == 1).then_some(())
    })
    .await;

    let node = trio.nodes[leaving].take().expect("it is up");
    let (token, stopping) = (guard.token(), tokio::spawn(node.shutdown()));
    assert_eq!(guard.lost().await, LostReason::ClientClosed);
    drop(guard);
    in_time(stopping).await.expect("no panic");
    let next = in_time(waiting).await.expect("no panic").expect("long before the TTL is over");
    assert!(next.token() > token);
    trio.end().await;
}

#[tokio::test]
async fn a_partitioned_server_loses_its_guards_before_the_locks_are_granted_again() {
    let trio = Cluster::start(3).await;
    let partitioned = trio.leader().await;
    let guard = trio
        .node(partitioned)
        .client()
        .lock("k")
        .ttl(Duration::from_secs(2))
        .await
        .expect("granted");
    trio.isolate(partitioned);
    let other = trio.node((partitioned + 1) % 3).client();
    let next = in_time(other.lock("k").ttl(LONG).into_future()).await.expect("granted");
    assert!(!guard.is_held());
    assert_eq!(guard.lost().await, LostReason::Expired);
    assert!(next.token() > guard.token());
    trio.heal();
    // The client still works after it has lost its guard.
    let late =
        in_time(trio.node(partitioned).client().lock("late").into_future()).await.expect("granted");
    drop((late, next));
    trio.end().await;
}

#[tokio::test]
async fn a_failed_server_reports_the_cause_and_loses_its_guards() {
    let disk = simdisk::mount("embedded-fails", Disk::new());
    let environment = Environment { vfs: Some(simdisk::VFS.to_owned()), ..Environment::default() };
    let node = embedded("embedded-fails".as_ref()).bind("127.0.0.1:0").environment(environment);
    let node = node.start().await.expect("it starts");
    let client = node.client();
    let guard = in_time(client.lock("k").ttl(LONG).into_future()).await.expect("granted");
    let waiter = client.clone();
    let waiting = tokio::spawn(async move { waiter.lock("k").ttl(LONG).await });
    assert!(
        tokio::time::timeout(Duration::from_millis(50), node.failed()).await.is_err(),
        "nothing is wrong yet"
    );

    // The leader's next periodic log entry, which advances cluster time, hits the disk failure.
    disk.lock().expect("not poisoned").kill();
    let why = in_time(node.failed()).await;
    assert!(matches!(why, NodeError::Store(_)), "{why}");
    assert_eq!(in_time(guard.lost()).await, LostReason::ClientClosed);
    assert!(in_time(waiting).await.expect("no panic").is_err());
    assert!(in_time(client.lock("other").into_future()).await.is_err());
    in_time(node.shutdown()).await;
    simdisk::unmount("embedded-fails");
}

/// The application has a single thread. If the server ran on it too, nothing would renew the lease
/// while the thread is blocked.
#[tokio::test(flavor = "current_thread")]
async fn an_application_that_blocks_its_thread_keeps_its_lock() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = single_server(dir.path()).await;
    let guard = node.client().lock("k").ttl(Duration::from_secs(5)).await.expect("granted");
    std::thread::sleep(Duration::from_secs(6));
    assert!(guard.is_held(), "{:?}", guard.state());
    guard.release().await.expect("released");
    node.shutdown().await;
}

#[tokio::test]
async fn the_client_port_is_opened_only_if_configured() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = single_server(&dir.path().join("closed")).await;
    assert_eq!(node.client_address(), "");
    node.shutdown().await;

    let node =
        embedded(&dir.path().join("open")).bind("127.0.0.1:0").listen("127.0.0.1:0").name("open");
    let node = node.start().await.expect("it starts");
    let outside = in_time(Client::connect(node.client_address())).await.expect("connected");
    let guard = in_time(node.client().lock("k").into_future()).await.expect("granted");
    let info = outside.get("k").await.expect("a response");
    assert_eq!((info.holders[0].owner.as_str(), info.holders[0].token), ("open", guard.token()));
    outside.close().await;
    node.shutdown().await;
}

#[tokio::test]
async fn member_events_report_joins_and_leader_changes() {
    let mut trio = Cluster::start(3).await;
    let leader = trio.leader().await;
    let other = (leader + 1) % 3;
    let mut events = trio.node(other).member_events();
    let mut joined = Vec::new();
    while joined.len() < 3 {
        if let MemberEvent::Joined(member) = in_time(events.next()).await.expect("the server is up")
        {
            joined.push(member.name);
        }
    }
    joined.sort();
    let names = ["n1", "n2", "n3"];
    assert_eq!(joined, names);
    eventually("there are three voters and one leader", async || {
        let members = trio.node(other).members();
        let leaders: Vec<&str> =
            members.iter().filter(|member| member.leader).map(|m| m.name.as_str()).collect();
        (leaders == [names[leader]] && members.iter().all(|member| member.voter)).then_some(())
    })
    .await;

    trio.kill(leader).await;
    let successor = async {
        loop {
            match events.next().await.expect("the server is up") {
                MemberEvent::LeaderChanged(Some(member)) if member.name != names[leader] => {
                    return member.name;
                }
                _ => {}
            }
        }
    };
    let successor = in_time(successor).await;
    assert!(names.contains(&successor.as_str()));
    trio.stop(other).await;
    in_time(async { while events.next().await.is_some() {} }).await;
    trio.end().await;
}

#[tokio::test]
async fn a_dropped_server_leaves_nothing_running() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = single_server(dir.path()).await;
    let guard = node.client().lock("k").ttl(LONG).await.expect("granted");
    let token = guard.token();
    drop(node);
    // The dropped server releases its data directory, so that another server can use it.
    let again = eventually("the data directory is released", async || {
        embedded(dir.path()).bind("127.0.0.1:0").start().await.ok()
    });
    let again = again.await;
    in_time(again.ready()).await;
    let info = in_time(again.client().get("k")).await.expect("a response");
    assert_eq!(info.holders[0].token, token, "the lock survived the restart");
    again.shutdown().await;
}

#[tokio::test]
async fn the_client_of_a_leader_with_a_stalled_disk_keeps_its_lock() {
    let disks = [(); 3].map(|()| Valve::default());
    let writers = disks.clone().map(WriterMode::Behind);
    // Any election during the stall would strand the client, so a busy machine must not cause one.
    let patient = |config: &mut Config| {
        (config.election_min, config.election_max) =
            (Duration::from_secs(3), Duration::from_secs(4))
    };
    let trio = Cluster::start_on(3, patient, move |at, rest| Environment {
        writer: writers[at].clone(),
        ..rest
    })
    .await;
    let leader = trio.leader().await;
    let guard =
        trio.node(leader).client().lock("k").ttl(Duration::from_secs(9)).await.expect("granted");
    disks[leader].shut();
    let stall = Duration::from_secs(raftlock_harness::sweep_size(30, 60));
    tokio::time::timeout(stall, guard.lost()).await.expect_err("the lock stays held");
    disks[leader].open();
    guard.release().await.expect("it was held");
    trio.end().await;
}
