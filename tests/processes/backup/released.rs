//! Restores `tests/compat/COMMIT/backup.jsonl`, which that release's binary wrote.

use std::fs;
use std::path::Path;
use std::process::Command;

use raftlock_harness::released::{being_recorded, commits, compat_dir};
use serde_json::Value;

use super::{assert_same, lost_ms, marks_in, restore, run};
use crate::cli::history::unix_ms;
use crate::support::Processes;
use crate::support::cli::finish;

const FIRST_RELEASE_WITH_BACKUPS: &str = "e686661";

#[tokio::test]
async fn the_backup_of_every_release_can_be_restored() {
    if let Some(commit) = being_recorded() {
        record(&compat_dir().join(commit).join("backup.jsonl")).await;
    }
    let releases = Vec::from_iter(commits());
    let first = releases.iter().position(|commit| *commit == FIRST_RELEASE_WITH_BACKUPS).unwrap();
    for commit in &releases[first..] {
        let cluster = Processes::start(1, &[]).await;
        run(&cluster, "lock clock --ttl 1h").exits(0);
        let lost_before = lost_ms(&cluster).await;
        let file = as_if_written_now(
            &fs::read_to_string(compat_dir().join(commit).join("backup.jsonl")).unwrap(),
        );
        assert!(restore(&cluster, &file).exits(0).stdout.contains("2 restored"));
        let restored = marks_in(&run(&cluster, "backup -").exits(0).stdout);
        assert_same(&marks_in(&file), restored, lost_ms(&cluster).await - lost_before);
        assert_eq!(run(&cluster, "limits --json").json()["waiters_per_lock_max"], 50);
    }
}

/// Shifts everything that derives from the wall clock, so that the marks never expire.
fn as_if_written_now(file: &str) -> String {
    let mut lines =
        Vec::from_iter(file.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
    let age_ms = unix_ms() - lines[0]["time_ms"].as_i64().unwrap();
    lines[0]["last_token"] = 7.into();
    for pointer in ["/time_ms", "/expires_ms", "/schedule/started_ms"] {
        for time in lines.iter_mut().filter_map(|line| line.pointer_mut(pointer)) {
            *time = (time.as_i64().unwrap() + age_ms).into();
        }
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}

async fn record(file: &Path) {
    let cluster = Processes::start_released(1, &[]).await;
    let released = |line: &str| {
        let mut command = Command::new(cluster.servers[0].binary());
        command.args(line.split(' ')).env("RAFTLOCK_ENDPOINTS", cluster.endpoints());
        finish(command).exits(0).stdout
    };
    released("once invoice --id ann --keep 30d --metadata city=Zürich -- true");
    released("once report --id bob --every 1d -- true");
    released("limits waiters_per_lock_max 50");
    fs::write(file, released("backup -")).unwrap();
}
