//! Helpers for the tests of `raftlock run`, `once` and `elect`: shell scripts to run under a lock,
//! and ways to inspect their processes.

#![cfg(target_os = "linux")]

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::cli::{Running, until};
use tempfile::TempDir;

/// A command that ignores SIGTERM, with a child process and a daemon that ignore it too. The daemon
/// has its own session, and its parent has exited. All write their process ids into files.
pub const STUBBORN: &str = r#"
    trap "" TERM
    sh -c 'echo $$ > grandchild.new; mv grandchild.new grandchild; while [ -e grandchild ]; do sleep 0.05; done' &
    (setsid sh -c 'echo $$ > daemon.new; mv daemon.new daemon; while [ -e daemon ]; do sleep 0.05; done' &)
    echo $$ > child.new; mv child.new child
    wait
"#;

/// A command that writes its PID to the file `child`, and runs until a signal terminates it.
pub const RUN_FOREVER: &str =
    "echo $$ > child.new; mv child.new child; while :; do sleep 0.05; done";

/// A command that prints which of the processes in its arguments are alive.
pub const PRINT_ALIVE: &str =
    r#"for process; do grep -Hs "^State:.[^ZX]" /proc/$process/status; done; exit 0"#;

/// With these flags, `raftlock` kills [`STUBBORN`] only when the lease is about to expire. It sends
/// SIGKILL 1 s before the expiry. If `raftlock` is frozen, its watchdog process does so 0.5 s
/// before. A shorter TTL would shrink these margins.
pub const KILLED_BY_LEASE: &[&str] = &["--ttl=20s", "--kill-after=1h"];

/// A `raftlock` process that runs a script under a lock, in its own working directory.
pub struct Held {
    pub run: Running,
    pub dir: TempDir,
}

impl Held {
    pub fn start(mut command: Command) -> Held {
        let dir = tempfile::tempdir().expect("a directory");
        command.current_dir(dir.path());
        Held { run: Running::start(command), dir }
    }

    /// The process ids of [`STUBBORN`].
    pub fn all_three(&self) -> [i32; 3] {
        ["child", "grandchild", "daemon"].map(|name| self.process(name))
    }

    /// Waits until the script has written a PID to the file `name`, and returns the PID.
    pub fn process(&self, name: &str) -> i32 {
        until("the command has started", || self.has(name));
        let path = self.dir.path().join(name);
        fs::read_to_string(path).expect("readable").trim().parse().expect("a process id")
    }

    /// Whether the script has created the file `name`.
    pub fn has(&self, name: &str) -> bool {
        self.dir.path().join(name).exists()
    }
}

/// The state letter of a process, if it exists.
pub fn state(process: i32) -> Option<char> {
    field(process, 0)?.chars().next()
}

pub fn parent(process: i32) -> i32 {
    field(process, 1).and_then(|id| id.parse().ok()).expect("it is there")
}

/// A field of `/proc/PID/stat`, counted from the state letter, if the process exists.
fn field(process: i32, at: usize) -> Option<String> {
    let stat =
        fs::read_to_string(Path::new("/proc").join(process.to_string()).join("stat")).ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(at).map(str::to_owned)
}

pub fn is_dead(process: i32) -> bool {
    matches!(state(process), None | Some('Z' | 'X'))
}

pub fn kill(process: i32) {
    // SAFETY: sends a signal to a process that this test has seen alive, and touches no memory.
    assert_eq!(unsafe { libc::kill(process, libc::SIGKILL) }, 0);
}
