//! Tests how a large fleet of clients spreads out its reconnects after a failover. An *idle*
//! client, which only holds locks, delays reconnecting, but other clients do not. A *standby
//! connection* is a spare connection to a second server.
//!
//! A server sends `Draining` to ask the client to switch servers. It sends `Moved` after a leader
//! change, to ask the client to *resume*: to attach its sessions to the new leader.

use raftlock::{Client, GuardState, LockGuard};
use raftlock_proto::v1;
use raftlock_proto::v1::session_event::Event;
use tokio::time::{Instant, sleep};

use crate::support::*;

struct Holder {
    net: Net,
    first: Node,
    second: Node,
    client: Client,
    stream: Script,
    guard: LockGuard,
}

/// Acquires a lock through the first of two servers, which has asked clients to spread their
/// reconnects over 10 s.
async fn holder(ttl: f64) -> Holder {
    holder_with(ttl, State::Up).await
}

async fn holder_with(ttl: f64, second_state: State) -> Holder {
    let net = Net::default();
    let (mut first, second) = (net.server("a:1"), net.server("b:1"));
    second.set(State::Down);
    let client = net.client("a:1,b:1");
    let mut stream = open_stream(&mut first, &client).await;
    second.set(second_state);
    let guard = stream.grant(&client, "k", s(ttl), 5).await;
    stream.send(Event::Spread(v1::ReconnectSpread { spread_ms: 10_000 })).await;
    settle().await;
    Holder { net, first, second, client, stream, guard }
}

