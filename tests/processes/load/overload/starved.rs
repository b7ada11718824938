//! A leader that is kept off the CPU, as by a quota, still sends its heartbeats in time. Raft would
//! never replace it, so it must transfer leadership.

use std::future::poll_fn;
use std::time::Duration;

use futures_util::FutureExt;
use raftlock::{Client, EventFilter, EventReceiver, LockEvent, LockGuard};
use raftlock_harness::cluster::eventually;
use raftlock_harness::http::metric;
use tokio::task::coop::unconstrained;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::floods::{Flood, FloodKind};
use super::{DURATION, Deployment, raise_file_limit};
use crate::support::cli::{finish, raftlock};
use crate::support::{CALM, Processes, chosen_binary, cpu_seconds};

/// The default period of a cgroup's CPU quota.
const PERIOD: Duration = Duration::from_millis(100);

/// Lets a server run only for `quota` of each period, while `test` runs.
async fn with_quota<T>(
    cluster: &Processes,
    at: usize,
    quota: Duration,
    test: impl Future<Output = T>,
) -> T {
    let throttle = async {
        loop {
            cluster.signal(at, libc::SIGSTOP);
            sleep(PERIOD - quota).await;
            cluster.signal(at, libc::SIGCONT);
            sleep(quota).await;
        }
    };
    let output = tokio::select! {
        output = test => output,
        never = throttle => never,
    };
    cluster.signal(at, libc::SIGCONT);
    output
}

/// A client that lists all servers, and holds one lock.
struct Holder {
    client: Client,
    guard: LockGuard,
    events: EventReceiver,
    failovers: usize,
}

impl Holder {
    async fn start(cluster: &Processes, number: usize, ttl: Duration) -> Holder {
        let (sender, events) = raftlock::event_queue(EventFilter::Rare);
        let builder = Client::builder().endpoints(cluster.endpoints()).event_queue(sender);
        let client = builder.connect().await.expect("it serves");
        let guard = client.lock(format!("held-{number}")).ttl(ttl).await.expect("granted");
        Holder { client, guard, events, failovers: 0 }
    }

    /// How often the client has left a server so far.
    fn failovers(&mut self) -> usize {
        // tokio's budget would hide the events of all but the first clients that a task checks.
        let mut next =
            || unconstrained(poll_fn(|context| self.events.poll(context))).now_or_never();
        while let Some(Some(event)) = next() {
            self.failovers += usize::from(matches!(event, LockEvent::Failover { .. }));
        }
        self.failovers
    }

    /// Acquires and releases a lock. Returns how long that took.
    async fn time_pair(&self) -> Duration {
        let began = Instant::now();
        let guard = self.client.lock(format!("{}/pair", self.guard.name())).await;
        guard.expect("granted").release().await.expect("released");
        began.elapsed()
    }
}

async fn until_starved(cluster: &Processes, at: usize) {
    let is_starved = async || cluster.status(at).await?.cpu_starved.then_some(());
    eventually("the server reports that it is starved", is_starved).await;
}

#[tokio::test]
async fn health_and_the_metrics_show_a_starved_server() {
    let cluster = Processes::start_starvable(1, chosen_binary()).await;
    let shown = async {
        until_starved(&cluster, 0).await;
        assert_eq!(metric(&cluster.http(0), "raftlock_cpu_starved").await, 1);

        let health = raftlock(["health", "--endpoints", &cluster.endpoints()]);
        let done = spawn_blocking(|| finish(health)).await.expect("the command finishes");
        done.exits(0).complains(&["warning", "the server is starved of CPU time"]);
    };
    with_quota(&cluster, 0, PERIOD / 10, shown).await;

    let has_recovered = async || (!cluster.status(0).await?.cpu_starved).then_some(());
    eventually("the report ends", has_recovered).await;
}

#[tokio::test]
async fn a_starved_leader_transfers_leadership_and_its_clients_move() {
    let cluster = Processes::start_starvable(3, chosen_binary()).await;
    let leader = cluster.leader().await;
    let name = cluster.status(leader).await.expect("it serves").leader_name;
    let mut holder = Holder::start(&cluster, 0, Duration::from_secs(120)).await;

    let is_replaced = async || {
        let seen = cluster.status((leader + 1) % 3).await?.leader_name;
        (!seen.is_empty() && seen != name).then_some(())
    };
    let moved = async {
        eventually("a new leader", is_replaced).await;
        eventually("the client moves", async || (holder.failovers() > 0).then_some(())).await;
    };
    with_quota(&cluster, leader, PERIOD / 10, moved).await;
    cluster.until_logged("the leader is starved of CPU time").await;
    assert!(holder.guard.is_held());

    // The server no longer looks starved, but its load would return with leadership.
    for _ in 0..4 {
        cluster.hand_over(cluster.leader().await).await;
        assert_ne!(cluster.leader().await, leader);
    }
}

/// Most tests assume that their cluster keeps its leader, however busy the machine is.
#[tokio::test]
async fn an_ordinary_test_cluster_ignores_starvation() {
    let ordinary = Processes::start(3, CALM).await;
    let leader = ordinary.leader().await;

    // This server's report shows that the quota has lasted long enough.
    let witness = Processes::start_starvable(1, chosen_binary()).await;
    let starve_witness = with_quota(&witness, 0, PERIOD / 10, until_starved(&witness, 0));
    let test = async {
        // A head start, because the two servers' rounds are not aligned.
        sleep(Duration::from_secs(2)).await;
        starve_witness.await;
        eventually("the leader's status", async || ordinary.status(leader).await).await
    };
    let status = with_quota(&ordinary, leader, PERIOD / 10, test).await;

    assert!(!status.cpu_starved);
    assert_eq!(ordinary.leader().await, leader);
}

