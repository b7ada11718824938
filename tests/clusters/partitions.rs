//! Three nodes whose links are cut: every caller gets an answer, no caller waits at a node that cannot help, and every pending
//! request is executed at most once.

use std::time::Duration;

use crate::raw::{Stream, acquire, lock, patient, reason};
use raftlock_harness::cluster::{PATIENCE, TestCluster, eventually, soon};
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::*;
use raftlock_server::config::Config;
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// Whether the error says that the call was not executed, or that its outcome is unknown.
fn is_told(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable => ["NO_LEADER", "NOT_LEADER"].contains(&reason(status).as_str()),
        Code::DeadlineExceeded => reason(status) == "OUTCOME_UNKNOWN",
        _ => false,
    }
}

async fn holders(cluster: &TestCluster, at: usize, name: &str) -> Vec<LockHolder> {
    eventually("the node reads", async || {
        let view = cluster
            .client(at)
            .await
            .get_lock(GetLockRequest { resource_id: name.into(), ..Default::default() })
            .await
            .ok()?;
        Some(view.into_inner().holders)
    })
    .await
}

#[tokio::test]
async fn a_leader_cut_off_from_its_quorum_answers_everybody() {
    const CALLS: usize = 40;
    let cluster = TestCluster::start(3).await;
    let (old, peers) = (cluster.leader().await, cluster.peers());
    let mut stream = Stream::open(&cluster, old).await;
    let session = stream.session().await;
    let client = cluster.client(old).await;
    assert!(client.clone().lock(lock("held", "a")).await.expect("granted").into_inner().success);
    let waits = LockRequest { wait_ms: 600_000, ..lock("held", "b") };
    let parked = tokio::spawn({
        let mut client = client.clone();
        async move { client.lock(patient(waits)).await }
    });
    eventually("the call is parked", async || {
        let view = client
            .clone()
            .get_lock(GetLockRequest { resource_id: "held".into(), ..Default::default() })
            .await
            .ok()?;
        (view.into_inner().queue_length == 1).then_some(())
    })
    .await;

    cluster.switchboard.isolate(&peers[old], &peers);
    // The old leader appends some of these calls and only queues others. Some arrive when it no longer serves.
    stream.say([acquire(session, 1, "s".into())]).await;
    let calls: Vec<_> = (0..CALLS)
        .map(|at| {
            let mut client = client.clone();
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(at as u64 * 60)).await;
                client.lock(patient(lock(&format!("x-{at}"), "a"))).await
            })
        })
        .collect();
    let mut kinds = std::collections::BTreeSet::new();
    for call in calls.into_iter().chain([parked]) {
        let answer = soon("answered in time", call).await;
        let status = answer.expect("no panic").expect_err("nothing is granted without a quorum");
        assert!(is_told(&status), "{status:?}");
        kinds.insert(reason(&status));
    }
    assert!(kinds.contains("OUTCOME_UNKNOWN") && kinds.contains("NO_LEADER"), "{kinds:?}");
    stream.hear_draining().await;

    cluster.switchboard.heal();
    stream.hear_moved().await;
    let held = stream.resume(session).await;
    stream.say([acquire(session, 1, "s".into())]).await;
    let token = stream.granted(1).await;
    assert!(held.iter().all(|held| held.token == token), "granted twice: {held:?} and {token}");
    assert_eq!(holders(&cluster, old, "s").await.len(), 1);
    for at in 0..CALLS {
        let name = format!("x-{at}");
        let again = eventually("the old leader follows", async || {
            Some(cluster.client(old).await.lock(lock(&name, "a")).await.ok()?.into_inner())
        })
        .await;
        assert!(again.success, "{again:?}");
        let holders = holders(&cluster, old, &name).await;
        assert_eq!(holders.len(), 1, "one holder, however often it was asked for: {holders:?}");
        assert_eq!(holders[0].fencing_token, again.fencing_token);
    }
    cluster.end().await;
}

#[tokio::test]
async fn a_leader_whose_quorum_comes_back_serves_again() {
    let cluster = TestCluster::start(3).await;
    let (leader, peers) = (cluster.leader().await, cluster.peers());
    let status = || cluster.nodes[leader].as_ref().expect("it is up").status();
    let term = status().term;
    let mut stream = Stream::open(&cluster, leader).await;
    let session = stream.session().await;
    let mut client = cluster.client(leader).await;

    for node in &peers {
        cluster.switchboard.isolate(node, &peers);
    }
    let unknown = client.lock(patient(lock("k", "a"))).await.expect_err("no quorum");
    assert!(is_told(&unknown), "{unknown:?}");
    stream.hear_draining().await;
    assert!(!status().ready);
    // Only the leader can send to the others again, so no other node can be elected.
    for node in peers.iter().filter(|node| **node != peers[leader]) {
        cluster.switchboard.mend(&peers[leader], node);
    }
    stream.hear_moved().await;
    assert_eq!(stream.resume(session).await, []);
    stream.say([acquire(session, 1, "s".into())]).await;
    stream.granted(1).await;
    let granted = client.lock(lock("k", "a")).await.expect("it serves again").into_inner();
    assert!(granted.success, "{granted:?}");
    assert_eq!(holders(&cluster, leader, "k").await.len(), 1);
    let now = status();
    assert_eq!((now.term, now.ready), (term, true), "the same leadership");

    // Cluster time advances under the new leader.
    let before = now.cluster_time_ms;
    eventually("cluster time moves", async || (status().cluster_time_ms > before + 1_000).then_some(()))
        .await;
    cluster.switchboard.heal();
    cluster.end().await;
}

