//! Operator commands during an incident: empty shell variables, lock names with shell syntax, a
//! missing leader, and a lost cluster. For a lost cluster, `list --stopped --commands` prints a
//! restore script. It recreates the limits and the done marks, which keep finished jobs from
//! running again.

#![cfg(target_os = "linux")]

use crate::cli::dashboard::{call, start_dashboard};
use crate::support::Processes;
use crate::support::cli::{Done, Running, Server, finish, raftlock, sh, until};

/// Runs `script` as an operator would, in a shell that has `raftlock` in its path.
pub fn paste(script: &str, server: &Server) -> Done {
    let mut shell = sh(script);
    shell.env("RAFTLOCK_ENDPOINTS", &server.address);
    finish(shell)
}

fn names(server: &Server, flags: &[&str]) -> Vec<String> {
    let locks = server.run([&["list", "--json"], flags].concat()).exits(0).json();
    locks
        .as_array()
        .expect("a list")
        .iter()
        .map(|lock| lock["name"].as_str().expect("a name").to_owned())
        .collect()
}

pub fn list_stopped(server: &Server, flags: &[&str]) -> Done {
    finish(raftlock([&["list", "--stopped", server.data.to_str().expect("ASCII")], flags].concat()))
        .exits(0)
}

#[test]
fn a_bulk_revocation_affects_only_the_selected_locks() {
    let server = Server::start();
    for (name, owner) in [("a", "vm-1"), ("b", "vm-17"), ("c", "other")] {
        server.run(["lock", name, "--id", owner, "--ttl=1h"]).exits(0);
    }
    for selector in [&["--holder", ""][..], &["--prefix", ""], &["--prefix", "a", "--holder="]] {
        server
            .run([&["revoke", "--yes", "--now"], selector].concat())
            .exits(2)
            .complains(&["empty", "--all"]);
    }
    let mut widened = server.command(["revoke", "--prefix", "a", "--yes", "--now"]);
    widened.env("RAFTLOCK_HOLDER", "");
    finish(widened).exits(2).complains(&["empty"]);
    let revoked = server
        .run(["revoke", "--holder", "vm-1", "--exact", "--yes", "--now", "--json"])
        .exits(0)
        .json();
    assert_eq!(revoked["revoked"], 1);
    assert_eq!(names(&server, &[]), ["b", "c"]);

    server.run(["revoke", "--all", "--now"]).exits(2).complains(&["2 locks", "--yes"]);
    server.run(["revoke", "--all", "--now", "--yes"]).exits(0);
    assert_eq!(names(&server, &[]), [""; 0]);
}

#[test]
fn suggested_commands_are_safe_to_paste() {
    let server = Server::start();
    let locks = ["-a $(echo injected >&2)", "b'; echo injected >&2; '"];
    let request = |name: &str, owner: &str| {
        server.command(["lock", "--id", owner, "--ttl=1h", "--wait=10m", "--", name])
    };
    finish(request(locks[0], "ann")).exits(0);
    finish(request(locks[1], "bob")).exits(0);
    let _waiting = [request(locks[1], "ann"), request(locks[0], "bob")].map(Running::start);
    until("both wait", || names(&server, &["--waiting"]).len() == 2);
    let why = server.run(["why"]).exits(0).stdout;
    let revoke = why
        .lines()
        .find_map(|line| line.strip_prefix("To break the deadlock: "))
        .expect("a suggestion");
    let pasted = paste(revoke, &server).exits(0);
    assert!(pasted.stdout.starts_with("revoked") && pasted.stderr.is_empty(), "{pasted:?}");

    let name = "c $(echo injected >&2)";
    for owner in ["ann", "bob"] {
        server.run(["lock", name, "--shared", "--id", owner]).exits(0);
    }
    let hint = server.run(["revoke", name]).exits(2).stderr;
    let pasted = paste(hint.split('`').nth(1).expect("a suggestion"), &server).exits(0);
    assert!(pasted.stdout.contains("bob") && pasted.stderr.is_empty(), "{pasted:?}");
}

