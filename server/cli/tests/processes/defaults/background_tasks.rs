//! The background tasks of a successful command are part of its job.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::cli_support::{Running, Server, finish};
use crate::slow_fsync::compile_library;

/// A job whose two background tasks finish when the file `go` exists.
fn job(server: &Server, dir: &Path, command: &str) -> Command {
    let script = "task() { until [ -e go ]; do sleep 0.02; done; touch $1; }; task a & task b &";
    let mut job = server.command(command.split(' ').chain(["--", "sh", "-c", script]));
    job.current_dir(dir);
    job
}

/// Starts a job, and waits until its command has exited.
fn start(job: Command) -> Running {
    let job = Running::start(job);
    job.line(|line| line.contains("until its background tasks exit").then_some(()));
    job
}

fn is_done(server: &Server) -> bool {
    server.run(["get", "job", "--json"]).exits(0).json()["holders"][0]["done"] == true
}

#[test]
fn the_lock_is_held_until_the_background_tasks_have_finished() {
    let server = Server::start();
    for command in ["run job", "once job --keep=1h"] {
        let dir = tempfile::tempdir().unwrap();
        let mut job = start(job(&server, dir.path(), command));
        server.run(["lock", "job"]).exits(75);
        assert!(!is_done(&server));

        fs::write(dir.path().join("go"), "").unwrap();
        assert_eq!(job.wait().code(), Some(0));
        assert!(dir.path().join("a").exists() && dir.path().join("b").exists());
    }
    assert!(is_done(&server));
}

#[test]
fn a_signal_or_a_revocation_terminates_the_tasks_and_sets_no_mark() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let mut signaled = start(job(&server, dir.path(), "once job --keep=1h"));
    signaled.signal(libc::SIGTERM);
    assert_eq!(signaled.wait().code(), Some(128 + libc::SIGTERM));

    let mut revoked = start(job(&server, dir.path(), "once job --keep=1h"));
    server.run(["revoke", "job"]).exits(0);
    assert_eq!(revoked.wait().code(), Some(76));
    assert!(!is_done(&server));
}

#[test]
fn after_ten_minutes_the_tasks_are_terminated_and_the_job_fails_but_is_not_repeated() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let [library, jump] = ["jump.so", "jump"].map(|name| dir.path().join(name));
    compile_library(include_str!("clock_jump.c"), &library);
    let mut command = job(&server, dir.path(), "once job --keep=1h --ttl=24h");
    command.env("LD_PRELOAD", library).env("CLOCK_JUMP", &jump);
    let mut job = start(command);

    fs::write(jump, [0; 600]).unwrap();
    assert_eq!(job.wait().code(), Some(1));
    let errors = job.rest();
    assert!(errors.contains("(sh)") && errors.contains("`wait` for it or kill it"), "{errors}");
    assert!(is_done(&server));
}

#[test]
fn the_maximum_hold_time_shortens_the_wait_and_the_job_is_not_repeated() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let job = job(&server, dir.path(), "once job --keep=1h --max-hold=2s");
    finish(job).exits(1).complains(&["`wait` for it or kill it"]);
    assert!(is_done(&server));
}
