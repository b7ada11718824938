//! `raftlock why` finds deadlocks, and suggests a command that breaks each of them.

#![cfg(target_os = "linux")]

use std::process::Command;

use crate::support::cli::{Server, until};
use crate::support::run::Held;

/// A command that acquires the first lock, runs the shell code `barrier`, and then acquires the
/// second lock while holding the first. `barrier` waits until another process holds the
/// second lock.
fn nested(server: &Server, id: Option<&str>, names: [&str; 2], barrier: &str) -> Command {
    let inner = format!("{barrier}; exec raftlock run {} -- true", names[1]);
    let mut command = server.command(["run", names[0]]);
    command.args(id.map(|id| ["--id", id]).into_iter().flatten()).args(["--", "sh", "-c", &inner]);
    command
}

#[test]
fn deadlocks_are_listed_and_the_suggested_commands_break_them() {
    let server = Server::start();
    let has = |name: &str| {
        format!("until raftlock get {name} --json | grep -q '\"free\": false'; do sleep 0.05; done")
    };
    let mut cycle_of_two = [("ledger", "audit"), ("audit", "ledger")]
        .map(|(own, other)| Held::start(nested(&server, None, [own, other], &has(other))));
    let mut cycle_of_three = [("a", "x", "y"), ("b", "y", "z"), ("c", "z", "x")]
        .map(|(id, own, other)| Held::start(nested(&server, Some(id), [own, other], &has(other))));
    let waited_for =
        |name: &str| server.run(["get", name, "--json"]).exits(0).json()["queue_length"] == 1;
    until("all wait", || ["ledger", "audit", "x", "y", "z"].into_iter().all(waited_for));

    // With a lock name, `why` shows only the deadlock that involves this lock.
    let chain = server.run(["why", "x"]).exits(0).stdout;
    for link in ["a has waited ", " for y, which b has held for ", "b has waited ", "c has waited "]
    {
        assert_eq!(chain.matches(link).count(), 1, "{link}: {chain}");
    }
    assert!(!chain.contains("ledger"), "{chain}");

    let all = server.run(["why"]).exits(0).stdout;
    let proposals: Vec<&str> = all
        .lines()
        .filter_map(|line| line.strip_prefix("To break the deadlock: raftlock "))
        .collect();
    assert_eq!(proposals.len(), 2, "{all}");
    for proposal in proposals {
        let (arguments, reason) = proposal.split_once(" --reason ").expect("it has a reason");
        server.run(arguments.split(' ').chain(["--reason", reason.trim_matches('\'')])).exits(0);
    }
    let mut codes = [
        cycle_of_two.each_mut().map(|held| held.run.wait().code()).to_vec(),
        cycle_of_three.each_mut().map(|held| held.run.wait().code()).to_vec(),
    ];
    codes.iter_mut().for_each(|codes| codes.sort_unstable());
    assert_eq!(codes, [vec![Some(0), Some(76)], vec![Some(0), Some(0), Some(76)]]);
    assert!(server.run(["why"]).exits(0).stdout.starts_with("No deadlocks found"));
}

#[test]
fn a_principal_finds_and_frees_a_stuck_lock_under_its_own_prefix() {
    let acl = tempfile::NamedTempFile::new().expect("a file");
    let permissions =
        ["lock", "read", "force"].map(|permission| format!("{permission} = ['payment:*']\n"));
    std::fs::write(acl.path(), format!("[anonymous]\nobserve = true\n{}", permissions.concat()))
        .expect("written");
    let server = Server::with(|serve| _ = serve.arg("--auth").arg(acl.path()));
    let mut stuck =
        Held::start(server.command(["run", "payment:1", "--id=hung", "--", "sleep", "600"]));
    until("it holds the lock", || server.run(["list", "payment:"]).stdout.contains("hung"));

    let why = server.run(["why", "payment:1"]).exits(0).complains(&["--prefix"]).stdout;
    let (_, revoke) = why.split_once("If it is stuck: raftlock ").expect("a next step");
    server.run(revoke.split_whitespace()).exits(0);
    assert_eq!(stuck.run.wait().code(), Some(76));
    server.run(["why", "other"]).exits(77);
}
