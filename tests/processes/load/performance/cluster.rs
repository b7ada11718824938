//! How quickly servers start, join, transfer leadership and detect failures.

use std::time::{Duration, Instant};

use raftlock::{Client, LockGuard};
use raftlock_harness::cluster::{TestCluster, eventually};
use raftlock_testing::wait::at_most;

use crate::server::lifecycle::{self, Load, client};
use crate::support::cli::dead_endpoint;
use crate::support::{Processes, cpu_seconds};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "performance suite"]
async fn a_killed_member_is_reported_within_two_seconds() {
    at_most("the report", lifecycle::kill_members().await, Duration::from_secs(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "performance suite"]
async fn stopping_the_leader_delays_calls_by_at_most_half_a_second() {
    let mut processes = Processes::start(3, &[]).await;
    let load = Load::start(&processes, 4).await;
    load.await_progress().await;
    assert_eq!(processes.terminate(processes.leader().await).await, Some(0));
    load.await_progress().await;
    at_most("the longest gap", load.end().await, Duration::from_millis(500));
}

/// A follower can forward a request to a new leader that is not serving yet. The leader must hold
/// that request until it serves. If it rejected the request, the follower would wait 50 ms before
/// retrying, and no transfer could meet this limit. So one fast transfer out of six is proof
/// enough, which lets the test pass on a slow machine.
#[ignore = "performance suite"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leadership_transfer_can_take_less_than_50_ms() {
    let processes = Processes::start(3, &[]).await;
    let mut best = Duration::MAX;
    for _ in 0..6 {
        let load = Load::start(&processes, 1).await;
        load.await_progress().await;
        let leader = processes.leader().await;
        processes.hand_over(leader).await;
        load.await_progress().await;
        let gap = load.end().await;
        println!("n{} hands over: a client went {gap:?} without a grant", leader + 1);
        best = best.min(gap);
    }
    assert!(best < Duration::from_millis(50), "{best:?}");
}

#[ignore = "performance suite"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_peer_costs_the_leader_almost_no_cpu_time() {
    let mut processes = Processes::start(3, &[]).await;
    let leader = processes.leader().await;
    let used = async |processes: &Processes| {
        let (before, span) = (cpu_seconds(processes.pid(leader)), 5.0);
        tokio::time::sleep(Duration::from_secs_f64(span)).await;
        100.0 * (cpu_seconds(processes.pid(leader)) - before) / span
    };
    let alone = used(&processes).await;
    processes.kill((leader + 1) % 3);
    // Wait until the first connection attempts and back-offs are over.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let beside = used(&processes).await;
    println!("the leader used {alone:.1} % of a core, and {beside:.1} % beside a dead peer");
    assert!(beside < alone + 2.0, "{alone:.1} % of a core became {beside:.1} %");
}

/// An idle peer connection is pinged after the minimum election timeout, here 2 s, and the ping
/// times out after another 2 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "performance suite"]
async fn a_peer_connection_with_a_one_way_partition_is_replaced_within_nine_seconds() {
    let cluster = TestCluster::start(3).await;
    let (leader, follower, peers) =
        (cluster.leader().await, cluster.follower().await, cluster.peers());
    let dials = || cluster.switchboard.dials(&peers[leader], &peers[follower]);
    let client = Client::connect(cluster.address(leader)).await.expect("it serves");
    for (from, to) in [(leader, follower), (follower, leader)] {
        let (before, muted) = (dials(), Instant::now());
        cluster.switchboard.mute(&peers[from], &peers[to]);
        eventually("the leader dials again", async || (dials() > before + 1).then_some(())).await;
        at_most("noticing", muted.elapsed(), Duration::from_secs(9));

        client.lock("k").await.expect("granted").release().await.expect("released");
        let (applied, healed) = (cluster.status(leader).applied_index, Instant::now());
        cluster.heal();
        let has_caught_up =
            async || (cluster.status(follower).applied_index >= applied).then_some(());
        eventually("the follower catches up", has_caught_up).await;
        at_most("catching up", healed.elapsed(), Duration::from_secs(9));
    }
    cluster.end().await;
}

