//! Restores that are interrupted, lose their leader, or are rejected, and backups with a broken
//! source or destination.

use std::fs;
use std::os::unix::fs::symlink;

use raftlock_harness::cluster::eventually;
use serde_json::json;

use super::{assert_same, command, directory, file_of, lost_ms, marks, marks_in, restore, run};
use crate::support::cli::Running;
use crate::support::{PATIENT, Processes, largest_metadata};

#[tokio::test]
async fn an_interruption_a_leader_kill_and_a_second_restore_end_with_the_same_marks() {
    let (mut cluster, marks) = (Processes::start(3, PATIENT).await, marks(2_000));
    fs::write(directory(&cluster).join("marks"), file_of(json!({}), &marks)).unwrap();
    // Until they are released, these locks keep each restore from finishing.
    for name in ["job:000700", "job:001999"] {
        run(&cluster, &format!("lock {name} --ttl=1h")).exits(0);
    }
    let (leader, lost_before) = (cluster.leader().await, lost_ms(&cluster).await);
    let has = async |cluster: &Processes, count| {
        let has = async || (cluster.status(leader).await?.locks > count).then_some(());
        eventually("the restore makes progress", has).await
    };
    let interrupted = Running::printing(command(&cluster, "restore marks"));
    has(&cluster, 300).await;
    drop(interrupted);

    run(&cluster, "unlock job:000700").exits(0);
    let mut resumed = Running::printing(command(&cluster, "restore marks"));
    has(&cluster, 800).await;
    resumed.signal(libc::SIGSTOP);
    run(&cluster, "unlock job:001999").exits(0);
    cluster.signal(leader, libc::SIGSTOP);
    resumed.signal(libc::SIGCONT);
    cluster.kill(leader);
    assert!(resumed.wait().success(), "{}", resumed.rest());

    let again = run(&cluster, "restore marks").exits(0);
    assert!(
        again.stdout.contains("0 restored, 2000 already done, 0 expired, 0 failed"),
        "{again:?}"
    );
    let restored = marks_in(&run(&cluster, "backup -").exits(0).stdout);
    assert_same(&marks, restored, lost_ms(&cluster).await - lost_before);
}

#[tokio::test]
async fn a_live_hold_is_never_marked_done_and_an_abandoned_one_is_waited_for() {
    let cluster = Processes::start(1, &[]).await;
    run(&cluster, "lock job:000000 --id=billing/w1 --ttl=1h").exits(0);
    run(&cluster, "lock job:000001 --id=billing/w1 --ttl=3s").exits(0);
    let mut marks = marks(3);
    marks[2]["expires_ms"] = json!(1);
    let done = restore(&cluster, file_of(json!({}), &marks))
        .exits(1)
        .complains(&["\"job:000000\": held by"]);
    assert!(done.stdout.contains("1 restored, 0 already done, 1 expired, 1 failed"), "{done:?}");
    run(&cluster, "renew job:000000 --id=billing/w1").exits(0);
}

#[tokio::test]
async fn looser_limits_are_restored_before_the_marks_and_stricter_ones_after_them() {
    let (cluster, mut marks) = (Processes::start(1, &[]).await, marks(10));
    marks.iter_mut().for_each(|mark| mark["metadata"] = json!(largest_metadata()));
    run(&cluster, "limits sessions_max 12").exits(0);
    restore(&cluster, file_of(json!({}), &marks)).exits(1).complains(&["done marks"]);
    let locks = run(&cluster, "list --json").json();
    assert_eq!(
        Vec::from_iter(locks.as_array().unwrap().iter().map(|lock| lock["done"] == true)),
        [true; 6]
    );

    let limits = json!({ "name_bytes_max": 3, "sessions_max": 100 });
    for _ in 0..2 {
        restore(&cluster, file_of(limits.clone(), &marks)).exits(0);
    }
    let backup = run(&cluster, "backup -").exits(0).stdout;
    assert!(backup.contains(&format!("\"limits\":{limits}")));
    assert_eq!(marks_in(&backup).len(), 10);
}

#[tokio::test]
async fn a_backup_never_replaces_a_dangling_symbolic_link() {
    let cluster = Processes::start(1, &[]).await;
    let links = directory(&cluster).join("links");
    fs::create_dir(&links).unwrap();
    for (name, target, code) in
        [("new", "marks", 0), ("unmounted", "disk/marks", 1), ("cycle", "cycle", 1)]
    {
        symlink(target, links.join(name)).unwrap();
        run(&cluster, &format!("backup links/{name}")).exits(code);
        assert!(links.join(name).is_symlink(), "{name}");
    }
    run(&cluster, "restore links/marks").exits(0);
}

#[tokio::test]
async fn an_invalid_name_or_limit_is_rejected_before_any_mark_is_restored() {
    let cluster = Processes::start(1, &[]).await;
    let file = |limits| file_of(limits, &marks(2));
    for (file, cause) in [
        (file(json!({})).replace("job:000001", "z\u{202e}"), "U+202E"),
        (file(json!({})).replacen("billing/w1", "\\t", 1), "U+0009"),
        (file(json!({ "ticket_window": 0 })), "must be between 1 and"),
        (file(json!({ "ttl_ms_max": 999 })), "must be between 1 and 999"),
    ] {
        restore(&cluster, file).exits(1).complains(&[cause]);
        assert_eq!(run(&cluster, "list --json").json(), json!([]), "{cause}");
    }
}

#[tokio::test]
async fn reading_a_stopped_server_warns_if_its_wal_was_found_corrupt() {
    let mut cluster = Processes::start(1, &[]).await;
    assert_eq!(cluster.terminate(0).await, Some(0));
    fs::write(cluster.servers[0].data.join("raft.db-corrupt"), "").unwrap();
    for line in ["list --stopped n1", "backup - --stopped n1"] {
        run(&cluster, line).exits(0).complains(&["warning: recent changes may be missing"]);
    }
}
