//! `raftlock elect`: one of many hosts becomes the leader and runs the command. A leader that loses
//! the lock campaigns again.

#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "tests measure how long things take")]

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::cli::{Server, clean_command, finish, raftlock, until};
use crate::support::run::{
    Held, KILLED_BY_LEASE, PRINT_ALIVE, RUN_FOREVER, STUBBORN, kill, parent,
};
use crate::support::{Processes, tested_binary};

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
fn only_one_of_three_hosts_runs_the_command() {
    let server = Server::start();
    let hosts = [(); 3].map(|()| Held::start(elect(&server, &[], RUN_FOREVER)));
    until("one leads and two wait", || lock(&server)["queue_length"] == 2);
    until("the command runs", || hosts.iter().any(|host| host.has("child")));
    assert_eq!(hosts.iter().filter(|host| host.has("child")).count(), 1);
}

#[test]
fn the_next_host_takes_over_immediately_when_the_leaders_command_dies() {
    kill_the_command();
}

/// Kills the leader's command, and returns how long the next leader's command took to start. The
/// lease is longer than the test, so only a release can free the lock.
pub fn kill_the_command() -> Duration {
    let server = Server::start();
    let mut first = Held::start(elect(&server, &["--ttl", "1h"], RUN_FOREVER));
    let leading = first.process("child");
    let second = Held::start(elect(&server, &[], RUN_FOREVER));
    until_one_waits(&server);
    let killed = Instant::now();
    kill(leading);
    second.process("child");
    let after = killed.elapsed();

    assert_eq!(first.run.wait().code(), Some(137), "the code of its command");
    after
}

#[test]
fn a_frozen_leader_has_its_command_killed_in_time_and_later_campaigns_again() {
    let server = Server::start();
    let first = Held::start(elect(&server, KILLED_BY_LEASE, STUBBORN));
    let all = first.all_three().map(|process| process.to_string());
    first.run.signal(libc::SIGSTOP);
    let mut second = elect(&server, &[], &format!("({PRINT_ALIVE}) > living; {RUN_FOREVER}"));
    second.arg("sh").args(all);
    let mut second = Held::start(second);
    second.process("child");
    assert_eq!(fs::read_to_string(second.dir.path().join("living")).expect("written"), "");

    fs::remove_file(first.dir.path().join("child")).expect("it is there");
    first.run.signal(libc::SIGCONT);
    until_one_waits(&server);
    second.run.signal(libc::SIGTERM);
    second.run.wait();
    let watchdog = parent(first.process("child"));
    assert_eq!(parent(watchdog), first.run.id(), "it is still the same process");
}

#[test]
fn a_leader_that_reaches_no_server_stops_its_command_and_is_reelected_later() {
    let server = Server::start();
    let first = Held::start(elect(&server, &["--ttl", "5s"], RUN_FOREVER));
    let before = first.process("child");
    server.signal(libc::SIGSTOP);
    first.run.line(|line| line.contains("waiting for the lock again").then_some(()));
    fs::remove_file(first.dir.path().join("child")).expect("it is there");
    server.signal(libc::SIGCONT);
    assert_ne!(first.process("child"), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_is_reelected_after_an_outage_longer_than_its_lease() {
    outlast_an_outage().await;
}

/// Keeps the server down for longer than the TTL of 6 s. Returns how long the command took to
/// restart once the server was ready.
pub async fn outlast_an_outage() -> Duration {
    const TTL: Duration = Duration::from_secs(6);
    let mut processes = Processes::start(1, &[]).await;
    let endpoint = processes.servers[0].listen.clone();
    let elect =
        ["elect", "k", "--ttl", "6s", "--endpoints", &endpoint, "--", "sh", "-c", RUN_FOREVER];
    let leader = Held::start(raftlock(elect));
    leader.process("child");
    processes.kill(0);
    leader.run.line(|line| line.contains("waiting for the lock again").then_some(()));
    fs::remove_file(leader.dir.path().join("child")).expect("it is there");
    // Wait until the client considers its lease expired. The server does not count downtime against
    // leases, so after its restart it still considers the lock held.
    tokio::time::sleep(TTL).await;
    processes.spawn(0);
    processes.ready().await;
    let ready = Instant::now();
    leader.process("child");
    ready.elapsed()
}

#[test]
fn sigterm_terminates_the_command_and_releases_the_lock() {
    let server = Server::start();
    let mut held = Held::start(elect(&server, &["--ttl", "1h"], RUN_FOREVER));
    held.process("child");
    held.run.signal(libc::SIGTERM);
    assert_eq!(held.run.wait().code(), Some(143));
    assert_eq!(lock(&server)["free"], true);
}

#[test]
fn sigterm_during_a_revocation_makes_elect_exit() {
    let server = Server::start();
    let script = format!("trap 'touch asked' TERM; {RUN_FOREVER}");
    let mut held = Held::start(elect(&server, &["--kill-after", "5s"], &script));
    held.process("child");
    server.run(["revoke", "k"]).exits(0);
    until("its command is asked to end", || held.has("asked"));
    held.run.signal(libc::SIGTERM);
    assert_eq!(held.run.wait().code(), Some(143));
    assert_eq!(lock(&server)["free"], true);
}

#[test]
fn a_host_campaigns_again_even_if_its_binary_was_deleted() {
    let server = Server::start();
    let bin_dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let path = bin_dir.path().join("raftlock");
    fs::hard_link(tested_binary(), &path).expect("the same file system");
    let usual = elect(&server, &[], RUN_FOREVER);
    let mut command = clean_command(&path, usual.get_args());
    command.env("RAFTLOCK_ENDPOINTS", &server.address);
    let held = Held::start(command);
    let before = held.process("child");
    drop(bin_dir);
    fs::remove_file(held.dir.path().join("child")).expect("it is there");
    server.run(["revoke", "k"]).exits(0);
    assert_ne!(held.process("child"), before);
}

#[test]
fn other_clients_see_the_leaders_metadata() {
    let server = Server::start();
    let held = Held::start(elect(&server, &["--metadata", "addr=10.0.0.7:8080"], RUN_FOREVER));
    held.process("child");
    assert_eq!(lock(&server)["holders"][0]["metadata"]["addr"], "10.0.0.7:8080");
    assert!(finish(server.command(["get", "k"])).exits(0).stdout.contains("addr=10.0.0.7:8080"));
}
