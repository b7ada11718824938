//! `raftlock hold`: an application in any language starts this command as a child process, which
//! holds a lock until its stdin closes.

#![allow(clippy::disallowed_methods, reason = "tests measure how long things take")]

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use raftlock_harness::proxy::Proxy;
use serde_json::{Value, json};

use crate::support::cli::{Done, Running, Server, finish, until};
use crate::support::until_idle;

/// Starts `hold` as an application would, with pipes for stdin and stdout.
fn hold(server: &Server, arguments: &[&str]) -> Running {
    let mut command = server.command(["hold"].iter().chain(arguments));
    command.stdin(Stdio::piped());
    Running::printing(command)
}

/// Runs `hold` with a pipe that is already closed.
fn hold_briefly(server: &Server, arguments: &[&str]) -> Done {
    let mut command = server.command(["hold"].iter().chain(arguments));
    command.stdin(Stdio::piped());
    finish(command)
}

fn next(held: &Running) -> Value {
    held.line(|line| {
        Some(serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}")))
    })
}

fn lock(server: &Server, name: &str) -> Value {
    server.run(["get", name, "--json"]).exits(0).json()
}

#[test]
fn with_a_closed_stdin_hold_prints_one_line_and_releases() {
    let server = Server::start();
    let held = hold_briefly(&server, &["x"]).exits(0);
    assert_eq!(held.stdout.lines().count(), 1, "{held:?}");
    let held = held.json();
    assert_eq!(held["names"], json!(["x"]));
    assert!(held["token"].as_str().is_some_and(|token| token.parse::<u64>().is_ok()), "{held}");
    assert_eq!(lock(&server, "x")["free"], true);
    // With stdin already closed, `hold` does not wait for a lock that is held.
    server.run(["lock", "x", "--ttl", "60"]).exits(0);
    hold_briefly(&server, &["x"]).exits(75).complains(&["held by cli-client"]);
}

#[test]
fn the_locks_are_held_until_stdin_closes() {
    let server = Server::start();
    let mut held = hold(&server, &["a", "b", "--id", "me", "--metadata", "addr=n1"]);
    assert_eq!(next(&held)["names"], json!(["a", "b"]));
    for name in ["a", "b"] {
        assert_eq!(lock(&server, name)["holders"][0]["owner"], "me");
        assert_eq!(lock(&server, name)["holders"][0]["metadata"]["addr"], "n1");
    }
    // These signals often go to the whole process group. `hold` must keep the lock while its
    // application shuts down gracefully.
    [libc::SIGINT, libc::SIGTERM, libc::SIGHUP].into_iter().for_each(|signal| held.signal(signal));
    let mut waiting = hold(&server, &["b"]);
    until("it waits", || lock(&server, "b")["queue_length"] == 1);
    waiting.close_stdin();
    assert_eq!(waiting.wait().code(), Some(75));
    assert_eq!(lock(&server, "b")["queue_length"], 0);
    held.close_stdin();
    assert_eq!(held.wait().code(), Some(0));
    assert_eq!(lock(&server, "b")["free"], true);
}

/// Closing stdin is not always enough, because a process that the application has forked can keep
/// the pipe open.
#[test]
fn a_line_on_stdin_releases_the_lock_too() {
    let server = Server::start();
    let mut held = hold(&server, &["x"]);
    next(&held);
    held.say("");
    assert_eq!(held.wait().code(), Some(0));
    assert_eq!(lock(&server, "x")["free"], true);
}

#[test]
fn killing_the_application_frees_the_lock() {
    kill_the_application();
}

/// Kills the application, and returns how long `hold` took to release the lock and exit.
pub fn kill_the_application() -> Duration {
    let server = Server::start();
    let mut application =
        Command::new("sleep").arg("600").stdout(Stdio::piped()).spawn().expect("sleep");
    let mut command = server.command(["hold", "x", "--ttl", "1h"]);
    command.stdin(application.stdout.take().expect("a pipe"));
    let mut held = Running::printing(command);
    next(&held);
    let killed = Instant::now();
    application.kill().expect("our child");
    application.wait().expect("our child");
    assert_eq!(held.wait().code(), Some(0));
    let after = killed.elapsed();
    assert_eq!(lock(&server, "x")["free"], true);
    after
}

