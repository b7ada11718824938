//! The `Batch` call, and handovers between unary clients. A *handover* is a release together with
//! the grant to the next waiter.

use raftlock_harness::batch;
use raftlock_harness::cluster::{TestCluster, calm, eventually, soon};
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{
    BatchOperation, BatchRequest, GetLockRequest, GetLockResponse, LockRequest, Mode, RenewRequest,
    UnlockRequest,
};
use tonic::Code;
use tonic::transport::Channel;
use tonic_types::StatusExt;

type Client = RaftLockClient<Channel>;

fn lock(name: &str, owner: &str) -> LockRequest {
    let (resource_id, client_id, request_id) = (name.to_owned(), owner.to_owned(), "1".to_owned());
    LockRequest { resource_id, client_id, request_id, ttl_seconds: 600, ..Default::default() }
}

fn wait(name: &str, owner: &str) -> LockRequest {
    LockRequest { wait_ms: 600_000, answer_ms: 600_000, ..lock(name, owner) }
}

fn unlock(name: &str, owner: &str) -> UnlockRequest {
    UnlockRequest {
        resource_id: name.to_owned(),
        client_id: owner.to_owned(),
        ..Default::default()
    }
}

fn renew(name: &str, owner: &str) -> RenewRequest {
    RenewRequest { resource_id: name.to_owned(), client_id: owner.to_owned(), ..Default::default() }
}

async fn get(client: &Client, name: &str) -> GetLockResponse {
    let request = GetLockRequest { resource_id: name.to_owned(), ..Default::default() };
    client.clone().get_lock(request).await.expect("a response").into_inner()
}

async fn until_queue_has(client: &Client, name: &str, length: u32) {
    eventually("the queue has that length", async || {
        (get(client, name).await.queue_length == length).then_some(())
    })
    .await;
}

#[tokio::test]
async fn each_operation_gets_the_result_of_its_unary_call_on_every_server() {
    let cluster = TestCluster::start_with(3, calm).await;
    for at in 0..3 {
        let (mut client, name) =
            (cluster.client(at).await, |number: usize| format!("{at}-{number}"));
        let locks = (0..256).map(|number| Operation::Lock(lock(&name(number), "ann")));
        let granted = batch::outcomes(&mut client, locks).await.expect("a response");
        assert!(
            granted.iter().all(|outcome| matches!(outcome, Outcome::Lock(lock) if lock.success)),
            "{granted:?}"
        );

        let mixed = [
            Operation::Lock(lock(&name(0), "bob")),
            Operation::Lock(LockRequest { ttl_seconds: -1, ..lock("other", "bob") }),
            Operation::Renew(renew(&name(1), "ann")),
            Operation::Unlock(unlock(&name(2), "ann")),
        ];
        let outcomes = batch::outcomes(&mut client, mixed).await.expect("a response");
        let [
            Outcome::Lock(held),
            Outcome::Error(invalid),
            Outcome::Renew(renewed),
            Outcome::Unlock(released),
        ] = &outcomes[..]
        else {
            panic!("{outcomes:?}")
        };
        assert_eq!(
            (held.success, held.holder.as_str(), renewed.success, released.success),
            (false, "ann", true, true)
        );
        assert_eq!(
            (invalid.code.as_str(), invalid.reason.as_str()),
            ("invalid_argument", "INVALID_ARGUMENT")
        );
        assert!(invalid.message.contains("ttl_seconds"), "{invalid:?}");
    }
    cluster.end().await;
}

#[tokio::test]
async fn a_wait_above_the_limit_is_rejected_with_that_limit_on_every_server() {
    let cluster = TestCluster::start_with(3, |config| {
        calm(config);
        config.limits.wait_ms_max = 4_000;
    })
    .await;
    for (at, wait_ms) in (0..3).flat_map(|at| [(at, 4_001), (at, i64::MAX)]) {
        let mut client = cluster.client(at).await;
        let request = LockRequest { wait_ms, ..lock("k", "ann") };

        let error = client.lock(request.clone()).await.expect_err("rejected");
        let metadata = error.get_details_error_info().expect("a reason").metadata;
        assert_eq!(metadata.get("wait_ms_max").map(String::as_str), Some("4000"), "{error}");

        let operations = vec![Operation::Lock(request); 2];
        for outcome in batch::outcomes(&mut client, operations).await.expect("a response") {
            let Outcome::Error(error) = outcome else { panic!("{outcome:?}") };
            assert_eq!(error.metadata["wait_ms_max"], "4000");
        }
    }
    cluster.end().await;
}

#[tokio::test]
async fn a_call_without_operations_or_with_too_many_is_rejected() {
    let cluster = TestCluster::start(1).await;
    let mut client = cluster.client(0).await;
    for count in [0, 257] {
        let request = batch::request(vec![Operation::Lock(lock("k", "ann")); count]);
        let error = client.batch(request).await.expect_err("rejected");
        assert_eq!(error.code(), Code::InvalidArgument, "{error}");
    }
    let empty = BatchRequest { operations: vec![BatchOperation::default()] };
    let response = client.batch(empty).await.expect("accepted").into_inner().message().await;
    let outcome = response.expect("no error").expect("a response").results.remove(0).outcome;
    assert!(matches!(outcome, Some(Outcome::Error(_))), "{outcome:?}");
    assert_eq!(get(&client, "k").await.holder_count, 0);
    cluster.end().await;
}

