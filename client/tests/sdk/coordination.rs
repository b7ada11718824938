//! Tests the coordination features: revocation, done marks and `once`, metadata updates, leader
//! election and lock delays.
//!
//! A *done mark* blocks new grants for a while after a release, so that a finished job does not run
//! again. A *lock delay* is extra time that the cluster waits before it grants a lost lock to
//! another client.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::support::*;
use raftlock::{CancellationToken, Client, Error, ErrorKind, FencingToken, GuardState, LostReason};
use raftlock_proto::v1;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::ticket_outcome::Outcome;
use tokio::time::Instant;
use tonic::Status;

fn revoked() -> Outcome {
    Outcome::Revoked(v1::Revoked { ends_in_ms: 1, by: "ops".into(), reason: "stuck".into() })
}

fn done_by(owner: &str) -> v1::Contention {
    v1::Contention {
        kind: v1::contention::Kind::Done.into(),
        name: "k".into(),
        owner: owner.into(),
        token: 4,
        remaining_ms: 60_000,
        metadata: [("rows".to_owned(), "7".to_owned())].into(),
        ..Default::default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_revoked_lock_expires_with_its_current_lease() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stream.renews = false;
    let renew = stream.renew().await;
    let queued = Instant::now();
    stream.renewed(renew.number, &[1]).await;
    stream.outcome(1, 1, revoked()).await;
    let why = guard.revoked().await;
    assert_eq!((why.by.as_str(), why.reason.as_str()), ("ops", "stuck"));
    assert_eq!(guard.state(), GuardState::Revoked);
    assert!(guard.remaining() > s(8.8), "there is time to finish");
    assert_eq!(guard.extend(s(60.0)).await.unwrap_err().kind(), ErrorKind::Lost);

    // The session keeps renewing for its other locks, but the revoked lock still expires and
    // is released.
    stream.renews = true;
    assert_eq!(stream.release().await.token, 5);
    let after = queued.elapsed();
    assert!(
        after >= s(9.0) && after < s(9.1),
        "others could get it {after:?} after the last renewal"
    );
    assert_eq!((guard.lost().await, guard.is_held()), (LostReason::Revoked, false));
}

#[tokio::test(start_paused = true)]
async fn calling_expire_keeps_the_lock_only_for_its_current_lease() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    guard.expire("whose is it?");
    assert_eq!(guard.revoked().await.reason, "whose is it?");
    assert!(guard.is_held(), "the holder has time to finish");
    let remaining = guard.remaining();

    // The session keeps renewing for its other locks, but this lock still expires and is
    // then released.
    let expired = Instant::now();
    assert_eq!(stream.release().await.token, 5);
    assert!(expired.elapsed() >= remaining, "others could get it after {:?}", expired.elapsed());
    assert_eq!((guard.lost().await, guard.is_held()), (LostReason::Revoked, false));
}

