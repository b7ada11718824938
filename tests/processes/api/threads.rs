//! `serve --threads`: client requests, whether direct or forwarded, are served on connection
//! threads, not on the Raft thread.

#![cfg(target_os = "linux")]

use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{GetLockRequest, LockRequest};

use crate::support::{CALM, Processes};

/// The CPU time of each connection thread so far, in nanoseconds.
fn connection_threads(pid: u32) -> Vec<u64> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("it runs").flatten();
    let read =
        |thread: &std::fs::DirEntry, file| std::fs::read_to_string(thread.path().join(file)).ok();
    let serving =
        threads.filter(|thread| read(thread, "comm").is_some_and(|name| name == "raftlock-conn\n"));
    serving
        .filter_map(|thread| read(&thread, "schedstat")?.split(' ').next()?.parse().ok())
        .collect()
}

#[tokio::test]
async fn one_thread_runs_raft_and_the_others_serve_connections() {
    for (threads, serving) in [("--threads=1", 0), ("--threads=4", 3)] {
        let servers = Processes::start(1, &[threads]).await;
        assert_eq!(connection_threads(servers.pid(0)).len(), serving);
        let mut clients = Vec::new();
        for number in 0..6 {
            let mut client = RaftLockClient::new(servers.channel(0).await.expect("it serves"));
            let (resource_id, client_id) = ("job".into(), format!("client-{number}"));
            let lock =
                LockRequest { resource_id, client_id, ttl_seconds: 600, ..Default::default() };
            assert_eq!(
                client.lock(lock).await.expect("a response").into_inner().success,
                number == 0
            );
            clients.push(client);
        }
    }
}

#[tokio::test]
async fn the_leader_serves_forwarded_calls_on_a_connection_thread() {
    let servers = Processes::start(2, &[CALM, &["--threads=2"]].concat()).await;
    let leader = servers.leader().await;
    let mut client = RaftLockClient::new(servers.channel(1 - leader).await.expect("it serves"));
    let spent = || connection_threads(servers.pid(leader))[0];
    let before = spent();
    for _ in 0..500 {
        client
            .get_lock(GetLockRequest { resource_id: "job".into(), ..Default::default() })
            .await
            .expect("read");
    }
    // Serving a call takes more than 10 µs on any machine, whereas an idle thread would use no
    // CPU time.
    assert!(spent() - before > 500 * 10_000, "{} ns", spent() - before);
}
