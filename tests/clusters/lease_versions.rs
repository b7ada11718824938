//! Each grant and renewal returns a `lease_version`, which the next unary `Renew` passes back. A
//! delayed `Renew` is recognized by its outdated version, and cannot shorten the lease. Nor can a
//! `Renew` that gives `at_least_ms` instead of a TTL.

use raftlock_harness::cluster::TestCluster;
use raftlock_proto::v1::{RenewRequest, RenewResponse};
use tonic::Code;

use crate::raw::lock;

const MINUTE_MS: i64 = 60_000;

fn hold() -> RenewRequest {
    RenewRequest { resource_id: "k".into(), client_id: "ann".into(), ..Default::default() }
}

async fn renew(cluster: &TestCluster, at: usize, request: RenewRequest) -> RenewResponse {
    let renewed = cluster.client(at).await.renew(request).await.expect("a response").into_inner();
    assert!(renewed.success, "{renewed:?}");
    renewed
}

#[tokio::test]
async fn a_delayed_renewal_shortens_nothing_even_under_the_next_leader() {
    let mut cluster = TestCluster::start(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let granted =
        cluster.client(follower).await.lock(lock("k", "ann")).await.expect("free").into_inner();
    let delayed = RenewRequest { ttl_ms: 1_000, lease_version: granted.lease_version, ..hold() };
    let confirmed =
        renew(&cluster, leader, RenewRequest { ttl_ms: 60 * MINUTE_MS, ..delayed.clone() }).await;
    assert!(0 < granted.lease_version && granted.lease_version < confirmed.lease_version);

    cluster.stop(leader).await;
    let leader = cluster.leader().await;
    assert!(renew(&cluster, leader, delayed).await.remaining_ms > 50 * MINUTE_MS);
    let extended = renew(&cluster, leader, RenewRequest { at_least_ms: 1_000, ..hold() }).await;
    assert!(extended.remaining_ms > 50 * MINUTE_MS);
    let current =
        RenewRequest { ttl_ms: MINUTE_MS, lease_version: extended.lease_version, ..hold() };
    assert_eq!(renew(&cluster, leader, current).await.remaining_ms, MINUTE_MS);

    for wrong in [
        RenewRequest { ttl_ms: 1_000, at_least_ms: 1_000, ..hold() },
        RenewRequest { at_least_ms: -1, ..hold() },
    ] {
        let status = cluster.client(leader).await.renew(wrong).await.expect_err("invalid");
        assert!(
            status.code() == Code::InvalidArgument && status.message().starts_with("at_least_ms"),
            "{status}"
        );
    }
    cluster.end().await;
}
