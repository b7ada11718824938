//! Servers and gateways must drop misbehaving clients quickly, without delaying other clients.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raftlock_testing::wait::{at_most, soon};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::api::floods;
use crate::api::http;
use crate::redis::cli::gateway;
use crate::redis::resp::{RedisConnection, Reply};
use crate::security::tls::{self, Dialer, client};
use crate::support::cli::{Running, Server, clean_command};
use crate::support::{Processes, chosen_binary};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "performance suite"]
async fn dead_and_slow_connections_are_closed_in_time() {
    at_most("a client that ignores pings", floods::ignore_pings().await, Duration::from_secs(25));
    at_most(
        "a slow client of the HTTP port",
        http::send_too_slowly().await,
        Duration::from_secs(15),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "performance suite"]
async fn a_client_that_stops_reading_delays_others_by_at_most_two_seconds() {
    at_most("another client", floods::flood_without_reading().await, Duration::from_secs(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "performance suite"]
async fn stalled_handshakes_delay_other_clients_by_at_most_a_second() {
    let (connecting, closing) = tls::stall_connections().await;
    at_most("connecting", connecting, Duration::from_secs(1));
    at_most("closing them", closing, Duration::from_secs(10));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "performance suite"]
async fn a_burst_of_handshakes_causes_no_election() {
    const CROWD: usize = 2_000;
    let cluster = Processes::start_with_tls(3, &[]).await;
    let leader = cluster.leader().await;
    let term = cluster.status(leader).await.expect("it serves").term;
    let guard = client(&cluster, &cluster.tls("client"))
        .await
        .expect("accepted")
        .lock("a")
        .await
        .expect("granted");
    let dialer = Dialer::new(&cluster.tls("client"), &cluster.servers[leader].listen);
    let connected = join_all((0..CROWD).map(|_| dialer.secure())).await;
    assert!(connected.iter().any(Result::is_ok));
    assert_eq!(cluster.status(leader).await.expect("it serves").term, term);
    assert!(guard.is_held());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "performance suite"]
async fn handshakes_succeed_on_a_busy_host() {
    let mut cluster = Processes::of(1, &[]);
    cluster.certify("");
    cluster.use_tls(0, &[]);
    cluster.servers[0].binary = Some(chosen_binary());
    cluster.spawn(0);
    cluster.ready().await;
    let spin = |_| Running::start(clean_command("sh".as_ref(), ["-c", "while :; do :; done"]));
    let _busy: Vec<Running> = (0..16).map(spin).collect();
    let dialer = Dialer::new(&cluster.tls("client"), &cluster.servers[0].listen);
    // The server's first frame shows that it has completed its part of the handshake too.
    let connect = async |_| {
        let mut connection = dialer.secure().await?;
        connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
        connection.read_u8().await
    };
    let succeeded = join_all((0..200).map(connect)).await.iter().flatten().count();
    assert!(succeeded >= 198, "{succeeded} of 200");
}

/// Endless Lua scripts whose individual instructions are slow. A limit on the instruction count
/// would stop them too late, so they test the gateway's time budget for scripts.
const GREEDY: [&str; 2] = [
    "local s = '\\0' for i = 1, 17 do s = s .. s end local t = s .. 'x' while s < t do end",
    "local s = ' ' for i = 1, 18 do s = s .. s end while true do tonumber(s) end",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "performance suite"]
async fn greedy_scripts_fail_quickly_and_delay_no_other_connection() {
    let server = Server::start();
    let (_gateway, address) = gateway(server.command(["redis", "--listen=127.0.0.1:0"]));
    let call = async |words: &[&str]| {
        let mut redis = RedisConnection::open(&address).await.expect("the gateway listens");
        soon("a reply", redis.call(words)).await.expect("the gateway is up")
    };
    let is_rejected = async |script: &str| {
        let began = Instant::now();
        let reply = call(&["EVAL", script, "0"]).await;
        assert!(matches!(&reply, Reply::Error(error) if error.starts_with("REFUSED")), "{reply:?}");
        at_most(script, began.elapsed(), Duration::from_secs(5));
    };
    let locks = async {
        loop {
            let began = Instant::now();
            assert_eq!(call(&["SET", "k", "v", "NX", "EX", "600"]).await, Reply::Okay);
            assert_eq!(call(&["DEL", "k"]).await, Reply::Integer(1));
            at_most("a lock and its release", began.elapsed(), Duration::from_secs(4));
        }
    };
    // If these scripts ran sequentially and each used its full time budget, they would take 24 s.
    tokio::select! {
    _ = join_all(GREEDY.into_iter().cycle().take(240).map(is_rejected)) => {}
    () = locks => {}
    }
}
