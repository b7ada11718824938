//! The HTTP port for probes and metrics on a real server: its endpoints, its metrics, slow clients
//! and TLS.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use futures_util::future::join_all;
use raftlock::Client;
use raftlock_harness::cluster::{eventually, soon};
use raftlock_harness::http::{ask, get};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use crate::support::Processes;
use crate::support::cli::{Running, Server, finish, raftlock, serve};

/// Starts a server, waits until it has caught up with its log, and acquires a lock. Some metrics
/// appear only after that.
async fn ready() -> Server {
    let server = Server::start();
    eventually("it is ready", async || (get(&server.http, "/readyz").await.0 == 200).then_some(()))
        .await;
    let client = Client::connect(&server.address).await.expect("it serves");
    client.lock("first").await.expect("granted").release().await.expect("it was held");
    server
}

#[tokio::test]
async fn lock_names_do_not_add_metric_series() {
    let server = ready().await;
    let before = get(&server.http, "/metrics").await.1;
    let client = Client::connect(&server.address).await.expect("it serves");
    let locks = join_all((0..2_000).map(|n| client.lock(format!("name-{n}")).into_future())).await;
    let locks: Vec<_> = locks.into_iter().map(|lock| lock.expect("granted")).collect();
    let after = get(&server.http, "/metrics").await.1;
    assert!(after.contains("\nraftlock_locks 2000\n"), "{after}");
    assert_eq!(after.lines().count(), before.lines().count(), "{after}");
    assert!(!after.contains("name-"), "{after}");
    drop(locks);
}

/// The RaftLock metric names that occur in `text`.
fn metrics(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_lowercase() && c != '_');
    words.filter(|word| word.starts_with("raftlock_")).collect()
}

#[tokio::test]
async fn alerts_and_dashboard_use_metrics_that_exist() {
    let server = ready().await;
    let page = get(&server.http, "/metrics").await.1;
    let samples: String =
        page.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>().join("\n");
    // These metrics exist only on a server with TLS or an ACL file.
    let others = [
        "raftlock_tls_not_after_timestamp_seconds",
        "raftlock_reload_failed",
        "raftlock_principal_tls_not_after_timestamp_seconds",
        "raftlock_principal_bytes",
        "raftlock_principal_refused_total",
    ];
    let known = &metrics(&samples) | &BTreeSet::from(others);
    for file in ["prometheus/alerts.yml", "grafana/raftlock.json"] {
        let path = format!("{}/../../deploy/{file}", env!("CARGO_MANIFEST_DIR"));
        let text = fs::read_to_string(path).expect("it is in the repository");
        let used = metrics(&text);
        assert!(used.len() > 5, "{file}: {used:?}");
        assert_eq!(&used - &known, BTreeSet::new(), "{file}");
    }
}

#[tokio::test]
async fn the_port_serves_only_three_read_only_endpoints() {
    let server = ready().await;
    let request = async |method, path| {
        ask(TcpStream::connect(&server.http).await.expect("it listens"), method, path).await.0
    };
    for page in ["/livez", "/readyz", "/metrics"] {
        assert_eq!((request("GET", page).await, request("HEAD", page).await), (200, 200), "{page}");
        assert_eq!(request("POST", page).await, 405, "{page}");
    }
    assert_eq!(request("GET", "/").await, 404);
}

#[tokio::test]
async fn a_port_in_use_is_fatal_only_if_it_was_set_explicitly() {
    let server = ready().await;
    let data = tempfile::tempdir().expect("a directory");
    let mut taken = serve(data.path());
    taken.args(["--http-listen", &server.http]);
    finish(taken).exits(1).complains(&["--http-listen: cannot listen on", &server.http]);

    // Occupy the default HTTP port. If the bind fails, another process has the port, which works
    // just as well.
    let _taken = TcpListener::bind("127.0.0.1:50053").await;
    let mut command = raftlock(["serve", "--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"]);
    command.args(["--allow-volatile-data", "--ballast=0", "--data-dir"]).arg(data.path());
    let second = Running::start(command);
    second.line(|line| line.contains("failed to open the HTTP port").then_some(()));
    second.line(|line| line.contains("leader known").then_some(()));
}

#[tokio::test]
async fn idle_and_slow_clients_are_disconnected() {
    send_too_slowly().await;
}

/// Opens one connection that sends nothing and one that sends a byte per second. Returns how long
/// the server took to close both.
pub async fn send_too_slowly() -> Duration {
    let server = ready().await;
    let closed_after = async |pause: Option<Duration>| {
        let began = Instant::now();
        let mut stream = TcpStream::connect(&server.http).await.expect("it listens");
        let (mut responses, mut requests) = stream.split();
        let writes = async {
            for byte in b"GET /livez HTTP/1.1\r\nHost: slow\r\n\r\n" {
                match pause {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => std::future::pending().await,
                }
                if requests.write_all(&[*byte]).await.is_err() {
                    break;
                }
            }
            std::future::pending::<()>().await
        };
        let mut response = Vec::new();
        tokio::select! {
            _ = soon("the server closes it", responses.read_to_end(&mut response)) => {}
            () = writes => {}
        }
        assert_eq!(String::from_utf8_lossy(&response), "");
        began.elapsed()
    };
    let (silent, slow) =
        tokio::join!(closed_after(None), closed_after(Some(Duration::from_secs(1))));
    assert!(silent.min(slow) >= Duration::from_secs(4), "{silent:?} and {slow:?}");
    silent.max(slow)
}

#[tokio::test]
async fn with_tls_probes_and_metrics_need_no_client_certificate() {
    let cluster = Processes::start_with_tls(1, &[]).await;
    eventually("it is ready", async || (cluster.get(0, "/readyz").await.0 == 200).then_some(()))
        .await;
    let page = cluster.get(0, "/metrics").await.1;
    let end = page
        .lines()
        .find_map(|line| line.strip_prefix("raftlock_tls_not_after_timestamp_seconds "));
    let started = page.lines().find_map(|line| line.strip_prefix("process_start_time_seconds "));
    let seconds =
        |value: Option<&str>| value.and_then(|value| value.parse::<f64>().ok()).expect("a time");
    let days = (seconds(end) - seconds(started)) / 86_400.0;
    assert!(
        (364.0..367.0).contains(&days),
        "`raftlock cert` makes certificates for a year, not {days} days"
    );
}
