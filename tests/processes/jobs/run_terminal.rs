//! `raftlock run` at a terminal: the command controls the terminal while it runs, and a suspend
//! stops the whole job.

#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "tests measure how long things take")]

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Stdio};
use std::ptr::{null, null_mut};
use std::sync::{Arc, Mutex};

use crate::support::cli::{Server, clean_command, until};
use crate::support::run::{STUBBORN, is_dead, kill};
use crate::support::until_idle;
use tempfile::TempDir;

/// A shell script with its own pseudo-terminal and working directory.
struct Script {
    shell: Child,
    keyboard: File,
    screen: Arc<Mutex<Vec<u8>>>,
    dir: TempDir,
}

impl Script {
    /// Starts the script. The environment names the server.
    fn start(server: &Server, script: &str) -> Script {
        Script::in_shell("sh", server, script)
    }

    fn in_shell(shell: &str, server: &Server, script: &str) -> Script {
        let dir = tempfile::tempdir().expect("a directory");
        let (master, slave) = pseudo_terminal();
        let mut command = clean_command(shell.as_ref(), ["-c", script]);
        command.current_dir(dir.path()).env("RAFTLOCK_ENDPOINTS", &server.address);
        let dup = || Stdio::from(slave.try_clone().expect("a descriptor"));
        command.stdin(dup()).stdout(dup()).stderr(dup());
        // SAFETY: between fork and exec the closure makes system calls only, and allocates nothing.
        unsafe {
            command.pre_exec(|| {
                match libc::setsid() != -1 && libc::ioctl(0, libc::TIOCSCTTY, 0) != -1 {
                    true => Ok(()),
                    false => Err(io::Error::last_os_error()),
                }
            });
        }
        let shell = command.spawn().expect("a shell");
        let (keyboard, screen) = (File::from(master), Arc::<Mutex<Vec<u8>>>::default());
        let (mut reader, shown) = (keyboard.try_clone().expect("a descriptor"), screen.clone());
        std::thread::spawn(move || {
            // When the last process at the terminal has exited, the read returns an error.
            let mut bytes = [0; 1024];
            while let Ok(count @ 1..) = reader.read(&mut bytes) {
                shown.lock().expect("not poisoned").extend_from_slice(&bytes[..count]);
            }
        });
        Script { shell, keyboard, screen, dir }
    }

    fn types(&mut self, text: &str) {
        self.keyboard.write_all(text.as_bytes()).expect("the terminal is there");
    }

    #[track_caller]
    fn shows(&self, text: &str) {
        until(&format!("{text:?} is on the screen"), || {
            let shown = self.screen.lock().expect("not poisoned");
            String::from_utf8_lossy(&shown).contains(text)
        });
    }

    #[track_caller]
    fn is_interrupted(&mut self) {
        until("the script ends", || self.shell.try_wait().expect("our child").is_some());
        assert_eq!(self.shell.wait().expect("it has ended").signal(), Some(libc::SIGINT));
    }

    /// Presses Ctrl-C, and waits until `run` has noticed it. The command must survive, and have its
    /// PID in the file `child`.
    fn interrupts_command(&mut self) {
        let child = self.process("child");
        until_idle(child);
        self.types(CTRL_C);
        self.shows("^C");
        let watchdog = parent(child).expect("it runs");
        let children = fs::read_to_string(format!("/proc/{watchdog}/task/{watchdog}/children"))
            .expect("it runs");
        children.split_whitespace().for_each(|id| until_idle(id.parse().expect("a process id")));
        until_idle(parent(watchdog).expect("it runs"));
    }

    /// Waits until the script has written a PID to the file `name`, and returns the PID.
    fn process(&self, name: &str) -> i32 {
        let path = self.dir.path().join(name);
        until("the command has started", || path.exists());
        fs::read_to_string(path).expect("readable").trim().parse().expect("a process id")
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let shown = self.screen.lock().expect("not poisoned");
            eprintln!("--- screen\n{}", String::from_utf8_lossy(&shown));
        }
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}

