//! `raftlock run`: exit codes, signals, and the guarantee that the command is dead before another
//! client can get the lock.
//!
//! The watchdog is a helper process between `run` and the command. It kills the command if `run`
//! dies or freezes.

#![cfg(target_os = "linux")]

use std::fs;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use raftlock_harness::proxy::Proxy;

use crate::support::cli::{Running, Server, dead_endpoint, finish, raftlock, until};
use crate::support::run::{
    Held, KILLED_BY_LEASE, PRINT_ALIVE, RUN_FOREVER, STUBBORN, is_dead, kill, parent, state,
};
use crate::support::tested_binary;

fn run_shell(server: &Server, flags: &[&str], script: &str) -> Command {
    let mut command = server.command(["run"]);
    command.args(flags).args(["k", "--", "sh", "-c", script]);
    command
}

/// Starts `raftlock run` with a script, in its own working directory.
fn hold(server: &Server, flags: &[&str], script: &str) -> Held {
    Held::start(run_shell(server, flags, script))
}

/// Prevents the command and all its children from sending signals, as if the receivers belonged to
/// another user.
fn with_signals_denied(command: &mut Command) {
    use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_JUMP, BPF_K, BPF_LD, BPF_RET, BPF_STMT, BPF_W};
    let load = (BPF_LD | BPF_W | BPF_ABS) as u16;
    let (if_equal, give) = ((BPF_JMP | BPF_JEQ | BPF_K) as u16, (BPF_RET | BPF_K) as u16);
    // A seccomp filter that fails kill(2), except for signal 0, which only tests whether a process
    // exists. The two loads read the system call number and the second argument from
    // `seccomp_data`.
    // SAFETY: these functions only build structs from integers.
    let mut filter = unsafe {
        [
            BPF_STMT(load, 0),
            BPF_JUMP(if_equal, libc::SYS_kill as u32, 0, 3),
            BPF_STMT(load, if cfg!(target_endian = "little") { 24 } else { 28 }),
            BPF_JUMP(if_equal, 0, 1, 0),
            BPF_STMT(give, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32),
            BPF_STMT(give, libc::SECCOMP_RET_ALLOW),
        ]
    };
    // SAFETY: between fork and exec the closure makes system calls only. The kernel copies the
    // filter, which the closure owns.
    unsafe {
        command.pre_exec(move || {
            // On a terminal, the filter would also keep the watchdog from dismissing its listener.
            libc::setsid();
            let program =
                libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
            let is_set = libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
                && libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program)
                    == 0;
            if is_set { Ok(()) } else { Err(io::Error::last_os_error()) }
        });
    }
}

#[test]
fn the_exit_code_passes_through_and_the_lock_is_free_afterwards() {
    let server = Server::start();
    finish(run_shell(&server, &[], "exit 0")).exits(0);
    finish(run_shell(&server, &[], "exit 7")).exits(7);
    finish(run_shell(&server, &[], "kill -9 $$")).exits(137);
    assert_eq!(server.run(["get", "k"]).exits(0).stdout, "k is free\n");
}

#[test]
fn the_double_dash_before_the_command_is_optional() {
    let server = Server::start();
    let ran = server
        .run(["run", "k", "--ttl", "9s", "sh", "-c", "echo $0 $RAFTLOCK_NAME", "--ttl"])
        .exits(0);
    assert_eq!(ran.stdout, "--ttl k\n");
    server.run(["run", "k", "--tll", "9s", "true"]).exits(2).complains(&["--tll"]);
}

#[test]
fn run_exits_with_126_or_127_if_the_command_cannot_start() {
    let server = Server::start();
    server
        .run(["run", "k", "--", "/nonexistent/command"])
        .exits(127)
        .complains(&["/nonexistent/command"]);
    server
        .run(["run", "k", "--", "./work.sh --flag"])
        .exits(127)
        .complains(&["runs without a shell"]);
    server.run(["run", "k", "--", "/dev/null"]).exits(126).complains(&["/dev/null"]);
    assert_eq!(server.run(["get", "k"]).exits(0).stdout, "k is free\n");
}

