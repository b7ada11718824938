//! The audit log: how servers log revocations, cluster changes, and done marks that are cleared
//! early. A done mark records that a job has run, and keeps it from running again for a while.

use raftlock_harness::cluster::eventually;

use crate::support::cli::{Done, finish, raftlock};
use crate::support::{CALM, Processes};

fn run(cluster: &Processes, arguments: &[&str]) -> Done {
    let mut command = raftlock(arguments);
    command.args(["--endpoints", &cluster.endpoints()]);
    finish(command)
}

async fn revoke(cluster: &Processes, name: &str, logged_by: &[usize]) {
    run(cluster, &["lock", name]).exits(0);
    run(cluster, &["revoke", name]).exits(0);
    for at in logged_by {
        let line = format!("lock revoked name=\"{name}\"");
        eventually("it is in the log", async || cluster.log(*at).contains(&line).then_some(()))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_server_logs_no_old_revocations_and_a_graceful_shutdown_logs_no_errors() {
    let mut cluster = Processes::start(3, CALM).await;
    revoke(&cluster, "old", &[0, 1, 2]).await;
    let new = cluster.add(0);
    cluster.ready().await;
    revoke(&cluster, "new", &[0, 1, 2, new]).await;
    assert!(!cluster.log(new).contains("\"old\""), "{}", cluster.log(new));

    let leader = cluster.leader().await;
    for at in [leader, (leader + 1) % 3] {
        assert_eq!(cluster.terminate(at).await, Some(0));
        assert!(!cluster.log(at).contains("ERROR"), "{}", cluster.log(at));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_changes_are_logged_once_in_command_line_syntax() {
    let mut cluster = Processes::start_with_tls(3, &[]).await;
    let own = cluster.tls("n1");
    let change = |cluster: &Processes, arguments: &[&str]| {
        run(cluster, &[&["--tls", own.to_str().expect("ASCII")], arguments].concat())
    };
    change(&cluster, &["limits", "sessions_max", "5000"]).exits(0);
    change(&cluster, &["members", "voters", "1"]).exits(1);
    cluster.until_logged("limits sessions_max 5000").await;
    cluster.until_logged("this would leave a single voter").await;
    let logs = (0..3).map(|at| cluster.log(at)).collect::<String>();
    let lines: Vec<&str> =
        logs.lines().filter_map(|line| Some(line.split_once("request=")?.1)).collect();
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(lines.contains(&"\"limits sessions_max 5000\" answer=\"done\""), "{lines:?}");
    let rejected = "\"members voters 1\" answer=\"this would leave a single voter";
    assert!(lines.iter().any(|line| line.starts_with(rejected)), "{lines:?}");

    // Without a quorum, the command keeps retrying. These attempts must not be logged.
    cluster.kill(1);
    cluster.kill(2);
    eventually("the quorum is lost", async || {
        cluster.status(0).await.filter(|status| !status.ready)
    })
    .await;
    change(&cluster, &["members", "voters", "5"]).exits(69);
    assert!(!cluster.log(0).contains("voters 5"), "{}", cluster.log(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn clearing_a_done_mark_early_with_a_shorter_period_is_logged() {
    let cluster = Processes::start(1, &[]).await;
    let once = |flags: &str| {
        let line = format!("once --endpoints {} {flags} -- echo ran", cluster.endpoints());
        assert_eq!(finish(raftlock(line.split(' '))).exits(0).stdout, "ran\n");
    };
    // The first run of `due` is backdated by 21 hours, so its second run is on schedule and must
    // not be logged.
    once("due --every 1d --started-at 21h");
    once("due --every 1d");
    once("early --every 1d --started-at 2h --id ann");
    once("early --every 1h --id bob");
    cluster.until_logged("new_min_gap_ms=3000000").await;
    let log = cluster.log(0);
    let lines: Vec<&str> =
        log.lines().filter(|line| line.contains("done mark cleared early")).collect();
    let fields =
        ["name=\"early\"", "holder=\"ann\" by=\"bob\" min_gap_ms=72000000 new_min_gap_ms=3000000"];
    assert!(
        matches!(lines[..], [line] if fields.iter().all(|field| line.contains(field))),
        "{log}"
    );
}