fn pseudo_terminal() -> (OwnedFd, OwnedFd) {
    let (mut master, mut slave) = (-1, -1);
    // SAFETY: both output variables outlive the call, and the null pointers select the defaults.
    let made =
        unsafe { libc::openpty(&raw mut master, &raw mut slave, null_mut(), null(), null()) };
    assert_eq!(made, 0, "{}", io::Error::last_os_error());
    // SAFETY: the kernel has just opened both descriptors, and nothing else owns them.
    unsafe {
        // Child processes of other tests must not keep this terminal open.
        libc::fcntl(master, libc::F_SETFD, libc::FD_CLOEXEC);
        libc::fcntl(slave, libc::F_SETFD, libc::FD_CLOEXEC);
        (OwnedFd::from_raw_fd(master), OwnedFd::from_raw_fd(slave))
    }
}

fn parent(process: i32) -> Option<i32> {
    field(process, 1)
}

/// The foreground process group of the terminal that `process` is attached to.
fn in_the_foreground(process: i32) -> Option<i32> {
    field(process, 5)
}

/// A field of `/proc/PID/stat`, counted from the state letter, if the process exists.
fn field(process: i32, at: usize) -> Option<i32> {
    let stat =
        fs::read_to_string(Path::new("/proc").join(process.to_string()).join("stat")).ok()?;
    let fields = stat.rsplit_once(')').expect("a name in brackets").1;
    fields.split_whitespace().nth(at)?.parse().ok()
}

#[test]
fn the_once_command_prints_when_the_job_can_run_again() {
    let server = Server::start();
    let once = "raftlock once job --id me --every 1d -- true";
    let script = Script::start(&server, &format!("{once}; {once}"));
    script.shows("marked job done; it can run again after 2");
    script.shows("job was marked done by me; it can run again after 2");
}

#[test]
fn the_terminal_passes_to_the_command_and_back_to_the_script() {
    let server = Server::start();
    let mut script = Script::start(
        &server,
        r#"raftlock run k -- sh -c 'read x; echo "the command read $x"'; read y; echo "the script read $y""#,
    );
    script.types("one\ntwo\n");
    script.shows("the command read one");
    script.shows("the script read two");
}

#[test]
fn a_command_that_cannot_be_started_leaves_the_terminal_to_the_script() {
    let server = Server::start();
    let mut script = Script::start(
        &server,
        r#"raftlock run k -- /nonexistent; echo "code $?"; read y; echo "read <$y>""#,
    );
    script.types("one\n");
    script.shows("code 127");
    script.shows("read <one>");
}

#[test]
fn a_resumed_job_gets_the_terminal_back() {
    let server = Server::start();
    // `set -m` enables job control, as in an interactive shell: the script continues when the job
    // is suspended, and `fg` resumes it.
    const JOB: &str = r#"
        set -m
        raftlock run k -- sh -c 'echo $$ > child.new; mv child.new child; read x; echo "the command read <$x>"'
        echo "suspended"
        fg
        echo "the job ended"
    "#;
    for by_key in [true, false] {
        let mut script = Script::start(&server, JOB);
        let child = script.process("child");
        if by_key {
            script.types("\x1a");
        } else {
            // The command's parent is the watchdog process, whose parent is `run`.
            let run = parent(child).and_then(parent).expect("it runs");
            // SAFETY: `kill` touches no memory. The PID is still valid, because `run` waits for its
            // command, which waits for input.
            assert_eq!(unsafe { libc::kill(run, libc::SIGTSTP) }, 0);
        }
        script.shows("suspended");
        // Wait before typing: the command would read earlier input even if it were not in
        // the foreground.
        until("the command has the terminal again", || in_the_foreground(child) == Some(child));
        script.types("one\n");
        script.shows("the command read <one>");
        script.shows("the job ended");
    }
}

const CTRL_C: &str = "\x03";

/// Prompts on the terminal, as `psql -W` does.
const PROMPT: &str =
    r#"sh -c 'stty -echo < /dev/tty; echo "password:"; read x < /dev/tty; echo "read <$x>"'"#;

fn is_free(server: &Server, name: &str) -> bool {
    server.run(["get", name, "--json"]).exits(0).json()["free"] == true
}

