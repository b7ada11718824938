//! The dashboard's headline is the worst finding of `raftlock health`.

#![cfg(target_os = "linux")]

use std::fs;
use std::time::Duration;

use raftlock_harness::cluster::eventually;
use serde_json::Value;

use crate::cli::dashboard::{call, start_dashboard};
use crate::support::Processes;
use crate::support::cli::{Server, finish, raftlock};
use crate::support::slow_fsync::SlowFsync;

/// Waits until the headline has `severity` and contains `words`, and `health` prints the same
/// finding. Returns the headline.
async fn agreed_headline(endpoints: &str, severity: &str, words: &str) -> Value {
    let (_dashboard, address, key) =
        start_dashboard(raftlock(["dashboard", "--endpoints", endpoints]));

    eventually(&format!("both say {words:?}"), async || {
        let (_, body) = call(&address, &key, "/api/overview", "{}", &[]);
        let headline = serde_json::from_str::<Value>(&body).expect("JSON")["health"].take();
        let (_, finding) = headline["text"].as_str()?.split_once(": ")?;

        let printed = finish(raftlock(["health", "--endpoints", endpoints])).stderr;
        let agrees = headline["severity"] == severity
            && finding.contains(words)
            && printed.contains(finding);
        agrees.then_some(headline)
    })
    .await
}

#[tokio::test]
async fn endpoints_of_two_clusters_are_critical() {
    let (one, other) = (Server::start(), Server::start());
    let endpoints = format!("{},{}", one.address, other.address);
    agreed_headline(&endpoints, "critical", "can grant the same lock twice").await;
}

#[tokio::test]
async fn a_cluster_that_rejects_new_locks_is_critical() {
    let server = Server::start();
    server.run(["lock", "a", "--ttl=1h"]).exits(0);
    server.run(["limits", "locks_max", "1"]).exits(0);
    agreed_headline(&server.address, "critical", "is rejecting new locks").await;
}

#[tokio::test]
async fn a_voter_with_a_fault_leaves_no_failure_to_tolerate() {
    let disk = SlowFsync::compile();
    let mut cluster = Processes::start(3, &[]).await;
    cluster.terminate(2).await;
    disk.spawn(&mut cluster, 2);
    cluster.ready().await;
    let endpoints = cluster.endpoints();
    let tolerated_after = async |words| {
        agreed_headline(&endpoints, "warning", words).await["failures_tolerated"].take()
    };

    disk.set(Duration::from_secs(3_600));
    assert_eq!(tolerated_after("n3 has a stalled disk").await, 0);
    disk.set(Duration::ZERO);

    fs::remove_file(cluster.servers[2].data.join("raft.db-wal")).expect("deleted");
    assert_eq!(tolerated_after("n3 has lost its data files").await, 0);

    cluster.kill(2);
    assert_eq!(tolerated_after("voter n3 is down").await, 0);

    cluster.kill(1);
    let outage = agreed_headline(&endpoints, "critical", "2 of 3 voters are dead").await;
    assert_eq!(outage["failures_tolerated"], -1);
}
