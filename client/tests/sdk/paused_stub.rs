//! Tests the stub on the test's runtime, under paused time.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock::{Client, Error, LostReason};
use raftlock_testing::Stub;
use tokio::runtime::Builder;
use tokio::sync::mpsc;
use tokio::time::{Instant, advance, sleep, timeout};

use crate::support::s;

const HOUR: Duration = Duration::from_hours(1);

/// Runs `test` on 100 new runtimes, because a race with another thread would fail only some runs.
fn in_paused_time(test: impl AsyncFn()) {
    for _ in 0..100 {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(test());
    }
}

fn stub() -> Stub {
    Stub::on_current_runtime(Client::builder()).unwrap()
}

#[test]
fn a_timeout_around_a_free_lock_does_not_elapse() {
    in_paused_time(async || {
        let began = Instant::now();
        let guard = timeout(s(60.0), stub().client().lock("k")).await.unwrap().unwrap();
        timeout(s(60.0), guard.release()).await.unwrap().unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);
    });
}

#[test]
fn a_hang_ends_at_the_maximum_hold_time() {
    in_paused_time(async || {
        let (stub, began) = (stub(), Instant::now());
        let hung = stub.client().lock("k").max_hold(s(30.0)).with_lock(async |_| sleep(HOUR).await);
        std::assert_matches!(hung.await, Err(Error::Lost(LostReason::MaxHold)));
        assert_eq!(began.elapsed(), s(30.0));
    });
}

#[test]
fn a_leader_rejoins_after_a_loss() {
    in_paused_time(async || {
        let stub = stub();
        let (started, mut terms) = mpsc::unbounded_channel();
        let leading = stub.client().lock("k").lead(async |term| {
            started.send(term.token()).unwrap();
            std::future::pending::<()>().await
        });
        let test = async {
            let first = terms.recv().await.unwrap();
            sleep(HOUR).await;
            stub.lose("k");
            assert!(terms.recv().await.unwrap() > first);
        };
        tokio::select! {
            led = leading => panic!("{led:?}"),
            rejoined = timeout(2 * HOUR, test) => rejoined.unwrap(),
        }
    });
}

#[test]
fn the_hook_gets_every_event_before_time_advances() {
    in_paused_time(async || {
        let events = Arc::new(Mutex::new(Vec::new()));
        let recorded = events.clone();
        let builder =
            Client::builder().on_event(move |event| recorded.lock().unwrap().push(event.kind()));
        let stub = Stub::on_current_runtime(builder).unwrap();
        let client = stub.client();

        drop(client.lock("k").await.unwrap());
        let _lost = client.lock("k").await.unwrap();
        stub.lose("k");
        stub.deny("k");
        assert!(client.lock("k").try_acquire().await.unwrap().is_none());

        sleep(Duration::from_millis(1)).await;
        let expected = ["acquired", "released", "acquired", "lost", "failed"];
        assert_eq!(*events.lock().unwrap(), expected);
    });
}

#[tokio::test(start_paused = true)]
async fn an_advance_expires_only_a_lock_without_automatic_renewal() {
    let client = stub().client();
    let renewed = client.lock("renewed").ttl(s(30.0)).await.unwrap();
    let manual = client.lock("manual").ttl(s(30.0)).auto_renew(false).await.unwrap();

    advance(s(20.0)).await;
    assert_eq!((renewed.remaining(), manual.remaining()), (s(30.0), s(10.0)));
    advance(HOUR).await;
    assert!(renewed.is_held() && !manual.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_lock_without_automatic_renewal_is_lost_when_its_extended_lease_ends() {
    let began = Instant::now();
    let guard = stub().client().lock("k").ttl(s(30.0)).auto_renew(false).await.unwrap();
    sleep(s(20.0)).await;
    guard.extend(s(60.0)).await.unwrap();

    assert_eq!(guard.lost().await, LostReason::Expired);
    assert_eq!(began.elapsed(), s(80.0));
}

/// A stub that woke up regularly would take minutes for a day.
#[test]
fn a_held_lock_needs_no_timer() {
    let wakeups = Arc::new(Mutex::new(0));
    let counted = wakeups.clone();
    let mut runtime = Builder::new_current_thread();
    runtime.enable_time().start_paused(true).on_thread_park(move || *counted.lock().unwrap() += 1);

    runtime.build().unwrap().block_on(async {
        let guard = stub().client().lock("k").ttl(s(4.0)).await.unwrap();
        sleep(24 * HOUR).await;
        assert!(guard.is_held());
    });
    assert!(*wakeups.lock().unwrap() < 100, "{wakeups:?}");
}