#[test]
fn the_longest_queue_comes_first_whatever_the_limit() {
    let server = Server::start();
    for name in ["a", "b"] {
        server.run(["lock", name, "--ttl=1h"]).exits(0);
    }
    // Servers sort locks by queue length only roughly, in power-of-two buckets. Queues of two and
    // three waiters share a bucket, so the command has to finish the sorting before it
    // applies `--limit`.
    let _waiting = ["a", "a", "b", "b", "b"]
        .map(|name| Running::start(server.command(["lock", name, "--wait=10m"])));
    let waiters =
        |name| server.run(["get", name, "--json"]).exits(0).json()["queue_length"].clone();
    until("all wait", || waiters("a") == 2 && waiters("b") == 3);
    assert_eq!(names(&server, &["--waiting", "--limit=1"]), ["b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_needs_no_leader_and_says_what_is_missing() {
    let mut cluster = Processes::start(3, &["--history=1MiB"]).await;
    let leader = cluster.leader().await;
    let endpoint = cluster.servers[leader].listen.clone();
    let ask =
        |line: &[&str]| finish(raftlock([&["--endpoints", &endpoint], line].concat())).exits(0);
    ask(&["run", "job", "--id", "ann", "--", "true"]);
    until("the grant is recorded", || ask(&["history", "job"]).stdout.contains("ann"));
    assert_eq!(ask(&["history", "job", "--json"]).json()["current_unknown"], false);

    (0..3).filter(|at| *at != leader).for_each(|at| cluster.kill(at));
    let history = finish(raftlock(["history", "job", "--endpoints", &endpoint])).exits(69).stdout;
    assert!(history.contains("ann") && history.contains("no leader"), "{history}");
}

#[test]
fn the_restore_script_keeps_done_marks_under_any_limits() {
    let mut old = Server::start();
    let name = "it's $(echo injected >&2)";
    old.run(["limits", "table_bytes_max", "2GiB"]).exits(0);
    old.run([
        "once",
        "--keep=1h",
        "--id=ann lee",
        "--metadata=note=a\n\tb 'c'",
        "--",
        name,
        "true",
    ])
    .exits(0);
    old.run(["limits", "ttl_ms_max", "10s"]).exits(0);
    let mark = |server: &Server| {
        let lock = server.run(["get", name, "--json"]).exits(0).json();
        ["done", "owner", "metadata"].map(|field| lock["holders"][0][field].clone())
    };
    let before = mark(&old);

    old.stop(libc::SIGTERM);
    let script = list_stopped(&old, &["--commands"]).stdout;
    let new = Server::start();
    assert_eq!(paste(&script, &new).exits(0).stderr, "");
    assert_eq!(mark(&new), before);
    new.run(["lock", "a", "--ttl=11s"]).exits(2);

    let commands = list_stopped(&old, &["--commands", "--json"]).json();
    assert_eq!(commands[0], "raftlock limits table_bytes_max 2147483648");
    // `--grant-after` delays a new cluster until the old cluster's leases have expired. The data
    // contains no lease from which to derive that delay, so the only safe suggestion is the
    // maximum TTL.
    list_stopped(&old, &[]).complains(&["--grant-after 10s "]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_restore_script_warns_about_what_it_cannot_restore() {
    use raftlock_proto::v1::raft_lock_client::RaftLockClient;
    use raftlock_proto::v1::{LockRequest, UnlockRequest};
    let mut old = Server::start();
    let mut client =
        RaftLockClient::connect(format!("http://{}", old.address)).await.expect("it serves");
    let (resource_id, client_id) = ("job".to_owned(), "ann".to_owned());
    let metadata = [("", "1"), ("a=b", "2"), ("nul", "\0"), ("ok", "3")]
        .map(|(key, value)| (key.into(), value.into()));
    let unlock = UnlockRequest {
        resource_id: resource_id.clone(),
        client_id: client_id.clone(),
        keep_ms: 600_000,
        ..Default::default()
    };
    client
        .lock(LockRequest {
            resource_id,
            client_id,
            metadata: metadata.into(),
            ..Default::default()
        })
        .await
        .expect("granted");
    client.unlock(unlock).await.expect("marked done");
    drop(client);
    old.stop(libc::SIGTERM);
    let listed = list_stopped(&old, &["--commands"]).complains(&[
        r#"key "" of"#,
        r#"key "a=b" of"#,
        r#"key "nul" of"#,
    ]);
    assert!(
        listed.stdout.ends_with(" --id=ann --metadata='ok=3' -- job true\n"),
        "{}",
        listed.stdout
    );
}

#[test]
fn the_longest_suggested_grant_after_is_a_valid_setting() {
    let mut old = Server::start();
    old.stop(libc::SIGTERM);
    let advice = list_stopped(&old, &[]).stderr;
    let delay = advice
        .rsplit("--grant-after ")
        .next()
        .and_then(|rest| rest.split(' ').next())
        .expect("a delay");
    assert_eq!(delay, "1day");
    let settings = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&settings, format!("grant-after = \"{delay}\"\n")).expect("written");
    finish(raftlock(["check".as_ref(), settings.path()])).exits(0);
}

#[test]
fn the_dashboard_keeps_large_fencing_tokens_exact() {
    let server = Server::with(|serve| {
        serve.arg(format!("--token-floor={}", 1_u64 << 60));
    });
    let token =
        server.run(["lock", "a", "--ttl=1h", "--json"]).exits(0).json()["fencing_token"].clone();
    let (_dashboard, address, key) = start_dashboard(server.command(["dashboard"]));
    let (_, lock) = call(&address, &key, "/api/lock", r#"{"name":"a"}"#, &[]);
    assert!(lock.contains(&format!(r#""fencing_token":"{token}""#)), "{lock}");
    call(
        &address,
        &key,
        "/api/revoke",
        &format!(r#"{{"name":"a","token":"{token}","at_once":true}}"#),
        &[],
    );
    assert_eq!(names(&server, &[]), [""; 0]);
}

#[test]
fn oversized_config_acl_and_auth_token_files_are_rejected() {
    let data = tempfile::tempdir().expect("a directory");
    for flag in ["--config", "--auth"] {
        let mut serve = crate::support::cli::serve(data.path());
        serve.args([flag, "/dev/zero"]);
        finish(serve).exits(2).complains(&["/dev/zero", "larger than 64 MiB"]);
    }
    for line in [&["check", "/dev/zero"][..], &["get", "a", "--auth-token-file", "/dev/zero"]] {
        finish(raftlock(line)).exits(2).complains(&["/dev/zero", "larger than 64 MiB"]);
    }
}
