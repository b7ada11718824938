//! Tests `LockGuard::run_blocking` with real threads.

use std::sync::mpsc;

use futures_util::FutureExt;
use raftlock::{Client, Error, LockGuard, LostReason};
use raftlock_testing::wait::soon;
use raftlock_testing::{Cluster, Stub};
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tracing::Instrument;

use crate::support::s;

#[tokio::test(flavor = "multi_thread")]
async fn a_job_keeps_its_lock_until_its_thread_returns() {
    let cluster = Cluster::start(1).await;
    let rival = cluster.connect().await;
    for end in ["cancel", "close", "return from main"] {
        let client = Client::connect(cluster.endpoints()).await.unwrap();
        let ((began, has_begun), (finish, may_finish)) =
            (oneshot::channel(), mpsc::channel::<()>());
        let work = move |stop| {
            began.send(stop).unwrap();
            let _ = may_finish.recv();
        };
        let job = client
            .lock(end)
            .ttl(s(600.0))
            .once(s(60.0), async |guard: &LockGuard| guard.run_blocking(work).await);
        let runtime = Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let job = runtime.spawn(job);
        let (exit, exits) = mpsc::channel::<()>();
        let main = tokio::task::spawn_blocking(move || drop((exits.recv(), runtime)));
        let stop: raftlock::CancellationToken = soon("the work begins", has_begun).await.unwrap();
        match end {
            "cancel" => job.abort(),
            "close" => drop(client.close().now_or_never()),
            _ => exit.send(()).unwrap(),
        }
        soon("the work is told to stop", stop.cancelled()).await;
        assert!(!matches!(job.await, Ok(Ok(_))));
        assert!(rival.lock(end).wait(s(0.5)).await.is_err(), "{end}");
        assert!(rival.lock(end).try_acquire().await.unwrap().is_none(), "{end}");
        assert!(!main.is_finished());
        drop((finish, exit));
        drop(
            soon("the lock is free, without a done mark", rival.lock(end).acquire()).await.unwrap(),
        );
    }
}

#[test]
fn work_that_is_still_queued_at_a_loss_or_cancellation_never_starts() {
    for is_lost in [false, true] {
        let (stub, (ran, has_run)) = (Stub::new(), mpsc::channel());
        Builder::new_current_thread().max_blocking_threads(1).build().unwrap().block_on(async {
            let (unblock, blocked) = mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || blocked.recv());
            let guard = stub.client().lock("k").await.unwrap();
            let mut running = Box::pin(guard.run_blocking(move |_| ran.send(())));
            assert!((&mut running).now_or_never().is_none());
            if is_lost {
                stub.lose("k");
                assert!(matches!((&mut running).await, Err(Error::Lost(LostReason::Expired))));
            }
            drop((running, unblock));
            assert!(has_run.recv().is_err());
            assert_eq!(guard.cancellation_token().is_cancelled(), is_lost);
        });
    }
}

#[tokio::test]
async fn a_panic_reaches_the_caller_and_releases_the_lock() {
    let stub = Stub::new();
    let guard = stub.client().lock("k").await.unwrap();
    let task = tokio::spawn(async move { guard.run_blocking::<()>(|_| panic!("a bad row")).await });
    assert_eq!(task.await.unwrap_err().into_panic().downcast_ref(), Some(&"a bad row"));
    assert!(!stub.is_held("k"));
}

#[test]
fn no_runtime_is_needed() {
    let stub = Stub::new();
    let mut job =
        Box::pin(stub.client().lock("k").with_lock(async |guard| guard.run_blocking(|_| 7).await));
    let output =
        std::iter::repeat_with(std::thread::yield_now).find_map(|()| (&mut job).now_or_never());
    assert_eq!(output.unwrap().unwrap().unwrap(), 7);
    assert!(!stub.is_held("k"));
}

#[tokio::test]
async fn the_work_runs_in_the_callers_span() {
    let (stub, subscriber) = (Stub::new(), tracing::Dispatch::new(tracing_subscriber::registry()));
    let guard = stub.client().lock("k").await.unwrap();
    let _default = tracing::dispatcher::set_default(&subscriber);
    let span = tracing::info_span!("import");
    let work =
        move |_| tracing::dispatcher::with_default(&subscriber, || tracing::Span::current().id());
    let seen = guard.run_blocking(work).instrument(span.clone()).await.unwrap();
    assert_eq!(seen, Some(span.id().unwrap()));
}

#[test]
fn a_pool_that_cannot_start_a_thread_causes_an_error_and_keeps_no_lock() {
    let stub = Stub::new();
    // No address space has room for this stack.
    Builder::new_current_thread().thread_stack_size(usize::MAX / 2).build().unwrap().block_on(
        async {
            let guard = stub.client().lock("k").await.unwrap();
            assert!(matches!(guard.run_blocking(|_| ()).await, Err(Error::System(_))));
            drop(guard);
            assert!(!stub.is_held("k"));
        },
    );
}

#[tokio::test]
async fn a_release_stops_the_thread_and_waits_for_it() {
    let stub = Stub::new();
    let guard = stub.client().lock("k").await.unwrap();
    let (own_thread, own_work) = (guard.cancellation_token(), guard.begin_work().unwrap());
    let ((began, has_begun), (finish, may_finish)) = (oneshot::channel(), mpsc::channel::<()>());
    let running = guard.run_blocking(move |stop| (began.send(stop), may_finish.recv()));
    let stop = tokio::select! {
        _ = running => panic!("the thread is blocked"),
        stop = has_begun => stop.unwrap(),
    };

    let mut releasing = Box::pin(guard.release());
    assert!(stop.is_cancelled() && own_thread.is_cancelled());
    assert!(!stub.client().get("k").await.unwrap().is_free());
    assert!((&mut releasing).now_or_never().is_none());

    drop(finish);
    soon("the release completes", releasing).await.unwrap();
    assert!(!stub.is_held("k"), "a thread of `begin_work` does not delay a release");
    drop(own_work);
}
