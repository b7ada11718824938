//! `raftlock bench` prints results, cleans up its data, and rejects incompatible arguments.

use std::fs;
use std::path::Path;

use crate::support::cli::{finish, raftlock};
use serde_json::Value;

/// A temporary directory on a real disk, because `bench` rejects an in-memory data directory.
fn tempdir_on_disk() -> tempfile::TempDir {
    tempfile::tempdir_in(Path::new(env!("CARGO_TARGET_TMPDIR"))).expect("a directory")
}

fn lines(stdout: &str) -> Vec<Value> {
    stdout.lines().map(|line| serde_json::from_str(line).expect("a line is an object")).collect()
}

#[test]
fn the_pairs_workload_starts_its_own_servers_and_removes_their_data() {
    let dir = tempdir_on_disk();
    let mut command = raftlock(["bench", "pairs", "--clients", "1,8", "--secs", "1", "--json"]);
    // These variables are meant for some other server. The servers that `bench` starts must
    // ignore them.
    command.current_dir(dir.path()).env("RAFTLOCK_BOOTSTRAP_EXPECT", "5").env("NODE_ID", "7");
    let done = finish(command).exits(0);
    let is_debug_build = cfg!(debug_assertions) && std::env::var_os("PACKAGED_PROGRAM").is_none();
    assert_eq!(done.stderr.contains("warning: this debug build"), is_debug_build, "{done:?}");
    let rows = lines(&done.stdout);
    assert_eq!(rows.len(), 2);
    for (row, clients) in rows.iter().zip([1, 8]) {
        assert_eq!(
            (&row["workload"], &row["clients"], &row["nodes"]),
            (&"pairs".into(), &clients.into(), &3.into())
        );
        for field in [
            "ops",
            "per_s",
            "p50_us",
            "flush_us",
            "wal_bytes_per_op",
            "ops_per_batch",
            "cpu_s_server",
        ] {
            assert!(row[field].as_f64().is_some_and(|value| value > 0.0), "{field}: {row}");
        }
    }
    assert_eq!(
        fs::read_dir(dir.path()).expect("a directory").count(),
        0,
        "the servers' data is removed"
    );
}

#[test]
fn the_failover_workload_measures_the_gap_between_grants() {
    let dir = tempdir_on_disk();
    let mut command = raftlock(["bench", "failover", "--clients", "4", "--kills", "1", "--json"]);
    command.current_dir(dir.path());
    let rows = lines(&finish(command).exits(0).stdout);
    assert!(rows[0]["elections"].as_u64() >= Some(1), "{}", rows[0]);
    assert!(rows[0]["max_us"].as_u64() > Some(20_000), "no election starts sooner: {}", rows[0]);
}

#[test]
fn the_mixed_workload_runs_every_kind_of_operation() {
    let dir = tempdir_on_disk();
    // The mix is a cycle of 100 operations, and each client starts at a different offset, so even a
    // short run includes every kind.
    let mut command =
        raftlock(["bench", "mixed", "--clients", "100", "--secs", "1", "--local", "1", "--json"]);
    command.current_dir(dir.path());
    let rows = lines(&finish(command).exits(0).stdout);
    assert!(rows[0]["ops"].as_u64() >= Some(100), "every kind of operation ran: {}", rows[0]);
}

/// Runs a workload on its own servers, and checks that it has measured something.
fn assert_measures(workload: &str, arguments: &[&str]) {
    let dir = tempdir_on_disk();
    let mut command = raftlock(["bench", workload, "--json"]);
    command.args(arguments).current_dir(dir.path());
    let rows = lines(&finish(command).exits(0).stdout);
    assert_eq!(rows[0]["workload"], workload);
    assert!(rows.iter().all(|row| row["ops"].as_u64() > Some(0)), "{rows:?}");
}

#[test]
fn the_shared_workload_runs() {
    assert_measures("shared", &["--clients=4", "--secs=1", "--local=1"]);
}

#[test]
fn the_workloads_with_many_sessions_or_waiters_run() {
    for workload in ["expire", "sessions", "waiters"] {
        assert_measures(workload, &["--clients=20", "--secs=1", "--local=1"]);
    }
}

#[test]
fn incompatible_arguments_are_rejected() {
    for (arguments, text) in [
        (vec!["bench", "hot", "--rate", "5"], "--rate applies only to the pairs workload"),
        (vec!["bench", "hot", "--api", "unary"], "--api unary applies only to"),
        (vec!["bench", "failover", "--local", "1"], "--local 3"),
        (vec!["bench", "snapshot", "--local", "1"], "--local 3"),
        (vec!["bench", "floor", "--local", "0"], "the floor workload measures the local disk"),
        (vec!["bench", "failover", "--endpoints", "localhost:1"], "--local 3"),
        (vec!["bench", "pairs", "--endpoints", "localhost:port"], "localhost:port"),
        (vec!["bench", "pairs", "--clients", "0"], "--clients"),
    ] {
        let done = finish(raftlock(arguments)).exits(2);
        assert!(done.stderr.contains(text), "{done:?}");
    }
}
