//! The size of the ACL file must not determine what a request or an idle server costs.

use std::time::Duration;

use futures_util::future::join_all;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{LockRequest, UnlockRequest};
use raftlock_testing::wait::at_most;

use crate::support::{Processes, chosen_binary, cpu_seconds, peak_memory};

async fn server_with(principals: usize) -> (Processes, tempfile::NamedTempFile) {
    let named =
        (0..principals).map(|number| format!("[team-{number}]\nlock = [\"team-{number}:*\"]\n"));
    let text =
        named.collect::<String>() + "[anonymous]\nlock = [\"*\"]\nobserve = true\nlocks = 1000\n";
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, text).expect("written");
    let flag = format!("--auth={}", file.path().display());
    (Processes::start_binary(1, &[&flag], chosen_binary()).await, file)
}

/// The server's CPU time per pair.
async fn cost(server: &Processes) -> Duration {
    const CALLERS: u32 = 64;
    const PAIRS: u32 = 100;
    let (channel, before) =
        (server.channel(0).await.expect("it serves"), cpu_seconds(server.pid(0)));
    let pairs = async |caller| {
        let (mut client, name) = (RaftLockClient::new(channel.clone()), format!("host/{caller}"));
        let lock = LockRequest {
            resource_id: name.clone(),
            client_id: name.clone(),
            ..Default::default()
        };
        let unlock =
            UnlockRequest { resource_id: name.clone(), client_id: name, ..Default::default() };
        for _ in 0..PAIRS {
            assert!(client.lock(lock.clone()).await.expect("a response").into_inner().success);
            assert!(client.unlock(unlock.clone()).await.expect("a response").into_inner().success);
        }
    };
    join_all((0..CALLERS).map(pairs)).await;
    Duration::from_secs_f64(cpu_seconds(server.pid(0)) - before) / (CALLERS * PAIRS)
}

#[tokio::test]
#[ignore = "performance suite"]
async fn forty_thousand_principals_slow_down_neither_acquires_nor_an_idle_server() {
    let ((few, _few), (many, _many)) = (server_with(1_000).await, server_with(40_000).await);
    let (with_few, with_many) = (cost(&few).await, cost(&many).await);
    // Subtract the other server's CPU time: on a slow machine, an idle server's timers alone
    // approach the limit.
    let extra_seconds = || cpu_seconds(many.pid(0)) - cpu_seconds(few.pid(0));
    let before = extra_seconds();
    // Long enough to reload the file twice.
    tokio::time::sleep(Duration::from_secs(11)).await;
    let idle = Duration::from_secs_f64((extra_seconds() - before).max(0.0));
    println!(
        "{with_few:?} and {with_many:?} per pair; idle: {idle:?} more; {} MiB",
        peak_memory(many.pid(0)) >> 20
    );
    at_most("a pair", with_many, 2 * with_few);
    at_most("the large file in an idle server", idle, Duration::from_millis(100));
}

#[tokio::test]
#[ignore = "performance suite"]
async fn a_large_file_that_is_not_toml_is_rejected_without_parsing_it() {
    let (server, file) = server_with(1).await;
    let (before, csv) = (peak_memory(server.pid(0)), "1,ann,2026-01-01,12.50\n".repeat(1 << 20));
    std::fs::write(&file, &csv).expect("written");
    server.until_logged("the ACL file is invalid").await;
    let used = peak_memory(server.pid(0)) - before;
    assert!(used < 3 * csv.len(), "{} MiB", used >> 20);
}
