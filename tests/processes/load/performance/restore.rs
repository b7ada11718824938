//! The cost of `raftlock restore`.

#![cfg(target_os = "linux")]

use std::time::{Duration, Instant};

use serde_json::json;

use crate::backup::{command, directory, file_of, marks};
use crate::support::{Processes, chosen_binary, cpu_seconds};

#[derive(Debug)]
struct RestoreCost {
    time: Duration,
    entries: u64,
    server_cpu_seconds: f64,
    cli_kib: u64,
}

async fn restore(count: usize) -> RestoreCost {
    let cluster = Processes::start_binary(3, &[], chosen_binary()).await;
    std::fs::write(directory(&cluster).join("marks"), file_of(json!({}), &marks(count))).unwrap();
    let (started, mut cli_kib) = (Instant::now(), 0);
    let mut cli = command(&cluster, "restore marks").spawn().unwrap();
    // The line disappears when the process exits.
    let peak_kib = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", cli.id())).ok()?;
        status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()
    };
    while let Some(kib) = peak_kib() {
        cli_kib = kib;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(cli.wait().unwrap().success());
    let (time, status) = (started.elapsed(), cluster.status(cluster.leader().await).await.unwrap());
    assert_eq!(status.done_marks, count as u64);
    let server_cpu_seconds = (0..3).map(|at| cpu_seconds(cluster.pid(at))).sum();
    RestoreCost { time, entries: status.last_log_index, server_cpu_seconds, cli_kib }
}

#[tokio::test]
#[ignore = "asserts limits on real time: .ci/run performance"]
async fn a_restore_is_batched_and_scales_linearly() {
    let (small, large) = (restore(20_000).await, restore(200_000).await);
    println!("20,000 marks: {small:?}\n200,000 marks: {large:?}");
    assert!(small.entries <= 400 && small.server_cpu_seconds <= 4.0);
    assert!(large.time <= 12 * small.time && large.cli_kib < 100 * 1024);
}