#[test]
fn the_command_gets_the_fencing_token_and_lock_name_in_its_environment() {
    let server = Server::start();
    let script = r#"echo "$RAFTLOCK_FENCING_TOKEN $RAFTLOCK_NAME"; "$0" get k --json"#;
    let mut command = server.command(["run", "--id", "me", "k", "--", "sh", "-c", script]);
    command.arg(tested_binary());
    let done = finish(command).exits(0);
    let (first, rest) = done.stdout.split_once('\n').expect("two parts");
    let seen: serde_json::Value = serde_json::from_str(rest).expect("JSON");
    assert_eq!(seen["holders"][0]["owner"], "me");
    assert_eq!(first, format!("{} k", seen["holders"][0]["fencing_token"]));
}

#[test]
fn run_exits_with_75_if_the_lock_stays_held() {
    let server = Server::start();
    server.run(["lock", "k", "--id", "other"]).exits(0);
    let done = finish(run_shell(&server, &["--wait", "3s"], "echo ran")).exits(75);
    assert_eq!(done.stdout, "");
    done.complains(&["held by other"]);
    finish(run_shell(&server, &["--wait", "0"], "echo ran")).exits(75);
}

/// `run` sends SIGTERM early enough to leave its command time (`--kill-after`) to exit before the
/// lease expires. A lock that is granted after a wait has a lease of only 10 s until its first
/// renewal. `run` must not mistake that for an expiring lease.
#[test]
fn a_waiter_with_a_long_kill_after_runs_its_command() {
    let server = Server::start();
    let held = hold(
        &server,
        &[],
        "echo $$ > child.new; mv child.new child; while ! [ -e end ]; do sleep 0.01; done",
    );
    held.process("child");
    let flags = ["--ttl", "60s", "--kill-after", "30s", "--wait", "30s"];
    let mut waiting = Running::start(run_shell(&server, &flags, "exit 3"));
    let queue = || server.run(["get", "k", "--json"]).exits(0).json()["queue_length"].as_u64();
    until("it waits", || queue() == Some(1));
    fs::write(held.dir.path().join("end"), "").expect("a file");
    assert_eq!(waiting.wait().code(), Some(3));
}

/// `flock` detects any overlap: the kernel grants a file lock exclusively, and releases it when the
/// last process that inherited it exits.
#[test]
fn commands_under_the_same_lock_never_overlap() {
    const OVERLAP: i32 = 99;
    let server = Server::start();
    let dir = tempfile::tempdir().expect("a directory");
    let start = |number: usize| {
        let mut command = server.command(["run", "k", "--ttl", "5s", "--wait", "10m", "--"]);
        let conflict_code = OVERLAP.to_string();
        command.args([
            "flock",
            "--nonblock",
            "--conflict-exit-code",
            &conflict_code,
            "only-one",
            "sh",
            "-c",
        ]);
        command.arg(format!("echo {number} >> began; sleep 0.3")).current_dir(dir.path());
        Running::start(command)
    };
    let mut all: Vec<Running> = (0..12).map(start).collect();
    let mut frozen = Vec::new();
    for turn in 0..all.len() {
        let mut number = 0;
        until("the next command runs", || {
            let began = fs::read_to_string(dir.path().join("began")).unwrap_or_default();
            let next = began.lines().nth(turn).map(|line| number = line.parse().expect("a number"));
            next.is_some()
        });
        match turn % 4 {
            1 => all[number].signal(libc::SIGKILL),
            2 => {
                all[number].signal(libc::SIGSTOP);
                frozen.push(number);
            }
            _ => assert_eq!(all[number].wait().code(), Some(0)),
        }
    }
    for number in frozen {
        all[number].signal(libc::SIGCONT);
    }
    for run in &mut all {
        assert_ne!(run.wait().code(), Some(OVERLAP));
    }
}