#[tokio::test]
async fn a_starved_leader_does_not_choose_a_starved_successor() {
    let cluster = Processes::start_starvable(3, chosen_binary()).await;
    let leader = cluster.leader().await;
    let (starved, healthy) = ((leader + 1) % 3, (leader + 2) % 3);

    let quota = PERIOD / 10;
    let has_no_successor = cluster.until_logged("no other voter can take over");
    let all = with_quota(&cluster, healthy, quota, has_no_successor);
    let is_replaced = async || {
        let status = cluster.status(healthy).await?;
        (status.leader_name == status.node?.name).then_some(())
    };
    let recovery = async {
        all.await;
        assert!(!cluster.log(leader).contains("transferring leadership"));
        eventually("the healthy server leads", is_replaced).await;
    };
    with_quota(&cluster, leader, quota, with_quota(&cluster, starved, quota, recovery)).await;
}

#[tokio::test]
async fn a_transfer_that_names_no_voter_avoids_a_starved_one() {
    let cluster = Processes::start_starvable(3, chosen_binary()).await;
    let starved = (cluster.leader().await + 1) % 3;

    let transfers = async {
        until_starved(&cluster, starved).await;
        // By chance, the starved voter would be the first to have the whole log in some of them.
        for _ in 0..12 {
            cluster.hand_over(cluster.leader().await).await;
            assert_ne!(cluster.leader().await, starved);
        }
    };
    with_quota(&cluster, starved, PERIOD / 4, transfers).await;
}

#[tokio::test]
#[ignore = "saturates the machine: .ci/run overload"]
async fn no_lock_is_lost_when_the_leader_gets_a_fifth_of_the_cpu_time_that_it_used() {
    let deployment = Deployment::start(chosen_binary()).await;
    let (cluster, leader) = (&deployment.cluster, deployment.leader);
    let mut holders = Vec::new();
    for first in 0..3 {
        let endpoints = [first, first + 1, first + 2].map(|at| deployment.address(at)).join(",");
        let client = Client::connect(endpoints).await.expect("it serves");
        let guard = client.lock(format!("held-{first}")).ttl(DURATION).await.expect("granted");
        holders.push((client, guard));
    }
    let flood = Flood::start(FloodKind::StreamAcquires, deployment.address(1));

    let (began, before) = (Instant::now(), cpu_seconds(cluster.pid(leader)));
    sleep(DURATION / 2).await;
    let share = (cpu_seconds(cluster.pid(leader)) - before) / began.elapsed().as_secs_f64();
    let quota = PERIOD.mul_f64(share / 5.0);
    println!("the leader used {:.0}% of a core, and gets {quota:.1?}", share * 100.0);

    with_quota(cluster, leader, quota, sleep(2 * DURATION)).await;
    flood.stop();
    for (_, guard) in &holders {
        assert!(guard.is_held(), "{}: {:?}", guard.name(), guard.loss_detail());
    }
    assert_ne!(cluster.leader().await, leader);
}

/// Starts 1,000 clients, all of which use the leader.
async fn fleet(cluster: &Processes) -> Vec<Holder> {
    raise_file_limit();
    let mut holders = Vec::new();
    for number in 0..1_000 {
        holders.push(Holder::start(cluster, number, Duration::from_secs(30)).await);
    }
    holders
}

fn assert_each_kept_its_lock_and_moved(holders: &mut [Holder], times: usize) {
    for holder in holders {
        assert!(holder.guard.is_held(), "{:?}", holder.guard.loss_detail());
        assert_eq!(holder.failovers(), times, "{}", holder.guard.name());
    }
}

#[tokio::test]
#[ignore = "measures real time: .ci/run overload"]
async fn a_fleet_leaves_a_starved_leader_once_and_is_fast_again() {
    let cluster = Processes::start_starvable(3, chosen_binary()).await;
    let mut holders = fleet(&cluster).await;
    let leader = cluster.leader().await;

    let measured = async {
        cluster.until_logged("starved of CPU time: transferring leadership").await;
        sleep(DURATION).await;

        // The pause keeps the pairs out of step with the quota's period.
        let mut times = Vec::new();
        for holder in holders.iter().step_by(10) {
            times.push(holder.time_pair().await);
            sleep(PERIOD / 7).await;
        }
        times.sort();
        println!("a pair takes {:.1?} (median), {:.1?} (90th percentile)", times[50], times[90]);
        assert!(times[90] < PERIOD / 4, "clients still wait for the starved server");
        sleep(DURATION).await;
    };
    with_quota(&cluster, leader, PERIOD / 5, measured).await;
    assert_each_kept_its_lock_and_moved(&mut holders, 1);
}

#[tokio::test]
#[ignore = "measures real time: .ci/run overload"]
async fn a_fleet_stays_where_it_is_if_all_servers_are_starved() {
    let cluster = Processes::start_starvable(3, chosen_binary()).await;
    let mut holders = fleet(&cluster).await;

    let quota = PERIOD / 5;
    let test = async {
        cluster.until_logged("no other voter can take over").await;
        sleep(2 * DURATION).await;
    };
    let two = with_quota(&cluster, 1, quota, with_quota(&cluster, 2, quota, test));
    with_quota(&cluster, 0, quota, two).await;
    assert_each_kept_its_lock_and_moved(&mut holders, 0);
}