#[test]
fn ctrl_c_releases_the_lock_and_stops_the_calling_script() {
    let server = Server::start();
    let job = "raftlock run k --ttl 1h -- tail -f ready";
    for shell in ["sh", "bash"] {
        for line in [
            job.to_owned(),
            format!("{job} < /dev/null"),
            format!("raftlock once outer --keep 1h -- {job}"),
        ] {
            let mut script =
                Script::in_shell(shell, &server, &format!("echo began > ready; {line}; echo next"));
            script.shows("began");
            script.types(CTRL_C);
            script.is_interrupted();
            until("the locks are free", || is_free(&server, "k") && is_free(&server, "outer"));
        }
    }
}

#[test]
fn ctrl_c_stops_the_script_during_the_wait_and_with_a_lock_delay() {
    let server = Server::start();
    let line =
        "echo began > ready; raftlock run k --ttl 1h --lock-delay 1m -- tail -f ready; echo next";
    for state in ["began", "waiting for k"] {
        let mut script = Script::in_shell("bash", &server, line);
        script.shows(state);
        script.types(CTRL_C);
        script.is_interrupted();
    }
}

#[test]
fn ctrl_c_in_an_interactive_shell_spares_the_script_but_prevents_the_done_mark() {
    let server = Server::start();
    for (line, exit, code) in [
        ("raftlock run k -- bash --norc", 1, 1),
        ("raftlock run k -- sh", 1, 1),
        ("raftlock once k --keep 1h -- bash --norc", 0, 130),
        ("trap : INT; raftlock once k --keep 1h -- raftlock run inner -- bash --norc", 0, 130),
    ] {
        let mut script =
            Script::start(&server, &format!("export HISTFILE=history; {line}; echo code $?."));
        script.types("echo $$ > child; PS1=ready$?\n");
        script.shows("ready0");
        script.interrupts_command();
        script.types(&format!("exit {exit}\n"));
        script.shows(&format!("code {code}."));
        assert!(is_free(&server, "k"));
    }
}

