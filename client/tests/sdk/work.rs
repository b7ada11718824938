//! Tests what the client does with a lock while work is running under it, and after that work
//! was canceled.

use std::future::pending;

use crate::support::*;
use raftlock::{Client, Error, LockGuard, LostReason};
use raftlock_proto::v1::session_op::Op;
use tokio::time::{Instant, timeout};

async fn with_delay(stream: &mut Script, client: &Client) -> LockGuard {
    let waiting = tokio::spawn(client.lock("k").ttl(s(9.0)).lock_delay(s(20.0)).acquire());
    stream.open(1).await;
    let ticket = stream.acquire().await.ticket;
    stream.granted(1, ticket, 5).await;
    waiting.await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_guard_that_is_dropped_after_a_canceled_run_is_released_after_its_lock_delay() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = with_delay(&mut stream, &client).await;
    timeout(s(1.0), guard.run(pending::<()>())).await.unwrap_err();
    drop(guard);
    assert!(stream.is_quiet_for(s(20.0)).await);
    assert_eq!(stream.release().await.token, 5);
}

#[tokio::test(start_paused = true)]
async fn an_explicit_release_skips_the_lock_delay_of_a_canceled_run() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = with_delay(&mut stream, &client).await;
    timeout(s(1.0), guard.run(pending::<()>())).await.unwrap_err();
    let started = Instant::now();
    drop(guard.release());
    stream.release().await;
    assert!(started.elapsed() < s(1.0));
}

#[tokio::test(start_paused = true)]
async fn closing_after_a_canceled_run_leaves_the_lock_to_expire() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = with_delay(&mut stream, &client).await;
    timeout(s(1.0), guard.run(pending::<()>())).await.unwrap_err();
    drop(guard);
    let started = Instant::now();
    client.close().await;
    assert!(started.elapsed() < s(1.0));
    stream.ends().await;
}

#[tokio::test(start_paused = true)]
async fn an_acquire_does_not_overtake_a_release_in_another_session() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let _other = stream.grant(&client, "other", s(9.0), 5).await;
    let waiting = tokio::spawn(client.lock("k").ttl(s(60.0)).acquire());
    stream.open(2).await;
    stream.acquire().await;
    stream.granted(2, 1, 6).await;
    drop(waiting.await.unwrap().unwrap());
    let mut again = Box::pin(client.lock("k").ttl(s(9.0)).try_acquire());
    assert!(futures_util::FutureExt::now_or_never(&mut again).is_none());
    assert_eq!(stream.release().await.token, 6);
    stream.acquire().await;
}

#[tokio::test(start_paused = true)]
async fn blocking_work_keeps_its_lock_when_the_guard_is_dropped_or_the_client_is_closed() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    let mut work = guard.begin_work().unwrap();
    drop(guard);
    let started = Instant::now();
    let closing = async {
        client.close().await;
        started.elapsed().as_secs()
    };
    assert_eq!(tokio::join!(closing, stream.is_quiet_for(s(30.0))), (5, true));
    work.complete().unwrap();
    drop(work);
    assert_eq!(stream.release().await.token, 5);
    stream.close().await;
}