#[tokio::test(start_paused = true)]
async fn an_idle_holder_reconnects_shortly_before_its_renewal_is_due() {
    let Holder { first, mut second, stream, guard, client: _client, .. } = holder(30.0).await;
    sleep(s(4.0)).await;
    first.set(State::Down);
    drop(stream);
    let failed = Instant::now();
    let mut next = second.stream().await;
    assert!((s(5.3)..s(5.5)).contains(&failed.elapsed()), "{:?}", failed.elapsed());
    assert_eq!(guard.state(), GuardState::Held, "the lease is not at risk");
    next.renews = false;
    next.resumed(1, &[(1, 5)], &[]).await;
    assert_eq!(next.renew().await.sessions, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_release_cancels_the_reconnect_delay() {
    let Holder { mut stream, guard, client: _client, first: _first, second: _second, .. } =
        holder(30.0).await;
    stream.send(Event::Moved(v1::Moved::default())).await;
    assert!(stream.is_quiet_for(s(3.0)).await);
    let released = Instant::now();
    drop(guard);
    stream.resumed(1, &[(1, 5)], &[]).await;
    assert_eq!(stream.release().await.token, 5);
    assert!(released.elapsed() < s(0.01), "{:?}", released.elapsed());
}

/// Also detects a busy loop in the client, which would keep tokio's paused clock from advancing and
/// hang the test.
#[tokio::test(start_paused = true)]
async fn a_resume_that_becomes_due_during_the_reconnect_delay_is_deferred() {
    let Holder { mut stream, second, guard, client: _client, first: _first, .. } =
        holder(30.0).await;
    second.set(State::Down);
    stream.send(Event::Draining(v1::Draining {})).await;
    stream.error(1, 0, raftlock_proto::reason::NOT_ATTACHED).await;
    assert!(stream.is_quiet_for(s(8.0)).await);
    stream.resumed(1, &[(1, 5)], &[]).await;
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn no_standby_connection_is_opened_while_the_fleet_resumes() {
    let Holder { net, mut stream, guard: _guard, client: _client, first: _first, second: _second } =
        holder_with(30.0, State::Down).await;
    let (began, dials) = (Instant::now(), net.dials("b:1"));
    while began.elapsed() < s(80.0) {
        stream.send(Event::Spread(v1::ReconnectSpread { spread_ms: 10_000 })).await;
        stream.send(Event::Moved(v1::Moved::default())).await;
        stream.resumed(1, &[(1, 5)], &[]).await;
        sleep(s(0.5)).await;
    }
    assert_eq!(net.dials("b:1"), dials);
    for _ in 0..8 {
        assert!(stream.is_quiet_for(s(9.0)).await);
    }
    assert!(net.dials("b:1") > dials);
}

#[tokio::test(start_paused = true)]
async fn leaving_a_draining_server_needs_no_new_connection() {
    let Holder { net, mut stream, mut second, guard, client: _client, first: _first } =
        holder(30.0).await;
    let dials = || net.dials("a:1") + net.dials("b:1");
    let with_standby = dials();
    stream.send(Event::Draining(v1::Draining {})).await;
    let mut next = second.stream().await;
    next.resumed(1, &[(1, 5)], &[]).await;
    assert!(next.is_quiet_for(s(5.0)).await);
    assert_eq!(dials(), with_standby);
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn an_idle_holder_keeps_waiting_for_a_slow_dial_when_the_draining_server_stops() {
    let Holder { net, first, mut second, mut stream, guard, client: _client } =
        holder_with(30.0, State::Down).await;
    second.set(State::Slow(s(4.0)));
    stream.send(Event::Draining(v1::Draining {})).await;
    sleep(s(9.2)).await;
    let dials = net.dials("a:1");
    first.set(State::Down);
    drop(stream);
    second.stream().await.resumed(1, &[(1, 5)], &[]).await;
    assert_eq!(net.dials("a:1"), dials);
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_slow_standby_connection_is_not_replaced() {
    let Holder { net, first, mut second, stream, guard, client: _client } = holder(30.0).await;
    let dials = || net.dials("a:1") + net.dials("b:1");
    let with_standby = dials();
    second.responses.lock().unwrap().stream_delay = s(7.0);
    first.set(State::Down);
    drop(stream);
    sleep(s(16.5)).await;
    assert_eq!(dials(), with_standby);
    second.stream().await.resumed(1, &[(1, 5)], &[]).await;
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn an_unresponsive_standby_connection_is_replaced_in_time() {
    let Holder { mut first, second, stream, guard, client: _client, .. } = holder(30.0).await;
    second.responses.lock().unwrap().stream_delay = s(60.0);
    drop(stream);
    sleep(s(10.0)).await;
    first.stream().await.resumed(1, &[(1, 5)], &[]).await;
    assert!(guard.remaining() > s(10.0), "{:?}", guard.remaining());
}

#[tokio::test(start_paused = true)]
async fn a_holder_with_a_short_lease_reconnects_immediately() {
    let Holder { first, mut second, stream, guard: _guard, client: _client, .. } =
        holder(5.0).await;
    first.set(State::Down);
    drop(stream);
    let failed = Instant::now();
    second.stream().await;
    assert!(failed.elapsed() < s(0.01), "{:?}", failed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_idle_holder_tolerates_a_slow_renewal_but_still_fails_over_in_time() {
    let Holder { net, mut second, mut stream, guard, client: _client, first: _first } =
        holder(30.0).await;
    stream.renews = false;
    stream.renew().await;
    let dials = net.dials("a:1");
    sleep(s(8.0)).await;
    assert!(!second.has_stream() && net.dials("a:1") == dials);
    second.stream().await.resumed(1, &[(1, 5)], &[]).await;
    assert!(guard.remaining() > s(5.0), "{:?}", guard.remaining());
}

#[tokio::test(start_paused = true)]
async fn the_default_lease_still_survives_an_outage_of_18_seconds() {
    let Holder { first, mut second, stream, guard, client: _client, .. } = holder(30.0).await;
    sleep(s(9.9)).await;
    first.set(State::Down);
    second.reject(Some(tonic::Status::unavailable("no leader")));
    drop(stream);
    sleep(s(18.0)).await;
    second.reject(None);
    let mut next = second.stream().await;
    next.renews = false;
    next.resumed(1, &[(1, 5)], &[]).await;
    let number = next.renew().await.number;
    next.renewed(number, &[1]).await;
    sleep(s(5.0)).await;
    assert!(guard.is_held());
}
