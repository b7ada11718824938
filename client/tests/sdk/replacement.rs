//! Tests the replacement of a connection that carries sessions, but no longer serves reads.

use std::sync::Arc;

use raftlock::environment::Connection;
use raftlock::{Client, ErrorKind, EventFilter, EventReceiver, LockEvent};
use raftlock_harness::http_proxy::HttpProxy;
use raftlock_proto::reason::{NO_LEADER, NOT_SERVING, TOO_MANY_WATCHES};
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
        let events = taken(&mut self.events).await.into_iter();
        let reason = |event| match event {
            LockEvent::Failover { reason, .. } => Some(reason),
            _ => None,
        };
        events.filter_map(reason).collect()
    }
}

fn unavailable(reason: &str, message: &str) -> Status {
    let details = ErrorDetails::with_error_info(reason, "raftlock", []);
    Status::with_error_details(Code::Unavailable, message, details)
}

fn behind() -> Status {
    unavailable(NOT_SERVING, "server unavailable: too far behind the leader")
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
async fn a_connection_that_served_reads_is_replaced_once_a_second() {
    let setup = Setup::new("a:1");
    let _guard = setup.client.lock("held").await.unwrap();
    setup.make_steady_grants();

    let began = Instant::now();
    for _ in 0..10 {
        setup.proxy.reload();
        settle().await;
        setup.client.get("k").await.unwrap();
    }
    assert!((s(9.9)..s(10.5)).contains(&began.elapsed()), "{:?}", began.elapsed());
    assert_eq!(setup.proxy.connections(), 11);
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
        // The first connection, and new ones after 1, 3, 7, 15, 23, 31, 39, 47 and 55 s.
        assert_eq!(setup.proxy.connections(), 10);
        assert!(guard.is_held());

        setup.proxy.reset_later_streams(false);
        setup.client.get("k").await.unwrap();
    }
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

    sleep(s(2.0)).await;
    setup.proxy.reload();
    settle().await;
    setup.client.get("k").await.unwrap();
    let mut second = server.stream().await;

    setup.proxy.reload();
    settle().await;
    let _watch = setup.client.watch("k");
    assert!(timeout(s(1.5), server.stream()).await.is_err());
    second.resumed(1, &[(acquire.ticket, 5)], &[]).await;
    timeout(s(0.1), server.stream()).await.expect("the connection is replaced now");
}

#[tokio::test(start_paused = true)]
async fn timeouts_and_other_statuses_move_no_session() {
    let mut setup = Setup::new("a:1");
    let _guard = setup.client.lock("held").await.unwrap();
    setup.make_steady_grants();
    sleep(s(2.0)).await;

    let responses = setup.servers[0].responses.clone();
    responses.lock().unwrap().read_delay = s(60.0);
    assert_eq!(setup.client.get("k").await.unwrap_err().kind(), ErrorKind::Unavailable);

    // A server that is behind for only one attempt may have had a brief disk stall.
    let full = unavailable(TOO_MANY_WATCHES, "too many watches");
    let no_leader = unavailable(NO_LEADER, "no leader");
    let errors = [full.clone(), full, behind(), no_leader.clone(), no_leader, behind()];
    responses.lock().unwrap().watch_errors = errors.into();
    let _watch = setup.client.watch("k");
    let (_, (_, states)) = setup.next_watch().await;
    states.send(Err(unavailable(NOT_SERVING, "the JWT has expired"))).await.unwrap();
    setup.next_watch().await;

    sleep(s(10.0)).await;
    assert_eq!(setup.proxy.connections(), 1);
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
        assert_eq!(setup.next_watch().await.0, other);
        assert!(ended.elapsed() < s(1.0), "{:?}", ended.elapsed());

        assert_eq!(
            setup.failovers().await,
            ["server unavailable: too far behind the leader (NOT_SERVING)"]
        );
        assert!(guard.is_none_or(|guard| guard.is_held()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_fails_to_open_twice_on_a_server_that_is_behind_moves_the_sessions() {
    let mut setup = Setup::new("a:1");
    let guard = setup.client.lock("held").await.unwrap();
    sleep(s(2.0)).await;

    setup.servers[0].responses.lock().unwrap().watch_errors = vec![behind(); 2].into();
    let _watch = setup.client.watch("k");
    setup.next_watch().await;
    assert_eq!(setup.proxy.connections(), 2);
    assert!(guard.is_held());
}