#[test]
fn without_a_server_run_exits_with_69_and_starts_nothing() {
    let arguments = ["run", "k", "--endpoints", &dead_endpoint(), "--", "echo", "ran"];
    assert_eq!(finish(raftlock(arguments)).exits(69).stdout, "");
    let arguments =
        ["run", "k", "--wait", "1", "--endpoints", &dead_endpoint(), "--", "echo", "ran"];
    assert_eq!(
        finish(raftlock(arguments)).exits(69).stdout,
        "",
        "69 even with --wait: no holder is known"
    );
}

#[test]
fn a_nested_run_on_the_same_lock_is_rejected_as_a_deadlock() {
    let server = Server::start();
    let outer = server.run(["run", "k", "--", "sh", "-c", "raftlock run k -- echo ran"]);
    assert!(outer.exits(2).stderr.contains("waiting could deadlock"));
}

#[test]
fn signals_reach_the_command() {
    let server = Server::start();
    for (name, number) in [
        ("TERM", libc::SIGTERM),
        ("INT", libc::SIGINT),
        ("HUP", libc::SIGHUP),
        ("USR1", libc::SIGUSR1),
        ("ALRM", libc::SIGALRM),
    ] {
        let script = format!("trap 'exit 9' {name}; {RUN_FOREVER}");
        let mut held = hold(&server, &[], &script);
        held.process("child");
        held.run.signal(number);
        assert_eq!(held.run.wait().code(), Some(9), "{name}");
    }
    let mut held = hold(&server, &[], RUN_FOREVER);
    held.process("child");
    held.run.signal(libc::SIGTERM);
    assert_eq!(held.run.wait().code(), Some(143));
}

#[test]
fn a_signal_while_waiting_cancels_the_request() {
    let server = Server::start();
    server.run(["lock", "k", "--id", "other"]).exits(0);
    let mut held = hold(&server, &[], "echo ran");
    let queue = || server.run(["get", "k", "--json"]).exits(0).json()["queue_length"].as_u64();
    until("it waits", || queue() == Some(1));
    held.run.signal(libc::SIGTERM);
    assert_eq!(held.run.wait().code(), Some(143));
    assert_eq!(queue(), Some(0));
}

#[test]
fn leftover_processes_are_terminated_before_the_release() {
    let server = Server::start();
    let left =
        "sh -c 'echo $$ > left.new; mv left.new left; while [ -e left ]; do sleep 0.05; done'";
    for start in [format!("{left} &"), format!("(setsid {left} &)")] {
        let script = format!("{start}\nwhile ! [ -e left ]; do sleep 0.01; done; exit 4");
        let mut held = hold(&server, &[], &script);
        assert_eq!(held.run.wait().code(), Some(4));
        let left = held.process("left");
        assert!(is_dead(left), "{start}");
        let said = held.run.rest();
        assert!(said.contains(&format!("left {left} (sh)")), "{said}");
        assert_eq!(server.run(["get", "k"]).exits(0).stdout, "k is free\n");
    }
}

#[test]
fn a_blocked_stderr_does_not_delay_the_release() {
    let server = Server::start();
    let (_reader, stderr) = io::pipe().expect("a pipe");
    // The command fills the pipe, and leaves a process that `run` must report.
    let script = "head -c 65536 /dev/zero >&2; setsid sleep 600 2>&- & exit 4";
    let mut run = Running::unread(run_shell(&server, &["--ttl", "1h"], script), stderr);
    assert_eq!(run.wait().code(), Some(4));
    assert_eq!(server.run(["get", "k"]).exits(0).stdout, "k is free\n");
}

/// The grace period exists because the last process of a shell pipeline may still have output
/// to write.
#[test]
fn processes_that_a_failed_command_leaves_get_one_second_to_exit() {
    let server = Server::start();
    let script = "(trap 'date +%s%3N; exit' TERM; touch ready; while :; do sleep 0.05; done) & \
                  until [ -e ready ]; do sleep 0.01; done; date +%s%3N; exit 3";
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = run_shell(&server, &[], script);
    command.current_dir(dir.path());
    let printed = finish(command).exits(3).stdout;
    let times_ms: Vec<u64> = printed.lines().map(|line| line.parse().expect("a time")).collect();
    assert!(matches!(times_ms[..], [exit, sigterm] if sigterm >= exit + 1_000), "{times_ms:?}");
}

