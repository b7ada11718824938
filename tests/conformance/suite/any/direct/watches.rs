//! Watches do not stay on a server whose lock table is stale. The simulator's `watches::` scenarios
//! check the time limit.

use tokio::time::Instant;

use crate::conformance::driver::Driver;
use crate::support::one_way_link::OneWayLink;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn watches_leave_a_follower_that_the_leader_cannot_dial() {
    let link = OneWayLink::start().await;
    let mut without_lock = Driver::start(&link.endpoints()).await;
    let mut with_lock = Driver::start(&link.endpoints()).await;
    let held = with_lock.hold(1, "").await;
    for driver in [&mut without_lock, &mut with_lock] {
        driver.ask("one", "watch elected", "state 0 -").await;
        driver.tell("all", "watchall elect");
    }

    let blocked = Instant::now();
    let (_holder, guard) = link.block("elected").await;
    for driver in [&mut without_lock, &mut with_lock] {
        driver.says("one", &format!("state 0 {}", guard.token())).await;
        driver.says("all", &format!("change elected {}", guard.token())).await;
    }
    println!("the watches resumed on another server after {:?}", blocked.elapsed());

    with_lock.still_holds(&held).await;
    with_lock.end().await;
    without_lock.end().await;
}
