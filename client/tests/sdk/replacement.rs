//! Tests the replacement of connections: behind a proxy that retires them, and on a server that
//! cannot serve a read or a watch. No read or watch moves a session.

use std::sync::{Arc, Mutex};

use raftlock::environment::{ConnectTarget, Connection};
use raftlock::{Client, ErrorKind, EventFilter, EventReceiver, LockGuard};
use raftlock_harness::http_proxy::HttpProxy;
use raftlock_proto::reason::{LIMIT_REACHED, NO_LEADER, NOT_SERVING, TOO_MANY_WATCHES};
use raftlock_proto::v1::session_event::Event;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::support::table::Table;
use crate::support::*;

/// A client that reaches its servers through a proxy. The servers share one lock table.
struct Setup {
    servers: Vec<Node>,
    proxy: HttpProxy,
    client: Client,
    events: EventReceiver,
}

impl Setup {
    fn new(endpoints: &str) -> Setup {
        let mut setup = Setup::scripted(endpoints);
        let table = Table::default();
        setup.servers.iter_mut().for_each(|server| server.serve_sessions(&table));
        setup
    }

    /// The test responds to the session streams itself.
    fn scripted(endpoints: &str) -> Setup {
        let net = Net::default();
        let servers = endpoints.split(',').map(|address| net.server(address)).collect();
        let proxy = HttpProxy::default();

        let (mut environment, _) = net.environment();
        let dial = environment.dial.clone();
        let in_front = proxy.clone();
        environment.dial = Arc::new(move |target| {
            let dialing = dial(target);
            let proxy = in_front.clone();
            Box::pin(async move { Ok(Box::new(proxy.wrap(dialing.await?)) as Connection) })
        });

        let (sender, events) = raftlock::event_queue(EventFilter::All);
        let client =
            net.builder(endpoints).environment(environment).event_queue(sender).lazy().unwrap();
        Setup { servers, proxy, client, events }
    }

    /// Keeps the session stream busy, so that the client never needs a health check.
    fn make_steady_grants(&self) {
        let client = self.client.clone();
        tokio::spawn(async move {
            loop {
                client.lock("busy").await.unwrap().release().await.unwrap();
                sleep(s(0.2)).await;
            }
        });
    }

    /// Waits for the next watch on any server, and returns the index of that server too.
    async fn next_watch(&mut self) -> (usize, ServedWatch) {
        let watches = self.servers.iter_mut().map(|server| Box::pin(server.watch()));
        let (watch, at, _) = futures_util::future::select_all(watches).await;
        (at, watch)
    }

    /// The reasons of the failovers since the last call.
    async fn failovers(&mut self) -> Vec<String> {
        failovers(&mut self.events).await
    }
}

fn unavailable(reason: &str, message: &str) -> Status {
    let details = ErrorDetails::with_error_info(reason, "raftlock", []);
    Status::with_error_details(Code::Unavailable, message, details)
}

fn behind() -> Status {
    let metadata = [(raftlock_proto::BEHIND_KEY.to_owned(), "true".to_owned())];
    let details = ErrorDetails::with_error_info(NOT_SERVING, "raftlock", metadata);
    let message = "server unavailable: too far behind the leader";
    Status::with_error_details(Code::Unavailable, message, details)
}

#[tokio::test(start_paused = true)]
async fn a_busy_client_reads_revokes_and_watches_after_goaway() {
    for endpoints in ["a:1", "a:1,b:1"] {
        let mut setup = Setup::new(endpoints);
        let guard = setup.client.lock("held").await.unwrap();
        setup.make_steady_grants();
        let reload = async |proxy: &HttpProxy| {
            sleep(s(10.0)).await;
            proxy.reload();
            settle().await;
            Instant::now()
        };

        let reloaded = reload(&setup.proxy).await;
        setup.client.get("k").await.unwrap();
        assert!(reloaded.elapsed() < s(0.1), "{:?}", reloaded.elapsed());

        reload(&setup.proxy).await;
        setup.client.revoke("other", 7.into(), "a test").await.unwrap();

        let reloaded = reload(&setup.proxy).await;
        let _watch = setup.client.watch("k");
        setup.next_watch().await;
        assert!(reloaded.elapsed() < s(0.1), "{:?}", reloaded.elapsed());

        assert!(guard.is_held());
        assert_eq!(setup.failovers().await, [""; 0]);
    }
}

