//! The output and exit codes of the client commands, against a real server.

#![allow(clippy::disallowed_methods, reason = "tests measure how long things take")]

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Instant;

use crate::support::cli::{Done, Server, dead_endpoint, finish, raftlock};

/// A port that imitates a frozen server: the kernel accepts connections, but no process reads
/// from them.
struct FrozenPort(TcpListener);

impl FrozenPort {
    fn new() -> FrozenPort {
        FrozenPort(TcpListener::bind("127.0.0.1:0").expect("a port"))
    }

    fn address(&self) -> String {
        self.0.local_addr().expect("bound").to_string()
    }
}

#[test]
fn a_lock_is_acquired_denied_to_others_renewed_and_released() {
    let server = Server::start();
    let taken = server.run(["lock", "job-123"]).exits(0);
    assert!(taken.stdout.starts_with("Lock acquired: job-123 by cli-client, token "), "{taken:?}");

    let again = server.run(["lock", "job-123"]).exits(75);
    again.complains(&["held by cli-client for another 2", "raftlock renew job-123"]);
    let other = server
        .run(["--id", "b", "lock", "job-123"])
        .exits(75)
        .complains(&["held by cli-client for another 2"]);
    assert!(!other.stderr.contains("renew"), "only a holder can renew: {other:?}");

    server.run(["renew", "job-123", "--ttl", "1m"]).exits(0);
    server.run(["renew", "job-123", "--id", "b"]).exits(75).complains(&["held by cli-client"]);
    let held = server.run(["get", "job-123", "--json"]).exits(0).json();
    assert_eq!(held["holders"][0]["owner"], "cli-client");
    assert!(held["holders"][0]["remaining_ms"].as_i64() > Some(50_000), "{held}");

    assert!(server.run(["unlock", "job-123"]).exits(0).stdout.contains("Lock released"));
    server.run(["unlock", "job-123"]).exits(75).complains(&["Lock not held by you"]);
    assert_eq!(server.run(["get", "job-123"]).exits(0).stdout, "job-123 is free\n");
}

#[test]
fn renew_shortens_a_lease_unless_it_is_extend_only() {
    let server = Server::start();
    server.run(["lock", "job", "--ttl", "1h"]).exits(0);
    let remaining_ms = |flags: &[&str]| {
        let renewed = server.run(["renew", "job", "--json"].iter().chain(flags)).exits(0).json();
        renewed["remaining_ms"].as_i64().expect("a number")
    };
    assert!(remaining_ms(&["--ttl", "1m", "--extend-only"]) > 3_000_000);
    assert_eq!(remaining_ms(&["--ttl", "2h", "--extend-only"]), 7_200_000);
    assert_eq!(remaining_ms(&["--ttl", "10m"]), 600_000);
    assert_eq!(remaining_ms(&[]), 600_000);
}

#[test]
fn flags_may_precede_or_follow_the_subcommand_and_the_lock_name() {
    let server = Server::start();
    let (host, port) = server.address.rsplit_once(':').expect("host and port");
    finish(raftlock(["--host", host, "--port", port, "lock", "a"])).exits(0);
    finish(raftlock(["lock", "--ttl", "60", "b", "--port", port])).exits(0);
    finish(raftlock([
        "lock",
        "c",
        "--ttl",
        "60",
        "--endpoints",
        &format!("http://{}", server.address),
    ]))
    .exits(0);
    // Flags have priority over the environment.
    let mut said = server.command(["--port", port, "get", "a", "--json"]);
    said.env("RAFTLOCK_ENDPOINTS", dead_endpoint());
    assert_eq!(finish(said).exits(0).json()["holder_count"], 1);
}

#[test]
fn flags_may_have_one_dash_as_in_programs_written_in_go() {
    let server = Server::start();
    let (host, port) = server.address.rsplit_once(':').expect("host and port");
    let one = |rest: &[&str]| finish(raftlock(["-host", host, "-port", port].iter().chain(rest)));
    one(&["-id", "me", "lock", "-ttl", "60", "a"]).exits(0);
    assert_eq!(server.run(["get", "a", "--json"]).exits(0).json()["holders"][0]["owner"], "me");
    assert_eq!(one(&["run", "b", "echo", "-id"]).exits(0).stdout, "-id\n");
    assert!(one(&["lock", "--", "-host"]).exits(0).stdout.starts_with("Lock acquired: -host "));
    one(&["lock", "-hots", "c"]).exits(2).complains(&["--hots"]);
}

