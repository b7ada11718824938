//! The audit log: how servers log revocations, cluster changes, and done marks that are cleared early.

use raftlock_harness::cluster::eventually;

use crate::cli_support::{Done, finish, raftlock};
use crate::support::{CALM, Processes};

fn run(nodes: &Processes, arguments: &[&str]) -> Done {
    let mut command = raftlock(arguments);
    command.args(["--endpoints", &nodes.endpoints()]);
    finish(command)
}

async fn revoke(nodes: &Processes, name: &str, logged_by: &[usize]) {
    run(nodes, &["lock", name]).exits(0);
    run(nodes, &["revoke", name]).exits(0);
    for at in logged_by {
        let line = format!("lock revoked name=\"{name}\"");
        eventually("it is in the log", async || nodes.log(*at).contains(&line).then_some(())).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_server_writes_no_old_revocations_and_a_planned_stop_no_errors() {
    let mut nodes = Processes::start(3, CALM).await;
    revoke(&nodes, "old", &[0, 1, 2]).await;
    let new = nodes.add(0);
    nodes.ready().await;
    revoke(&nodes, "new", &[0, 1, 2, new]).await;
    assert!(!nodes.log(new).contains("\"old\""), "{}", nodes.log(new));

    let leader = nodes.leader().await;
    for at in [leader, (leader + 1) % 3] {
        assert_eq!(nodes.terminate(at).await, Some(0));
        assert!(!nodes.log(at).contains("ERROR"), "{}", nodes.log(at));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_of_the_cluster_are_logged_once_and_as_they_were_typed() {
    let mut nodes = Processes::start_with_tls(3, &[]).await;
    let own = nodes.tls("n1");
    let change = |nodes: &Processes, arguments: &[&str]| {
        run(nodes, &[&["--tls", own.to_str().expect("ASCII")], arguments].concat())
    };
    change(&nodes, &["limits", "sessions_max", "5000"]).exits(0);
    change(&nodes, &["members", "voters", "1"]).exits(1);
    nodes.until_logged("limits sessions_max 5000").await;
    nodes.until_logged("this would leave a single voter").await;
    let logs = (0..3).map(|at| nodes.log(at)).collect::<String>();
    let lines: Vec<&str> = logs.lines().filter_map(|line| Some(line.split_once("request=")?.1)).collect();
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(lines.contains(&"\"limits sessions_max 5000\" answer=\"done\""), "{lines:?}");
    let refused = "\"members voters 1\" answer=\"this would leave a single voter";
    assert!(lines.iter().any(|line| line.starts_with(refused)), "{lines:?}");

    // Without a quorum, the command keeps retrying. These attempts must not be logged.
    nodes.kill(1);
    nodes.kill(2);
    eventually("it knows", async || nodes.status(0).await.filter(|status| !status.ready)).await;
    change(&nodes, &["members", "voters", "5"]).exits(69);
    assert!(!nodes.log(0).contains("voters 5"), "{}", nodes.log(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_done_mark_that_a_shorter_period_clears_is_logged() {
    let nodes = Processes::start(1, &[]).await;
    let once = |flags: &str| {
        let line = format!("once --endpoints {} {flags} -- echo ran", nodes.endpoints());
        assert_eq!(finish(raftlock(line.split(' '))).exits(0).stdout, "ran\n");
    };
    // This done mark is replaced on schedule, which must not be logged.
    once("due --every 1d --started-at 21h");
    once("due --every 1d");
    once("early --every 1d --started-at 2h --id ann");
    once("early --every 1h --id bob");
    nodes.until_logged("new_min_gap_ms=3000000").await;
    let log = nodes.log(0);
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("done mark cleared early")).collect();
    let fields = ["name=\"early\"", "holder=\"ann\" by=\"bob\" min_gap_ms=72000000 new_min_gap_ms=3000000"];
    assert!(matches!(lines[..], [line] if fields.iter().all(|field| line.contains(field))), "{log}");
}
