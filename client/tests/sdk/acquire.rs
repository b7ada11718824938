//! Tests the outcomes and timing of acquires, and that a dropped acquire leaves no lock or
//! waiter behind.

use std::time::Duration;

use crate::support::*;
use futures_util::FutureExt;
use raftlock::{Client, Error, ErrorKind, LockGuard};
use raftlock_proto::v1;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::ticket_outcome::Outcome;
use tokio::task::JoinSet;
use tokio::time::Instant;

fn held_by(owner: &str, position: u32) -> v1::Contention {
    v1::Contention {
        kind: v1::contention::Kind::Held.into(),
        name: "k".into(),
        owner: owner.into(),
        token: 4,
        remaining_ms: 2_500,
        holder_count: 1,
        queue_length: 3,
        place: position,
        ..Default::default()
    }
}

#[tokio::test(start_paused = true)]
async fn an_acquire_that_is_dropped_leaves_the_queue() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock("k").into_future());
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    stream.queued(1, 1, 1).await;
    settle().await;
    waiting.abort();
    assert_eq!(stream.cancel().await.ticket, 1);
    // The cancellation gets no response, so the client resends it on the next stream.
    drop(stream);
    let mut next = server.stream().await;
    next.resumed(1, &[], &[(1, 1)]).await;
    assert_eq!(next.cancel().await.ticket, 1);
    next.finished(1, 1).await;
    assert!(next.is_quiet_for(s(5.0)).await);
}

#[tokio::test(start_paused = true)]
async fn an_acquire_that_is_dropped_before_any_response_is_canceled() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock("k").into_future());
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    waiting.abort();
    assert_eq!(stream.cancel().await.ticket, 1);
    // The grant races with the cancellation. The cancellation releases the lock, so the client
    // sends nothing more.
    stream.granted(1, 1, 5).await;
    stream.finished(1, 1).await;
    assert!(stream.is_quiet_for(s(5.0)).await);
}

#[tokio::test(start_paused = true)]
async fn a_granted_lock_is_released_if_its_future_is_dropped_unpolled() {
    let (_net, mut server, client) = pair().await;
    let mut waiting = client.lock("k").into_future();
    assert!((&mut waiting).now_or_never().is_none());
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    // The grant has reached the future, but the future is dropped before it is polled.
    settle().await;
    drop(waiting);
    let release = stream.release().await;
    assert_eq!((release.ticket, release.token), (1, 5));
}

#[tokio::test(start_paused = true)]
async fn an_acquire_that_is_polled_after_its_lease_expired_waits_for_a_new_grant() {
    let (_net, mut server, client) = pair().await;
    let ask = |wait| {
        let mut waiting =
            client.lock("k").ttl(s(2.0)).auto_renew(false).wait(s(wait)).into_future();
        assert!((&mut waiting).now_or_never().is_none());
        waiting
    };
    let mut waiting = ask(60.0);
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    // The future is not polled until the lease has expired. Meanwhile, the client resumes the
    // expired session in order to release its lock and close it.
    stream.resumed(0, &[(1, 5)], &[]).await;
    assert_eq!(stream.release().await.token, 5);
    assert_eq!(stream.close().await.session, 1);
    assert!((&mut waiting).now_or_never().is_none(), "the acquire is still pending");
    stream.open(2).await;
    match stream.acquire().await.wait {
        Some(v1::acquire::Wait::WaitMs(left)) => {
            assert!((57_000..58_100).contains(&left), "{left} ms")
        }
        other => panic!("{other:?}"),
    }
    stream.granted(2, 1, 7).await;
    let guard = waiting.await.unwrap();
    assert_eq!(guard.token().get(), 7);

    let waiting = ask(0.0);
    stream.open(3).await;
    stream.acquire().await;
    stream.granted(3, 1, 8).await;
    tokio::time::sleep(s(3.0)).await;
    assert_eq!(waiting.await.unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test(start_paused = true)]
async fn an_acquire_that_is_dropped_before_it_is_sent_leaves_no_trace() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock("k").into_future());
    let mut stream = server.stream().await;
    let Some(Op::Open(open)) = stream.op().await else { panic!("expected an open") };
    waiting.abort();
    settle().await;
    let opened = v1::SessionOpened { key: open.key, session: 1, number: open.number };
    stream.send(v1::session_event::Event::Opened(opened)).await;
    assert!(stream.is_quiet_for(s(5.0)).await);
}

