//! How quickly commands and the SDK hand over a lock, report a loss, and search the history.

use std::process::Stdio;
use std::time::{Duration, Instant};

use raftlock::Client;
use raftlock_harness::cluster::{TestCluster, lively, soon};
use raftlock_testing::wait::at_most;

use crate::cli::history::{server_with_full_history, unix_ms};
use crate::cli::network;
use crate::cli::revoke;
use crate::jobs::elect;
use crate::jobs::hold;
use crate::support::cli::{Running, Server, finish, raftlock};

#[test]
#[ignore = "performance suite"]
fn commands_hand_over_their_lock_within_a_second() {
    at_most("elect", elect::kill_the_command(), Duration::from_secs(1));
    at_most("hold", hold::kill_the_application(), Duration::from_secs(1));
    at_most("revoke", revoke::revoke_a_cooperative_command(), Duration::from_secs(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "performance suite"]
async fn after_an_outage_elect_does_not_wait_for_its_own_old_lease() {
    at_most("the next term", elect::outlast_an_outage().await, Duration::from_secs(2));
}

/// A waiting command sends both health checks and HTTP/2 pings to its server. The pings would take
/// about 4 s to detect the freeze, so meeting this limit proves that the health checks work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "performance suite"]
async fn a_waiting_command_leaves_a_frozen_follower_within_three_seconds() {
    at_most("the retry", network::wait_through_a_frozen_follower().await, Duration::from_secs(3));
}

#[test]
#[ignore = "performance suite"]
fn hold_reports_a_loss_within_its_ttl() {
    let server = Server::start();
    let mut command = server.command(["hold", "x", "--ttl", "2s"]);
    command.stdin(Stdio::piped());
    let held = Running::printing(command);
    held.line(|line| line.contains("token").then_some(()));
    let frozen = Instant::now();
    server.signal(libc::SIGSTOP);
    held.line(|line| line.contains("lost").then_some(()));
    at_most("the report", frozen.elapsed(), Duration::from_secs(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "performance suite"]
async fn a_release_or_an_exit_frees_a_lock_within_100_ms() {
    let cluster = TestCluster::start(3).await;
    let (first, next) = (cluster.connect().await, cluster.connect().await);
    let next_grant = async |after: &str, began: Instant| {
        let guard = soon("the next grant", next.lock("k").acquire()).await.expect("granted");
        at_most(after, began.elapsed(), Duration::from_millis(100));
        guard.release().await.expect("released");
    };

    let guard = first.lock("k").lock_delay(Duration::from_secs(2)).await.expect("granted");
    let (released, ()) = tokio::join!(guard.release(), next_grant("a release", Instant::now()));
    released.expect("released");

    finish(raftlock(["run", "k", "--ttl=10m", "--endpoints", &cluster.endpoints(), "--", "true"]))
        .exits(0);
    next_grant("an exit", Instant::now()).await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "performance suite"]
async fn a_watcher_leaves_a_partitioned_leader_within_three_seconds() {
    let cluster = TestCluster::start_with(3, lively).await;
    let leader = cluster.leader().await;
    let mut watch = cluster.connect().await.watch("k");
    assert!(watch.next().await.expect("a state").is_free());
    let others = [1, 2].map(|after| cluster.address((leader + after) % 3));
    let others = Client::connect(others.join(",")).await.expect("they serve");

    cluster.isolate(leader);
    let cut = Instant::now();
    let _guard = others.lock("k").await.expect("granted by the next leader");
    assert!(!soon("the next state", watch.next()).await.expect("a state").is_free());
    at_most("the next state", cut.elapsed(), Duration::from_secs(3));
    cluster.end().await;
}

#[test]
#[ignore = "performance suite"]
fn a_gigabyte_of_history_is_written_and_searched() {
    let (server, first_ms) = server_with_full_history(15, 20);
    // The median of five runs of the whole command.
    let search = |flags: &[&str]| {
        let mut runs = [(); 5].map(|()| {
            let began = Instant::now();
            let done = server.run([&["history", "--json"], flags].concat()).exits(0);
            (began.elapsed(), done.json())
        });
        runs.sort_by_key(|(took, _)| *took);
        let [_, _, (took, found), ..] = runs;
        let count = found["holds"].as_array().expect("an array").len();
        println!("history {flags:?}: {took:?}, {count} holds, timed out: {}", found["timed_out"]);
        (took, count, found["timed_out"] == true)
    };
    let (took, count, timed_out) = search(&["--since=1m"]);
    assert!(took < Duration::from_millis(100) && count == 100 && !timed_out);
    let early = format!("--at={}s", (unix_ms() - first_ms) * 4 / 5 / 1_000);
    assert!(matches!(search(&[&early]), (_, 21, false)));
    assert!(matches!(search(&["--prefix=job"]), (_, 1, false)));
    assert!(matches!(search(&["--prefix=payment:"]), (_, 100, false)));
    assert!(matches!(search(&["--holder=nobody", "--since=1m"]), (_, 0, false)));
    assert!(search(&["--holder=nobody"]).0 < Duration::from_secs(2));
}
