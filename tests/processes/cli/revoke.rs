//! `raftlock revoke` takes a lock away from its holder. The holder is notified, and there are never
//! two holders.

#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "tests measure how long things take")]

use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::cli::{Server, finish, raftlock, until};
use crate::support::run::{Held, KILLED_BY_LEASE, PRINT_ALIVE, RUN_FOREVER, STUBBORN};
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
fn a_command_that_ignores_sigterm_is_killed_before_the_next_holder_starts() {
    let server = Server::start();
    let mut first = Held::start(run(&server, KILLED_BY_LEASE, STUBBORN));
    let all = first.all_three().map(|process| process.to_string());
    server.run(["revoke", "k"]).exits(0);
    let mut second = run(&server, &[], PRINT_ALIVE);
    second.arg("sh").args(all);
    assert_eq!(finish(second).exits(0).stdout, "");
    assert_eq!(first.run.wait().code(), Some(76));
}

#[test]
fn a_command_that_exits_on_sigterm_frees_the_lock_immediately() {
    revoke_a_cooperative_command();
}

/// Revokes the lock of a command that exits on SIGTERM. Returns the time until the next holder's
/// command has run. The lease is longer than the test, so only a release can free the lock.
pub fn revoke_a_cooperative_command() -> Duration {
    let server = Server::start();
    let first = Held::start(run(&server, &["--ttl", "1h", "--id", "a"], RUN_FOREVER));
    first.process("child");
    let asked = Instant::now();
    let told = server.run(["revoke", "k"]).exits(0).stdout;
    finish(run(&server, &["--wait", "60s"], "exit 0")).exits(0);
    let after = asked.elapsed();

    assert!(
        told.starts_with("revoked \"k\": it will be free when a releases it, or in "),
        "{told}"
    );
    after
}

#[test]
fn the_holder_says_who_revoked_its_lock_and_why() {
    let server = Server::start();
    let mut held = Held::start(run(&server, &[], RUN_FOREVER));
    held.process("child");
    server.run(["revoke", "k", "--id", "ann", "--reason", "stuck since 3:10"]).exits(0);
    assert_eq!(held.run.wait().code(), Some(76));
    let said = held.run.rest();
    assert!(said.contains("the lock k was revoked by ann: stuck since 3:10"), "{said}");
}

#[test]
fn revoking_a_free_lock_or_a_stale_token_exits_with_75_and_has_no_effect() {
    let server = Server::start();
    server.run(["revoke", "k"]).exits(75).complains(&["Nobody holds the lock: it is free"]);
    assert_eq!(server.run(["revoke", "k", "--json"]).exits(75).json()["success"], false);
    let old = take(&server, &[]);
    server.run(["revoke", "k", "--token", &old, "--now"]).exits(0);
    take(&server, &["--id", "b"]);
    server
        .run(["revoke", "k", "--token", &old])
        .exits(75)
        .complains(&["under this token", "held by b"]);
    let holder = &server.run(["get", "k", "--json"]).exits(0).json()["holders"][0];
    assert_eq!((&holder["owner"], &holder["revoked_by"]), (&"b".into(), &"".into()));
}

#[test]
fn a_fencing_token_selects_one_of_several_holders() {
    let server = Server::start();
    let first = take(&server, &["--shared"]);
    take(&server, &["--shared", "--id", "b"]);
    server.run(["revoke", "k"]).exits(2).complains(&[
        "k has 2 holders",
        "--token",
        "raftlock get k",
    ]);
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
fn the_now_flag_frees_the_lock_before_its_lease_expires() {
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
async fn any_server_accepts_a_revocation_and_all_servers_log_it() {
    let processes = Processes::start(3, CALM).await;
    for server in &processes.servers {
        let at = |arguments: &[&str]| {
            finish(raftlock([&["--endpoints", &server.listen], arguments].concat()))
        };
        at(&["lock", "k", "--id", "holder"]).exits(0);
        at(&["revoke", "k", "--id", "ann", "--reason", &server.name]).exits(0);
        let seen = at(&["get", "k"]).exits(0).stdout;
        let said = format!("holder's lease was revoked by ann: {}\n", server.name);
        assert!(seen.contains(&said), "{seen}");
        at(&["revoke", "k", "--now"]).exits(0);
        for logs in 0..3 {
            let said = format!("by=\"ann\" reason=\"{}\"", server.name);
            until("the server logs it", || processes.log(logs).contains(&said));
        }
    }
}

/// Each read has its own connection. The relay holds back all reads until half of them have
/// started, which never happens if they take turns.
#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_revocation_reads_shared_locks_concurrently() {
    const LOCKS: usize = 32;
    let server = Server::start();
    let client = raftlock::Client::connect(server.address.as_str()).await.expect("it serves");
    let readers = (0..2 * LOCKS).map(|at| client.lock(format!("k{}", at / 2)).shared().acquire());
    let _guards = futures_util::future::try_join_all(readers).await.expect("granted");

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let (relay, address) = (listener.local_addr().expect("bound"), server.address.clone());
    tokio::spawn(async move {
        let accepted = tokio::sync::watch::Sender::new(0);
        while let Ok((mut caller, _)) = listener.accept().await {
            accepted.send_modify(|count| *count += 1);
            let is_listing = *accepted.borrow() == 1;
            let (mut accepted, address) = (accepted.subscribe(), address.clone());
            tokio::spawn(async move {
                let _ = accepted.wait_for(|count| is_listing || *count > LOCKS / 2).await;
                let mut server = tokio::net::TcpStream::connect(address).await?;
                tokio::io::copy_bidirectional(&mut caller, &mut server).await
            });
        }
    });

    let revoke = raftlock(["revoke", "--prefix=k", "--yes", &format!("--endpoints={relay}")]);
    let revoked = finish(revoke).exits(0).stdout;
    assert!(revoked.starts_with(&format!("revoked {} ", 2 * LOCKS)), "{revoked}");
}
