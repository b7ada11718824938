//! Counter metrics. Grants, waits and session ends are counted once per cluster, although every
//! server applies them. Elections are counted too, but leadership transfers are not.

use raftlock_harness::cluster::{TestCluster, eventually};
use raftlock_harness::http::get;
use raftlock_proto::v1::acquire::Wait;
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::{Acquire, ChangeMembersRequest, LockRequest, OpenSession, UnlockRequest};
use raftlock_server::config::{Config, HttpListen};

use crate::raw::{Stream, lock, patient};

/// The metrics, and what one [`round`] adds to each.
const ROUND: [(&str, u64); 6] = [
    ("raftlock_grants_total", 2),
    ("raftlock_waits_total{end=\"granted\"}", 1),
    ("raftlock_waits_total{end=\"timeout\"}", 1),
    ("raftlock_wait_seconds_count", 1),
    ("raftlock_session_ends_total{cause=\"expired\"}", 1),
    ("raftlock_session_ends_total{cause=\"closed\"}", 1),
];

async fn metrics(cluster: &TestCluster, at: usize) -> String {
    get(cluster.node(at).http_address().expect("the HTTP port is open"), "/metrics").await.1
}

fn value(metrics: &str, name: &str) -> Option<u64> {
    metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

async fn counts(cluster: &TestCluster, at: usize) -> [u64; ROUND.len()] {
    let metrics = metrics(cluster, at).await;
    ROUND.map(|(name, _)| value(&metrics, name).unwrap_or_else(|| panic!("no {name}: {metrics}")))
}

/// Waits until the counters, summed over all servers, match `rounds` rounds. Fails immediately if a
/// sum is too high, because counters never decrease.
async fn wait_for_rounds(cluster: &TestCluster, rounds: u64) {
    let expected = ROUND.map(|(_, count)| count * rounds);
    eventually(&format!("{expected:?}"), async || {
        let mut sums = [0; ROUND.len()];
        for at in 0..3 {
            let counts = counts(cluster, at).await;
            sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
        }
        assert!(
            sums.iter().zip(expected).all(|(sum, most)| *sum <= most),
            "{sums:?} of {expected:?}"
        );
        (sums == expected).then_some(())
    })
    .await;
}

async fn wait_for_one_waiter(cluster: &TestCluster) {
    let leader = cluster.leader().await;
    eventually("one waiter is queued", async || {
        (cluster.status(leader).waiters == 1).then_some(())
    })
    .await;
}

/// Causes two grants and four waits through one server. One wait is granted, one times out, one is
/// canceled, and one expires with its session.
async fn round(cluster: &TestCluster, at: usize) {
    let mut client = cluster.client(at).await;
    let unlock = |owner: &str| UnlockRequest {
        resource_id: "k".into(),
        client_id: owner.into(),
        ..Default::default()
    };
    let waits = |owner, wait_ms| patient(LockRequest { wait_ms, ..lock("k", owner) });
    client.lock(lock("k", "first")).await.expect("a response");

    let mut patient_client = client.clone();
    let call = tokio::spawn(async move { patient_client.lock(waits("second", 60_000)).await });
    wait_for_one_waiter(cluster).await;
    client.unlock(unlock("first")).await.expect("a response");
    assert!(call.await.expect("no panic").expect("a response").into_inner().success);

    assert!(!client.lock(waits("hasty", 50)).await.expect("a response").into_inner().success);

    let mut canceling_client = client.clone();
    let call = tokio::spawn(async move { canceling_client.lock(waits("fickle", 60_000)).await });
    wait_for_one_waiter(cluster).await;
    call.abort();
    let leader = cluster.leader().await;
    eventually("the waiter has left the queue", async || {
        (cluster.status(leader).waiters == 0).then_some(())
    })
    .await;

    let mut stream = Stream::open(cluster, at).await;
    let (secret, owner) = (vec![at as u8; 16].into(), "mortal".into());
    stream
        .say([Op::Open(OpenSession {
            key: 1,
            secret,
            owner,
            ttl_ms: 4_000,
            number: 1,
            attachment: 1,
            ..Default::default()
        })])
        .await;
    let opened =
        |event| if let Event::Opened(opened) = event { Some(opened.session) } else { None };
    let session = stream.until(opened).await;
    let (names, wait) = (vec!["k".into()], Some(Wait::WaitForever(true)));
    stream
        .say([Op::Acquire(Acquire { session, ticket: 1, names, wait, ..Default::default() })])
        .await;
    wait_for_one_waiter(cluster).await;
    drop(stream);
    eventually("its lease is over", async || (cluster.status(leader).waiters == 0).then_some(()))
        .await;
    client.unlock(unlock("second")).await.expect("a response");
}

async fn start() -> TestCluster {
    let with_port = |config: &mut Config| {
        config.http_listen = HttpListen::At("127.0.0.1:0".to_owned());
    };
    TestCluster::start_with(3, with_port).await
}

/// Transfers leadership from one server to another.
async fn transfer(cluster: &TestCluster, from: usize, to: usize) {
    let name = cluster.configs[to].node_name.clone();
    let transfer =
        ChangeMembersRequest { change: Some(Change::TransferLeader(name)), force: false };
    let mut admin =
        AdminClient::connect(format!("http://{}", cluster.address(from))).await.expect("up");
    admin.change_members(transfer).await.expect("the transfer succeeds");
    cluster.ready().await;
}

#[tokio::test]
async fn grants_waits_and_ended_sessions_are_counted_once() {
    let mut cluster = start().await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    round(&cluster, follower).await;
    wait_for_rounds(&cluster, 1).await;
    assert_eq!(counts(&cluster, follower).await, [0; ROUND.len()]);
    // A call is counted by the server that the client is connected to, and not again by the leader
    // that executes it.
    for (at, succeeded, canceled) in [(follower, 3, 1), (leader, 0, 0)] {
        let metrics = metrics(&cluster, at).await;
        let count = |code| {
            value(&metrics, &format!("raftlock_calls_total{{method=\"Lock\",code=\"{code}\"}}"))
        };
        assert_eq!(
            (count("OK"), count("CANCELLED")),
            (Some(succeeded), (canceled > 0).then_some(canceled)),
            "{metrics}"
        );
    }

    transfer(&cluster, leader, follower).await;
    round(&cluster, leader).await;
    wait_for_rounds(&cluster, 2).await;

    // After a restart, the former leader replays the batches that it proposed, and must not count
    // them again.
    cluster.kill(leader).await;
    cluster.restart(leader).await;
    eventually("the server has caught up", async || {
        (cluster.status(leader).applied_index == cluster.status(follower).applied_index)
            .then_some(())
    })
    .await;
    assert_eq!(counts(&cluster, leader).await, [0; ROUND.len()]);
    cluster.end().await;
}

/// An alert is based on the number of elections. It must not fire when an operator
/// transfers leadership.
#[tokio::test]
async fn losing_the_leader_counts_as_an_election_but_a_transfer_does_not() {
    let mut cluster = start().await;
    let elections = async |cluster: &TestCluster, servers: &[usize]| {
        let mut sum = 0;
        for at in servers {
            sum += value(&metrics(cluster, *at).await, "raftlock_elections_total")
                .expect("the metric exists");
        }
        sum
    };
    let (first, second) = (cluster.leader().await, cluster.follower().await);
    let (term, before) = (cluster.status(first).term, elections(&cluster, &[0, 1, 2]).await);
    transfer(&cluster, first, second).await;
    assert_eq!(cluster.leader().await, second);
    assert!(cluster.status(first).term > term);
    assert_eq!(elections(&cluster, &[0, 1, 2]).await, before);

    let others: Vec<usize> = (0..3).filter(|at| *at != second).collect();
    let before = elections(&cluster, &others).await;
    cluster.kill(second).await;
    eventually("the election counts", async || {
        (elections(&cluster, &others).await > before).then_some(())
    })
    .await;
    cluster.end().await;
}