#[test]
fn a_signal_also_terminates_descendants_in_other_process_groups() {
    let server = Server::start();
    // `timeout` moves itself into its own process group.
    let script = "timeout 600 sh -c 'echo $$ > left.new; mv left.new left; while [ -e left ]; do sleep 0.05; done'; echo";
    let mut held = hold(&server, &[], script);
    let left = held.process("left");
    held.run.signal(libc::SIGTERM);
    assert_eq!(held.run.wait().code(), Some(143));
    assert!(is_dead(left));
}

#[test]
fn a_process_that_keeps_respawning_is_still_killed() {
    let server = Server::start();
    let dir = tempfile::tempdir().expect("a directory");
    // Each process lives briefly, and starts the next one in another session.
    let again = "trap '' TERM; echo alive; sleep 0.02; setsid sh again &";
    fs::write(dir.path().join("again"), again).expect("a file");
    let (mut output, its_output) = io::pipe().expect("a pipe");
    let mut command = run_shell(&server, &["--kill-after", "0"], "sh again; sleep 600");
    command.current_dir(dir.path()).stdout(its_output);
    let mut run = Running::start(command);
    output.read_exact(&mut [0; 5 * "alive\n".len()]).expect("five processes ran");
    run.signal(libc::SIGTERM);
    assert_eq!(run.wait().code(), Some(143));
    // The pipe reaches EOF when its last writer exits. If a writer were still alive, the
    // non-blocking read would fail. SAFETY: this `fcntl` takes and returns only integers.
    assert_eq!(unsafe { libc::fcntl(output.as_raw_fd(), libc::F_SETFL, libc::O_NONBLOCK) }, 0);
    output.read_to_end(&mut Vec::new()).expect("all writers have exited");
}

#[test]
fn an_unconfirmed_release_gets_a_warning() {
    let server = Server::start();
    let script = "echo $$ > new; mv new child; while [ -e child ]; do sleep 0.01; done";
    let mut held = hold(&server, &["--ttl", "60s"], script);
    held.process("child");
    server.signal(libc::SIGKILL);
    fs::remove_file(held.dir.path().join("child")).expect("it is there");
    held.run.line(|line| line.contains("may stay held until its lease expires").then_some(()));
    assert_eq!(held.run.wait().code(), Some(0), "the command has succeeded");
}

#[test]
fn the_lock_stays_held_while_an_unkillable_process_is_alive() {
    let server = Server::start();
    let dir = tempfile::tempdir().expect("a directory");
    let script = "sh -c 'echo $$ > left.new; mv left.new left; while [ -e left ]; do sleep 0.05; done' & \
                  echo $$ > child.new; mv child.new child; while [ -e child ]; do sleep 0.01; done; exit 4";
    let mut command = run_shell(&server, &["--kill-after", "0", "--ttl", "5s"], script);
    command.current_dir(dir.path());
    with_signals_denied(&mut command);
    let mut held = Held { run: Running::start(command), dir };
    let left = held.process("left");
    held.process("child");
    let says = |run: &Running, text: &str| run.line(|line| line.contains(text).then_some(()));

    held.run.signal(libc::SIGTERM);
    says(&held.run, "signal 15 did not reach the command");
    // The command exits by itself, and leaves a child process behind.
    fs::remove_file(held.dir.path().join("child")).expect("it is there");
    says(&held.run, &format!("cannot kill {left} (sh)"));
    let is_free = || server.run(["get", "k", "--json"]).exits(0).json()["free"] == true;
    let held_ms =
        || server.run(["get", "k", "--json"]).exits(0).json()["holders"][0]["held_ms"].as_u64();
    until("the lock has outlasted its TTL", || held_ms() > Some(6_000));
    assert!(!is_free() && !is_dead(left));
    kill(left);
    assert_eq!(held.run.wait().code(), Some(4));
    assert!(is_free());
}

