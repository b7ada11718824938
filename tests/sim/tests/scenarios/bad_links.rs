//! A leader whose heartbeats arrive, but whose entries do not, is replaced quickly. Ordinary
//! conditions do not look like that fault.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use raftlock_harness::raw::lock;
use raftlock_proto::v1::LockRequest;
use raftlock_sim::world::scenario::{Cluster, Server, now, scenario};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use crate::stalls::connected;
use crate::transfers::transfer_to;

const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(10);

/// Requests locks through each of `servers` in turn for `time`, without waiting for earlier
/// requests. Each is too large for one packet. Returns the longest time without a grant.
async fn longest_pause(cluster: &Cluster, servers: &[Server], time: Duration) -> Duration {
    let (began, grants) = (now(), Rc::new(RefCell::new(vec![now()])));
    let clients = Vec::from_iter(servers.iter().map(|server| cluster.raw_client(server)));
    for mut client in clients.into_iter().cycle().take_while(|_| now() - began < time) {
        let metadata = [("note".to_owned(), "x".repeat(4_000))].into_iter().collect();
        let (request, grants) =
            (LockRequest { metadata, ..lock(&format!("{:?}", now()), "probe") }, grants.clone());
        spawn_local(async move {
            if timeout(5 * SECOND, client.lock(request))
                .await
                .is_ok_and(|response| response.is_ok())
            {
                grants.borrow_mut().push(now());
            }
        });
        sleep(SECOND / 20).await;
    }
    grants.borrow_mut().push(now());
    grants.take().windows(2).map(|pair| pair[1] - pair[0]).max().expect("a start and an end")
}

/// Injects `fault` just before, and at other points between, the renewals of six holders.
async fn assert_recovers(cluster: &Cluster, fault: impl AsyncFnOnce()) {
    let (servers, mut holders) = (cluster.running(), Vec::new());
    for number in 0..6 {
        let client = cluster.client("holder");
        holders
            .push((client.lock(format!("held-{number}")).ttl(TTL).await.expect("granted"), client));
        sleep(TTL / 3 / 6).await;
    }
    let (pause, ()) = tokio::join!(longest_pause(cluster, &servers, TTL + 2 * SECOND), fault());
    assert!(pause <= Duration::from_millis(2_300), "grants paused for {pause:?}");
    assert!(holders.iter().all(|(guard, _)| guard.is_held()));
}

#[test]
fn grants_resume_soon_if_the_leader_drops_large_packets() {
    scenario(async |cluster| {
        let [leader, ..] = connected(cluster).await;
        assert_recovers(cluster, async || cluster.drop_large_packets(leader)).await;
    });
}

#[test]
fn grants_resume_soon_if_the_leader_of_five_drops_the_large_packets_that_it_sends() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.voters = 5);
        let [leader, ..] = cluster.bootstrap::<5>().await;
        assert_recovers(cluster, async || cluster.drop_large_packets_from(leader)).await;
    });
}

#[test]
fn grants_continue_if_the_leader_drops_the_large_packets_that_it_receives() {
    scenario(async |cluster| {
        let [leader, ..] = connected(cluster).await;
        assert_recovers(cluster, async || cluster.drop_large_packets_to(leader)).await;
    });
}

#[test]
fn grants_resume_soon_if_a_new_leader_cannot_dial() {
    scenario(async |cluster| {
        let [leader, follower, _] = connected(cluster).await;
        assert_recovers(cluster, async || {
            cluster.fail_dials(follower);
            cluster
                .change(leader, transfer_to(follower))
                .await
                .expect("the transfer uses established connections");
        })
        .await;
        assert_ne!(cluster.leader().await, follower);
    });
}

/// TCP backs off on each connection separately, so heartbeats can get through long before the
/// appends do.
#[test]
fn a_brief_outage_causes_no_election_even_if_replication_recovers_last() {
    scenario(async |cluster| {
        let servers @ [leader, ..] = connected(cluster).await;
        let term = cluster.status(leader).term;
        let outage = async {
            sleep(SECOND).await;
            servers[1..].iter().for_each(|follower| cluster.hold(leader, follower));
            cluster.drop_large_packets_from(leader);
            sleep(SECOND / 2).await;
            servers[1..].iter().for_each(|follower| cluster.release(leader, follower));
            cluster.restore_mtu();
        };
        let (pause, ()) = tokio::join!(longest_pause(cluster, &servers[..1], 8 * SECOND), outage);
        assert!(
            (2 * SECOND..3 * SECOND).contains(&pause),
            "only a keepalive timeout ends the pause: {pause:?}"
        );
        assert_eq!(cluster.status(leader).term, term);
    });
}

#[test]
fn elections_back_off_if_every_server_drops_large_packets() {
    scenario(async |cluster| {
        let servers = connected(cluster).await;
        servers.iter().for_each(|server| cluster.drop_large_packets(server));
        longest_pause(cluster, &servers, 15 * SECOND).await;
        let term = || {
            servers.iter().map(|server| cluster.status(server).term).max().expect("three servers")
        };
        let before = term();
        longest_pause(cluster, &servers, 30 * SECOND).await;
        assert!(term() - before <= 5, "{} elections in 30 s", term() - before);
    });
}
