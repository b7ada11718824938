//! Tests the guarantees of a lock guard: how long the lock is held, when its loss is signaled, and
//! that it is released. The *keeper* is the client's background task, which renews leases.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::support::*;
use futures_util::FutureExt;
use raftlock::{Client, Error, ErrorKind, GuardState, LostReason};
use raftlock_proto::v1;
use raftlock_proto::v1::session_lost::Reason;
use tokio::time::{Instant, timeout};

#[tokio::test(start_paused = true)]
async fn a_lock_is_granted_renewed_and_released() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock("k").ttl(s(9.0)).metadata("job", "7").into_future());
    let mut stream = server.stream().await;
    let open = stream.open(1).await;
    assert_eq!((open.owner.as_str(), open.ttl_ms, open.secret.len()), ("me", 9_000, 16));
    let acquire = stream.acquire().await;
    assert_eq!((acquire.session, acquire.ticket, acquire.acked), (1, 1, 1));
    assert_eq!((acquire.names[0].as_str(), acquire.metadata["job"].as_str()), ("k", "7"));
    stream.granted(1, 1, 5).await;
    let guard = waiting.await.unwrap().unwrap();
    assert_eq!((guard.name(), guard.token().get(), guard.state()), ("k", 5, GuardState::Held));

    let opened = Instant::now();
    stream.renews = false;
    let mut last = opened;
    for turn in 1..=3 {
        let renew = stream.renew().await;
        let gap = last.elapsed();
        assert!(gap > s(2.6) && gap < s(3.4), "renewal {turn} after {gap:?}, not TTL/3 ± 10 %");
        assert!(renew.number > open.number && renew.sessions == [1]);
        stream.renewed(renew.number, &[1]).await;
        last = Instant::now();
    }
    assert!(opened.elapsed() > s(8.0) && guard.is_held());
    settle().await;
    assert!(guard.remaining() > s(8.8));

    let releasing = tokio::spawn(guard.release());
    let release = stream.release().await;
    assert_eq!((release.session, release.ticket, release.token), (1, 1, 5));
    stream.finished(1, 1).await;
    releasing.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_renewal_response_does_not_lengthen_the_lease() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stream.renews = false;
    let renew = stream.renew().await;
    let queued = Instant::now();
    // The response timeout is TTL/9, or one second, so this response arrives just before the client
    // would fail over.
    tokio::time::sleep(s(0.9)).await;
    stream.renewed(renew.number, &[1]).await;
    settle().await;
    let allowed = s(9.0) - s(0.09);
    let left = guard.remaining();
    let want = allowed - queued.elapsed();
    assert!(left <= want && left > want - s(0.01), "{left:?} left, {want:?} allowed");
}

