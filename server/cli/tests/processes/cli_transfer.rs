//! `raftlock transfer-leader` reports what has happened, even if the old leader cannot tell.

#![cfg(target_os = "linux")]

use std::fs;
use std::process::Command;

use raftlock_harness::cluster::eventually;

use crate::cli_support::{finish, raftlock};
use crate::support::{PATIENT, Processes};

#[tokio::test]
async fn a_transfer_from_a_leader_with_a_hung_disk_succeeds() {
    let dir = tempfile::tempdir().expect("a directory");
    let library = dir.path().join("hung_fsync.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/processes/hung_fsync.c");
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", source, "-o"]).arg(&library);
    finish(cc).exits(0);
    let marker = |at: usize| dir.path().join(at.to_string());
    let mut cluster = Processes::of(3, PATIENT);
    for at in 0..3 {
        cluster.spawn_with(at, |serve| _ = serve.env("LD_PRELOAD", &library).env("HUNG_FSYNC", marker(at)));
    }
    cluster.ready().await;
    let leader = cluster.leader().await;
    let (old, new) = (&cluster.servers[leader], &cluster.servers[(leader + 1) % 3]);
    cluster.until_voter(leader, &new.name, 3).await;
    let run = |line: &[&str]| finish(raftlock([line, &["--endpoints", &old.listen]].concat()));

    fs::write(marker(leader), "").expect("written");
    eventually("the stall is reported", async || run(&["health"]).stderr.find("stalled disk")).await;
    run(&["transfer-leader", "nobody"]).complains(&["error: ", "nobody"]);
    assert_eq!(
        run(&["transfer-leader", &new.name]).exits(0).stdout,
        format!("{} is now the leader\n", new.name)
    );
}
