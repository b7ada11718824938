//! `raftlock backup` and `raftlock restore`.

#![cfg(target_os = "linux")]

mod failures;
mod files;
mod released;
mod runbook;

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::cli::history::unix_ms;
use crate::support::Processes;
use crate::support::cli::{Done, finish, raftlock};

const HOUR_MS: i64 = 3_600_000;

/// Every other mark is periodic.
pub fn marks(count: usize) -> Vec<Value> {
    let now = unix_ms();
    let mark = |number: usize| {
        let name = format!("job:{number:06}");
        let mut mark = json!({ "name": name, "owner": "billing/w1", "expires_ms": now + HOUR_MS, "metadata": { "=": "é\n" } });
        if number % 2 == 1 {
            mark["schedule"] = json!({ "period_ms": 3 * HOUR_MS, "min_gap_ms": 2 * HOUR_MS, "started_ms": now - HOUR_MS });
        }
        mark
    };
    (0..count).map(mark).collect()
}

/// A file in format 1, which every later version must accept.
pub fn file_of(limits: Value, marks: &[Value]) -> String {
    let header =
        json!({ "raftlock_backup": 1, "time_ms": unix_ms(), "last_token": 7, "limits": limits });
    let lines: String = marks.iter().map(|mark| format!("{mark}\n")).collect();
    format!("{header}\n{lines}{}\n", json!({ "done_marks": marks.len() }))
}

fn marks_in(file: &str) -> Vec<Value> {
    let lines = file.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    lines.filter(|line| line.get("name").is_some()).collect()
}

/// The directory in which [`command`] runs.
pub fn directory(cluster: &Processes) -> &Path {
    cluster.servers[0].data.parent().expect("a directory")
}

pub fn command(cluster: &Processes, line: &str) -> Command {
    let mut command = raftlock(line.split(' '));
    command.env("RAFTLOCK_ENDPOINTS", cluster.endpoints()).current_dir(directory(cluster));
    command
}

fn run(cluster: &Processes, line: &str) -> Done {
    finish(command(cluster, line))
}

fn restore(cluster: &Processes, file: impl AsRef<[u8]>) -> Done {
    std::fs::write(directory(cluster).join("marks"), file).expect("written");
    run(cluster, "restore marks")
}

/// How far cluster time is behind the wall clock. Elections and stalls add to it, and lengthen
/// every mark by as much. Needs a held lock, because the time of an empty cluster does not advance.
async fn lost_ms(cluster: &Processes) -> i64 {
    let lost = async || {
        let status = cluster.status(cluster.leader().await).await?;
        Some(unix_ms() - status.cluster_time_ms.cast_signed())
    };
    raftlock_harness::cluster::eventually("the leader responds", lost).await
}

/// Asserts that the marks are equal, and that their times differ by at most 2 s. `paused_ms` is the
/// growth of [`lost_ms`].
#[track_caller]
fn assert_same(expected: &[Value], actual: Vec<Value>, paused_ms: i64) {
    assert_eq!(expected.len(), actual.len());
    for (expected, mut actual) in expected.iter().zip(actual) {
        for (pointer, paused_ms) in [("/expires_ms", paused_ms.max(0)), ("/schedule/started_ms", 0)]
        {
            if let Some((before, after)) =
                expected.pointer(pointer).zip(actual.pointer_mut(pointer))
            {
                let shift_ms = after.as_i64().unwrap() - before.as_i64().unwrap();
                assert!(
                    (-2_000..=2_000 + paused_ms).contains(&shift_ms),
                    "{pointer} of {expected} moved by {shift_ms} ms"
                );
                *after = before.clone();
            }
        }
        assert_eq!(*expected, actual);
    }
}
