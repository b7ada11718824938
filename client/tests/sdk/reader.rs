//! Tests the connection for reads and watches: when it opens and closes, and where it leads.

use raftlock::{Client, ErrorKind, EventFilter, EventReceiver};
use raftlock_proto::v1::GetLockResponse;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::support::health::Readiness;
use crate::support::table::Table;
use crate::support::*;

/// Returns two servers, and a client that has read from the first.
async fn reading_client(net: &Net) -> (Node, Node, Client, EventReceiver) {
    let (first, second) = (net.server("a:1"), net.server("b:1"));
    let (sender, events) = raftlock::event_queue(EventFilter::Rare);
    let client = net.builder("a:1,b:1").event_queue(sender).lazy().unwrap();

    second.set(State::Down);
    client.get("k").await.unwrap();
    second.set(State::Up);
    sleep(s(2.0)).await;
    (first, second, client, events)
}

#[tokio::test(start_paused = true)]
async fn the_connection_opens_at_the_first_read_and_closes_when_idle() {
    let (net, mut server, client) = pair().await;
    server.serve_sessions(&Table::default());
    let guard = client.lock("held").await.unwrap();
    sleep(s(100.0)).await;
    assert_eq!(net.dials("a:1"), 1);

    for _ in 0..3 {
        client.get("k").await.unwrap();
        sleep(s(59.0)).await;
    }
    assert_eq!((net.dials("a:1"), server.health.checks()), (2, 0));

    sleep(s(2.0)).await;
    client.get("k").await.unwrap();
    assert_eq!(net.dials("a:1"), 3);
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn the_first_read_goes_to_the_server_of_the_sessions() {
    for (used, other) in [("a:1", "b:1"), ("b:1", "a:1")] {
        let net = Net::default();
        let (mut used, other) = (net.server(used), net.server(other));
        let client = net.client("a:1,b:1");
        other.set(State::Down);
        let _stream = open_stream(&mut used, &client).await;

        other.set(State::Up);
        client.get("k").await.unwrap();
        assert!(used.has_stream() && !other.has_stream());
    }
}

#[tokio::test(start_paused = true)]
async fn reads_move_to_the_leader_once_without_a_failover() {
    for (follower, leader) in [("a:1", "b:1"), ("b:1", "a:1")] {
        let net = Net::default();
        let (follower, leader) = (net.server(follower), net.server(leader));
        follower.follow(&leader.address);
        follower.responses.lock().unwrap().read_delay = s(0.1);
        let (sender, mut events) = raftlock::event_queue(EventFilter::Rare);
        let client = net.builder("a:1,b:1").event_queue(sender).lazy().unwrap();
        client.get("k").await.unwrap();

        let began = Instant::now();
        client.get("k").await.unwrap();
        assert!(began.elapsed() < s(0.1));
        sleep(s(5.0)).await;
        assert_eq!(failovers(&mut events).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_leaves_a_frozen_or_unready_server_within_two_seconds() {
    for readiness in [Readiness::Frozen, Readiness::NotServing] {
        let (mut first, mut second, client, mut events) = reading_client(&Net::default()).await;
        let _watch = client.watch("k");
        let _stream = first.watch().await;

        first.health.set(readiness);
        let _resumed = timeout(s(1.6), second.watch()).await.expect("the watch moves");
        assert_eq!(failovers(&mut events).await, ["health check failed"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_false_alarm_restarts_no_watch() {
    let (mut first, second, client, mut events) = reading_client(&Net::default()).await;
    let _watch = client.watch("k");
    let (_, states) = first.watch().await;

    first.set(State::Slow(s(3.0)));
    second.set(State::Slow(s(3.0)));
    first.health.set(Readiness::NotServing);
    sleep(s(1.2)).await;
    first.health.set(Readiness::Serving);
    sleep(s(10.0)).await;
    assert!(!states.is_closed());
    assert_eq!(failovers(&mut events).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_read_leaves_a_frozen_server_after_a_second() {
    let (first, _second, client, mut events) = reading_client(&Net::default()).await;
    first.health.set(Readiness::Frozen);
    first.responses.lock().unwrap().read_delay = s(60.0);

    timeout(s(1.1), client.get("k")).await.expect("the read moves").unwrap();
    assert_eq!(failovers(&mut events).await, ["health check failed"]);
}

#[tokio::test(start_paused = true)]
async fn a_read_with_an_expired_auth_token_succeeds_on_a_new_connection() {
    let (net, server, client) = pair().await;
    client.get("k").await.unwrap();
    sleep(s(2.0)).await;

    let expired = vec![Err(Status::unauthenticated("the JWT has expired"))];
    server.responses.lock().unwrap().locks = expired.into();
    client.get("k").await.unwrap();
    settle().await;
    assert_eq!(net.dials("a:1"), 2);
}

#[tokio::test(start_paused = true)]
async fn after_a_read_an_acquire_outlasts_an_outage() {
    let (_net, mut server, client) = pair().await;
    server.serve_sessions(&Table::default());
    client.get("k").await.unwrap();

    server.set(State::Down);
    let acquiring = tokio::spawn(client.lock("k").into_future());
    sleep(s(20.0)).await;
    server.set(State::Up);
    assert!(acquiring.await.unwrap().unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_only_watches_follows_a_replaced_cluster() {
    let (net, mut old, client) = pair().await;
    let _watch = client.watch("k");
    let stream = old.watch().await;

    let mut new = net.server_of("a:1", "cluster-2");
    old.health.set(Readiness::Frozen);
    timeout(s(2.0), new.watch()).await.expect("the watch moves");
    drop(stream);
}

/// A load balancer may choose a server that was wiped, and has bootstrapped its own cluster.
#[tokio::test(start_paused = true)]
async fn a_read_does_not_switch_clusters_while_the_session_stream_works() {
    let (net, mut ours, client) = pair().await;
    let mut stream = open_stream(&mut ours, &client).await;

    let wiped = net.server_of("a:1", "cluster-2");
    let error = client.revoke("k", 5.into(), "a test").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("belongs to cluster cluster-2"), "{error}");
    assert!(wiped.responses.lock().unwrap().revocations.is_empty());
    assert!(stream.grant(&client, "k", s(9.0), 5).await.is_held());
}

#[tokio::test(start_paused = true)]
async fn an_acquire_does_not_switch_clusters_while_the_readers_connection_works() {
    let (net, _ours, client) = pair().await;
    client.get("k").await.unwrap();

    let mut wiped = net.server_of("a:1", "cluster-2");
    wiped.serve_sessions(&Table::default());
    let error = client.lock("k").wait(s(10.0)).await.unwrap_err();
    assert!(error.to_string().contains("belongs to cluster cluster-2"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn after_an_outage_a_holders_reads_recover_with_its_session() {
    for outage in [8.0, 9.0, 10.0] {
        let (_net, mut server, client) = pair().await;
        let mut stream = open_stream(&mut server, &client).await;
        let _guard = stream.grant(&client, "held", s(60.0), 5).await;

        server.set(State::Down);
        drop(stream);
        let _watch = client.watch("k");
        sleep(s(outage)).await;

        server.set(State::Up);
        let recovered = Instant::now();
        server.watch().await;
        assert!(recovered.elapsed() < s(0.3), "{:?}", recovered.elapsed());
    }
}

/// The health check's response is queued behind the read's.
#[tokio::test(start_paused = true)]
async fn a_large_response_on_a_slow_link_is_not_mistaken_for_a_frozen_server() {
    let (net, server, client) = pair().await;
    server.set(State::Narrow);
    let large = GetLockResponse { resource_id: "x".repeat(150_000), ..Default::default() };
    server.responses.lock().unwrap().locks = vec![Ok(large)].into();

    client.get("k").await.unwrap();
    assert_eq!(net.dials("a:1"), 1);
}
