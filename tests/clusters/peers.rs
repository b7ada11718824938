//! Identity checks on the peer port. A message has no effect if it is addressed to another server,
//! comes from another cluster, or comes from a server whose disk was wiped, cloned or rolled back.

use std::time::Duration;

use raftlock_harness::cluster::{TestCluster, copy_dir, eventually, soon};
use raftlock_proto::peer::peer_client::PeerClient;
use raftlock_proto::peer::{self, Envelope};
use raftlock_proto::v1::{GetLockRequest, LockRequest};
use raftlock_server::node::{Node, NodeError};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::StatusExt;

fn lock(name: &str) -> LockRequest {
    LockRequest {
        resource_id: name.into(),
        client_id: "a".into(),
        ttl_seconds: 60,
        ..Default::default()
    }
}

fn reason(status: &Status) -> String {
    status.get_error_details().error_info().map(|info| info.reason.clone()).unwrap_or_default()
}

async fn peer_of(cluster: &TestCluster, at: usize) -> PeerClient<Channel> {
    let address = format!("http://{}", cluster.configs[at].peer_listen);
    PeerClient::connect(address).await.expect("the peer port listens")
}

fn id(cluster: &TestCluster, at: usize) -> u64 {
    cluster.nodes[at]
        .as_ref()
        .expect("it is up")
        .status()
        .node
        .expect("a status describes its server")
        .id
}

