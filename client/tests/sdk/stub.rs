//! Tests the stub client that applications use in their unit tests.

use std::sync::mpsc;

use raftlock::{Client, Error, ErrorKind, LockEvent, LockGuard, Locker, LostReason};
use raftlock_testing::Stub;
use raftlock_testing::wait::soon;

use crate::support::s;

#[tokio::test]
async fn the_stub_grants_denies_and_loses_locks_and_calls_the_event_hook() {
    let (sender, events) = mpsc::channel();
    let hook = move |event: &LockEvent| sender.send(event.kind()).unwrap();
    let stub = Stub::with(Client::builder().on_event(hook)).unwrap();
    let first = stub.acquire("k", None).await.unwrap();
    assert!(stub.is_held("k") && stub.holds("k", first.token()).await.unwrap());
    stub.lose("k");
    assert!(!first.is_held() && !stub.is_held("k"));

    stub.deny("k");
    assert_eq!(stub.acquire("k", None).await.unwrap_err().kind(), ErrorKind::WaitTimeout);
    stub.grant("k");
    assert!(stub.acquire("k", None).await.unwrap().token() > first.token());
    assert!(!stub.is_held("k"));
    stub.client().close().await;
    assert_eq!(
        Vec::from_iter(events.try_iter()),
        ["acquired", "lost", "failed", "acquired", "released"]
    );
}

#[tokio::test]
async fn the_stub_supports_jobs_elections_maximum_hold_times_and_ttls() {
    let stub = Stub::new();
    let client = stub.client();
    let work = async |_: &LockGuard| Ok::<_, Error>(());
    assert!(client.once("job", s(60.0), work).await.unwrap());
    assert!(client.every("job", s(60.0), work).await.unwrap());
    let tokens = std::cell::RefCell::new(Vec::new());
    let term = async |guard: &LockGuard| {
        tokens.borrow_mut().push(guard.token());
        if tokens.borrow().len() == 1 {
            stub.lose("leader");
        }
    };
    client.lock("leader").lead(term).await.unwrap();
    std::assert_matches!(tokens.borrow()[..], [first, second] if first < second);

    let renewed = client.lock("renewed").ttl(s(4.0)).await.unwrap();
    let limited = client.lock("limited").max_hold(s(0.5)).await.unwrap();
    let manual = client.lock("manual").ttl(s(4.0)).auto_renew(false).await.unwrap();
    assert_eq!(soon("the limit", limited.lost()).await, LostReason::MaxHold);
    assert_eq!(soon("the TTL", manual.lost()).await, LostReason::Expired);
    assert!(renewed.is_held());
    assert_eq!(client.list("").await.unwrap_err().kind(), ErrorKind::Refused);
}

#[tokio::test]
async fn closing_the_stub_keeps_a_lock_under_running_work() {
    let stub = Stub::new();
    let (client, idle) = (stub.client(), stub.acquire("idle", None).await.unwrap());
    let guard = stub.acquire("k", None).await.unwrap();
    let mut work = guard.begin_work().unwrap();
    // The work does not end, so this returns at its time limit.
    soon("the close", client.close()).await;
    assert!(stub.is_held("k") && stub.is_held("idle") && !idle.is_held());
    idle.release().await.unwrap();
    assert!(!stub.is_held("idle"));
    assert_eq!(client.lock("later").await.unwrap_err().kind(), ErrorKind::Closed);
    work.complete().unwrap();
    guard.finish(s(60.0)).await.unwrap();
    assert!(!stub.is_held("k"));
}

#[tokio::test]
async fn fencing_tokens_increase_across_stubs() {
    let first = Stub::new().client().lock("k").await.unwrap().token();
    assert!(Stub::new().client().lock("k").await.unwrap().token() > first);
}
