//! `run`, `once` and `elect` as services: limited concurrency, reload signals, full quotas, and the
//! example systemd units.

#![cfg(target_os = "linux")]

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::support::cli::{Running, Server, finish, raftlock, until};
use crate::support::run::{Held, RUN_FOREVER, is_dead, parent, state};
use crate::support::{Processes, signal_process, tested_binary};

const RELOADS: [i32; 3] = [libc::SIGHUP, libc::SIGUSR1, libc::SIGUSR2];

/// Starts `raftlock` without a controlling terminal, as a service manager does.
fn service(mut command: Command) -> Held {
    // SAFETY: setsid(2) is async-signal-safe, and the closure allocates nothing.
    unsafe { command.pre_exec(|| rustix::process::setsid().map(drop).map_err(Into::into)) };
    Held::start(command)
}

fn running(server: &Server, flags: &[&str], script: &str) -> Command {
    server.command([flags, &["--", "sh", "-c", script]].concat())
}

fn until_counts(server: &Server, holders: u32, waiters: u32) {
    until("the lock has its holders and waiters", || {
        let lock = server.run(["get", "k", "--json"]).exits(0).json();
        lock["holder_count"] == holders && lock["queue_length"] == waiters
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_hosts_with_three_permits_run_three_at_a_time_through_a_leader_crash() {
    let mut cluster = Processes::start(3, &[]).await;
    let (endpoints, dir) = (cluster.endpoints(), tempfile::tempdir().expect("a directory"));
    let job = "echo + >> log; until [ -e go ]; do sleep 0.02; done; sleep 0.1; echo - >> log";
    let mut hosts = [(); 10].map(|()| {
        let mut run = raftlock([
            "run",
            "job",
            "--permits",
            "1/3",
            "--endpoints",
            &endpoints,
            "--",
            "sh",
            "-c",
            job,
        ]);
        run.current_dir(dir.path());
        Running::start(run)
    });
    let log = || fs::read_to_string(dir.path().join("log")).unwrap_or_default();
    until("three run and seven wait", || {
        let lock =
            finish(raftlock(["get", "job", "--json", "--endpoints", &endpoints])).exits(0).json();
        lock["queue_length"] == 7 && log().lines().count() >= 3
    });

    let leader = cluster.leader().await;
    cluster.kill(leader);
    fs::write(dir.path().join("go"), "").expect("a file");
    for host in &mut hosts {
        assert_eq!(host.wait().code(), Some(0), "{}", host.rest());
    }
    let (log, mut now) = (log(), 0);
    let concurrent = log.lines().map(|line| {
        now += if line == "+" { 1 } else { -1 };
        now
    });
    assert_eq!((concurrent.max(), log.lines().count()), (Some(3), 20), "{log}");
}

#[test]
fn shared_commands_and_several_leaders_run_together() {
    for (flags, holders) in
        [(&["run", "k", "--shared"][..], 3), (&["elect", "k", "--permits", "1/2"], 2)]
    {
        let server = Server::start();
        let _hosts = [(); 3].map(|()| Held::start(running(&server, flags, RUN_FOREVER)));
        until_counts(&server, holders, 3 - holders);
    }
}

#[test]
fn environment_variables_never_make_a_command_share_its_lock() {
    let server = Server::start();
    for (variable, value) in [("RAFTLOCK_SHARED", "1"), ("RAFTLOCK_PERMITS", "1/3")] {
        let mut run = server.command(["run", "k", "--", tested_binary(), "get", "k", "--json"]);
        run.env(variable, value);
        let done = finish(run).exits(0).complains(&[variable, "exclusively"]);
        assert_eq!(done.json()["holders"][0]["mode"], "exclusive");
    }
}

#[test]
fn flags_of_other_lock_tools_get_a_hint_with_the_equivalent() {
    for (line, tip) in [
        ("run -n job true", "--wait 0"),
        ("run -n=3 job true", "--permits 1/N"),
        ("run -w10 job true", "--wait TIME"),
        ("run -timeout=5s job true", "--wait TIME"),
        ("run job -c true", "sh -c"),
        ("lock job true", "raftlock run NAME -- CMD"),
        ("once job --every 1d --permits 1/3 -- true", "only an exclusive lock can be marked done"),
        ("once job --every 1d --shared -- true", "only an exclusive lock can be marked done"),
    ] {
        finish(raftlock(line.split(' '))).exits(2).complains(&[tip]);
    }
}

#[test]
fn waiting_commands_survive_reload_signals() {
    let server = Server::start();
    server.run(["lock", "k", "--ttl=1h"]).exits(0);
    let commands = [&["elect", "k"][..], &["run", "k"], &["once", "k", "--keep=1s"]];
    let mut waiting = Vec::new();
    for flags in commands {
        waiting.push(service(running(&server, flags, "echo > ran")));
        until_counts(&server, 1, waiting.len() as u32);
    }
    for held in &waiting {
        RELOADS.into_iter().for_each(|signal| held.run.signal(signal));
    }
    // This round trip to the server gives each process time to handle its signals.
    until_counts(&server, 1, 3);
    server.run(["unlock", "k"]).exits(0);
    for held in &mut waiting {
        assert_eq!(held.run.wait().code(), Some(0), "{}", held.run.rest());
        assert!(held.has("ran"));
    }
}

#[test]
fn a_reelected_command_still_receives_reload_signals() {
    let server = Server::start();
    let leader = service(running(
        &server,
        &["elect", "k"],
        &format!("trap 'echo > reloaded' HUP; {RUN_FOREVER}"),
    ));
    leader.process("child");
    fs::remove_file(leader.dir.path().join("child")).expect("it exists");
    server.run(["revoke", "k"]).exits(0);
    leader.process("child");
    leader.run.signal(libc::SIGHUP);
    until("the command reloads", || leader.has("reloaded"));
}

#[test]
fn a_service_drains_its_workers_after_a_revocation_or_the_maximum_hold_time() {
    const DRAINS: &str = r#"
        (until [ -e drain ]; do sleep 0.05; done; echo > drained) &
        trap "echo > drain; wait $!; exit" TERM
        sleep 600 &
        echo $! > leftover.new; mv leftover.new leftover
        wait
    "#;
    let server = Server::start();
    for (limit, is_revoked) in [("--max-hold=1h", true), ("--max-hold=3s", false)] {
        let flags = ["run", "k", "--signal-command-only", "--ttl=1h", "--kill-after=1h", limit];
        let mut held = service(running(&server, &flags, DRAINS));
        let leftover = held.process("leftover");
        if is_revoked {
            server.run(["revoke", "k"]).exits(0);
        }
        assert_eq!(held.run.wait().code(), Some(76));
        assert!(held.has("drained") && is_dead(leftover), "{limit}");
    }
}

#[test]
fn commands_wait_out_a_full_lock_table() {
    let server = Server::start();
    server.run(["limits", "locks_max", "1"]).exits(0);
    server.run(["lock", "other", "--ttl=1h"]).exits(0);
    server.run(["run", "a", "--", "true"]).exits(1).complains(&["limit"]);
    server.run(["run", "a", "--wait=1s", "--", "true"]).exits(1).complains(&["retrying"]);

    let commands = [&["elect", "a"][..], &["run", "b", "--wait=1h"], &["once", "c", "--keep=1s"]];
    let mut waiting = commands.map(|flags| Held::start(running(&server, flags, "echo > ran")));
    for held in &waiting {
        held.run.line(|line| (line.contains("limit") && line.ends_with("retrying")).then_some(()));
    }
    server.run(["limits", "locks_max", "10"]).exits(0);
    for held in &mut waiting {
        assert_eq!(held.run.wait().code(), Some(0));
        assert!(held.has("ran"));
    }
}

/// Runs the unit's command line, and signals the processes that systemd would signal for
/// its `KillMode`.
#[test]
fn stopping_an_example_unit_signals_the_command_once_and_frees_the_lock() {
    const COUNTS_SIGTERM: &str = "trap 'echo TERM >> signals' TERM; echo $$ > child.new; mv child.new child; \
                                  until [ -e exit ]; do sleep 0.02; done";
    let server = Server::start();
    for (unit, code) in [
        (include_str!("../../../deploy/systemd/raftlock-elect.service"), 0),
        (include_str!("../../../deploy/systemd/raftlock-once.service"), 143),
    ] {
        let setting =
            |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        let words = setting("ExecStart").and_then(shlex::split).expect("a command");
        let flags =
            Vec::from_iter(words[1..].iter().map(String::as_str).take_while(|word| *word != "--"));
        let mut held = service(running(&server, &flags, COUNTS_SIGTERM));
        let command = held.process("child");
        let signals = || {
            fs::read_to_string(held.dir.path().join("signals")).unwrap_or_default().lines().count()
        };
        held.run.signal(libc::SIGTERM);
        until("the command gets SIGTERM", || signals() > 0);
        if setting("KillMode") != Some("mixed") {
            [parent(command), command]
                .into_iter()
                .for_each(|id| signal_process(id.cast_unsigned(), libc::SIGTERM));
        }
        fs::write(held.dir.path().join("exit"), "").expect("a file");
        assert_eq!(held.run.wait().code(), Some(code));
        assert_eq!(signals(), 1);
        assert_eq!(server.run(["get", flags[1], "--json"]).exits(0).json()["holder_count"], 0);
    }
}

/// A service that creates a file for each SIGTSTP and SIGWINCH, like Sidekiq or Apache.
const HANDLES_TSTP_AND_WINCH: &str = "trap ': > quiet' TSTP; trap ': > graceful' WINCH
    echo $$ > child.new; mv child.new child; while :; do sleep 0.05; done";

#[test]
fn without_a_terminal_sigtstp_reaches_the_service_and_stops_no_candidate() {
    let server = Server::start();
    let mut leader = service(running(&server, &["elect", "k"], HANDLES_TSTP_AND_WINCH));
    leader.process("child");
    let standby = service(running(&server, &["elect", "k"], HANDLES_TSTP_AND_WINCH));
    until_counts(&server, 1, 1);

    leader.run.signal(libc::SIGTSTP);
    standby.run.signal(libc::SIGTSTP);
    until("the service gets the signal", || leader.has("quiet"));

    leader.run.signal(libc::SIGTERM);
    assert_eq!(leader.run.wait().code(), Some(143));
    standby.process("child");
    assert!(!standby.has("quiet"));
}

#[test]
fn without_a_terminal_a_leader_stops_if_sigtstp_stops_its_command() {
    // A nested `run`, like many programs, handles SIGTSTP and then stops itself with SIGSTOP.
    for handler in ["trap - TSTP", "trap 'kill -STOP $$' TSTP"] {
        let server = Server::start();
        let script = format!(
            "{handler}; sleep 600 & echo $$ > child.new; mv child.new child; while :; do wait; done"
        );
        let leader = service(running(&server, &["elect", "k"], &script));
        let processes = [leader.run.id(), leader.process("child")];

        leader.run.signal(libc::SIGTSTP);
        until("both are stopped", || processes.map(state) == [Some('T'); 2]);
        leader.run.signal(libc::SIGCONT);
        until("both run", || !processes.map(state).contains(&Some('T')));
    }
}

#[test]
fn without_a_terminal_an_early_sigcont_resumes_the_command() {
    let server = Server::start();
    let script = "trap 'kill -CONT $(cat run)' TSTP; trap ': > resumed' CONT
        echo $$ > child.new; mv child.new child; until [ -e resumed ]; do sleep 0.05; done";
    let mut job = service(running(&server, &["run", "k"], script));
    job.process("child");
    fs::write(job.dir.path().join("run"), job.run.id().to_string()).expect("a file");

    job.run.signal(libc::SIGTSTP);
    assert_eq!(job.run.wait().code(), Some(0));
}

/// Under `once`, a service that stops gracefully would be marked done.
#[test]
fn only_elect_forwards_sigwinch() {
    let server = Server::start();
    let leader = service(running(&server, &["elect", "k"], HANDLES_TSTP_AND_WINCH));
    let job = service(running(&server, &["once", "job", "--keep=1h"], HANDLES_TSTP_AND_WINCH));
    leader.process("child");
    job.process("child");
    let standby = service(running(&server, &["elect", "k"], HANDLES_TSTP_AND_WINCH));
    until_counts(&server, 1, 1);

    for held in [&leader, &job, &standby] {
        held.run.signal(libc::SIGWINCH);
    }
    until("the leader's service gets the signal", || leader.has("graceful"));

    // A later signal shows that the job's command has had time to get the first.
    job.run.signal(libc::SIGTSTP);
    until("the job gets the later signal", || job.has("quiet"));
    assert!(!job.has("graceful"));
    until_counts(&server, 1, 1);
}
