//! What `run`, `once` and `elect` do, and say, when a job hangs, is skipped, or cannot reach
//! the cluster.

#![cfg(target_os = "linux")]

use std::process::Command;

use crate::support::Processes;
use crate::support::cli::{Done, Running, Server, finish, raftlock, until};
use crate::support::run::{Held, PRINT_ALIVE, RUN_FOREVER, STUBBORN, is_dead};

fn run(server: &Server, line: &str) -> Done {
    server.run(line.split(' '))
}

fn shell(server: &Server, line: &str, script: &str) -> Command {
    server.command(line.split(' ').chain(["--", "sh", "-c", script]))
}

fn until_queued(server: &Server, name: &str, count: u64) {
    until("they wait", || {
        server.run(["get", name, "--json"]).exits(0).json()["queue_length"] == count
    });
}

fn says(process: &Running, text: &str) {
    process.line(|line| line.contains(text).then_some(()));
}

#[test]
fn max_hold_kills_a_hung_command_before_the_next_holder_starts() {
    let server = Server::start();
    let mut held =
        Held::start(shell(&server, "run k --ttl 1h --max-hold 3s --kill-after 1s", STUBBORN));
    let mut next = shell(&server, "run k --wait 1m", PRINT_ALIVE);
    next.arg("sh").args(held.all_three().map(|process| process.to_string()));
    assert_eq!(finish(next).exits(0).stdout, "");
    assert_eq!(held.run.wait().code(), Some(76));
    says(&held.run, "reached its maximum hold time of 3s");
}

#[test]
fn max_hold_limits_the_grace_period_to_one_ttl() {
    let server = Server::start();
    for flag in ["", " --signal-command-only"] {
        let line = format!("run k --ttl 5s --max-hold 3s --kill-after 1h{flag}");
        let mut held = Held::start(shell(&server, &line, STUBBORN));
        let all = held.all_three();
        assert_eq!(held.run.wait().code(), Some(76));
        assert!(all.into_iter().all(is_dead));
    }
}

#[test]
fn max_hold_sets_no_done_mark_and_applies_the_lock_delay() {
    let server = Server::start();
    let graceful = "trap 'exit 0' TERM; while :; do sleep 0.05; done";
    finish(shell(&server, "once k --keep 1h --max-hold 1s", graceful)).exits(76);
    assert_eq!(
        run(&server, "once k --keep 1h --max-hold 1h --wait 0 -- echo ran").exits(0).stdout,
        "ran\n"
    );
    finish(shell(&server, "run delayed --max-hold 1s --lock-delay 1m", graceful)).exits(76);
    run(&server, "lock delayed").exits(75);
    run(&server, "run k --max-hold 0 -- true").exits(2).complains(&["greater than 0"]);
}

#[test]
fn elect_rejoins_the_queue_at_its_maximum_hold_time() {
    let server = Server::start();
    let leader = Running::printing(shell(
        &server,
        "elect k --ttl 1h --max-hold 1s",
        "echo $RAFTLOCK_FENCING_TOKEN; exec sleep 600",
    ));
    let [first, second] = [(); 2].map(|()| leader.line(|line| line.parse::<u64>().ok()));
    assert!(first < second);
}

#[test]
fn the_conflict_exit_code_applies_only_to_a_lock_that_is_held() {
    let server = Server::start();
    run(&server, "run k --wait 0 --conflict-exit-code 0 -- false").exits(1);
    run(&server, "lock k --ttl 1h").exits(0);
    for wait in ["0", "2s"] {
        let skipped =
            run(&server, &format!("run k --wait {wait} --conflict-exit-code 0 -- echo ran"))
                .exits(0);
        assert_eq!(skipped.stdout + &skipped.stderr, "");
    }
    run(&server, "run k --wait 0 --conflict-exit-code 3 -- true")
        .exits(3)
        .complains(&["is held by"]);

    let mut waiting =
        Running::start(shell(&server, "run k --wait 6s --conflict-exit-code 0", "true"));
    until_queued(&server, "k", 1);
    server.signal(libc::SIGSTOP);
    run(&server, "run k --wait 0 --conflict-exit-code 0 -- true").exits(69);
    assert!(!waiting.wait().success());
}

#[test]
fn the_conflict_exit_code_applies_after_a_stall_during_the_wait() {
    let server = Server::start();
    run(&server, "lock k --ttl 1h").exits(0);
    let mut waiting =
        Running::start(shell(&server, "run k --wait 10s --conflict-exit-code 0", "false"));
    until_queued(&server, "k", 1);
    // Cluster time stops, so the client's wait ends before the server's.
    server.signal(libc::SIGSTOP);
    std::thread::sleep(std::time::Duration::from_secs(3));
    server.signal(libc::SIGCONT);
    assert_eq!((waiting.wait().code(), waiting.rest()), (Some(0), String::new()));
}

