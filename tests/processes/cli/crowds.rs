//! Commands and the dashboard see every holder and waiter of a lock, although a response has at
//! most 1,000 of each.

use std::ops::Range;

use raftlock::Client;
use raftlock_harness::cluster::eventually;
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{BatchOperation, BatchRequest, LockRequest, Mode, RenewRequest};
use serde_json::Value;
use tokio::task::{JoinSet, block_in_place};

use crate::cli::dashboard::{call, start_dashboard};
use crate::support::cli::{Done, Server};

fn run(server: &Server, line: &str) -> Done {
    block_in_place(|| server.run(line.split(' ')))
}

async fn client(server: &Server, owner: &str) -> Client {
    Client::builder()
        .endpoints(server.address.as_str())
        .owner(owner)
        .connect()
        .await
        .expect("the server is up")
}

async fn queue_has(client: &Client, name: &str, length: u32) {
    eventually("the queue fills", async || {
        (client.get(name).await.ok()?.queue_length == length).then_some(())
    })
    .await;
}

/// Executes one operation for each reader, and returns how many succeeded.
async fn for_readers(
    server: &Server,
    readers: Range<usize>,
    operation: impl Fn(String) -> Operation,
) -> usize {
    let mut client = RaftLockClient::connect(format!("http://{}", server.address))
        .await
        .expect("the server is up");
    let mut successes = 0;
    for numbers in readers.collect::<Vec<_>>().chunks(250) {
        let operations = numbers.iter().map(|number| BatchOperation {
            operation: Some(operation(format!("reader-{number:05}"))),
        });
        let mut responses = client
            .batch(BatchRequest { operations: operations.collect() })
            .await
            .expect("a response")
            .into_inner();
        while let Some(response) = responses.message().await.expect("a response") {
            for result in response.results {
                successes += usize::from(match result.outcome {
                    Some(Outcome::Lock(lock)) => lock.success,
                    Some(Outcome::Renew(renewal)) => renewal.success,
                    other => panic!("{other:?}"),
                });
            }
        }
    }
    successes
}

/// Asserts that `why`, `why NAME` and the dashboard report one deadlock, and suggest revoking
/// `revoked`. Returns the text of `why`.
fn assert_deadlock(server: &Server, name: &str, revoked: &str) -> String {
    let [named, all] =
        [&format!("why {name}"), "why"].map(|command| run(server, command).exits(0).stdout);
    for text in [&named, &all] {
        assert_eq!(text.matches("Deadlock: ").count(), 1, "{text}");
        assert!(
            text.contains(&format!("To break the deadlock: raftlock revoke {revoked} --token")),
            "{text}"
        );
    }
    let (_dashboard, address, key) = start_dashboard(server.command(["dashboard"]));
    let (_, body) = block_in_place(|| call(&address, &key, "/api/deadlocks", "{}", &[]));
    let found: Value = serde_json::from_str(&body).expect("JSON");
    assert!(
        found["cycles"][0]["revoke"]["name"] == revoked
            && found["cycles"][1].is_null()
            && body.len() < 1_000,
        "{body}"
    );
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadlock_through_a_queue_position_is_reported() {
    let server = Server::start();
    let (nester, atomic) = (client(&server, "nester").await, client(&server, "atomic").await);
    let (_a, mut waits) = (nester.lock("a").await.expect("it is free"), JoinSet::new());
    waits.spawn(atomic.lock_all(["a", "b"]).acquire());
    queue_has(&nester, "b", 1).await;
    assert!(run(&server, "why").stdout.starts_with("No deadlocks found"));
    waits.spawn(nester.lock("b").acquire());
    queue_has(&nester, "b", 2).await;
    let text = assert_deadlock(&server, "b", "a");
    assert!(text.contains(" for b, behind atomic, which is first in the queue"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadlock_behind_10000_waiters_is_reported() {
    let server = Server::start();
    let (ann, bob) = (client(&server, "ann").await, client(&server, "bob").await);
    let _held = [ann.lock("a").await, bob.lock("b").await].map(|guard| guard.expect("it is free"));
    // Fewer of the later waiters fit into a response, because their owner has a long name.
    let (crowds, mut waits) =
        ([client(&server, "crowd").await, client(&server, &"x".repeat(250)).await], JoinSet::new());
    for (crowd, length) in crowds.iter().zip([5_000, 10_000]) {
        (0..5_000).for_each(|_| drop(waits.spawn(crowd.lock("a").acquire())));
        queue_has(&ann, "a", length).await;
    }
    waits.spawn(bob.lock("a").acquire());
    waits.spawn(ann.lock("b").acquire());
    queue_has(&ann, "a", 10_001).await;
    queue_has(&ann, "b", 1).await;
    assert_deadlock(&server, "a", "b");
    assert!(run(&server, "get a").stdout.contains("Showing the first 1000 of 10001 waiters."));
}

#[tokio::test(flavor = "multi_thread")]
async fn list_history_unlock_and_revoke_reach_all_of_10000_readers() {
    let server = Server::start();
    let (resource_id, mode) = (|| "config".to_owned(), Mode::Shared.into());
    let lock = |client_id| {
        Operation::Lock(LockRequest {
            resource_id: resource_id(),
            client_id,
            mode,
            ttl_ms: 3_600_000,
            ..Default::default()
        })
    };
    assert_eq!(for_readers(&server, 0..10_001, lock).await, 10_001);
    for command in ["list", "history config", "history --prefix con"] {
        let text = run(&server, &format!("{command} --holder reader-05000")).exits(0).stdout;
        assert!(text.contains("reader-05000"), "{command}: {text}");
    }
    let history = run(&server, "history --prefix con --json").exits(0).json();
    assert!(history["holds"][99].is_object() && history["limit_reached"] == true, "{history}");
    run(&server, "revoke config").exits(2).complains(&["has 10001 holders"]);
    run(&server, "unlock config --id reader-10000").exits(0);
    assert_eq!(run(&server, "revoke --all --yes --json").exits(0).json()["revoked"], 10_000);
    let renew = |client_id| {
        Operation::Renew(RenewRequest {
            resource_id: resource_id(),
            client_id,
            ..Default::default()
        })
    };
    assert_eq!(for_readers(&server, 0..10_000, renew).await, 0);
}
