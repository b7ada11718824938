//! Commands for a cluster that many principals share: quotas, usage per principal
//! (`raftlock teams`), stuck locks, and history.

#![cfg(target_os = "linux")]

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use raftlock::Client;
use raftlock::auth_token::{AuthToken, TokenSource};
use raftlock::environment::{ClientEnvironment, ConnectTarget};
use raftlock_harness::cluster::eventually;
use raftlock_proto::v1::LockRequest;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use tempfile::TempDir;

use crate::support::cli::{Done, Running, Server, finish, raftlock, until};

/// A server whose ACL file defines several principals, each with an auth token.
struct AclServer {
    server: Server,
    tokens: TempDir,
}

impl AclServer {
    /// `principals` has the name of each principal, and additional lines for its section of the
    /// ACL file.
    fn start(principals: &[(&str, &str)], flags: &[&str]) -> AclServer {
        let tokens = tempfile::tempdir().expect("a directory");
        let mut file = "[anonymous]\nlock = [\"*\"]\nforce = [\"*\"]\noperate = true\n".to_owned();
        for (principal, rest) in principals {
            let made = finish(raftlock(["token", principal])).exits(0);
            std::fs::write(tokens.path().join(principal), &made.stdout).expect("written");
            let entry =
                made.stderr.lines().find(|line| line.starts_with("tokens")).expect("its entry");
            file += &format!("[{principal}]\n{entry}\nlock = [\"*\"]\n{rest}\n");
        }
        let path = tokens.path().join("auth.toml");
        std::fs::write(&path, file).expect("written");
        let server = Server::with(|serve| {
            serve.arg("--auth").arg(&path).args(flags);
        });
        AclServer { server, tokens }
    }

    fn token(&self, principal: &str) -> PathBuf {
        self.tokens.path().join(principal)
    }

    fn command(&self, principal: &str, arguments: &[&str]) -> Command {
        let token = format!("--auth-token-file={}", self.token(principal).display());
        self.server.command([&[&*token], arguments].concat())
    }

    fn run(&self, principal: &str, arguments: &[&str]) -> Done {
        finish(self.command(principal, arguments))
    }

    fn principal(&self, name: &str) -> serde_json::Value {
        let all = self.server.run(["teams", "--json"]).exits(0).json();
        let principal =
            all.as_array().expect("a list").iter().find(|principal| principal["name"] == name);
        principal.expect("it is listed").clone()
    }
}

#[test]
fn check_validates_acl_and_config_files_without_a_server() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).expect("written");
        path.into_os_string().into_string().expect("ASCII")
    };
    let check = |arguments: &[&str]| finish(raftlock([&["check"], arguments].concat()));
    let acl = file(
        "auth.toml",
        "[billing]\nlock = [\"payment:*\"]\nlocks = 10_000\nmemory = \"64MiB\"\n",
    );
    check(&[&acl]).exits(0);
    check(&[&acl, "--may", "billing", "lock", "payment:1"]).exits(0);
    check(&[&acl, "--may", "billing", "lock", "invoice"])
        .exits(77)
        .complains(&["does not have permission to lock"]);
    check(&[&acl, "--may", "billing", "operate"]).exits(77);
    check(&[&acl, "--may", "reports", "lock", "a"])
        .exits(2)
        .complains(&["the ACL file has no principal [reports]"]);
    let typo = file("typo.toml", "[billing]\nlock = [\"a\"]\nlcoks = 3\n");
    check(&[&typo]).exits(2).complains(&["line 3, column 1: unknown field `lcoks`"]);
    let settings =
        check(&[&file("serve.toml", "listen = \"127.0.0.1:50051\"\nheartbeat = \"60ms\"\n")]);
    assert!(settings.exits(0).stdout.contains("files it refers to were not checked"));
    check(&[&file("open.toml", "listen = \"0.0.0.0:50051\"\n")]).exits(2).complains(&["set `tls`"]);
}