#[tokio::test]
async fn an_idle_leader_keeps_serving() {
    let cluster = TestCluster::start(3).await;
    let leader = cluster.leader().await;
    let mut stream = Stream::open(&cluster, leader).await;
    // There is no session, so nothing is proposed, and followers answer only heartbeats. The wait is longer than a leader may
    // go without answers.
    let quiet = tokio::time::timeout(Duration::from_secs(4), stream.hear()).await;
    assert!(quiet.is_err(), "the stream was told {quiet:?}");
    cluster.end().await;
}

#[tokio::test]
async fn a_follower_that_loses_its_leader_sends_its_clients_away_once() {
    let cluster = TestCluster::start(3).await;
    let (leader, follower, peers) = (cluster.leader().await, cluster.follower().await, cluster.peers());
    let third = 3 - leader - follower;
    let mut stream = Stream::open(&cluster, follower).await;
    let session = stream.session().await;
    // The third node is connected to both others, so the leader stays the leader, and the follower finds no other one.
    cluster.switchboard.cut(&peers[follower], &peers[leader]);
    cluster.switchboard.cut(&peers[leader], &peers[follower]);
    stream.say([acquire(session, 1, "s".into())]).await;
    stream.hear_draining().await;
    let mut elsewhere = Stream::open(&cluster, third).await;
    let held = elsewhere.resume(session).await;
    elsewhere.say([acquire(session, 1, "s".into())]).await;
    let token = elsewhere.granted(1).await;
    assert!(held.iter().all(|held| held.token == token), "granted twice: {held:?} and {token}");

    // A client that stayed keeps its stream.
    cluster.switchboard.heal();
    let mut drained = 0;
    stream
        .until(|event| match event {
            Event::Moved(_) => Some(()),
            Event::Draining(_) => {
                drained += 1;
                None
            }
            _ => None,
        })
        .await;
    assert_eq!(drained, 0, "told once an outage");
    cluster.end().await;
}

#[tokio::test]
async fn a_stopping_leader_hands_over_to_a_voter_that_is_alive() {
    // A leadership transfer may take as long as the longest election timeout, and a busy disk takes seconds for a vote.
    let slow = |config: &mut Config| config.election_max = PATIENCE / 4;
    let mut cluster = TestCluster::start_with(3, slow).await;
    let leader = cluster.leader().await;
    let id = |at: usize| {
        let status = cluster.nodes[at].as_ref().expect("it is up").status();
        status.node.expect("it is somebody").id
    };
    let mut others: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    others.sort_by_key(|at| id(*at));
    let (alive, dead) = (others[0], others[1]);
    // Both followers have the whole log. The only difference will be that one of them no longer answers.
    eventually("the followers have the whole log", async || {
        let status = cluster.nodes[leader].as_ref()?.status();
        let mut followers = status.members.iter().filter(|member| !member.leader);
        followers.all(|member| member.matched_index == Some(status.last_log_index)).then_some(())
    })
    .await;
    cluster.kill(dead).await;
    // The leader does not transfer the leadership to a voter that has not answered for the shortest election timeout.
    tokio::time::sleep(cluster.configs[leader].election_min).await;
    cluster.stop(leader).await;
    let node = cluster.nodes[alive].as_ref().expect("it is up").status().node.expect("it is somebody");
    assert_eq!(node.role, "leader", "without the old leader's vote it can never be elected");
    cluster.restart(leader).await;
    cluster.ready().await;
    cluster.end().await;
}

#[tokio::test]
async fn a_partitioned_leader_fails_client_probes_before_it_stops_serving() {
    let cluster = TestCluster::start(3).await;
    let leader = cluster.leader().await;
    let channel = Endpoint::from_shared(format!("http://{}", cluster.address(leader))).expect("an address");
    let mut health = HealthClient::new(channel.connect().await.expect("the server listens"));
    let mut reports = async |expected: ServingStatus| {
        let response = health.check(HealthCheckRequest::default()).await.expect("a response");
        (response.get_ref().status() == expected).then_some(())
    };
    eventually("a connected leader passes", async || reports(ServingStatus::Serving).await).await;

    cluster.isolate(leader);
    eventually("a partitioned leader fails", async || reports(ServingStatus::NotServing).await).await;
    assert!(cluster.status(leader).ready, "the probe failed only when the leader stopped serving");
    cluster.end().await;
}
