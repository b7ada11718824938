//! `--lock-delay` applies when a signal terminates the command, whose requests may still be
//! in flight.

#![cfg(unix)]

use std::process::Command;

use crate::support::cli::{Running, Server, finish};

fn holder(server: &Server, command: &[&str], script: &str) -> Command {
    let mut command = server.command(command);
    command.args(["--lock-delay", "60s", "--ttl", "10m", "--", "sh", "-c", script]);
    command
}

fn is_held(server: &Server, name: &str) -> bool {
    server.run(["get", name, "--json"]).exits(0).json()["holders"].get(0).is_some()
}

#[test]
fn only_a_command_that_a_signal_terminates_keeps_its_lock() {
    let server = Server::start();
    for command in [&["run", "a"][..], &["once", "b", "--keep", "1h"], &["elect", "c"]] {
        finish(holder(&server, command, "exit 3")).exits(3);
        assert!(!is_held(&server, command[1]), "{command:?}");
        finish(holder(&server, command, "kill -KILL $$")).exits(137);
        assert!(is_held(&server, command[1]), "{command:?}");
    }
}

#[test]
fn only_a_leader_hands_over_immediately_when_it_is_told_to_stop() {
    let server = Server::start();
    for (command, stays_held) in [("run", true), ("elect", false)] {
        let mut running =
            Running::printing(holder(&server, &[command, command], "echo began; exec sleep 600"));
        running.line(|line| (line == "began").then_some(()));
        running.signal(libc::SIGTERM);
        assert_eq!(running.wait().code(), Some(143));
        assert_eq!(is_held(&server, command), stays_held, "{command}");
    }
}

#[test]
fn a_command_that_timeout_terminates_keeps_its_lock() {
    let server = Server::start();
    finish(holder(&server, &["run", "k"], "exit 124")).exits(124);
    assert!(is_held(&server, "k"));
}
