//! Tests watches behind a proxy that allows few HTTP/2 streams per connection.

use std::time::Duration;

use raftlock::{ErrorKind, EventFilter, Watch};
use raftlock_proto::reason::TOO_MANY_WATCHES;
use raftlock_proto::v1;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::support::table::Table;
use crate::support::*;

/// Accepts `count` watches, and keeps them alive.
async fn serve_watches(server: &mut Node, count: usize) {
    for _ in 0..count {
        let (_, states) = timeout(s(1.0), server.watch()).await.expect("every watch opens");
        tokio::spawn(async move {
            let free = v1::GetLockResponse { resource_id: "k".into(), ..Default::default() };
            let state = v1::WatchResponse { revision: 1, locks: vec![free], complete: true };
            while states.send(Ok(state.clone())).await.is_ok() {
                sleep(s(5.0)).await;
            }
        });
    }
}

#[tokio::test(start_paused = true)]
async fn more_watches_than_one_connection_allows_block_no_read_and_cause_no_failover() {
    let net = Net::default();
    let mut server = net.server_with_streams("a:1", 100);
    server.serve_sessions(&Table::default());
    let (sender, mut events) = raftlock::event_queue(EventFilter::Rare);
    let client = net.builder("a:1").event_queue(sender).lazy().unwrap();
    let guard = client.lock("held").await.unwrap();

    let mut watches: Vec<Watch> = (0..300).map(|_| client.watch("k")).collect();
    serve_watches(&mut server, 300).await;
    for watch in &mut watches {
        assert!(watch.next().await.unwrap().is_free());
    }
    sleep(s(30.0)).await;

    let began = Instant::now();
    futures_util::future::try_join_all((0..200).map(|_| client.get("k"))).await.unwrap();
    assert_eq!(began.elapsed(), Duration::ZERO);
    assert!(guard.is_held());
    assert_eq!(failovers(&mut events).await, [""; 0]);
    assert_eq!(net.dials("a:1"), 1 + 4, "one connection for the sessions, and one per 75 watches");
}

#[tokio::test(start_paused = true)]
async fn a_watch_beyond_the_last_connection_fails_and_names_the_limit() {
    let net = Net::default();
    let mut server = net.server_with_streams("a:1", 8);
    let client = net.client("a:1");
    let mut watches: Vec<Watch> = (0..96).map(|_| client.watch("k")).collect();
    serve_watches(&mut server, 96).await;

    let error = timeout(s(0.1), client.watch("k").next()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::LimitReached);
    let message = error.to_string();
    assert!(message.contains("allows 8 streams") && message.contains("watch_all"), "{message}");
    client.get("k").await.unwrap();

    watches.pop();
    settle().await;
    let mut watch = client.watch("k");
    serve_watches(&mut server, 1).await;
    assert!(watch.next().await.unwrap().is_free());
    assert_eq!(net.dials("a:1"), 16);
}

#[tokio::test(start_paused = true)]
async fn a_watch_leaves_a_full_server_to_which_the_client_has_many_connections() {
    let net = Net::default();
    let (mut full, mut other) = (net.server_with_streams("a:1", 8), net.server("b:1"));
    other.set(State::Down);
    let client = net.client("a:1,b:1");
    // Three connections have no stream left for a watch, and the fourth has.
    let _watches: Vec<Watch> = (0..20).map(|_| client.watch("k")).collect();
    serve_watches(&mut full, 20).await;

    other.set(State::Up);
    let details = ErrorDetails::with_error_info(TOO_MANY_WATCHES, "raftlock", []);
    let error = Status::with_error_details(Code::Unavailable, "too many watches", details);
    full.responses.lock().unwrap().watch_errors = vec![error; 100].into();
    let mut watch = client.watch("k");
    serve_watches(&mut other, 1).await;
    assert!(watch.next().await.unwrap().is_free());
}
