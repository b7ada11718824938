//! Tests calls from synchronous code, whose executor is not tokio's. If a tokio task is further up
//! the stack, that task cannot yield, so its cooperative budget is never refilled.

use std::sync::mpsc;

use raftlock::{CancellationToken, Client, Error};
use raftlock_testing::{Cluster, PATIENCE};
use tokio::runtime::{Builder, Runtime};
use tokio::task::coop;

use crate::support::table::Table;
use crate::support::*;

/// More than tokio's budget of 128 operations.
const CALLS: usize = 300;

fn connect() -> (Net, Table, Client) {
    let (net, table) = (Net::default(), Table::default());
    table.serve(&net, "a:1");
    let builder = Client::builder().endpoints("a:1").environment(net.threaded_environment());
    (net, table, builder.lazy().unwrap())
}

/// Runs `test` on its own thread, and fails if it hangs.
fn must_finish(test: impl FnOnce(Runtime) + Send + 'static) {
    let (finished, finish) = mpsc::channel();
    std::thread::spawn(move || {
        test(Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
        finished.send(()).unwrap();
    });
    finish.recv_timeout(PATIENCE).expect("the calls finish");
}

fn in_a_task(calls: impl FnOnce() + Send + 'static) {
    must_finish(|runtime| runtime.block_on(runtime.spawn(async { calls() })).unwrap());
}

/// Makes 10,000 calls.
fn acquire_and_release_many() {
    let (_net, table, client) = connect();
    for _ in 0..5_000 {
        let guard = block_on(client.lock("k").acquire()).unwrap();
        block_on(guard.release()).unwrap();
    }
    assert!(table.is_free("k"));
    block_on(client.close());
}

#[test]
fn calls_work_without_a_tokio_runtime() {
    must_finish(|_| acquire_and_release_many());
}

#[test]
fn calls_work_in_a_tokio_task() {
    in_a_task(acquire_and_release_many);
}

#[test]
fn calls_work_in_an_async_main() {
    must_finish(|runtime| runtime.block_on(async { acquire_and_release_many() }));
}

#[test]
fn every_kind_of_call_works_in_a_task_that_has_used_up_its_budget() {
    must_finish(|runtime| {
        let cluster = runtime.block_on(Cluster::start(1));
        let client = runtime.block_on(cluster.connect());
        let calls = async move {
            while coop::has_budget_remaining() {
                coop::consume_budget().await;
            }

            let mut watch = client.watch("k");
            assert!(block_on(watch.next()).unwrap().is_free());

            let guard = block_on(client.lock("k").until(CancellationToken::new()).acquire());
            let guard = guard.unwrap();
            assert!(!block_on(watch.next()).unwrap().is_free());
            assert!(block_on(client.holds("k", guard.token())).unwrap());
            block_on(guard.extend(s(60.0))).unwrap();
            assert_eq!(block_on(guard.run_blocking(|_| 7)).unwrap(), 7);

            let at_risk = guard.at_risk();
            block_on(guard.release()).unwrap();
            block_on(at_risk);
            block_on(client.close());
        };
        runtime.block_on(runtime.spawn(calls)).unwrap();
    });
}

#[test]
fn a_closed_client_keeps_failing_in_a_tokio_task() {
    in_a_task(|| {
        let (_net, _table, client) = connect();
        block_on(client.close());
        let mut watch = client.watch("k");
        for _ in 0..CALLS {
            std::assert_matches!(block_on(client.lock("k").acquire()), Err(Error::Closed));
            std::assert_matches!(block_on(watch.next()), Err(Error::Closed));
        }
    });
}

/// Whether a task that retries `call` immediately lets another task of its thread run.
async fn yields(mut call: impl AsyncFnMut()) -> bool {
    let other = tokio::spawn(async {});
    for _ in 0..CALLS {
        call().await;
    }
    other.is_finished()
}

#[tokio::test]
async fn a_loop_that_retries_on_a_closed_client_yields_to_its_runtime() {
    let (_net, _table, client) = pair().await;
    client.close().await;
    settle().await;

    assert!(yields(async || assert!(client.lock("k").await.is_err())).await);
    let mut watch = client.watch("k");
    assert!(yields(async || assert!(watch.next().await.is_err())).await);
}

/// Uses the SDK's own `block_on`, and checks that a wait can time out.
fn take_a_thousand_locks() {
    let (_net, table, client) = connect();
    for _ in 0..1_000 {
        let guard = raftlock::block_on(client.lock("k")).unwrap();
        raftlock::block_on(guard.release()).unwrap();
    }
    assert!(table.is_free("k"));

    let _holder = raftlock::block_on(client.lock("k")).unwrap();
    let waited = raftlock::block_on(client.lock("k").wait(s(0.1)));
    // The fake server never ends a wait, so the client does.
    std::assert_matches!(waited, Err(Error::WaitTimeout(_) | Error::Unavailable(_)));
}

#[test]
fn the_sdks_block_on_works_on_any_thread() {
    must_finish(|_| take_a_thousand_locks());
    in_a_task(take_a_thousand_locks);
    must_finish(|runtime| runtime.block_on(runtime.spawn_blocking(take_a_thousand_locks)).unwrap());
    must_finish(|_| {
        let runtime = Builder::new_current_thread().build().unwrap();
        runtime.block_on(async { take_a_thousand_locks() });
    });
}

/// The inner call parks the thread, and so consumes the wakeup that the outer call needs.
#[test]
fn the_sdks_block_on_can_be_nested() {
    must_finish(|_| {
        let (_net, _table, client) = connect();
        let mut polls = 0;
        raftlock::block_on(std::future::poll_fn(|cx| {
            polls += 1;
            if polls == 2 {
                return std::task::Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            drop(raftlock::block_on(client.lock("k")).unwrap());
            std::task::Poll::Pending
        }));
    });
}
