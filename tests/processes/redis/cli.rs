//! `raftlock redis`, the gateway for Redis clients: flags, startup checks, signals, TLS, and how
//! its locks appear in other commands. A gateway is *public* if it listens on a non-loopback
//! address. The gateway crate's own tests are in `gateway/tests`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use raftlock::tls::TlsFiles;
use raftlock_harness::issuer::{
    ISSUER, SigningKey, claims, replace_file, sleep_until_unix, unix_now,
};
use raftlock_harness::proxy::Proxy;
use raftlock_testing::wait::until;
use tokio_rustls::rustls::{ClientConnection, StreamOwned};

use crate::cli::dashboard::{call, start_dashboard};
use crate::security::jwt::IssuerFiles;
use crate::support::cli::{Running, Server, dead_endpoint, finish, raftlock};

/// Starts a gateway, and returns it with its address.
pub fn gateway(command: Command) -> (Running, String) {
    let gateway = Running::printing(command);
    let address = gateway
        .line(|line| Some(line.strip_prefix("listening on ")?.replace("0.0.0.0", "127.0.0.1")));
    (gateway, address)
}

pub fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).expect("the gateway listens");
    stream.set_read_timeout(Some(raftlock_testing::PATIENCE)).expect("a valid timeout");
    stream
}

pub fn send(stream: &mut impl Write, words: &[&str]) {
    let body: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    stream.write_all(format!("*{}\r\n{body}", words.len()).as_bytes()).expect("the gateway reads");
}

/// Reads a reply of one line.
fn reply(stream: &mut impl Read) -> String {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).expect("the gateway replies");

    line.trim_end().to_owned()
}

fn ask(stream: &mut (impl Read + Write), line: &str) -> String {
    send(stream, &line.split(' ').collect::<Vec<_>>());
    reply(stream)
}

#[test]
fn gateway_locks_appear_in_list_history_and_the_dashboard_and_can_be_revoked() {
    let server = Server::with(|serve| {
        serve.arg("--history=1MiB");
    });
    let (_gateway, address) =
        gateway(server.command(["redis", "--listen=127.0.0.1:0", "--ttl-if-missing=1h"]));
    let mut redis = connect(&address);
    assert_eq!(ask(&mut redis, "CLIENT SETNAME billing-1"), "+OK");
    assert_eq!(ask(&mut redis, "SET job secret-1 NX"), "+OK");
    let token = ask(&mut redis, "FENCINGTOKEN job secret-1").replace(':', "");

    assert!(server.run(["list"]).exits(0).stdout.contains("billing-1#"));
    let lock = server.run(["get", "job", "--json"]).exits(0).stdout;
    assert!(lock.contains(&token) && lock.contains("secret-1"), "{lock}");
    let (_dashboard, dashboard_address, key) = start_dashboard(server.command(["dashboard"]));
    let (status, locks) = call(&dashboard_address, &key, "/api/list", "{}", &[]);
    assert!(status == "200" && locks.contains("billing-1#"), "{status} {locks}");

    server.run(["revoke", "job", "--token", &token, "--reason=stuck"]).exits(0);
    assert_eq!(ask(&mut redis, "EXPIRE job 7200"), ":0");
    assert_eq!(ask(&mut redis, "SET job secret-2 NX"), "$-1");
    assert_eq!(ask(&mut redis, "DELIFEQ job secret-1"), ":1");
    until("the history has the hold", || {
        let history = server.run(["history", "job", "--json"]).stdout;
        history.contains("billing-1#") && history.contains("stuck")
    });
}

#[test]
fn sigterm_exits_cleanly_and_leaves_the_locks_held() {
    let (server, directory) = (Server::start(), tempfile::tempdir().expect("a directory"));
    let socket = directory.path().join("redis.sock").display().to_string();
    // A killed gateway leaves its socket file behind.
    drop(gateway(server.command(["redis", "--listen", &socket])));
    let (mut running, address) = gateway(server.command(["redis", "--listen", &socket]));
    server.run(["redis", "--listen", &socket]).exits(1).complains(&["--listen", "in use"]);
    let mut redis = UnixStream::connect(&address).expect("the gateway listens");
    assert_eq!(ask(&mut redis, "SET job v NX EX 600"), "+OK");

    running.signal(libc::SIGTERM);
    assert_eq!(running.wait().code(), Some(0));
    assert!(!Path::new(&socket).exists());
    server.run(["lock", "job"]).exits(75);
}

#[test]
fn a_public_gateway_waits_for_a_server_before_it_gives_up() {
    let began = tokio::time::Instant::now();
    let gateway =
        raftlock(["redis", "--listen=0.0.0.0:0", "--insecure", "--endpoints", &dead_endpoint()]);
    finish(gateway).exits(69).complains(&["no server responded", "cannot verify"]);
    assert!(began.elapsed().as_secs() >= 10);
}

