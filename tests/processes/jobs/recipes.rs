//! Runs the shell recipes in the guides, as printed, under the failure that each one handles.

#![cfg(target_os = "linux")]

use std::path::Path;
use std::process::Command;

use jiff::civil::date;
use jiff::tz::TimeZone;
use tempfile::TempDir;

use crate::support::cli::{Done, Running, Server, clean_command, finish, until};
use crate::support::shifted_clock::ShiftedClock;
use crate::support::tested_binary;

const GUIDES: [&str; 3] = [
    include_str!("../../../docs/guides/command-line.md"),
    include_str!("../../../docs/guides/cron-jobs.md"),
    include_str!("../../../docs/guides/leader-election.md"),
];

/// The shell block that contains `text`.
fn recipe(text: &str) -> &'static str {
    let mut blocks = GUIDES
        .iter()
        .flat_map(|guide| guide.split("```"))
        .filter_map(|block| block.strip_prefix("sh\n"));
    blocks.find(|block| block.contains(text)).expect("a guide has the recipe")
}

struct Host {
    server: Server,
    dir: TempDir,
    /// Starts at 02:00, so that no test crosses a scheduled time.
    clock: ShiftedClock,
}

impl Host {
    fn with(scripts: &[(&str, &str)]) -> Host {
        let server = Server::start();
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let zone = TimeZone::try_system_with_tz_env(None).unwrap_or(TimeZone::UTC);
        let monday_night = zone.to_timestamp(date(2027, 1, 11).at(2, 0, 0, 0)).expect("a time");
        let clock = ShiftedClock::set_to(monday_night, dir.path());
        let host = Host { server, dir, clock };

        // A file that this process wrote could still be open in another test's fork, and so could
        // not be executed.
        for (name, body) in scripts {
            host.run(&format!("cat > {name} <<'END'\n#!/bin/sh\n{body}\nEND\nchmod +x {name}"))
                .exits(0);
        }
        host
    }

    fn command(&self, script: &str) -> Command {
        let binaries = Path::new(tested_binary()).parent().expect("a directory");
        let path =
            format!(".:{}:{}", binaries.display(), std::env::var("PATH").expect("PATH is set"));
        let mut command = clean_command("bash".as_ref(), ["-c", script]);
        command
            .current_dir(&self.dir)
            .env("PATH", path)
            .env("RAFTLOCK_ENDPOINTS", &self.server.address)
            .env_remove("TZ")
            .env_remove("CRON_TZ");
        self.clock.apply(&mut command);
        command
    }

    fn run(&self, script: &str) -> Done {
        finish(self.command(script))
    }

    fn start(&self, line: &str) -> Running {
        Running::start(self.command(&format!("exec {line}")))
    }

    fn until_exists(&self, name: &str) {
        until(name, || self.dir.path().join(name).exists());
    }
}

#[test]
fn the_crontab_lines_run_their_job_once() {
    for (text, time) in [("PATH=", "2027-01-11T02:00:00"), ("CRON_TZ=", "T02:00:00+01:00")] {
        let host = Host::with(&[("report.sh", "echo $RAFTLOCK_SCHEDULED_TIME")]);
        let (_, line) = recipe(text).rsplit_once("* raftlock ").expect("a crontab line");
        assert!(!line.contains('%'), "cron would end the command there");
        let line = &format!("raftlock {line}");

        let printed = host.run(line).exits(0).stdout;
        assert!(printed.contains(time), "{printed}");
        let skipped = host.run(line).exits(0);
        assert_eq!(skipped.stdout + &skipped.stderr, "");
    }
}

#[test]
fn a_run_is_skipped_silently_while_the_lock_is_held() {
    let (host, line) = (Host::with(&[("sync.sh", "echo synced")]), recipe("--conflict-exit-code"));
    assert_eq!(host.run(line).exits(0).stdout, "synced\n");
    host.run("raftlock lock sync --ttl 1h").exits(0);
    let skipped = host.run(line).exits(0);
    assert_eq!(skipped.stdout + &skipped.stderr, "");
}