#[test]
fn errors_never_reveal_an_auth_token() {
    const SECRET: &str = "0a1b2c3d";
    let token = format!("rlk_{SECRET}");
    let told = |variable: &str, value: &str, arguments: &[&str], what: &[&str]| {
        let mut command = raftlock(arguments);
        command.env(variable, value);
        let done = finish(command).exits(2).complains(what);
        assert!(!done.stderr.contains(SECRET), "{done:?}");
    };
    told("RAFTLOCK_TOKEN", &token, &["unlock", "a"], &["RAFTLOCK_TOKEN", "RAFTLOCK_AUTH_TOKEN"]);
    told("RAFTLOCK_TOKEN", SECRET, &["renew", "a"], &["RAFTLOCK_AUTH_TOKEN"]);
    told(
        "RAFTLOCK_AUTH_TOKEN_FILE",
        &token,
        &["get", "a"],
        &["RAFTLOCK_AUTH_TOKEN_FILE: expected a file path, got an auth token"],
    );
    told(
        "RAFTLOCK_AUTH_TOKEN",
        &format!("'{token}'"),
        &["get", "a"],
        &["RAFTLOCK_AUTH_TOKEN: ", "quotes"],
    );
    told("RAFTLOCK_PORT", &token, &["get", "a"], &["'rlk_…' for 'RAFTLOCK_PORT'"]);
    // A missing auth token file must be reported as a usage error, not as an outage.
    told(
        "RAFTLOCK_AUTH_TOKEN_FILE",
        &format!("eyJ{SECRET}"),
        &["get", "a"],
        &["RAFTLOCK_AUTH_TOKEN_FILE: ", "No such file"],
    );
}

#[test]
fn a_fencing_token_selects_one_of_several_grants() {
    let server = Server::start();
    let take = || server.run(["lock", "pool", "--permits", "1/2", "--json"]).exits(0).json();
    let (first, second) =
        (take()["fencing_token"].to_string(), take()["fencing_token"].to_string());
    server.run(["lock", "pool", "--permits", "1/2"]).exits(75);
    server.run(["unlock", "pool"]).exits(2).complains(&["--token"]);
    server.run(["unlock", "pool", "--token", &first]).exits(0);
    server.run(["renew", "pool", "--token", &first]).exits(75);
    server.run(["renew", "pool", "--token", &second]).exits(0);
}

#[test]
fn shared_holders_and_metadata_are_shown() {
    let server = Server::start();
    server
        .run(["lock", "r", "--shared", "--metadata", "host=a1", "--metadata", "why=x=y"])
        .exits(0);
    server.run(["lock", "r", "--shared", "--id", "b"]).exits(0);
    server.run(["lock", "r", "--id", "c"]).exits(75).complains(&["and 1 more"]);
    let shown = server.run(["get", "r"]).exits(0).stdout;
    for text in ["has 2 holders", "cli-client", "shared", "host=a1 ", " why=x=y"] {
        assert!(shown.contains(text), "{shown}");
    }
}

#[test]
fn a_wait_times_out_unless_the_lock_becomes_free() {
    let server = Server::start();
    server.run(["lock", "k", "--id", "a", "--ttl", "1h"]).exits(0);
    let start = Instant::now();
    server.run(["lock", "k", "--wait", "300ms"]).exits(75);
    assert!(start.elapsed().as_millis() >= 300);
    server.run(["renew", "k", "--id", "a", "--ttl", "1s"]).exits(0);
    server.run(["lock", "k", "--wait", "60s"]).exits(0);
}

#[test]
fn lists_are_complete_and_filtered() {
    let server = Server::start();
    assert_eq!(server.run(["list", "--json"]).exits(0).stdout, "[]\n");
    for name in ["a:1", "a:2", "b:1"] {
        server.run(["lock", name]).exits(0);
    }
    let names = |prefix: &str| -> Vec<String> {
        let list = server.run(["list", prefix, "--json"]).exits(0).json();
        let locks = list.as_array().expect("an array").iter();
        locks.map(|lock| lock["name"].as_str().expect("a name").to_owned()).collect()
    };
    assert_eq!(names(""), ["a:1", "a:2", "b:1"]);
    assert_eq!(names("a:"), ["a:1", "a:2"]);
    assert!(server.run(["list"]).exits(0).stdout.starts_with("NAME"));
    server.run(["list", "--limit", "0"]).exits(2).complains(&["--limit"]);
}

