//! Scripts that share the default owner name cannot act on each other's locks.

use std::os::unix::process::CommandExt;

use serde_json::json;

use crate::support::cli::{Done, Server, finish, raftlock, sh};

/// Runs a command in a session of its own, like another login or cron job.
fn elsewhere(server: &Server, line: &str) -> Done {
    let mut command = server.command(line.split(' '));
    // SAFETY: between fork and exec the closure calls only setsid(2), which is async-signal-safe.
    unsafe { command.pre_exec(|| Ok(rustix::process::setsid().map(drop)?)) };
    finish(command)
}

#[test]
fn a_script_that_was_denied_a_lock_can_neither_release_nor_renew_it() {
    let server = Server::start();
    server.run(["lock", "job", "--ttl=1h"]).exits(0);

    let token = elsewhere(&server, "lock job --json").exits(75).json()["fencing_token"].clone();
    for command in ["unlock", "renew"] {
        for flag in [String::new(), format!(" --token={token}")] {
            let line = format!("{command} job{flag}");
            elsewhere(&server, &line).exits(75).complains(&["add `--id cli-client` this once"]);
        }
        elsewhere(&server, &format!("{command} job --token=0")).exits(2);
    }

    server.run(["renew", "job"]).exits(0);
    elsewhere(&server, "unlock job --id=cli-client").exits(0);
}

/// Like two jobs of a cron daemon that runs under `elect`.
#[cfg(target_os = "linux")]
#[test]
fn scripts_that_inherit_a_generated_owner_cannot_act_on_each_others_locks() {
    let server = Server::start();
    let below = |wrapper: &str, script: &str| {
        let script = format!("raftlock lock job --ttl=1h || exit 9; {script}");
        let done = server.run(wrapper.split(' ').chain(["--", "sh", "-c", &script]));
        server.run(["revoke", "job", "--now"]);
        done
    };

    for wrapper in ["elect a", "once b --keep=1h", "run c -- raftlock run d"] {
        let script = "setsid -w raftlock renew job || setsid -w raftlock unlock job";
        below(wrapper, script).exits(75).complains(&["this once"]);
    }

    below("run a", "raftlock renew job && raftlock unlock job").exits(0);
    below("run a", "setsid -w raftlock unlock job --id \"$RAFTLOCK_ID\"").exits(0);
    below("run a --id ann", "setsid -w raftlock unlock job").exits(0);
    below("run a -- env RAFTLOCK_ID=ann raftlock run b", "setsid -w raftlock unlock job").exits(0);
}

#[test]
fn one_shell_is_one_caller_in_pipelines_and_under_wrappers() {
    let server = Server::start();
    let mut script = sh("set -e; out=$(raftlock lock my-resource | cat); timeout 60 raftlock renew my-resource
        raftlock unlock my-resource; raftlock lock -ttl 60 my-resource; (raftlock unlock my-resource)");
    script.env("RAFTLOCK_ENDPOINTS", &server.address);
    finish(script).exits(0);
}

#[test]
fn each_caller_releases_its_own_share_of_a_shared_lock() {
    let server = Server::start();
    let theirs = elsewhere(&server, "lock catalog --shared --ttl=1h --json").exits(0).json();
    server.run(["lock", "catalog", "--shared"]).exits(0);

    server.run(["unlock", "catalog"]).exits(0);
    server.run(["unlock", "catalog"]).exits(75);
    let lock = server.run(["get", "catalog", "--json"]).json();
    assert_eq!(lock["holders"][0]["fencing_token"], theirs["fencing_token"]);
}

#[test]
fn the_caller_leaves_the_users_metadata_alone() {
    let server = Server::start();
    for (name, flags) in [("a", "--keep=1h"), ("b", "--keep=1h --id=cli-client")] {
        server.run(["lock", name, "--metadata=caller=ann"]).exits(0);
        server.run(["unlock", name].into_iter().chain(flags.split(' '))).exits(0);
        let mark = server.run(["get", name, "--json"]).json();
        assert_eq!(mark["holders"][0]["metadata"], json!({ "caller": "ann" }));
    }

    let largest = format!("--metadata=k={}", "x".repeat(4_095));
    server.run(["lock", "large", &largest]).exits(2).complains(&["pass a unique --id"]);
    server.run(["lock", "large", &largest, "--id=ann"]).exits(0);
}

#[test]
fn a_holder_that_has_lost_its_permission_is_told_how_to_release_the_lock() {
    let dir = tempfile::tempdir().unwrap();
    let acl = dir.path().join("auth.toml");
    let allow = |pattern| {
        std::fs::write(&acl, format!("[anonymous]\nobserve = true\nlock = ['{pattern}']\n"))
    };
    allow("job").unwrap();
    let mut server = Server::with(|serve| _ = serve.arg("--auth").arg(&acl));
    server.run(["lock", "job", "--ttl=1h"]).exits(0);

    server.stop(libc::SIGTERM);
    allow("other").unwrap();
    server.start_with(|serve| _ = serve.arg("--auth").arg(&acl));
    server.run(["unlock", "job"]).exits(77).complains(&["add `--id cli-client`"]);
    server.run(["renew", "job"]).exits(77).complains(&["add `--id cli-client`"]);
    server.run(["unlock", "job", "--id=cli-client"]).exits(0);
    server.run(["unlock", "job"]).exits(77).complains(&["permission to unlock"]);
}

#[test]
fn only_the_holders_principal_is_advised_to_pass_an_id() {
    let dir = tempfile::tempdir().unwrap();
    let token = finish(raftlock(["token", "billing"])).exits(0);
    let acl = dir.path().join("auth.toml");
    let anonymous = "[anonymous]\nobserve = true\nlock = ['*']\n";
    std::fs::write(&acl, format!("{anonymous}{}lock = ['*']\n", token.stderr)).unwrap();
    let server = Server::with(|serve| _ = serve.arg("--auth").arg(&acl));

    let mut lock = server.command(["lock", "theirs", "--ttl=1h"]);
    lock.env("RAFTLOCK_AUTH_TOKEN", token.stdout.trim());
    finish(lock).exits(0);
    server.run(["lock", "ours", "--ttl=1h"]).exits(0);

    for command in ["unlock", "renew"] {
        let denied = elsewhere(&server, &format!("{command} theirs")).exits(75);
        assert!(!denied.stderr.contains("add `--id"), "{denied:?}");
        denied.complains(&["held by billing/cli-client"]);
        elsewhere(&server, &format!("{command} ours")).exits(75).complains(&["add `--id"]);
    }
}
