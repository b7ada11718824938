//! What operators see of a disk that rots or hangs. The simulation's `corruption` and `stalls`
//! scenarios test how the cluster reacts.

#![cfg(target_os = "linux")]

use std::fs;
use std::path::Path;
use std::time::Duration;

use raftlock_harness::cluster::{eventually, until};
use raftlock_harness::http::get;

use crate::support::Processes;
use crate::support::cli::{Server, finish, raftlock};
use crate::support::slow_fsync::SlowFsync;

#[tokio::test]
async fn a_server_with_a_corrupt_wal_exits_with_74_and_can_still_be_listed() {
    let mut cluster = Processes::start(1, &[]).await;
    for name in ["kept", "rotten", "a", "b", "c", "d"] {
        finish(raftlock(["lock", name, "--ttl=1h", "--endpoints", &cluster.endpoints()])).exits(0);
    }
    cluster.kill(0);
    let data = cluster.servers[0].data.clone();
    let mut wal = fs::read(data.join("raft.db-wal")).expect("a crash leaves the WAL");
    let at = wal.windows(6).position(|bytes| bytes == b"rotten").expect("the lock is in the WAL");
    wal[at] ^= 1;
    fs::write(data.join("raft.db-wal"), wal).expect("written");
    let files = || {
        ["raft.db", "raft.db-wal"].map(|file| fs::read(data.join(file)).expect("the file exists"))
    };
    let before = files();

    cluster.spawn(0);
    let code = eventually("the server exits", async || cluster.ended(0)).await;
    let log = cluster.log(0);
    assert_eq!(code, Some(74), "{log}");
    assert!(
        log.contains("raft.db-wal: the frame at byte") && log.contains("replace the server"),
        "{log}"
    );
    assert!(files() == before, "the files were changed");

    let listed = finish(raftlock(["list", "--stopped", data.to_str().expect("ASCII")])).exits(0);
    assert!(listed.stdout.contains("kept"), "{listed:?}");
    assert!(listed.stderr.contains("warning: recent changes may be missing"), "{listed:?}");

    // SQLite drops the commits after the corrupt frame, and deletes the WAL.
    execute(&data, "PRAGMA integrity_check");
    assert!(!data.join("raft.db-wal").exists());
    cluster.kill(0);
    cluster.spawn(0);
    assert_eq!(eventually("the server exits again", async || cluster.ended(0)).await, Some(74));
    finish(raftlock(["list", "--stopped", data.to_str().expect("ASCII")])).exits(0);

    fs::remove_file(data.join("raft.db")).expect("removed");
    for _ in 0..2 {
        cluster.kill(0);
        cluster.spawn(0);
        cluster.ready().await;
    }
}

fn execute(data: &Path, sql: &str) {
    let db = rusqlite::Connection::open(data.join("raft.db")).expect("a SQLite file");
    db.prepare(sql).and_then(|mut statement| statement.exists([])).expect("valid SQL");
}

#[test]
fn analyzing_a_stopped_servers_database_is_not_corruption() {
    let mut server = Server::start();
    server.run(["lock", "kept", "--ttl=1h"]).exits(0);
    server.stop(libc::SIGTERM);
    execute(&server.data, "ANALYZE");
    server.start_with(|_| {});
    server.run(["unlock", "kept"]).exits(0);
}

#[tokio::test]
async fn a_voter_whose_files_were_deleted_must_restart_first() {
    let mut cluster = Processes::start(3, &[]).await;
    let endpoints = cluster.endpoints();
    let health =
        |flags: &[&str]| finish(raftlock([&["health", "--endpoints", &endpoints], flags].concat()));
    let may_restart = async || health(&["--before-restart"]).code.filter(|code| *code == 0);
    let deletions = [
        |data: &Path| fs::remove_file(data.join("raft.db-wal")),
        |data: &Path| fs::remove_dir_all(data),
    ];
    for delete in deletions {
        eventually("the restart check passes", may_restart).await;
        let leader = cluster.leader().await;
        let name = cluster.servers[leader].name.clone();
        delete(&cluster.servers[leader].data).expect("deleted");
        let advice = format!("{name} has lost its data files: restart it next");
        eventually("health names the server", async || health(&[]).stderr.find(&advice)).await;
        eventually("another server leads", async || {
            (cluster.leader().await != leader).then_some(())
        })
        .await;
        let is_allowed = async || {
            health(&["--before-restart", "--restart-first", &name]).code.filter(|code| *code == 0)
        };
        eventually("that server may restart", is_allowed).await;
        health(&["--before-restart"]).exits(69).complains(&[&format!("voter {name} has lost")]);
        cluster.terminate(leader).await;
        cluster.spawn(leader);
    }
    eventually("the restart has repaired the server", may_restart).await;
}

