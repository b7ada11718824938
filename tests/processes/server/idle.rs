//! An idle single server rarely wakes up.

#![cfg(target_os = "linux")]

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::support::{Processes, chosen_binary};

/// How often the threads of the process have gone to sleep.
fn sleeps(pid: u32) -> u64 {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("it runs").flatten();
    let count = |thread: std::fs::DirEntry| -> Option<u64> {
        let status = std::fs::read_to_string(thread.path().join("status")).ok()?;
        let (_, rest) = status.split_once("\nvoluntary_ctxt_switches:")?;
        rest.split_whitespace().next()?.parse().ok()
    };
    threads.filter_map(count).sum()
}

/// Observing starvation adds 90 wakeups per second to the 60 of an idle server. A server that is
/// starved keeps observing, but then adds at most 50.
#[tokio::test]
async fn an_idle_single_server_does_not_observe_starvation_all_the_time() {
    let server = Processes::start_starvable(1, chosen_binary()).await;

    let began = Instant::now();
    let before = sleeps(server.pid(0));
    sleep(Duration::from_secs(10)).await;
    let per_second = (sleeps(server.pid(0)) - before) as f64 / began.elapsed().as_secs_f64();

    assert!(per_second < 125.0, "{per_second:.0} wakeups per second");
}