#[tokio::test(start_paused = true)]
async fn lost_fires_in_time_when_the_server_falls_silent() {
    let (net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stream.renews = false;
    // One renewal succeeds. After that, the server stops responding, even to new connections.
    let renew = stream.renew().await;
    let queued = Instant::now();
    stream.renewed(renew.number, &[1]).await;
    let (lost, also_lost, token) = (guard.lost(), guard.lost(), guard.cancellation_token());
    net.set("a:1", State::BlackHole);
    let waiting = tokio::spawn(also_lost);
    assert_eq!(lost.await, LostReason::Expired);
    let after = queued.elapsed();
    assert!(after < s(9.0) && after > s(8.9), "lost after {after:?}");
    assert_eq!(waiting.await.unwrap(), LostReason::Expired);
    assert!(token.is_cancelled() && !guard.is_held());
    assert_eq!(guard.state(), GuardState::Lost(LostReason::Expired));
    assert_eq!(guard.lost().await, LostReason::Expired);
    // A response that arrives after the deadline has no effect, even if the renewal was sent
    // in time.
    stream.renewed(renew.number + 1, &[1]).await;
    stream.renewed(renew.number + 2, &[1]).await;
    settle().await;
    assert!(!guard.is_held());
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test(start_paused = true)]
async fn a_lock_stays_held_while_a_renewal_is_overdue_and_then_recovers() {
    let (net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stream.renews = false;
    let pending = stream.renew().await;
    net.set("a:1", State::Down);
    tokio::time::sleep(s(1.1)).await;
    assert_eq!(guard.state(), GuardState::AtRisk);
    assert!(guard.is_held());
    net.set("a:1", State::Up);
    let mut next = server.stream().await;
    next.renews = false;
    // The cluster applied the renewal, but the response was lost. The resume response acknowledges
    // the renewal instead.
    next.resumed(pending.number, &[(1, 5)], &[]).await;
    settle().await;
    assert_eq!(guard.state(), GuardState::Held);
    assert!(guard.remaining() > s(6.0));
}

#[tokio::test(start_paused = true)]
async fn run_drops_its_work_when_the_lock_is_lost() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = Arc::new(stream.grant(&client, "k", s(9.0), 5).await);
    assert_eq!(guard.run(async { 7 }).await.unwrap(), 7);
    let dropped = Arc::new(());
    let witness = dropped.clone();
    let running = {
        let guard = guard.clone();
        tokio::spawn(async move {
            guard
                .run(async move {
                    let _witness = witness;
                    std::future::pending::<()>().await
                })
                .await
        })
    };
    settle().await;
    stream.lost(1, Reason::Expired).await;
    let error = running.await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Lost(LostReason::SessionEnded)), "{error}");
    assert_eq!(Arc::strong_count(&dropped), 1);
}

#[tokio::test(start_paused = true)]
async fn with_lock_can_be_spawned_and_releases_its_lock() {
    let (_net, mut server, client) = pair().await;
    let running = tokio::spawn(async move {
        client
            .with_lock("k", async |guard| {
                tokio::task::yield_now().await;
                guard.token().get()
            })
            .await
    });
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    stream.release().await;
    stream.finished(1, 1).await;
    assert_eq!(running.await.unwrap().unwrap(), 5);
}

/// A stand-in for an application function that borrows the guard across an await.
async fn work_under(guard: &raftlock::LockGuard, what: &str) -> String {
    tokio::task::yield_now().await;
    format!("{what} under {}", guard.token())
}

#[tokio::test(start_paused = true)]
async fn with_lock_can_be_spawned_when_its_closure_borrows_locals() {
    let (_net, mut server, client) = pair().await;
    let done = Arc::new(Mutex::new(Vec::new()));
    let working = {
        let (done, client, name) = (done.clone(), client.clone(), "k".to_owned());
        async move {
            let local = "work".to_owned();
            let work = async |guard: &raftlock::LockGuard| {
                let text = work_under(guard, &local).await;
                guard.run(tokio::task::yield_now()).await?;
                done.lock().unwrap().push(text);
                Ok::<_, Error>(())
            };
            client.with_lock(&name, work).await?
        }
    };
    let boxed: futures_util::future::BoxFuture<'static, Result<(), Error>> = Box::pin(working);
    let running = tokio::spawn(boxed);
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    stream.release().await;
    stream.finished(1, 1).await;
    running.await.unwrap().unwrap();
    assert_eq!(*done.lock().unwrap(), ["work under 5"]);
}

#[tokio::test(start_paused = true)]
async fn an_expired_session_loses_its_locks_and_is_never_used_again() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let waiting = tokio::spawn(client.lock("l").ttl(s(9.0)).into_future());
    assert_eq!(stream.acquire().await.ticket, 2);
    stream.queued(1, 2, 1).await;
    stream.lost(1, Reason::Expired).await;
    assert_eq!(guard.lost().await, LostReason::SessionEnded);
    // The waiting acquire continues in a new session, with a new secret.
    stream.open(2).await;
    let again = stream.acquire().await;
    assert_eq!((again.session, again.ticket, again.names[0].as_str()), (2, 1, "l"));
    stream.granted(2, 1, 6).await;
    let second = waiting.await.unwrap().unwrap();
    // The cluster may still know the old session, but the client no longer uses it.
    stream.renewed(1, &[1]).await;
    settle().await;
    assert!(!guard.is_held() && second.is_held());
    drop(guard);
    drop(second);
    let release = stream.release().await;
    assert_eq!((release.session, release.token), (2, 6));
}

