//! What happens to a request that is lost on its way to the leader. Loopback loses no packets, so a
//! proxy imitates the loss, and the retransmission by the gateway's kernel.

use std::time::Duration;

use raftlock_testing::Cluster;
use raftlock_testing::wait::soon;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::support::{Redis, settings, start};

/// The first request that contains this lock name is lost.
const NAME: &str = "lost-job";

/// Relays a connection until it carries [`NAME`]. Returns those bytes instead of relaying them.
async fn lose_request(gateway: &mut TcpStream, server: &mut TcpStream) -> Vec<u8> {
    let (mut from_gateway, mut to_gateway) = gateway.split();
    let (mut from_server, mut to_server) = server.split();
    let requests = async {
        loop {
            let mut chunk = Vec::with_capacity(4_096);
            assert_ne!(from_gateway.read_buf(&mut chunk).await.expect("an open connection"), 0);
            if chunk.windows(NAME.len()).any(|bytes| bytes == NAME.as_bytes()) {
                return chunk;
            }
            to_server.write_all(&chunk).await.expect("the server reads");
        }
    };

    tokio::select! {
        lost = requests => lost,
        _ = tokio::io::copy(&mut from_server, &mut to_gateway) => panic!("the server disconnected"),
    }
}

/// Accepts the gateway's next connection, and connects to the server for it.
async fn accept(listener: &TcpListener, server: &str) -> (TcpStream, TcpStream) {
    let (gateway, _) = listener.accept().await.expect("the gateway connects");
    (gateway, TcpStream::connect(server).await.expect("the server listens"))
}

/// Waits until the gateway has closed the connection, and returns whether it was reset. The reset
/// can follow a FIN, which would be stuck behind the lost packet.
async fn is_reset(gateway: &mut TcpStream) -> bool {
    let closed =
        soon("the gateway closes the connection", gateway.read_to_end(&mut Vec::new())).await;
    closed.is_err()
        || timeout(Duration::from_secs(10), gateway.ready(Interest::ERROR)).await.is_ok()
}

/// ShedLock acquires a lock for a long time, and then shortens the TTL.
#[tokio::test]
async fn a_lost_attempt_of_an_acquire_does_not_undo_a_shorter_ttl() {
    let cluster = Cluster::start(1).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let mut settings = settings(&cluster);
    let server_address = settings.endpoints.remove(0);
    settings.endpoints.push(listener.local_addr().expect("bound").to_string());

    let proxy = tokio::spawn(async move {
        let (mut gateway, mut server) = accept(&listener, &server_address).await;
        tokio::spawn(async move {
            loop {
                let (mut gateway, mut server) = accept(&listener, &server_address).await;
                tokio::spawn(async move {
                    tokio::io::copy_bidirectional(&mut gateway, &mut server).await
                });
            }
        });
        let lost = lose_request(&mut gateway, &mut server).await;
        (gateway, server, lost)
    });
    let mut redis = Redis::connect(&start(settings).await).await;
    redis.check(&format!("SET {NAME} me NX EX 36000 => OK\n SET {NAME} me XX EX 600 => OK")).await;

    // A kernel keeps retransmitting after a normal close, but not after a reset.
    let (mut gateway, mut server, lost) = proxy.await.expect("no panic");
    if !is_reset(&mut gateway).await {
        server.write_all(&lost).await.expect("the server reads");
        let _ = timeout(Duration::from_secs(1), server.read_to_end(&mut Vec::new())).await;
    }

    let ttl = redis.number(&format!("TTL {NAME}")).await;
    assert!((1..=600).contains(&ttl), "{ttl}");
}