#[test]
fn a_principal_at_its_quota_keeps_its_locks_but_gets_no_more() {
    let fixture = AclServer::start(&[("wild", "locks = 3"), ("billing", "")], &[]);
    for name in ["a", "b", "c"] {
        fixture.run("wild", &["lock", name, "--ttl", "1h"]).exits(0);
    }
    fixture
        .run("wild", &["lock", "d"])
        .exits(1)
        .complains(&["wild has reached its lock quota: 3 in use, limit 3"]);
    fixture.run("wild", &["run", "d", "--", "true"]).exits(1).complains(&["in use, limit 3"]);
    // The quota does not affect requests that add no lock: a renewal, or a try-lock of a lock that
    // is already held.
    fixture.run("wild", &["renew", "a"]).exits(0);
    fixture
        .run("wild", &["lock", "a", "--id", "another"])
        .exits(75)
        .complains(&["held by wild/cli-client"]);
    fixture.run("billing", &["lock", "d"]).exits(0);

    let wild = fixture.principal("wild");
    assert_eq!(
        (&wild["locks"], &wild["locks_max"], &wild["waiters"]),
        (&3.into(), &3.into(), &0.into())
    );
    assert!(wild["refused"].as_u64() >= Some(2), "{wild}");
    let table = fixture.server.run(["teams"]).exits(0).stdout;
    assert!(
        table.lines().any(|line| line.starts_with("wild ") && line.contains("3 of 3")),
        "{table}"
    );

    fixture.run("wild", &["unlock", "a"]).exits(0);
    fixture.run("wild", &["lock", "e"]).exits(0);
}

#[test]
fn memory_and_stream_quotas_are_enforced() {
    let fixture = AclServer::start(&[("wild", "memory = \"16KiB\"\nstreams = 2")], &[]);
    let metadata = format!("about={}", "x".repeat(4_000));
    let takes = |name: &str| fixture.run("wild", &["lock", name, "--metadata", &metadata]);
    let taken = (0..10).take_while(|n| takes(&n.to_string()).code == Some(0)).count();
    assert!((2..=3).contains(&taken), "{taken}");
    takes("more").exits(1).complains(&[
        "wild has reached its memory quota in the lock table",
        "KiB in use, limit 16.0 KiB",
    ]);

    let watch = |name: &str| Running::printing(fixture.command("wild", &["watch", name]));
    let watches = [watch("a"), watch("b")];
    watches.iter().for_each(|watch| watch.line(|line| line.ends_with("  free").then_some(())));
    fixture
        .run("wild", &["lock", "0", "--id", "x", "--wait", "1s"])
        .exits(1)
        .complains(&["wild has reached its limit of 2 streams"]);
    assert_eq!(fixture.principal("wild")["streams"], 2);
    drop(watches);
    until("their quota slots are free", || fixture.principal("wild")["streams"] == 0);
}

