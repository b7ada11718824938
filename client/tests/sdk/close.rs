//! Tests closing and dropping a client: which locks are released, how long that takes, and that the
//! keeper (the client's background task) exits.

use std::sync::{Arc, Mutex};

use crate::support::*;
use raftlock::{Client, ErrorKind, GuardState, LostReason};
use raftlock_proto::v1::session_lost::Reason;
use raftlock_proto::v1::session_op::Op;
use tokio::task::JoinHandle;
use tokio::time::Instant;

async fn watched() -> (Node, Client, Arc<Mutex<Option<JoinHandle<()>>>>) {
    let net = Net::default();
    let server = net.server("a:1");
    let (environment, keeper) = net.environment();
    let client = Client::builder().endpoints("a:1").environment(environment).lazy().unwrap();
    (server, client, keeper)
}

async fn ended(keeper: &Mutex<Option<JoinHandle<()>>>) {
    let keeper = keeper.lock().unwrap().take().expect("the keeper is awaited only once");
    keeper.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn closing_signals_the_holders_and_later_calls_fail() {
    let (mut server, client, keeper) = watched().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let waiting = tokio::spawn(client.lock("l").ttl(s(9.0)).into_future());
    stream.acquire().await;
    stream.queued(1, 2, 1).await;
    let closing = {
        let client = client.clone();
        tokio::spawn(async move { client.close().await })
    };
    assert_eq!(guard.lost().await, LostReason::ClientClosed);
    assert_eq!(guard.state(), GuardState::Lost(LostReason::ClientClosed));
    assert_eq!(waiting.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(stream.cancel().await.ticket, 2);
    drop(guard);
    assert_eq!(stream.release().await.token, 5);
    assert_eq!(stream.close().await.session, 1);
    assert!(!closing.is_finished());
    assert_eq!(client.lock("m").await.unwrap_err().kind(), ErrorKind::Closed);
    stream.lost(1, Reason::Closed).await;
    closing.await.unwrap();
    stream.ends().await;
    assert_eq!(client.lock("m").await.unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(client.get("m").await.unwrap_err().kind(), ErrorKind::Closed);
    client.close().await;
    ended(&keeper).await;
}

#[tokio::test(start_paused = true)]
async fn a_pending_release_succeeds_when_its_session_closes() {
    let (mut server, client, _keeper) = watched().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let releasing = tokio::spawn(guard.release());
    stream.release().await;
    let closing = tokio::spawn(async move { client.close().await });
    stream.close().await;
    stream.lost(1, Reason::Closed).await;
    releasing.await.unwrap().unwrap();
    closing.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_close_is_retried_on_the_next_stream() {
    let (mut server, client, _keeper) = watched().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    drop(guard);
    let closing = tokio::spawn(async move { client.close().await });
    stream.release().await;
    stream.close().await;
    drop(stream);
    let mut next = server.stream().await;
    next.resumed(1, &[(1, 5)], &[]).await;
    next.release().await;
    next.close().await;
    next.lost(1, Reason::Expired).await;
    closing.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_rejected_close_is_retried_until_it_succeeds() {
    let (mut server, client, keeper) = watched().await;
    let mut stream = open_stream(&mut server, &client).await;
    drop(stream.grant(&client, "k", s(60.0), 5).await);
    stream.release().await;
    stream.finished(1, 1).await;
    let started = Instant::now();
    let closing = tokio::spawn(async move { client.close().await });
    for reason in ["QUEUE_BUSY", "NOT_LEADER", "OUTCOME_UNKNOWN"] {
        assert_eq!(stream.close().await.session, 1);
        stream.error(1, 0, reason).await;
    }
    assert_eq!(stream.close().await.session, 1);
    stream.error(1, 0, "NOT_ATTACHED").await;
    stream.resumed(1, &[], &[]).await;
    assert_eq!(stream.close().await.session, 1);
    stream.lost(1, Reason::Closed).await;
    closing.await.unwrap();
    assert!(started.elapsed() < s(1.0), "{:?}", started.elapsed());
    ended(&keeper).await;
}

#[tokio::test(start_paused = true)]
async fn a_session_whose_open_got_no_response_is_also_closed() {
    let (mut server, client, keeper) = watched().await;
    let waiting = tokio::spawn({
        let client = client.clone();
        async move { client.lock("k").await.map(drop) }
    });
    let mut stream = server.stream().await;
    let Some(Op::Open(first)) = stream.op().await else { panic!("expected an open") };
    let closing = tokio::spawn(async move { client.close().await });
    assert_eq!(waiting.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    // The cluster opened the session, but the response is lost.
    drop(stream);
    let mut next = server.stream().await;
    assert_eq!(next.open(1).await.secret, first.secret);
    assert_eq!(next.close().await.session, 1);
    next.lost(1, Reason::Closed).await;
    closing.await.unwrap();
    ended(&keeper).await;
}

#[tokio::test(start_paused = true)]
async fn closing_without_a_server_returns_after_five_seconds() {
    let (mut server, client, keeper) = watched().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(60.0), 5).await;
    server.set(State::Down);
    drop(stream);
    let started = Instant::now();
    client.close().await;
    assert_eq!(started.elapsed().as_secs(), 5);
    assert!(!guard.is_held());
    ended(&keeper).await;
}

#[tokio::test(start_paused = true)]
async fn dropping_the_client_and_its_guards_closes_the_session_and_stops_the_keeper() {
    let (mut server, client, keeper) = watched().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    drop(client);
    assert!(stream.is_quiet_for(s(20.0)).await, "a guard keeps its lease without its client");
    assert!(guard.is_held());
    drop(guard);
    assert_eq!(stream.release().await.token, 5);
    assert_eq!(stream.close().await.session, 1);
    stream.lost(1, Reason::Closed).await;
    stream.ends().await;
    ended(&keeper).await;
}

#[tokio::test(start_paused = true)]
async fn dropping_an_unused_client_stops_its_keeper() {
    let (_server, client, keeper) = watched().await;
    drop(client);
    ended(&keeper).await;
}

#[tokio::test(start_paused = true)]
async fn locks_are_lost_if_the_keeper_task_is_aborted() {
    let (mut server, client, keeper) = watched().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    keeper.lock().unwrap().take().unwrap().abort();
    assert_eq!(guard.lost().await, LostReason::ClientClosed);
    assert!(!guard.is_held());
    assert_eq!(client.lock("l").await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn closing_leaves_the_release_to_the_holder_of_a_guard() {
    for release_after in [s(1.0), s(20.0)] {
        let (mut server, client, keeper) = watched().await;
        let mut stream = open_stream(&mut server, &client).await;
        let guard = stream.grant(&client, "k", s(60.0), 5).await;
        let closing = tokio::spawn(async move { client.close().await });
        assert_eq!(guard.lost().await, LostReason::ClientClosed);
        assert!(stream.is_quiet_for(release_after).await, "the holder may still be working");
        assert_eq!(closing.is_finished(), release_after > s(5.0));

        let releasing = tokio::spawn(guard.release());
        assert_eq!(stream.release().await.token, 5);
        stream.finished(1, 1).await;
        releasing.await.unwrap().unwrap();
        stream.close().await;
        stream.lost(1, Reason::Closed).await;
        ended(&keeper).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_guard_that_outlives_its_client_is_not_renewed() {
    let (mut server, client, keeper) = watched().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    stream.renews = false;
    client.close().await;

    stream.ends().await;
    ended(&keeper).await;
    assert_eq!(guard.state(), GuardState::Lost(LostReason::Expired));
    assert!(guard.loss_detail().unwrap().contains("the client was closed"));
}

#[tokio::test(start_paused = true)]
async fn after_a_close_a_guard_expires_beside_work_with_the_same_ttl() {
    let (mut server, client, _keeper) = watched().await;
    let mut stream = open_stream(&mut server, &client).await;
    let started = Instant::now();
    let _guard = stream.grant(&client, "k", s(9.0), 5).await;
    let acquiring = tokio::spawn(client.lock("job").ttl(s(9.0)).acquire());
    stream.acquire().await;
    stream.granted(1, 2, 6).await;
    let job = acquiring.await.unwrap().unwrap();
    let mut work = job.begin_work().unwrap();
    tokio::spawn(async move { client.close().await });

    assert_eq!(stream.release().await.token, 5);
    assert!((s(9.0)..s(10.0)).contains(&started.elapsed()), "{:?}", started.elapsed());
    stream.finished(1, 1).await;
    assert!(stream.is_quiet_for(s(60.0)).await);
    work.complete().expect("the job's lock was renewed");
}

#[tokio::test(start_paused = true)]
async fn closing_does_not_wait_for_a_release_that_will_not_come() {
    for case in ["own guard", "no renewal", "left to expire"] {
        let (mut server, client, _keeper) = watched().await;
        let mut stream = open_stream(&mut server, &client).await;
        let request = client.lock("k").auto_renew(case != "no renewal");
        let acquiring = async {
            match case {
                "own guard" => request.await.unwrap(),
                _ => tokio::spawn(request.acquire()).await.unwrap().unwrap(),
            }
        };
        let granting = async {
            stream.open(1).await;
            stream.acquire().await;
            stream.granted(1, 1, 5).await;
        };
        let (guard, ()) = tokio::join!(acquiring, granting);
        if case == "left to expire" {
            guard.expire("a thread may still be using it");
        }

        let started = Instant::now();
        client.close().await;
        assert!(started.elapsed() < s(0.1), "{case}: {:?}", started.elapsed());
        assert!(stream.is_quiet_for(s(10.0)).await, "{case}");
    }
}
