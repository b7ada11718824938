//! Client commands while a server is frozen, and behind a proxy.

use std::process::Stdio;
use std::time::Duration;

use raftlock_harness::cluster::eventually;

use crate::support::cli::{Running, finish, raftlock};
use crate::support::{CALM, Processes};

#[tokio::test]
async fn a_waiting_lock_command_leaves_a_frozen_follower_and_keeps_its_queue_position() {
    wait_through_a_frozen_follower().await;
}

/// Freezes the follower through which the first waiter is connected, and releases the lock. Returns
/// how long the waiter then took to report its grant.
pub async fn wait_through_a_frozen_follower() -> Duration {
    let cluster = Processes::start(3, CALM).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let (direct, relayed) = (&cluster.servers[leader].listen, &cluster.servers[follower].listen);
    let run =
        |words: &[&str]| finish(raftlock([words, &["--endpoints", direct]].concat())).exits(0);
    let waiter = |id: &str, endpoints: &str| {
        let mut command =
            raftlock(["lock", "k", "--wait=5m", "--id", id, "--endpoints", endpoints]);
        command.stderr(Stdio::null());
        Running::printing(command)
    };
    let queue_has = async |count: usize| {
        let waiters = || run(&["get", "k", "--json"]).json()["waiters"].as_array().map(Vec::len);
        eventually("it waits", async || (waiters() == Some(count)).then_some(())).await;
    };
    run(&["lock", "k", "--ttl=1h"]);
    let first = waiter("first", &format!("{relayed},{direct}"));
    queue_has(1).await;
    let _second = waiter("second", direct);
    queue_has(2).await;

    cluster.signal(follower, libc::SIGSTOP);
    run(&["unlock", "k"]);
    let frozen = tokio::time::Instant::now();
    first.line(|line| line.starts_with("Lock acquired: k by first").then_some(()));
    frozen.elapsed()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_page_of_a_proxy_is_reported_as_such() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                let Ok(mut proxy) = h2::server::handshake(socket).await else { return };
                while let Some(Ok((_, mut respond))) = proxy.accept().await {
                    let head =
                        http::Response::builder().status(502).header("content-type", "text/html");
                    if let Ok(mut body) =
                        respond.send_response(head.body(()).expect("a response"), false)
                    {
                        let _ = body.send_data("<html>502 Bad Gateway</html>".into(), true);
                    }
                }
            });
        }
    });
    std::thread::scope(|scope| {
        for (command, says) in [
            (&["get", "k"][..], "if this is a proxy, check that it has a healthy backend"),
            (&["run", "k", "--", "true"], "this may be a proxy with no healthy server"),
        ] {
            let command = raftlock([&["--endpoints", address.as_str()][..], command].concat());
            scope.spawn(move || finish(command).exits(69).complains(&[says]));
        }
    });
}