/// The `streams` quota limits a principal's session streams, watches and waiting calls. A client
/// that was rejected for this quota stays connected, but must not occupy a slot. The retry of a
/// waiting call must not need a second slot.
#[tokio::test]
async fn rejected_clients_and_retries_do_not_count_against_the_stream_quota() {
    let fixture = AclServer::start(&[("wild", "streams = 1")], &[]);
    let client = async || {
        let client = Client::builder()
            .endpoints(&*fixture.server.address)
            .auth_token_file(fixture.token("wild"));
        client.connect().await.expect("it serves")
    };
    let (first, rejected) = (client().await, client().await);
    let held = first.lock("a").await.expect("a quota slot is free");
    rejected.lock("b").await.expect_err("the quota is full");
    drop(held);
    first.close().await;
    eventually("the rejected client is not counted", async || {
        let next = client().await;
        let lock = next.lock("c").await.ok().map(drop);
        next.close().await;
        lock
    })
    .await;

    fixture.server.run(["lock", "d", "--ttl=1h"]).exits(0);
    let address = ConnectTarget::named(&fixture.server.address);
    let file = TokenSource::File { path: fixture.token("wild"), read: raftlock_server::read_text };
    let token = AuthToken::new(file, false);
    let wait = |id: &'static str| {
        let (address, token) = (address.clone(), token.clone());
        tokio::spawn(async move {
            let connection = (ClientEnvironment::production().dial)(address.clone()).await?;
            let channel =
                raftlock::channel(connection, &address, Some(&token), Duration::from_secs(10))
                    .await?;
            let request = LockRequest {
                resource_id: "d".into(),
                client_id: "me".into(),
                request_id: id.into(),
                wait_ms: 60_000,
                ..Default::default()
            };
            let response = RaftLockClient::new(channel).lock(request).await;
            std::io::Result::Ok(
                response
                    .map(|response| response.into_inner().success)
                    .map_err(|status| status.code()),
            )
        })
    };
    let first = wait("1");
    eventually("it waits", async || (fixture.principal("wild")["waiters"] == 1).then_some(()))
        .await;
    let again = wait("1");
    let other = wait("2").await.expect("it ends").expect("it serves");
    assert_eq!(other, Err(tonic::Code::ResourceExhausted));
    fixture.server.run(["unlock", "d"]).exits(0);
    assert_eq!(again.await.expect("it ends").expect("it serves"), Ok(true));
    first.abort();
}

#[test]
fn the_holder_filter_finds_one_of_many_shared_holders() {
    let server = Server::start();
    let share = |id: &str| server.run(["lock", "s", "--shared", "--ttl=1h", "--id", id]).exits(0);
    share("old/1");
    (0..70).for_each(|n| drop(share(&format!("new/{n}"))));
    let listed = server.run(["list", "--holder", "old/", "--json"]).exits(0).json();
    assert_eq!(
        (listed[0]["owner"].as_str(), listed.as_array().map(Vec::len)),
        (Some("old/1"), Some(1))
    );
    assert_eq!(
        server
            .run(["list", "--holder", "older/", "--json"])
            .exits(0)
            .json()
            .as_array()
            .map(Vec::len),
        Some(0)
    );
    let freed = server.run(["revoke", "--holder", "old/", "--yes", "--now"]).exits(0);
    assert!(freed.stdout.starts_with("revoked 1 lock from 1 holder"), "{freed:?}");
    assert_eq!(
        server.run(["list", "--holder", "old/", "--json"]).exits(0).json().as_array().map(Vec::len),
        Some(0)
    );
}

#[test]
fn a_stuck_lock_is_found_and_revoked() {
    let fixture = AclServer::start(&[("reports", ""), ("web", "")], &["--history=1MiB"]);
    for n in 0..30 {
        fixture
            .run(
                "web",
                &["lock", &format!("web:{n}"), "--ttl", "1h", "--id", &format!("w{}", n % 3)],
            )
            .exits(0);
    }
    fixture.run("reports", &["lock", "deploy", "--ttl", "1h"]).exits(0);
    let waits = ["deploy", "deploy", "deploy", "web:7"];
    let waiting =
        waits.map(|name| Running::start(fixture.command("web", &["run", name, "--", "true"])));
    let listed = || fixture.server.run(["list", "--waiting", "--json"]).exits(0).json();
    until("all wait", || listed()[0]["queue_length"] == 3 && listed()[1]["queue_length"] == 1);

    let table = fixture.server.run(["list", "--waiting"]).exits(0).stdout;
    let lines: Vec<&str> = table.lines().collect();
    assert!(lines[1].starts_with("deploy ") && lines[1].contains("reports/cli-client"), "{table}");
    assert!(lines[2].starts_with("web:7 ") && lines.len() == 3, "{table}");
    let held = fixture.server.run(["list", "--holder", "web/w1", "--json"]).exits(0).json();
    assert_eq!(held.as_array().map(Vec::len), Some(10));

    fixture.server.run(["revoke", "deploy", "--now", "--reason", "stuck", "--id", "ann"]).exits(0);
    let [mut first, mut second, mut third, fourth] = waiting;
    for run in [&mut first, &mut second, &mut third] {
        assert!(run.wait().success());
    }

    let history = fixture.server.run(["history", "deploy"]).exits(0).stdout;
    let ends = ["revoked by ann: stuck", "released", "released", "released"];
    let rows: Vec<&str> = history.lines().skip(1).take(4).collect();
    assert!(rows.iter().zip(ends).all(|(row, end)| row.ends_with(end)), "{history}");
    assert!(rows[0].contains("reports/cli-client") && rows[1].contains(" web/"), "{history}");
    let now = fixture.server.run(["history", "web:7"]).exits(0).stdout;
    assert!(now.contains("now") && now.contains("still held"), "{now}");

    // A bulk revocation first reports how many locks match. With `--yes`, it revokes exactly those.
    let revoke = ["revoke", "--holder", "web/w", "--now"];
    fixture
        .server
        .run(revoke)
        .exits(2)
        .complains(&["30 locks from 3 holders", "add --yes to confirm"]);
    let all = fixture.server.run([&revoke[..], &["--yes"]].concat()).exits(0).stdout;
    assert_eq!(all, "revoked 30 locks from 3 holders, effective immediately\n");
    let mut fourth = fourth;
    assert!(fourth.wait().success());
    assert_eq!(fixture.server.run(["list"]).exits(0).stdout, "No locks\n");
    fixture.server.run(revoke).exits(75).complains(&["no matching locks are held"]);
}

