//! Tests the gRPC health service against its specification.

use futures_util::FutureExt;
use raftlock::environment::{ClientEnvironment, ConnectTarget};
use raftlock_testing::{Cluster, PATIENCE};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::coordinator::in_time;

async fn connect(cluster: &Cluster) -> HealthClient<raftlock::ServerChannel> {
    let target = ConnectTarget::named(cluster.endpoints().trim_start_matches("http://"));
    let connection =
        (ClientEnvironment::production().dial)(target.clone()).await.expect("it listens");
    HealthClient::new(raftlock::channel(connection, &target, None, PATIENCE).await.expect("HTTP/2"))
}

fn request(service: &str) -> HealthCheckRequest {
    HealthCheckRequest { service: service.to_owned() }
}

#[tokio::test]
async fn every_service_has_a_status() {
    let cluster = Cluster::start(1).await;
    let mut health = connect(&cluster).await;
    for service in ["", "raftlock.v1.RaftLock", "raftlock.v1.Admin"] {
        health.check(request(service)).await.expect(service);
        let mut watch = health.watch(request(service)).await.expect(service).into_inner();
        while in_time(watch.message()).await.expect("no error").expect("a status").status()
            != ServingStatus::Serving
        {}
    }
}

#[tokio::test]
async fn a_watch_of_an_unknown_service_reports_that_and_stays_open() {
    let cluster = Cluster::start(1).await;
    let mut health = connect(&cluster).await;
    let mut watch = health.watch(request("other")).await.expect("a stream").into_inner();
    let first = in_time(watch.message()).await.expect("no error").expect("a status");
    assert_eq!(first.status(), ServingStatus::ServiceUnknown);
    assert_eq!(
        health.check(request("other")).await.expect_err("unknown").code(),
        tonic::Code::NotFound
    );
    assert!(watch.message().now_or_never().is_none(), "the stream has closed");
}
