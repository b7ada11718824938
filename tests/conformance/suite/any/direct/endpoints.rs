//! A client's endpoints may name unrelated servers, one server twice, or servers that are down.

use raftlock_harness::proxy::Proxy;

use crate::conformance::driver::{Driver, sdk};
use crate::support::Processes;
use crate::support::cli::dead_endpoint;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn unrelated_single_servers_grant_nothing() {
    let (a, b) = tokio::join!(Processes::start(1, &[]), Processes::start(1, &[]));
    let both = format!("{},{}", a.endpoints(), b.endpoints());
    let mut driver = Driver::configured(&both, &[("DRIVER_CONNECT_TIMEOUT", "2000")]).await;

    driver.tell("job", "once job keep=60000");
    let error = driver.ask("1", "lock k", "error unavailable").await;
    driver.says("job", "error unavailable").await;

    assert!(error.contains("--seeds"), "{error}");
    for cluster in [&a, &b] {
        let id = cluster.status(0).await.expect("it runs").cluster_id;
        assert!(error.contains(&id), "{error}");
        assert!(sdk(cluster).await.list("").await.expect("it serves").is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_stray_single_server_is_skipped() {
    let (stray, cluster) = tokio::join!(Processes::start(1, &[]), Processes::start(3, &[]));
    let mut driver = Driver::start(&format!("{},{}", stray.endpoints(), cluster.endpoints())).await;
    let token = driver.number("1", "lock k", "held").await;
    assert!(sdk(&cluster).await.holds("k", token.into()).await.expect("it serves"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_single_server_may_have_two_addresses_or_endpoints_that_are_down() {
    let server = Processes::start(1, &[]).await;
    let address = server.endpoints();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let silent = listener.local_addr().expect("bound");
    let never_started = Processes::of(1, &[]);
    let down = never_started.endpoints();
    let proxy = Proxy::to(&address);

    for endpoints in [format!("{address},{}", proxy.address), format!("{silent},{down},{address}")]
    {
        let mut driver = Driver::start(&endpoints).await;
        driver.ask("1", "lock k wait=0", "held").await;
        driver.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_wrong_address_appears_in_the_error() {
    let address = dead_endpoint();
    let why = Driver::start(&address).await.ask("1", "lock job", "error unavailable").await;
    assert!(why.contains(&address), "{why}");
}
