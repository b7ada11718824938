//! `raftlock history` accurately reports each hold (who held a lock, and when), and says so when
//! its data is incomplete. Also covers a `history.db` that has reached its size limit.

#![cfg(target_os = "linux")]

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raftlock_harness::cluster::{PATIENCE, eventually};
use raftlock_harness::raw;
use raftlock_proto::v1::UnlockRequest;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use rusqlite::Connection;
use serde_json::Value;
use tokio::time::Instant;

use crate::support::cli::{Done, Server, finish, raftlock, until};
use crate::support::{Processes, chosen_binary};

#[allow(clippy::disallowed_methods, reason = "the history has wall clock times")]
pub fn unix_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as i64
}

fn ask(cluster: &Processes, at: usize, line: &str) -> Done {
    finish(raftlock(
        ["--endpoints", &cluster.servers[at].listen].into_iter().chain(line.split(' ')),
    ))
}

/// The history of `job` on one server, once the server has caught up with the leader.
async fn history(cluster: &Processes, at: usize, leader: usize) -> Value {
    let applied = cluster.status(leader).await.expect("it serves").applied_index;
    eventually("it has caught up", async || {
        let is_current = cluster.status(at).await?.applied_index >= applied;
        let done = ask(cluster, at, "history job --json");
        (is_current && done.code == Some(0)).then(|| done.json())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_catches_up_from_the_log_records_the_leaders_timestamps() {
    let mut cluster = Processes::start(3, &["--history=1MiB"]).await;
    let leader = cluster.leader().await;
    let late = (leader + 1) % 3;
    assert_eq!(cluster.terminate(late).await, Some(0));
    let began = unix_ms();
    ask(&cluster, leader, "run job -- sleep 0.5").exits(0);
    let ended = unix_ms();
    cluster.spawn(late);
    let (theirs, ours) =
        (history(&cluster, leader, leader).await, history(&cluster, late, leader).await);
    assert_eq!(ours["holds"][0]["held"]["to_ms"], theirs["holds"][0]["held"]["to_ms"]);
    let hold = &ours["holds"][0];
    let [from, to] = ["from_ms", "to_ms"].map(|time| hold["held"][time].as_i64().expect("a time"));
    assert!(began - 250 <= from && from + 250 <= to && to <= ended, "{began} to {ended}: {ours}");
    assert!(hold["start_estimated"] == false && hold["end_estimated"] == false, "{ours}");
}

#[test]
fn a_completed_run_stays_in_the_history_after_its_done_mark_is_revoked() {
    let server = Server::with(|serve| {
        serve.arg("--history=1MiB");
    });
    server.run(["once", "job", "--keep=1h", "--", "true"]).exits(0);
    server.run(["revoke", "job", "--id=ops"]).exits(0);
    let history = server.run(["history", "job"]).exits(0).stdout;
    let rows: Vec<&str> = history.lines().skip(1).collect();
    assert!(
        rows[0].ends_with(" done") && rows[1].ends_with("done mark revoked by ops"),
        "{history}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_cannot_be_opened_is_reported() {
    let mut cluster = Processes::of(1, &["--history=1MiB"]);
    std::fs::create_dir_all(cluster.servers[0].data.join("history.db")).expect("a directory");
    cluster.spawn(0);
    cluster.ready().await;
    eventually("the metric shows it", async || {
        let page = raftlock_harness::http::get(&cluster.http(0), "/metrics").await.1;
        let count = page
            .lines()
            .find_map(|line| line.strip_prefix("raftlock_history_write_failures_total "));
        (count?.parse::<u64>().ok()? > 1).then_some(())
    })
    .await;
    let history = ask(&cluster, 0, "history job").exits(0).stdout;
    assert!(history.starts_with("Unknown: ") && history.contains("Failed to read"), "{history}");
    assert_eq!(ask(&cluster, 0, "history job --json").json()["unreadable"], true);
}

/// SQLite accepts this as its temporary directory, but cannot create files in it, even as root.
const NO_TEMP_FILES: &str = "/proc/self/fd";

/// The history is split into tables called parts, and a full history drops its oldest part. This is
/// the size of a part with `--history=1GiB`. The tests need parts this large, because SQLite may
/// want a temporary file only when it drops a large table.
const PART_BYTES: i64 = 64 << 20;

/// Fills a new history file with 15 parts that are recorded as full, so that the next hold makes
/// the server drop the oldest part. Only `filled` parts really contain rows: the oldest part and
/// the newest ones. There is one hold per millisecond, up to the present. Returns the time at which
/// the first hold ended.
fn fill(file: &Path, filled: i64, owner_bytes: usize) -> i64 {
    let db = Connection::open(file).expect("a SQLite file");
    let number = |sql: &str| -> i64 { db.query_row(sql, [], |row| row.get(0)).expect("a number") };
    let schema = "SELECT group_concat(sql, ';') FROM sqlite_master WHERE tbl_name = 'hold1'";
    let schema: String = db.query_row(schema, [], |row| row.get(0)).expect("a table");
    db.execute_batch("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; DELETE FROM part")
        .expect("writable");
    let size = || number("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size");
    let insert = |part: i64, from_ms: i64, rows: i64| {
        let rows = format!(
            "WITH RECURSIVE n(n) AS (SELECT {from_ms} UNION ALL SELECT n + 1 FROM n LIMIT {rows})
             INSERT INTO hold{part} SELECT 'payment:' || n, n, n, n - 20, 0, printf('%.{owner_bytes}c', 'w'), 1, NULL, NULL FROM n"
        );
        db.execute_batch(&rows).expect("room");
    };
    insert(1, unix_ms(), 5_000);
    let rows = PART_BYTES * 11 / 10 * 5_000 / size();
    db.execute_batch("DROP TABLE hold1").expect("writable");
    let mut begins_ms = unix_ms() - filled * rows;
    let first_ms = begins_ms;
    for part in 1..=15 {
        let names = ["hold", "short", "long"];
        let schema = names.iter().fold(schema.clone(), |sql, name| {
            sql.replace(&format!("{name}1"), &format!("{name}{part}"))
        });
        db.execute_batch(&schema).expect("room");
        db.execute("INSERT INTO part VALUES (?1, ?2, ?3)", [part, PART_BYTES + 1, begins_ms])
            .expect("room");
        if part == 1 || part > 16 - filled {
            insert(part, begins_ms, rows);
            begins_ms += rows;
        }
    }
    // Filling took a while. Add holds up to the present, because the tests query the last minute.
    insert(15, begins_ms, (unix_ms() - begins_ms).max(1));
    db.execute_batch("PRAGMA journal_mode=WAL").expect("writable");
    println!("{} holds in {} MiB", filled * rows, size() >> 20);
    first_ms
}

/// Starts a server with a full history and no usable temporary directory. Waits until it has
/// dropped the oldest part and recorded another hold. Also returns the result of [`fill`].
pub fn server_with_full_history(filled: i64, owner_bytes: usize) -> (Server, i64) {
    let mut server = Server::with(|serve| {
        serve.arg("--history=1GiB");
    });
    server.stop(libc::SIGTERM);
    let first_ms = fill(&server.data.join("history.db"), filled, owner_bytes);
    server.start_with(|serve| {
        serve.arg("--history=1GiB").env("SQLITE_TMPDIR", NO_TEMP_FILES);
    });
    let db = Connection::open(server.data.join("history.db")).expect("a SQLite file");
    let is_so = |sql: &str| db.query_row(sql, [], |row| row.get(0)).unwrap_or(false);
    // The server first checks the whole file, so the deadline grows with the file's size.
    let deadline = Instant::now() + PATIENCE * u32::try_from(filled).expect("a count");
    while !is_so("SELECT min(number) > 1 FROM part") {
        assert!(Instant::now() < deadline, "the oldest part was not dropped");
        server.run(["run", "first", "--", "sleep", "0.1"]).exits(0);
    }
    server.run(["run", "job", "--", "true"]).exits(0);
    until("the next hold is written", || is_so("SELECT count(*) FROM hold16 WHERE name = 'job'"));
    (server, first_ms)
}

/// The threads that write the history and the Raft log share SQLite's global mutexes. A
/// low-priority history writer could be starved while it holds one, and stall commits.
#[tokio::test]
async fn the_history_writer_has_the_priority_of_the_log_writer() {
    let cluster = Processes::start(1, &["--history=64MiB"]).await;
    eventually("the writer runs", async || {
        cluster.servers[0].data.join("history.db").exists().then_some(())
    })
    .await;
    let nice = |name: &str| {
        let threads =
            std::fs::read_dir(format!("/proc/{}/task", cluster.pid(0))).expect("the server runs");
        let mut stats = threads
            .flatten()
            .flat_map(|thread| std::fs::read_to_string(thread.path().join("stat")));
        let stat = stats.find(|stat| stat.contains(name)).expect("the thread exists");
        stat.split(' ').nth(18).expect("a nice value").to_owned()
    };
    assert_eq!(nice("(history)"), nice("(raft.db)"));
}

#[test]
fn a_full_history_needs_no_temporary_directory() {
    let (server, _) = server_with_full_history(1, 800);
    let found = server.run(["history", "--since=1m", "--limit=1", "--json"]).exits(0).json();
    assert_eq!(found["holds"][0]["name"], "job");
}

#[tokio::test]
async fn successive_holds_do_not_overlap_after_idle_periods() {
    let cluster = Processes::start_binary(1, &["--history=16MiB"], chosen_binary()).await;
    let mut client = RaftLockClient::new(cluster.channel(0).await.expect("it serves"));
    for hold in 0..1_000 {
        // A batch adds at most 400 ms, so cluster time falls slightly behind in each of these
        // idle periods.
        if hold % 200 == 100 {
            tokio::time::sleep(Duration::from_millis(450 + hold / 10)).await;
        }
        assert!(client.lock(raw::lock("job", "ann")).await.unwrap().into_inner().success);
        let unlock = UnlockRequest {
            resource_id: "job".into(),
            client_id: "ann".into(),
            ..Default::default()
        };
        assert!(client.unlock(unlock).await.unwrap().into_inner().success);
    }
    let all = async || {
        let history = ask(&cluster, 0, "history job --limit 1000 --json").exits(0).json();
        history["holds"].as_array().filter(|holds| holds.len() == 1_000).cloned()
    };
    let mut holds = eventually("all holds are recorded", all).await;
    holds.sort_by_key(|hold| hold["fencing_token"].as_u64());
    for pair in holds.windows(2) {
        let overlap_ms = pair[0]["held"]["to_ms"].as_i64().unwrap()
            - pair[1]["held"]["from_ms"].as_i64().unwrap();
        assert!(overlap_ms <= 2, "{overlap_ms} ms: {pair:?}");
    }
}
