//! Backup files that are damaged or edited, and backups of earlier releases.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use raftlock_harness::released::{commits, compat_dir};
use serde_json::{Value, json};

use super::{directory, file_of, marks, marks_in, restore, run};
use crate::support::Processes;
use crate::support::cli::finish;

#[tokio::test]
async fn an_invalid_file_is_rejected_before_anything_changes() {
    let cluster = Processes::start(1, &[]).await;
    let good = file_of(json!({ "sessions_max": 123_456_789 }), &marks(300));
    let without_line =
        |text| good.split_inclusive('\n').filter(|line| !line.contains(text)).collect();
    for (file, cause) in [
        (String::new(), "the file is empty"),
        (without_line("done_marks"), "truncated after line 301"),
        (good[..good.len() - 30].to_owned(), "line 301 is truncated"),
        (without_line("job:000280"), "done_marks is 300, but the file has 299"),
        (good.repeat(2), "line 303: data after the end"),
        (good.replace("job:000299", "job:000298"), "line 301: the name is repeated"),
        (good.replace("job:000299", &"z".repeat(513)), "1 to 512 bytes"),
        (good.replace("\"raftlock_backup\":1", "\"raftlock_backup\":2"), "use a newer raftlock"),
        (good.replace("sessions_max", "future_max"), "no limit \"future_max\""),
        (
            good.replace("\"last_token\":7", "\"last_token\":4000000000000000000"),
            "--token-floor 40000000",
        ),
        ("set -e\n".to_owned(), "not a file from `raftlock backup`"),
        ("[]".to_owned(), "not a file from `raftlock backup`"),
        ("x".repeat(1 << 20), "longer than"),
    ] {
        restore(&cluster, file).exits(1).complains(&[cause]);
    }
    restore(&cluster, b"{\xff}").exits(1).complains(&["UTF-8"]);
    assert_eq!(run(&cluster, "list --json").json(), json!([]));
    assert_ne!(run(&cluster, "limits --json").json()["sessions_max"], 123_456_789);

    let from_windows = format!("\u{feff}{}\r\n", good.replace('\n', "\r\n"));
    assert!(restore(&cluster, from_windows).exits(0).stdout.contains("300 restored"));
    let from_powershell = crate::cli::inputs::utf_16(&good.replace("job:", "jöb:"));
    assert!(restore(&cluster, from_powershell).exits(0).stdout.contains("300 restored"));
    assert_eq!(run(&cluster, "list jöb: --json").json()[0]["name"], "jöb:000000");
}

#[tokio::test]
async fn a_failed_backup_leaves_the_existing_file_intact() {
    let mut cluster = Processes::start(1, &[]).await;
    let file = directory(&cluster).join("marks");
    run(&cluster, "backup marks").exits(0);
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let state = || (fs::read(&file).unwrap(), file.parent().unwrap().read_dir().unwrap().count());
    let before = state();
    run(&cluster, "backup marks --stopped n1").exits(1).complains(&["stop it first"]);
    run(&cluster, "backup n1").exits(1).complains(&["not a regular file"]);
    run(&cluster, "backup n1/marks").exits(1).complains(&["wipes this data directory"]);
    run(&cluster, "backup n1.1.log").exits(1).complains(&["is not a backup"]);
    cluster.kill(0);
    run(&cluster, "backup marks").exits(69);
    assert_eq!(state(), before);
}

#[test]
fn a_stopped_server_of_every_release_can_be_backed_up() {
    for commit in commits() {
        let (cluster, release) = (Processes::alone(), compat_dir().join(commit));
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(release.join("data.tar.gz")).current_dir(directory(&cluster));
        finish(tar).exits(0);
        let backup = run(&cluster, "backup - --stopped n1").exits(0).stdout;
        let named = |mark: &Value| format!("{} {}", mark["name"], mark["owner"]);
        let marks = Vec::from_iter(marks_in(&backup).iter().map(named));
        assert_eq!(marks, [r#""done" "cat""#, r#""finished" "bob""#], "{commit}");
        assert!(backup.contains(r#""limits":{"waiters_per_lock_max":50}"#), "{commit}: {backup}");
    }
}

#[tokio::test]
#[ignore = "needs a released binary: .ci/run upgrade"]
async fn servers_of_two_versions_give_a_whole_live_backup() {
    let cluster = Processes::start_released(1, &[]).await;
    run(&cluster, "lock job --metadata k=v").exits(0);
    run(&cluster, "unlock job --keep 1h").exits(0);
    assert_eq!(
        marks_in(&run(&cluster, "backup -").exits(0).stdout)[0]["metadata"],
        json!({ "k": "v" })
    );
}

#[tokio::test]
async fn the_backup_of_a_new_cluster_does_not_replace_that_of_the_lost_one() {
    let mut cluster = Processes::start(1, &[]).await;
    let file = directory(&cluster).join("marks");
    run(&cluster, "once job --keep 1h -- true").exits(0);
    run(&cluster, "backup marks").exits(0);
    cluster.kill(0);
    run(&cluster, "backup marks --stopped n1").exits(0);

    fs::remove_dir_all(&cluster.servers[0].data).unwrap();
    cluster.spawn_all().await;
    let without_cluster_id = file_of(json!({}), &marks(1));
    for good in [fs::read_to_string(&file).unwrap(), without_cluster_id] {
        fs::write(&file, &good).unwrap();
        run(&cluster, "backup marks").exits(1).complains(&["move it away"]);
        assert_eq!(fs::read_to_string(&file).unwrap(), good);
    }

    run(&cluster, "restore marks").exits(0);
    run(&cluster, "backup marks").exits(0);
}

#[tokio::test]
async fn a_backup_without_a_cluster_id_is_replaced_once_its_marks_have_expired() {
    let cluster = Processes::start(1, &[]).await;
    let mut expired = marks(1);
    expired[0]["expires_ms"] = 1.into();
    fs::write(directory(&cluster).join("marks"), file_of(json!({}), &expired)).unwrap();
    run(&cluster, "backup marks").exits(0);
}