#[tokio::test(start_paused = true)]
async fn a_revocation_received_during_a_resume_keeps_the_old_lease_deadline() {
    let (net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let granted = Instant::now();
    stream.renews = false;
    let pending = stream.renew().await;
    net.set("a:1", State::Down);
    net.set("a:1", State::Up);
    let mut next = server.stream().await;
    // The resume response acknowledges the pending renewal. But the lock was revoked first, so that
    // renewal must not extend it.
    let resume = next.resume().await;
    next.outcome(1, 1, revoked()).await;
    next.send(Event::Resumed(v1::SessionResumed {
        key: resume.key,
        session: 1,
        held: vec![v1::HeldTicket { ticket: 1, token: 5 }],
        number: pending.number,
        ..Default::default()
    }))
    .await;
    assert_eq!(guard.lost().await, LostReason::Revoked);
    assert!(granted.elapsed() < s(9.0), "lost after {:?}", granted.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_revocation_on_the_previous_stream_still_takes_effect() {
    let net = Net::default();
    let (mut first, mut second) = (net.server("a:1"), net.server("b:1"));
    let client = net.client("a:1,b:1");
    let waiting = tokio::spawn(client.lock("k").ttl(s(9.0)).into_future());
    let (mut old, others) = tokio::select! {
        stream = first.stream() => (stream, &mut second),
        stream = second.stream() => (stream, &mut first),
    };
    old.open(1).await;
    old.acquire().await;
    old.granted(1, 1, 5).await;
    let (guard, granted) = (waiting.await.unwrap().unwrap(), Instant::now());
    old.renews = false;
    let renew = old.renew().await;
    old.send(Event::Draining(v1::Draining {})).await;
    let mut new = others.stream().await;
    let resume = new.resume().await;
    // These two events are still in flight from the old server. Processing only the renewal would
    // wrongly extend the lock.
    old.outcome(1, 1, revoked()).await;
    old.renewed(renew.number, &[1]).await;
    settle().await;
    new.send(Event::Resumed(v1::SessionResumed {
        key: resume.key,
        session: 1,
        held: vec![v1::HeldTicket { ticket: 1, token: 5 }],
        number: renew.number,
        ..Default::default()
    }))
    .await;
    assert_eq!(guard.lost().await, LostReason::Revoked);
    assert!(granted.elapsed() < s(9.0), "lost after {:?}", granted.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_revoke_call_is_retried_until_it_succeeds() {
    let (_net, mut server, client) = pair().await;
    let _stream = open_stream(&mut server, &client).await;
    let response = v1::RevokeResponse { success: true, ends_in_ms: 7_000, ..Default::default() };
    server
        .responses
        .lock()
        .unwrap()
        .revoked
        .extend([Err(Status::unavailable("an election")), Ok(response)]);
    assert_eq!(client.revoke("k", FencingToken::from(5), "stuck").await.unwrap(), s(7.0));
    let sent = std::mem::take(&mut server.responses.lock().unwrap().revocations);
    assert_eq!((sent.len(), &sent[0]), (2, &sent[1]));
    assert_eq!(
        (sent[0].client_id.as_str(), sent[0].fencing_token, sent[0].reason.as_str()),
        ("me", 5, "stuck")
    );
    // The scripted responses are used up, so the server sends an empty one: the lock is not held
    // with this fencing token.
    assert_eq!(client.revoke("k", FencingToken::from(5), "").await.unwrap(), s(0.0));
    let long = client.revoke("k", FencingToken::from(5), &"x".repeat(257)).await;
    assert_eq!(long.unwrap_err().kind(), ErrorKind::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn marking_a_lock_done_fails_its_waiters() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let waiting = tokio::spawn(client.lock("k").ttl(s(9.0)).into_future());
    assert_eq!(stream.acquire().await.ticket, 2);
    stream.queued(1, 2, 1).await;

    let finishing = tokio::spawn(guard.finish(s(3600.0)));
    let release = stream.release().await;
    assert_eq!((release.token, release.keep_ms), (5, 3_600_000));
    stream.outcome(1, 2, Outcome::WaitEnded(done_by("me"))).await;
    stream.finished(1, 1).await;
    finishing.await.unwrap().unwrap();
    match waiting.await.unwrap() {
        Err(Error::Done(done)) => {
            assert_eq!((done.owner.as_str(), done.metadata["rows"].as_str()), ("me", "7"));
            assert_eq!((done.token, done.remaining), (Some(FencingToken::from(4)), s(60.0)));
        }
        other => panic!("{other:?}"),
    }
}

/// If the lock was revoked before the release arrived, no done mark is set, and `finish` must not
/// report success.
#[tokio::test(start_paused = true)]
async fn finish_reads_the_lock_if_its_response_was_lost() {
    for (is_done, disconnects) in [(true, true), (false, true), (true, false), (false, false)] {
        let (net, mut server, client) = pair().await;
        let mut stream = open_stream(&mut server, &client).await;
        let guard = stream.grant(&client, "k", s(9.0), 5).await;
        let finishing = tokio::spawn(guard.finish(s(60.0)));
        assert_eq!(stream.release().await.keep_ms, 60_000);
        let done_mark = v1::LockHolder { fencing_token: 5, done: true, ..Default::default() };
        let response = v1::GetLockResponse {
            resource_id: "k".into(),
            holders: is_done.then_some(done_mark).into_iter().collect(),
            ..Default::default()
        };
        server.responses.lock().unwrap().locks.push_back(Ok(response));
        if disconnects {
            net.set("a:1", State::Down);
            net.set("a:1", State::Up);
            let mut next = server.stream().await;
            let key = next.resume().await.key;
            next.send(Event::Resumed(v1::SessionResumed {
                key,
                session: 1,
                acked: 2,
                ..Default::default()
            }))
            .await;
            assert_eq!(finishing.await.unwrap().is_ok(), is_done, "after a resume");
        } else {
            let forgotten = v1::Finished { how: v1::finished::How::Forgotten.into() };
            stream.outcome(1, 1, Outcome::Finished(forgotten)).await;
            assert_eq!(finishing.await.unwrap().is_ok(), is_done, "after a retry");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_cannot_be_marked_done_is_released() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let finishing = tokio::spawn(guard.finish(s(3600.0)));
    assert_eq!(stream.release().await.keep_ms, 3_600_000);
    stream.error(1, 1, "LIMIT_REACHED").await;
    assert_eq!(finishing.await.unwrap().unwrap_err().kind(), ErrorKind::LimitReached);
    assert_eq!(stream.release().await.keep_ms, 0);
    stream.finished(1, 1).await;

    let waiting = tokio::spawn(client.lock("k").ttl(s(9.0)).into_future());
    stream.acquire().await;
    stream.granted(1, 2, 6).await;
    let guard = waiting.await.unwrap().unwrap();
    assert_eq!(guard.finish(s(0.5)).await.unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert_eq!(stream.release().await.keep_ms, 0);
}

#[tokio::test(start_paused = true)]
async fn once_runs_the_work_unless_the_lock_is_marked_done() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let once = |client: Client, output: Result<(), Error>| {
        tokio::spawn(async move { client.once("k", s(60.0), async |_| output).await })
    };
    let ran = once(client.clone(), Ok(()));
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    assert_eq!(stream.release().await.keep_ms, 60_000);
    stream.finished(1, 1).await;
    assert!(ran.await.unwrap().unwrap());

    let late = once(client.clone(), Ok(()));
    stream.acquire().await;
    stream.outcome(1, 2, Outcome::Refused(done_by("me"))).await;
    assert!(!late.await.unwrap().unwrap());

    // Failed work sets no done mark.
    let failed = once(client.clone(), Err(Error::InvalidArgument("a wrong row".into())));
    stream.acquire().await;
    stream.granted(1, 3, 6).await;
    assert_eq!(stream.release().await.keep_ms, 0);
    assert_eq!(failed.await.unwrap().unwrap_err().to_string(), "a wrong row");
}

#[tokio::test(start_paused = true)]
async fn once_requires_a_single_exclusive_lock() {
    let (_net, _server, client) = pair().await;
    for lock in
        [client.lock("k").shared(), client.lock("k").permits(1, 2), client.lock_all(["a", "b"])]
    {
        let rejected = lock.once::<Error>(s(60.0), async |_| panic!("it must not run")).await;
        assert!(matches!(rejected, Err(Error::InvalidArgument(_))), "{rejected:?}");
    }
}

/// The only server dies as the work completes, and stays down for longer than the connect timeout.
#[tokio::test(start_paused = true)]
async fn once_retries_the_done_mark_until_it_is_confirmed_or_the_lease_expires() {
    for is_back in [true, false] {
        let (_net, mut server, client) = pair().await;
        let mut stream = open_stream(&mut server, &client).await;
        let started = Instant::now();
        let ran =
            tokio::spawn(
                async move { client.once("k", s(60.0), async |_| Ok::<_, Error>(())).await },
            );
        stream.open(1).await;
        stream.acquire().await;
        stream.granted(1, 1, 5).await;
        stream.release().await;
        server.set(State::Down);
        drop(stream);
        tokio::time::sleep(s(9.0)).await;
        assert!(!ran.is_finished(), "the done mark is not confirmed yet");
        if is_back {
            server.set(State::Up);
            let mut next = server.stream().await;
            next.resumed(1, &[(1, 5)], &[]).await;
            assert_eq!(next.release().await.keep_ms, 60_000);
            next.finished(1, 1).await;
            assert!(ran.await.unwrap().unwrap());
        } else {
            let error = ran.await.unwrap().unwrap_err();
            assert_eq!(
                (error.kind(), error.is_retryable()),
                (ErrorKind::MayRunAgain, false),
                "{error}"
            );
            assert!((29..36).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_changes_its_metadata() {
    let (net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = Arc::new(stream.grant(&client, "k", s(9.0), 5).await);
    let annotating = {
        let guard = guard.clone();
        tokio::spawn(async move { guard.annotate([("step", "14/90")]).await })
    };
    let annotate = |op| match op {
        Some(Op::Annotate(annotate)) => annotate,
        other => panic!("expected an annotation: {other:?}"),
    };
    let sent = annotate(stream.op().await);
    assert_eq!((sent.token, sent.metadata["step"].as_str()), (5, "14/90"));
    // The response is lost, so the client resends the update.
    net.set("a:1", State::Down);
    net.set("a:1", State::Up);
    let mut next = server.stream().await;
    next.resumed(1, &[(1, 5)], &[]).await;
    assert_eq!(annotate(next.op().await).metadata, sent.metadata);
    next.granted(1, 1, 5).await;
    annotating.await.unwrap().unwrap();
    assert!(guard.is_held());
    let much = guard.annotate([("step", "x".repeat(5_000))]).await;
    assert_eq!(much.unwrap_err().kind(), ErrorKind::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn at_risk_resolves_when_a_renewal_is_overdue() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let at_risk = tokio::spawn(guard.at_risk());
    assert!(stream.is_quiet_for(s(30.0)).await && !at_risk.is_finished() && guard.is_held());
    stream.renews = false;
    drop(stream);
    at_risk.await.unwrap();
    assert!(guard.is_held(), "the signal comes before the lock is lost");
    let also = guard.at_risk();
    drop(guard);
    also.await;
}

#[tokio::test(start_paused = true)]
async fn lead_rejoins_the_election_after_losing_the_lock() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let terms = Arc::new(AtomicU32::new(0));
    let leading = {
        let (client, terms) = (client.clone(), terms.clone());
        tokio::spawn(async move {
            let wanted = client.lock("leader").ttl(s(9.0)).metadata("addr", "a:80");
            wanted
                .lead(async |term| {
                    if terms.fetch_add(1, Ordering::Relaxed) == 0 {
                        std::future::pending::<()>().await;
                    }
                    term.token().get()
                })
                .await
        })
    };
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    settle().await;
    stream.lost(1, v1::session_lost::Reason::Expired).await;
    stream.open(2).await;
    let again = stream.acquire().await;
    assert_eq!((again.session, again.metadata["addr"].as_str()), (2, "a:80"));
    stream.granted(2, again.ticket, 6).await;
    assert_eq!(stream.release().await.token, 6);
    stream.finished(2, again.ticket).await;
    assert_eq!((leading.await.unwrap().unwrap(), terms.load(Ordering::Relaxed)), (6, 2));
}

#[tokio::test(start_paused = true)]
async fn stopping_cancels_a_waiting_candidate_but_lets_the_leader_finish() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let stop = CancellationToken::new();
    let lead = |name: &str| {
        let (wanted, stop) = (client.lock(name).until(stop.clone()), stop.clone());
        tokio::spawn(wanted.lead(async move |_| {
            stop.cancelled().await;
            tokio::time::sleep(s(1.0)).await;
            "all is written"
        }))
    };
    let leading = lead("a");
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    let waiting = lead("b");
    stream.acquire().await;
    stream.queued(1, 2, 1).await;
    settle().await;

    stop.cancel();
    assert_eq!(stream.cancel().await.ticket, 2);
    assert_eq!(waiting.await.unwrap().unwrap_err().kind(), ErrorKind::Stopped);
    assert!(!leading.is_finished());
    assert_eq!(stream.release().await.token, 5);
    assert_eq!(leading.await.unwrap().unwrap(), "all is written");
    assert_eq!(
        client.lock("c").until(stop).acquire().await.unwrap_err().kind(),
        ErrorKind::Stopped
    );
}

#[tokio::test(start_paused = true)]
async fn a_lock_delay_makes_the_lease_longer_only_for_the_cluster() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let wanted = client.lock("k").ttl(s(9.0)).lock_delay(s(5.0));
    let waiting = tokio::spawn(wanted.clone().into_future());
    assert_eq!(stream.open(1).await.ttl_ms, 14_000);
    stream.acquire().await;
    stream.outcome(1, 1, Outcome::Queued(v1::Queued { place: 1 })).await;
    // A grant to a waiter is provisional. It lasts only `unheard_ms`, which does not include the
    // lock delay.
    stream
        .outcome(1, 1, Outcome::Granted(v1::Granted { token: 5, renewal: 1, unheard_ms: 10_000 }))
        .await;
    assert_eq!(stream.acquire().await.ticket, 1, "the client retries to get the full lease");
    assert!(!waiting.is_finished());
    stream.granted(1, 1, 5).await;
    let guard = waiting.await.unwrap().unwrap();
    stream.renews = false;
    let renew = stream.renew().await;
    let queued = Instant::now();
    assert_eq!(renew.ttl_ms, 0, "the TTL is unchanged");
    stream.renewed(renew.number, &[1]).await;
    assert_eq!(guard.lost().await, LostReason::Expired);
    let held = queued.elapsed();
    assert!(held <= s(9.0) && held > s(8.8), "{held:?}");
    assert_eq!(wanted.lock_delay(s(61.0)).await.unwrap_err().kind(), ErrorKind::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn a_metadata_update_is_not_confirmed_by_the_response_to_the_previous_update() {
    let (net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = Arc::new(stream.grant(&client, "k", s(9.0), 5).await);
    let annotate = |step: &'static str| {
        let guard = guard.clone();
        tokio::spawn(async move { guard.annotate([("step", step)]).await })
    };
    let step = |op| match op {
        Some(Op::Annotate(annotate)) => annotate.metadata["step"].clone(),
        other => panic!("expected an annotation: {other:?}"),
    };
    let first = annotate("1");
    assert_eq!(step(stream.op().await), "1");
    let (second, third) = (annotate("2"), annotate("3"));
    settle().await;
    stream.granted(1, 1, 5).await;
    first.await.unwrap().unwrap();
    assert_eq!(step(stream.op().await), "3", "only the newest update is sent");
    assert!(!second.is_finished() && !third.is_finished(), "the update is not confirmed yet");
    // The leader fails before it applies this update.
    net.set("a:1", State::Down);
    net.set("a:1", State::Up);
    let mut next = server.stream().await;
    next.resumed(1, &[(1, 5)], &[]).await;
    assert_eq!(step(next.op().await), "3");
    next.granted(1, 1, 5).await;
    second.await.unwrap().unwrap();
    third.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_closing_client_sends_its_done_marks_before_closing_the_session() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let finishing = tokio::spawn(guard.finish(s(60.0)));
    assert_eq!(stream.release().await.keep_ms, 60_000);
    stream.error(1, 1, "QUEUE_BUSY").await;
    settle().await;
    let closing = tokio::spawn(async move { client.close().await });
    assert_eq!(stream.release().await.keep_ms, 60_000, "the done mark is retried before the close");
    // The session expires before the done mark is applied.
    stream.lost(1, v1::session_lost::Reason::Expired).await;
    assert!(finishing.await.unwrap().is_err(), "the lock is free, not marked done");
    closing.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_revoked_lock_is_not_released_before_its_lock_delay_elapses() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let waiting = tokio::spawn(client.lock("k").ttl(s(9.0)).lock_delay(s(5.0)).into_future());
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    let guard = waiting.await.unwrap().unwrap();
    stream.outcome(1, 1, revoked()).await;
    assert!(stream.is_quiet_for(s(13.9)).await, "the lock was released too early");
    assert_eq!(guard.lost().await, LostReason::Revoked);
}

#[tokio::test(start_paused = true)]
async fn a_done_mark_is_retried_while_the_client_closes() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let finishing = tokio::spawn(guard.finish(s(60.0)));
    assert_eq!(stream.release().await.keep_ms, 60_000);
    let closing = tokio::spawn(async move { client.close().await });
    // The release gets no response, as if it were lost on its way to the leader, so the client
    // resumes and retries.
    stream.resumed(1, &[(1, 5)], &[]).await;
    assert_eq!(stream.release().await.keep_ms, 60_000);
    stream.finished(1, 1).await;
    finishing.await.unwrap().unwrap();
    stream.close().await;
    stream.lost(1, v1::session_lost::Reason::Closed).await;
    closing.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_rejected_metadata_update_does_not_complete_a_later_release() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = Arc::new(stream.grant(&client, "k", s(9.0), 5).await);
    let annotating = {
        let guard = guard.clone();
        tokio::spawn(async move { guard.annotate([("step", "1")]).await.map(drop) })
    };
    assert!(matches!(stream.op().await, Some(Op::Annotate(_))));
    annotating.abort();
    let _ = annotating.await;
    let releasing = tokio::spawn(Arc::into_inner(guard).expect("no other references").release());
    stream.release().await;
    stream.error(1, 1, "RATE_LIMITED").await;
    settle().await;
    assert!(!releasing.is_finished());
    stream.finished(1, 1).await;
    releasing.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_metadata_update_is_not_confirmed_by_the_second_response_to_a_retry() {
    for retries_acquire in [true, false] {
        let (net, mut server, client) = pair().await;
        let mut stream = open_stream(&mut server, &client).await;
        let guard = stream.grant(&client, "k", s(9.0), 5).await;
        let (ticket, other) = (1 + u64::from(retries_acquire), client.lock("other").ttl(s(9.0)));
        let retried = tokio::spawn(async move {
            match retries_acquire {
                true => vec![other.await.unwrap(), guard],
                false => guard.annotate([("step", "1")]).await.map(|()| vec![guard]).unwrap(),
            }
        });
        assert!(matches!(stream.op().await, Some(Op::Acquire(_) | Op::Annotate(_))));
        // The leader has not committed the operation when the client resumes, and later responds to
        // both copies.
        net.set("a:1", State::Down);
        net.set("a:1", State::Up);
        let mut next = server.stream().await;
        next.resumed(1, &[(1, 5)], &[]).await;
        assert!(matches!(next.op().await, Some(Op::Acquire(_) | Op::Annotate(_))));
        next.granted(1, ticket, 4 + ticket).await;
        let guards = retried.await.unwrap();

        let annotating = tokio::spawn(guards[0].annotate([("step", "2")]));
        assert!(matches!(next.op().await, Some(Op::Annotate(_))));
        next.granted(1, ticket, 4 + ticket).await;
        settle().await;
        assert!(!annotating.is_finished(), "the response may belong to the retry");
        assert!(matches!(next.op().await, Some(Op::Annotate(_))), "no further response may be due");
        next.granted(1, ticket, 4 + ticket).await;
        annotating.await.unwrap().unwrap();
    }
}
