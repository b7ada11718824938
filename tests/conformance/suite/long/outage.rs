//! A client keeps its locks through an outage of over half their TTL.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::conformance::driver::start;
use crate::conformance::json::failures::are_renewed;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_ttl_of_30_seconds_survives_an_outage_of_16_seconds() {
    let (cluster, mut driver, sdk) = start(1).await;
    let asked = Instant::now();
    let held = driver.hold(3, "ttl=30000").await;
    // The outage begins at the worst moment: shortly before the first renewal, when the remaining
    // lease is shortest.
    let outage = asked + Duration::from_secs(9);
    sleep_until(outage).await;
    cluster.signal(0, libc::SIGSTOP);
    sleep_until(outage + Duration::from_secs(16)).await;
    cluster.signal(0, libc::SIGCONT);
    // Without a renewal, the locks would be lost by now.
    sleep_until(asked + Duration::from_secs(31)).await;
    driver.still_holds(&held).await;
    are_renewed(&sdk, &held).await;
    driver.end().await;
}
