//! Scripted tests of whole clusters in simulated time. `tests/sim/README.md` explains how to
//! write one.

mod bad_links;
mod batching;
mod busy_clients;
mod compaction;
mod copies;
mod corruption;
mod failover;
mod latency;
mod members;
mod partitions;
mod periodic_jobs;
mod placement;
mod slow_disks;
mod stalls;
mod transfers;
mod upgrades;
mod watches;

use std::fmt::Debug;

use futures_util::future::join_all;
use raftlock_harness::raw::lock;
use raftlock_proto::v1::LockRequest;
use raftlock_sim::world::scenario::{Cluster, Server};
use tonic::Status;

/// Acquires `count` locks for an hour. Each has 4 KB of metadata, which repeats its name.
async fn fill(cluster: &Cluster, server: Server, prefix: &str, count: usize) {
    let client = cluster.raw_client(server);
    let acquire = async |number: &usize| {
        let name = format!("{prefix}-{number:04}");
        let metadata =
            [("note".to_owned(), format!("<{name}>").repeat(4_000 / (name.len() + 2)))].into();
        let request = LockRequest { ttl_seconds: 3_600, metadata, ..lock(&name, "filler") };
        assert!(client.clone().lock(request).await.expect("granted").into_inner().success);
    };
    for numbers in Vec::from_iter(0..count).chunks(100) {
        join_all(numbers.iter().map(acquire)).await;
    }
}

/// Acquires locks until the first 400 are in the leader's snapshot and no longer in its log. The
/// snapshot is then larger than SQLite's page cache. Needs a small `snapshot_log_bytes`.
async fn fill_until_purged(cluster: &Cluster, leader: Server) {
    fill(cluster, leader, "large", 400).await;
    let filled = cluster.status(leader).applied_index;
    for round in (0..).take_while(|_| cluster.status(leader).purged_index < filled) {
        fill(cluster, leader, &format!("later-{round}"), 100).await;
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
}

/// Asserts that a request was rejected with a message that contains `text`, and returns the status.
#[track_caller]
fn assert_rejected(response: Result<impl Debug, Status>, text: &str) -> Status {
    let status = response.expect_err("the request is rejected");
    assert!(status.message().contains(text), "expected {text:?} in {status}");
    status
}
