//! Tests failover: a lease survives any outage that is shorter than the lease, and there is never a
//! second holder. This is one file because each test is a variation of the same outage. To *resume*
//! a session is to attach it to a stream.

use std::time::Duration;

use crate::support::*;
use raftlock::{GuardState, LostReason};
use raftlock_proto::v1;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::ticket_outcome::Outcome;
use tokio::time::Instant;
use tonic_types::{ErrorDetails, StatusExt};

/// Two servers, and a client whose first stream is on server `a`.
async fn two() -> (Net, Node, Node, raftlock::Client, Script) {
    let net = Net::default();
    let (mut a, b) = (net.server("a:1"), net.server("b:1"));
    b.set(State::Down);
    let client = net.client("a:1,b:1");
    let stream = open_stream(&mut a, &client).await;
    b.set(State::Up);
    (net, a, b, client, stream)
}

#[tokio::test(start_paused = true)]
async fn held_locks_and_queue_positions_survive_a_failover() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let waiting = tokio::spawn(client.lock("l").ttl(s(9.0)).into_future());
    stream.acquire().await;
    stream.queued(1, 2, 3).await;
    settle().await;
    let failed = Instant::now();
    a.set(State::Down);
    drop(stream);
    let mut next = b.stream().await;
    let resume = next.resumed(1, &[(1, 5)], &[(2, 2)]).await;
    assert!(
        failed.elapsed() < s(0.01),
        "a holder must fail over immediately, but took {:?}",
        failed.elapsed()
    );
    assert_eq!(resume.session, 1);
    // The cluster already knows both requests, so the client resends nothing.
    assert!(next.is_quiet_for(s(1.0)).await);
    assert!(guard.is_held());
    next.granted(1, 2, 6).await;
    assert_eq!(waiting.await.unwrap().unwrap().token().get(), 6);
    drop(guard);
    assert_eq!(next.release().await.token, 5);
}

#[tokio::test(start_paused = true)]
async fn a_resume_on_a_new_stream_carries_the_same_secret_and_a_higher_stream_number() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let waiting = tokio::spawn(client.lock("k").into_future());
    let open = stream.open(1).await;
    stream.acquire().await;
    a.set(State::Down);
    drop(stream);
    let mut next = b.stream().await;
    let resume = next.resumed(open.number, &[], &[]).await;
    assert!(resume.attachment > open.attachment);
    assert_eq!(resume.secret, open.secret);
    waiting.abort();
}

#[tokio::test(start_paused = true)]
async fn an_acquire_without_a_response_is_retried_with_the_same_ticket() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let waiting = tokio::spawn(client.lock("k").wait(s(60.0)).into_future());
    stream.open(1).await;
    let first = stream.acquire().await;
    a.set(State::Down);
    drop(stream);
    let mut next = b.stream().await;
    next.resumed(1, &[], &[]).await;
    let second = next.acquire().await;
    assert_eq!(first, second, "a retry is identical to the original request");
    next.granted(1, 1, 5).await;
    let guard = waiting.await.unwrap().unwrap();
    assert!(next.is_quiet_for(s(5.0)).await);
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_grant_whose_response_was_lost_is_discovered_by_the_resume() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let waiting = tokio::spawn(client.lock("k").into_future());
    stream.open(1).await;
    stream.acquire().await;
    a.set(State::Down);
    drop(stream);
    let mut next = b.stream().await;
    next.resumed(1, &[(1, 5)], &[]).await;
    // The grant may be provisional, with a deadline that the client does not know. Retrying the
    // acquire confirms the grant.
    assert_eq!(next.acquire().await.ticket, 1);
    next.granted(1, 1, 5).await;
    assert_eq!(waiting.await.unwrap().unwrap().token().get(), 5);
    assert_eq!(next.release().await.token, 5);
}

