//! Real servers with default settings, whose disks are all slow. These tests measure real time:
//! `.ci/run slow-disks`.

use std::time::Duration;

use futures_util::future::join_all;
use raftlock_harness::cluster::{eventually, soon};
use raftlock_harness::released;
use tokio::time::{Instant, sleep};

use crate::conformance::driver::{Driver, sdk};
use crate::server::readiness::until_readyz_passes;
use crate::support::Processes;
use crate::support::cli::{Done, finish, raftlock};
use crate::support::slow_fsync::SlowFsync;

const SECOND: Duration = Duration::from_secs(1);

/// Bootstraps three servers, of which the first `released` run the previous release.
async fn start(fsync: Duration, released: usize) -> (Processes, SlowFsync) {
    let (mut cluster, disks) = (Processes::of(3, &[]), SlowFsync::compile());
    disks.set(fsync);
    for at in 0..3 {
        cluster.servers[at].binary = (at < released).then(released::program);
        disks.spawn(&mut cluster, at);
    }
    eventually("all servers are connected", async || {
        let members = join_all((0..3).map(|at| cluster.status(at)))
            .await
            .into_iter()
            .flatten()
            .flat_map(|status| status.members);
        (members.filter(|member| member.round_trip_us.is_some()).count() == 6).then_some(())
    })
    .await;
    cluster.ready().await;
    (cluster, disks)
}

async fn term(cluster: &Processes) -> u64 {
    cluster.status(cluster.leader().await).await.expect("the leader responds").term
}

async fn run(cluster: &Processes, line: &str) -> Done {
    let mut command = raftlock(line.split(' '));
    command.env("RAFTLOCK_ENDPOINTS", cluster.endpoints());
    tokio::task::spawn_blocking(|| finish(command)).await.expect("the command finishes")
}

