//! Tests realistic network problems: slow DNS, slow handshakes, unresponsive servers, and several
//! servers behind one address.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use raftlock::environment::ClientEnvironment;
use raftlock::{Client, ClientBuilder, ErrorKind};
use raftlock_proto::v1;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::support::health::Readiness;
use crate::support::*;

/// Configures a client whose endpoint resolves to `a:1`. The first lookup takes `seconds`, and
/// later lookups never complete.
fn with_slow_dns(net: &Net, seconds: f64) -> ClientBuilder {
    let (mut environment, lookups) = (net.environment().0, AtomicUsize::new(0));
    environment.resolve = Some(Arc::new(move |_| {
        let takes = if lookups.fetch_add(1, Ordering::Relaxed) == 0 { seconds } else { 1e6 };
        Box::pin(async move {
            sleep(s(takes)).await;
            Ok(vec!["a:1".to_owned()])
        })
    }));
    Client::builder().endpoints("service:1").environment(environment)
}

/// Two servers, and a client whose stream is on the first.
async fn two() -> (Node, Node, Client, Script) {
    let net = Net::default();
    let (mut a, b) = (net.server("a:1"), net.server("b:1"));
    b.set(State::Down);
    let client = net.client("a:1,b:1");
    let stream = open_stream(&mut a, &client).await;
    b.set(State::Up);
    (a, b, client, stream)
}