#[tokio::test(start_paused = true)]
async fn work_that_may_have_noticed_the_close_does_not_complete() {
    let observers: [fn(&LockGuard) -> bool; 3] = [
        LockGuard::is_held,
        |guard| !guard.remaining().is_zero(),
        |guard| !guard.cancellation_token().is_cancelled(),
    ];
    for may_continue in observers {
        let (_net, mut server, client) = pair().await;
        let mut stream = open_stream(&mut server, &client).await;
        let guard = stream.grant(&client, "k", s(60.0), 5).await;
        let mut work = guard.begin_work().unwrap();
        client.close().await;
        assert!(!may_continue(&guard));
        assert!(matches!(work.complete(), Err(Error::Lost(LostReason::ClientClosed))));
        drop((work, guard));
        stream.release().await;
        stream.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_a_callback_leaves_behind_keeps_the_lock() {
    for is_canceled in [false, true] {
        let (_net, mut server, client) = pair().await;
        let mut stream = open_stream(&mut server, &client).await;
        let (sender, work) = tokio::sync::oneshot::channel();
        let block = client.lock("k").ttl(s(9.0)).with_lock(async move |guard| {
            sender.send(guard.begin_work().unwrap()).unwrap();
            if is_canceled {
                pending::<()>().await;
            }
        });
        let block = tokio::spawn(timeout(s(1.0), block));
        stream.open(1).await;
        stream.acquire().await;
        stream.granted(1, 1, 5).await;
        let work = work.await.unwrap();
        assert!(stream.is_quiet_for(s(30.0)).await);
        assert_eq!(block.await.unwrap().is_err(), is_canceled);
        drop(work);
        stream.release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_closed_client_retries_a_done_mark_for_the_rest_of_the_lease() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(60.0), 5).await;
    server.set(State::Down);
    drop(stream);
    let finishing = tokio::spawn(guard.finish_within_lease(s(3_600.0)));
    client.close().await;
    tokio::time::sleep(s(20.0)).await;
    assert!(!finishing.is_finished());
}

/// Grants the first request of a call that is running in another task.
async fn grant(stream: &mut Script) {
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
}

#[tokio::test(start_paused = true)]
async fn only_a_callback_that_does_not_return_signals_the_work_that_it_leaves_behind() {
    for end in ["returns", "is canceled", "panics"] {
        let (_net, mut server, client) = pair().await;
        let mut stream = open_stream(&mut server, &client).await;
        let (sender, left) = tokio::sync::oneshot::channel();
        let block = client.lock("k").ttl(s(9.0)).with_lock(async move |guard| {
            let _ = sender.send((
                guard.begin_work().unwrap(),
                guard.cancellation_token(),
                guard.lost(),
            ));
            match end {
                "returns" => {}
                "panics" => panic!("a bad payment"),
                _ => pending().await,
            }
        });
        tokio::spawn(timeout(s(1.0), block));
        grant(&mut stream).await;
        let (mut work, stop, lost) = left.await.unwrap();
        let lost = tokio::spawn(lost);
        assert!(stream.is_quiet_for(s(30.0)).await);
        assert_eq!([stop.is_cancelled(), lost.is_finished()], [end != "returns"; 2], "{end}");
        work.complete().unwrap();
        drop(work);
        stream.release().await;
        assert_eq!(lost.await.unwrap(), LostReason::Released);
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_that_times_out_inside_a_callback_keeps_its_lock_delay_unless_it_is_retried() {
    for (is_job, is_retried) in [(false, false), (true, false), (false, true), (true, true)] {
        let (_net, mut server, client) = pair().await;
        let mut stream = open_stream(&mut server, &client).await;
        let lock = client.lock("k").ttl(s(9.0)).lock_delay(s(20.0));
        let charge = async move |guard: &LockGuard| {
            timeout(s(1.0), guard.run(pending::<()>())).await.unwrap_err();
            if is_retried {
                guard.run(async {}).await?;
            }
            Err::<(), _>(Error::Stopped)
        };
        match is_job {
            true => drop(tokio::spawn(lock.once(s(60.0), charge))),
            false => drop(tokio::spawn(lock.with_lock(charge))),
        }
        grant(&mut stream).await;
        let started = Instant::now();
        stream.release().await;
        assert_eq!(started.elapsed() < s(21.0), is_retried, "is_job: {is_job}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_skips_the_lock_delay_only_for_the_work_that_panicked() {
    for is_own in [false, true] {
        let (_net, mut server, client) = pair().await;
        let mut stream = open_stream(&mut server, &client).await;
        let guard = with_delay(&mut stream, &client).await;
        let work = async |panics: bool| {
            if panics { panic!("a bad payment") } else { pending::<()>().await }
        };
        let batch = async move { tokio::join!(guard.run(work(is_own)), work(!is_own)) };
        tokio::spawn(batch).await.unwrap_err();
        let started = Instant::now();
        stream.release().await;
        assert_eq!(started.elapsed() < s(20.0), is_own);
    }
}

#[tokio::test(start_paused = true)]
async fn a_done_mark_waits_for_metadata_updates_that_were_not_awaited() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    drop((guard.annotate([("step", "1")]), guard.annotate([("step", "2")])));
    drop(guard.finish(s(60.0)));
    tokio::spawn(async move { client.close().await });
    for step in ["1", "2"] {
        let op = stream.op().await;
        assert!(
            matches!(&op, Some(Op::Annotate(update)) if update.metadata["step"] == step),
            "{op:?}"
        );
        stream.granted(1, 1, 5).await;
    }
    assert_eq!(stream.release().await.keep_ms, 60_000);
}

/// The recipe in `docs/reference/clients.md`. The server fails just before the work commits.
#[tokio::test(start_paused = true)]
async fn the_timeout_recipe_reports_work_that_commits_during_an_outage() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let depositing = tokio::spawn(async move {
        let work = tokio::time::sleep(s(9.0));
        let guard = client.lock("k").lock_delay(s(5.0)).wait(s(5.0)).await.unwrap();
        timeout(s(10.0), guard.run(work)).await.map(|result| result.is_ok())
    });
    grant(&mut stream).await;
    assert!(stream.is_quiet_for(s(8.0)).await);
    server.set(State::Down);
    drop(stream);
    assert_eq!(depositing.await.unwrap(), Ok(true));
}
