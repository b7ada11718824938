//! Tests that locks with a maximum hold time take turns in a session.

use raftlock::{Client, Error, LockGuard, LostReason};
use raftlock_proto::v1;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_lost::Reason;
use raftlock_proto::v1::session_op::Op;
use tokio::task::JoinHandle;

use crate::support::*;

fn ask(client: &Client, limit: f64) -> JoinHandle<Result<LockGuard, Error>> {
    tokio::spawn(client.lock("k").ttl(s(9.0)).max_hold(s(limit)).acquire())
}

async fn grant(stream: &mut Script, session: u64, ticket: u64) {
    let acquire = stream.acquire().await;
    assert_eq!((acquire.session, acquire.ticket), (session, ticket));
    stream.granted(session, ticket, 10 * session + ticket).await;
}

/// Acquires the first lock of a new session.
async fn first(stream: &mut Script, client: &Client, session: u64, limit: f64) -> LockGuard {
    let asking = ask(client, limit);
    stream.open(session).await;
    grant(stream, session, 1).await;
    asking.await.unwrap().unwrap()
}

async fn release(stream: &mut Script, guard: LockGuard) {
    drop(guard);
    let release = stream.release().await;
    stream.finished(release.session, release.ticket).await;
    settle().await;
}

#[tokio::test(start_paused = true)]
async fn a_session_is_reused_and_closed_after_an_idle_second() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = first(&mut stream, &client, 1, 5.0).await;
    release(&mut stream, guard).await;
    let asking = ask(&client, 5.0);
    grant(&mut stream, 1, 2).await;
    release(&mut stream, asking.await.unwrap().unwrap()).await;
    assert!(stream.is_quiet_for(s(0.9)).await && !stream.is_quiet_for(s(0.2)).await);
    assert_eq!(stream.close().await.session, 1);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_does_not_inherit_the_previous_limit() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = first(&mut stream, &client, 1, 2.0).await;
    release(&mut stream, guard).await;
    let asking = ask(&client, 60.0);
    assert_eq!(stream.acquire().await.ticket, 2);
    stream.queued(1, 2, 1).await;
    assert!(stream.is_quiet_for(s(30.0)).await);
    stream.granted(1, 2, 12).await;
    let guard = asking.await.unwrap().unwrap();
    assert!(stream.is_quiet_for(s(50.0)).await && guard.is_held());
    assert!(stream.is_quiet_for(s(11.0)).await);
    assert_eq!(guard.lost().await, LostReason::MaxHold);
}

#[tokio::test(start_paused = true)]
async fn a_session_with_an_unconfirmed_release_is_not_reused() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    drop(first(&mut stream, &client, 1, 5.0).await);
    stream.release().await;
    let _next = first(&mut stream, &client, 2, 5.0).await;
}

/// The ticket is gone, but the cluster may still have the lock. Only the close frees it.
#[tokio::test(start_paused = true)]
async fn a_session_whose_release_was_rejected_is_closed_at_once() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    drop(first(&mut stream, &client, 1, 5.0).await);
    for _ in 0..2 {
        stream.release().await;
        stream.error(1, 1, "SOME_NEW_REASON").await;
    }
    settle().await;
    let _asking = ask(&client, 5.0);
    assert_eq!(stream.close().await.session, 1);
}

#[tokio::test(start_paused = true)]
async fn an_extended_session_is_not_reused() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = first(&mut stream, &client, 1, 5.0).await;
    let (extended, _) = tokio::join!(guard.extend(s(90.0)), stream.is_quiet_for(s(0.1)));
    extended.unwrap();
    release(&mut stream, guard).await;
    assert!(!stream.is_quiet_for(s(0.1)).await);
    assert_eq!(stream.close().await.session, 1);
}