#[test]
fn status_members_and_health_describe_the_server() {
    let server = Server::with(|serve| {
        serve.args(["--node-name", "n1"]);
    });
    let status = server.run(["status", "--json"]).exits(0).json();
    assert_eq!(status[0]["node"]["name"], "n1");
    assert_eq!(status[0]["node"]["role"], "leader");
    assert!(server.run(["status"]).exits(0).stdout.contains("n1"));
    let members = server.run(["members", "--json"]).exits(0).json();
    assert_eq!((&members[0]["name"], &members[0]["leader"]), (&"n1".into(), &true.into()));
    assert!(server.run(["health"]).exits(0).stdout.contains("the leader is n1"));

    let both = format!("{},{}", server.address, dead_endpoint());
    finish(raftlock(["health", "--endpoints", &both])).exits(69).complains(&["is unreachable"]);
    finish(raftlock(["status", "--endpoints", &both])).exits(0);
    finish(raftlock(["members", "--endpoints", &dead_endpoint()])).exits(69);

    let other = Server::start();
    let both = format!("{},{}", server.address, other.address);
    for command in ["health", "status"] {
        let told = finish(raftlock([command, "--endpoints", &both]));
        assert!(told.stderr.contains("different clusters"), "{told:?}");
    }
}

/// The client is pointed at the peer port, or at the HTTP port for probes and metrics.
#[test]
fn connecting_to_the_wrong_port_gets_a_helpful_error() {
    let server = Server::start();
    let status = server.run(["status", "--json"]).exits(0).json();
    let lock = |address: &str| finish(raftlock(["lock", "k", "--endpoints", address]));
    let peers = status[0]["node"]["peer_address"].as_str().expect("an address");
    lock(peers).exits(2).complains(&["this is the peer port", "--listen"]);
    lock(&server.http).exits(69).complains(&[
        "nothing was done",
        "this port serves health probes and metrics",
        "--listen",
    ]);
}

#[test]
fn limits_are_shown_and_changed() {
    let server = Server::start();
    assert_eq!(server.run(["limits", "--json"]).exits(0).json()["table_bytes_max"], 1 << 30);
    server.run(["lock", "a"]).exits(0);
    server.run(["limits", "table_bytes_max", "100"]).exits(0);
    server.run(["lock", "b"]).exits(1).complains(&[
        "table_bytes_max",
        "100 bytes",
        "raise the limit",
    ]);
    server.run(["renew", "a"]).exits(0);
    server.run(["limits", "table_bytes_max", "2GiB"]).exits(0);
    server.run(["lock", "b"]).exits(0);
    assert!(server.run(["limits"]).exits(0).stdout.contains("2147483648"));
    server.run(["limits", "ttl_ms_max", "1h"]).exits(0);
    server.run(["lock", "c", "--ttl", "61m"]).exits(2).complains(&["3600000"]);
    server
        .run(["limits", "ttl_ms_max", "25h"])
        .exits(2)
        .complains(&["ttl_ms_max: must be at most 86400000"]);
    server.run(["limits", "ttl_ms_max", "5.0"]).exits(2).complains(&["ttl_ms_max: expected "]);
    server
        .run(["limits", "ttl_ms_min", "0"])
        .exits(2)
        .complains(&["ttl_ms_min: must be at least 1000"]);
    server.run(["limits", "tables_max", "1"]).exits(2).complains(&["tables_max"]);
    server
        .run(["limits", "table_bytes_max", "0"])
        .exits(2)
        .complains(&["table_bytes_max", "between 1 and"]);
}

#[test]
fn every_flag_can_be_set_by_the_environment() {
    let server = Server::start();
    let with = |arguments: &[&str], name: &str, value: &str| {
        let mut command = server.command(arguments);
        command.env(name, value);
        finish(command)
    };
    with(&["lock", "a"], "RAFTLOCK_ID", "me").exits(0);
    assert_eq!(
        with(&["get", "a"], "RAFTLOCK_JSON", "1").exits(0).json()["holders"][0]["owner"],
        "me"
    );
    with(&["unlock", "a", "--id", "me"], "RAFTLOCK_TOKEN", "1").exits(75);
    // Kubernetes sets this variable in every container if the namespace has a service named
    // raftlock. It must not be taken for `--port`.
    with(&["get", "a"], "RAFTLOCK_PORT", "tcp://10.0.0.1:50051").exits(0);
}

