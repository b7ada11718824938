//! An application's logger may block, for example on a full pipe. JavaScript has one thread, so it
//! does not run these tests.

use raftlock_harness::proxy::Proxy;

use crate::conformance::driver::{Driver, sdk};
use crate::conformance::json::losses::{is_notified_in_time, successors};
use crate::support::Processes;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_holder_with_a_blocked_logger_keeps_its_lock_through_a_rolling_restart() {
    let mut cluster = Processes::start(3, &[]).await;
    let mut driver = Driver::configured(&cluster.endpoints(), &[("DRIVER_LOG", "default")]).await;
    let held = driver.hold(1, "ttl=15000").await;
    driver.ask("log", "client block-log", "blocked").await;
    for at in 0..3 {
        cluster.restart_with(at, None).await;
    }
    // Only a client that has failed over, and still talks to the cluster, gets this confirmed.
    driver.ask(&held[0].0, "extend 15000", "extended").await;
    driver.still_holds(&held).await;
    assert!(sdk(&cluster).await.holds(&held[0].0, held[0].1.into()).await.expect("it serves"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_holder_with_a_blocked_logger_is_notified_in_time_at_the_most_verbose_level() {
    let cluster = Processes::start(1, &[]).await;
    let proxy = Proxy::to(&cluster.servers[0].listen);
    let mut driver = Driver::configured(&proxy.address, &[("DRIVER_LOG", "all")]).await;
    // The lock delay leaves the driver's report a second to reach the test. The leader loses its
    // lock first, and logs that.
    let held = driver.hold(5, "ttl=8000 delay=1000").await;
    driver.ask("leader", "lead leader ttl=4000", "working").await;
    let next = successors(&cluster, &sdk(&cluster).await, &held).await;
    driver.ask("log", "client block-log", "blocked").await;
    proxy.cut();
    driver.says("leader", "lost").await;
    is_notified_in_time(&mut driver, &held, next).await;
}
