//! `raftlock elect`: one of many hosts becomes the leader and runs the command. A leader that loses the lock campaigns again.

#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "tests measure how long things take")]

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::cli_held::{Held, KILLED_BY_LEASE, PATIENT, STUBBORN, WHO_LIVES, kill, parent};
use crate::cli_support::{Server, finish, raftlock, until};
use crate::support::Processes;

fn elect(server: &Server, flags: &[&str], script: &str) -> Command {
    let mut command = server.command(["elect", "k"]);
    command.args(flags).args(["--", "sh", "-c", script]);
    command
}

fn lock(server: &Server) -> serde_json::Value {
    server.run(["get", "k", "--json"]).exits(0).json()
}

fn until_one_waits(server: &Server) {
    until("the other one waits", || lock(server)["queue_length"] == 1);
}

#[test]
fn of_three_hosts_one_leads() {
    let server = Server::start();
    let hosts = [(); 3].map(|()| Held::start(elect(&server, &[], PATIENT)));
    until("one leads and two wait", || lock(&server)["queue_length"] == 2);
    until("the command runs", || hosts.iter().any(|host| host.has("child")));
    assert_eq!(hosts.iter().filter(|host| host.has("child")).count(), 1);
}

#[test]
fn when_its_command_dies_the_next_host_leads_at_once() {
    kill_the_command();
}

/// Kills the leader's command, and returns how long the next leader's command took to start. The lease is longer than the test,
/// so only a release can free the lock.
pub fn kill_the_command() -> Duration {
    let server = Server::start();
    let mut first = Held::start(elect(&server, &["--ttl", "1h"], PATIENT));
    let leading = first.process("child");
    let second = Held::start(elect(&server, &[], PATIENT));
    until_one_waits(&server);
    let killed = Instant::now();
    kill(leading);
    second.process("child");
    let after = killed.elapsed();

    assert_eq!(first.run.wait().code(), Some(137), "the code of its command");
    after
}

#[test]
fn a_frozen_leader_has_no_command_when_the_next_one_starts_and_stands_again() {
    let server = Server::start();
    let first = Held::start(elect(&server, KILLED_BY_LEASE, STUBBORN));
    let all = first.all_three().map(|process| process.to_string());
    first.run.signal(libc::SIGSTOP);
    let mut second = elect(&server, &[], &format!("({WHO_LIVES}) > living; {PATIENT}"));
    second.arg("sh").args(all);
    let mut second = Held::start(second);
    second.process("child");
    assert_eq!(fs::read_to_string(second.folder.path().join("living")).expect("written"), "");

    fs::remove_file(first.folder.path().join("child")).expect("it is there");
    first.run.signal(libc::SIGCONT);
    until_one_waits(&server);
    second.run.signal(libc::SIGTERM);
    second.run.wait();
    let watchdog = parent(first.process("child"));
    assert_eq!(parent(watchdog), first.run.id(), "it is still the same process");
}

#[test]
fn a_leader_without_servers_ends_its_command_and_leads_again_later() {
    let server = Server::start();
    let first = Held::start(elect(&server, &["--ttl", "5s"], PATIENT));
    let before = first.process("child");
    server.signal(libc::SIGSTOP);
    first.run.line(|line| line.contains("waiting for the lock again").then_some(()));
    fs::remove_file(first.folder.path().join("child")).expect("it is there");
    server.signal(libc::SIGCONT);
    assert_ne!(first.process("child"), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_outage_longer_than_its_lease_it_leads_again() {
    outlast_an_outage().await;
}

/// Keeps the server down for longer than the TTL of 6 s. Returns how long the command took to restart once the server was ready.
pub async fn outlast_an_outage() -> Duration {
    const TTL: Duration = Duration::from_secs(6);
    let mut processes = Processes::start(1, &[]).await;
    let endpoint = processes.nodes[0].listen.clone();
    let elect = ["elect", "k", "--ttl", "6s", "--endpoints", &endpoint, "--", "sh", "-c", PATIENT];
    let leader = Held::start(raftlock(elect));
    leader.process("child");
    processes.kill(0);
    leader.run.line(|line| line.contains("waiting for the lock again").then_some(()));
    fs::remove_file(leader.folder.path().join("child")).expect("it is there");
    // The lease expires on the client's clock, but not in the cluster: cluster time does not advance during an outage.
    tokio::time::sleep(TTL).await;
    processes.spawn(0);
    processes.ready().await;
    let ready = Instant::now();
    leader.process("child");
    ready.elapsed()
}

#[test]
fn a_signal_ends_the_command_and_releases_the_lock() {
    let server = Server::start();
    let mut held = Held::start(elect(&server, &["--ttl", "1h"], PATIENT));
    held.process("child");
    held.run.signal(libc::SIGTERM);
    assert_eq!(held.run.wait().code(), Some(143));
    assert_eq!(lock(&server)["free"], true);
}

#[test]
fn a_signal_also_ends_a_host_that_is_losing_the_lock() {
    let server = Server::start();
    let script = format!("trap 'touch asked' TERM; {PATIENT}");
    let mut held = Held::start(elect(&server, &["--kill-after", "5s"], &script));
    held.process("child");
    server.run(["revoke", "k"]).exits(0);
    until("its command is asked to end", || held.has("asked"));
    held.run.signal(libc::SIGTERM);
    assert_eq!(held.run.wait().code(), Some(143));
    assert_eq!(lock(&server)["free"], true);
}

#[test]
fn a_host_stands_again_though_its_program_was_replaced() {
    let server = Server::start();
    let program = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    let path = program.path().join("raftlock");
    fs::hard_link(env!("CARGO_BIN_EXE_raftlock"), &path).expect("the same file system");
    let usual = elect(&server, &[], PATIENT);
    let mut command = Command::new(&path);
    command.args(usual.get_args()).env("RAFTLOCK_ENDPOINTS", &server.address);
    let held = Held::start(command);
    let before = held.process("child");
    drop(program);
    fs::remove_file(held.folder.path().join("child")).expect("it is there");
    server.run(["revoke", "k"]).exits(0);
    assert_ne!(held.process("child"), before);
}

#[test]
fn others_see_what_the_leader_says_of_itself() {
    let server = Server::start();
    let held = Held::start(elect(&server, &["--metadata", "addr=10.0.0.7:8080"], PATIENT));
    held.process("child");
    assert_eq!(lock(&server)["holders"][0]["metadata"]["addr"], "10.0.0.7:8080");
    assert!(finish(server.command(["get", "k"])).exits(0).stdout.contains("addr=10.0.0.7:8080"));
}
