//! A server that stays unready closes its client connections gracefully, so that a load balancer
//! can send the clients to another server. A connection with a session stream stays open: that
//! client is told on the stream to switch servers.

use std::time::Duration;

use hyper_util::rt::TokioIo;
use raftlock_harness::cluster::{TestCluster, eventually, lively, soon};
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_stream::StreamExt;
use tonic::transport::{Channel, Endpoint};

use crate::raw::reason;

/// A gRPC client that is bound to one TCP connection, as in the SDK. New calls fail once the server
/// has sent GOAWAY.
async fn one_connection(address: &str) -> RaftLockClient<Channel> {
    let mut socket =
        Some(TokioIo::new(TcpStream::connect(address).await.expect("the server listens")));
    let connector = tower::service_fn(move |_| {
        std::future::ready(socket.take().ok_or_else(|| std::io::Error::other("retired")))
    });
    let channel = Endpoint::from_static("http://server").connect_with_connector(connector).await;
    RaftLockClient::new(channel.expect("a connection"))
}

/// Whether the server responds to a new call, with a result or with one of its own errors.
async fn takes_calls(client: &mut RaftLockClient<Channel>) -> bool {
    let response =
        client.get_lock(GetLockRequest { resource_id: "k".into(), ..Default::default() }).await;
    response.err().is_none_or(|status| !reason(&status).is_empty())
}

/// Sends one HTTP/1.1 request, and returns all that arrives until the server closes the connection.
async fn until_closed(mut socket: TcpStream) -> String {
    let request = "POST /raftlock.v1.RaftLock/GetLock HTTP/1.1\r\nhost: localhost\r\n\
                   content-type: application/json\r\ncontent-length: 18\r\n\r\n{\"resourceId\":\"k\"}";
    socket.write_all(request.as_bytes()).await.expect("the connection is open");
    let mut response = String::new();
    // The timeout is below the 30 s after which the server closes any idle HTTP/1.1 connection.
    let closed =
        tokio::time::timeout(Duration::from_secs(25), socket.read_to_string(&mut response));
    closed.await.expect("the server closes the connection").expect("gracefully");
    response
}

#[tokio::test]
async fn a_partitioned_server_closes_old_and_new_connections_unless_they_carry_a_session_stream() {
    let cluster = TestCluster::start_with(3, lively).await;
    let follower = cluster.follower().await;
    let address = cluster.address(follower);
    let (mut unary, mut sdk) = (one_connection(&address).await, one_connection(&address).await);
    let session = sdk.session(tokio_stream::pending()).await.expect("a stream");
    assert!(takes_calls(&mut unary).await);

    cluster.isolate(follower);
    eventually("GOAWAY", async || (!takes_calls(&mut unary).await).then_some(())).await;

    let mut newer = one_connection(&address).await;
    assert!(takes_calls(&mut newer).await, "a new connection is served first");
    let response = until_closed(TcpStream::connect(&address).await.expect("it is accepted")).await;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    eventually("GOAWAY again", async || (!takes_calls(&mut newer).await).then_some(())).await;
    assert!(takes_calls(&mut sdk).await, "the SDK reads on the connection of their session stream");

    cluster.heal();
    let is_moved = |response: &SessionResponse| {
        response
            .events
            .iter()
            .any(|event| matches!(event.event, Some(session_event::Event::Moved(_))))
    };
    let mut moves =
        session.into_inner().map(|response| response.expect("the stream is open")).filter(is_moved);
    assert!(soon("the session stream continues", moves.next()).await.is_some());
    cluster.end().await;
}
