//! Helpers that run `raftlock` commands as a user would, and read their output.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};

use raftlock_harness::cluster::PATIENCE;
pub use raftlock_harness::cluster::until;

use raftlock_harness::wires::FreePorts;
use serde_json::Value;
use tokio::time::Instant;

use crate::support::{Processes, SERVE, tested_binary};

/// Keeps a server from detecting that it is starved of CPU time. See [`Processes::start_starvable`].
pub const NEVER_STARVED: &str = "TEST_NEVER_STARVED";

/// A command for the binary under test. See [`clean_command`].
pub fn raftlock<I: AsRef<OsStr>>(arguments: impl IntoIterator<Item = I>) -> Command {
    clean_command(tested_binary().as_ref(), arguments)
}

/// A command for a shell script. See [`clean_command`].
pub fn sh(script: &str) -> Command {
    clean_command("sh".as_ref(), ["-c", script])
}

/// A command that inherits neither RaftLock's environment variables nor ignored signals from the
/// test run. Its `PATH` has the binary under test, so that scripts can call `raftlock` without
/// quoting a path.
pub fn clean_command<I: AsRef<OsStr>>(
    program: &Path,
    arguments: impl IntoIterator<Item = I>,
) -> Command {
    raftlock_harness::cpu::reserve();
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("RAFTLOCK_") || text == "NODE_ID" || text == "CLUSTER_NODES" {
            command.env_remove(name);
        }
    }
    let binaries = Path::new(tested_binary()).parent().expect("a directory");
    let path = format!("{}:{}", binaries.display(), std::env::var("PATH").expect("PATH is set"));
    command.args(arguments).env("PATH", path).stdin(Stdio::null());
    command.env(NEVER_STARVED, "1");
    with_default_signals(&mut command);
    command
}

/// Restores the default signal handling. A test run that was started by nohup, or as a background
/// job, ignores SIGHUP or SIGINT. Child processes would inherit that, and `raftlock run` keeps
/// ignored signals ignored.
pub fn with_default_signals(command: &mut Command) {
    // SAFETY: between fork and exec the closure calls only signal(2), which is async-signal-safe,
    // and allocates nothing.
    unsafe {
        command.pre_exec(|| {
            for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
                libc::signal(signal, libc::SIG_DFL);
            }
            Ok(())
        });
    }
}

/// The result of a finished command.
#[derive(Debug)]
pub struct Done {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Done {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts the exit code.
    #[track_caller]
    pub fn exits(self, code: i32) -> Done {
        assert_eq!(self.code, Some(code), "{self:?}");
        self
    }

    /// Asserts that stderr contains all of these strings.
    #[track_caller]
    pub fn complains(self, of: &[&str]) -> Done {
        for text in of {
            assert!(self.stderr.contains(text), "no {text:?}: {self:?}");
        }
        self
    }
}

pub fn finish(mut command: Command) -> Done {
    let output = command.output().expect("the binary starts");
    Done {
        code: output.status.code(),
        stdout: String::from_utf8(output.stdout).expect("text"),
        stderr: String::from_utf8(output.stderr).expect("text"),
    }
}

/// An address on which nothing listens. Its port stays reserved until the test process exits.
pub fn dead_endpoint() -> String {
    let port = FreePorts::take(1);
    let address = port.addresses[0].clone();
    std::mem::forget(port);
    address
}

/// A running `raftlock`, which is killed at the end of the test.
pub struct Running {
    child: Child,
    lines: Receiver<String>,
}

impl Running {
    /// Starts the command and captures its stderr, line by line.
    pub fn start(mut command: Command) -> Running {
        let mut child = command.stderr(Stdio::piped()).spawn().expect("the binary starts");
        let lines = lines_of(child.stderr.take().expect("piped"));
        Running { child, lines }
    }

    /// Starts the command and captures its stdout, line by line.
    pub fn printing(mut command: Command) -> Running {
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the binary starts");
        let lines = lines_of(child.stdout.take().expect("piped"));
        Running { child, lines }
    }

    /// Starts the command with a stderr that the test does not read.
    pub fn unread(mut command: Command, stderr: impl Into<Stdio>) -> Running {
        let child = command.stderr(stderr).spawn().expect("the binary starts");
        Running { child, lines: channel().1 }
    }

    pub fn id(&self) -> i32 {
        i32::try_from(self.child.id()).expect("a process id")
    }

    pub fn signal(&self, signal: i32) {
        // SAFETY: sends a signal to a child that is not reaped yet, and touches no memory.
        assert_eq!(unsafe { libc::kill(self.id(), signal) }, 0);
    }