#[test]
fn dead_and_frozen_endpoints_are_skipped() {
    let server = Server::start();
    let frozen = FrozenPort::new();
    let endpoints = format!("{},{},{}", dead_endpoint(), frozen.address(), server.address);
    finish(raftlock(["--endpoints", &endpoints, "lock", "a"])).exits(0);
    finish(raftlock(["--endpoints", &endpoints, "unlock", "a"])).exits(0);
}

#[test]
fn without_a_server_lock_exits_with_69_and_says_nothing_was_done() {
    let (dead, frozen) = (dead_endpoint(), FrozenPort::new());
    let both = format!("{dead},{}", frozen.address());
    let lock = finish(raftlock(["lock", "a", "--endpoints", &both])).exits(69);
    lock.complains(&[
        &dead,
        "Connection refused",
        &frozen.address(),
        "sent nothing",
        "nothing was done",
    ]);
}

/// A membership change may wait a minute for a learner to catch up. Without a leader, it must fail
/// as quickly as any other call.
#[test]
fn a_membership_change_without_a_leader_exits_with_69_within_seconds() {
    finish(raftlock(["members", "voters", "1", "--endpoints", &dead_endpoint()]))
        .exits(69)
        .complains(&["within 5s"]);
}

#[test]
fn an_unlock_without_a_response_reports_an_unknown_outcome() {
    // The server sends an empty SETTINGS frame, and after that nothing.
    let port = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = port.local_addr().expect("bound").to_string();
    std::thread::spawn(move || {
        let (mut stream, _) = port.accept().expect("a connection");
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).expect("it is open");
        std::io::copy(&mut stream, &mut std::io::sink())
    });
    let unlock =
        finish(raftlock(["unlock", "a", "--id=ann", "--token=1", "--endpoints", &address]))
            .exits(69);
    unlock.complains(&["unknown", "may have been released"]);
}

/// Accepts a connection, opens one to `server`, and forwards the client's data to it.
fn accepted(port: &TcpListener, server: &str) -> (TcpStream, TcpStream) {
    let (client, _) = port.accept().expect("a connection");
    let server = TcpStream::connect(server).expect("a server");
    let (mut from, mut to) = (client.try_clone().expect("open"), server.try_clone().expect("open"));
    std::thread::spawn(move || std::io::copy(&mut from, &mut to));
    (server, client)
}

/// Proxies to `address`, but closes the first connection when its response (an HTTP/2 HEADERS
/// frame) arrives. Later connections are forwarded in full.
fn drop_first_response(port: &TcpListener, address: &str) {
    let (mut server, mut client) = accepted(port, address);
    loop {
        let mut head = [0; 9];
        server.read_exact(&mut head).expect("a frame");
        if head[3] == 1 {
            break;
        }
        client.write_all(&head).expect("open");
        let len = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        std::io::copy(&mut (&server).take(len.into()), &mut client).expect("open");
    }
    client.shutdown(Shutdown::Both).expect("open");

    loop {
        let (mut server, mut client) = accepted(port, address);
        let _ends_with_the_client = std::io::copy(&mut server, &mut client);
    }
}

/// Starts a proxy that drops the server's first response, and returns the proxy's address.
pub fn dropping_first_response(server: &Server) -> String {
    let port = TcpListener::bind("127.0.0.1:0").expect("a port");
    let (address, behind) = (port.local_addr().expect("bound").to_string(), server.address.clone());
    std::thread::spawn(move || drop_first_response(&port, &behind));
    address
}

/// Runs a command through a proxy that drops the first response.
fn run_dropping_first_response(server: &Server, arguments: &[&str]) -> Done {
    let address = dropping_first_response(server);
    finish(raftlock([arguments, &["--endpoints", &address]].concat()))
}

#[test]
fn a_call_whose_response_is_lost_is_retried() {
    let server = Server::start();
    let take = || server.run(["lock", "a", "--json"]).exits(0).json()["fencing_token"].to_string();
    let token = take();
    let unlock = |id: &str| {
        run_dropping_first_response(&server, &["unlock", "a", "--id", id, "--token", &token])
    };
    unlock("another").exits(75).complains(&["held by cli-client"]);
    assert_eq!(unlock("cli-client").exits(0).stdout, "Lock released: a\n");
    assert_eq!(server.run(["get", "a"]).exits(0).stdout, "a is free\n");

    let revoke = ["revoke", "a", "--now", "--token", &take()];
    run_dropping_first_response(&server, &revoke).exits(0);
    assert_eq!(server.run(["get", "a"]).exits(0).stdout, "a is free\n");

    let finish = ["unlock", "a", "--keep", "1h", "--token", &take()];
    assert_eq!(run_dropping_first_response(&server, &finish).exits(0).stdout, "Work finished: a\n");
    server.run(["lock", "a"]).exits(75);
}

