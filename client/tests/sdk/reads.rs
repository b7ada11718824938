//! Tests `get` and `list`, including pagination and retries.

use crate::support::*;
use raftlock::{ErrorKind, Mode};
use raftlock_proto::v1;
use tokio::time::Instant;
use tonic::Status;

#[tokio::test(start_paused = true)]
async fn get_returns_the_holders_and_waiters() {
    let (_net, server, client) = pair().await;
    let response = v1::GetLockResponse {
        resource_id: "k".into(),
        holders: vec![v1::LockHolder {
            owner: "b".into(),
            fencing_token: 5,
            remaining_ms: 1_500,
            mode: v1::Mode::Permits.into(),
            permits: 2,
            capacity: 3,
            metadata: [("job".to_owned(), "7".to_owned())].into(),
            held_ms: 60_000,
            revoked_by: "ops".into(),
            ..Default::default()
        }],
        waiters: vec![v1::LockWaiter {
            owner: "c".into(),
            place: 1,
            waiting_ms: 250,
            mode: v1::Mode::Shared.into(),
        }],
        holder_count: 1,
        queue_length: 1,
    };
    server.responses.lock().unwrap().locks.push_back(Ok(response));
    let info = client.get("k").await.unwrap();
    assert_eq!((info.name.as_str(), info.is_free()), ("k", false));
    let holder = &info.holders[0];
    assert_eq!((holder.owner.as_str(), holder.token.get(), holder.remaining), ("b", 5, s(1.5)));
    assert_eq!(
        (holder.mode, holder.metadata["job"].as_str()),
        (Mode::Permits { permits: 2, capacity: 3 }, "7")
    );
    assert_eq!((holder.held, holder.revocation.as_ref().unwrap().by.as_str()), (s(60.0), "ops"));
    let waiter = &info.waiters[0];
    assert_eq!((waiter.owner.as_str(), waiter.place, waiter.waiting), ("c", 1, s(0.25)));
    assert!(client.get("free").await.unwrap().is_free());
}

#[tokio::test(start_paused = true)]
async fn a_listing_gathers_all_pages() {
    let (_net, server, client) = pair().await;
    for (name, next) in [("a", "t1"), ("b", "t2"), ("c", "")] {
        let lock = v1::LockSummary {
            resource_id: name.into(),
            owner: "x".into(),
            fencing_token: 1,
            ..Default::default()
        };
        let page = v1::ListLocksResponse { locks: vec![lock], next_page_token: next.into() };
        server.responses.lock().unwrap().pages.push_back(Ok(page));
    }
    let names: Vec<String> =
        client.list("").await.unwrap().into_iter().map(|lock| lock.name).collect();
    assert_eq!(names, ["a", "b", "c"]);
    let page = client.list_page("", None, 10).await.unwrap();
    assert!(page.locks.is_empty() && page.next.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_listing_has_the_hold_time_the_wait_time_and_the_revocation() {
    let (_net, server, client) = pair().await;
    let lock =
        v1::LockSummary { held_ms: 1_500, waiting_ms: 250, revoked: true, ..Default::default() };
    let page = v1::ListLocksResponse { locks: vec![lock], ..Default::default() };
    server.responses.lock().unwrap().pages.push_back(Ok(page));

    let lock = &client.list("").await.unwrap()[0];
    assert_eq!((lock.held, lock.waiting, lock.revoked), (s(1.5), s(0.25), true));
}

#[tokio::test(start_paused = true)]
async fn a_read_retries_transient_errors_on_another_server_and_returns_permanent_errors() {
    let net = Net::default();
    let (a, b) = (net.server("a:1"), net.server("b:1"));
    for server in [&a, &b] {
        server.responses.lock().unwrap().locks.push_back(Err(Status::unavailable("no leader")));
    }
    let client = net.client("a:1,b:1");
    let started = Instant::now();
    assert!(client.get("k").await.unwrap().is_free());
    assert!(started.elapsed() < s(2.0));
    assert!(a.has_stream() && b.has_stream(), "both servers were tried");
    for server in [&a, &b] {
        server
            .responses
            .lock()
            .unwrap()
            .locks
            .push_back(Err(Status::invalid_argument("name too odd")));
    }
    let error = client.get("k").await.unwrap_err();
    assert_eq!(
        (error.kind(), error.to_string().as_str()),
        (ErrorKind::InvalidArgument, "name too odd")
    );
}

#[tokio::test(start_paused = true)]
async fn a_slow_read_completes_even_if_five_endpoints_share_the_connect_timeout() {
    let (net, endpoints) = (Net::default(), "a:1,b:1,c:1,d:1,e:1");
    let servers: Vec<Node> = endpoints.split(',').map(|address| net.server(address)).collect();
    servers.iter().for_each(|server| server.responses.lock().unwrap().read_delay = s(1.2));
    assert!(net.client(endpoints).get("k").await.unwrap().is_free());
}
