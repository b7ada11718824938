//! Commands that run as PID 1 of a PID namespace, as in a container. The kernel delivers a signal
//! to PID 1 only if it has a handler.

#![cfg(target_os = "linux")]

use std::fs;
use std::process::{Command, Stdio};

use crate::support::cli::{Running, Server, sh, until, with_default_signals};

/// A command in its own PID namespace. `start` returns `None` if the user may not create one.
/// `.ci/run test` checks that its user may.
struct Container {
    unshare: Running,
}

impl Container {
    fn start(command: &Command) -> Option<Container> {
        let flags = ["--pid", "--fork", "--kill-child", "--mount-proc"];
        if !Command::new("unshare")
            .args(flags)
            .arg("true")
            .status()
            .is_ok_and(|status| status.success())
        {
            eprintln!("skipped: this user may not create PID namespaces");
            return None;
        }
        let mut unshare = Command::new("unshare");
        with_default_signals(&mut unshare);
        unshare.args(flags).arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => unshare.env(name, value),
                None => unshare.env_remove(name),
            };
        }
        let unshare = Running::printing({
            unshare.stdin(Stdio::piped());
            unshare
        });
        Some(Container { unshare })
    }

    /// The command's PID in the test's namespace.
    fn first(&self) -> i32 {
        let children = format!("/proc/{0}/task/{0}/children", self.unshare.id());
        let mut first = None;
        until("it has a child", || {
            first = fs::read_to_string(&children).ok().and_then(|ids| ids.trim().parse().ok());
            first.is_some()
        });
        first.expect("it has one")
    }

    /// Sends a signal, and returns the exit code.
    fn ends_on(mut self, signal: i32) -> Option<i32> {
        // SAFETY: sends a signal to a child of our child, which is not reaped yet, and touches
        // no memory.
        assert_eq!(unsafe { libc::kill(self.first(), signal) }, 0);
        self.unshare.wait().code()
    }
}

#[test]
fn a_signal_cancels_the_wait_for_a_lock() {
    let server = Server::start();
    let get = || server.run(["get", "a", "--json"]).exits(0).json();
    for signal in [libc::SIGINT, libc::SIGTERM] {
        server.run(["lock", "a", "--id", "other"]).exits(0);
        let Some(waiting) = Container::start(&server.command(["lock", "a", "--wait", "60s"]))
        else {
            return;
        };
        until("it waits", || get()["queue_length"] == 1);
        assert_eq!(waiting.ends_on(signal), Some(128 + signal));
        until("its request is withdrawn", || get()["queue_length"] == 0);
        server.run(["unlock", "a", "--id", "other"]).exits(0);
        assert_eq!(get()["free"], true, "the canceled waiter did not get the lock");
    }
}

#[test]
fn a_signal_terminates_watch_and_hold() {
    let server = Server::start();
    for signal in [libc::SIGINT, libc::SIGTERM] {
        let Some(watch) = Container::start(&server.command(["watch", "a"])) else { return };
        watch.unshare.line(|line| line.contains("free").then_some(()));
        assert_eq!(watch.ends_on(signal), Some(128 + signal));

        let Some(hold) = Container::start(&server.command(["hold", "a"])) else { return };
        hold.unshare.line(|line| line.contains("token").then_some(()));
        assert_eq!(hold.ends_on(signal), Some(0));
        assert!(server.run(["get", "a"]).exits(0).stdout.contains("a is free"));
    }
}

#[test]
fn containers_with_one_host_name_cannot_release_each_others_locks() {
    let server = Server::start();
    let in_container = |line: &str| {
        let mut container = Container::start(&server.command(line.split(' ')))?;
        container.unshare.wait().code()
    };
    let Some(code) = in_container("lock a --ttl=1h") else { return };
    assert_eq!(code, 0);
    assert_eq!(in_container("renew a"), Some(75));
    assert_eq!(in_container("unlock a"), Some(75));
    assert_eq!(in_container("unlock a --id=cli-client"), Some(0));
}

#[test]
fn a_script_releases_its_lock_although_it_has_lost_sight_of_proc() {
    let server = Server::start();
    let mut script = sh("raftlock lock a && mount -t tmpfs none /proc && raftlock unlock a");
    script.env("RAFTLOCK_ENDPOINTS", &server.address);
    let Some(mut container) = Container::start(&script) else { return };
    assert_eq!(container.unshare.wait().code(), Some(0));
}