/// Restarts the only server of a cluster, with itself and `seed` as its seeds.
async fn restart_with_seed(cluster: &mut Processes, seed: &str) {
    assert_eq!(cluster.terminate(0).await, Some(0));
    let server = &mut cluster.servers[0];
    if let Some(seeds) = server.args.iter().position(|arg| arg.starts_with("--seeds")) {
        // This also removes `--bootstrap-expect`, which follows `--seeds`.
        server.args.truncate(seeds);
    }
    server.args.push(format!("--seeds={},{seed}", server.peer));
    cluster.spawn(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "performance suite"]
async fn a_single_server_cluster_restarts_within_ten_seconds_despite_foreign_or_dead_seeds() {
    let (mut one, mut other) = (Processes::start(1, &[]).await, Processes::start(1, &[]).await);
    let stranger = Processes::start(1, &["--cluster-name=another"]).await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    for (what, seed, seconds) in [
        ("another cluster", stranger.servers[0].peer.clone(), 4),
        ("a closed port", dead_endpoint(), 10),
        ("a silent port", silent.local_addr().expect("bound").to_string(), 10),
    ] {
        restart_with_seed(&mut one, &seed).await;
        let began = Instant::now();
        one.ready().await;
        at_most(what, began.elapsed(), Duration::from_secs(seconds));
    }

    restart_with_seed(&mut one, &other.servers[0].peer).await;
    restart_with_seed(&mut other, &one.servers[0].peer).await;
    let began = Instant::now();
    let serves = async |cluster: &Processes| cluster.status(0).await.filter(|status| status.ready);
    eventually("one serves", async || serves(&one).await.or(serves(&other).await)).await;
    at_most("another server that ran alone", began.elapsed(), Duration::from_secs(10));
}

/// Acquires `locks` locks with a TTL of one hour, spread over four clients. The lock names are
/// `held-CLIENT-NUMBER`.
pub async fn hold_many(processes: &Processes, locks: usize) -> (Vec<LockGuard>, Vec<Client>) {
    use futures_util::StreamExt;
    const HOLDERS: usize = 4;
    let begun = Instant::now();
    let mut guards = Vec::with_capacity(locks);
    let mut holders = Vec::new();
    for at in 0..HOLDERS {
        let holder = client(processes, &format!("holder-{at}")).await;
        let asked = (0..locks / HOLDERS).map(|number| {
            let holder = holder.clone();
            async move {
                let lock =
                    holder.lock(format!("held-{at}-{number}")).ttl(Duration::from_secs(3600));
                lock.await.expect("granted")
            }
        });
        guards.extend(
            futures_util::stream::iter(asked).buffer_unordered(1_024).collect::<Vec<_>>().await,
        );
        holders.push(holder);
    }
    println!("{locks} locks held after {:?}", begun.elapsed());
    (guards, holders)
}

#[ignore = "performance suite"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_joins_a_cluster_with_a_million_locks_under_load() {
    const LOCKS: usize = 1_000_000;
    let mut processes = Processes::start(2, &[]).await;
    let (guards, _holders) = hold_many(&processes, LOCKS).await;
    let load = Load::start(&processes, 4).await;
    load.await_progress().await;
    let begun = Instant::now();
    let new = processes.add(0);
    processes.until_voter(0, "n3", 3).await;
    let took = begun.elapsed();
    processes.ready().await;
    let longest = load.end().await;
    println!(
        "a voter {took:?} after its start; longest gap between two grants of a client {longest:?}"
    );
    at_most("joining", took, Duration::from_secs(15));
    at_most("the longest gap while the snapshot is sent", longest, Duration::from_secs(3));
    assert!(guards.iter().all(LockGuard::is_held), "no lease was lost");
    // A voter has the log on its disk, but may still be applying it.
    eventually("it knows every lock", async || {
        (processes.status(new).await?.locks >= LOCKS as u64).then_some(())
    })
    .await;
    // Skip a million releases, which this test does not measure.
    std::mem::forget(guards);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures real time: .ci/run performance"]
async fn health_names_a_slow_leader_within_15_seconds() {
    let took = crate::server::slow_servers::name_a_slow_leader().await;
    assert!(took <= Duration::from_secs(15), "{took:?}");
}
