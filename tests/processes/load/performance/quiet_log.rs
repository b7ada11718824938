//! Restarts a server with the longest log that a quiet cluster can have.

use std::time::Duration;

use prost::Message;
use raftlock_harness::cluster::eventually;
use raftlock_proto::peer::{Entry, LogId};
use raftlock_testing::wait::at_most;
use rusqlite::Connection;

use crate::support::cli::{finish, raftlock};
use crate::support::{Processes, cpu_seconds, peak_memory};

/// Two snapshot intervals of 64 MiB and 25% jitter, at 1 KiB per entry. A real restart applies only
/// the second one.
const ENTRIES: i64 = 2 * 80 * 1024;

#[tokio::test]
#[ignore = "performance suite"]
async fn the_longest_quiet_log_starts_within_a_second_and_40_mib() {
    let mut cluster = Processes::start(1, &[]).await;
    finish(raftlock(["lock", "held", "--ttl=24h", "--endpoints", &cluster.endpoints()])).exits(0);
    let granted = cluster.status(0).await.expect("a status").last_log_index;
    eventually("a tick", async || {
        cluster.status(0).await.filter(|status| status.last_log_index > granted)
    })
    .await;
    cluster.terminate(0).await;

    let db = Connection::open(cluster.servers[0].data.join("raft.db")).expect("a SQLite file");
    let last = "SELECT idx, data FROM log ORDER BY idx DESC LIMIT 1";
    let (last, data): (i64, Vec<u8>) =
        db.query_row(last, [], |row| Ok((row.get(0)?, row.get(1)?))).expect("a row");
    let mut tick = Entry::decode(&data[..]).expect("an entry");
    db.execute_batch("BEGIN").expect("begun");
    for index in last + 1..=ENTRIES {
        tick.id.as_mut().expect("an ID").index += 1;
        let data = tick.encode_to_vec();
        let crc = crc32c::crc32c_append(crc32c::crc32c(&index.to_le_bytes()), &data);
        db.execute("INSERT INTO log VALUES(?1, ?2, ?3)", (index, crc, data)).expect("inserted");
    }
    // A server saves its commit index every 64 entries.
    let committed =
        tick.id.map(|id| LogId { index: id.index - 64, ..id }).expect("an ID").encode_to_vec();
    let crc = crc32c::crc32c_append(crc32c::crc32c(b"raft/committed"), &committed);
    db.execute("REPLACE INTO value VALUES('raft/committed', ?1, ?2)", (crc, committed))
        .expect("replaced");
    db.execute_batch("COMMIT").expect("committed");
    drop(db);

    cluster.spawn(0);
    cluster.ready().await;
    let (cpu, mib) = (cpu_seconds(cluster.pid(0)), peak_memory(cluster.pid(0)) >> 20);
    println!("{cpu} s of CPU time, {mib} MiB");
    assert!(cluster.status(0).await.expect("a status").applied_index > ENTRIES as u64);
    at_most("the start", Duration::from_secs_f64(cpu), Duration::from_secs(1));
    assert!(mib <= 40, "{mib} MiB");
}
