//! Tests that one client's requests for a lock are granted in the order in which it made them.

use std::cell::RefCell;

use futures_util::FutureExt;
use futures_util::future::join_all;
use raftlock::{Client, LockBuilder};
use raftlock_testing::Cluster;

use crate::support::*;

const ROUNDS: usize = 100;
const REQUESTS: usize = 4;

/// Selects a kind of lease.
type Options = fn(LockBuilder) -> LockBuilder;

/// Makes each request after one more unrelated lock has been released, so that the requests find
/// the client's sessions in different states. Returns the order of the grants.
async fn run_round(client: &Client, round: usize, options: Options) -> Vec<usize> {
    let lock = |name: String| options(client.lock(name).ttl(s(600.0)));
    let unrelated = (1..REQUESTS).map(|number| lock(format!("other:{round}:{number}")).acquire());
    let unrelated = join_all(unrelated).await;

    let granted = RefCell::new(Vec::new());
    let request = async |number| {
        let guard = lock(format!("account:{round}")).await.unwrap();
        granted.borrow_mut().push(number);
        // Not a release, which would leave a spare session for the next round's first request.
        guard.extend(s(601.0)).await.unwrap();
    };

    let mut requests = Vec::new();
    let mut releases = Vec::from_iter(unrelated.into_iter().map(|guard| guard.unwrap().release()));
    for number in 0..REQUESTS {
        let mut request = Box::pin(request(number));
        assert!(request.as_mut().now_or_never().is_none());
        requests.push(request);
        if let Some(release) = releases.pop() {
            release.await.unwrap();
        }
    }
    join_all(requests).await;
    granted.take()
}

async fn assert_granted_in_order(options: Options) {
    let cluster = Cluster::start(1).await;
    let client = cluster.connect().await;
    for round in 0..ROUNDS {
        let granted = run_round(&client, round, options).await;
        assert_eq!(granted, Vec::from_iter(0..REQUESTS), "round {round}");
    }
    cluster.end().await;
}

#[tokio::test]
async fn requests_that_share_a_session_are_granted_in_order() {
    assert_granted_in_order(|lock| lock).await;
}

#[tokio::test]
async fn requests_with_a_maximum_hold_time_are_granted_in_order() {
    assert_granted_in_order(|lock| lock.max_hold(s(600.0))).await;
}

#[tokio::test]
async fn requests_without_automatic_renewal_are_granted_in_order() {
    assert_granted_in_order(|lock| lock.auto_renew(false)).await;
}
