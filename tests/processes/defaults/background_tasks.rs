//! The background tasks of a successful command are part of its job.

#![cfg(target_os = "linux")]

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::cli::{Running, Server, finish};
use crate::support::run::{Held, is_dead, kill};
use crate::support::slow_fsync::compile_library;
use crate::support::{signal_process, until_idle};

/// A job whose two background tasks finish when the files `go` and `a` exist. `timeout` moves the
/// second one to its own process group.
fn job(server: &Server, dir: &Path, command: &str) -> Command {
    let script = "(until [ -e go ]; do sleep 0.02; done; touch a) &
        timeout 1h sh -c 'until [ -e a ]; do sleep 0.02; done; touch b' &";
    let mut job = shell(server, command, script);
    job.current_dir(dir);
    job
}

/// Starts a task and a daemon, which write their process IDs into files. They exit with the test's
/// directory.
const LEFTOVERS: &str = r#"
    idle='echo $$ > $0.new; mv $0.new $0; while [ -e $0 ]; do sleep 0.05; done'
    sh -c "$idle" task > /dev/null 2>&1 &
    setsid sh -c "$idle" daemon > /dev/null 2>&1 &
    until [ -e task ] && [ -e daemon ]; do sleep 0.02; done
"#;

fn shell(server: &Server, command: &str, script: &str) -> Command {
    server.command(command.split(' ').chain(["--", "sh", "-c", script]))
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
fn a_task_in_its_own_process_group_is_waited_for() {
    let server = Server::start();
    let script = "timeout 1h sh -c 'until [ -e go ]; do sleep 0.02; done; touch finished' &";
    let mut job = Held::start(shell(&server, "once job --keep=1h", script));
    let notice = job.run.line(|line| Some(line.to_owned()));
    assert!(notice.contains("(timeout)") && notice.contains("keeping the lock"), "{notice}");

    fs::write(job.dir.path().join("go"), "").unwrap();
    assert_eq!(job.run.wait().code(), Some(0));
    assert!(job.has("finished"));
}

#[test]
fn a_task_that_starts_another_and_exits_is_not_missed() {
    let server = Server::start();
    // The daemon keeps the watchdog alive after the last task has exited.
    let script = "setsid sleep 600 &
        step() {
            if [ $1 = 0 ]; then sleep 1.2; echo finished; else step $(($1 - 1)) & fi
        }
        step 500 &";
    assert_eq!(finish(shell(&server, "run job", script)).exits(0).stdout, "finished\n");
}

#[test]
fn a_revocation_terminates_the_tasks_and_sets_no_mark() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let mut revoked = start(job(&server, dir.path(), "once job --keep=1h"));
    server.run(["revoke", "job"]).exits(0);
    assert_eq!(revoked.wait().code(), Some(76));
    assert!(!is_done(&server));
}

#[test]
fn a_signal_terminates_the_tasks_and_the_job_is_not_marked_done() {
    let server = Server::start();
    // A service manager signals the tasks too, so they may exit first.
    for (signal, signals_tasks) in
        [(libc::SIGTERM, false), (libc::SIGTERM, true), (libc::SIGQUIT, true)]
    {
        let mut job = Held::start(shell(&server, "once job --keep=1h", LEFTOVERS));
        job.run.line(|line| line.contains("until its background tasks exit").then_some(()));
        let leftovers = ["task", "daemon"].map(|name| job.process(name));

        job.run.signal(libc::SIGSTOP);
        if signals_tasks {
            leftovers.into_iter().for_each(kill);
        }
        job.run.signal(signal);
        job.run.signal(libc::SIGCONT);

        assert_eq!(job.run.wait().code(), Some(1));
        assert!(job.run.rest().contains("or use --leave-background"));
        assert!(leftovers.into_iter().all(is_dead));
        assert_eq!(server.run(["get", "job"]).stdout, "job is free\n");
    }
}

