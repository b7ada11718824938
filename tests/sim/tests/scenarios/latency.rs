//! Features take no longer than their commits justify. A client's round trip takes 10 ms here.

use std::time::Duration;

use futures_util::future::join_all;
use raftlock_harness::raw::lock;
use raftlock_proto::v1::watch_request::What;
use raftlock_proto::v1::{LockRequest, WatchRequest};
use raftlock_sim::world::scenario::{Cluster, Server, assert_elapsed, now, scenario};
use tokio::time::sleep;

fn batches(cluster: &Cluster, leader: Server) -> u64 {
    cluster.status(leader).counters.expect("the leader has counters").batches
}

#[test]
fn extend_takes_one_commit_and_does_not_linger() {
    scenario(async |cluster| {
        let [leader] = cluster.bootstrap().await;
        let client = cluster.client_of("ann", &[leader]);
        let guard = client.lock("k").ttl(Duration::from_secs(60)).await.expect("granted");

        // The TTL changes only the first time.
        for _ in 0..2 {
            let (began, before) = (now(), batches(cluster, leader));
            guard.extend(Duration::from_secs(90)).await.expect("extended");
            assert_elapsed(began, ..=10);
            assert_eq!(batches(cluster, leader), before + 1);
        }
    });
}

#[test]
fn background_renewals_share_commits_after_an_extend() {
    scenario(async |cluster| {
        let [leader] = cluster.bootstrap().await;
        let mut holders = Vec::new();
        for number in 0..40 {
            let client = cluster.client_of("ann", &[leader]);
            let name = format!("k{number}");
            let guard = client.lock(name).ttl(Duration::from_secs(1)).await.expect("granted");
            guard.extend(Duration::from_millis(1_200)).await.expect("extended");
            holders.push((client, guard));
        }

        // There are 100 renewals per second, and each batch collects them for 40 ms.
        let before = batches(cluster, leader);
        sleep(Duration::from_secs(1)).await;
        let committed = batches(cluster, leader) - before;
        assert!(committed <= 26, "{committed} commits");
    });
}

#[test]
fn a_short_wait_times_out_on_time() {
    scenario(async |cluster| {
        let [leader] = cluster.bootstrap().await;
        let mut raw = cluster.raw_client(leader);
        let client = cluster.client_of("carol", &[leader]);
        let _held = client.lock("other").await.expect("granted");
        assert!(raw.lock(lock("k", "ann")).await.expect("granted").into_inner().success);

        for wait_ms in [1_u32, 20, 100, 250] {
            let expected = u128::from(wait_ms)..=u128::from(wait_ms) + 15;
            let began = now();
            let request = LockRequest { wait_ms: wait_ms.into(), ..lock("k", "bob") };
            assert!(!raw.lock(request).await.expect("a response").into_inner().success);
            assert_elapsed(began, expected.clone());

            let began = now();
            let wait = Duration::from_millis(wait_ms.into());
            client.lock("k").wait(wait).await.expect_err("the wait times out");
            assert_elapsed(began, expected);
        }
    });
}

#[test]
fn waiters_with_distinct_timeouts_cause_at_most_100_extra_commits_per_second() {
    scenario(async |cluster| {
        let [leader] = cluster.bootstrap().await;
        let raw = cluster.raw_client(leader);
        assert!(raw.clone().lock(lock("k", "ann")).await.expect("granted").into_inner().success);

        let wait = async |number: i64| {
            let (began, wait_ms) = (now(), 1_000 + 2 * number);
            let request = LockRequest { wait_ms, ..lock("k", &format!("waiter-{number}")) };
            assert!(!raw.clone().lock(request).await.expect("a response").into_inner().success);
            assert_elapsed(began, wait_ms as u128..);
        };
        let count = async {
            sleep(Duration::from_millis(500)).await;
            let idle = batches(cluster, leader);
            sleep(Duration::from_millis(400)).await;
            assert_eq!(batches(cluster, leader) - idle, 2, "only ticks until a wait ends");

            sleep(Duration::from_millis(100)).await;
            let before = batches(cluster, leader);
            sleep(Duration::from_secs(1)).await;
            batches(cluster, leader) - before
        };
        let (_, committed) = tokio::join!(join_all((0..500).map(wait)), count);
        assert!(committed <= 105, "{committed} commits, where an idle leader has 5");
    });
}

#[test]
fn new_prefix_watches_do_not_delay_a_watch_of_one_lock() {
    scenario(async |cluster| {
        let [leader] = cluster.bootstrap().await;
        let raw = cluster.raw_client(leader);
        let acquire = async |name: String| {
            assert!(raw.clone().lock(lock(&name, "ann")).await.expect("granted").get_ref().success);
        };
        join_all((0..256).map(|number| acquire(format!("many/{number}")))).await;
        let watch = async |what: What| {
            let request = WatchRequest { what: Some(what) };
            cluster.raw_client(leader).watch(request).await.expect("a watch").into_inner()
        };
        let mut one = watch(What::ResourceId("k".to_owned())).await;
        one.message().await.expect("the first state");

        let _listing = join_all((0..50).map(|_| watch(What::Prefix("many/".to_owned())))).await;
        let began = now();
        acquire("k".to_owned()).await;
        let written = now() - began;
        one.message().await.expect("the change");
        assert_elapsed(began, ..=2 * written.as_millis());
    });
}

#[test]
fn a_new_leader_finds_the_end_of_a_lagging_followers_log_at_once() {
    const ROUND_TRIP_MS: u64 = 100;
    scenario(async |cluster| {
        let [leader, current, lagging] = cluster.bootstrap().await;
        let mut raw = cluster.raw_client(leader);
        for number in 0..600 {
            raw.lock(lock(&format!("k{number}"), "ann")).await.expect("granted");
        }

        cluster.set_round_trip(Duration::from_millis(ROUND_TRIP_MS)).await;
        cluster.cut(leader, lagging);
        raw.lock(lock("last", "ann")).await.expect("granted");
        cluster.kill(leader).await;

        let is_elected = || cluster.status(current).node.is_some_and(|node| node.is_leader());
        cluster.until("the server with the longer log is elected", is_elected).await;
        let elected = now();
        cluster.until("it commits", || cluster.status(current).ready).await;
        assert_elapsed(elected, ..=u128::from(3 * ROUND_TRIP_MS + ROUND_TRIP_MS / 2));
    });
}
