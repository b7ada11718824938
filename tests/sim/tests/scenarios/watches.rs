//! A follower that the leader cannot dial ends its watches, because they would be stale. Ordinary conditions end no watch.

use std::time::Duration;

use raftlock_harness::raw::lock;
use raftlock_proto::v1::WatchRequest;
use raftlock_proto::v1::watch_request::What;
use raftlock_sim::world::scenario::{Cluster, Load, Server, assert_elapsed, now, scenario};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::stalls::connected;
use crate::transfers::transfer_to;

const SECOND: Duration = Duration::from_secs(1);

/// How often an idle watch sends an empty message.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// One step of the simulation.
const STEP: Duration = Duration::from_millis(5);

/// Opens a watch without the SDK, which would hide a restart. The task returns the status that ends the watch.
fn watch(cluster: &Cluster, server: Server) -> JoinHandle<Status> {
    let mut client = cluster.raw_client(server);
    spawn_local(async move {
        let request = WatchRequest { what: Some(What::Prefix("idle/".to_owned())) };
        let mut messages = client.watch(request).await.expect("the watch opens").into_inner();
        loop {
            if let Err(status) = messages.message().await {
                return status;
            }
        }
    })
}

/// Drops the leader's connections to `follower`, as a firewall does. The follower's own connections keep working.
fn block_inbound(cluster: &Cluster, follower: Server) {
    cluster.block_connections(follower);
    let inbound = cluster.connections(follower).into_iter().filter(|link| link.ends[1] == follower);
    inbound.for_each(|link| link.silence());
}

/// Asserts that the watches on `servers` survive `event`. Their keepalives are due in each step of the event's first 200 ms.
async fn assert_watches_survive(cluster: &Cluster, servers: &[Server], event: impl AsyncFnOnce()) {
    let began = now();
    let mut watches = Vec::new();
    for _ in 0..40 {
        watches.extend(servers.iter().map(|server| watch(cluster, server)));
        sleep(STEP).await;
    }
    sleep(began + 2 * KEEPALIVE - now()).await;

    event().await;
    sleep(3 * KEEPALIVE).await;

    if let Some(ended) = watches.into_iter().find(JoinHandle::is_finished) {
        panic!("a watch ended: {:?}", ended.await);
    }
}

#[test]
fn a_follower_that_the_leader_cannot_dial_ends_its_watches() {
    scenario(async |cluster| {
        let [leader, follower, other] = connected(cluster).await;
        let mut client = cluster.raw_client(follower);
        client.lock(lock("before", "a")).await.expect("granted");
        let stale = watch(cluster, follower);
        let others = [watch(cluster, leader), watch(cluster, other)];
        // The worst case: the first keepalive comes just too early.
        sleep(SECOND / 5).await;

        block_inbound(cluster, follower);
        let blocked = now();
        let status = timeout(30 * SECOND, stale).await.expect("the watch ends").expect("no panic");
        assert_eq!(status.code(), Code::Unavailable);
        assert_elapsed(blocked, 5_000..10_100);

        assert!(!others.iter().any(JoinHandle::is_finished));
        assert!(cluster.status(follower).ready);
        assert!(client.lock(lock("after", "a")).await.expect("still forwarded").into_inner().success);
    });
}

/// A client that stays on the follower must not list its prefix again and again.
#[test]
fn a_new_watch_on_such_a_follower_lasts_until_its_first_keepalive() {
    scenario(async |cluster| {
        let [_, follower, _] = connected(cluster).await;
        let mut client = cluster.raw_client(follower);
        let request = WatchRequest { what: Some(What::Prefix(String::new())) };
        drop(client.watch(request.clone()).await.expect("the watch opens"));
        block_inbound(cluster, follower);
        sleep(2 * KEEPALIVE).await;

        let opened = now();
        let mut messages = client.watch(request).await.expect("the watch opens").into_inner();
        assert!(messages.message().await.expect("the listing").expect("a message").complete);
        assert_eq!(messages.message().await.expect_err("the watch ends").code(), Code::Unavailable);
        assert_elapsed(opened, 5_000..5_100);
    });
}

#[test]
fn an_sdk_watch_resumes_on_another_server() {
    scenario(async |cluster| {
        let [leader, follower, other] = connected(cluster).await;
        // The SDK would prefer the leader.
        let watcher = cluster.client_of("watcher", &[follower, other]);
        let mut watch = watcher.watch("k");
        cluster.block_connections(other);
        assert!(watch.next().await.expect("the first state").is_free());
        cluster.allow_connections(other);

        block_inbound(cluster, follower);
        let blocked = now();
        let holder = cluster.client_of("holder", &[leader]);
        let guard = holder.lock("k").await.expect("granted");
        let state = timeout(30 * SECOND, watch.next()).await.expect("the watch resumes").expect("a state");
        assert_eq!(state.holder().map(|holder| holder.token), Some(guard.token()));
        assert_elapsed(blocked, 4_000..15_000);
    });
}

/// The first leader has never heard from a leader, and its successor last heard from one before its own term.
#[test]
fn transfers_end_no_watch() {
    scenario(async |cluster| {
        let servers @ [leader, follower, _] = connected(cluster).await;
        for target in [follower, leader] {
            let transfer =
                async || drop(cluster.change(leader, transfer_to(target)).await.expect("transferred"));
            assert_watches_survive(cluster, &servers, transfer).await;
        }
    });
}

#[test]
fn an_election_ends_no_watch() {
    scenario(async |cluster| {
        let [leader, followers @ ..] = connected(cluster).await;
        assert_watches_survive(cluster, &followers, async || cluster.kill(leader).await).await;
    });
}

#[test]
fn fsyncs_of_1_s_end_no_watch() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| {
            settings.fsync_time = SECOND;
            settings.config.snapshot_log_bytes = 1_000;
        });
        let servers = connected(cluster).await;
        let client = cluster.client("a");
        let load = async || {
            for _ in 0..5 {
                client.lock("k").await.expect("granted").release().await.expect("released");
            }
        };
        assert_watches_survive(cluster, &servers, load).await;
    });
}

#[test]
fn a_round_trip_of_200_ms_ends_no_watch() {
    scenario(async |cluster| {
        let servers = connected(cluster).await;
        cluster.set_round_trip(SECOND / 5).await;
        let load = async || {
            let load = Load::start(cluster);
            sleep(KEEPALIVE).await;
            load.finish().await;
        };
        assert_watches_survive(cluster, &servers, load).await;
    });
}

/// Heartbeats have their own connection, so they arrive while a follower waits for its disk or for a snapshot.
#[test]
fn a_follower_that_needs_a_snapshot_keeps_its_watches() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.snapshot_log_bytes = 1);
        let [leader, _, follower] = connected(cluster).await;
        let fall_behind = async || {
            cluster.drop_large_packets_to(follower);
            crate::fill_until_purged(cluster, leader).await;
            assert!(cluster.status(follower).applied_index < cluster.status(leader).purged_index);
        };
        assert_watches_survive(cluster, &[follower], fall_behind).await;
    });
}
