//! A client keeps working during a rolling upgrade from the previous release, and during the
//! downgrade back to it. `.ci/run upgrade` runs this test with both the current clients and those
//! of that release.

use raftlock_harness::released;

use crate::conformance::driver::{Driver, sdk, waiters};
use crate::conformance::json::failures::are_renewed;
use crate::server::lifecycle::leader_has_reconnected;
use crate::support::{PATIENT, Processes};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client and a released binary: .ci/run upgrade"]
async fn released_servers_are_upgraded_and_downgraded() {
    let mut cluster = Processes::start_released(3, PATIENT).await;
    let (mut driver, sdk) = (Driver::start(&cluster.endpoints()).await, sdk(&cluster).await);
    let held = driver.hold(5, "ttl=10000").await;
    driver.ask("watch", "watch busy", "state").await;

    for (id, binary) in [("upgrade", None), ("downgrade", Some(released::program()))] {
        // The requests of jobs have fields of their own.
        driver.ask("job", &format!("every {id} period=3600000"), "working").await;
        driver.ask("job", "finish", "ran").await;
        driver.ask("job-again", &format!("every {id} period=3600000"), "done").await;

        let busy = sdk.lock("busy").await.expect("free");
        driver.tell(id, "lock busy");
        waiters(&cluster, 1).await;
        for at in 0..3 {
            cluster.restart_with(at, binary.clone()).await;
            let name = format!("{id}-{at}");
            driver.ask(&name, &format!("lock {name}"), "held").await;
            driver.ask(&name, "release", "released").await;
            leader_has_reconnected(&cluster, at).await;
        }
        are_renewed(&sdk, &held).await;
        busy.release().await.expect("released");
        let token = driver.token(id, "held").await;
        while !driver.says("watch", "state").await.0.ends_with(&token.to_string()) {}
        driver.ask(id, "release", "released").await;
        driver.still_holds(&held).await;
    }
    driver.end().await;
}
