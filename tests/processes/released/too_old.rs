//! A rolling upgrade from a release without state machine version 3 is refused.
//! `tests/compat/upgrade --long` runs this test with the binaries of both such releases.

use raftlock_harness::cluster::eventually;
use raftlock_harness::released;

use crate::support::cli::{finish, raftlock};
use crate::support::{PATIENT, Processes};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: .ci/run long-upgrade"]
async fn a_rolling_upgrade_is_refused_and_upgrading_all_servers_together_works() {
    // The check gives up after a second.
    raftlock_harness::cpu::reserve_core();
    let mut cluster = Processes::start_released(3, PATIENT).await;
    let endpoints = format!("--endpoints={}", cluster.endpoints());
    let run = |line: &str| finish(raftlock(line.split(' ').chain([&*endpoints])));
    run("lock held --id ann --ttl 1h").exits(0);
    run("health --before-restart").exits(69).complains(&["n1 runs 0.1.", "upgrade to 0.3.0 first"]);

    assert_eq!(cluster.terminate(0).await, Some(0));
    cluster.servers[0].binary = None;
    cluster.spawn(0);
    assert_eq!(eventually("the server exits", async || cluster.ended(0)).await, Some(1));
    let log = cluster.log(0);
    assert!(log.contains("is too old") && log.contains("upgrade to 0.1.9 first"), "{log}");
    assert!(!log.contains("server starting"), "the start was counted: {log}");
    cluster.kill(0);

    cluster.servers[0].binary = Some(released::program());
    cluster.spawn(0);
    cluster.ready().await;
    run("get held").exits(0);

    for at in 0..3 {
        assert_eq!(cluster.terminate(at).await, Some(0));
        cluster.servers[at].binary = None;
    }
    (0..3).for_each(|at| cluster.spawn(at));
    cluster.ready().await;
    run("renew held --id ann --ttl 2h --extend-only").exits(0);
}
