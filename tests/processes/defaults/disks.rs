//! A data directory that was reverted, copied or damaged does not silently give two holders.

use std::fs;

use raftlock_harness::cluster::{copy_dir, eventually};
use raftlock_harness::released;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, params};

use crate::cli::history::unix_ms;
use crate::support::Processes;
use crate::support::cli::{Done, Server, finish, raftlock, until};

#[test]
fn fencing_tokens_keep_increasing_after_the_disk_is_reverted() {
    let mut server = Server::start();
    let lock = |server: &Server, name| {
        server.run(["lock", name, "--ttl=1h", "--json"]).exits(0).json()["fencing_token"]
            .as_u64()
            .unwrap()
    };
    let kept = lock(&server, "kept");
    let snapshot = server.data.with_extension("snapshot");
    server.stop(libc::SIGTERM);
    copy_dir(&server.data, &snapshot);

    server.start_with(|_| {});
    lock(&server, "other");
    let stale = lock(&server, "job");
    server.stop(libc::SIGTERM);
    fs::remove_dir_all(&server.data).unwrap();
    fs::rename(snapshot, &server.data).unwrap();

    let stopped = unix_ms() / 1_000;
    until("the next second begins", || unix_ms() / 1_000 > stopped);
    server.start_with(|_| {});
    assert!(lock(&server, "job") > stale);
    server.run(["renew", "kept", &format!("--token={kept}")]).exits(0);
}

fn run(cluster: &Processes, line: &str) -> Done {
    finish(raftlock(line.split(' ').chain(["--endpoints", &cluster.endpoints()])))
}

#[tokio::test]
async fn a_server_that_has_crashed_starts_only_with_its_wal() {
    let mut cluster = Processes::start(1, &[]).await;
    run(&cluster, "lock job --id ann --ttl 1h").exits(0);
    cluster.kill(0);
    let data = cluster.servers[0].data.clone();
    let (wal, moved) = (data.join("raft.db-wal"), data.with_extension("wal"));
    fs::rename(&wal, &moved).unwrap();

    for _attempt in 0..2 {
        cluster.spawn(0);
        assert_eq!(eventually("the server exits", async || cluster.ended(0)).await, Some(74));
        assert!(cluster.log(0).contains("put it back"), "{}", cluster.log(0));
        cluster.kill(0);
    }
    run(&cluster, &format!("list --stopped {}", data.display()))
        .complains(&["raft.db-wal is missing"]);

    fs::rename(moved, wal).unwrap();
    cluster.spawn_all().await;
    run(&cluster, "lock job --id bob").exits(75);
}

#[tokio::test]
#[ignore = "needs a released binary: .ci/run upgrade"]
async fn servers_of_two_versions_start_after_a_kill_during_a_checkpoint() {
    let mut cluster = Processes::start(1, &[]).await;
    run(&cluster, "lock job --id ann --ttl 1h").exits(0);
    cluster.kill(0);

    // The first step of a checkpoint commits this row.
    let database = Connection::open(cluster.servers[0].data.join("raft.db")).unwrap();
    database.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
    let (name, boot) = ("raft/needs_wal", 1_u64.to_be_bytes());
    let checksum = crc32c::crc32c(&[name.as_bytes(), &boot].concat());
    database.execute("INSERT INTO value VALUES (?, ?, ?)", params![name, checksum, boot]).unwrap();
    drop(database);

    cluster.servers[0].binary = Some(released::program());
    cluster.spawn_all().await;
    cluster.restart_with(0, None).await;
    run(&cluster, "lock job --id bob").exits(75);
}
