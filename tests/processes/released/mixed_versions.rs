//! Tests clusters that mix current servers with those of the previous release. Both kinds take a
//! turn as the leader.

use raftlock_harness::{batch, released};
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{LockRequest, RenewRequest};
use raftlock_testing::wait::eventually;

use crate::support::cli::{Done, finish, raftlock};
use crate::support::{PATIENT, Processes};

const MINUTE_MS: i64 = 60_000;

fn run(processes: &Processes, line: &str) -> Done {
    let mut command = raftlock(line.split(' '));
    command.env("RAFTLOCK_ENDPOINTS", processes.endpoints());
    finish(command)
}

/// A leader rejects the transfer until it has reconnected to a restarted server, so this retries.
async fn make_leader(processes: &Processes, at: usize) {
    let transfer = format!("transfer-leader {}", processes.servers[at].name);
    let leads =
        async || processes.leader().await == at || run(processes, &transfer).code == Some(0);
    eventually("that server leads", async || leads().await.then_some(())).await;
}

/// Acquires a new lock through one server, and extends and shortens its lease.
async fn changes_a_lease(processes: &Processes, at: usize, name: &str) {
    let mut client = RaftLockClient::new(processes.channel(at).await.expect("it listens"));
    let (resource_id, client_id) = (name.to_owned(), "cli-client".to_owned());
    let hold = RenewRequest {
        resource_id: resource_id.clone(),
        client_id: client_id.clone(),
        ..Default::default()
    };
    let lock = LockRequest { resource_id, client_id, ttl_ms: 10 * MINUTE_MS, ..Default::default() };
    let granted = client.lock(lock).await.expect("a response").into_inner();
    assert!(granted.success && granted.lease_version > 0, "{granted:?}");
    let mut renew =
        async |request: RenewRequest| client.renew(request).await.expect("a response").into_inner();
    let extended = renew(RenewRequest { at_least_ms: 60 * MINUTE_MS, ..hold.clone() }).await;
    assert_eq!(extended.remaining_ms, 60 * MINUTE_MS, "{name}");
    let shorten =
        |lease_version| RenewRequest { ttl_ms: 5 * MINUTE_MS, lease_version, ..hold.clone() };
    let stale = renew(shorten(granted.lease_version)).await;
    assert!(stale.remaining_ms > 10 * MINUTE_MS, "{name}: {stale:?}");
    assert_eq!(renew(shorten(stale.lease_version)).await.remaining_ms, 5 * MINUTE_MS, "{name}");
    run(processes, &format!("renew {name} --ttl 1h --extend-only")).exits(0);
}

/// Sends a `Batch` call to one server.
async fn batches(processes: &Processes, at: usize, name: &str) {
    let mut client = RaftLockClient::new(processes.channel(at).await.expect("it listens"));
    let lock = |number| {
        let (resource_id, client_id) = (format!("{name}-{number}"), "batch".to_owned());
        Operation::Lock(LockRequest {
            resource_id,
            client_id,
            wait_ms: 1_000,
            ..Default::default()
        })
    };
    let all = batch::outcomes(&mut client, [0, 1].map(lock)).await.expect("a response");
    assert!(all.iter().all(|one| matches!(one, Outcome::Lock(lock) if lock.success)), "{all:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: .ci/run upgrade"]
async fn servers_of_two_versions_forward_calls_to_each_other() {
    let mut processes = Processes::start_released(3, PATIENT).await;
    processes.servers[0].args.push(format!("--token-floor={}", 1_u64 << 60));
    // An upgrade of the first server, then its downgrade.
    for (step, binary) in [("upgraded", None), ("downgraded", Some(released::program()))] {
        processes.restart_with(0, binary).await;
        for leader in [0, 1] {
            make_leader(&processes, leader).await;
            // These reads complete only when every server routes calls to the new leader.
            for server in &processes.servers {
                run(&processes, &format!("get any --endpoints {}", server.listen)).exits(0);
            }
            for at in 0..3 {
                let name = format!("{step}-{leader}-{at}");
                changes_a_lease(&processes, at, &name).await;
                batches(&processes, at, &name).await;
            }
        }
        // A server exits if the hash of its lock table differs from the leader's, so this proves
        // that all servers agree.
        assert!((0..3).all(|at| processes.ended(at).is_none()));
    }
}

/// The first server runs the other version, and is down while the other two purge their logs. When
/// it returns, their leader is dead. The survivor needs the first server's vote, and then commits
/// nothing until that server has installed a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: .ci/run upgrade"]
async fn servers_of_two_versions_elect_each_other_and_exchange_snapshots() {
    let exchange = async |upgraded: &[usize]| {
        let flags = [PATIENT, &["--snapshot-log-bytes=1"]].concat();
        let mut processes = Processes::start_released(3, &flags).await;
        for at in upgraded {
            processes.restart_with(*at, None).await;
        }
        make_leader(&processes, 1).await;
        processes.kill(0);
        // The leader keeps appending entries while this lock is held.
        let token =
            run(&processes, "lock held --ttl 1h --json").exits(0).json()["fencing_token"].clone();
        let missed =
            eventually("a status", async || processes.status(1).await).await.last_log_index;
        for at in [1, 2] {
            let is_purged =
                async || (processes.status(at).await?.purged_index > missed).then_some(());
            eventually("the log is purged", is_purged).await;
        }

        processes.kill(processes.leader().await);
        processes.spawn(0);
        assert_ne!(processes.leader().await, 0, "its log is too short");
        make_leader(&processes, 0).await;
        let held = run(
            &processes,
            &format!("get held --json --endpoints {}", processes.servers[0].listen),
        );
        assert!(
            token.is_u64() && held.exits(0).json()["holders"][0]["fencing_token"] == token,
            "{token}"
        );
    };
    tokio::join!(exchange(&[0]), exchange(&[1, 2]));
}
