//! A `Lock` with only a name, a `client_id` and a TTL has one holder, even if two workers share the
//! `client_id`.

use raftlock_harness::batch;
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{LockRequest, Mode, RenewRequest, UnlockRequest};

use crate::support::Processes;

fn three_fields(name: &str) -> LockRequest {
    LockRequest {
        resource_id: name.to_owned(),
        client_id: "payment-service".to_owned(),
        ttl_seconds: 600,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_second_of_two_equal_calls_is_denied_on_every_server() {
    let cluster = Processes::start(3, crate::support::PATIENT).await;
    for at in 0..3 {
        let mut client = RaftLockClient::new(cluster.channel(at).await.unwrap());
        let request = three_fields("payment");
        assert!(client.lock(request.clone()).await.unwrap().into_inner().success);
        let second = client.lock(request.clone()).await.unwrap().into_inner();
        assert!(!second.success && second.message.contains("send a request_id"), "{second:?}");

        let LockRequest { resource_id, client_id, .. } = request;
        let renew = RenewRequest {
            resource_id: resource_id.clone(),
            client_id: client_id.clone(),
            ..Default::default()
        };
        assert!(client.renew(renew).await.unwrap().into_inner().success);
        let unlock = UnlockRequest { resource_id, client_id, ..Default::default() };
        assert!(client.unlock(unlock).await.unwrap().into_inner().success);

        let twice = [(); 2].map(|()| Operation::Lock(three_fields(&format!("batch-{at}"))));
        let outcomes = batch::outcomes(&mut client, twice).await.unwrap();
        let grants =
            outcomes.iter().filter(|one| matches!(one, Outcome::Lock(lock) if lock.success));
        assert_eq!(grants.count(), 1, "{outcomes:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_equal_readers_get_a_grant_each() {
    let cluster = Processes::start(1, &[]).await;
    let mut client = RaftLockClient::new(cluster.channel(0).await.unwrap());
    let reader = LockRequest { mode: Mode::Shared.into(), ..three_fields("catalog") };
    let writer = LockRequest { client_id: "writer".to_owned(), ..three_fields("catalog") };

    let first = client.lock(reader.clone()).await.unwrap().into_inner();
    let second = client.lock(reader.clone()).await.unwrap().into_inner();
    for grant in [first, second] {
        assert!(!client.lock(writer.clone()).await.unwrap().into_inner().success);
        let unlock = UnlockRequest {
            resource_id: reader.resource_id.clone(),
            client_id: reader.client_id.clone(),
            fencing_token: grant.fencing_token,
            ..Default::default()
        };
        assert!(client.unlock(unlock).await.unwrap().into_inner().success);
    }
    assert!(client.lock(writer).await.unwrap().into_inner().success);
}