fn cluster_id(cluster: &TestCluster, at: usize) -> Vec<u8> {
    let hex = cluster.nodes[at].as_ref().expect("it is up").status().cluster_id;
    (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex"))
        .collect()
}

/// A valid envelope (the identity header of a peer message) for server `at`, from an
/// unknown sender.
fn envelope(cluster: &TestCluster, at: usize) -> Envelope {
    Envelope {
        cluster_id: cluster_id(cluster, at).into(),
        sender: 99,
        sender_boot: 1,
        target: id(cluster, at),
        sender_nonce: 1,
    }
}

async fn vote(
    client: &mut PeerClient<Channel>,
    envelope: Envelope,
    term: u64,
) -> Result<peer::VoteReply, Status> {
    let vote = peer::Vote { term, node: envelope.sender, committed: false };
    let asked = peer::VoteRequest {
        envelope: Some(envelope),
        vote: Some(vote),
        pre_vote: true,
        ..Default::default()
    };
    client.vote(asked).await.map(tonic::Response::into_inner)
}

#[tokio::test]
async fn misaddressed_stale_and_implausible_peer_messages_are_rejected() {
    let cluster = TestCluster::start(1).await;
    let mut client = peer_of(&cluster, 0).await;
    let good = envelope(&cluster, 0);
    let term = cluster.nodes[0].as_ref().expect("it is up").status().term;

    let foreign = Envelope { cluster_id: vec![9; 16].into(), ..good.clone() };
    let rejected = vote(&mut client, foreign, 1).await.expect_err("another cluster");
    assert_eq!(
        (rejected.code(), reason(&rejected).as_str()),
        (Code::PermissionDenied, "WRONG_CLUSTER")
    );

    let misled = Envelope { target: good.target + 1, ..good.clone() };
    let rejected = vote(&mut client, misled, 1).await.expect_err("another server");
    assert_eq!(
        (rejected.code(), reason(&rejected).as_str()),
        (Code::FailedPrecondition, "WRONG_NODE")
    );

    // A sender that is not a member still gets a response. Raft decides whether its vote counts.
    let later = Envelope { sender_boot: 5, ..good.clone() };
    vote(&mut client, later.clone(), 1).await.expect("a response");
    for stale in [good.clone(), Envelope { sender_nonce: 2, ..later.clone() }] {
        let rejected = vote(&mut client, stale, 1).await.expect_err("an older start, or a clone");
        assert_eq!(
            (rejected.code(), reason(&rejected).as_str()),
            (Code::FailedPrecondition, "STALE_STORAGE")
        );
        assert!(rejected.message().contains("have a quorum"), "it says what to do: {rejected}");
    }

    for absurd in [term + (1 << 21), u64::MAX] {
        let rejected = vote(&mut client, later.clone(), absurd).await.expect_err("an absurd term");
        assert_eq!(
            (rejected.code(), reason(&rejected).as_str()),
            (Code::FailedPrecondition, "ABSURD")
        );
    }
    let rejected =
        vote(&mut client, Envelope { sender: 98, sender_boot: u64::MAX, ..good }, 1).await;
    let rejected = rejected.expect_err("an absurd boot counter");
    assert_eq!((rejected.code(), reason(&rejected).as_str()), (Code::FailedPrecondition, "ABSURD"));
    assert_eq!(
        cluster.nodes[0].as_ref().expect("it is up").status().term,
        term,
        "the term is unchanged"
    );
    cluster.client(0).await.lock(lock("k")).await.expect("the server still serves");
    cluster.end().await;
}

#[tokio::test]
async fn a_snapshot_with_a_bad_checksum_and_an_oversized_message_are_rejected() {
    let cluster = TestCluster::start(1).await;
    let mut client = peer_of(&cluster, 0).await;
    let envelope = Some(envelope(&cluster, 0));
    let log = |index| Some(peer::LogId { term: 1, node: 99, index });
    let meta = peer::SnapshotMeta {
        id: "x".into(),
        last_log: log(9),
        chunks: 1,
        bytes: 3,
        membership: Some(Default::default()),
        ..Default::default()
    };
    let vote = Some(peer::Vote { term: 1, node: 99, committed: true });
    let first = peer::SnapshotRequest {
        envelope: envelope.clone(),
        vote,
        meta: Some(meta),
        ..Default::default()
    };
    let chunk = peer::SnapshotRequest {
        envelope,
        chunk: 0,
        data: vec![1, 2, 3].into(),
        crc: 7,
        ..Default::default()
    };
    let mut replies =
        client.snapshot(tokio_stream::iter([first, chunk])).await.expect("a stream").into_inner();
    let rejected = loop {
        match replies.message().await {
            Ok(Some(reply)) => assert!(!reply.installed),
            Ok(None) => panic!("the stream closed without an error"),
            Err(status) => break status,
        }
    };
    assert_eq!((rejected.code(), reason(&rejected).as_str()), (Code::DataLoss, "DAMAGED"));
    // A message above the size limit of the peer port.
    let huge = peer::Proposal { cluster_name: "x".repeat(9 << 20), ..Default::default() };
    let huge = peer::HelloRequest { proposal: Some(huge) };
    let rejected = client.hello(huge).await.expect_err("above the cap");
    assert!([Code::OutOfRange, Code::ResourceExhausted].contains(&rejected.code()), "{rejected}");
    cluster.client(0).await.lock(lock("k")).await.expect("the server still serves");
    cluster.end().await;
}

/// A wiped server restarts with a new ID. It neither votes nor acknowledges entries under its old
/// ID, although the cluster still lists that ID. The cluster works without it.
#[tokio::test]
async fn a_wiped_server_never_responds_under_its_old_id() {
    let mut cluster = TestCluster::start(3).await;
    let wiped = cluster.follower().await;
    let (old, the_cluster) = (id(&cluster, wiped), cluster_id(&cluster, wiped));
    cluster.kill(wiped).await;
    std::fs::remove_dir_all(&cluster.configs[wiped].data_dir).expect("its directory is emptied");
    // The server cannot reach its seeds, so it does not rejoin under its new ID.
    cluster.configs[wiped].seeds = vec!["127.0.0.1:1".to_owned()];
    cluster.configs[wiped].bootstrap_expect = None;
    cluster.restart(wiped).await;
    assert_ne!(id(&cluster, wiped), old, "another server");

    let leader = cluster.leader().await;
    let from = Envelope {
        cluster_id: the_cluster.into(),
        sender: id(&cluster, leader),
        sender_boot: 1,
        target: old,
        sender_nonce: 0,
    };
    let mut client = peer_of(&cluster, wiped).await;
    let rejected =
        vote(&mut client, from.clone(), 1_000).await.expect_err("the server has a new ID");
    assert_eq!(
        (rejected.code(), reason(&rejected).as_str()),
        (Code::FailedPrecondition, "WRONG_NODE")
    );
    let append = peer::AppendRequest { envelope: Some(from), ..Default::default() };
    let rejected = client.append_once(append).await.expect_err("the server has a new ID");
    assert_eq!(reason(&rejected), "WRONG_NODE");

    // The wiped server and the third server must not form a quorum of the old membership.
    let other = (0..3).find(|at| *at != wiped && *at != leader).expect("a third server");
    cluster.kill(leader).await;
    let is_ready = |cluster: &TestCluster| {
        cluster.nodes[other].as_ref().is_some_and(|server| server.status().ready)
    };
    eventually("the loss of the leader is detected", async || (!is_ready(&cluster)).then_some(()))
        .await;
    let begun = tokio::time::timeout(Duration::from_secs(4), async {
        loop {
            if is_ready(&cluster) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    assert!(begun.await.is_err(), "a leader was elected with the vote of the wiped server");
    cluster.restart(leader).await;
    let view = eventually("two of the old three serve", async || {
        cluster
            .client(other)
            .await
            .get_lock(GetLockRequest { resource_id: "k".into(), ..Default::default() })
            .await
            .ok()
    });
    view.await;
    cluster.end().await;
}

/// Restores a server's data directory from `copied`, starts the server, and waits until it fails.
async fn restored(
    cluster: &mut TestCluster,
    at: usize,
    copied: &std::path::Path,
) -> (Node, NodeError) {
    let dir = cluster.configs[at].data_dir.clone();
    std::fs::remove_dir_all(&dir).expect("removed");
    copy_dir(copied, &dir);
    cluster.restart(at).await;
    let server = cluster.nodes[at].take().expect("it is up");
    let failed = soon("the server detects its stale data", server.failed()).await;
    (server, failed)
}

/// An old copy replaces the real data directory. Its boot counter (the number of starts) is lower
/// than the one that the peers have seen, and they tell the server so. The server stops with an
/// error that says what to do, and refuses to start again.
#[tokio::test]
async fn a_server_on_a_rolled_back_disk_stops_and_says_what_to_do() {
    let mut cluster = TestCluster::start(3).await;
    let at = cluster.follower().await;
    cluster.stop(at).await;
    let dir = cluster.configs[at].data_dir.clone();
    let copied = dir.with_file_name("copy");
    copy_dir(&dir, &copied);
    // Two restarts advance the boot counter beyond the one in the copy.
    for _ in 0..2 {
        cluster.restart(at).await;
        cluster.ready().await;
        cluster.stop(at).await;
    }
    let (server, failed) = restored(&mut cluster, at, &copied).await;
    let NodeError::StaleStorage(why) = &failed else { panic!("{failed}") };
    assert!(why.contains("was restored from a copy"), "{why}");
    assert!(why.contains("only with an empty data directory"), "{why}");
    assert!(why.contains("the other servers have a quorum") && why.contains("runbook"), "{why}");
    server.shutdown().await;

    let again = Node::start(cluster.configs[at].clone(), Default::default()).await;
    assert!(matches!(again.err(), Some(NodeError::StaleStorage(_))), "another restart fails too");
    eventually("the other servers still serve", async || {
        cluster.client(cluster.leader().await).await.lock(lock("k")).await.ok()
    })
    .await;
    cluster.end().await;
}

/// A follower's data directory is replaced by a copy that was made since its last start. Comparing
/// boot counters cannot detect that. But the copy lacks log entries that the follower has already
/// acknowledged to the leader, which reveals the rollback.
#[tokio::test]
async fn a_follower_that_lost_acknowledged_entries_stops_and_the_leader_continues() {
    let mut cluster = TestCluster::start(3).await;
    let (leader, at) = (cluster.leader().await, cluster.follower().await);
    let dir = cluster.configs[at].data_dir.clone();
    let copied = dir.with_file_name("copy");
    copy_dir(&dir, &copied);
    let held = cluster.client(leader).await.lock(lock("k")).await.expect("granted").into_inner();
    // The response can arrive before its entry counts as applied, so wait for one entry more. The
    // leader keeps appending entries while the lease runs.
    let newest = cluster.status(leader).applied_index + 1;
    let id = id(&cluster, at);
    eventually("the follower has acknowledged the entry", async || {
        let members = cluster.status(leader).members;
        members
            .iter()
            .any(|member| member.id == id && member.matched_index >= Some(newest))
            .then_some(())
    })
    .await;
    cluster.kill(at).await;
    let (server, failed) = restored(&mut cluster, at, &copied).await;
    assert!(matches!(&failed, NodeError::StaleStorage(_)), "{failed}");
    server.shutdown().await;
    assert_eq!(cluster.leader().await, leader, "the leader is unchanged");
    let request = GetLockRequest { resource_id: "k".into(), ..Default::default() };
    let seen =
        cluster.client(leader).await.get_lock(request).await.expect("a response").into_inner();
    assert_eq!(seen.holders[0].fencing_token, held.fencing_token);
    cluster.end().await;
}

/// Two servers start from copies of one disk, and the second cannot find the first, which has
/// moved. The peers reject the second one to contact them, which then stops.
#[tokio::test]
async fn the_second_of_two_clones_stops() {
    let mut cluster = TestCluster::start(3).await;
    let at = cluster.follower().await;
    cluster.stop(at).await;
    let dir = cluster.configs[at].data_dir.clone();
    let mut clone = cluster.configs[at].clone();
    clone.data_dir = dir.with_file_name("clone");
    copy_dir(&dir, &clone.data_dir);
    let reserved = raftlock_harness::wires::FreePorts::take(3);
    let ports = &reserved.addresses;
    (clone.listen, clone.peer_listen) = (ports[0].clone(), ports[1].clone());
    cluster.configs[at].peer_listen = ports[2].clone();
    // The clone advertises the addresses of the original.
    clone.peer_advertise = Some(cluster.configs[at].peer_listen.clone());
    clone.advertise = Some(cluster.configs[at].listen.clone());
    cluster.restart(at).await;
    cluster.ready().await;
    let mut second = TestCluster::launch(clone).await;
    let failed = soon("the server detects its stale data", second.node(0).failed()).await;
    let NodeError::StaleStorage(why) = &failed else { panic!("{failed}") };
    assert!(why.contains("the original is in use elsewhere"), "{why}");
    second.stop(0).await;
    eventually("the original still serves", async || {
        cluster.client(at).await.lock(lock("k")).await.ok()
    })
    .await;
    cluster.end().await;
}

#[tokio::test]
async fn a_bootstrap_proposal_with_another_cluster_name_is_rejected() {
    let cluster = TestCluster::start(1).await;
    let reserved = raftlock_harness::wires::FreePorts::take(3);
    let ports = &reserved.addresses;
    let mut config = cluster.configs[0].clone();
    config.data_dir = config.data_dir.with_file_name("pristine");
    (config.listen, config.peer_listen) = (ports[0].clone(), ports[1].clone());
    config.seeds = vec![ports[1].clone(), ports[2].clone()];
    config.bootstrap_expect = Some(2);
    let mut pristine = TestCluster::launch(config.clone()).await;
    let mut client = peer_of(&pristine, 0).await;
    let hello = client.hello(peer::HelloRequest::default()).await.expect("a response").into_inner();
    let me = hello.me.expect("the server identifies itself");
    let asker = peer::Member { id: me.id.wrapping_add(1), node: me.node.clone() };
    let asked = |cluster_name: &str| {
        let proposal = peer::Proposal {
            cluster_name: cluster_name.into(),
            cluster_id: vec![5; 16].into(),
            proposer: asker.id,
            members: vec![me.clone(), asker.clone()],
        };
        peer::HelloRequest { proposal: Some(proposal) }
    };
    let rejected = client.hello(asked("another")).await.expect("a response").into_inner();
    assert_eq!(rejected.promise, None);
    let promised = eventually("the seeds were asked", async || {
        client.hello(asked(&config.cluster_name)).await.expect("a response").into_inner().promise
    });
    assert_eq!(Some(promised.await), asked(&config.cluster_name).proposal);
    pristine.stop(0).await;
    cluster.end().await;
}