#[test]
fn the_gateway_refuses_to_start_with_invalid_or_unsafe_settings() {
    let (server, directory) = (Server::start(), tempfile::tempdir().expect("a directory"));
    let file = directory.path().join("file").display().to_string();
    std::fs::write(&file, "data").expect("written");
    let empty = directory.path().display().to_string();
    for (flags, code, complaint) in [
        (&["--listen=0.0.0.0:0"][..], 2, "add --listen-tls DIR, or --insecure"),
        (&["--listen=0.0.0.0:0", "--insecure"], 2, "has no ACL file"),
        (&["--listen=6380"], 2, "expected HOST:PORT"),
        (&["--listen", &file], 1, "in use"),
        (&["--listen=127.0.0.1:0", "--listen-tls", &empty], 2, "ca.crt"),
        (&["--listen=127.0.0.1:0", "--ttl-if-missing=25h"], 2, "between 1s and 24h"),
    ] {
        server.run([&["redis"], flags].concat()).exits(code).complains(&[complaint]);
    }
    assert_eq!(std::fs::read_to_string(&file).expect("it is still there"), "data");
}

#[test]
fn a_public_gateway_never_uses_its_own_certificate_on_behalf_of_clients() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = |name: &str| directory.path().join(name).display().to_string();
    finish(raftlock(["cert", &path(""), "--node=n1"])).exits(0);
    let created = finish(raftlock(["token", "billing"])).exits(0);
    let (token, hash) =
        (created.stdout.trim(), created.stderr.split('"').find(|part| part.starts_with("sha256:")));
    std::fs::write(
        path("auth.toml"),
        format!("[billing]\ntokens = [{:?}]\nlock = [\"billing:*\"]\n", hash.expect("a hash")),
    )
    .expect("written");
    let server = Server::of(Some(path("n1").into()), |serve| {
        serve.args(["--tls", &path("n1"), "--auth", &path("auth.toml")]);
    });

    // A gateway on loopback does use its own certificate. Here that is a server's certificate,
    // which has every permission.
    let (_local, address) = gateway(server.command(["redis", "--listen=127.0.0.1:0"]));
    assert_eq!(ask(&mut connect(&address), "SET shop:1 v NX EX 600"), "+OK");

    // Give the public gateway a certificate from another CA. If the gateway presented it, the
    // server would reject every call.
    finish(raftlock(["cert", &path("foreign"), "--client=gateway"])).exits(0);
    std::fs::copy(path("n1/ca.crt"), path("foreign/gateway/ca.crt")).expect("copied");
    let (_public, address) = gateway(server.command([
        "redis",
        "--listen=0.0.0.0:0",
        "--listen-tls",
        &path("n1"),
        "--tls",
        &path("foreign/gateway"),
    ]));
    let config = TlsFiles::read(Path::new(&path("n1")))
        .and_then(|files| files.client_config())
        .expect("valid files");
    let session = ClientConnection::new(config, "localhost".try_into().expect("a name"))
        .expect("a TLS session");
    let mut redis = StreamOwned::new(session, connect(&address));
    for (command, start) in [
        ("SET billing:1 v NX EX 600", "-NOAUTH"),
        ("AUTH rlk_wrong", "-NOAUTH"),
        (&format!("AUTH {token}"), "+OK"),
        ("SET shop:2 v NX EX 600", "-NOPERM"),
        ("SET billing:1 v NX EX 600", "+OK"),
    ] {
        let reply = ask(&mut redis, command);
        assert!(reply.starts_with(start), "{command}: {reply}");
    }
    send(&mut redis, &["SENTINEL", "get-master-addr-by-name", "mymaster"]);
    let mut host = [0; "*2\r\n$9\r\nlocalhost".len()];
    redis.read_exact(&mut host).expect("a reply");
    assert_eq!(&host, b"*2\r\n$9\r\nlocalhost", "a certificate need not cover the IP address");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_jwt_affects_only_the_client_that_sent_it() {
    let key = SigningKey::p256();
    let files = IssuerFiles::new(ISSUER, &[&key]);
    let (cluster, file) = (files.start(1).await, files.path("token"));
    let exp = unix_now() + 8;
    let [short, lasting] = [exp, exp + 3_600].map(|exp| key.sign(&claims(ISSUER, exp)));
    replace_file(&file, &short);
    let mut command =
        raftlock(["redis", "--listen=127.0.0.1:0", "--endpoints", &cluster.endpoints()]);
    command.arg("--auth-token-file").arg(&file);
    let (_gateway, address) = gateway(command);
    let [mut own, mut expiring, mut other] = [(); 3].map(|()| connect(&address));
    assert_eq!(ask(&mut own, "SET own v NX EX 600"), "+OK");
    assert_eq!(ask(&mut expiring, &format!("AUTH {short}")), "+OK");
    assert_eq!(ask(&mut other, &format!("AUTH {lasting}")), "+OK");

    replace_file(&file, &lasting);
    sleep_until_unix(exp + 3).await;
    assert_eq!(ask(&mut own, "DELIFEQ own v"), ":1");
    let reply = ask(&mut expiring, "SET job v NX EX 600");
    assert!(reply.starts_with("-NOAUTH") && reply.contains("expired"), "{reply}");
    assert_eq!(ask(&mut other, "SET job v NX EX 600"), "+OK");
    // The gateway closes the connection, so that the library reconnects with its new password.
    assert_eq!(std::io::Read::read(&mut expiring, &mut [0]).expect("an orderly close"), 0);
    let mut expiring = connect(&address);
    assert_eq!(ask(&mut expiring, &format!("AUTH {lasting}")), "+OK");
    assert_eq!(ask(&mut expiring, "DEL job"), ":1");
    let reply = ask(
        &mut expiring,
        &format!("AUTH {}", SigningKey::p256().sign(&claims(ISSUER, exp + 3_600))),
    );
    assert!(
        reply.starts_with("-NOAUTH") && reply.contains("JWKS file"),
        "not a failure of the server: {reply}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clients_expired_jwt_does_not_close_the_shared_connection() {
    let key = SigningKey::p256();
    let files = IssuerFiles::new(ISSUER, &[&key]);
    let cluster = files.start(1).await;
    let proxy = Proxy::to(&cluster.endpoints());
    let (_gateway, address) =
        gateway(raftlock(["redis", "--listen=127.0.0.1:0", "--endpoints", &proxy.address]));
    let [mut expired, mut other] = [(); 2].map(|()| connect(&address));
    assert_eq!(ask(&mut other, "SET job v NX EX 600"), "+OK");

    let exp = unix_now();
    let reply = ask(&mut expired, &format!("AUTH {}", key.sign(&claims(ISSUER, exp))));
    assert!(reply.starts_with("-NOAUTH") && reply.contains("expired"), "{reply}");
    // A server normally closes a connection whose JWT has expired, but not within a second of its
    // first request. Wait longer than that, to show that the gateway's connection is exempt.
    sleep_until_unix(exp + 3).await;
    assert_eq!(ask(&mut other, "DEL job"), ":1");
    assert_eq!(proxy.connections(), 1);
}

#[cfg(target_os = "linux")]
#[test]
fn concurrent_lua_scripts_share_one_memory_limit() {
    let mut command = raftlock(["redis", "--listen=127.0.0.1:0", "--endpoints", &dead_endpoint()]);
    command.stderr(std::process::Stdio::null());
    let (running, address) = gateway(command);
    let peak_kib = || {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", running.id())).expect("it runs");
        let peak = status.lines().find_map(|line| {
            line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok()
        });
        peak.expect("a peak")
    };
    let (before, mut clients) =
        (peak_kib(), (0..200).map(|_| connect(&address)).collect::<Vec<_>>());
    for (number, client) in clients.iter_mut().enumerate() {
        send(client, &["EVAL", &format!("local s = '{number}' while true do s = s .. s end"), "0"]);
    }
    assert!(clients.iter_mut().all(|client| reply(client).starts_with("-REFUSED")));
    assert!(peak_kib() < before + (40 << 10), "from {before} to {} KiB", peak_kib());
}

/// A NAT forgets an idle connection after a few minutes. The client's next command, such as a
/// release, is then lost.
#[cfg(target_os = "linux")]
#[test]
fn an_idle_connection_gets_a_keepalive_within_a_minute() {
    let server = Server::start();
    let (_gateway, address) = gateway(server.command(["redis", "--listen=127.0.0.1:0"]));
    let mut redis = connect(&address);
    assert_eq!(ask(&mut redis, "PING"), "+PONG");
    let ports =
        [redis.peer_addr(), redis.local_addr()].map(|end| format!(":{:04X}", end.unwrap().port()));
    // The sixth column has the kind of the pending timer, which is 2 for a keepalive, and its delay
    // in hundredths of a second.
    let keepalive_delay = || {
        std::fs::read_to_string("/proc/net/tcp").unwrap().lines().find_map(|line| {
            let columns = Vec::from_iter(line.split_whitespace());
            let is_accepted = columns[1].ends_with(&ports[0]) && columns[2].ends_with(&ports[1]);
            u64::from_str_radix(columns[5].strip_prefix("02:").filter(|_| is_accepted)?, 16).ok()
        })
    };
    until("the keepalive is the only timer", || keepalive_delay().is_some());
    let delay = keepalive_delay().expect("the connection is idle");
    assert!(delay <= 6_000, "the first keepalive comes after {} s", delay / 100);
}
