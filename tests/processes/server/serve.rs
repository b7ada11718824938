//! `raftlock serve` as an operator uses it: settings, signals and startup errors.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use crate::support::cli::{self, Running, Server, finish, raftlock, serve, sh, until};
use raftlock_harness::cluster::{PATIENCE, eventually};
use raftlock_harness::wires::FreePorts;
use raftlock_proto::v1::LockRequest;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;

#[test]
fn an_invalid_setting_is_reported_and_the_server_does_not_start() {
    let data = tempfile::tempdir().expect("a directory");
    let path = data.path().join("data");
    for (flag, value) in [
        ("--voters", "2"),
        ("--listen", "nowhere"),
        ("--listen", "0.0.0.0:1"),
        ("--peer-advertise", "host:0"),
        ("--election-min", "100ms"),
        ("--election-max", "1ms"),
        ("--default-ttl", "10ms"),
        ("--bootstrap-expect", "0"),
        ("--token-floor", "9223372036854775808"),
    ] {
        let mut command = raftlock(["serve", flag, value, "--data-dir"]);
        command.arg(&path);
        finish(command).exits(2).complains(&[flag]);
    }
    for (flag, value) in
        [("--heartbeat", "soon"), ("--ballast", "64 stones"), ("--log-format", "verse")]
    {
        finish(raftlock(["serve", flag, value])).exits(2).complains(&[flag]);
    }
    assert!(!path.exists());
}

#[test]
fn flags_override_the_environment_which_overrides_the_config_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("raftlock.toml");
    fs::write(
        &file,
        "node-name = 'file'\ncluster-name = 'file'\ndefault-ttl = '12s'\nseeds = []\n",
    )
    .expect("written");
    let server = Server::with(|serve| {
        serve.arg("--config").arg(&file).args(["--node-name", "flag"]);
        serve
            .env("RAFTLOCK_NODE_NAME", "env")
            .env("RAFTLOCK_CLUSTER_NAME", "env")
            .env("RAFTLOCK_VOTERS", "1");
    });
    let status = server.run(["status", "--json"]).exits(0).json();
    assert_eq!(
        (&status[0]["node"]["name"], &status[0]["cluster_name"]),
        (&"flag".into(), &"env".into())
    );
    let lock = server.run(["lock", "a", "--json"]).exits(0).json();
    assert_eq!(lock["remaining_ms"], 12_000);
}

#[test]
fn the_node_id_and_cluster_nodes_variables_are_fallbacks() {
    let port = cli::dead_endpoint();
    let server = Server::with(|serve| {
        serve.env("NODE_ID", "7").env("CLUSTER_NODES", "").args(["--cluster-name", "compose"]);
    });
    let status = server.run(["status", "--json"]).exits(0).json();
    assert_eq!(status[0]["node"]["name"], "node7");

    let told = |name: &str, value: &str| {
        let data = tempfile::tempdir().expect("a directory");
        let mut command = serve(data.path());
        command.env(name, value);
        finish(command).exits(2).complains(&[name, value]);
    };
    told("NODE_ID", "first");
    told("CLUSTER_NODES", "node1");
    // Invalid values cause no error if `RAFTLOCK_…` variables override them.
    let server = Server::with(|serve| {
        serve
            .env("NODE_ID", "first")
            .env("CLUSTER_NODES", "node1")
            .env("RAFTLOCK_NODE_NAME", "ours");
        serve.env("RAFTLOCK_SEEDS", &port).args(["--peer-listen", &port]);
    });
    let status = server.run(["status", "--json"]).exits(0).json();
    assert_eq!(status[0]["node"]["name"], "ours");
}

#[test]
fn errors_in_the_config_file_name_the_file_and_the_key() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("raftlock.toml");
    let told = |text: &str| {
        fs::write(&file, text).expect("written");
        finish({
            let mut command = raftlock(["serve", "--config"]);
            command.arg(&file);
            command
        })
        .exits(2)
    };
    told("data_dir = 'x'").complains(&["raftlock.toml", "data_dir"]);
    told("heartbeat = 'soon'").complains(&["raftlock.toml", "heartbeat"]);
    told("voters = 4").complains(&["raftlock.toml: voters: must be odd"]);
    told("voters = '4'").complains(&["raftlock.toml: voters: must be odd"]);
    told("heartbeat = 60").complains(&["raftlock.toml: heartbeat: ", "60s"]);
    finish(raftlock(["serve", "--config", "/nonexistent.toml"]))
        .exits(2)
        .complains(&["/nonexistent.toml"]);
}

