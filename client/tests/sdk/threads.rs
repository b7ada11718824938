//! Tests the client with its real background thread and clock: a blocked or dropped runtime, a
//! panic, and a fork. The fake server runs on a separate thread.

use crate::support::table::Table;
use crate::support::*;
use raftlock::Client;
use raftlock_testing::wait::until;

fn cluster() -> (Net, Table, Client) {
    let (net, table) = (Net::default(), Table::default());
    table.serve(&net, "a:1");
    let client =
        Client::builder().endpoints("a:1").environment(net.threaded_environment()).lazy().unwrap();
    (net, table, client)
}

fn app() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn a_blocked_application_keeps_its_lock() {
    let (_net, table, client) = cluster();
    app().block_on(async {
        let guard = client.lock("k").ttl(s(4.0)).await.unwrap();
        let before = table.renewals();
        // Block the only thread of the application's runtime for longer than the TTL.
        until("the lease is renewed four times", || table.renewals() >= before + 4);
        assert!(guard.is_held());
        guard.release().await.unwrap();
        client.close().await;
    });
    assert!(table.is_free("k"));
}

#[test]
fn a_guard_outlives_its_runtime_and_releases_without_one() {
    let (_net, table, client) = cluster();
    let runtime = app();
    let guard = runtime.block_on(client.lock("k").into_future()).unwrap();
    drop(runtime);
    assert!(guard.is_held());
    drop(guard);
    until("the lock is free", || table.is_free("k"));
}

#[test]
fn a_panic_releases_the_lock() {
    let (_net, table, client) = cluster();
    let working = {
        let client = client.clone();
        std::thread::spawn(move || {
            app().block_on(
                client.with_lock("k", async |_| std::panic::resume_unwind(Box::new("work failed"))),
            )
        })
    };
    assert!(working.join().is_err());
    until("the lock is free", || table.is_free("k"));
}

#[test]
fn a_task_that_is_dropped_with_its_runtime_leaves_the_queue() {
    let (_net, table, client) = cluster();
    let first = app().block_on(client.lock("k").into_future()).unwrap();
    let runtime = app();
    let waiting = runtime.spawn(client.lock("k").into_future());
    runtime.block_on(async {
        assert!(tokio::time::timeout(s(0.05), client.lock("k").into_future()).await.is_err())
    });
    drop((waiting, runtime));
    drop(first);
    until("no dropped waiter keeps the lock", || table.is_free("k"));
}

#[test]
fn dropping_everything_closes_the_session() {
    let (_net, table, client) = cluster();
    let guard = app().block_on(client.lock("k").into_future()).unwrap();
    drop((client, guard));
    until("the session is closed", || table.closed() == 1);
    assert!(table.is_free("k"));
}

/// The child inherits copies of the client and the guard, but not the thread that renews leases, so
/// it must not consider the lock held.
#[test]
fn a_forked_child_holds_no_locks_and_cannot_use_the_client() {
    let (_net, table, client) = cluster();
    let guard = app().block_on(client.lock("k").into_future()).unwrap();
    // SAFETY: the child runs only the block below, and calls `_exit` without unwinding or running
    // destructors.
    let child = unsafe { libc::fork() };
    if child == 0 {
        let asked = block_on(client.lock("l").into_future());
        let is_right = !guard.is_held()
            && asked.is_err_and(|error| error.kind() == raftlock::ErrorKind::Forked);
        // SAFETY: `_exit` terminates the child immediately.
        unsafe { libc::_exit(if is_right { 0 } else { 1 }) }
    }
    let mut status = 0;
    // SAFETY: `status` is valid for the call.
    assert_eq!(unsafe { libc::waitpid(child, &mut status, 0) }, child);
    assert_eq!(status, 0, "the child held a lock or could use the client");
    assert!(guard.is_held() && !table.is_free("k"));
}

#[test]
fn public_types_are_send_and_sync() {
    fn check<T: Send + Sync + 'static>() {}
    check::<Client>();
    check::<raftlock::LockGuard>();
    check::<raftlock::LockBuilder>();
    check::<raftlock::Error>();
}