/// A waiter sends a health check every second, which fails after GOAWAY.
#[tokio::test(start_paused = true)]
async fn goaway_is_not_reported_as_a_failed_health_check() {
    let mut setup = Setup::new("a:1");
    let guard = setup.client.lock("k").await.unwrap();
    let waiter = tokio::spawn(setup.client.lock("k").into_future());
    sleep(s(2.0)).await;

    setup.proxy.reload();
    sleep(s(2.0)).await;
    assert_eq!(setup.proxy.connections(), 2);
    assert_eq!(setup.failovers().await, [""; 0]);

    guard.release().await.unwrap();
    assert!(waiter.await.unwrap().unwrap().is_held());
}

/// nginx sends GOAWAY after every 1,000 requests.
#[tokio::test(start_paused = true)]
async fn frequent_goaways_delay_no_read_and_restart_a_watch_at_most_once_a_second() {
    let mut setup = Setup::new("a:1");
    let _watch = setup.client.watch("k");
    let mut streams = vec![setup.next_watch().await];

    for _ in 0..50 {
        setup.proxy.reload();
        settle().await;
        let began = Instant::now();
        setup.client.get("k").await.unwrap();
        assert!(began.elapsed() < s(0.01), "{:?}", began.elapsed());
        streams.extend(timeout(s(0.2), setup.next_watch()).await);
    }
    assert!((5..=11).contains(&streams.len()), "{} streams", streams.len());
    assert_eq!(setup.failovers().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_proxy_that_fails_every_read_costs_few_connections_and_no_lock() {
    for is_busy in [true, false] {
        let setup = Setup::new("a:1");
        setup.proxy.reset_later_streams(true);
        let guard = setup.client.lock("held").ttl(s(3.0)).await.unwrap();
        if is_busy {
            setup.make_steady_grants();
        }

        for _ in 0..12 {
            assert_eq!(setup.client.get("k").await.unwrap_err().kind(), ErrorKind::Unavailable);
        }
        // The backoff grows to 2 s.
        assert!(setup.proxy.connections() < 50, "{}", setup.proxy.connections());
        assert!(guard.is_held());

        setup.proxy.reset_later_streams(false);
        setup.client.get("k").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_proxy_that_fails_every_health_check_rarely_moves_the_sessions() {
    let setup = Setup::new("a:1");
    setup.proxy.reset_later_streams(true);
    let guard = setup.client.lock("k").ttl(s(3.0)).await.unwrap();
    let _waiter = tokio::spawn(setup.client.lock("k").into_future());

    sleep(s(60.0)).await;
    assert!((5..=9).contains(&setup.proxy.connections()), "{}", setup.proxy.connections());
    assert!(guard.is_held());
}

/// With slow disks, each replacement would otherwise interrupt the resume that renews the lease.
#[tokio::test(start_paused = true)]
async fn a_replacement_waits_for_the_sessions_to_resume() {
    let mut setup = Setup::scripted("a:1");
    let server = &mut setup.servers[0];
    let locking = tokio::spawn(setup.client.lock("held").ttl(s(60.0)).into_future());
    let mut first = server.stream().await;
    first.open(1).await;
    let acquire = first.acquire().await;
    first.granted(1, acquire.ticket, 5).await;
    let _guard = locking.await.unwrap().unwrap();

    // The resume's health checks fail after GOAWAY.
    sleep(s(2.0)).await;
    setup.proxy.reload();
    first.send(Event::Moved(Default::default())).await;
    assert!(timeout(s(1.5), server.stream()).await.is_err());

    first.resumed(1, &[(acquire.ticket, 5)], &[]).await;
    let _waiter = tokio::spawn(setup.client.lock("held").ttl(s(60.0)).into_future());
    timeout(s(0.6), server.stream()).await.expect("the connection is replaced now");
}

#[tokio::test(start_paused = true)]
async fn timeouts_and_other_statuses_move_no_session() {
    let mut setup = Setup::scripted("a:1");
    let mut stream = open_stream(&mut setup.servers[0], &setup.client).await;
    let guard = stream.grant(&setup.client, "held", s(9.0), 5).await;
    // Only renewals arrive on the session stream, and it stays open.
    let undisturbed = tokio::spawn(async move { stream.op().await });

    let responses = setup.servers[0].responses.clone();
    responses.lock().unwrap().read_delay = s(60.0);
    assert_eq!(setup.client.get("k").await.unwrap_err().kind(), ErrorKind::Unavailable);

    let full = unavailable(TOO_MANY_WATCHES, "too many watches");
    let no_leader = unavailable(NO_LEADER, "no leader");
    let errors = [full.clone(), full, behind(), no_leader.clone(), no_leader, behind()];
    responses.lock().unwrap().watch_errors = errors.into();
    let _watch = setup.client.watch("k");
    let (_, (_, states)) = setup.next_watch().await;
    states.send(Err(unavailable(NOT_SERVING, "the JWT has expired"))).await.unwrap();
    setup.next_watch().await;

    sleep(s(10.0)).await;
    assert!(guard.is_held() && !undisturbed.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_watch_leaves_a_server_that_is_behind_even_if_the_others_are_slow_to_connect() {
    for has_session in [true, false] {
        let mut setup = Setup::new("a:1,b:1");
        let _watch = setup.client.watch("k");
        let (stuck, (_, states)) = setup.next_watch().await;
        let other = 1 - stuck;
        setup.servers[other].responses.lock().unwrap().stream_delay = s(0.8);
        setup.client.get("k").await.unwrap();
        let guard = if has_session { Some(setup.client.lock("held").await.unwrap()) } else { None };
        sleep(s(5.0)).await;

        setup.servers[stuck].responses.lock().unwrap().watch_errors = vec![behind(); 100].into();
        states.send(Err(behind())).await.unwrap();
        let ended = Instant::now();
        let (server, _resumed) = setup.next_watch().await;
        assert_eq!(server, other);
        assert!(ended.elapsed() < s(1.0), "{:?}", ended.elapsed());

        assert_eq!(
            setup.failovers().await,
            ["server unavailable: too far behind the leader (NOT_SERVING)"]
        );
        assert!(guard.is_none_or(|guard| guard.is_held()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_watch_moves_other_watches_only_if_it_finds_the_server_behind_twice() {
    for (failures, connections) in [(1, 1), (2, 2)] {
        let mut setup = Setup::new("a:1");
        let _first = setup.client.watch("first");
        let _stream = setup.next_watch().await;
        sleep(s(2.0)).await;

        setup.servers[0].responses.lock().unwrap().watch_errors = vec![behind(); failures].into();
        let _second = setup.client.watch("second");
        sleep(s(1.0)).await;
        assert_eq!(setup.proxy.connections(), connections);
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_a_full_server_rejects_opens_on_another_and_moves_no_other_watch() {
    let mut setup = Setup::new("a:1,b:1");
    let _first = setup.client.watch("first");
    let (full, (_, states)) = setup.next_watch().await;

    let errors = vec![unavailable(TOO_MANY_WATCHES, "too many watches"); 100];
    setup.servers[full].responses.lock().unwrap().watch_errors = errors.into();
    let _second = setup.client.watch("second");
    let (server, _stream) = timeout(s(0.1), setup.next_watch()).await.unwrap();
    assert_eq!(server, 1 - full);

    sleep(s(5.0)).await;
    assert!(!states.is_closed());
    assert_eq!(setup.failovers().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_every_server_rejects_opens_few_connections() {
    for (reason, connections) in [(TOO_MANY_WATCHES, 3), (LIMIT_REACHED, 1)] {
        let mut setup = Setup::new("a:1");
        let errors = vec![unavailable(reason, "too many watches"); 30];
        setup.servers[0].responses.lock().unwrap().watch_errors = errors.into();
        let _watch = setup.client.watch("k");

        setup.next_watch().await;
        assert_eq!(setup.proxy.connections(), connections);
        assert_eq!(setup.failovers().await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn behind_one_load_balancer_a_client_with_many_locks_leaves_a_stale_server() {
    let net = Net::default();
    let (mut stale, mut healthy) = (net.server("a:1"), net.server("b:1"));
    let table = Table::default();
    stale.serve_sessions(&table);
    healthy.serve_sessions(&table);

    let backend = Arc::new(Mutex::new("a:1"));
    let (mut environment, _) = net.environment();
    let (dial, chosen) = (environment.dial.clone(), backend.clone());
    environment.dial = Arc::new(move |_| dial(ConnectTarget::named(&chosen.lock().unwrap())));
    let client = net.builder("balancer:1").environment(environment).lazy().unwrap();

    let mut guards = Vec::new();
    for number in 0..20 {
        guards.push(client.lock(format!("held/{number}")).await.unwrap());
    }
    let _watch = client.watch("k");
    let (_, states) = stale.watch().await;
    sleep(s(2.0)).await;

    *backend.lock().unwrap() = "b:1";
    stale.responses.lock().unwrap().watch_errors = vec![behind(); 100].into();
    states.send(Err(behind())).await.unwrap();
    timeout(s(0.2), healthy.watch()).await.expect("the watch moves");
    assert!(guards.iter().all(LockGuard::is_held));
}
