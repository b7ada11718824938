//! `raftlock revoke` takes a lock away from its holder. The holder is notified, and there are never two holders.

#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "tests measure how long things take")]

use std::process::Command;
use std::time::{Duration, Instant};

use crate::cli_held::{Held, KILLED_BY_LEASE, PATIENT, STUBBORN, WHO_LIVES};
use crate::cli_support::{Server, finish, raftlock, until};
use crate::support::{CALM, Processes};

fn run(server: &Server, flags: &[&str], script: &str) -> Command {
    let mut command = server.command(["run", "k"]);
    command.args(flags).args(["--", "sh", "-c", script]);
    command
}

/// Acquires the lock `k` with `raftlock lock`, and returns its fencing token.
fn take(server: &Server, flags: &[&str]) -> String {
    let taken = server.run([&["lock", "k", "--json"], flags].concat()).exits(0).json();
    taken["fencing_token"].to_string()
}

fn is_free(server: &Server) -> bool {
    server.run(["get", "k", "--json"]).exits(0).json()["free"] == true
}

#[test]
fn a_command_that_ignores_it_is_dead_before_the_next_one_starts() {
    let server = Server::start();
    let mut first = Held::start(run(&server, KILLED_BY_LEASE, STUBBORN));
    let all = first.all_three().map(|process| process.to_string());
    server.run(["revoke", "k"]).exits(0);
    let mut second = run(&server, &[], WHO_LIVES);
    second.arg("sh").args(all);
    assert_eq!(finish(second).exits(0).stdout, "");
    assert_eq!(first.run.wait().code(), Some(76));
}

#[test]
fn a_polite_command_lets_go_at_once() {
    revoke_a_polite_command();
}

/// Revokes the lock of a command that exits on SIGTERM. Returns the time until the next holder's command has run. The lease is
/// longer than the test, so only a release can free the lock.
pub fn revoke_a_polite_command() -> Duration {
    let server = Server::start();
    let first = Held::start(run(&server, &["--ttl", "1h", "--id", "a"], PATIENT));
    first.process("child");
    let asked = Instant::now();
    let told = server.run(["revoke", "k"]).exits(0).stdout;
    finish(run(&server, &["--wait", "60s"], "exit 0")).exits(0);
    let after = asked.elapsed();

    assert!(told.starts_with("revoked \"k\": it will be free when a releases it, or in "), "{told}");
    after
}

#[test]
fn the_holder_says_who_revoked_its_lock_and_why() {
    let server = Server::start();
    let mut held = Held::start(run(&server, &[], PATIENT));
    held.process("child");
    server.run(["revoke", "k", "--id", "ann", "--reason", "stuck since 3:10"]).exits(0);
    assert_eq!(held.run.wait().code(), Some(76));
    let said = held.run.rest();
    assert!(said.contains("the lock k was revoked by ann: stuck since 3:10"), "{said}");
}

#[test]
fn what_nobody_holds_is_75_and_without_effect() {
    let server = Server::start();
    server.run(["revoke", "k"]).exits(75).complains(&["Nobody holds the lock: it is free"]);
    assert_eq!(server.run(["revoke", "k", "--json"]).exits(75).json()["success"], false);
    let old = take(&server, &[]);
    server.run(["revoke", "k", "--token", &old, "--now"]).exits(0);
    take(&server, &["--id", "b"]);
    server.run(["revoke", "k", "--token", &old]).exits(75).complains(&["under this token", "held by b"]);
    let holder = &server.run(["get", "k", "--json"]).exits(0).json()["holders"][0];
    assert_eq!((&holder["owner"], &holder["revoked_by"]), (&"b".into(), &"".into()));
}

#[test]
fn of_several_holders_a_token_names_one() {
    let server = Server::start();
    let first = take(&server, &["--shared"]);
    take(&server, &["--shared", "--id", "b"]);
    server.run(["revoke", "k"]).exits(2).complains(&["k has 2 holders", "--token", "raftlock get k"]);
    server.run(["revoke", "k", "--now", "--token", &first]).exits(0);
    let left = server.run(["get", "k", "--json"]).exits(0).json();
    assert_eq!((&left["holder_count"], &left["holders"][0]["owner"]), (&1.into(), &"b".into()));
}

#[test]
fn a_reason_has_at_most_256_bytes() {
    let server = Server::start();
    take(&server, &[]);
    let revoke = |reason: &str| server.run(["revoke", "k", "--reason", reason]);
    revoke(&"x".repeat(257)).exits(2).complains(&["--reason: ", "at most 256 "]);
    revoke("two\nlines").exits(2).complains(&["--reason: "]);
    revoke(&"x".repeat(256)).exits(0);
}

#[test]
fn with_now_the_lock_is_free_before_its_lease_is_over() {
    let server = Server::start();
    take(&server, &["--ttl", "1h"]);
    assert_eq!(
        server.run(["revoke", "k", "--now"]).exits(0).stdout,
        "revoked \"k\", effective immediately\n"
    );
    assert!(is_free(&server));
}

#[test]
fn a_revoked_lock_is_not_renewed_and_renew_says_so() {
    let server = Server::start();
    take(&server, &["--ttl", "8s"]);
    server.run(["revoke", "k", "--id", "ann", "--reason", "why"]).exits(0);
    server
        .run(["renew", "k", "--ttl", "1h"])
        .exits(75)
        .complains(&["revoked by ann: why; your hold ends in"]);
    until("its lease is over", || is_free(&server));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_of_a_cluster_revokes_and_logs_it() {
    let processes = Processes::start(3, CALM).await;
    for node in &processes.nodes {
        let at = |arguments: &[&str]| finish(raftlock([&["--endpoints", &node.listen], arguments].concat()));
        at(&["lock", "k", "--id", "holder"]).exits(0);
        at(&["revoke", "k", "--id", "ann", "--reason", &node.name]).exits(0);
        let seen = at(&["get", "k"]).exits(0).stdout;
        let said = format!("holder's lease was revoked by ann: {}\n", node.name);
        assert!(seen.contains(&said), "{seen}");
        at(&["revoke", "k", "--now"]).exits(0);
        for logs in 0..3 {
            let said = format!("by=\"ann\" reason=\"{}\"", node.name);
            until("the node logs it", || processes.log(logs).contains(&said));
        }
    }
}
