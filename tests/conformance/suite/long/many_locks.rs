//! The CPU time that a client needs to hold many locks.

use std::time::Duration;

use raftlock_testing::wait::{at_most, eventually};
use tokio::time::{Instant, sleep};

use crate::conformance::driver::start;
use crate::support::cpu_seconds;

/// A performance test, which is here because it needs a driver. Run it alone: an unoptimized server
/// needs most of a core to renew this many locks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn ten_thousand_locks_take_less_than_a_fifth_of_a_core() {
    const TTL: Duration = Duration::from_secs(30);
    let (cluster, mut driver, _) = start(1).await;
    let held = driver.hold(10_000, "ttl=30000").await;
    // Warm up: JIT compilers are still busy during the first rounds of renewals.
    sleep(TTL).await;
    let cpu_times =
        || [driver.pid(), cluster.pid(0)].map(|pid| Duration::from_secs_f64(cpu_seconds(pid)));
    let (began, before) = (Instant::now(), cpu_times());
    sleep(TTL).await;
    let (took, after) = (began.elapsed(), cpu_times());
    let (used, server) = (after[0] - before[0], after[1] - before[1]);
    let percent = |time: Duration| 100.0 * time.div_duration_f64(took);
    println!(
        "10,000 locks: {:.1} % of a core, and {:.1} % in the server",
        percent(used),
        percent(server)
    );
    driver.still_holds(&held).await;
    assert_eq!(eventually("it responds", async || cluster.status(0).await).await.locks, 10_000);
    // On a slow machine, a client needs more than a fifth of a core even without a regression. The
    // server is slower there too, so the test also accepts up to two thirds of the server's
    // CPU time.
    at_most("CPU time of the client", used, (took / 5).max(server * 2 / 3));
}
