//! Runs the client commands against each server of a cluster. The leader and the followers must
//! give the same responses.

use std::time::Duration;

use crate::support::cli::{self, Done, finish, raftlock};
use crate::support::{CALM, Processes};
use raftlock_testing::wait::eventually;
use serde_json::Value;

/// The flags that direct a command to one server.
struct Target<'a> {
    flags: &'a [&'a str],
}

impl Target<'_> {
    /// Runs a command, with the flags placed before the subcommand.
    fn run(&self, arguments: &[&str]) -> Done {
        finish(raftlock(self.flags.iter().chain(arguments)))
    }

    fn json(&self, arguments: &[&str]) -> Value {
        self.run(&[arguments, &["--json"]].concat()).exits(0).json()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_gets_the_same_response_from_every_server() {
    let processes = Processes::start(3, CALM).await;
    let leader = processes.servers[processes.leader().await].name.clone();
    let mut tokens = Vec::new();
    for server in &processes.servers {
        let (host, port) = server.listen.rsplit_once(':').expect("host and port");
        for flags in [&["--host", host, "--port", port][..], &["--endpoints", &server.listen]] {
            let at = Target { flags };
            tokens.push(check_lock_lifecycle(&at));
            check_status_commands(&at, &server.name, &leader);
        }
    }
    assert!(
        tokens.is_sorted_by(|a, b| a < b),
        "fencing tokens increase across servers: {tokens:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_succeeds_but_warns_if_a_voter_is_down() {
    let mut processes = Processes::start(3, CALM).await;
    let leader = processes.leader().await;
    let (dead, address) = ((leader + 1) % 3, processes.servers[leader].listen.clone());
    let health = || finish(raftlock(["health", "--endpoints", &address])).exits(0).stderr;
    processes.kill(dead);
    let warning = format!("warning: voter n{} is down", dead + 1);
    eventually("it warns", async || health().contains(&warning).then_some(())).await;
}

/// Acquires a lock, checks that neither another client nor the holder can acquire it again, and
/// then renews, reads and releases it. Returns its fencing token.
fn check_lock_lifecycle(at: &Target<'_>) -> u64 {
    let taken = at.run(&["lock", "job", "--ttl", "60"]).exits(0).stdout;
    let token = taken.strip_prefix("Lock acquired: job by cli-client, token ").expect("a grant");
    let token = token.strip_suffix(", for 1m\n").expect("the lease that was asked for").to_owned();

    let twice = at.run(&["lock", "job"]).exits(75).complains(&["raftlock renew job"]);
    assert_names_holder(&twice, &token);
    assert_names_holder(&at.run(&["lock", "job", "--id", "b"]).exits(75), &token);
    at.run(&["unlock", "job", "--id", "b"]).exits(75).complains(&["not held by you"]);
    at.run(&["renew", "job", "--id", "b"]).exits(75).complains(&["held by cli-client"]);

    at.run(&["renew", "job", "--ttl", "1h"]).exits(0);
    let seen = at.json(&["get", "job"]);
    let holder = &seen["holders"][0];
    assert_eq!(
        (&seen["holder_count"], &holder["owner"]),
        (&1.into(), &"cli-client".into()),
        "{seen}"
    );
    assert_eq!(holder["fencing_token"].to_string(), token);
    assert!(holder["remaining_ms"].as_u64() > Some(3_500_000), "{seen}");
    let listed = at.json(&["list"]);
    assert_eq!(listed.as_array().map(Vec::len), Some(1), "{listed}");
    assert_eq!((&listed[0]["name"], &listed[0]["owner"]), (&"job".into(), &"cli-client".into()));

    let released = at.run(&["unlock", "job", "--token", &token]).exits(0);
    assert_eq!(released.stdout, "Lock released: job\n");
    at.run(&["unlock", "job"]).exits(75);
    assert_eq!(at.run(&["get", "job"]).exits(0).stdout, "job is free\n");
    token.parse().expect("a number")
}

/// Asserts that a rejection names the holder, its fencing token, and its remaining lease.
fn assert_names_holder(rejected: &Done, token: &str) {
    let said = rejected.stderr.lines().next().unwrap_or_default();
    let left =
        said.strip_prefix("error: Lock not acquired: job is held by cli-client for another ");
    let left = left.and_then(|left| left.strip_suffix(&format!(" (token {token})")));
    let left = humantime::parse_duration(left.expect(said)).expect(said);
    assert!(Duration::ZERO < left && left <= Duration::from_secs(60), "{said}");
}

fn check_status_commands(at: &Target<'_>, name: &str, leader: &str) {
    let status = at.json(&["status"]);
    let role = if name == leader { "leader" } else { "follower" };
    assert_eq!(
        (&status[0]["node"]["name"], &status[0]["node"]["role"]),
        (&name.into(), &role.into())
    );
    assert_eq!((&status[0]["ready"], &status[0]["leader_name"]), (&true.into(), &leader.into()));
    let members = at.json(&["members"]);
    let of = |field: &str| -> Vec<&Value> {
        members.as_array().expect("an array").iter().map(|member| &member[field]).collect()
    };
    assert_eq!(of("name"), ["n1", "n2", "n3"]);
    assert_eq!(of("role"), ["voter"; 3]);
    assert_eq!(of("leader"), ["n1", "n2", "n3"].map(|name| name == leader));
    let health = at.run(&["health"]).exits(0).stdout;
    assert!(health.ends_with(&format!(" is healthy; the leader is {leader}\n")), "{health}");
}

/// The simplest command lines, with the server selected by host and port. A test in
/// `server/cli/src/args/target.rs` checks the defaults of `--host` and `--port`, which are
/// `localhost` and 50051.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn basic_commands_with_host_and_port_work_on_every_server() {
    let processes = Processes::start(3, CALM).await;
    for server in &processes.servers {
        let (host, port) = server.listen.rsplit_once(':').expect("host and port");
        let run = |line: &str| {
            let mut command = raftlock(line.split(' ').skip(1));
            command.env("RAFTLOCK_HOST", host).env("RAFTLOCK_PORT", port);
            finish(command).exits(0).stdout
        };
        assert!(
            run("raftlock lock my-resource")
                .starts_with("Lock acquired: my-resource by cli-client")
        );
        assert_eq!(run("raftlock unlock my-resource"), "Lock released: my-resource\n");
        assert!(run("raftlock lock my-resource --ttl 60").ends_with(", for 1m\n"));
        run("raftlock unlock my-resource");
        let elsewhere = [
            format!("raftlock --host {host} --port {port} lock my-resource"),
            format!("raftlock lock --host {host} my-resource --port {port}"),
        ];
        for line in elsewhere {
            let mut command = raftlock(line.split(' ').skip(1));
            // Flags have priority over the environment.
            command.env("RAFTLOCK_ENDPOINTS", cli::dead_endpoint());
            assert!(finish(command).exits(0).stdout.starts_with("Lock acquired"), "{line}");
            run("raftlock unlock my-resource");
        }
    }
    let dead = cli::dead_endpoint();
    let (_, port) = dead.rsplit_once(':').expect("host:port");
    let nowhere = ["--host", "localhost", "--port", port, "lock", "my-resource"];
    finish(raftlock(nowhere)).exits(69).complains(&[&format!(":{port}"), "nothing was done"]);
}