#[test]
fn settings_that_risk_an_accidental_bootstrap_stop_only_a_new_server() {
    let dir = tempfile::tempdir().expect("a directory");
    let (data, quoted, empty) =
        (dir.path().join("data"), dir.path().join("data'"), dir.path().join("empty"));
    fs::write(&empty, "\n").expect("written");
    let with_empty_file = |data: &Path| {
        let mut serve = serve(data);
        serve.arg("--config").arg(&empty);
        serve
    };
    finish(with_empty_file(&data)).exits(2).complains(&["--config: ", "empty is empty"]);
    finish(serve(&quoted)).exits(2).complains(&["--data-dir: ", "data'\"", "; use ", "/data\n"]);
    let mut at_home = serve("~/locks".as_ref());
    at_home.env("HOME", dir.path()).current_dir(dir.path());
    finish(at_home)
        .exits(2)
        .complains(&["~/locks", &format!("use {}/locks", dir.path().display())]);
    assert_eq!(fs::read_dir(dir.path()).expect("ours").count(), 1, "nothing was made");

    // A server with existing data may have been running with these settings all along, so it
    // only warns.
    let starts = |command: Command, doubt: Option<&str>| {
        let mut server = Running::start(command);
        for text in doubt.into_iter().chain(["\"listen\""]) {
            server.line(|line| line.contains(text).then_some(()));
        }
        server.signal(libc::SIGTERM);
        assert_eq!(server.wait().code(), Some(0));
    };
    starts(serve(&data), None);
    starts(with_empty_file(&data), Some("empty is empty"));
    fs::rename(&data, &quoted).expect("ours");
    starts(serve(&quoted), Some("is taken literally"));
}

#[test]
fn a_comment_after_the_data_directory_does_not_bootstrap_a_cluster() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut server = Running::start(serve(&dir.path().join("data # state")));
    let first = server.line(|line| Some(line.to_owned()));
    assert!(first.contains("is taken literally"), "{first}");
    assert_eq!(server.wait().code(), Some(2));
}

#[test]
fn an_unknown_variable_is_logged_without_its_value() {
    let data = tempfile::tempdir().expect("a directory");
    let mut command = serve(data.path());
    command
        .env("RAFTLOCK_NEIGHBOR", "n7")
        .env("RAFTLOCK_SERVICE_HOST", "10.0.0.7")
        .env("RAFTLOCK_VOTERS", "1");
    let server = Running::start(command);
    let line = server.line(|line| line.contains("misspelled").then(|| line.to_owned()));
    assert!(line.contains("\"RAFTLOCK_NEIGHBOR\"") && !line.contains("n7"), "{line}");
}

#[test]
fn serve_rejects_client_flags() {
    let help: String = finish(raftlock(["serve", "--help"])).exits(0).stdout;
    assert!(help.contains("--listen") && help.contains("--tls <"), "{help}");
    assert!(!["--port", "--host", "--endpoints"].iter().any(|flag| help.contains(flag)), "{help}");
    for flag in ["--port=6000", "--host=0.0.0.0", "--endpoints=a:1"] {
        finish(raftlock(["serve", flag])).exits(2).complains(&["--listen"]);
        finish(raftlock([flag, "serve"])).exits(2).complains(&["--listen"]);
    }
}

#[test]
fn a_server_without_a_terminal_survives_sighup() {
    let mut server = Server::start();
    server.signal(libc::SIGHUP);
    let lock = raftlock(["lock", "after", "--endpoints", &server.address]);
    finish(lock).exits(0);
    server.stop(libc::SIGTERM);
}

#[test]
fn a_signal_shuts_the_server_down_gracefully_and_its_locks_persist() {
    for signal in [libc::SIGTERM, libc::SIGINT] {
        let mut server = Server::start();
        let token =
            server.run(["lock", "a", "--ttl", "1h", "--json"]).exits(0).json()["fencing_token"]
                .clone();
        server.stop(signal);
        server.logs("server stopped");

        server.start_with(|_| {});
        let held = server.run(["get", "a", "--json"]).exits(0).json();
        assert_eq!(held["holders"][0]["fencing_token"], token);
    }
}

/// systemd's notification socket is either a file or an abstract socket, whose name is prefixed
/// with `@`.
#[test]
fn systemd_is_notified_of_startup_and_shutdown() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("notify").to_string_lossy().into_owned();
    let file = SocketAddr::from_pathname(&path).expect("short");
    let abstract_name = SocketAddr::from_abstract_name(&path).expect("short");
    for (name, address) in [(path.clone(), file), (format!("@{path}"), abstract_name)] {
        let systemd = UnixDatagram::bind_addr(&address).expect("a free name");
        systemd.set_read_timeout(Some(PATIENCE)).expect("set");
        let hears = |expected: &str| {
            let mut message = [0; 100];
            let length = systemd.recv(&mut message).expect("a notification");
            assert_eq!(String::from_utf8_lossy(&message[..length]), expected, "{name}");
        };
        let mut server = Server::with(|serve| {
            serve.env("NOTIFY_SOCKET", &name);
        });
        hears("READY=1");
        server.stop(libc::SIGTERM);
        hears("STOPPING=1");
    }
}

#[test]
fn a_data_directory_in_use_is_rejected() {
    let server = Server::start();
    finish(serve(&server.data)).exits(1).complains(&["error:", "in use by another process"]);
    server.run(["health"]).exits(0);
}

#[test]
fn a_server_whose_data_is_deleted_logs_it_and_rejects_new_locks() {
    let server = Server::start();
    server.run(["lock", "a", "--ttl=1h"]).exits(0);
    for file in fs::read_dir(&server.data).expect("the data directory") {
        fs::remove_file(file.expect("a file").path()).expect("deleted");
    }
    server.logs("the data directory was emptied");
    until("it takes no new lock", || server.run(["lock", "b"]).code == Some(1));
    server.run(["unlock", "a"]).exits(0);
}