#[test]
fn a_lock_that_is_marked_done_cannot_be_acquired() {
    let server = Server::start();
    server.run(["lock", "job", "--metadata", "result=ok"]).exits(0);
    for keep in ["999ms", "367d"] {
        server.run(["unlock", "job", "--keep", keep]).exits(2).complains(&["--keep: "]);
    }
    assert_eq!(
        server.run(["unlock", "job", "--keep", "1h"]).exits(0).stdout,
        "Work finished: job\n"
    );

    let rejected = server.run(["lock", "job", "--wait", "10m"]).exits(75);
    rejected.complains(&["job was marked done by cli-client; the mark expires in "]);
    let said = server.run(["lock", "job", "--json"]).exits(75).json();
    assert_eq!((&said["done"], &said["metadata"]["result"]), (&true.into(), &"ok".into()));
    let shown = server.run(["get", "job"]).exits(0).stdout;
    assert!(
        shown.starts_with("job was marked done by cli-client ")
            && shown.contains("; the mark expires in ")
            && shown.ends_with(": result=ok\n"),
        "{shown}"
    );
}

#[test]
fn only_an_exclusive_lock_can_be_marked_done() {
    let server = Server::start();
    server.run(["lock", "a", "--shared"]).exits(0);
    server.run(["unlock", "a", "--keep", "1h"]).exits(2).complains(&["--keep: ", "exclusively"]);
    assert_eq!(server.run(["get", "a", "--json"]).exits(0).json()["holder_count"], 1);
}

#[test]
fn get_checks_whether_a_fencing_token_holds_the_lock() {
    let server = Server::start();
    let token = server.run(["lock", "a", "--json"]).exits(0).json()["fencing_token"].to_string();
    let get = |token: &str| server.run(["get", "a", "--token", token]);
    assert!(get(&token).exits(0).stdout.contains(&token));
    get("1").exits(75).complains(&["token 1 does not hold a"]);
    server.run(["unlock", "a", "--keep", "1h"]).exits(0);
    get(&token).exits(75);
}

#[test]
fn an_invalid_command_line_exits_with_2() {
    let wrong: [&[&str]; 17] = [
        &[],
        &["list", "--waiting", "--commands"],
        &["list", "--holder", "a", "--commands"],
        &["revoke", "--prefix", "a", "--token", "1", "--yes"],
        &["revoke", "--yes"],
        &["lock"],
        &["lock", "a", "--ttl", "soon"],
        &["lock", "a", "--ttl", "-1"],
        &["lock", "a", "--ttl", "0s"],
        &["lock", "a", "--permits", "3/2"],
        &["lock", "a", "--permits", "1/2", "--shared"],
        &["lock", "a", "--metadata", "x"],
        &["lock", "a", "--port", "0"],
        &["lock", "a", "--endpoints", "nowhere"],
        &["lock", "a", "--endpoints", "a:1", "--host", "b"],
        &["run", "a"],
        &["dance"],
    ];
    for arguments in wrong {
        finish(raftlock(arguments)).exits(2);
    }
    let server = Server::start();
    server.run(["lock", ""]).exits(2).complains(&["must not be empty"]);
    server.run(["lock", "a\nb"]).exits(2);
    server.run(["lock", "a", "--ttl", "500ms"]).exits(2).complains(&["1s and 24h, got 500ms"]);
    server.run(["lock", "a", "--wait", "11m"]).exits(2);
}

#[test]
fn help_and_completions_are_printed() {
    assert!(finish(raftlock(["help"])).exits(0).stdout.contains("unlock"));
    assert!(finish(raftlock(["help", "lock"])).exits(0).stdout.contains("--ttl"));
    assert!(finish(raftlock(["--version"])).exits(0).stdout.starts_with("raftlock "));
    assert!(finish(raftlock(["completions", "bash"])).exits(0).stdout.contains("raftlock"));
}
