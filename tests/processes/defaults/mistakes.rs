//! A mistake that the CLI recognizes is an error, and is not carried out.

use std::fs;

use raftlock_harness::proxy::Proxy;

use crate::support::cli::{Running, Server, finish, raftlock, serve};

#[test]
fn hold_needs_an_open_stdin() {
    let server = Server::start();
    let done = server.run(["hold", "job"]).exits(2).complains(&["give it a pipe"]);
    assert_eq!(done.stdout, "");
}

#[test]
fn a_command_is_not_taken_for_the_lock_name() {
    let server = Server::start();
    for line in ["once --every 1d -- env echo", "once --every 1d env echo", "run -- env echo"] {
        server.run(line.split(' ')).exits(2).complains(&["put the lock name before `--`"]);
    }
    for line in [
        "once sh --every 1d -- echo ran",
        "once --every 1d env -- echo ran",
        "once ls --every 1d echo ran",
        "run cat echo ran",
    ] {
        assert_eq!(server.run(line.split(' ')).exits(0).stdout, "ran\n");
    }
}

#[test]
fn the_done_mark_of_another_job_fails_the_run_until_it_is_cleared() {
    let server = Server::start();
    server.run("once job --keep 10m -- true".split(' ')).exits(0);
    let daily = || server.run("once job --every 1d -- echo ran".split(' '));
    daily().exits(1).complains(&["its own name", "`raftlock revoke job`"]);

    server.run(["revoke", "job"]).exits(0);
    assert_eq!(daily().exits(0).stdout, "ran\n");
    assert_eq!(daily().exits(0).stdout, "");
}

#[test]
fn an_ambiguous_time_is_rejected() {
    let server = Server::start();
    server.run("once job --every 5M -- true".split(' ')).exits(2).complains(&["5m", "5month"]);
    for time in ["1799000000", "20270104"] {
        let line = format!("once job --every 1d --started-at {time} -- true");
        server.run(line.split(' ')).exits(2).complains(&["not a Unix time"]);
    }
    for time in ["0200", "02.00"] {
        let line = format!("once job --every 1d --started-at {time} -- true");
        server.run(line.split(' ')).exits(2).complains(&["02:00"]);
    }
    server.run("once job --every 1month -- true".split(' ')).exits(0);
}

/// Returns the error of a server that must refuse to start.
fn refusal(command: std::process::Command) -> String {
    let mut server = Running::start(command);
    assert_eq!(server.wait().code(), Some(2));
    server.rest()
}

#[test]
fn a_long_election_timeout_needs_a_unit() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("raftlock.toml");
    fs::write(&file, "election-min = 1000\nelection-max = 2000\n").unwrap();
    let config = format!("--config={}", file.display());

    for flags in [&[&*config][..], &["--election-min=1000", "--election-max=2000"]] {
        let mut command = serve(&dir.path().join("data"));
        command.args(flags);
        assert!(refusal(command).contains("000ms"));
    }
}

#[test]
fn only_a_new_server_rejects_a_misspelled_variable() {
    let dir = tempfile::tempdir().unwrap();
    for (name, meant) in [
        ("RAFTLOCK_SEED", "RAFTLOCK_SEEDS"),
        ("RAFTLOCK_DATADIR", "RAFTLOCK_DATA_DIR"),
        ("RAFTLOCK_ACL", "RAFTLOCK_AUTH"),
        ("RAFTLOCK_AUTH_FILE", "RAFTLOCK_AUTH"),
        ("RAFTLOCK_JOIN", "RAFTLOCK_SEEDS"),
        ("RAFTLOCK_CLUSTER_NODES", "RAFTLOCK_SEEDS"),
    ] {
        let mut command = serve(dir.path());
        command.env(name, "x");
        assert!(refusal(command).contains(&format!("did you mean {meant}?")));
    }

    let unrelated = [
        ("RAFTLOCK_VERSION", "1"),
        ("RAFTLOCK_TAG", "1"),
        ("RAFTLOCK_AUTHOR", "x"),
        ("RAFTLOCK_SERVICE_HOST", "x"),
        ("RAFTLOCK_PEERS_SERVICE_HOST", "x"),
        ("RAFTLOCK_PEERS_PORT", "tcp://10.0.0.7:50052"),
    ];
    let mut server = Server::with(|serve| _ = serve.envs(unrelated));
    server.stop(libc::SIGTERM);
    let mistakes = [("RAFTLOCK_SEED", "x"), ("RAFTLOCK_ACL", "x")];
    server.start_with(|serve| _ = serve.envs(mistakes).arg("--remove-dead-after=1M"));
}

#[test]
fn unrelated_single_servers_grant_nothing() {
    let (a, b) = (Server::start(), Server::start());
    let with = |endpoints: [&str; 2], line: &str| {
        finish(raftlock(["--endpoints", &endpoints.join(",")].into_iter().chain(line.split(' '))))
    };
    for line in ["lock job", "run job -- echo ran"] {
        let done = with([&a.address, &b.address], line).exits(69).complains(&["--seeds"]);
        assert_eq!(done.stdout, "");
    }

    let proxy = Proxy::to(&a.address);
    with([&a.address, &proxy.address], "lock job").exits(0);
    b.run(["lock", "job"]).exits(0);
}