#[test]
fn a_server_with_a_corrupt_log_exits_with_74() {
    let mut server = Server::start();
    server.run(["lock", "a"]).exits(0);
    server.stop(libc::SIGTERM);
    let file = rusqlite::Connection::open(server.data.join("raft.db")).expect("a SQLite file");
    let damage =
        "UPDATE log SET data = zeroblob(length(data)) WHERE idx = (SELECT max(idx) FROM log)";
    assert_eq!(file.execute(damage, ()).expect("written"), 1);
    drop(file);
    finish(serve(&server.data)).exits(74).complains(&["raft.db", "replace"]);
}

#[test]
fn an_unusable_port_or_data_directory_is_reported() {
    let server = Server::start();
    let data = tempfile::tempdir().expect("a directory");
    let mut taken = serve(data.path());
    taken.args(["--listen", &server.address]);
    finish(taken).exits(1).complains(&["cannot listen on", &server.address]);
    let file = data.path().join("file");
    fs::write(&file, "").expect("written");
    finish(serve(&file)).exits(1).complains(&[&*file.to_string_lossy()]);
}

#[test]
fn a_server_that_is_waiting_for_peers_exits_on_sigterm() {
    let data = tempfile::tempdir().expect("a directory");
    let mut command = serve(data.path());
    command.args(["--seeds", "127.0.0.1:1"]);
    let mut server = Running::start(command);
    let address = server.line(|line| {
        let line: serde_json::Value = serde_json::from_str(line).ok()?;
        Some(line.get("listen")?.as_str()?.to_owned())
    });
    finish(raftlock(["health", "--endpoints", &address])).exits(69).complains(&[
        "is not ready",
        "waiting for",
        "--bootstrap-expect",
    ]);
    finish(raftlock(["lock", "a", "--endpoints", &address]))
        .exits(69)
        .complains(&["nothing was done"]);
    server.signal(libc::SIGTERM);
    assert_eq!(server.wait().code(), Some(0));
}

/// Covers two cases: the reader of the server's stderr has exited, or it has stopped reading and
/// the pipe is full. Trace logs overflow the pipe and the log queue. They also slow the server
/// down, so the test avoids the CLI and its 5 s limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_server_keeps_serving_if_its_log_output_is_not_read() {
    for has_ended in [true, false] {
        let (data, ports) = (tempfile::tempdir().expect("a directory"), FreePorts::take(1));
        let (reader, stderr) = io::pipe().expect("a pipe");
        let reader = (!has_ended).then_some(reader);
        let address = &ports.addresses[0];
        let mut command = serve(data.path());
        command.args(["--listen", address]).env("RAFTLOCK_LOG", "trace");
        let mut server = Running::unread(command, stderr);
        let connect = async || RaftLockClient::connect(format!("http://{address}")).await.ok();
        let mut client = eventually("the server listens", connect).await;
        for number in 0..20 {
            let (resource_id, client_id) = (format!("lock-{number}"), "ann".into());
            let lock =
                LockRequest { resource_id, client_id, ttl_seconds: 600, ..Default::default() };
            let response =
                eventually("the server responds", async || client.lock(lock.clone()).await.ok());
            assert!(response.await.into_inner().success);
        }
        drop(client);
        server.signal(libc::SIGTERM);
        assert!(server.wait().success(), "its reader has ended: {has_ended}");
        drop(reader);
    }
}

/// `ulimit -f` makes writes fail, as a disk quota does. The `trap` keeps SIGXFSZ from terminating
/// the server.
#[test]
fn an_exhausted_disk_quota_is_not_reported_as_a_disk_failure() {
    let (data, ports) = (tempfile::tempdir().expect("a directory"), FreePorts::take(1));
    let address = &ports.addresses[0];
    let serve = serve(data.path());
    let mut command = sh("trap '' XFSZ; ulimit -f 1000; exec \"$0\" \"$@\"");
    command.arg(serve.get_program()).args(serve.get_args()).args(["--listen", address]);
    let mut server = Running::start(command);
    let run =
        |arguments: &[&str]| finish(raftlock(arguments.iter().chain(&["--endpoints", address])));
    until("it serves", || run(&["health"]).code == Some(0));
    let metadata = format!("k={}", "x".repeat(4_000));
    until("the file cannot grow", || {
        run(&["lock", &format!("l{}", rand::random::<u64>()), "--metadata", &metadata]).code
            != Some(0)
    });
    assert_eq!(server.wait().code(), Some(1));
    assert!(server.rest().contains("a quota is used up"));
}

#[test]
fn a_wildcard_address_with_port_0_is_advertised_with_the_host_name() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = serve(dir.path());
    command.args(["--node-name=alpha", "--listen=0.0.0.0:0", "--insecure"]);
    let started = Running::start(command)
        .line(|line| line.contains("server starting").then(|| line.to_owned()));

    let host = raftlock_server::host::host_name();
    assert!(started.contains(&format!(r#""listen":"{host}:"#)), "{started}");
}
