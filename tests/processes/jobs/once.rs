//! `raftlock once`: one of many hosts runs the command. If it succeeds, the lock is marked done, so
//! that no host runs it again.

#![cfg(target_os = "linux")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use raftlock_harness::http::metric;
use raftlock_harness::proxy::Proxy;

use crate::support::Processes;
use crate::support::cli::{Running, Server, finish, raftlock, sh, until};
use crate::support::run::{Held, PRINT_ALIVE, RUN_FOREVER, STUBBORN, is_dead, state};

/// A command that appends a line to the file `started`, and exits when the test creates the
/// file `end`.
const WORK: &str = "echo $$ >> started; while ! [ -e end ]; do sleep 0.01; done";

fn once(server: &Server, flags: &[&str], script: &str) -> Command {
    let mut command = server.command(["once", "job", "--keep", "1h"]);
    command.args(flags).args(["--", "sh", "-c", script]);
    command
}

/// The number of waiters for the lock `job`.
fn waiting(server: &Server) -> Option<u64> {
    server.run(["get", "job", "--json"]).exits(0).json()["queue_length"].as_u64()
}

/// How many times [`WORK`] has started in this directory.
fn starts(dir: &Path) -> usize {
    fs::read_to_string(dir.join("started")).unwrap_or_default().lines().count()
}

