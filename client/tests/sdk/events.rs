//! Tests lock events, the event hook, and the explanations that the client gives for lost locks.

use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use futures_util::FutureExt;
use raftlock::{Client, EventFilter, EventReceiver, LockEvent, LostReason};
use raftlock_proto::v1::{self, ticket_outcome::Outcome};
use raftlock_testing::wait::eventually;
use raftlock_testing::{Cluster, PATIENCE};

use crate::support::*;

/// Creates a client whose event queue the test reads directly, because a hook's thread would not
/// follow tokio's paused clock.
async fn observed() -> (Node, Script, Client, EventReceiver) {
    let (net, (sender, events)) = (Net::default(), raftlock::event_queue(EventFilter::All));
    let (mut server, client) =
        (net.server("a:1"), net.builder("a:1").event_queue(sender).lazy().unwrap());
    let stream = open_stream(&mut server, &client).await;
    (server, stream, client, events)
}

fn kinds(events: &[LockEvent]) -> Vec<&str> {
    events.iter().map(LockEvent::kind).collect()
}

#[tokio::test(start_paused = true)]
async fn a_release_emits_a_released_or_lost_event_depending_on_the_response() {
    for (outcome, kind) in [
        (Outcome::Finished(v1::Finished::default()), "released"),
        (Outcome::NotHolder(Default::default()), "lost"),
    ] {
        let (_server, mut stream, client, mut events) = observed().await;
        let guard = stream.grant(&client, "k", s(9.0), 5).await;
        assert!(stream.is_quiet_for(s(2.0)).await);
        drop(guard.release());
        stream.release().await;
        assert_eq!(kinds(&taken(&mut events).await), ["acquired"]);
        stream.outcome(1, 1, outcome).await;
        let events = taken(&mut events).await;
        assert_eq!(kinds(&events), [kind]);
        let (LockEvent::Released { held, .. } | LockEvent::Lost { held, .. }) = events[0] else {
            unreachable!()
        };
        assert!((s(2.0)..s(2.1)).contains(&held), "{held:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_emits_one_failover_event_and_then_a_loss_with_the_last_server_error() {
    let (log, _collecting) = Warnings::collect();
    let (server, mut stream, client, mut events) = observed().await;
    let guard = stream.grant(&client, "k", s(9.0), 5).await;
    server.reject(Some(tonic::Status::unauthenticated("unknown auth token")));
    drop(stream);
    assert_eq!(guard.lost().await, LostReason::Expired);
    let why = guard.loss_detail().unwrap();
    assert!(why.contains("a:1: unknown auth token"), "{why}");
    drop(guard);
    let events = taken(&mut events).await;
    assert_eq!(kinds(&events), ["acquired", "failover", "lost"]);
    assert!(matches!(&events[2], LockEvent::Lost { detail, .. } if *detail == why));
    assert_eq!((log.count("failing over"), log.count("cause=\"expired\"")), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn the_loss_detail_explains_that_automatic_renewal_is_off() {
    let (_server, mut stream, client, _events) = observed().await;
    let acquiring = tokio::spawn(client.lock("k").ttl(s(9.0)).auto_renew(false).acquire());
    stream.open(1).await;
    stream.acquire().await;
    stream.granted(1, 1, 5).await;
    let guard = acquiring.await.unwrap().unwrap();
    assert!(stream.is_quiet_for(s(1.0)).await);
    guard.lost().await;
    assert!(guard.loss_detail().unwrap().ends_with("automatic renewal is off"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hook_that_panics_gets_all_events_before_close_returns() {
    let (cluster, (sender, events)) = (Cluster::start(1).await, mpsc::channel());
    let hook = move |event: &LockEvent| {
        sender.send(event.clone()).unwrap();
        // Unlike `panic!`, this prints no backtrace. Printing one can be so slow that `close` stops
        // waiting for the hook.
        std::panic::resume_unwind(Box::new("as the test intends"));
    };
    let client = Client::builder().endpoints(cluster.endpoints()).on_event(hook).lazy().unwrap();
    for _ in 0..2 {
        client.once("job", s(60.0), async |_| Ok::<_, raftlock::Error>(())).await.unwrap();
    }
    drop(client.lock("dropped").await.unwrap());
    client.close().await;
    let events = Vec::from_iter(events.try_iter());
    assert_eq!(kinds(&events), ["acquired", "released", "skipped", "acquired", "released"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_grant_has_one_final_event_even_if_a_lock_delay_is_owed() {
    let cluster = Cluster::start(1).await;
    let cancel_work = |guard: &raftlock::LockGuard| {
        assert!(guard.run(std::future::pending::<()>()).now_or_never().is_none())
    };
    for end in ["drop", "release", "finish", "with_lock", "once", "lead"] {
        for delay in [0.0, 60.0] {
            let (sender, events) = mpsc::channel();
            let hook = move |event: &LockEvent| sender.send(event.kind()).unwrap();
            let client =
                Client::builder().endpoints(cluster.endpoints()).on_event(hook).lazy().unwrap();
            let lock = client.lock(format!("{end}-{delay}")).ttl(s(600.0)).lock_delay(s(delay));
            let work = async |guard: &raftlock::LockGuard| {
                cancel_work(guard);
                Ok::<_, raftlock::Error>(())
            };
            match end {
                "drop" => drop(lock.await.inspect(cancel_work).unwrap()),
                "release" => lock.await.inspect(cancel_work).unwrap().release().await.unwrap(),
                "finish" => lock.await.inspect(cancel_work).unwrap().finish(s(60.0)).await.unwrap(),
                "with_lock" => lock.with_lock(work).await.unwrap().unwrap(),
                "once" => _ = lock.once(s(60.0), work).await.unwrap(),
                _ => lock.lead(work).await.unwrap().unwrap(),
            }
            client.close().await;
            drop(client);
            let kinds = std::iter::from_fn(|| events.recv_timeout(PATIENCE).ok())
                .filter(|kind| *kind != "failover");
            assert_eq!(
                Vec::from_iter(kinds),
                ["acquired", "released"],
                "{end}, with a delay of {delay} s"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hook_can_close_its_client() {
    // `close` normally waits up to a second for the hook to finish. Called from the hook, it must
    // skip that wait, which could only time out. One fast attempt proves that it does, so retry in
    // case the machine is slow.
    eventually("`close` returns promptly", async || {
        (close_from_the_hook().await < s(1.0)).then_some(())
    })
    .await;
}

/// Returns how long `close` took.
async fn close_from_the_hook() -> Duration {
    let (own, (sender, closed)) = (Arc::new(OnceLock::<Client>::new()), mpsc::channel());
    let (runtime, in_hook) = (tokio::runtime::Handle::current(), own.clone());
    let hook = move |_: &LockEvent| {
        let began = tokio::time::Instant::now();
        runtime.block_on(in_hook.get().unwrap().close());
        let _ = sender.send(began.elapsed());
    };
    let stub = raftlock_testing::Stub::with(Client::builder().on_event(hook)).unwrap();
    // `close` would wait for a guard that is still held.
    drop(own.get_or_init(|| stub.client()).lock("k").await);
    closed.recv_timeout(PATIENCE).unwrap()
}
