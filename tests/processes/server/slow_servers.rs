//! `raftlock health` names a server whose round trips are much longer than those of the
//! other servers.

use std::sync::Arc;
use std::time::Duration;

use raftlock_harness::cluster::{TestCluster, eventually};
use raftlock_harness::delayed_net::DelayedNet;
use raftlock_server::config::Config;
use raftlock_server::node::Environment;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::support::cli::{finish, raftlock};

#[tokio::test(flavor = "multi_thread")]
async fn health_names_a_slow_leader_but_no_server_of_a_uniformly_slow_cluster() {
    name_a_slow_leader().await;
}

/// Returns how long `health` took to name the leader.
pub async fn name_a_slow_leader() -> Duration {
    const DELAY: Duration = Duration::from_millis(100);
    let delays = [(); 3].map(|()| watch::Sender::new(Duration::ZERO));
    let round_trips = delays.each_ref().map(watch::Sender::subscribe);
    let no_elections = |config: &mut Config| {
        (config.election_min, config.election_max) =
            (Duration::from_secs(20), Duration::from_secs(30));
    };
    let cluster = TestCluster::start_on(3, no_elections, move |at, environment| {
        let net = DelayedNet { net: environment.net.clone(), round_trip: round_trips[at].clone() };
        Environment { net: Arc::new(net), ..environment }
    })
    .await;
    let warnings =
        || finish(raftlock(["health", "--endpoints", &cluster.endpoints()])).exits(0).stderr;
    let until_round_trips_reach = async |least: Duration| {
        let members = || (0..3).flat_map(|at| cluster.status(at).members);
        let count = || {
            members()
                .filter(|member| member.round_trip_us >= Some(least.as_micros() as u64))
                .count()
        };
        eventually("all round trips are measured", async || (count() == 6).then_some(())).await;
    };
    until_round_trips_reach(Duration::ZERO).await;

    let (leader, began) = (cluster.leader().await, Instant::now());
    delays[leader].send_replace(DELAY);
    let expected = format!("warning: leader {} is slow", cluster.status(leader).leader_name);
    let warning = eventually("health names the leader", async || {
        Some(warnings()).filter(|text| text.contains(&expected))
    })
    .await;
    let took = began.elapsed();
    assert!(warning.contains("raftlock transfer-leader"), "{warning}");

    delays.iter().for_each(|delay| _ = delay.send_replace(DELAY));
    until_round_trips_reach(DELAY).await;
    let warnings = warnings();
    assert!(!warnings.contains("is slow"), "{warnings}");
    cluster.end().await;
    took
}
