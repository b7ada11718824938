//! `raftlock log-level` temporarily changes the log level of running servers.

use crate::support::cli::{Server, dead_endpoint, finish, raftlock, until};

#[test]
fn debug_logging_starts_and_stops_without_a_restart() {
    let server = Server::start();
    server.run(["list"]).exits(0);
    assert!(
        server.run(["log-level", "DEBUG"]).exits(0).stdout.contains("log level is debug for 15m")
    );
    server.run(["get", "a"]);
    server.logs("GetLock");
    server.run(["lock", "payment:1", "--id", "ann"]).exits(0);
    let is_traced = |line: &str| {
        line.contains("call finished") && line.ends_with(r#"name="payment:1" owner="ann""#)
    };
    until("the call is logged with its lock name and owner", || {
        server.logs("").lines().any(is_traced)
    });

    server.run(["log-level", "reset"]).exits(0);
    server.run(["list"]).exits(0);
    server.run(["log-level", "debug", "--for", "1s"]).exits(0);
    let log = server.logs("log level expired");
    assert!(!log.contains("ListLocks"), "the test lists only while the level is info: {log}");
}

#[test]
fn a_server_that_is_down_is_reported() {
    let (server, dead) = (Server::start(), dead_endpoint());
    let some = finish(raftlock([
        "log-level",
        "warn",
        "--endpoints",
        &format!("{dead},{}", server.address),
    ]))
    .exits(0);
    assert!(
        some.stdout.contains("log level is warn") && some.stderr.contains(&dead),
        "{}",
        some.stderr
    );
    finish(raftlock(["log-level", "warn", "--endpoints", &dead])).exits(69).complains(&[&dead]);
    server
        .run(["log-level", "debug", "--for", "2d"])
        .exits(2)
        .complains(&["--for must be between 1s and 24h"]);
}