#[test]
fn max_hold_keeps_the_lock_until_an_unkillable_process_exits_or_it_is_revoked() {
    let server = Server::start();
    let job =
        "sh -c 'echo $$ > child.new; mv child.new child; while [ -e child ]; do sleep 0.05; done'";
    let jobs = [("running", ""), ("leftover", "&"), ("revoked", "")].map(|(name, background)| {
        let mut command = server.command(["once", name, "--keep=1h", "--ttl=8s", "--max-hold=1s"]);
        command.args(["--", "sh", "-c", &format!("{job} {background}")]);
        with_signals_denied(&mut command);
        (name, Held::start(command))
    });
    for (name, mut held) in jobs {
        let child = held.process("child");
        let lock = || server.run(["get", name, "--json"]).exits(0).json();
        until("the lock has outlasted the limit by two TTLs", || {
            lock()["holders"][0]["held_ms"].as_u64().expect("the lock is held") > 17_000
        });
        match name {
            "revoked" => drop(server.run(["revoke", name]).exits(0)),
            _ => kill(child),
        }
        assert_eq!(held.run.wait().code(), Some(76), "{name}");
        until("the lock is free, and not marked done", || lock()["free"] == true);
    }
}

#[test]
fn run_exits_after_losing_the_lock_even_if_its_command_is_unkillable() {
    let server = Server::start();
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = run_shell(&server, &["--ttl", "5s"], RUN_FOREVER);
    command.current_dir(dir.path());
    with_signals_denied(&mut command);
    let mut held = Held { run: Running::start(command), dir };
    held.process("child");
    server.signal(libc::SIGSTOP);
    assert_eq!(held.run.wait().code(), Some(76));
    let said = held.run.rest();
    assert!(said.contains("cannot kill") && said.contains("The lock k is lost, but"), "{said}");
    assert!(
        !said.contains("`raftlock run` has exited"),
        "the watchdog reports the loss only if `run` cannot: {said}"
    );
}

#[test]
fn if_the_watchdog_is_killed_the_lock_is_left_to_expire() {
    let server = Server::start();
    let mut held = hold(&server, &["--ttl", "60s"], STUBBORN);
    let [child, grandchild, daemon] = held.all_three();
    kill(parent(child));
    assert_eq!(held.run.wait().code(), Some(76));
    until("the command and its group are dead", || is_dead(child) && is_dead(grandchild));
    assert_eq!(server.run(["get", "k", "--json"]).exits(0).json()["free"], false);
    // `STUBBORN` also started a daemon, which has survived. It keeps the stderr of `run` open, so
    // kill it before reading to the end.
    kill(daemon);
    assert!(held.run.rest().contains("the lock k is not released"));
}

#[test]
fn a_watchdog_that_was_killed_during_the_wait_leaves_the_lock_free() {
    let server = Server::start();
    server.run(["lock", "k"]).exits(0);
    let mut run = Running::start(server.command(["run", "k", "--ttl", "60s", "--", "true"]));
    until("it waits", || server.run(["get", "k", "--json"]).exits(0).json()["queue_length"] == 1);
    let children = format!("/proc/{0}/task/{0}/children", run.id());
    let watchdog = fs::read_to_string(children).expect("it runs");
    kill(watchdog.trim().parse().expect("one child"));
    server.run(["unlock", "k"]).exits(0);
    assert_eq!(run.wait().code(), Some(1));
    assert!(run.rest().contains("before it could start the command"));
    assert_eq!(server.run(["get", "k", "--json"]).exits(0).json()["free"], true);
}

/// A frozen `run` resumes to find both a dead watchdog and a SIGTERM, and may handle either first.
/// The test runs twenty processes, so that both orders are likely to occur.
#[test]
fn if_the_watchdog_is_killed_a_simultaneous_signal_does_not_free_the_lock() {
    let server = Server::start();
    let start = |name: String| {
        let mut command =
            server.command(["run", "--ttl", "1h", &name, "--", "sh", "-c", RUN_FOREVER]);
        command.stdin(Stdio::null());
        (name, Held::start(command))
    };
    let mut all: Vec<_> = (0..20).map(|number| start(format!("k{number}"))).collect();
    for (_, held) in &all {
        let child = held.process("child");
        held.run.signal(libc::SIGSTOP);
        until("it is stopped", || state(held.run.id()) == Some('T'));
        kill(parent(child));
        until("the command is dead", || is_dead(child));
        held.run.signal(libc::SIGTERM);
        held.run.signal(libc::SIGCONT);
    }
    for (name, held) in &mut all {
        assert_eq!(held.run.wait().code(), Some(76));
        assert_eq!(server.run(["get", name, "--json"]).exits(0).json()["free"], false, "{name}");
    }
}