/// A closed terminal sends SIGHUP.
#[test]
fn a_hangup_or_a_reload_signal_leaves_the_tasks_running() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let mut job = start(job(&server, dir.path(), "once job --keep=1h"));
    for signal in [libc::SIGHUP, libc::SIGUSR1, libc::SIGUSR2] {
        job.signal(signal);
    }
    until_idle(job.id());

    fs::write(dir.path().join("go"), "").unwrap();
    assert_eq!(job.wait().code(), Some(0));
    assert!(dir.path().join("b").exists() && is_done(&server));
}

/// As with `systemctl kill -s HUP`.
#[test]
fn a_task_that_a_reload_signal_to_all_processes_kills_is_not_marked_done() {
    let server = Server::start();
    let mut job = Held::start(shell(&server, "once job --keep=1h", LEFTOVERS));
    job.run.line(|line| line.contains("until its background tasks exit").then_some(()));

    job.run.signal(libc::SIGUSR1);
    signal_process(job.process("task").cast_unsigned(), libc::SIGUSR1);

    assert_eq!(job.run.wait().code(), Some(1));
    assert!(job.run.rest().contains("killed a background task"));
    assert!(!is_done(&server));
}

#[test]
fn the_lock_delay_applies_after_tasks_are_terminated() {
    for command in ["run job --lock-delay=60s", "once job --keep=1h --lock-delay=60s"] {
        let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
        let mut job = start(job(&server, dir.path(), command));
        job.signal(libc::SIGTERM);
        assert_eq!(job.wait().code(), Some(1));

        server.run(["lock", "job"]).exits(75);
        assert!(!is_done(&server));
    }
}

#[test]
fn a_value_after_a_switch_is_not_taken_for_the_command() {
    let server = Server::start();
    let run = |line: &str| server.run(line.split(' '));
    for line in [
        "once job --keep=1h --leave-background true ./job.sh",
        "once job --keep=1h --leave-background true -- ./job.sh",
        "run job --shared false ./job.sh",
        "elect job --signal-command-only true ./job.sh",
    ] {
        run(line).exits(2).complains(&["takes no value"]);
    }
    assert!(!is_done(&server));

    run("run job --leave-background true").exits(0);
    run("run job -- true ./job.sh").exits(0);
    assert_eq!(run("run job echo log -- path").exits(0).stdout, "log -- path\n");
}

#[test]
fn leave_background_spares_tasks_and_daemons_after_a_success() {
    let server = Server::start();
    for command in ["run job --leave-background", "once job --keep=1h --leave-background"] {
        let mut job = Held::start(shell(&server, command, LEFTOVERS));
        assert_eq!(job.run.wait().code(), Some(0));
        assert_eq!(job.run.rest(), "");
        assert!(!is_dead(job.process("task")) && !is_dead(job.process("daemon")));
    }
    assert!(is_done(&server));
}

#[test]
fn leave_background_spares_nothing_after_a_failure_or_a_signal() {
    let server = Server::start();
    let graceful = "trap 'exit 0' TERM; echo $$ > ready.new; mv ready.new ready; wait";
    for (ending, code) in [("exit 3", 3), (graceful, 128 + libc::SIGTERM)] {
        let command = "once job --keep=1h --leave-background";
        let mut job = Held::start(shell(&server, command, &format!("{LEFTOVERS}{ending}")));
        if ending == graceful {
            job.process("ready");
            job.run.signal(libc::SIGTERM);
        }

        assert_eq!(job.run.wait().code(), Some(code));
        assert!(is_dead(job.process("task")) && is_dead(job.process("daemon")));
        assert!(!is_done(&server));
    }
}

#[test]
fn leave_background_has_no_variable_and_elect_rejects_it() {
    let server = Server::start();
    let mut command = shell(&server, "run job", "setsid sleep 600 &");
    command.env("RAFTLOCK_LEAVE_BACKGROUND", "true");
    finish(command).exits(0).complains(&["terminating leftover", "use --leave-background"]);

    let elect = shell(&server, "elect job --leave-background", "true");
    finish(elect).exits(2).complains(&["--leave-background"]);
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