#[test]
fn a_hung_job_is_terminated_and_runs_again() {
    for name in ["backup.sh", "report.sh"] {
        let host = Host::with(&[(name, "sleep ${HANG:-0} && echo finished")]);
        let line = recipe(&format!("--max-hold 1h -- ./{name}"));
        assert_eq!(
            host.run(&format!("HANG=600 {}", line.replace("1h", "1s"))).exits(76).stdout,
            ""
        );
        assert_eq!(host.run(line).exits(0).stdout, "finished\n");
    }
}

#[test]
fn the_manual_script_releases_only_its_own_lock() {
    let script = recipe("trap ");
    let host =
        Host::with(&[("migrate.sh", "eval \"${FAULT:-}\""), ("restart.sh", "echo restarted")]);
    let restarts = |fault: &str, code| {
        host.run(&format!("export FAULT='{fault}'\n{script}"))
            .exits(code)
            .stdout
            .contains("restarted")
    };
    assert!(!restarts("exit 3", 3));
    assert!(restarts("", 0));
    assert!(!restarts(
        "raftlock revoke deploy --now; raftlock lock deploy --id cli-client --ttl 1h",
        75
    ));
    assert!(!restarts("", 75));
    host.run("raftlock unlock deploy").exits(0);
}

#[test]
fn nested_jobs_both_run_but_never_overlap() {
    let host = Host::with(&[
        ("incremental.sh", "touch busy; until [ -e go ]; do sleep 0.05; done; rm busy"),
        ("full.sh", "[ ! -e busy ] && touch full"),
    ]);
    let (full, incremental) = recipe("./full.sh").split_once('\n').expect("two lines");
    let mut first = host.start(incremental);
    host.until_exists("busy");
    let mut second = host.start(full);
    until("the full job waits", || {
        host.run("raftlock get sync --json").json()["queue_length"] == 1
    });
    host.run("touch go").exits(0);
    assert!(first.wait().success() && second.wait().success());
    host.until_exists("full");
}

#[test]
fn a_pipeline_on_three_hosts_leaves_the_backup_intact() {
    let host =
        Host::with(&[("pg_dump", "echo $ROWS; exit $CODE"), ("upload.sh", "cp $1 uploaded.gz")]);
    host.run("echo yesterday | gzip > uploaded.gz").exits(0);
    // The first host's dump fails midway, the second host takes over, and the third skips the job.
    for (rows, code, backup) in
        [("partial", 3, "yesterday\n"), ("today", 0, "today\n"), ("late", 0, "today\n")]
    {
        host.run(&format!("export ROWS={rows} CODE={code}\n{}", recipe("pg_dump"))).exits(code);
        assert_eq!(host.run("gzip -dc uploaded.gz").exits(0).stdout, backup);
    }
}

#[test]
fn the_heartbeat_is_sent_only_for_a_job_that_has_succeeded() {
    let host = Host::with(&[("report.sh", "exit $CODE"), ("curl", "echo heartbeat")]);
    let sent =
        [1, 0, 1].map(|code| host.run(&format!("CODE={code} {}", recipe("HEARTBEAT_URL"))).stdout);
    assert_eq!(sent, ["", "heartbeat\n", "heartbeat\n"]);
}

#[test]
fn an_elected_service_can_drain_its_worker() {
    let host = Host::with(&[
        ("scheduler", "trap 'touch drain' TERM; worker & wait; wait"),
        ("worker", "touch began; until [ -e drain ]; do sleep 0.05; done; touch drained"),
    ]);
    let mut leader = host.start(recipe("--signal-command-only"));
    host.until_exists("began");
    leader.signal(libc::SIGTERM);
    assert!(leader.wait().success());
    host.until_exists("drained");
}