#[test]
fn killing_run_kills_the_command_and_its_descendants() {
    let server = Server::start();
    let mut held = hold(&server, &[], STUBBORN);
    let all = held.all_three();
    held.run.signal(libc::SIGKILL);
    held.run.wait();
    until("all are dead", || all.into_iter().all(is_dead));
}

/// Waits for the lock, and returns which of `processes` were still alive when the next holder's
/// command started.
fn alive_for_the_next_holder(server: &Server, processes: [i32; 3]) -> String {
    let mut next = run_shell(server, &["--wait", "60s"], PRINT_ALIVE);
    next.arg("sh").args(processes.map(|process| process.to_string()));
    finish(next).exits(0).stdout
}

#[test]
fn all_are_dead_before_the_next_holder_starts_though_run_is_partitioned() {
    let server = Server::start();
    let proxy = Proxy::to(&server.address);
    let mut held =
        hold(&server, &[KILLED_BY_LEASE, &["--endpoints", &proxy.address]].concat(), STUBBORN);
    let all = held.all_three();
    proxy.cut();
    assert_eq!(alive_for_the_next_holder(&server, all), "");
    assert_eq!(held.run.wait().code(), Some(76));
    let said = held.run.rest();
    assert!(
        said.contains("could not be renewed") && said.contains("the lock k was lost"),
        "{said}"
    );
}

#[test]
fn all_are_dead_before_the_next_holder_starts_though_run_is_frozen() {
    let server = Server::start();
    let mut held = hold(&server, KILLED_BY_LEASE, STUBBORN);
    let all = held.all_three();
    held.run.signal(libc::SIGSTOP);
    assert_eq!(alive_for_the_next_holder(&server, all), "");
    held.run.signal(libc::SIGCONT);
    assert_eq!(held.run.wait().code(), Some(76));
}

#[test]
fn run_suspends_and_resumes_together_with_its_command() {
    let server = Server::start();
    // `exec` replaces the shell. A shell can be blocked in vfork on a stopped child, and would then
    // not appear as stopped itself.
    let mut held =
        hold(&server, &["--ttl", "30s"], "echo $$ > child.new; mv child.new child; exec sleep 600");
    let (run, child) = (held.run.id(), held.process("child"));
    held.run.signal(libc::SIGTSTP);
    until("both are stopped", || state(run) == Some('T') && state(child) == Some('T'));
    held.run.signal(libc::SIGCONT);
    until("both run", || state(run) != Some('T') && state(child) != Some('T'));
    held.run.signal(libc::SIGTERM);
    assert_eq!(held.run.wait().code(), Some(143));
}

#[test]
fn a_command_whose_lease_expired_while_suspended_is_not_resumed() {
    let server = Server::start();
    let mut held = hold(
        &server,
        &["--ttl", "5s"],
        "echo $$ > child.new; mv child.new child; \
        while :; do date +%s%N > beat; sleep 0.01; done",
    );
    let (run, child) = (held.run.id(), held.process("child"));
    held.run.signal(libc::SIGTSTP);
    until("both are stopped", || {
        state(run) == Some('T') && (state(child) == Some('T') || is_dead(child))
    });
    let beat = fs::read(held.dir.path().join("beat")).unwrap_or_default();
    until("the lock is free again", || {
        server.run(["get", "k", "--json"]).exits(0).json()["free"] == true
    });
    held.run.signal(libc::SIGCONT);
    assert_eq!(held.run.wait().code(), Some(76));
    assert_eq!(fs::read(held.dir.path().join("beat")).unwrap_or_default(), beat);
}