#[tokio::test(start_paused = true)]
async fn without_auto_renew_the_lease_is_renewed_while_waiting_and_once_after_the_grant() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock("k").ttl(s(9.0)).auto_renew(false).into_future());
    let mut stream = server.stream().await;
    stream.renews = false;
    stream.open(1).await;
    stream.acquire().await;
    stream.queued(1, 1, 1).await;
    for _ in 0..3 {
        let renew = stream.renew().await;
        stream.renewed(renew.number, &[1]).await;
    }
    tokio::time::sleep(s(2.0)).await;
    stream.granted(1, 1, 5).await;
    let guard = waiting.await.unwrap().unwrap();
    let renew = stream.renew().await;
    stream.renewed(renew.number, &[1]).await;
    settle().await;
    assert!(guard.remaining() > s(8.9), "the whole TTL from the grant on: {:?}", guard.remaining());

    // From here on, only `extend` renews the lease. This call shortens the TTL.
    let extending = { guard.extend(s(5.0)) };
    let responding = async {
        let renew = stream.renew().await;
        assert_eq!(renew.ttl_ms, 5_000);
        stream.renewed(renew.number, &[1]).await;
    };
    let (extended, ()) = tokio::join!(extending, responding);
    extended.unwrap();
    assert!(guard.remaining() < s(5.0) && guard.remaining() > s(4.9));
    assert!(stream.is_quiet_for(s(4.9)).await);
    assert_eq!(guard.lost().await, LostReason::Expired);
}

#[tokio::test(start_paused = true)]
async fn without_auto_renew_the_session_closes_when_its_lock_is_released() {
    let (_net, mut server, client) = pair().await;
    let waiting = tokio::spawn(client.lock("k").auto_renew(false).into_future());
    let mut stream = server.stream().await;
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    drop(waiting.await.unwrap().unwrap());
    stream.release().await;
    stream.finished(1, 1).await;
    assert_eq!(stream.close().await.session, 1);
}

