//! Runs the examples that need only one process, and checks that each does what its
//! documentation says.

use std::collections::BTreeSet;

use raftlock_testing::{Cluster, wait};

use crate::run::{Ended, example};

fn run_successfully(name: &str) -> Ended {
    let ended = example(name, &[]);
    assert_eq!(ended.code, Some(0), "{}", ended.output);
    ended
}

#[test]
fn each_payment_is_charged_once() {
    let ended = run_successfully("payment_processor");
    for line in [
        "the provider got 20 calls, and the balances are 1010, 990, 1000",
        "its write is rejected: the claim on payment 22 is stale",
        "The ledger matches the provider: 23 payments",
    ] {
        assert!(ended.output.contains(line), "{}", ended.output);
    }
    let tokens = ended.all("the fencing token was ");
    assert_eq!(tokens.len(), 2, "{}", ended.output);
    for token in tokens {
        assert!(ended.output.contains(&token.replace("before", "after")), "{}", ended.output);
    }
}

#[test]
fn runs_finish_once_and_never_overlap_although_one_crashes_and_one_is_slow() {
    let ended = run_successfully("job_scheduler");
    let (began, finished) =
        (ended.all(" is running the report of "), ended.all(" finished the report of "));
    assert_eq!(
        (finished.len(), finished.iter().collect::<BTreeSet<_>>().len()),
        (4, 4),
        "{}",
        ended.output
    );
    assert_eq!(began[1..], finished, "{}", ended.output);
    let event = |line: &str| {
        ["running", "crashes", "slow", "finished"].into_iter().find(|word| line.contains(word))
    };
    let events = Vec::from_iter(ended.output.lines().filter_map(event)).join(" ");
    let expected =
        format!("running crashes running slow finished{}", " running finished".repeat(3));
    assert_eq!(events, expected, "{}", ended.output);
}

#[test]
fn candidates_become_the_leader_in_turn() {
    let ended = run_successfully("leader_election");
    let leaders = ["10.0.0.1:8080", "10.0.0.2:8080", "10.0.0.3:8080"];
    for leader in leaders {
        assert_eq!(ended.all(&format!("{leader} is the leader")).len(), 1, "{}", ended.output);
        assert!(ended.all("routing requests to ").contains(&leader), "{}", ended.output);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_example_uses_the_servers_given_with_endpoints() {
    let cluster = Cluster::start(1).await;
    let client = cluster.connect().await;
    let guard = client.lock("payment:1").await.expect("granted");
    let endpoints = format!("--endpoints={}", cluster.endpoints());
    let running = tokio::task::spawn_blocking(move || example("payment_processor", &[&endpoints]));
    let all_wait = async || (client.get("payment:1").await.ok()?.queue_length == 3).then_some(());
    wait::eventually("the three processors wait for the lock", all_wait).await;
    guard.release().await.expect("released");
    let ended = running.await.expect("no panic");
    assert_eq!(ended.code, Some(0), "{}", ended.output);
    assert!(ended.output.contains("this example stops no server"), "{}", ended.output);
    cluster.end().await;
}

#[test]
fn an_unknown_argument_is_a_usage_error() {
    let ended = example("job_scheduler", &["--workers=1"]);
    assert_eq!(ended.code, Some(2), "{}", ended.output);
}