#[tokio::test]
async fn following_health_repairs_a_wal_that_was_deleted_on_every_voter() {
    for count in [1, 3] {
        let mut cluster = Processes::start(count, &[]).await;
        let endpoints = cluster.endpoints();
        let run = |line: &[&str]| finish(raftlock([line, &["--endpoints", &endpoints]].concat()));
        run(&["lock", "kept", "--ttl=1h"]).exits(0);
        for server in &cluster.servers {
            fs::remove_file(server.data.join("raft.db-wal")).expect("deleted");
        }
        for server in cluster.servers.iter().filter(|_| count > 1) {
            let alone = eventually("this server knows of every deletion", async || {
                let advice = finish(raftlock(["health", "--endpoints", &server.listen])).stderr;
                (advice.matches("has lost its data files").count() == count).then_some(advice)
            });
            let advice = alone.await;
            assert!(
                advice.contains("with all endpoints") && !advice.contains("restart it next"),
                "{advice}"
            );
        }
        for damaged in (1..=count).rev() {
            let next = eventually("health names the next server", async || {
                let advice = run(&["health"]).stderr;
                let is_next = |at: &usize| {
                    advice
                        .contains(&format!("n{} has lost its data files: restart it next", at + 1))
                };
                assert!((0..count).filter(is_next).count() <= 1, "{advice}");
                (0..count)
                    .find(is_next)
                    .filter(|_| advice.matches("(raft.db-wal was deleted)").count() == damaged)
            });
            let next = next.await;
            cluster.restart_with(next, None).await;
        }
        run(&["unlock", "kept"]).exits(0);
        run(&["lock", "new"]).exits(0);
    }
}

#[test]
fn health_forbids_a_restart_if_a_database_was_deleted_along_with_a_wal() {
    let server = Server::start();
    fs::remove_file(server.data.join("raft.db-wal")).expect("deleted");
    for file in ["snapshots.db", "raft.db"] {
        fs::remove_file(server.data.join(file)).expect("deleted");
        until("health names the file", || {
            server.run(["health"]).stderr.contains(&format!("({file} was deleted)"))
        });
        server.run(["health"]).complains(&["do not restart or wipe it"]);
    }
}

#[tokio::test]
async fn health_names_a_hung_disk_in_an_idle_cluster() {
    let disk = SlowFsync::compile();
    let mut cluster = Processes::start(3, &[]).await;
    cluster.terminate(2).await;
    disk.spawn(&mut cluster, 2);
    cluster.ready().await;
    let endpoints = cluster.endpoints();
    let health =
        |flags: &[&str]| finish(raftlock([&["health", "--endpoints", &endpoints], flags].concat()));
    let may_restart = async || health(&["--before-restart"]).code.filter(|code| *code == 0);
    eventually("the restart check passes", may_restart).await;

    disk.set(Duration::from_secs(3_600));
    eventually("health names the server", async || {
        health(&[]).stderr.find("warning: n3 has a stalled disk")
    })
    .await;
    health(&["--before-restart"]).exits(69).complains(&["voter n3"]);
    health(&["--before-restart", "--restart-first=n3"]).exits(0);
    // `health` asks n3 directly, whereas n1 learns of the stall from a later ping.
    eventually("n1 counts n3 as failed", async || {
        get(&cluster.http(0), "/metrics").await.1.find("\nraftlock_failures_tolerated 0\n")
    })
    .await;
    let page = get(&cluster.http(2), "/metrics").await.1;
    let waited = page
        .lines()
        .find_map(|line| line.strip_prefix("raftlock_disk_wait_seconds ")?.parse::<f64>().ok());
    assert!(waited >= Some(5.0), "{waited:?}");
    assert_eq!(get(&cluster.http(2), "/livez").await.0, 200);

    disk.set(Duration::ZERO);
    eventually("the restart check passes again", may_restart).await;
}