#[tokio::test]
async fn a_wait_delays_no_other_result_and_dropping_the_call_cancels_only_the_wait() {
    let cluster = TestCluster::start_with(3, calm).await;
    for at in [cluster.leader().await, cluster.follower().await] {
        let (mut client, held, free) =
            (cluster.client(at).await, format!("held-{at}"), format!("free-{at}"));
        client.lock(lock(&held, "ann")).await.expect("a response");
        let request = batch::request([wait(&held, "bob"), wait(&free, "bob")].map(Operation::Lock));
        let mut responses =
            soon("the first result", client.batch(request)).await.expect("accepted").into_inner();
        let first = responses.message().await.expect("no error").expect("a response").results;
        assert_eq!(first.iter().map(|result| result.index).collect::<Vec<_>>(), [1]);
        until_queue_has(&client, &held, 1).await;

        drop(responses);
        until_queue_has(&client, &held, 0).await;
        assert_eq!(get(&client, &free).await.holders[0].owner, "bob");
    }
    cluster.end().await;
}

#[tokio::test]
async fn waits_in_a_forwarded_batch_keep_their_queue_positions_when_the_leader_changes() {
    let mut cluster = TestCluster::start(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let mut client = cluster.client(follower).await;
    batch::outcomes(&mut client, ["a", "b"].map(|name| Operation::Lock(lock(name, "ann"))))
        .await
        .expect("a response");
    let mut waiter = client.clone();
    let waits = ["a", "b"].map(|name| Operation::Lock(wait(name, "bob")));
    let waiting = tokio::spawn(async move { batch::outcomes(&mut waiter, waits).await });
    until_queue_has(&client, "b", 1).await;

    cluster.stop(leader).await;
    for name in ["a", "b"] {
        eventually("the next leader releases it", async || {
            client.unlock(unlock(name, "ann")).await.ok()
        })
        .await;
    }
    let granted = soon("both are granted", waiting).await.expect("no panic").expect("a response");
    assert!(
        granted.iter().all(|outcome| matches!(outcome, Outcome::Lock(lock) if lock.success)),
        "{granted:?}"
    );
    cluster.end().await;
}

#[tokio::test]
async fn a_writer_keeps_waiting_until_the_last_reader_releases() {
    let cluster = TestCluster::start(1).await;
    let (mut client, mut readers) = (cluster.client(0).await, Vec::new());
    for owner in ["ann", "eve"] {
        let shared = LockRequest { mode: Mode::Shared.into(), ..lock("k", owner) };
        let fencing_token =
            client.lock(shared).await.expect("a response").into_inner().fencing_token;
        readers.push(UnlockRequest { fencing_token, ..unlock("k", owner) });
    }
    let mut writer = client.clone();
    let waiting = tokio::spawn(async move { writer.lock(wait("k", "bob")).await });
    for reader in readers {
        until_queue_has(&client, "k", 1).await;
        assert!(!waiting.is_finished());
        client.unlock(reader).await.expect("a response");
    }
    assert!(
        soon("a grant", waiting).await.expect("no panic").expect("a response").into_inner().success
    );
    cluster.end().await;
}

#[tokio::test]
async fn operations_finish_even_if_the_client_reads_no_response() {
    let cluster = TestCluster::start(1).await;
    let mut client = cluster.client(0).await;
    client.lock(lock("k", "ann")).await.expect("a response");
    let endpoint =
        Channel::from_shared(format!("http://{}", cluster.address(0))).expect("an address");
    let mut stalled = RaftLockClient::new(
        endpoint.initial_stream_window_size(0).connect().await.expect("it listens"),
    );
    let request = batch::request([lock("free", "bob"), wait("k", "bob")].map(Operation::Lock));
    let _unread = stalled.batch(request).await.expect("the headers need no window");
    until_queue_has(&client, "k", 1).await;
    client.unlock(unlock("k", "ann")).await.expect("a response");
    let is_confirmed =
        async || (get(&client, "k").await.holders.first()?.remaining_ms > 10_000).then_some(());
    eventually("the waiting operation confirms its grant", is_confirmed).await;
    cluster.end().await;
}

/// Marks `name` done, with metadata of 1,000 entries.
async fn mark_done(client: &mut Client, name: &str) {
    let metadata = (0..1_000).map(|key| (format!("{key:04}"), String::new())).collect();
    assert!(
        client
            .lock(LockRequest { metadata, ..lock(name, "job") })
            .await
            .expect("a response")
            .into_inner()
            .success
    );
    let finish = UnlockRequest { keep_ms: 600_000, ..unlock(name, "job") };
    assert!(client.unlock(finish).await.expect("a response").into_inner().success);
}

#[tokio::test]
async fn large_results_are_split_into_small_responses_on_every_server() {
    let cluster = TestCluster::start(3).await;
    mark_done(&mut cluster.client(0).await, "done").await;
    for at in [cluster.leader().await, cluster.follower().await] {
        let operations = (0..32).map(|at| Operation::Lock(lock("done", &format!("o{at}"))));
        let mut responses = cluster
            .client(at)
            .await
            .batch(batch::request(operations))
            .await
            .expect("a stream")
            .into_inner();
        let mut indexes = Vec::new();
        while let Some(response) = soon("a response", responses.message()).await.expect("no error")
        {
            assert!(
                response.results.len() <= 2,
                "{} results in one response",
                response.results.len()
            );
            for result in response.results {
                assert!(
                    matches!(result.outcome, Some(Outcome::Lock(lock)) if lock.done && lock.metadata.len() == 1_000)
                );
                indexes.push(result.index);
            }
        }
        indexes.sort_unstable();
        assert_eq!(indexes, Vec::from_iter(0..32));
    }
    cluster.end().await;
}