#[tokio::test(start_paused = true)]
async fn an_acquire_moves_on_if_the_cluster_has_lost_the_idle_session() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = first(&mut stream, &client, 1, 5.0).await;
    release(&mut stream, guard).await;
    let asking = ask(&client, 5.0);
    assert_eq!(stream.acquire().await.session, 1);
    stream.lost(1, Reason::Closed).await;
    stream.open(2).await;
    grant(&mut stream, 2, 1).await;
    assert!(asking.await.unwrap().unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn a_renewal_in_flight_carries_over_to_the_next_lock() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = first(&mut stream, &client, 1, 60.0).await;
    stream.renews = false;
    let renewal = stream.renew().await;
    release(&mut stream, guard).await;
    let asking = ask(&client, 60.0);
    grant(&mut stream, 1, 2).await;
    let guard = asking.await.unwrap().unwrap();
    assert!((s(5.5)..s(6.3)).contains(&guard.remaining()), "only the rest of the old lease");
    stream.renewed(renewal.number, &renewal.sessions).await;
    settle().await;
    assert!((s(8.5)..s(8.92)).contains(&guard.remaining()));
}

#[tokio::test(start_paused = true)]
async fn a_late_grant_takes_an_idle_session_out_of_the_pool() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = first(&mut stream, &client, 1, 5.0).await;
    release(&mut stream, guard).await;
    stream.granted(1, 1, 11).await;
    stream.release().await;
    let _next = first(&mut stream, &client, 2, 5.0).await;
}

/// Dropping a guard and trying its lock again must succeed, even across a failover.
#[tokio::test(start_paused = true)]
async fn after_a_failover_an_acquire_does_not_overtake_the_release() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let other = first(&mut stream, &client, 1, 5.0).await;
    let guard = first(&mut stream, &client, 2, 5.0).await;
    release(&mut stream, other).await;
    drop(guard);
    let _again = tokio::spawn(client.lock("k").ttl(s(9.0)).max_hold(s(5.0)).try_acquire());
    stream.release().await;
    assert_eq!(stream.acquire().await.session, 1);

    drop(stream);
    let mut stream = server.stream().await;
    assert_eq!(stream.resumed(2, &[(1, 21)], &[]).await.session, 2);
    assert_eq!(stream.resumed(1, &[], &[]).await.session, 1);
    assert_eq!(stream.release().await.session, 2);
    assert_eq!(stream.acquire().await.session, 1);
}

/// Requests `k` while no session is spare, and then lets session 1 become spare. Returns the open
/// that the request is waiting for.
async fn overtake_an_open(stream: &mut Script, client: &Client) -> v1::OpenSession {
    let other = first(stream, client, 1, 5.0).await;
    let _earlier = ask(client, 5.0);
    let Some(Op::Open(open)) = stream.op().await else { panic!("expected an open") };
    release(stream, other).await;
    open
}

async fn complete_open(stream: &mut Script, open: v1::OpenSession, session: u64) {
    let v1::OpenSession { key, number, .. } = open;
    stream.send(Event::Opened(v1::SessionOpened { key, session, number })).await;
}

#[tokio::test(start_paused = true)]
async fn a_request_does_not_overtake_an_earlier_one_whose_session_is_opening() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let earlier = overtake_an_open(&mut stream, &client).await;

    let _later = tokio::spawn(client.lock_all(["j", "k"]).ttl(s(9.0)).max_hold(s(5.0)).acquire());
    let Some(Op::Open(later)) = stream.op().await else { panic!("it took the spare session") };
    complete_open(&mut stream, earlier, 2).await;
    complete_open(&mut stream, later, 3).await;
    assert_eq!(stream.acquire().await.session, 2);
    assert_eq!(stream.acquire().await.session, 3);

    let _last = ask(&client, 5.0);
    assert_eq!(stream.acquire().await.session, 1, "both earlier requests have been sent");
}

#[tokio::test(start_paused = true)]
async fn a_request_for_another_lock_takes_a_spare_session_while_one_is_opening() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    overtake_an_open(&mut stream, &client).await;

    let _other = tokio::spawn(client.lock("l").ttl(s(9.0)).max_hold(s(5.0)).acquire());
    assert_eq!(stream.acquire().await.session, 1);
}