#[tokio::test(start_paused = true)]
async fn an_open_whose_response_was_lost_is_retried_with_the_same_secret() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let waiting = tokio::spawn(client.lock("k").ttl(s(9.0)).into_future());
    let Some(Op::Open(first)) = stream.op().await else { panic!("expected an open") };
    let opened = Instant::now();
    tokio::time::sleep(s(0.5)).await;
    a.set(State::Down);
    drop(stream);
    let mut next = b.stream().await;
    let Some(Op::Open(second)) = next.op().await else { panic!("expected an open") };
    assert_eq!(first.secret, second.secret);
    assert!(second.number > first.number);
    // The response acknowledges the first open, so the lease counts from when that open was sent.
    next.send(Event::Opened(v1::SessionOpened {
        key: second.key,
        session: 1,
        number: first.number,
    }))
    .await;
    next.renews = false;
    next.acquire().await;
    next.granted(1, 1, 5).await;
    let guard = waiting.await.unwrap().unwrap();
    assert!(guard.remaining() <= s(9.0 - 0.09) - opened.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_release_is_retried_until_it_is_confirmed() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let releasing = tokio::spawn(guard.release());
    let first = stream.release().await;
    a.set(State::Down);
    drop(stream);
    let mut next = b.stream().await;
    next.resumed(1, &[(1, 5)], &[]).await;
    let second = next.release().await;
    assert_eq!((first.ticket, first.token), (second.ticket, second.token));
    assert!(!releasing.is_finished());
    // The second response is lost too, but this time the cluster applied the release.
    b.set(State::Down);
    a.set(State::Up);
    drop(next);
    let mut a = a;
    let mut last = a.stream().await;
    last.resumed(1, &[], &[]).await;
    releasing.await.unwrap().unwrap();
    assert!(last.is_quiet_for(s(2.0)).await);
}

#[tokio::test(start_paused = true)]
async fn a_lock_without_a_guard_is_released_after_a_resume() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    a.set(State::Down);
    drop(stream);
    let mut next = b.stream().await;
    next.resumed(1, &[(1, 5), (7, 77)], &[(8, 1)]).await;
    let release = next.release().await;
    assert_eq!((release.ticket, release.token), (7, 77));
    assert_eq!(next.cancel().await.ticket, 8);
    // Neither operation gets a response, so the client retries on the next stream.
    b.set(State::Down);
    a.set(State::Up);
    drop(next);
    let mut a = a;
    let mut last = a.stream().await;
    last.resumed(1, &[(1, 5), (7, 77)], &[]).await;
    assert_eq!(last.release().await.token, 77);
    last.finished(1, 7).await;
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_missing_from_the_resume_response_is_lost() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    a.set(State::Down);
    drop(stream);
    b.stream().await.resumed(1, &[], &[]).await;
    assert_eq!(guard.lost().await, LostReason::NotHolder);
}