#[test]
fn a_job_that_shares_its_name_with_a_more_frequent_one_is_not_skipped_silently() {
    let server = Server::start();
    run(&server, "once sync --every 15m -- true").exits(0);
    for flags in ["--every 1d", "--every 1d --started-at 5m"] {
        run(&server, &format!("once sync {flags} -- false"))
            .exits(1)
            .complains(&["skipped sync", "its own name"]);
    }
    run(&server, "once late --every 1d --started-at 15h -- true").exits(0);
    for routine in
        ["sync --every 15m", "late --every 1d --started-at 14h", "late --every 1d --started-at 16h"]
    {
        assert_eq!(run(&server, &format!("once {routine} -- false")).exits(0).stderr, "");
    }
}

#[test]
fn a_lock_name_may_follow_the_dashes_unless_it_is_a_command() {
    let server = Server::start();
    run(&server, "run -- /bin/sh echo").exits(2).complains(&["which is a command"]);
    for intended in [
        "once --keep 1h -- restored true",
        "run -- -k echo",
        "run -- job:1 echo",
        "run -- /etc echo",
        "run k -- echo -- a",
        "run k echo -- a",
    ] {
        assert_eq!(run(&server, intended).exits(0).stderr, "");
    }
}

#[test]
fn run_says_why_it_lost_its_lock() {
    let server = Server::start();
    let paused = Held::start(shell(&server, "run paused --ttl 5s", RUN_FOREVER));
    let child = paused.process("child");
    paused.run.signal(libc::SIGSTOP);
    until("the watchdog kills the command", || is_dead(child));
    paused.run.signal(libc::SIGCONT);
    says(&paused.run, "this process was paused");

    let cut_off = Held::start(shell(&server, "run k --ttl 5s", RUN_FOREVER));
    cut_off.process("child");
    server.signal(libc::SIGSTOP);
    says(&cut_off.run, &format!("no server confirmed a renewal in time ({}", server.address));
}

#[test]
fn a_pause_just_as_the_command_starts_is_not_blamed_on_the_servers() {
    let server = Server::start();
    // The command stops its grandparent. With this many, some have not yet learned that their
    // command has started.
    let script = format!("read -r _ _ _ run _ < /proc/$PPID/stat; kill -STOP $run; {RUN_FOREVER}");
    let start = |number| Held::start(shell(&server, &format!("run k{number} --ttl 10s"), &script));
    for held in Vec::from_iter((0..24).map(start)) {
        let child = held.process("child");
        until("the watchdog kills the command", || is_dead(child));
        held.run.signal(libc::SIGCONT);
        let output = held.run.rest();
        assert!(output.contains("this process was paused"), "{output}");
    }
}

#[test]
fn waiters_report_an_outage_but_not_a_restart() {
    let mut server = Server::start();
    run(&server, "lock k --ttl 1h").exits(0);
    let waiting = Running::start(shell(&server, "once k --keep 1h", "true"));
    until_queued(&server, "k", 1);
    server.stop(libc::SIGTERM);
    server.start_with(|_| {});
    run(&server, "unlock k").exits(0);
    assert_eq!(waiting.rest(), "");

    run(&server, "lock held --ttl 1h").exits(0);
    let waiters = ["elect held", "once held --keep 1h"]
        .map(|line| Running::start(shell(&server, line, "true")));
    until_queued(&server, "held", 2);
    server.signal(libc::SIGSTOP);
    waiters
        .iter()
        .for_each(|waiter| says(waiter, "still waiting for held: could not reach a leader"));
    server.signal(libc::SIGCONT);
    waiters.iter().for_each(|waiter| says(waiter, "the cluster is available again"));
}

#[test]
fn a_waiter_reports_a_cluster_that_never_had_a_leader() {
    let mut cluster = Processes::alone();
    cluster.spawn_with(0, |serve| _ = serve.args(["--grant-after", "1h"]));
    until("the server listens", || cluster.log(0).contains("http=\""));
    let waiter = Running::start(raftlock([
        "run",
        "k",
        "--endpoints",
        &cluster.servers[0].listen,
        "--",
        "true",
    ]));
    says(&waiter, "still waiting for k");
}

#[test]
fn the_short_help_starts_with_the_main_flag_and_shows_the_real_default_owner() {
    for (command, first) in [("run", "--wait"), ("once", "--cron"), ("elect", "--ttl")] {
        let help = finish(raftlock([command, "-h"])).exits(0).stdout;
        assert_eq!(help.split_whitespace().find(|word| word.starts_with("--")), Some(first));
        assert!(help.contains("HOST:PID") && !help.contains("cli-client]"), "{help}");
    }
}