#[test]
fn a_bulk_revocation_keeps_done_marks_by_default() {
    let server = Server::start();
    server.run(["once", "report", "--keep", "1h", "--", "true"]).exits(0);
    server.run(["lock", "r2", "--ttl", "1h"]).exits(0);
    let all = server.run(["revoke", "--prefix", "r", "--now", "--yes"]).exits(0).stdout;
    assert_eq!(all, "revoked 1 lock from 1 holder, effective immediately\n");
    assert!(server.run(["get", "report"]).exits(0).stdout.contains("was marked done"));
    assert!(
        server
            .run(["revoke", "--prefix", "r", "--done", "--yes"])
            .exits(0)
            .stdout
            .starts_with("revoked 1 lock ")
    );
    assert_eq!(server.run(["get", "report"]).exits(0).stdout, "report is free\n");
}

#[test]
fn health_reports_that_new_locks_are_being_rejected() {
    let server = Server::start();
    server.run(["health", "--new-locks"]).exits(0);
    server.run(["limits", "locks_max", "2"]).exits(0);
    server.run(["lock", "a"]).exits(0);
    server.run(["lock", "b"]).exits(0);
    server.run(["lock", "c"]).exits(1).complains(&["locks: limit of 2 reached"]);
    let full = server.run(["health"]).exits(0);
    assert!(
        full.stderr.contains("is rejecting new locks: locks: limit of 2 reached"),
        "{}",
        full.stderr
    );
    server.run(["health", "--new-locks"]).exits(69).complains(&["is rejecting new locks"]);
    server.run(["unlock", "a"]).exits(0);
    server.run(["health", "--new-locks"]).exits(0);
}

#[test]
fn a_history_survives_a_restart_without_a_gap() {
    let with_history = |serve: &mut Command| {
        serve.arg("--history=1MiB");
    };
    let mut server = Server::with(with_history);
    server.run(["run", "backup", "--id", "host1", "--", "true"]).exits(0);
    server.stop(libc::SIGTERM);

    server.start_with(with_history);
    server.run(["run", "backup", "--id", "host2", "--", "true"]).exits(0);
    until("both are written", || server.run(["history", "backup"]).stdout.contains("host2"));
    let history = server.run(["history", "backup"]).exits(0).stdout;
    assert!(
        history.contains("host1") && !history.contains("None of these servers has history"),
        "{history}"
    );
    let earlier = server.run(["history", "backup", "--at", "2020-01-01 00:00"]).exits(0).stdout;
    assert!(earlier.starts_with("Unknown: "), "{earlier}");
}
