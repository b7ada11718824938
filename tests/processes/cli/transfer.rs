//! `raftlock transfer-leader` reports what has happened, even if the old leader cannot tell.

#![cfg(target_os = "linux")]

use std::time::Duration;

use raftlock_harness::cluster::eventually;

use crate::support::cli::{finish, raftlock};
use crate::support::slow_fsync::SlowFsync;
use crate::support::{PATIENT, Processes};

#[tokio::test]
async fn a_transfer_from_a_leader_with_a_hung_disk_succeeds() {
    let disks = [(); 3].map(|()| SlowFsync::compile());
    let mut cluster = Processes::of(3, PATIENT);
    disks.iter().enumerate().for_each(|(at, disk)| disk.spawn(&mut cluster, at));
    cluster.ready().await;
    let leader = cluster.leader().await;
    let (old, new) = (&cluster.servers[leader], &cluster.servers[(leader + 1) % 3]);
    cluster.until_voter(leader, &new.name, 3).await;
    let run = |line: &[&str]| finish(raftlock([line, &["--endpoints", &old.listen]].concat()));

    disks[leader].set(Duration::from_secs(3_600));
    eventually("the stall is reported", async || run(&["health"]).stderr.find("stalled disk"))
        .await;
    run(&["transfer-leader", "nobody"]).complains(&["error: ", "nobody"]);
    assert_eq!(
        run(&["transfer-leader", &new.name]).exits(0).stdout,
        format!("{} is now the leader\n", new.name)
    );
}