#[tokio::test(start_paused = true)]
async fn the_default_connect_timeout_excludes_the_first_lookup() {
    for seconds in [4.9, 5.1, 20.0] {
        let net = Net::default();
        net.server("a:1").set(State::Slow(s(0.6)));
        with_slow_dns(&net, seconds).connect().await.unwrap();
    }
    let (net, began) = (Net::default(), Instant::now());
    let error = with_slow_dns(&net, 1e6).connect().await.unwrap_err();
    assert!(
        began.elapsed() < s(36.0) && error.to_string().contains("DNS lookup timed out"),
        "{error}"
    );

    let began = Instant::now();
    let error = with_slow_dns(&net, 5.1).connect_timeout(s(2.0)).connect().await.unwrap_err();
    assert_eq!(
        (error.kind(), began.elapsed().as_secs()),
        (ErrorKind::Unavailable, 2),
        "an explicit timeout includes the lookup"
    );
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_acquired_after_a_slow_lookup_and_kept_when_dns_hangs() {
    for wait in [None, Some(s(0.0)), Some(s(60.0))] {
        let net = Net::default();
        let mut server = net.server("a:1");
        let request = with_slow_dns(&net, 5.1).lazy().unwrap().lock("k");
        let acquiring =
            tokio::spawn(wait.map_or(request.clone(), |wait| request.wait(wait)).into_future());
        let mut stream = server.stream().await;
        stream.open(1).await;
        stream.acquire().await;
        stream.granted(1, 1, 5).await;
        let guard = acquiring.await.unwrap().unwrap();
        drop(stream);
        let mut stream = server.stream().await;
        stream.resumed(1, &[(1, 5)], &[]).await;
        assert!(stream.is_quiet_for(s(60.0)).await && guard.is_held());
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_handshake_is_not_aborted_when_the_lease_is_nearly_expired() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(10.0), 5).await;
    server.set(State::Down);
    drop(stream);
    sleep(s(8.0)).await;
    server.set(State::Slow(s(0.8)));
    server.stream().await.resumed(1, &[(1, 5)], &[]).await;
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_distant_server_gets_time_to_respond_even_when_the_lease_is_nearly_expired() {
    let (mut a, b, client, mut stream) = two().await;
    let acquiring = tokio::spawn(client.lock("k").ttl(s(10.0)).into_future());
    settle().await;
    sleep(s(0.3)).await;
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    let guard = acquiring.await.unwrap().unwrap();
    [&a, &b].iter().for_each(|server| server.set(State::Down));
    b.reject(Some(Status::unavailable("no leader")));
    drop(stream);
    sleep(s(7.8)).await;
    a.set(State::Up);
    let mut stream = a.stream().await;
    sleep(s(0.7)).await;
    stream.resumed(1, &[(1, 5)], &[]).await;
    assert!(stream.is_quiet_for(s(5.0)).await && guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_black_holed_endpoint_does_not_delay_retries_of_the_others() {
    for outage in [0.6, 1.0, 1.3, 2.0] {
        let net = Net::default();
        let (black_hole, electing) = (net.server("a:1"), net.server("b:1"));
        black_hole.set(State::BlackHole);
        electing.reject(Some(Status::unavailable("no leader")));
        let connecting = tokio::spawn(net.builder("a:1,b:1").connect());
        sleep(s(outage)).await;
        electing.reject(None);
        let recovered = Instant::now();
        connecting.await.unwrap().unwrap();
        assert!(
            recovered.elapsed() < s(0.8),
            "{:?} after an outage of {outage} s",
            recovered.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_moves_from_a_frozen_or_partitioned_server_within_a_second() {
    for readiness in [Readiness::Frozen, Readiness::NotServing] {
        let (a, mut b, client, mut stream) = two().await;
        let _guard = stream.grant(&client, "k", s(30.0), 5).await;
        a.health.set(readiness);
        let acquiring = tokio::spawn(client.lock("l").into_future());
        let (first, sent) = (stream.acquire().await, Instant::now());
        let mut next = b.stream().await;
        assert!(sent.elapsed() < s(1.05), "{readiness:?}: {:?}", sent.elapsed());
        next.resumed(1, &[(1, 5)], &[]).await;
        assert_eq!(next.acquire().await, first);
        next.granted(1, 2, 6).await;
        assert!(acquiring.await.unwrap().unwrap().is_held());
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_leaves_a_frozen_server_and_keeps_its_queue_position() {
    let (a, mut b, client, mut stream) = two().await;
    let waiting = tokio::spawn(client.lock("k").into_future());
    stream.open(1).await;
    stream.acquire().await;
    stream.queued(1, 1, 1).await;
    assert!(stream.is_quiet_for(s(9.5)).await && !b.has_stream(), "the client must not fail over");
    assert!(a.health.checks() <= 10, "{} checks", a.health.checks());
    a.health.set(Readiness::Frozen);
    let frozen = Instant::now();
    let mut next = b.stream().await;
    assert!(frozen.elapsed() < s(1.55), "{:?}", frozen.elapsed());
    next.resumed(1, &[], &[(1, 1)]).await;
    assert!(next.is_quiet_for(s(1.0)).await, "the request is not sent again");
    next.granted(1, 1, 5).await;
    assert!(waiting.await.unwrap().unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn a_holder_sends_no_health_checks_while_its_renewals_succeed() {
    let (a, _b, client, mut stream) = two().await;
    let _guard = stream.grant(&client, "k", s(30.0), 5).await;
    assert!(stream.is_quiet_for(s(60.0)).await);
    assert_eq!(a.health.checks(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_only_address_is_redialed_while_its_server_is_not_ready() {
    let (net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(90.0), 5).await;
    server.health.set(Readiness::NotServing);
    server.reject(Some(Status::unavailable("no leader")));
    stream.send(Event::Draining(v1::Draining {})).await;
    assert!(stream.is_quiet_for(s(2.0)).await, "the stream stays open meanwhile");
    assert!((3..20).contains(&net.dials("a:1")), "{} dials", net.dials("a:1"));
    // The address stands for a load balancer. From now on, new streams reach a healthy server,
    // while the old server stops responding to health checks.
    server.health.set(Readiness::Frozen);
    server.reject(None);
    let recovered = Instant::now();
    server.stream().await.resumed(1, &[(1, 5)], &[]).await;
    assert!(recovered.elapsed() < s(1.5) && guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn the_only_address_is_redialed_at_every_drain() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let _guard = stream.grant(&client, "k", s(600.0), 5).await;

    // The first outage ends without a move.
    stream.send(Event::Draining(v1::Draining {})).await;
    assert!(stream.is_quiet_for(s(10.0)).await && !server.has_stream());

    server.health.set(Readiness::NotServing);
    stream.send(Event::Draining(v1::Draining {})).await;
    sleep(s(2.0)).await;
    assert!(server.has_stream(), "the client stayed on a server that is not ready");
}

#[tokio::test(start_paused = true)]
async fn after_a_full_outage_the_old_stream_is_used_if_no_new_one_opens() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(30.0), 5).await;
    server.set(State::Down);
    sleep(s(25.0)).await;
    stream.renews = false;
    assert!(matches!(stream.op().await, Some(Op::Renew(_))));
    stream.renews = true;
    stream.send(Event::Moved(v1::Moved::default())).await;
    stream.resumed(1, &[(1, 5)], &[]).await;
    assert!(stream.is_quiet_for(s(60.0)).await && guard.is_held());
}

/// The READMEs promise this. Each iteration tests the worst case: an outage that starts just as a
/// renewal is due.
#[tokio::test(start_paused = true)]
async fn a_ttl_of_30_seconds_survives_an_outage_of_18_seconds_at_any_moment() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(30.0), 5).await;
    for _ in 0..50 {
        stream.renews = false;
        let renewal = stream.renew().await;
        stream.renewed(renewal.number, &[1]).await;
        stream.renew().await;
        server.set(State::Down);
        drop(stream);
        sleep(s(18.0)).await;
        server.set(State::Up);
        stream = server.stream().await;
        stream.resumed(renewal.number, &[(1, 5)], &[]).await;
        assert!(guard.is_held());
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_that_expired_during_an_outage_is_closed_soon_after_it() {
    for outage in 40..70 {
        let (net, mut server, client) = pair().await;
        let mut stream = open_stream(&mut server, &client).await;
        let guard = stream.grant(&client, "k", s(30.0), 5).await;
        server.set(State::Down);
        drop(stream);
        // A release that never reached the cluster leaves the lock held too.
        let _guard = (outage % 2 == 0).then_some(guard);
        sleep(s(outage.into())).await;
        let dials = net.dials("a:1");
        sleep(s(10.0)).await;
        assert!(net.dials("a:1") - dials <= 20, "the client still backs off");

        server.set(State::Up);
        let recovered = Instant::now();
        let mut stream = server.stream().await;
        stream.resumed(1, &[], &[]).await;
        assert_eq!(stream.close().await.session, 1);
        assert!(recovered.elapsed() <= s(1.5), "{outage}: {:?}", recovered.elapsed());
    }
}

/// The mean time until a client notices that a server is back after 5 to 8 s, while half of the
/// servers stay in this state.
async fn mean_time_to_reconnect(others: State) -> f64 {
    let mut total = 0.0;
    for tenths in 50..80 {
        let (net, names) = (Net::default(), ["a:1", "b:1", "c:1", "d:1", "e:1", "f:1"]);
        let mut servers = names.map(|name| net.server(name));
        servers[..3].iter().for_each(|server| server.set(State::Down));
        servers[3..].iter().for_each(|server| server.set(others));
        let environment = ClientEnvironment { seed: Some(tenths), ..net.environment().0 };
        let builder = Client::builder().endpoints(names.join(",")).environment(environment);
        let client = builder.connect_timeout(s(60.0)).lazy().unwrap();
        let waiting = tokio::spawn(client.lock("k").into_future());
        sleep(s(tenths as f64 / 10.0)).await;
        servers[0].set(State::Up);
        let recovered = Instant::now();
        servers[0].stream().await;
        total += recovered.elapsed().as_secs_f64();
        waiting.abort();
    }
    total / 30.0
}

#[tokio::test(start_paused = true)]
async fn black_holed_servers_do_not_prolong_the_backoff() {
    let refusing = mean_time_to_reconnect(State::Down).await;
    let black_holed = mean_time_to_reconnect(State::BlackHole).await;
    assert!(
        black_holed < refusing * 1.25,
        "{black_holed} s, but {refusing} s with refused connections"
    );
}