    /// Writes a line to the process's stdin, which must be a pipe.
    pub fn say(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().expect("a pipe"), "{line}").expect("it reads");
    }

    /// Closes the process's stdin, if it is a pipe.
    pub fn close_stdin(&mut self) {
        drop(self.child.stdin.take());
    }

    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        let mut status = None;
        until("the process ends", || {
            status = self.child.try_wait().expect("our child");
            status.is_some()
        });
        status.expect("it ended")
    }

    /// The next line for which `pick` returns a value.
    #[track_caller]
    pub fn line<T>(&self, pick: impl Fn(&str) -> Option<T>) -> T {
        let picked = self.lines().find_map(|line| pick(&line));
        picked.expect("the process closed its output without the line")
    }

    /// Waits until the captured output is closed, and returns its unread lines.
    pub fn rest(&self) -> String {
        self.lines().collect::<Vec<_>>().join("\n")
    }

    /// The unread lines, until the output is closed. Panics after [`PATIENCE`].
    fn lines(&self) -> impl Iterator<Item = String> {
        let deadline = Instant::now() + PATIENCE;
        std::iter::from_fn(move || {
            let line = self.lines.recv_timeout(deadline - Instant::now());
            assert_ne!(
                line,
                Err(RecvTimeoutError::Timeout),
                "waiting for the output of process {}",
                self.id()
            );
            line.ok()
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn lines_of(output: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, lines) = channel();
    std::thread::spawn(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    lines
}

/// A single server without seeds. A blocking wrapper around [`Processes`], for tests that mostly
/// run commands.
pub struct Server {
    processes: Processes,
    pub address: String,
    /// The HTTP address for probes and metrics.
    pub http: String,
    pub data: PathBuf,
    /// The certificate directory of the server and of the commands.
    tls: Option<PathBuf>,
}

impl Server {
    pub fn start() -> Server {
        Server::with(|_| {})
    }

    /// Starts a server with other flags or another environment.
    pub fn with(change: impl FnOnce(&mut Command)) -> Server {
        Server::of(None, change)
    }

    pub fn with_tls(dir: &Path) -> Server {
        Server::of(Some(dir.to_owned()), |serve| {
            serve.arg("--tls").arg(dir);
        })
    }

    pub fn of(tls: Option<PathBuf>, change: impl FnOnce(&mut Command)) -> Server {
        let processes = Processes::alone();
        let (address, data) =
            (processes.servers[0].listen.clone(), processes.servers[0].data.clone());
        let mut server = Server { processes, address, http: String::new(), data, tls };
        server.start_with(change);
        server
    }

    /// Starts the stopped server, and waits until it is healthy. `change` applies to this
    /// start only.
    pub fn start_with(&mut self, change: impl FnOnce(&mut Command)) {
        self.processes.spawn_with(0, change);
        self.logs("http=\"");
        self.http = self.processes.http(0);
        until("the server is healthy", || self.run(["health"]).code == Some(0));
    }

    pub fn signal(&self, signal: i32) {
        self.processes.signal(0, signal);
    }

    /// Sends a signal, and expects a graceful shutdown.
    pub fn stop(&mut self, signal: i32) {
        self.signal(signal);
        until("the server exits", || self.processes.ended(0).is_some());
        assert_eq!(self.processes.ended(0), Some(Some(0)));
        self.processes.kill(0);
    }

    /// Waits until the log contains `text`, and returns the log.
    #[track_caller]
    pub fn logs(&self, text: &str) -> String {
        until(&format!("the server logs {text:?}"), || self.processes.log(0).contains(text));
        self.processes.log(0)
    }

    /// A command that uses this server.
    pub fn command<I: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = I>) -> Command {
        let mut command = raftlock(arguments);
        command.env("RAFTLOCK_ENDPOINTS", &self.address);
        command.envs(self.tls.iter().map(|dir| ("RAFTLOCK_TLS", dir)));
        command
    }

    /// Runs a command against this server, and waits for it to exit.
    pub fn run<I: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = I>) -> Done {
        finish(self.command(arguments))
    }
}

/// `raftlock serve` on free ports, for tests of startup and startup errors.
pub fn serve(data: &Path) -> Command {
    let mut command = raftlock(SERVE);
    command
        .args([
            "--listen=127.0.0.1:0",
            "--peer-listen=127.0.0.1:0",
            "--log-format=json",
            "--data-dir",
        ])
        .arg(data);
    command
}
