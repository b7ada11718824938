//! `raftlock dashboard`: its access control and its API. `tests/external/dashboard` tests the
//! dashboard in a browser.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use crate::cli::client::dropping_first_response;
use crate::support::cli::{Running, Server};

/// Starts `raftlock dashboard` for `server`. See [`start_dashboard`].
fn start(server: &Server, flags: &[&str]) -> (Running, String, String) {
    start_dashboard(server.command([&["dashboard"], flags].concat()))
}

/// Starts any command that serves the dashboard. Returns the process, the dashboard's address, and
/// its access key.
pub fn start_dashboard(command: Command) -> (Running, String, String) {
    let dashboard = Running::printing(command);
    let address = dashboard.line(|line| {
        Some(line.trim().strip_prefix("http://")?.split_once("/#key=")?)
            .map(|(a, k)| (a.to_owned(), k.to_owned()))
    });
    (dashboard, address.0, address.1)
}

/// Calls the dashboard's API, and returns the HTTP status and the body. The request has valid
/// headers by default, which `other` extends or overrides.
pub fn call(
    address: &str,
    key: &str,
    path: &str,
    body: &str,
    other: &[(&str, &str)],
) -> (String, String) {
    let (authorization, length) = (format!("Bearer {key}"), body.len().to_string());
    let right = [
        ("host", address),
        ("content-type", "application/json"),
        ("authorization", &authorization),
        ("content-length", &length),
    ];
    let mut request = format!("POST {path} HTTP/1.1\r\nconnection: close\r\n");
    for (name, value) in
        right.iter().filter(|(name, _)| !other.iter().any(|(other, _)| other == name)).chain(other)
    {
        request += &format!("{name}: {value}\r\n");
    }
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.write_all(format!("{request}\r\n{body}").as_bytes()).expect("it reads");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("it responds");
    let (head, body) = response.split_once("\r\n\r\n").expect("a response");
    assert!(head.contains("content-security-policy: default-src 'none'"), "{head}");
    (head[9..12].to_owned(), body.to_owned())
}

#[test]
fn the_api_accepts_only_same_origin_requests_with_the_key() {
    let server = Server::start();
    server.run(["lock", "a", "--ttl=1h"]).exits(0);
    let (_running, address, key) = start(&server, &[]);
    let list = |other: &[(&str, &str)]| call(&address, &key, "/api/list", "{}", other);
    let (status, locks) = list(&[]);
    assert!(status == "200" && locks.contains(r#""name":"a""#), "{status} {locks}");
    let port = address.rsplit(':').next().expect("a port");
    let (evil, longer) = (format!("evil.example:{port}"), format!("127.0.0.1.evil.example:{port}"));
    // Through `ssh -L` or `kubectl port-forward`, the browser sees another port.
    for host in ["localhost:8080", "127.0.0.1:1", "[::1]:8080", "localhost"] {
        assert_eq!(
            list(&[("host", host), ("origin", &format!("http://{host}"))]).0,
            "200",
            "{host}"
        );
    }
    for (other, wanted) in [
        (("host", "localhost.evil.example"), "403"),
        (("host", "localhost:80.evil.example"), "403"),
        (("origin", "http://127.0.0.1:1"), "403"),
        (("authorization", ""), "401"),
        (("authorization", "Bearer 0"), "401"),
        (("host", &*evil), "403"),
        (("host", &longer), "403"),
        (("origin", "http://evil.example"), "403"),
        (("origin", "null"), "403"),
        (("content-type", "text/plain"), "403"),
        (("sec-fetch-site", "cross-site"), "403"),
    ] {
        let (status, response) = list(&[other]);
        assert!(status == wanted && !response.contains(r#""a""#), "{other:?}: {status} {response}");
    }
    assert_eq!(call(&address, &key, "/api/list", &" ".repeat(20_000), &[]).0, "400");
}

#[test]
fn the_dashboard_can_revoke_unless_it_is_read_only() {
    let server = Server::start();
    let taken = server.run(["lock", "a", "--ttl=1h", "--json"]).exits(0).json();
    let revoke = format!(
        r#"{{"name":"a","token":{},"reason":"stuck","at_once":true}}"#,
        taken["fencing_token"]
    );
    let (_reader, address, key) = start(&server, &["--read-only"]);
    assert_eq!(call(&address, &key, "/api/revoke", &revoke, &[]).0, "403");
    // The response to the first attempt is lost. The retry finds the lock free, and must still
    // report success.
    let (_dashboard, address, key) =
        start(&server, &["--endpoints", &dropping_first_response(&server)]);
    let (status, response) = call(&address, &key, "/api/revoke", &revoke, &[]);
    assert!(status == "200" && response.contains(r#""success":true"#), "{status} {response}");
    server.run(["lock", "a"]).exits(0);
    let (_reader, address, key) = start(&server, &["--read-only"]);
    for (path, asked) in [("/api/lost", "{}"), ("/api/history", r#"{"name":"a"}"#)] {
        let (status, holds) = call(&address, &key, path, asked, &[]);
        assert!(status == "200" && holds.contains(": stuck"), "{path}: {status} {holds}");
    }
}
