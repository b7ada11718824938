//! A data directory that was reverted, copied or damaged does not silently give two holders.

use std::fs;

use raftlock_harness::cluster::copy_dir;

use crate::cli_history::unix_ms;
use crate::cli_support::{Server, until};

#[test]
fn fencing_tokens_keep_increasing_after_the_disk_is_reverted() {
    let mut server = Server::start();
    let lock = |server: &Server, name| {
        server.run(["lock", name, "--ttl=1h", "--json"]).exits(0).json()["fencing_token"]
            .as_u64()
            .unwrap()
    };
    let kept = lock(&server, "kept");
    let snapshot = server.data.with_extension("snapshot");
    server.stop(libc::SIGTERM);
    copy_dir(&server.data, &snapshot);

    server.start_with(|_| {});
    lock(&server, "other");
    let stale = lock(&server, "job");
    server.stop(libc::SIGTERM);
    fs::remove_dir_all(&server.data).unwrap();
    fs::rename(snapshot, &server.data).unwrap();

    let stopped = unix_ms() / 1_000;
    until("the next second begins", || unix_ms() / 1_000 > stopped);
    server.start_with(|_| {});
    assert!(lock(&server, "job") > stale);
    server.run(["renew", "kept", &format!("--token={kept}")]).exits(0);
}
