//! How a client behaves while its application starves the language's scheduler, and afterwards.
//! These tests can saturate the CPU, so they run one at a time.

use std::time::Duration;

use crate::conformance::driver::start;
use crate::conformance::json::losses::successors;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_starved_holder_keeps_its_lock_or_sees_the_loss_at_its_first_check() {
    let (cluster, mut driver, sdk) = start(1).await;
    let held = driver.hold(1, "ttl=5000").await;
    let (name, token) = &held[0];
    let next = successors(&cluster, &sdk, &held).await.remove(0);
    let renews = driver.ask("load", "starve 6500", "starving").await == "renews";
    let is_taken = tokio::select! {
        _ = next => true,
        _ = driver.says("load", "recovered") => false,
    };
    assert!(!(renews && is_taken), "the lease was not renewed");
    if is_taken {
        driver.tell(name, "check");
        let mut said = [driver.says(name, "").await.0, driver.says(name, "").await.0];
        said.sort();
        assert!(said[0] == "invalid" && said[1].starts_with("lost"), "{said:?}");
        driver.says("load", "recovered").await;
    } else if renews {
        driver.still_holds(&held).await;
        assert!(sdk.holds(name, (*token).into()).await.expect("it serves"));
    }
    driver.ask("again", "lock again", "held").await;
}

/// Java only. When an elected leader loses its lock, the client must interrupt its work before the
/// next leader starts. That work runs on a platform thread, so a saturated virtual thread scheduler
/// must not delay the interrupt. To cause the loss, the test revokes the lock: renewals then no
/// longer extend the lease.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn virtual_threads_do_not_delay_the_interrupt_of_a_leader() {
    let runs: u32 = std::env::var("STARVED_RUNS").map_or(2, |runs| runs.parse().expect("a number"));
    let mut least = Duration::MAX;
    for run in 1..=runs {
        let (cluster, mut driver, sdk) = start(1).await;
        let token = driver.number("leader", "lead leader ttl=5000", "working").await;
        let next = successors(&cluster, &sdk, &[("leader".into(), token)]).await.remove(0);
        driver.ask("load", "starve 60000", "starving").await;
        sdk.revoke("leader", token.into(), "test").await.expect("it serves");
        let (told, began) = (driver.says("leader", "lost").await.1, next.await.expect("no panic"));
        assert!(told < began, "run {run}: two leaders for {:?}", told - began);
        least = least.min(began - told);
    }
    println!("{runs} leaders, each interrupted at least {least:?} before its successor began");
}
