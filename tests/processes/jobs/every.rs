//! `raftlock once --every` runs a job that is due, even after an outage or a restore, and reports
//! unexpected skips.
//!
//! A successful run leaves a done mark on its lock, which makes later runs skip the job until it is
//! due again. `--started-at` backdates a run, so that no test has to wait for a whole period.

#![cfg(target_os = "linux")]

use std::time::Duration;

use tokio::time::Instant;

use crate::cli::incidents::{list_stopped, paste};
use crate::support::Processes;
use crate::support::cli::{Done, Running, Server, finish, raftlock, until};

fn every(server: &Server, flags: &str) -> Done {
    server.run(format!("once job --every {flags} -- echo ran").split(' ')).exits(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_between_two_runs_skips_neither() {
    let mut processes = Processes::start(1, &[]).await;
    let line = format!(
        "once job --every 12s --min-gap 3s --endpoints {} -- echo ran",
        processes.servers[0].listen
    );
    assert_eq!(finish(raftlock(line.split(' '))).exits(0).stdout, "ran\n");
    let due = Instant::now() + Duration::from_secs(3);
    // The server is down until the job is due. Downtime does not count toward the expiry of a done
    // mark, so the mark still exists after the restart. The job must run anyway, because it is due
    // by the wall clock.
    processes.kill(0);
    tokio::time::sleep_until(due).await;
    processes.spawn(0);
    assert_eq!(finish(raftlock(line.split(' '))).exits(0).stdout, "ran\n");
}

#[test]
fn an_hourly_trigger_runs_a_daily_job_once_a_day() {
    let server = Server::start();
    let trigger = |hours_ago: &u32| {
        let outcome = every(&server, &format!("1d --min-gap 1410m --started-at {hours_ago}h"));
        assert!(!outcome.stderr.contains("skipped"), "{}", outcome.stderr);
        outcome.stdout == "ran\n"
    };
    assert_eq!(Vec::from_iter((0..=24).rev().filter(trigger)), [24, 0]);
}

#[test]
fn a_skip_after_half_a_period_fails_unless_the_gap_is_explicit() {
    let server = Server::start();
    assert_eq!(every(&server, "1d --started-at 13h").stdout, "ran\n");
    for flags in ["1d --started-at 2h", "1d --min-gap 20h"] {
        let skipped = every(&server, flags);
        assert_eq!((skipped.stdout.as_str(), skipped.stderr.as_str()), ("", ""), "{flags}");
    }

    let missed = server.run("once job --every 1d -- echo ran".split(' ')).exits(1);
    let missed = missed.complains(&["skipped job", "started 1", "--started-at", "--min-gap"]);
    assert_eq!(missed.stdout, "");
    assert_eq!(every(&server, "1d --min-gap 12h").stdout, "ran\n");
}

#[test]
fn a_shorter_period_replaces_a_done_mark_unless_the_keep_flag_set_it() {
    let server = Server::start();
    assert_eq!(every(&server, "1d --started-at 1h").stdout, "ran\n");
    assert_eq!(
        (every(&server, "1h").stdout, every(&server, "1h").stdout),
        ("ran\n".into(), String::new())
    );

    server.run(["revoke", "job"]).exits(0);
    server.run(["once", "job", "--keep", "1d", "--", "true"]).exits(0);
    assert_eq!(every(&server, "12s --min-gap 1s --started-at 2999-01-01").stdout, "");
}

#[test]
fn the_restore_script_keeps_the_start_time_of_a_periodic_run() {
    let mut old = Server::start();
    every(&old, "1d --min-gap 22h --started-at 13h");
    old.stop(libc::SIGTERM);
    let script = list_stopped(&old, &["--commands"]).stdout;
    assert!(script.contains("--every 1day --min-gap 22h --started-at 2"), "{script}");

    let new = Server::start();
    assert_eq!(paste(&script, &new).exits(0).stderr, "");
    let left =
        new.run(["get", "job", "--json"]).exits(0).json()["holders"][0]["remaining_ms"].as_u64();
    assert_eq!(left.map(|ms| ms.div_ceil(3_600_000)), Some(9));
    assert_eq!(every(&new, "1d --min-gap 14h").stdout, "");
    assert_eq!(every(&new, "1d --min-gap 12h").stdout, "ran\n");
}

#[test]
fn an_invalid_period_or_gap_is_rejected_before_anything_runs() {
    for (flags, complaint) in [
        ("--every 1d --min-gap 1d", "less than --every (1day), got 1day"),
        ("--every 1d --min-gap 30ms", "got 30ms"),
        ("--keep 1d --min-gap 1h", "--keep"),
        ("--every 367d", "366d, got 367d"),
    ] {
        let line = format!("once job {flags} -- echo ran");
        assert_eq!(finish(raftlock(line.split(' '))).exits(2).complains(&[complaint]).stdout, "");
    }
}

#[test]
fn a_start_so_old_that_the_next_run_is_due_gets_a_warning() {
    let server = Server::start();
    let ran = every(&server, "1d --started-at 21h");
    assert_eq!(ran.complains(&["--started-at", "already due"]).stdout, "ran\n");
    let ran = every(&server, "1d --min-gap 22h --started-at 21h");
    assert!(!ran.stderr.contains("already due"), "{}", ran.stderr);
}

#[test]
fn a_backlog_runs_once_and_the_coalesced_run_only_warns() {
    let server = Server::start();
    server.run(["lock", "job", "--ttl=1h"]).exits(0);
    let queue = |started_at, place: u64| {
        let line =
            ["once", "job", "--every=1d", "--started-at", started_at, "sh", "-c", "echo ran >&2"];
        let run = Running::start(server.command(line));
        until("it waits", || server.run(["get", "job", "--json"]).json()["queue_length"] == place);
        run
    };
    let mut yesterday = queue("24h", 1);
    let mut today = queue("0", 2);
    server.run(["unlock", "job"]).exits(0);

    assert_eq!([yesterday.wait().code(), today.wait().code()], [Some(0); 2]);
    assert!(yesterday.rest().lines().any(|line| line == "ran"));
    let warning = today.rest();
    assert!(warning.contains("coalesced") && warning.lines().count() == 1, "{warning}");
}
