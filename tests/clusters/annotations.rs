//! `Annotate` replaces the metadata of a lock that was acquired with a unary call. Updates are
//! ordered by the holder's sequence numbers.

use raftlock_harness::cluster::TestCluster;
use raftlock_proto::v1::{AnnotateRequest, GetLockRequest, LockRequest};
use tonic::Code;

use crate::raw::lock;

fn update(fencing_token: u64, sequence: u64) -> AnnotateRequest {
    let metadata = [("step".to_owned(), sequence.to_string())].into();
    AnnotateRequest {
        resource_id: "k".into(),
        client_id: "ann".into(),
        fencing_token,
        metadata,
        sequence,
    }
}

#[tokio::test]
async fn a_delayed_update_overwrites_nothing_even_under_the_next_leader() {
    let mut cluster = TestCluster::start(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let mut client = cluster.client(follower).await;
    let request = LockRequest { request_id: "1".into(), ..lock("k", "ann") };
    let token = client.lock(request.clone()).await.expect("free").into_inner().fencing_token;
    assert!(client.annotate(update(token, 2)).await.expect("a response").into_inner().success);

    cluster.stop(leader).await;
    let mut client = cluster.client(cluster.leader().await).await;
    assert!(client.annotate(update(token, 1)).await.expect("a response").into_inner().success);
    assert!(client.lock(request).await.expect("a response").into_inner().success);
    assert!(!client.annotate(update(token + 1, 3)).await.expect("a response").into_inner().success);
    let state =
        client.get_lock(GetLockRequest { resource_id: "k".into(), ..Default::default() }).await;
    assert_eq!(state.expect("a response").into_inner().holders[0].metadata["step"], "2");

    for (wrong, field) in [(update(0, 3), "fencing_token"), (update(token, 0), "sequence")] {
        let status = client.annotate(wrong).await.expect_err("invalid");
        assert!(
            status.code() == Code::InvalidArgument && status.message().starts_with(field),
            "{status}"
        );
    }
    cluster.end().await;
}