#[tokio::test(start_paused = true)]
async fn try_acquire_does_not_queue() {
    let (_net, mut server, client) = pair().await;
    let trying = tokio::spawn(client.lock("k").try_acquire());
    let mut stream = server.stream().await;
    stream.open(1).await;
    assert_eq!(stream.acquire().await.wait, Some(v1::acquire::Wait::WaitMs(0)));
    stream.outcome(1, 1, Outcome::Refused(held_by("b", 0))).await;
    assert!(trying.await.unwrap().unwrap().is_none());
    let trying = tokio::spawn(client.lock("k").try_acquire());
    assert_eq!(stream.acquire().await.acked, 2);
    stream.granted(1, 2, 5).await;
    assert_eq!(trying.await.unwrap().unwrap().unwrap().token().get(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_wait_timeout_from_the_cluster_reports_the_holder_and_queue_position() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock("k").wait(s(2.0)).into_future());
    let mut stream = server.stream().await;
    stream.open(1).await;
    assert_eq!(stream.acquire().await.wait, Some(v1::acquire::Wait::WaitMs(2_000)));
    stream.queued(1, 1, 3).await;
    tokio::time::sleep(s(2.2)).await;
    stream.outcome(1, 1, Outcome::WaitEnded(held_by("b:7", 2))).await;
    match waiting.await.unwrap().unwrap_err() {
        Error::WaitTimeout(timeout) => {
            assert_eq!((timeout.holder.as_deref(), timeout.place), (Some("b:7"), Some(2)));
            assert_eq!((timeout.queue_length, timeout.remaining), (3, Some(s(2.5))));
        }
        other => panic!("{other}"),
    }
    let rejected = tokio::spawn(client.lock("k").wait(Duration::ZERO).into_future());
    stream.acquire().await;
    stream.outcome(1, 2, Outcome::Refused(held_by("b:7", 0))).await;
    let error = rejected.await.unwrap().unwrap_err();
    assert_eq!((error.kind(), error.to_string().contains("b:7")), (ErrorKind::WaitTimeout, true));
}

#[tokio::test(start_paused = true)]
async fn a_wait_times_out_locally_if_the_cluster_does_not_respond() {
    let (_net, mut server, client) = pair().await;
    let started = Instant::now();
    let waiting = tokio::spawn(client.lock("k").wait(s(2.0)).into_future());
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    stream.queued(1, 1, 3).await;
    let error = waiting.await.unwrap().unwrap_err();
    assert!(started.elapsed() < s(2.6), "{:?}", started.elapsed());
    match error {
        Error::WaitTimeout(timeout) => {
            assert_eq!((timeout.place, timeout.name.as_str()), (Some(3), "k"));
            let silent: Vec<String> = timeout.unreachable.iter().map(ToString::to_string).collect();
            assert_eq!(silent, ["a:1: connected, but the cluster gave no answer"]);
        }
        other => panic!("{other}"),
    }
    assert_eq!(stream.cancel().await.ticket, 1);

    // Above, the client allowed 0.5 s beyond the timeout for the cluster's response. A disconnected
    // client fails exactly at the timeout. Its error is `Unavailable`, because no server received
    // the request and the lock may be free.
    server.set(State::Down);
    drop(stream);
    settle().await;
    let started = Instant::now();
    let error = client.lock("k").wait(s(7.0)).await.unwrap_err();
    assert_eq!(started.elapsed().as_millis() / 10, 700);
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("a:1: connection refused"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn without_a_reachable_server_every_call_fails_and_lists_each_endpoint() {
    let net = Net::default();
    let (down, black_hole, no_leader) = (net.server("a:1"), net.server("b:1"), net.server("c:1"));
    down.set(State::Down);
    black_hole.set(State::BlackHole);
    no_leader.reject(Some(tonic::Status::unavailable("no leader is known")));
    let endpoints = "a:1,b:1,c:1,nowhere:1";
    let started = Instant::now();
    let error = net.builder(endpoints).connect().await.unwrap_err();
    assert_eq!(started.elapsed().as_secs(), 5);
    let text = error.to_string();
    for part in [
        "a:1: connection refused",
        "b:1: no answer within",
        "c:1: no leader is known",
        "nowhere:1: no such host",
    ] {
        assert!(text.contains(part), "{part:?} is missing in {text}");
    }
    assert!(error.is_retryable());

    let client = net.builder(endpoints).connect_timeout(s(1.0)).lazy().unwrap();
    let started = Instant::now();
    let results = tokio::join!(
        client.lock("k").into_future(),
        client.lock("k").auto_renew(false).into_future(),
        client.lock("k").wait(s(1.0)).into_future(),
        client.lock("k").try_acquire(),
        client.get("k"),
        client.list(""),
    );
    assert_eq!(started.elapsed().as_millis() / 10, 100);
    let kinds = [
        results.0.unwrap_err().kind(),
        results.1.unwrap_err().kind(),
        results.2.unwrap_err().kind(),
        results.3.unwrap_err().kind(),
        results.4.unwrap_err().kind(),
        results.5.unwrap_err().kind(),
    ];
    assert_eq!(kinds, [ErrorKind::Unavailable; 6]);
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_is_shorter_than_opening_a_session_gets_a_free_lock() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock("k").wait(s(0.001)).into_future());
    let mut stream = server.stream().await;
    tokio::time::sleep(s(0.2)).await;

    stream.open(1).await;
    let acquire = stream.acquire().await;
    stream.granted(1, acquire.ticket, 5).await;
    assert!(waiting.await.unwrap().unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn the_wait_timeout_also_covers_waiting_for_a_server_to_start() {
    let (_net, mut server, client) = pair().await;
    server.set(State::Down);
    let waiting = tokio::spawn(client.lock("k").wait(s(60.0)).into_future());
    tokio::time::sleep(s(50.0)).await;
    server.set(State::Up);
    let mut stream = server.stream().await;
    stream.open(1).await;
    let acquire = stream.acquire().await;
    stream.granted(1, acquire.ticket, 5).await;
    drop(waiting.await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn an_unresponsive_server_causes_unavailable_rather_than_a_wait_timeout() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock("k").wait(s(0.5)).into_future());
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    let error = waiting.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(
        error.to_string().contains("a:1: connected, but the cluster gave no answer"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_acquire_waits_through_a_long_outage_if_the_client_has_connected_before() {
    let (_net, mut server, client) = pair().await;
    drop(open_stream(&mut server, &client).await);
    server.set(State::Down);
    settle().await;
    let waiting = tokio::spawn(client.lock("k").into_future());
    tokio::time::sleep(s(120.0)).await;
    assert_eq!(client.lock("k").try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    server.set(State::Up);
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    drop(waiting.await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_release_that_times_out_returns_an_error_and_is_retried_in_the_background() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(60.0), 5).await;
    let started = Instant::now();
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(started.elapsed().as_secs(), 5);
    stream.release().await;
    drop(stream);
    let mut next = server.stream().await;
    next.resumed(1, &[(1, 5)], &[]).await;
    assert_eq!(next.release().await.token, 5);
}

#[tokio::test(start_paused = true)]
async fn operations_rejected_by_a_busy_cluster_are_retried() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock("k").into_future());
    let mut stream = server.stream().await;
    let Some(Op::Open(open)) = stream.op().await else { panic!("expected an open") };
    let error =
        v1::OpError { reason: "QUEUE_BUSY".into(), retry_after_ms: 300, ..Default::default() };
    let busy = v1::SessionError { key: open.key, session: 0, error: Some(error.clone()) };
    stream.send(v1::session_event::Event::Error(busy)).await;
    let rejected = Instant::now();
    assert_eq!(stream.open(1).await.secret, open.secret);
    assert!(rejected.elapsed() >= s(0.3) && rejected.elapsed() < s(0.4));
    for reason in ["QUEUE_BUSY", "OUTCOME_UNKNOWN"] {
        assert_eq!(stream.acquire().await.ticket, 1);
        stream.error(1, 1, reason).await;
    }
    assert_eq!(stream.acquire().await.ticket, 1);
    stream.granted(1, 1, 5).await;
    drop(waiting.await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn rejection_reasons_map_to_error_kinds() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let mut opened = false;
    let cases = [
        ("QUEUE_FULL", ErrorKind::QueueFull),
        ("LIMIT_REACHED", ErrorKind::LimitReached),
        ("INVALID_ARGUMENT", ErrorKind::InvalidArgument),
        ("SOMETHING_NEW", ErrorKind::Refused),
    ];
    for (reason, kind) in cases {
        let waiting = tokio::spawn(client.lock("k").permits(1, 3).into_future());
        if !std::mem::replace(&mut opened, true) {
            stream.open(1).await;
        }
        let acquire = stream.acquire().await;
        assert_eq!((acquire.mode(), acquire.permits, acquire.capacity), (v1::Mode::Permits, 1, 3));
        stream.error(1, acquire.ticket, reason).await;
        assert_eq!(waiting.await.unwrap().unwrap_err().kind(), kind);
    }
}

/// The cluster may grant the lock to the first attempt of a request, and then reject the retry.
#[tokio::test(start_paused = true)]
async fn an_acquire_whose_retry_is_rejected_is_canceled() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock("k").lock_delay(s(5.0)).into_future());
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    stream.queued(1, 1, 1).await;
    let granted = v1::Granted { token: 5, renewal: 1, unheard_ms: 10_000 };
    stream.outcome(1, 1, Outcome::Granted(granted)).await;
    assert_eq!(stream.acquire().await.ticket, 1);
    stream.error(1, 1, "DISK_LOW").await;
    assert!(waiting.await.unwrap().is_err());
    assert_eq!(stream.cancel().await.ticket, 1);
}

#[tokio::test(start_paused = true)]
async fn a_rate_limited_acquire_retries_until_its_timeout_and_then_reports_the_limit() {
    let (_net, mut server, client) = pair().await;
    let started = Instant::now();
    let waiting = tokio::spawn(client.lock("k").wait(s(2.0)).into_future());
    let mut stream = server.stream().await;
    stream.open(1).await;
    let rate_limited = v1::OpError {
        reason: "RATE_LIMITED".into(),
        message: "billing may ask for 2 new locks and sessions per second".into(),
        retry_after_ms: 700,
    };
    for _ in 0..4 {
        assert_eq!(stream.acquire().await.ticket, 1);
        stream.outcome(1, 1, Outcome::Error(rate_limited.clone())).await;
    }
    let error = waiting.await.unwrap().unwrap_err();
    assert_eq!(
        (error.kind(), error.to_string()),
        (ErrorKind::LimitReached, rate_limited.message.clone())
    );
    assert!(started.elapsed() >= s(2.0) && started.elapsed() < s(2.6), "{:?}", started.elapsed());
    assert_eq!(stream.cancel().await.ticket, 1);

    let trying = tokio::spawn(client.lock("k").try_acquire());
    stream.acquire().await;
    stream.outcome(1, 2, Outcome::Error(rate_limited)).await;
    assert_eq!(trying.await.unwrap().unwrap_err().kind(), ErrorKind::LimitReached);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_session_fails_its_requests() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock("k").into_future());
    let mut stream = server.stream().await;
    let Some(Op::Open(open)) = stream.op().await else { panic!("expected an open") };
    let error = v1::OpError { reason: "LIMIT_REACHED".into(), ..Default::default() };
    let rejected = v1::SessionError { key: open.key, session: 0, error: Some(error) };
    stream.send(v1::session_event::Event::Error(rejected)).await;
    assert_eq!(waiting.await.unwrap().unwrap_err().kind(), ErrorKind::LimitReached);
}

#[tokio::test(start_paused = true)]
async fn invalid_arguments_are_rejected_before_anything_is_sent() {
    let net = Net::default();
    let client = net.client("nowhere:1");
    let bad = [
        client.lock(""),
        client.lock("a\nb"),
        client.lock("x".repeat(513)),
        client.lock_all(Vec::<String>::new()),
        client.lock_all(["a", "a"]),
        client.lock("k").ttl(s(0.9)),
        client.lock("k").permits(4, 3),
        client.lock("k").metadata("k", "x".repeat(4096)),
    ];
    for builder in bad {
        let shown = format!("{builder:?}");
        assert_eq!(builder.await.unwrap_err().kind(), ErrorKind::InvalidArgument, "{shown}");
    }
    assert_eq!(client.get("").await.unwrap_err().kind(), ErrorKind::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn lock_all_sends_one_request_and_returns_one_guard() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock_all(["a", "b"]).shared().into_future());
    let mut stream = server.stream().await;
    stream.open(1).await;
    let acquire = stream.acquire().await;
    assert_eq!(
        (acquire.names, acquire.mode),
        (vec!["a".to_owned(), "b".into()], v1::Mode::Shared.into())
    );
    stream.granted(1, 1, 5).await;
    let guard = waiting.await.unwrap().unwrap();
    assert_eq!((guard.name(), guard.names()), ("a", &["a".to_owned(), "b".into()][..]));
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_acquires_is_batched_within_the_message_size_limit() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let mut waiting = JoinSet::new();
    for i in 0..3_000 {
        waiting.spawn(client.lock(format!("{i:0100}")).into_future());
    }
    stream.open(1).await;
    for ticket in 1..=3_000 {
        // The scripted server panics on an oversized message, so the client must split the burst.
        assert_eq!(stream.acquire().await.ticket, ticket);
    }
    assert!(stream.messages < 20, "{} messages", stream.messages);
    for ticket in 1..=3_000 {
        stream.granted(1, ticket, ticket).await;
    }
    let guards = waiting.join_all().await;
    assert!(guards.iter().all(|guard| guard.as_ref().is_ok_and(LockGuard::is_held)));
}

#[tokio::test(start_paused = true)]
async fn clones_of_a_client_share_its_stream_and_session() {
    let (_net, mut server, client) = pair().await;
    let clone: Client = client.clone();
    let connected = tokio::spawn(async move { clone.lock("k").into_future().await });
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    let second = tokio::spawn(client.lock("l").into_future());
    assert_eq!(stream.acquire().await.session, 1);
    connected.abort();
    second.abort();
}