/// Each client starts during the fault, keeps a lock for a minute, and meanwhile waits for
/// new locks.
async fn assert_clients_are_served(cluster: &Processes) {
    let (before, sdk) = (term(cluster).await, sdk(cluster).await);
    // While a lock is held, the leader's pipeline is full, and a commit takes up to three fsyncs.
    let first = sdk.lock("first").await.expect("granted");
    let drivers = std::env::var("DRIVERS").expect("DRIVERS has one command per line");
    let clients = drivers.lines().enumerate().map(async |(at, command)| {
        let mut driver = Driver::run(command, &cluster.endpoints(), &[]).await;
        driver.ask("kept", &format!("lock kept-{at}"), "held").await;
        let began = Instant::now();
        for round in (0..).take_while(|_| began.elapsed() < 60 * SECOND) {
            let (id, names) = (
                format!("{at}-{round}"),
                [format!("a{at}"), format!("a{at},b{at}"), "contended".to_owned()],
            );
            driver.ask(&id, &format!("lock {}", names[round % 3]), "held").await;
            driver.ask(&id, "release", "released").await;
        }
        driver.ask("kept", "check", "valid").await;
        driver.end().await;
    });
    let job = async { run(cluster, "run job --wait=30s -- sleep 60").await.exits(0) };
    let commands = async {
        for line in ["lock cli", "renew cli", "unlock cli", "run cli --wait=30s -- true"] {
            run(cluster, line).await.exits(0);
        }
    };
    tokio::join!(join_all(clients), job, commands);
    assert!(first.is_held());
    assert_eq!(term(cluster).await, before, "there was an election");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs all clients: .ci/run slow-disks"]
async fn every_client_keeps_and_acquires_locks_with_fsyncs_of_1_s() {
    let (cluster, disks) = start(Duration::ZERO, 0).await;
    disks.set(SECOND);
    assert_clients_are_served(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs all clients: .ci/run slow-disks"]
async fn every_client_keeps_and_acquires_locks_with_stalls_of_3_s() {
    let (cluster, disks) = start(Duration::ZERO, 0).await;
    let stalls = async {
        loop {
            disks.set(3 * SECOND);
            sleep(3 * SECOND).await;
            // Fast enough to be healthy, and slow enough that the clients do not saturate the CPU.
            disks.set(SECOND / 50);
            sleep(4 * SECOND).await;
        }
    };
    tokio::select! {
        () = assert_clients_are_served(&cluster) => {}
        () = stalls => {}
    }
}

/// A checkpoint adds four fsyncs between two commits, on all servers at about the same time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures real time: .ci/run slow-disks"]
async fn a_checkpoint_causes_no_election_with_fsyncs_of_1_s() {
    let (cluster, disks) = start(Duration::ZERO, 0).await;
    let (before, client) = (term(&cluster).await, sdk(&cluster).await);
    let held = client.lock("held").await.expect("granted");
    // A write reaches the main file only in a checkpoint, which is due when the WAL has 8 MiB.
    let sizes = |file: &str| {
        Vec::from_iter(
            cluster
                .servers
                .iter()
                .map(|server| server.data.join(file).metadata().expect("a file").len()),
        )
    };
    let write = async || {
        let locks = (0..30).map(|number| {
            client.lock(format!("k{number}")).metadata("note", "x".repeat(4_000)).into_future()
        });
        soon("the locks are granted", join_all(locks))
            .await
            .into_iter()
            .for_each(|guard| drop(guard.expect("granted")));
    };
    while sizes("raft.db-wal").iter().all(|bytes| *bytes < 7_800_000) {
        write().await;
    }
    disks.set(SECOND);
    while sizes("raft.db").iter().any(|bytes| *bytes < 1_000_000) {
        write().await;
    }
    write().await;
    assert!(held.is_held());
    assert_eq!(term(&cluster).await, before, "there was an election");
}

/// The disks slow down after a period of fast commits, as when a volume has used up its
/// burst credits.
async fn assert_fails_over(fsync: Duration, released: usize, limit: Duration) {
    let (mut cluster, disks) = start(Duration::ZERO, released).await;
    let client = sdk(&cluster).await;
    for _ in 0..100 {
        drop(client.lock("fast").await.expect("granted"));
    }
    disks.set(fsync);
    let held = client.lock("held").await.expect("granted");
    let (leader, killed) = (cluster.leader().await, Instant::now());
    cluster.kill(leader);
    let _guard = client.lock("new").wait(60 * SECOND).await.expect("granted");
    println!(
        "fsyncs of {fsync:?}, {released} released servers: granted after {:?}",
        killed.elapsed()
    );
    assert!(killed.elapsed() <= limit && held.is_held());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures real time: .ci/run slow-disks"]
async fn grants_resume_within_5_s_with_fsyncs_of_400_ms() {
    assert_fails_over(Duration::from_millis(400), 0, 5 * SECOND).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures real time: .ci/run slow-disks"]
async fn grants_resume_within_15_s_with_fsyncs_of_1_s() {
    assert_fails_over(SECOND, 0, 15 * SECOND).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures real time: .ci/run slow-disks"]
async fn a_mixed_cluster_fails_over_within_the_limits_of_the_previous_release() {
    for released in [1, 2] {
        assert_fails_over(Duration::from_millis(100), released, 4 * SECOND).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures real time: .ci/run slow-disks"]
async fn a_cluster_bootstraps_and_restarts_with_fsyncs_of_400_ms() {
    let (mut cluster, disks) = start(Duration::from_millis(400), 0).await;
    let client = sdk(&cluster).await;
    let held = client.lock("held").await.expect("granted");
    for at in 0..3 {
        let may_restart =
            async || run(&cluster, "health --before-restart").await.code.filter(|code| *code == 0);
        eventually("the restart check passes", may_restart).await;
        assert_eq!(cluster.terminate(at).await, Some(0));
        disks.spawn(&mut cluster, at);
        until_readyz_passes(&cluster, at).await;
    }
    run(&cluster, "transfer-leader").await.exits(0);
    held.release().await.expect("the lock was never lost");
}