#[test]
fn one_host_runs_the_command_and_all_succeed() {
    let server = Server::start();
    let dir = tempfile::tempdir().expect("a directory");
    let host = |name: &str| {
        let mut command = once(&server, &["--id", name], WORK);
        command.current_dir(dir.path());
        command
    };
    let mut hosts: Vec<Running> =
        (1..=5).map(|number| Running::start(host(&format!("host-{number}")))).collect();
    until("one runs it and the others wait", || waiting(&server) == Some(4));
    fs::write(dir.path().join("end"), "").expect("a file");
    hosts.iter_mut().for_each(|host| assert_eq!(host.wait().code(), Some(0)));

    // No host may print anything, because cron would email the output.
    let late = finish(host("late")).exits(0);
    let printed = hosts.iter().map(Running::rest).collect::<String>() + &late.stdout + &late.stderr;
    assert_eq!((starts(dir.path()), printed.as_str()), (1, ""));
    assert_eq!(server.run(["list", "--json"]).exits(0).json()[0]["done"], true);
    assert!(server.run(["list"]).exits(0).stdout.contains(" done "));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_neither_skips_the_job_nor_runs_it_twice() {
    let mut processes = Processes::start(1, &[]).await;
    let once =
        ["once", "job", "--keep", "1h", "--endpoints", &processes.servers[0].listen.clone(), "--"];
    processes.kill(0);
    let mut command = raftlock(once);
    command.args(["sh", "-c", WORK]);
    let mut first = Held::start(command);
    first.run.line(|line| line.contains("retrying for up to 1m").then_some(()));
    processes.spawn(0);
    until("it runs", || first.has("started"));

    processes.kill(0);
    fs::write(first.dir.path().join("end"), "").expect("a file");
    first.run.line(|line| line.contains("cannot mark job done yet").then_some(()));
    processes.spawn(0);
    assert_eq!(first.run.wait().code(), Some(0));
    let mut second = raftlock(once);
    second.args(["echo", "ran"]);
    assert_eq!(finish(second).exits(0).stdout, "");
}

#[test]
fn a_command_that_fails_is_run_by_the_next_host() {
    let server = Server::start();
    let mut first = Held::start(once(&server, &[], &format!("{WORK}; exit 3")));
    until("the first runs it", || first.has("started"));
    let mut second = Held::start(once(&server, &[], "echo > started"));
    until("the second waits", || waiting(&server) == Some(1));
    fs::write(first.dir.path().join("end"), "").expect("a file");
    assert_eq!(first.run.wait().code(), Some(3));
    assert_eq!(second.run.wait().code(), Some(0));
    assert!(second.has("started"));
}

/// A command that exits with 0 when it is asked to stop.
const EXIT_0_ON_SIGTERM: &str =
    "trap 'exit 0' TERM; echo $$ > child.new; mv child.new child; while :; do sleep 0.05; done";

#[test]
fn a_command_stopped_by_sigterm_is_not_marked_done() {
    let server = Server::start();
    let mut first = Held::start(once(&server, &[], EXIT_0_ON_SIGTERM));
    first.process("child");
    first.run.signal(libc::SIGTERM);
    assert_eq!(first.run.wait().code(), Some(128 + libc::SIGTERM));
    assert_eq!(finish(once(&server, &[], "echo ran")).exits(0).stdout, "ran\n");
}

/// A service manager signals all processes of a service, so `once` may see its command exit before
/// it sees its own signal. The test runs ten processes, so that both orders are likely to occur.
#[test]
fn a_command_is_not_marked_done_if_all_processes_get_sigterm_together() {
    let server = Server::start();
    let at = |name: &str| server.command(["once", name, "--keep", "1h", "--", "sh", "-c"]);
    let start = |name: String| {
        let mut command = at(&name);
        command.arg(EXIT_0_ON_SIGTERM);
        (name, Held::start(command))
    };
    let mut all: Vec<_> = (0..10).map(|number| start(format!("job{number}"))).collect();
    for (_, held) in &all {
        let child = held.process("child");
        held.run.signal(libc::SIGSTOP);
        until("it is stopped", || state(held.run.id()) == Some('T'));
        // SAFETY: sends a signal to a process that this test has seen alive, and touches no memory.
        assert_eq!(unsafe { libc::kill(child, libc::SIGTERM) }, 0);
        until("the command has ended", || is_dead(child));
        held.run.signal(libc::SIGTERM);
        held.run.signal(libc::SIGCONT);
    }
    for (name, held) in &mut all {
        assert_eq!(held.run.wait().code(), Some(128 + libc::SIGTERM));
        let mut next = at(name);
        next.arg("echo ran");
        assert_eq!(finish(next).exits(0).stdout, "ran\n", "{name}");
    }
}

#[test]
fn if_raftlock_is_killed_its_command_dies_before_the_next_host_starts() {
    let server = Server::start();
    let mut first = Held::start(once(&server, &["--ttl", "5s"], STUBBORN));
    let all = first.all_three().map(|process| process.to_string());
    first.run.signal(libc::SIGKILL);
    first.run.wait();
    let mut second = once(&server, &[], PRINT_ALIVE);
    second.arg("sh").args(all);
    let second = finish(second).exits(0);
    assert_eq!((second.stdout.as_str(), second.stderr.as_str()), ("", ""));
}

#[test]
fn a_host_that_does_not_wait_reports_the_current_holder() {
    let server = Server::start();
    let first = Held::start(once(&server, &["--id", "host-1"], RUN_FOREVER));
    first.process("child");
    let second = finish(once(&server, &["--wait", "0"], "echo ran")).exits(75);
    assert_eq!(second.stdout, "");
    second.complains(&["job is held by host-1"]);
}

#[test]
fn an_invalid_retention_period_is_rejected_before_anything_runs() {
    for keep in ["0", "999ms", "367d"] {
        let done = finish(raftlock(["once", "job", "--keep", keep, "--", "echo", "ran"])).exits(2);
        assert_eq!(done.stdout, "");
        done.complains(&["--keep", "1s and 366d"]);
    }
}

#[test]
fn a_daily_job_is_marked_done_for_20_hours() {
    let server = Server::start();
    let line = ["once", "report", "--every", "1d", "--", "echo", "ran"];
    assert_eq!(server.run(line).exits(0).stdout, "ran\n");
    assert_eq!(server.run(line).exits(0).stdout, "");
    let left = server.run(["get", line[1], "--json"]).exits(0).json()["holders"][0]["remaining_ms"]
        .as_u64();
    let hours = left.expect("a number") as f64 / 3_600_000.0;
    assert!((19.9..=20.0).contains(&hours), "{hours}");
    server
        .run(["once", "x", "--every", "11s", "--", "true"])
        .exits(2)
        .complains(&["--every", "12s and 366d"]);
    server.run(["once", "x", "--", "true"]).exits(2).complains(&["--cron", "--every", "--keep"]);
}

#[test]
fn revoking_the_done_mark_lets_the_job_run_again() {
    let server = Server::start();
    let run = || finish(once(&server, &[], "echo ran")).exits(0).stdout;
    assert_eq!((run().as_str(), run().as_str()), ("ran\n", ""));
    assert_eq!(server.run(["revoke", "job"]).exits(0).stdout, "cleared the done mark of \"job\"\n");
    assert_eq!((run().as_str(), run().as_str()), ("ran\n", ""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_runs_once_even_if_the_leader_dies_before_confirming_the_done_mark() {
    let mut processes = Processes::start(3, &[]).await;
    let leader = processes.leader().await;
    let survivor = processes.servers[(leader + 1) % 3].listen.clone();
    let proxy = Proxy::to(&processes.servers[leader].listen);
    let at =
        |endpoint: &str| raftlock(["once", "job", "--keep", "1h", "--endpoints", endpoint, "--"]);
    let mut command = at(&proxy.address);
    command.args(["sh", "-c", WORK]);
    let mut first = Held::start(command);
    until("it runs", || first.has("started"));

    proxy.drop_responses();
    fs::write(first.dir.path().join("end"), "").expect("a file");
    let get =
        || finish(raftlock(["get", "job", "--json", "--endpoints", &survivor])).exits(0).json();
    until("the cluster knows that it is done", || get()["holders"][0]["done"] == true);
    processes.kill(leader);
    proxy.redirect(&survivor);
    proxy.heal();

    assert_eq!(first.run.wait().code(), Some(0));
    assert_eq!(starts(first.dir.path()), 1);
    let mut second = at(&survivor);
    second.args(["echo", "ran"]);
    assert_eq!(finish(second).exits(0).stdout, "");
}

#[test]
fn the_readme_example_runs_its_job_only_once() {
    let readme = include_str!("../../../README.md");
    let line = readme
        .lines()
        .find(|line| line.starts_with("raftlock once "))
        .expect("it is the second recipe");
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("a directory"));
    let report = dir.path().join("report.sh");
    fs::write(&report, "#!/bin/sh\necho >> started\n").expect("a file");
    fs::set_permissions(&report, fs::Permissions::from_mode(0o755)).expect("ours");
    for _host in 0..2 {
        let mut shell = sh(line);
        shell.env("RAFTLOCK_ENDPOINTS", &server.address).current_dir(dir.path());
        finish(shell).exits(0);
        assert_eq!(starts(dir.path()), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_limit_on_done_marks_is_announced_and_then_keeps_jobs_from_starting() {
    let cluster = Processes::start(1, &[]).await;
    let endpoints = cluster.endpoints();
    let run = |line: &str| {
        let mut command = raftlock(line.split(' '));
        command.env("RAFTLOCK_ENDPOINTS", &endpoints);
        finish(command)
    };
    run("limits sessions_max 20").exits(0);
    for number in 0..10 {
        assert_eq!(
            run("health").exits(0).stderr.contains("done marks use"),
            number >= 8,
            "{number}"
        );
        run(&format!("once job:{number} --keep 1h -- true")).exits(0);
    }
    for (name, value) in [("raftlock_done_marks", 10), ("raftlock_done_marks_usage_ratio", 1)] {
        assert_eq!(metric(&cluster.http(0), name).await, value);
    }
    assert_eq!(run("list --prefix job:3 --json").exits(0).json().as_array().map(Vec::len), Some(1));

    for period in ["--keep 1h", "--every 1h"] {
        let rejected = run(&format!("once job:10 {period} --wait 0 -- echo began"));
        assert_eq!(rejected.complains(&["was not started", "done marks"]).stdout, "");
    }
    run("once job:0 --keep 1h -- false").exits(0);
}
