//! `raftlock demo` succeeds, both in the terminal and in the dashboard, and removes its
//! data afterwards.

use std::fs;

use raftlock_harness::cluster::eventually;
use serde_json::Value;

use crate::cli::dashboard::{call, start_dashboard};
use crate::support::cli::{finish, raftlock};

#[test]
fn the_demo_passes_its_own_checks_and_exits_with_0() {
    let [checkout, dir] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    fs::create_dir(checkout.path().join("target")).expect("a directory");
    let mut command = raftlock(["demo", "--seconds", "10", "--workers", "4"]);
    command.current_dir(&checkout).env("TMPDIR", dir.path());
    command.envs(
        ["RAFTLOCK_ENDPOINTS", "RAFTLOCK_TLS", "RAFTLOCK_AUTH_TOKEN"].map(|name| (name, "stray")),
    );
    let done = finish(command).exits(0);
    assert!(done.stdout.contains(&format!("with data in {}", dir.path().display())), "{done:?}");
    for text in
        ["killing the leader", "is the new leader", "token", "no lock had two holders at once  ok"]
    {
        assert!(done.stdout.contains(text), "{done:?}");
    }
    assert!(done.stdout.ends_with("raftlock demo --page\n"), "{done:?}");
    let left = fs::read_dir(&dir).expect("a directory").count();
    assert_eq!(left, 0, "the servers' data is removed");
}

#[tokio::test]
async fn the_dashboard_demo_rejects_a_frozen_workers_late_write() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = raftlock(["demo", "--page"]);
    command.env("TMPDIR", dir.path()).env("RAFTLOCK_TLS", "of-another-cluster");
    let (mut demo, address, key) = start_dashboard(command);
    let ask = |body: &str| -> Value {
        serde_json::from_str(&call(&address, &key, "/api/demo", body, &[]).1).expect("JSON")
    };
    assert_eq!(call(&address, "0", "/api/demo", r#"{"press":"kill"}"#, &[]).0, "401");
    assert_eq!(ask(r#"{"press":"other"}"#)["code"], "refused");
    ask(r#"{"press":"freeze"}"#);
    assert_eq!(ask(r#"{"press":"kill"}"#)["button"], "freeze", "one at a time");
    let scene = eventually("the story ends", async || {
        Some(ask("{}")).filter(|scene| scene["is_playing"] == false)
    })
    .await;
    assert!(
        scene["story"].to_string().contains("Rejected: the account had already seen"),
        "{scene}"
    );
    let lost = call(&address, &key, "/api/lost", "{}", &[]).1;
    assert!(lost.contains("charge:account-42"), "the servers have ended its hold: {lost}");
    demo.signal(libc::SIGINT);
    assert!(demo.wait().success());
    assert_eq!(fs::read_dir(&dir).expect("a directory").count(), 0);
}

#[test]
fn flags_of_the_terminal_and_dashboard_demos_cannot_be_mixed() {
    finish(raftlock(["demo", "--page", "--seconds=5"])).exits(2);
    finish(raftlock(["demo", "--page-port=29100"])).exits(2).complains(&["requires --page"]);
}
