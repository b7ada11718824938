//! Tests what a stopped server leaves on disk, and how it reacts to corrupted or altered data when
//! it restarts.

use std::path::Path;

use lock_table::{Batch, Command, Owner};
use prost::Message;
use raftlock_harness::cluster::{TestCluster, eventually, soon};
use raftlock_proto::peer::{Entry, entry::Payload};
use raftlock_proto::v1::LockRequest;
use raftlock_server::node::{Environment, Node, NodeError};
use rusqlite::Connection;

/// Runs a server until it has a log, a vote and a snapshot, then stops it.
async fn stopped_with_data() -> TestCluster {
    let mut cluster = TestCluster::start_with(1, |config| config.snapshot_log_bytes = 5_000).await;
    let mut client = cluster.client(0).await;
    let mut count = 0;
    eventually("a snapshot was taken", async || {
        count += 1;
        let request = LockRequest {
            resource_id: format!("lock-{count}"),
            client_id: "x".repeat(200),
            ..Default::default()
        };
        client.lock(request).await.expect("granted");
        (cluster.status(0).snapshot_index > 0).then_some(())
    })
    .await;
    cluster.stop(0).await;
    cluster
}

fn count(file: &std::path::Path, sql: &str) -> i64 {
    let connection = Connection::open(file).expect("a SQLite file");
    connection.query_row(sql, [], |row| row.get(0)).expect(sql)
}

#[tokio::test]
async fn log_vote_and_snapshot_are_rows_of_the_sqlite_files() {
    let cluster = stopped_with_data().await;
    let config = &cluster.configs[0];
    let (raft, snapshots) = (config.data_dir.join("raft.db"), config.data_dir.join("snapshots.db"));
    assert!(count(&raft, "SELECT count(*) FROM log") > 0);
    assert_eq!(count(&raft, "SELECT count(*) FROM value WHERE name = 'raft/vote'"), 1);
    assert_eq!(count(&raft, "SELECT count(*) FROM value WHERE name = 'raft/snapshot'"), 1);
    assert!(count(&snapshots, "SELECT count(*) FROM chunk") > 0);
}

#[tokio::test]
async fn one_flipped_byte_in_a_log_row_keeps_the_server_from_starting() {
    let cluster = stopped_with_data().await;
    let config = &cluster.configs[0];
    let raft = config.data_dir.join("raft.db");
    let row = count(&raft, "SELECT max(idx) FROM log");
    {
        let connection = Connection::open(&raft).expect("a SQLite file");
        let select = "SELECT data FROM log WHERE idx = ?1";
        let mut data: Vec<u8> =
            connection.query_row(select, [row], |row| row.get(0)).expect("the row");
        let middle = data.len() / 2;
        data[middle] ^= 1;
        connection
            .execute("UPDATE log SET data = ?1 WHERE idx = ?2", (data, row))
            .expect("changed");
    }
    let error =
        Node::start(config.clone(), Environment::default()).await.err().expect("startup fails");
    assert!(matches!(error, NodeError::Store(_)), "{error}");
    let message = error.to_string();
    assert!(message.contains("raft.db") && message.contains(&row.to_string()), "{message}");
    assert!(message.contains("replace"), "says what to do: {message}");
}

#[tokio::test]
async fn a_restarted_server_keeps_its_locks_and_its_identity() {
    let mut cluster = stopped_with_data().await;
    cluster.restart(0).await;
    cluster.ready().await;
    let status = cluster.status(0);
    assert!(status.locks > 0, "{status:?}");
    cluster.stop(0).await;
    cluster.restart(0).await;
    assert_eq!(cluster.status(0).node.expect("itself").id, status.node.expect("itself").id);
    cluster.end().await;
}

/// In a stopped server's log, rewrites the newest batch for which `change` returns a replacement,
/// and fixes the row's checksum. Returns the log index of that batch.
fn tamper(data: &Path, change: impl Fn(Batch) -> Option<Batch>) -> u64 {
    let connection = Connection::open(data.join("raft.db")).expect("a SQLite file");
    let mut rows =
        connection.prepare("SELECT idx, data FROM log ORDER BY idx DESC").expect("a log");
    let rows: Vec<(i64, Vec<u8>)> = rows
        .query_map([], |row| Ok((row.get(0)?, row.get(1)?)))
        .expect("a log")
        .collect::<Result<_, _>>()
        .expect("rows");
    for (index, data) in rows {
        let mut entry = Entry::decode(&data[..]).expect("an entry");
        let Some(Payload::Batch(bytes)) = &entry.payload else { continue };
        let Some(changed) = change(Batch::decode(bytes).expect("a batch")) else { continue };
        entry.payload = Some(Payload::Batch(changed.encode().into()));
        let data = entry.encode_to_vec();
        let crc = crc32c::crc32c_append(crc32c::crc32c(&(index as u64).to_le_bytes()), &data);
        let update = "UPDATE log SET data = ?1, crc = ?2 WHERE idx = ?3";
        connection.execute(update, (data, i64::from(crc), index)).expect("changed");
        return index as u64;
    }
    panic!("no batch was changed");
}

/// Changes the owner in the batch's lock request.
fn with_another_owner(batch: Batch) -> Option<Batch> {
    let mut changed = batch.clone();
    for command in &mut changed.commands {
        if let Command::UnaryLock { owner, .. } = command {
            *owner = Owner::new("mallory").expect("a valid owner");
        }
    }
    (changed != batch).then_some(changed)
}

#[tokio::test]
async fn a_server_whose_lock_table_diverges_from_the_leader_stops() {
    let mut cluster = TestCluster::start(3).await;
    let request = |name: String| LockRequest {
        resource_id: name,
        client_id: "ann".into(),
        ttl_seconds: 600,
        ..Default::default()
    };
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader).await;
    for n in 0..20 {
        assert!(
            client.lock(request(format!("early-{n}"))).await.expect("granted").into_inner().success
        );
    }
    let diverged = cluster.follower().await;
    let applied = cluster.status(leader).applied_index;
    eventually("the follower catches up", async || {
        (cluster.status(diverged).applied_index >= applied).then_some(())
    })
    .await;
    cluster.stop(diverged).await;
    tamper(&cluster.configs[diverged].data_dir, with_another_owner);
    cluster.restart(diverged).await;

    // No client touches the lock whose owner now differs, but comparing state hashes still reveals
    // the divergence.
    let failed = async {
        let node = cluster.nodes[diverged].as_ref().expect("it is up");
        soon("the divergence is detected", node.failed()).await
    };
    let busy = async {
        for n in 0.. {
            let locked = client.lock(request(format!("late-{n}"))).await;
            assert!(locked.expect("the others serve").into_inner().success);
        }
    };
    let error = tokio::select! {
        error = failed => error,
        () = busy => unreachable!("it is never done"),
    };
    let NodeError::Diverged { index, leader: named, .. } = &error else { panic!("{error}") };
    assert!(*index >= 20, "{error}");
    assert_eq!(*named, cluster.configs[leader].node_name);
    assert!(error.to_string().contains("replace this server"), "says what to do: {error}");
    cluster.stop(diverged).await;

    for at in (0..3).filter(|at| *at != diverged) {
        let mut client = cluster.client(at).await;
        assert!(
            client
                .lock(request(format!("after-{at}")))
                .await
                .expect("granted")
                .into_inner()
                .success
        );
    }
    cluster.end().await;
}