#[test]
fn hold_reports_a_loss_before_the_next_holder_acquires_the_lock() {
    let (server, output) = (Server::start(), tempfile::NamedTempFile::new().expect("a file"));
    let proxy = Proxy::to(&server.address);
    let mut command = server.command(["hold", "x", "--ttl", "10s", "--endpoints", &proxy.address]);
    command.stdin(Stdio::piped()).stdout(output.reopen().expect("a file"));
    let mut held = Running::start(command);
    let printed = || std::fs::read_to_string(output.path()).expect("a file");
    until("it holds the lock", || printed().contains("token"));

    proxy.cut();
    server.run(["lock", "x", "--wait", "60s"]).exits(0);
    until_idle(held.id());
    assert_eq!(printed().lines().nth(1), Some(r#"{"lost":"its lease was not renewed in time"}"#));
    assert_eq!(held.wait().code(), Some(76));
}

/// On resuming, `hold` sees both the expired lease and the closed stdin, and may handle either
/// first. The test runs ten processes, so that both orders are likely to occur.
#[test]
fn a_holder_frozen_for_longer_than_its_lease_reports_the_loss() {
    let server = Server::start();
    let names: Vec<String> = (0..10).map(|number| format!("x{number}")).collect();
    let mut all: Vec<Running> =
        names.iter().map(|name| hold(&server, &[name, "--ttl", "1s"])).collect();
    for held in &all {
        next(held);
        held.signal(libc::SIGSTOP);
    }
    for (held, name) in all.iter_mut().zip(&names) {
        until("the lease is over", || lock(&server, name)["free"] == true);
        held.close_stdin();
        held.signal(libc::SIGCONT);
    }
    for held in &mut all {
        assert!(next(held)["lost"].is_string());
        assert_eq!(held.wait().code(), Some(76));
    }
}

/// The lower fencing token lets the protected resource reject the frozen holder's writes after
/// it resumes.
#[test]
fn a_frozen_holder_has_a_lower_fencing_token_than_the_next_holder() {
    let server = Server::start();
    let token =
        |held: &Running| next(held)["token"].as_str().and_then(|token| token.parse::<u64>().ok());
    let frozen = hold(&server, &["x", "--ttl", "1s"]);
    let early = token(&frozen).expect("a number");
    frozen.signal(libc::SIGSTOP);
    let late = token(&hold(&server, &["x"])).expect("a number");
    assert!(late > early, "{late} after {early}");
    frozen.signal(libc::SIGCONT);
}

#[test]
fn hold_reports_a_revocation() {
    let server = Server::start();
    let mut held = hold(&server, &["x"]);
    next(&held);
    server.run(["revoke", "x", "--reason", "stuck", "--id", "ann"]).exits(0);
    let told = next(&held);
    assert_eq!(told["revoked"], "ann: stuck");
    assert!((1..=30_000).contains(&told["remaining_ms"].as_u64().expect("a number")), "{told}");
    held.close_stdin();
    assert_eq!(held.wait().code(), Some(0));
    assert_eq!(lock(&server, "x")["free"], true);
}

#[test]
fn invalid_arguments_are_rejected() {
    let server = Server::start();
    server.run(["hold"]).exits(2).complains(&["<NAME>"]);
    server.run(["hold", "x", "--ttl", "0"]).exits(2).complains(&["between 1s and 24h"]);
    server.run(["hold", "x", "--ttl", "25h"]).exits(2).complains(&["24h"]);
    hold_briefly(&server, &["x", "x"]).exits(2).complains(&["duplicate lock names"]);
    server.run(["hold", "x", "--shared", "--permits", "1/2"]).exits(2);
}