#[tokio::test(start_paused = true)]
async fn extend_never_lowers_the_ttl_of_a_shared_lease() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stream.renews = false;
    for (ttl, renewed_for) in [(s(5.0), 0), (s(30.0), 30_000), (s(10.0), 30_000)] {
        let responding = async {
            let renew = stream.renew().await;
            assert_eq!(renew.ttl_ms, renewed_for, "{ttl:?}");
            stream.renewed(renew.number, &[1]).await;
        };
        let (extended, ()) = tokio::join!(guard.extend(ttl), responding);
        extended.unwrap();
    }
    assert!(guard.remaining() > s(29.0));
    assert_eq!(guard.extend(s(0.5)).await.unwrap_err().kind(), ErrorKind::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn locks_with_the_same_ttl_share_a_session_that_closes_when_idle() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let first = stream.grant(&client, "k", s(9.0), 5).await;
    let second = tokio::spawn(client.lock("l").ttl(s(9.0)).into_future());
    let acquire = stream.acquire().await;
    assert_eq!((acquire.session, acquire.ticket, acquire.acked), (1, 2, 2));
    stream.granted(1, 2, 6).await;
    let third = tokio::spawn(client.lock("m").ttl(s(6.0)).into_future());
    stream.open(2).await;
    assert_eq!(stream.acquire().await.session, 2);
    stream.granted(2, 1, 7).await;
    drop((first, second.await.unwrap().unwrap()));
    for _ in 0..2 {
        let release = stream.release().await;
        stream.finished(1, release.ticket).await;
    }
    let rested = Instant::now();
    assert_eq!(stream.close().await.session, 1);
    assert!(rested.elapsed() >= s(9.0) && rested.elapsed() < s(10.0));
    stream.lost(1, Reason::Closed).await;
    assert!(third.await.unwrap().unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_waits_for_its_own_lock_logs_one_warning() {
    let (warnings, _collecting) = Warnings::collect();
    let warned = || warnings.count("name=\"k\" ");
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let _guard = stream.grant(&client, "k", s(9.0), 5).await;
    let _other = tokio::spawn(client.lock("l").ttl(s(9.0)).into_future());
    let _own = tokio::spawn(client.lock_all(["j", "k"]).ttl(s(9.0)).into_future());
    for ticket in [2, 3] {
        stream.acquire().await;
        stream.queued(1, ticket, 1).await;
    }
    assert!(stream.is_quiet_for(s(9.5)).await);
    assert_eq!(warned(), 0);
    assert!(stream.is_quiet_for(s(30.0)).await);
    assert_eq!(warned(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_start_and_end_of_an_outage_are_each_logged_once() {
    let (log, _collecting) = Warnings::collect();
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let _guard = stream.grant(&client, "k", s(30.0), 5).await;
    server.set(State::Down);
    drop(stream);
    tokio::time::sleep(s(2.0)).await;
    assert_eq!(log.count("no server answers"), 0, "a short outage may be only an election");
    tokio::time::sleep(s(10.0)).await;
    assert_eq!(log.count("no server answers"), 1);
    for part in ["locks=1 ", "left=26.", "why=\"a:1: connection refused\""] {
        assert_eq!(log.count(part), 1, "{part}");
    }
    server.set(State::Up);
    let mut stream = server.stream().await;
    stream.resumed(1, &[(1, 5)], &[]).await;
    settle().await;
    assert_eq!(
        (log.count("a server answers again"), log.count("lost")),
        (1, 1),
        "the warning says that locks may be lost"
    );
}

#[tokio::test(start_paused = true)]
async fn dropping_a_guard_fires_its_loss_signals() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let (lost, token) = (guard.lost(), guard.cancellation_token());
    assert!(timeout(Duration::from_millis(10), guard.lost()).await.is_err());
    drop(guard);
    assert_eq!(lost.await, LostReason::Released);
    assert!(token.is_cancelled());
}

#[tokio::test(start_paused = true)]
async fn a_release_fails_if_the_cluster_reports_that_the_client_is_not_the_holder() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let releasing = tokio::spawn(guard.release());
    stream.release().await;
    stream
        .outcome(1, 1, raftlock_proto::v1::ticket_outcome::Outcome::NotHolder(Default::default()))
        .await;
    let error = releasing.await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Lost(LostReason::NotHolder)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_guard_can_be_dropped_on_a_plain_thread_and_in_a_panic() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let first = stream.grant(&client, "k", s(9.0), 5).await;
    let second = tokio::spawn(client.lock("l").ttl(s(9.0)).into_future());
    stream.acquire().await;
    stream.granted(1, 2, 6).await;
    let second = second.await.unwrap().unwrap();
    std::thread::spawn(move || drop(first)).join().unwrap();
    assert_eq!(stream.release().await.token, 5);
    let panicked = std::thread::spawn(move || {
        let _second = second;
        std::panic::resume_unwind(Box::new("work failed"));
    });
    panicked.join().unwrap_err();
    assert_eq!(stream.release().await.token, 6);
}

/// A server, and a client on a machine that can be suspended. The returned counter sets the time
/// spent suspended, in seconds. As in a real suspension, that time counts against leases, but does
/// not advance tokio's timers.
fn suspendable() -> (Node, Client, Arc<AtomicU64>) {
    let net = Net::default();
    let server = net.server("a:1");
    let slept = Arc::new(AtomicU64::new(0));
    let mut environment = net.environment().0;
    let (running, asleep) = (environment.clock.clone(), slept.clone());
    environment.clock =
        Arc::new(move || running() + Duration::from_secs(asleep.load(Ordering::Relaxed)));
    let client = Client::builder().endpoints("a:1").environment(environment).lazy().unwrap();
    (server, client, slept)
}

#[tokio::test(start_paused = true)]
async fn no_guard_is_returned_for_an_expired_lease() {
    let (mut server, client, slept) = suspendable();
    let mut stream = open_stream(&mut server, &client).await;
    let mut waiting = client.lock("k").ttl(s(9.0)).into_future();
    assert!((&mut waiting).now_or_never().is_none());
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    // The grant arrives in time, but the machine is suspended before the caller polls the future.
    settle().await;
    slept.store(10, Ordering::Relaxed);
    assert!((&mut waiting).now_or_never().is_none(), "the acquire is retried");
    stream.open(2).await;
    // The client resumes the lost session in order to close it.
    stream.resumed(0, &[(1, 5)], &[]).await;
    stream.acquire().await;
    stream.granted(2, 1, 6).await;
    let guard = waiting.await.unwrap();
    assert_eq!((guard.token().get(), guard.is_held()), (6, true));
}

#[tokio::test(start_paused = true)]
async fn a_rejected_ttl_fails_the_extend_call_but_keeps_the_lock() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stream.renews = false;
    let responding = async {
        let renew = stream.renew().await;
        assert_eq!(renew.ttl_ms, 3_600_000);
        let error = v1::OpError { reason: "INVALID_ARGUMENT".into(), ..Default::default() };
        let rejected = v1::SessionError { key: 0, session: 1, error: Some(error) };
        stream.send(v1::session_event::Event::Error(rejected)).await;
        let renew = stream.renew().await;
        assert_eq!(renew.ttl_ms, 9_000, "renewals continue with the previous TTL");
        stream.renewed(renew.number, &[1]).await;
    };
    let (extended, ()) = tokio::join!(guard.extend(s(3_600.0)), responding);
    assert_eq!(extended.unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert!(guard.is_held() && guard.remaining() > s(8.8));
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_outlasts_a_suspension_is_renewed_right_after_it() {
    let (mut server, client, slept) = suspendable();
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(30.0), 5).await;
    stream.renews = false;
    slept.store(25, Ordering::Relaxed);
    let woken = Instant::now();
    let renew = stream.renew().await;
    assert!(woken.elapsed() <= s(1.0), "{:?}", woken.elapsed());
    stream.renewed(renew.number, &[1]).await;
    settle().await;
    assert!(guard.remaining() > s(29.0));
    assert!(stream.is_quiet_for(s(8.0)).await, "one renewal is enough");
}

#[tokio::test(start_paused = true)]
async fn lost_fires_promptly_after_a_suspension_that_outlasts_the_lease() {
    let (mut server, client, slept) = suspendable();
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(600.0), 5).await;
    let lost = tokio::spawn(guard.lost());
    settle().await;
    slept.store(700, Ordering::Relaxed);
    let woken = Instant::now();
    assert_eq!(lost.await.unwrap(), LostReason::Expired);
    assert!(woken.elapsed() <= s(1.0), "{:?}", woken.elapsed());
}

#[tokio::test(start_paused = true)]
async fn work_is_not_polled_after_its_lease_expires_even_if_the_keeper_has_not_noticed() {
    let (mut server, client, slept) = suspendable();
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(30.0), 5).await;
    let mut running = std::pin::pin!(guard.run(async {
        tokio::task::yield_now().await;
        panic!("the work ran after its lease expired");
    }));
    assert!(futures_util::FutureExt::now_or_never(&mut running).is_none());
    slept.store(40, Ordering::Relaxed);
    let ran = futures_util::FutureExt::now_or_never(running);
    assert!(matches!(ran, Some(Err(Error::Lost(LostReason::Expired)))));
}
