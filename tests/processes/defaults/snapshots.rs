//! Processes that are restored from one snapshot do not share a lock.

#![cfg(target_os = "linux")]

use std::process::Stdio;

use crate::support::cli::{Running, Server, finish};
use crate::support::slow_fsync::compile_library;

#[test]
fn clients_with_the_same_owner_and_random_bytes_get_separate_sessions() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let library = dir.path().join("same_random.so");
    compile_library(include_str!("same_random.c"), &library);
    let copy = |script: &str| {
        let mut command =
            server.command(["run", "job", "--id=copy", "--wait=0", "sh", "-c", script]);
        command.env("LD_PRELOAD", &library);
        command
    };

    let mut first = copy("echo started; read line");
    first.stdin(Stdio::piped());
    let first = Running::printing(first);
    first.line(|line| (line == "started").then_some(()));

    assert_eq!(finish(copy("echo started")).exits(75).stdout, "");
}
