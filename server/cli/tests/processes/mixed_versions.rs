//! Tests clusters that mix current servers with those of an earlier release. Both kinds take a turn
//! as the leader.
//!
//! If that release supports state machine version 3, its features must work through every server.
//! Otherwise they must work through none. The features are `--token-floor` (a minimum for fencing
//! tokens) and two fields of `Renew`. With `at_least_ms`, a renewal can only extend the lease. With
//! `lease_version`, it can shorten the lease only if no other renewal came in between.

use raftlock_harness::{batch, released};
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{LockRequest, RenewRequest};
use raftlock_testing::wait::eventually;

use crate::cli_support::{Done, finish, raftlock};
use crate::support::{PATIENT, Processes};

const MINUTE_MS: i64 = 60_000;
const FLOOR: u64 = 1 << 60;

fn run(processes: &Processes, line: &str) -> Done {
    let mut command = raftlock(line.split(' '));
    command.env("RAFTLOCK_ENDPOINTS", processes.endpoints());
    finish(command)
}

/// A leader of an earlier release rejects the transfer until it has reconnected to a restarted
/// server, so this retries.
async fn make_leader(processes: &Processes, at: usize) {
    let transfer = format!("transfer-leader {}", processes.servers[at].name);
    let leads =
        async || processes.leader().await == at || run(processes, &transfer).code == Some(0);
    eventually("that server leads", async || leads().await.then_some(())).await;
}

/// Acquires and renews a new lock through one server. The version 3 fields must have no effect, and
/// `lease_version` must stay 0.
async fn ignores_version_3(processes: &Processes, at: usize, name: &str) {
    let mut client = RaftLockClient::new(processes.channel(at).await.expect("it listens"));
    let (resource_id, client_id) = (name.to_owned(), "cli-client".to_owned());
    let hold = RenewRequest {
        resource_id: resource_id.clone(),
        client_id: client_id.clone(),
        ..Default::default()
    };
    let lock = LockRequest { resource_id, client_id, ttl_ms: 10 * MINUTE_MS, ..Default::default() };
    let granted = client.lock(lock).await.expect("a response").into_inner();
    assert!(
        granted.success && granted.lease_version == 0 && granted.fencing_token < FLOOR,
        "{granted:?}"
    );
    for (request, remaining_ms) in [
        (RenewRequest { at_least_ms: 1_000, ..hold.clone() }, 10 * MINUTE_MS),
        (RenewRequest { at_least_ms: 60 * MINUTE_MS, ..hold.clone() }, 10 * MINUTE_MS),
        (RenewRequest { ttl_ms: 5 * MINUTE_MS, lease_version: 9, ..hold.clone() }, 5 * MINUTE_MS),
    ] {
        let renewed = client.renew(request).await.expect("a response").into_inner();
        assert_eq!((renewed.remaining_ms, renewed.lease_version), (remaining_ms, 0), "{name}");
    }
    run(processes, &format!("renew {name} --ttl 1h --extend-only"))
        .exits(1)
        .complains(&["requires state machine version 3"]);
    let renewed = run(processes, &format!("renew {name} --ttl 4m --json")).exits(0).json();
    assert_eq!(renewed["remaining_ms"], 4 * MINUTE_MS);
}

/// Acquires and renews a new lock through one server. The version 3 fields must take effect.
async fn uses_version_3(processes: &Processes, at: usize, name: &str) {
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

/// Sends `Batch` calls to one server. If that server implements `Batch` (`has_batch`), they must
/// succeed even if the leader does not implement it. Otherwise they may fail with `Unimplemented`.
async fn batches(processes: &Processes, at: usize, name: &str, has_batch: bool) {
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
    // Call twice: by the second call, a follower has learned whether the leader implements `Batch`.
    for first in [0, 2] {
        match batch::outcomes(&mut client, [first, first + 1].map(lock)).await {
            Ok(all) => {
                assert!(
                    all.iter().all(|one| matches!(one, Outcome::Lock(lock) if lock.success)),
                    "{all:?}"
                )
            }
            Err(error) => {
                assert_eq!(
                    (has_batch, error.code()),
                    (false, tonic::Code::Unimplemented),
                    "{error}"
                )
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: .ci/run upgrade"]
async fn servers_of_two_versions_use_state_machine_version_3_only_if_both_support_it() {
    let mut processes = Processes::start_released(3, PATIENT).await;
    // The release that added state machine version 3 also added `Batch`.
    let has_version_3 = eventually("a status", async || processes.status(0).await).await.rules >= 3;
    processes.servers[0].args.push(format!("--token-floor={FLOOR}"));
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
                match has_version_3 {
                    true => uses_version_3(&processes, at, &name).await,
                    false => ignores_version_3(&processes, at, &name).await,
                }
                batches(&processes, at, &name, has_version_3 || (step == "upgraded" && at == 0))
                    .await;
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