#[test]
fn ctrl_c_reaches_the_script_if_the_command_merely_ignores_stop_signals() {
    let server = Server::start();
    for (inherited, own) in [("TSTP TTIN TTOU", ""), ("", "TSTP"), ("", "TTIN TTOU")] {
        let job = format!(r#"trap "" INT {own}; echo $$ > child; echo began; read x; exit 1"#);
        let line = format!("trap '' USR1 {inherited}; raftlock run k -- sh -c '{job}'");
        let mut script = Script::start(&server, &format!("trap 'echo interrupted' INT; {line}"));
        script.shows("began");
        script.interrupts_command();
        script.types("\n");
        script.shows("interrupted");
    }
}

#[test]
fn a_sigint_from_the_command_does_not_stop_the_script() {
    let server = Server::start();
    Script::start(&server, "raftlock run k -- sh -c 'kill -INT 0'; echo code $?").shows("code 130");
}

#[test]
fn a_command_with_piped_input_can_prompt() {
    let server = Server::start();
    for outer in ["", "raftlock run outer --"] {
        let mut script = Script::start(
            &server,
            &format!("echo | {outer} raftlock run k -- {PROMPT}; read y; echo \"then <$y>\""),
        );
        script.shows("password:");
        script.types("one\ntwo\n");
        script.shows("read <one>");
        script.shows("then <two>");
    }
}

#[test]
fn a_pager_gets_the_terminal_while_the_command_keeps_running() {
    let server = Server::start();
    let job = "sh -c 'echo; until [ -e paged ]; do sleep 0.05; done; echo finished'";
    // Without job control, as in a script, the manual says to redirect the input.
    for (job_control, input) in [("-m", ""), ("+m", "< /dev/null")] {
        let line = format!(
            "set {job_control}; raftlock run k -- {job} {input} | (read first; {PROMPT}; touch paged; cat); echo code $?"
        );
        let mut script = Script::in_shell("bash", &server, &line);
        script.shows("password:");
        script.types("j\n");
        script.shows("read <j>\r\nfinished");
        script.shows("code 0");
    }
}

#[test]
fn a_job_that_exits_with_0_after_ctrl_c_is_not_marked_done() {
    let server = Server::start();
    for inner in ["", "raftlock run inner --"] {
        let job = r#"sh -c 'trap "exit 0" INT; echo began; while :; do sleep 0.05; done'"#;
        let mut script = Script::start(
            &server,
            &format!("trap : INT; raftlock once k --keep 1h -- {inner} {job}; echo code $?"),
        );
        script.shows("began");
        script.types(CTRL_C);
        script.shows("code 130");
        assert!(is_free(&server, "k"));
    }
}

#[test]
fn timeout_terminates_a_command_that_waits_for_the_terminal() {
    let server = Server::start();
    let job = "sh -c 'echo $$ > child.new; mv child.new child; read x < /dev/tty'";
    let script = Script::start(
        &server,
        &format!("timeout 1h raftlock run k --ttl 1h -- {job}; echo code $?"),
    );
    let run = parent(script.process("child")).and_then(parent).expect("it runs");
    until("the job is suspended", || crate::support::run::state(run) == Some('T'));
    crate::support::signal_process(
        parent(run).expect("timeout runs").cast_unsigned(),
        libc::SIGALRM,
    );
    script.shows("code 124");
    assert!(is_free(&server, "k"));
}

#[test]
fn a_loss_or_a_kill_ends_the_command_but_not_the_script() {
    let server = Server::start();
    for (end, code) in [("revoke", 76), ("run", 137), ("watchdog", 76)] {
        let job = shlex::try_quote(STUBBORN).expect("no NUL");
        let line = format!(
            "raftlock run {end} --signal-command-only --kill-after 0 -- sh -c {job}; echo code $?; exec sleep 600"
        );
        let script = Script::start(&server, &line);
        let [child, grandchild, daemon] =
            ["child", "grandchild", "daemon"].map(|name| script.process(name));
        let watchdog = parent(child).expect("it runs");
        match end {
            "revoke" => drop(server.run(["revoke", end]).exits(0)),
            "run" => kill(parent(watchdog).expect("it runs")),
            _ => kill(watchdog),
        }
        script.shows(&format!("code {code}"));
        // Only the watchdog can find a process that has left the command's group.
        until("the command is dead", || {
            is_dead(child) && is_dead(grandchild) && (end == "watchdog" || is_dead(daemon))
        });
    }
}

#[test]
fn with_signal_command_only_a_services_workers_get_no_signal() {
    let server = Server::start();
    let service = r#"sh -c 'trap "echo reloaded" HUP; trap "echo stopping" TERM
        (until [ -e done ]; do sleep 0.05; done; echo "worker finished") &
        echo $$ > child.new; mv child.new child; until wait; do :; done'"#;
    // A service manager provides no terminal.
    for manager in ["", "setsid -w"] {
        let script = Script::start(
            &server,
            &format!("{manager} raftlock elect k --signal-command-only -- {service}; echo code $?"),
        );
        let elect = parent(script.process("child")).and_then(parent).expect("it runs");
        for (signal, reaction) in [(libc::SIGHUP, "reloaded"), (libc::SIGTERM, "stopping")] {
            crate::support::signal_process(elect.cast_unsigned(), signal);
            script.shows(reaction);
        }
        fs::write(script.dir.path().join("done"), "").expect("written");
        script.shows("worker finished");
        script.shows("code 0");
    }
}

#[test]
fn ctrl_c_ends_the_wait_for_background_tasks_and_stops_the_calling_script() {
    let server = Server::start();
    // The first task ignores SIGINT, and the second has its own process group.
    for (name, task) in [("a", "sleep 600"), ("b", "timeout 1h sleep 600")] {
        let line = format!("raftlock once {name} --keep=1h -- sh -c '{task} &'; echo next");
        let mut script = Script::in_shell("bash", &server, &line);
        script.shows("until its background tasks exit");

        script.types(CTRL_C);
        script.is_interrupted();
        script.shows("which was terminated");
        assert_eq!(server.run(["get", name, "--json"]).json()["free"], true);
    }
}
