//! Clusters with default timeouts on slow or partially partitioned networks. The simulation covers
//! many more such networks.

use std::sync::Arc;
use std::time::Duration;

use raftlock_harness::cluster::{TestCluster, eventually, lively};
use raftlock_harness::delayed_net::DelayedNet;
use raftlock_proto::v1::GetLockRequest;
use raftlock_server::node::Environment;
use tokio::sync::watch;

use crate::raw::lock;

async fn with_round_trip(round_trip: &watch::Sender<Duration>) -> TestCluster {
    let round_trip = round_trip.subscribe();
    TestCluster::start_on(3, lively, move |_, environment| {
        let net = DelayedNet { net: environment.net.clone(), round_trip: round_trip.clone() };
        Environment { net: Arc::new(net), ..environment }
    })
    .await
}

async fn grants_and_reads(cluster: &TestCluster, at: usize, name: &str) {
    eventually("a grant and a read", async || {
        let mut client = cluster.client(at).await;
        client.lock(lock(name, "a")).await.ok()?;
        let read = client
            .get_lock(GetLockRequest { resource_id: name.into(), ..Default::default() })
            .await;
        (read.ok()?.into_inner().holders.len() == 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_round_trip_may_be_longer_than_the_heartbeat_interval() {
    let cluster = with_round_trip(&watch::Sender::new(Duration::from_millis(100))).await;
    grants_and_reads(&cluster, cluster.follower().await, "k").await;
    cluster.end().await;
}

#[tokio::test]
async fn status_shows_round_trips_and_warns_while_the_timeouts_are_too_short() {
    let round_trip = watch::Sender::new(Duration::ZERO);
    let cluster = with_round_trip(&round_trip).await;
    round_trip.send_replace(Duration::from_millis(300));
    let status = eventually("the pings are slow, and there is a warning", async || {
        let status = cluster.status(0);
        let slow = status.members.iter().filter(|member| member.round_trip_us >= Some(300_000));
        (slow.count() == 2 && !status.timing_warning.is_empty()).then_some(status)
    })
    .await;
    assert!(status.timing_warning.starts_with("--election-max 600ms is too short"), "{status:?}");
    round_trip.send_replace(Duration::ZERO);
    eventually("the warning ends", async || {
        cluster.status(0).timing_warning.is_empty().then_some(())
    })
    .await;
    cluster.end().await;
}

#[tokio::test]
async fn a_leader_that_reaches_only_one_of_four_followers_is_replaced() {
    let mut cluster = TestCluster::start_with(5, |config| {
        lively(config);
        config.voters = 5;
    })
    .await;
    let leader = cluster.leader().await;
    let [dead, cut, also_cut, reached] = [1, 2, 3, 4].map(|after| (leader + after) % 5);
    cluster.kill(dead).await;
    cluster.cut(leader, cut);
    cluster.cut(leader, also_cut);
    grants_and_reads(&cluster, reached, "k").await;
    cluster.end().await;
}
