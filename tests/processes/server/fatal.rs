//! How a server process exits when it cannot continue: after a fatal Raft error, its removal from
//! the cluster, or a restore of stale data.

use crate::support::Processes;
use crate::support::cli::{finish, raftlock};
use lock_table::Batch;
use prost::Message;
use raftlock_harness::cluster::{copy_dir, eventually};
use raftlock_harness::http::get;
use raftlock_proto::peer::{Entry, entry::Payload};
use raftlock_proto::v1::LockRequest;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use rusqlite::Connection;

/// Replaces the last log entry with a batch that the lock table cannot decode, but whose checksum
/// is correct. Returns its index.
fn corrupt_last_batch(data: &std::path::Path) -> i64 {
    let connection = Connection::open(data.join("raft.db")).expect("a SQLite file");
    let last = "SELECT idx, data FROM log ORDER BY idx DESC LIMIT 1";
    let (index, data): (i64, Vec<u8>) =
        connection.query_row(last, [], |row| Ok((row.get(0)?, row.get(1)?))).expect("a row");
    let mut entry = Entry::decode(&data[..]).expect("an entry");
    let Some(Payload::Batch(bytes)) = &entry.payload else { panic!("the last entry is a batch") };
    Batch::decode(bytes).expect("a batch");
    entry.payload = Some(Payload::Batch("no batch at all".into()));
    let data = entry.encode_to_vec();
    let crc = crc32c::crc32c_append(crc32c::crc32c(&index.to_le_bytes()), &data);
    let update = "UPDATE log SET data = ?1, crc = ?2 WHERE idx = ?3";
    connection.execute(update, (data, i64::from(crc), index)).expect("changed");
    index
}

/// Starts a server that will fail to apply its last log entry. Also returns the index of
/// that entry.
async fn about_to_fail() -> (Processes, i64) {
    let mut processes = Processes::start(1, &[]).await;
    let address = format!("http://{}", processes.servers[0].listen);
    let mut client = RaftLockClient::connect(address).await.expect("it listens");
    let lock = LockRequest { resource_id: "k".into(), client_id: "a".into(), ..Default::default() };
    assert!(client.lock(lock).await.expect("granted").into_inner().success);
    // A server saves its commit index only occasionally. So after the kill, it does not know that
    // the last entry is committed, and starts normally. It applies that entry, and fails, only once
    // it is the leader again.
    processes.kill(0);
    let index = corrupt_last_batch(&processes.servers[0].data);
    processes.spawn(0);
    (processes, index)
}

#[tokio::test]
async fn a_server_exits_with_the_cause_of_a_fatal_raft_error() {
    let (mut processes, index) = about_to_fail().await;
    let code = eventually("the process ends", async || processes.ended(0)).await;
    let log = processes.log(0);
    assert_eq!(code, Some(1), "{log}");
    let said =
        log.lines().rfind(|line| line.starts_with("error:")).unwrap_or_else(|| panic!("{log}"));
    assert!(said.contains("Raft") && said.contains("is not a valid lock table batch"), "{said}");
    assert!(said.contains(&index.to_string()), "{said}");
}

#[tokio::test]
async fn a_removed_server_exits_gracefully_and_cannot_restart() {
    let mut processes = Processes::start(1, &[]).await;
    let removed = processes.add(0);
    processes.ready().await;
    let ended = async |processes: &mut Processes| {
        eventually("it ends", async || processes.ended(removed)).await
    };
    finish(raftlock(["members", "remove", "n2", "--endpoints", &processes.endpoints()])).exits(0);
    assert_eq!(ended(&mut processes).await, Some(0), "{}", processes.log(removed));
    processes.kill(removed);
    processes.spawn(removed);
    assert_eq!(ended(&mut processes).await, Some(77), "{}", processes.log(removed));
    assert!(
        processes.log(removed).contains("no longer a member of its cluster"),
        "{}",
        processes.log(removed)
    );
}

#[tokio::test]
async fn with_stay_when_failed_a_failed_server_keeps_serving_its_probes() {
    let mut processes = Processes::start(3, &["--stay-when-failed"]).await;
    let data = processes.servers[2].data.clone();
    let backup = data.with_extension("backup");
    processes.terminate(2).await;
    copy_dir(&data, &backup);
    for _ in 0..2 {
        processes.spawn(2);
        processes.ready().await;
        processes.terminate(2).await;
    }
    std::fs::remove_dir_all(&data).expect("it was there");
    std::fs::rename(&backup, &data).expect("it was copied");
    processes.spawn(2);

    eventually("it waits", async || {
        processes.log(2).contains("waiting for a signal").then_some(())
    })
    .await;
    let port = processes.http(2);
    assert_eq!(get(&port, "/livez").await.0, 200);
    let (code, why) = get(&port, "/readyz").await;
    assert!(code == 503 && why.contains("restored from a copy"), "{code} {why}");
    for closed in [&processes.servers[2].listen, &processes.servers[2].peer] {
        assert!(tokio::net::TcpStream::connect(closed).await.is_err(), "{closed} is open");
    }
    assert_eq!(
        processes.terminate(2).await,
        Some(74),
        "the exit code says that it must not restart"
    );
}