#[tokio::test(start_paused = true)]
async fn a_resume_response_may_span_several_messages() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let waiting = tokio::spawn(client.lock("l").ttl(s(9.0)).into_future());
    stream.acquire().await;
    a.set(State::Down);
    drop(stream);
    let mut next = b.stream().await;
    let resume = next.resume().await;
    let part = |held: u64, token: u64, more| v1::SessionResumed {
        key: resume.key,
        session: 1,
        held: vec![v1::HeldTicket { ticket: held, token }],
        number: 1,
        more,
        ..Default::default()
    };
    next.send(Event::Resumed(part(2, 6, true))).await;
    settle().await;
    assert!(guard.is_held() && !waiting.is_finished());
    next.send(Event::Resumed(part(1, 5, false))).await;
    assert_eq!(next.acquire().await.ticket, 2);
    next.granted(1, 2, 6).await;
    assert_eq!(waiting.await.unwrap().unwrap().token().get(), 6);
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_grant_that_overtakes_the_resume_response_stays_held() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let waiting = tokio::spawn(client.lock("k").ttl(s(9.0)).into_future());
    stream.open(1).await;
    stream.acquire().await;
    stream.queued(1, 1, 1).await;
    a.set(State::Down);
    drop(stream);
    let mut next = b.stream().await;
    let resume = next.resume().await;
    next.granted(1, 1, 5).await;
    let response = v1::SessionResumed {
        key: resume.key,
        session: 1,
        queued: vec![v1::QueuedTicket { ticket: 1, place: 1 }],
        number: 1,
        ..Default::default()
    };
    next.send(Event::Resumed(response)).await;
    let guard = waiting.await.unwrap().unwrap();
    assert!(next.is_quiet_for(s(2.0)).await);
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_was_dequeued_during_an_outage_requeues_if_it_has_time_left() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let waiting = tokio::spawn(client.lock("k").wait(s(60.0)).into_future());
    stream.open(1).await;
    stream.acquire().await;
    stream.queued(1, 1, 4).await;
    a.set(State::Down);
    drop(stream);
    let mut next = b.stream().await;
    let resume = next.resume().await;
    let response = v1::SessionResumed {
        key: resume.key,
        session: 1,
        number: 1,
        finished: vec![1],
        ..Default::default()
    };
    next.send(Event::Resumed(response)).await;
    // Ticket 1 was granted and freed again while the client was disconnected. The client sends a
    // new request, and reports the new request's queue position.
    assert_eq!(next.acquire().await.ticket, 2);
    next.queued(1, 2, 7).await;
    match waiting.await.unwrap().unwrap_err() {
        raftlock::Error::WaitTimeout(timeout) => assert_eq!(timeout.place, Some(7)),
        other => panic!("{other}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewal_timeout_moves_the_session_to_the_next_server() {
    let (_net, _a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stream.renews = false;
    let renew = stream.renew().await;
    let queued = Instant::now();
    let mut next = b.stream().await;
    next.renews = false;
    assert!(
        queued.elapsed() >= s(1.0) && queued.elapsed() < s(1.05),
        "TTL/9, not {:?}",
        queued.elapsed()
    );
    assert_eq!(guard.state(), GuardState::AtRisk);
    next.resumed(1, &[(1, 5)], &[]).await;
    // The cluster had not applied the renewal, so the client immediately renews again, with a
    // new number.
    let again = next.renew().await;
    assert!(again.number > renew.number);
    next.renewed(again.number, &[1]).await;
    settle().await;
    assert_eq!(guard.state(), GuardState::Held);
    assert!(guard.remaining() > s(8.8));
}

#[tokio::test(start_paused = true)]
async fn every_server_is_tried_before_the_lease_expires() {
    let net = Net::default();
    let mut a = net.server("a:1");
    let black_hole: Vec<Node> =
        ["b:1", "c:1", "d:1", "e:1", "f:1"].map(|address| net.server(address)).into();
    black_hole.iter().for_each(|server| server.set(State::Down));
    let client = net.client("a:1,b:1,c:1,d:1,e:1,f:1");
    let mut stream = open_stream(&mut a, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    black_hole.iter().for_each(|server| server.set(State::BlackHole));
    let before: Vec<usize> = black_hole.iter().map(|server| net.dials(&server.address)).collect();
    stream.renews = false;
    let lost = guard.lost().await;
    assert_eq!(lost, LostReason::Expired);
    let tried: Vec<usize> = black_hole
        .iter()
        .zip(before)
        .map(|(server, before)| net.dials(&server.address) - before)
        .collect();
    assert!(tried.iter().all(|&dials| dials > 0), "{tried:?}");
}

#[tokio::test(start_paused = true)]
async fn refused_connections_cause_no_busy_loop_while_a_lock_is_held() {
    let (net, a, b, client, mut stream) = two().await;
    let _guard = stream.grant(&client, "k", s(9.0), 5).await;
    a.set(State::Down);
    b.set(State::Down);
    let before = net.dials("a:1") + net.dials("b:1");
    drop(stream);
    tokio::time::sleep(s(2.0)).await;
    let dials = net.dials("a:1") + net.dials("b:1") - before;
    assert!((20..100).contains(&dials), "{dials} dials in 2 s");
}

#[tokio::test(start_paused = true)]
async fn streams_that_are_accepted_and_dropped_cause_no_busy_loop() {
    let net = Net::default();
    let (mut a, mut b) = (net.server("a:1"), net.server("b:1"));
    let client = net.client("a:1,b:1");
    let _waiting = tokio::spawn(client.lock("k").into_future());
    let mut streams = 0;
    let until = Instant::now() + s(10.0);
    loop {
        tokio::select! {
            stream = a.stream() => drop(stream),
            stream = b.stream() => drop(stream),
            () = tokio::time::sleep_until(until) => break,
        }
        streams += 1;
    }
    assert!((8..60).contains(&streams), "{streams} streams in 10 s");
}

#[tokio::test(start_paused = true)]
async fn the_client_leaves_a_draining_server_before_it_stops() {
    let (_net, _a, mut b, client, mut stream) = two().await;
    // The client has no connection to server `b`, and connection attempts hang.
    b.set(State::BlackHole);
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let waiting = tokio::spawn(client.lock("l").ttl(s(9.0)).into_future());
    stream.acquire().await;
    stream.queued(1, 2, 1).await;
    settle().await;
    stream.send(Event::Draining(v1::Draining {})).await;
    settle().await;
    // Until the client has another stream, it uses the old one.
    let third = tokio::spawn(client.lock("m").ttl(s(9.0)).into_future());
    assert_eq!(stream.acquire().await.ticket, 3);
    stream.granted(1, 3, 7).await;
    let third = third.await.unwrap().unwrap();
    b.set(State::Up);
    let mut next = b.stream().await;
    let resume = next.resumed(1, &[(1, 5), (3, 7)], &[(2, 1)]).await;
    assert_eq!(resume.session, 1);
    // The old stream is told that the new one has taken over the session. The client must not treat
    // the session as lost.
    stream.lost(1, v1::session_lost::Reason::Superseded).await;
    drop(stream);
    next.granted(1, 2, 6).await;
    let second = waiting.await.unwrap().unwrap();
    assert!(guard.is_held() && second.is_held() && third.is_held());
    assert!(next.is_quiet_for(s(3.0)).await);
}

#[tokio::test(start_paused = true)]
async fn moved_and_draining_events_on_the_previous_stream_are_ignored() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stream.send(Event::Draining(v1::Draining {})).await;
    let mut next = b.stream().await;
    let resume = next.resume().await;
    // The client still reads the old stream, but must ignore these two events.
    stream.send(Event::Moved(v1::Moved::default())).await;
    stream.send(Event::Draining(v1::Draining {})).await;
    settle().await;
    let held = vec![v1::HeldTicket { ticket: 1, token: 5 }];
    let response =
        v1::SessionResumed { key: resume.key, session: 1, held, number: 1, ..Default::default() };
    next.send(Event::Resumed(response)).await;
    assert!(next.is_quiet_for(s(3.0)).await);
    assert!(guard.is_held() && !a.has_stream());
}

#[tokio::test(start_paused = true)]
async fn a_single_draining_server_is_used_until_it_stops() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stream.send(Event::Draining(v1::Draining {})).await;
    assert!(stream.is_quiet_for(s(4.0)).await);
    assert!(!server.has_stream());
    drop(stream);
    let mut next = server.stream().await;
    next.resumed(2, &[(1, 5)], &[]).await;
    settle().await;
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn after_a_leader_change_the_sessions_resume_on_the_same_stream() {
    let (_net, _a, b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let waiting = tokio::spawn(client.lock("l").ttl(s(9.0)).into_future());
    let lost = stream.acquire().await;
    stream.send(Event::Moved(v1::Moved::default())).await;
    stream.resumed(1, &[(1, 5)], &[]).await;
    assert_eq!(stream.acquire().await, lost);
    stream.granted(1, 2, 6).await;
    drop(waiting.await.unwrap().unwrap());
    assert!(guard.is_held() && !b.has_stream());
}

#[tokio::test(start_paused = true)]
async fn a_not_attached_error_causes_a_resume() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let releasing = tokio::spawn(guard.release());
    stream.release().await;
    stream.error(1, 1, "NOT_ATTACHED").await;
    stream.resumed(1, &[(1, 5)], &[]).await;
    stream.release().await;
    stream.finished(1, 1).await;
    releasing.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn locks_are_lost_if_a_resume_finds_that_the_session_has_expired() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    a.set(State::Down);
    drop(stream);
    let mut next = b.stream().await;
    let resume = next.resume().await;
    let reason = v1::session_lost::Reason::Expired.into();
    next.send(Event::Lost(v1::SessionLost { session: 1, key: resume.key, reason })).await;
    assert_eq!(guard.lost().await, LostReason::SessionEnded);
}

#[tokio::test(start_paused = true)]
async fn a_superseded_resume_is_retried_on_a_new_stream() {
    let (_net, _a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stream.send(Event::Moved(v1::Moved::default())).await;
    let rejected = stream.resume().await;
    let reason = v1::session_lost::Reason::Superseded.into();
    stream.send(Event::Lost(v1::SessionLost { session: 1, key: rejected.key, reason })).await;
    let mut next = b.stream().await;
    let resume = next.resumed(1, &[(1, 5)], &[]).await;
    assert!(resume.attachment > rejected.attachment);
    settle().await;
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_server_of_another_cluster_is_skipped() {
    let net = Net::default();
    let (mut a, stranger, mut c) =
        (net.server("a:1"), net.server_of("b:1", "cluster-2"), net.server("c:1"));
    stranger.set(State::Down);
    c.set(State::Down);
    let client = net.client("a:1,b:1,c:1");
    let mut stream = open_stream(&mut a, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stranger.set(State::Up);
    a.set(State::Down);
    drop(stream);
    tokio::time::sleep(s(1.0)).await;
    let error = client.get("k").await.unwrap_err().to_string();
    assert!(
        error.contains("b:1: belongs to cluster cluster-2, not to cluster-1; skipped"),
        "{error}"
    );
    c.set(State::Up);
    let mut next = c.stream().await;
    next.resumed(1, &[(1, 5)], &[]).await;
    settle().await;
    assert!(guard.is_held());
    // The client connected to the other cluster's server, but never sent it a session secret.
    let mut stranger = stranger;
    stranger.stream().await.ends().await;
}

#[tokio::test(start_paused = true)]
async fn the_client_switches_to_a_newly_bootstrapped_cluster_once_its_sessions_expire() {
    let (warnings, _collecting) = Warnings::collect();
    let warned = || warnings.count("all endpoints belong to another cluster");
    let (net, a, b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    drop((a, b, stream));
    let (_a, _b) = (net.server_of("a:1", "cluster-2"), net.server_of("b:1", "cluster-2"));
    let error = client.get("k").await.unwrap_err().to_string();
    assert!(guard.is_held());
    assert!(
        error.contains("a:1: belongs to cluster cluster-2, not to cluster-1; skipped"),
        "{error}"
    );
    assert_eq!((guard.lost().await, warned()), (LostReason::Expired, 0));
    client.get("k").await.unwrap();
    assert_eq!(warned(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_client_follows_a_leader_hint() {
    let net = Net::default();
    let (a, b, mut leader) = (net.server("a:1"), net.server("b:1"), net.server("x:1"));
    let mut first = net.server("f:1");
    a.set(State::Down);
    b.set(State::Down);
    let client = net.client("f:1,a:1,b:1");
    let mut stream = open_stream(&mut first, &client).await;
    let _guard = stream.grant(&client, "k", s(9.0), 5).await;
    let metadata = [("leader_endpoint".to_owned(), "x:1".to_owned())];
    let details = ErrorDetails::with_error_info("NOT_LEADER", "raftlock", metadata);
    let status =
        tonic::Status::with_error_details(tonic::Code::Unavailable, "not the leader", details);
    for server in [&a, &b, &first] {
        server.set(State::Up);
        server.reject(Some(status.clone()));
    }
    drop(stream);
    // This leader is not a configured endpoint, but the client accepts it because it reports the
    // expected cluster ID.
    leader.stream().await.resumed(1, &[(1, 5)], &[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_failover_uses_the_standby_connection() {
    let (net, a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    settle().await;
    let dials = net.dials("b:1");
    assert!(dials >= 1 && !b.has_stream());
    a.set(State::Down);
    // Server `b` accepts no new connections, so the client must use the standby connection that it
    // opened in advance.
    b.set(State::Down);
    drop(stream);
    b.stream().await.resumed(1, &[(1, 5)], &[]).await;
    assert_eq!(net.dials("b:1"), dials);
    settle().await;
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_holder_fails_over_from_a_server_that_cannot_reach_the_leader() {
    let (_net, a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    a.set(State::Down);
    drop(stream);
    // This server rejects every resume with `NOT_LEADER`.
    let mut lost = b.stream().await;
    let met = Instant::now();
    let rejecting = tokio::spawn(async move {
        while let Some(op) = lost.op().await {
            let Op::Resume(resume) = op else { panic!("expected a resume: {op:?}") };
            let error = v1::OpError {
                reason: "NOT_LEADER".into(),
                retry_after_ms: 50,
                ..Default::default()
            };
            let rejection = v1::SessionError { key: resume.key, session: 1, error: Some(error) };
            lost.send(Event::Error(rejection)).await;
        }
    });
    let mut a = a;
    a.set(State::Up);
    let mut next = a.stream().await;
    assert!(met.elapsed() < s(1.2), "{:?}", met.elapsed());
    next.resumed(1, &[(1, 5)], &[]).await;
    settle().await;
    assert!(guard.is_held());
    rejecting.abort();
}

#[tokio::test(start_paused = true)]
async fn a_pending_ttl_increase_does_not_delay_failover_past_the_current_lease() {
    let (_net, _a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stream.renews = false;
    let asked =
        tokio::join!(tokio::time::timeout(s(0.5), guard.extend(s(3_600.0))), stream.renew()).1;
    assert_eq!(asked.ttl_ms, 3_600_000);
    let queued = Instant::now();
    let mut next = b.stream().await;
    next.resumed(1, &[(1, 5)], &[]).await;
    assert!(queued.elapsed() < s(5.0), "{:?}", queued.elapsed());
    assert!(next.is_quiet_for(s(30.0)).await);
    assert!(guard.is_held() && guard.remaining() > s(3_500.0));
}

#[tokio::test(start_paused = true)]
async fn a_long_ttl_does_not_delay_failover_from_an_unresponsive_server() {
    let net = Net::default();
    let (mut a, mut b) = (net.server("a:1"), net.server("b:1"));
    b.set(State::Down);
    let client = net.client("a:1,b:1");
    let waiting = tokio::spawn(client.lock("k").ttl(s(3_600.0)).into_future());
    let mut silent = a.stream().await;
    assert!(matches!(silent.op().await, Some(Op::Open(_))));
    b.set(State::Up);
    let asked = Instant::now();
    let mut next = b.stream().await;
    assert!(asked.elapsed() < s(2.1), "opened after {:?}", asked.elapsed());
    next.open(1).await;
    next.acquire().await;
    next.granted(1, 1, 5).await;
    let guard = waiting.await.unwrap().unwrap();
    // The same timeout applies to a resume while a lock is held, and to a close.
    drop(next);
    let mut silent = a.stream().await;
    silent.resume().await;
    let asked = Instant::now();
    let mut next = b.stream().await;
    assert!(asked.elapsed() < s(2.1), "resumed after {:?}", asked.elapsed());
    next.resumed(1, &[(1, 5)], &[]).await;
    drop(guard);
    next.release().await;
    next.finished(1, 1).await;
    let closing = tokio::spawn(async move { client.close().await });
    next.close().await;
    let asked = Instant::now();
    let mut last = a.stream().await;
    assert!(asked.elapsed() < s(2.1), "closed after {:?}", asked.elapsed());
    last.resumed(1, &[], &[]).await;
    last.close().await;
    last.lost(1, v1::session_lost::Reason::Closed).await;
    closing.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_lost_request_is_detected_by_a_resume_and_resent() {
    let (_net, _a, b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let waiting = tokio::spawn(client.lock("l").ttl(s(9.0)).into_future());
    let first = stream.acquire().await;
    let swallowed = Instant::now();
    // The server responds to all renewals, but not to this acquire.
    stream.resumed(1, &[(1, 5)], &[]).await;
    assert!(
        swallowed.elapsed() >= s(2.0) && swallowed.elapsed() < s(2.1),
        "{:?}",
        swallowed.elapsed()
    );
    assert_eq!(stream.acquire().await, first, "a retry is identical to the original request");
    // This time the cluster executes the acquire, but the response is lost.
    stream.resumed(1, &[(1, 5), (2, 6)], &[]).await;
    assert_eq!(stream.acquire().await, first);
    stream.granted(1, 2, 6).await;
    let second = waiting.await.unwrap().unwrap();
    assert_eq!(second.token().get(), 6);
    // A lost release is retried in the same way.
    let releasing = tokio::spawn(second.release());
    stream.release().await;
    stream.resumed(1, &[(1, 5), (2, 6)], &[]).await;
    assert_eq!(stream.release().await.token, 6);
    stream.finished(1, 2).await;
    releasing.await.unwrap().unwrap();
    // A lost cancellation is retried too.
    let waiting = tokio::spawn(client.lock("m").ttl(s(9.0)).into_future());
    assert_eq!(stream.acquire().await.ticket, 3);
    stream.queued(1, 3, 1).await;
    settle().await;
    waiting.abort();
    assert_eq!(stream.cancel().await.ticket, 3);
    stream.resumed(1, &[(1, 5)], &[(3, 1)]).await;
    assert_eq!(stream.cancel().await.ticket, 3);
    stream.finished(1, 3).await;
    assert!(stream.is_quiet_for(s(20.0)).await);
    assert!(guard.is_held() && !b.has_stream());
}

#[tokio::test(start_paused = true)]
async fn the_client_fails_over_if_a_request_and_the_following_resume_both_time_out() {
    let (_net, _a, mut b, client, mut stream) = two().await;
    let waiting = tokio::spawn(client.lock("k").wait(s(60.0)).into_future());
    stream.open(1).await;
    stream.acquire().await;
    let swallowed = Instant::now();
    stream.resume().await;
    let mut next = b.stream().await;
    assert!(swallowed.elapsed() < s(4.5), "{:?}", swallowed.elapsed());
    next.resumed(1, &[], &[]).await;
    assert_eq!(next.acquire().await.ticket, 1);
    next.granted(1, 1, 5).await;
    assert!(waiting.await.unwrap().unwrap().is_held());
}

/// Returns the number of streams or dials within `time` seconds, whichever is higher. Passes each
/// new stream to `handle`.
async fn attempts(
    net: &Net,
    servers: &mut [&mut Node],
    time: f64,
    mut handle: impl AsyncFnMut(Script),
) -> usize {
    let dials = |servers: &[&mut Node]| {
        servers.iter().map(|server| net.dials(&server.address)).sum::<usize>()
    };
    let (before, until, mut streams) = (dials(servers), Instant::now() + s(time), 0);
    while Instant::now() < until {
        for server in servers.iter_mut() {
            while server.has_stream() {
                streams += 1;
                handle(server.stream().await).await;
            }
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    streams.max(dials(servers) - before)
}

#[tokio::test(start_paused = true)]
async fn a_draining_server_without_a_healthy_alternative_causes_no_busy_loop() {
    let net = Net::default();
    let (mut a, mut b, c) = (net.server("a:1"), net.server("b:1"), net.server("c:1"));
    b.set(State::Down);
    c.set(State::Down);
    let client = net.client("a:1,b:1,c:1");
    let mut stream = open_stream(&mut a, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    tokio::time::sleep(s(2.0)).await;
    // `c` is down. `b` rejects streams, and reports the draining server `a` as the leader.
    b.set(State::Up);
    let metadata = [("leader_endpoint".to_owned(), "a:1".to_owned())];
    let details = ErrorDetails::with_error_info("NOT_LEADER", "raftlock", metadata);
    b.reject(Some(tonic::Status::with_error_details(
        tonic::Code::Unavailable,
        "not the leader",
        details,
    )));
    let before = net.dials("b:1") + net.dials("c:1");
    for _ in 0..10 {
        stream.send(Event::Draining(v1::Draining {})).await;
        assert!(stream.is_quiet_for(s(1.0)).await);
    }
    let dials = net.dials("b:1") + net.dials("c:1") - before;
    assert!((4..60).contains(&dials), "{dials} dials in 10 s");
    assert!(guard.is_held());
    // The client moves as soon as another server accepts it.
    b.reject(None);
    let mut next = b.stream().await;
    next.resumed(20, &[(1, 5)], &[]).await;
    settle().await;
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn draining_all_servers_concurrently_causes_no_busy_loop() {
    let (net, mut a, mut b, client, mut stream) = two().await;
    let guard = stream.grant(&client, "k", s(30.0), 5).await;
    tokio::time::sleep(s(2.0)).await;
    stream.send(Event::Draining(v1::Draining {})).await;
    let mut kept = Vec::new();
    let handle = async |mut stream: Script| {
        stream.resumed(1, &[(1, 5)], &[]).await;
        stream.send(Event::Draining(v1::Draining {})).await;
        kept.push(stream);
    };
    let streams = attempts(&net, &mut [&mut a, &mut b], 10.0, handle).await;
    assert!((3..150).contains(&streams), "{streams} attempts in 10 s");
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn streams_that_close_right_after_a_resume_cause_no_busy_loop() {
    for is_held in [false, true] {
        let (net, mut a, mut b, client, mut stream) = two().await;
        let guard = stream.grant(&client, "k", s(60.0), 5).await;
        let held: &[(u64, u64)] = if is_held { &[(1, 5)] } else { &[] };
        let guard = is_held.then_some(guard);
        if !is_held {
            assert_eq!(stream.release().await.token, 5);
            stream.finished(1, 1).await;
        }
        tokio::time::sleep(s(2.0)).await;
        drop(stream);
        let handle = async |mut stream: Script| {
            stream.resumed(1, held, &[]).await;
            settle().await;
        };
        let streams = attempts(&net, &mut [&mut a, &mut b], 10.0, handle).await;
        let most = if is_held { 300 } else { 40 };
        assert!((6..most).contains(&streams), "{streams} attempts in 10 s, held: {is_held}");
        drop(guard);
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_reconnects_immediately_when_a_stable_stream_closes() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    for _ in 0..3 {
        assert!(stream.is_quiet_for(s(1.1)).await);
        drop(stream);
        let ended = Instant::now();
        stream = server.stream().await;
        assert!(ended.elapsed() < s(0.01), "{:?}", ended.elapsed());
        stream.resumed(1, &[(1, 5)], &[]).await;
    }
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_moves_to_the_leader_only_when_it_first_connects() {
    let net = Net::default();
    let (mut a, mut b) = (net.server("a:1"), net.server("b:1"));
    // Each server reports the other as the leader.
    a.follow("b:1");
    b.follow("a:1");
    let client = net.client("a:1,b:1");
    client.wait_for_server().await.unwrap();
    let (_to_follower, mut first, mut used) = tokio::select! {
        stream = a.stream() => (stream, a, b),
        stream = b.stream() => (stream, b, a),
    };
    let locking = tokio::spawn(client.lock("k").ttl(s(9.0)).into_future());
    let mut stream = used.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    let guard = locking.await.unwrap().unwrap();
    // After a failover, the new server still reports the failed server as the leader, but the
    // client does not move back.
    used.set(State::Down);
    drop(stream);
    let mut back = first.stream().await;
    back.resumed(1, &[(1, 5)], &[]).await;
    used.set(State::Up);
    assert!(back.is_quiet_for(s(1.0)).await);
    assert!(!used.has_stream());
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn the_client_stays_on_a_follower_if_the_leader_is_unreachable_or_not_configured() {
    for leader in ["b:1", "a:1", "elsewhere:1"] {
        let net = Net::default();
        let (mut a, b) = (net.server("a:1"), net.server("b:1"));
        a.follow(leader);
        b.set(State::Down);
        let client = net.client("a:1,b:1");
        let mut stream = open_stream(&mut a, &client).await;
        let guard = stream.grant(&client, "k", s(9.0), 5).await;
        b.set(State::Up);
        assert!(stream.is_quiet_for(s(1.0)).await, "{leader}");
        assert!(guard.is_held());
        assert!(!a.has_stream() && !b.has_stream(), "{leader}");
    }
}

/// A waiter may be gone by the time it is granted the lock, so the grant lasts only ten seconds
/// unless a renewal confirms it.
#[tokio::test(start_paused = true)]
async fn a_grant_to_a_waiter_expires_unless_a_renewal_confirms_it() {
    for is_confirmed in [true, false] {
        let (_net, a, b, client, mut stream) = two().await;
        b.set(State::Down);
        let held = stream.grant(&client, "k", s(90.0), 5).await;
        let waiting = tokio::spawn(client.lock("l").ttl(s(90.0)).into_future());
        stream.acquire().await;
        let asked = Instant::now();
        stream.queued(1, 2, 1).await;
        let granted = v1::Granted { token: 6, renewal: 1, unheard_ms: 10_000 };
        stream.outcome(1, 2, Outcome::Granted(granted)).await;
        let guard = waiting.await.unwrap().unwrap();
        assert!(guard.remaining() <= s(10.0));
        if is_confirmed {
            assert!(stream.is_quiet_for(s(4.0)).await, "one renewal is enough");
            assert!(guard.remaining() > s(80.0), "{:?}", guard.remaining());
            continue;
        }
        a.set(State::Down);
        drop(stream);
        assert_eq!(guard.lost().await, LostReason::Expired);
        assert!(asked.elapsed() > s(9.8) && asked.elapsed() < s(9.95), "{:?}", asked.elapsed());
        assert!(held.is_held(), "the session is still alive");
    }
}
