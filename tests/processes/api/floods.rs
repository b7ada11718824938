//! Misbehaving clients on the ports of a real server: idle connections, invalid HTTP/2, and floods.
//! The server must keep serving other clients, and its memory must stay bounded.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use crate::support::{Processes, peak_memory};
use bytes::{BufMut, Bytes, BytesMut};
use flate2::Compression;
use flate2::read::GzEncoder;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use prost::Message;
use raftlock_harness::cluster::{PATIENCE, soon};
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::{LockRequest, OpenSession, SessionOp, SessionRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

const LOCK: &str = "/raftlock.v1.RaftLock/Lock";
const SESSION: &str = "/raftlock.v1.RaftLock/Session";
const LOCALHOST: [u8; 4] = [127, 0, 0, 1];

async fn dial(address: &str, from: [u8; 4]) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind((from, 0).into()).expect("it is loopback");
    socket.connect(address.parse().expect("an address")).await.expect("it listens")
}

/// Waits until the server has closed `count` of the connections, and returns their indexes.
/// Discards any data that it sends.
async fn first_closed(streams: &mut [TcpStream], count: usize) -> Vec<usize> {
    let closed = streams.iter_mut().enumerate().map(async |(at, stream)| {
        let _ = stream.read_to_end(&mut Vec::new()).await;
        at
    });
    soon("the server closes them", FuturesUnordered::from_iter(closed).take(count).collect()).await
}

/// The memory limit for one open stream. An unoptimized build needs 8 kB for a unary call, and
/// 14 kB for a session stream.
const STREAM_BYTES: usize = 24 * 1024;

/// The memory limit for all frame floods together. They send several megabytes, of which the server
/// keeps about 100 kB.
const FLOODS_BYTES: usize = 4 * 1024 * 1024;

/// The memory limit for a client that stops reading. The server queues up to 4 MiB of events for
/// it, measured by their encoded size. In memory they are several times larger.
const SLOW_CONSUMER_BYTES: usize = 48 * 1024 * 1024;

fn assert_grew_less(pid: u32, before: usize, most: usize) {
    let grown = peak_memory(pid) - before;
    assert!(grown < most, "it grew by {grown} bytes, {most} are allowed");
}

fn lock_message(name: &str, compressed: bool) -> Bytes {
    let request = LockRequest {
        resource_id: name.into(),
        client_id: "c".into(),
        ttl_seconds: 60,
        ..LockRequest::default()
    };
    framed(&request, compressed)
}

/// Encodes a message with the prefix that gRPC uses.
fn framed(message: &impl Message, compressed: bool) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(compressed.into());
    bytes.put_u32(message.encoded_len() as u32);
    message.encode(&mut bytes).expect("there is room");
    bytes.freeze()
}

/// Compresses an encoded message, and adds the prefix that gRPC uses.
fn gzipped(message: &[u8]) -> Bytes {
    let mut packed = Vec::new();
    GzEncoder::new(message, Compression::best())
        .read_to_end(&mut packed)
        .expect("from memory to memory");
    let mut bytes = BytesMut::new();
    bytes.put_u8(1);
    bytes.put_u32(packed.len() as u32);
    bytes.put_slice(&packed);
    bytes.freeze()
}

/// The result of a call: the HTTP status, and the gRPC status if there was one.
type CallResult = Result<(u16, Option<String>), h2::Error>;

/// Sends one well-formed HTTP/2 request with the given headers.
async fn call(stream: TcpStream, path: &str, headers: &[(&str, &str)], body: Bytes) -> CallResult {
    let (client, connection) = h2::client::handshake(stream).await?;
    let connection = tokio::spawn(connection);
    let mut request = http::Request::post(format!("http://node{path}"));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(()).expect("it is well-formed");
    let exchange = async {
        let (response, mut send) = client.ready().await?.send_request(request, false)?;
        send.send_data(body, true)?;
        let mut response = response.await?;
        let (http, mut grpc) =
            (response.status().as_u16(), response.headers().get("grpc-status").cloned());
        while let Some(data) = response.body_mut().data().await {
            let size = data?.len();
            response.body_mut().flow_control().release_capacity(size)?;
        }
        if let Some(trailers) = response.body_mut().trailers().await? {
            grpc = grpc.or(trailers.get("grpc-status").cloned());
        }
        Ok((http, grpc.map(|status| status.to_str().expect("ASCII").to_owned())))
    };
    let result = soon("a response or an error", exchange).await;
    connection.abort();
    result
}

const GRPC: [(&str, &str); 2] = [("content-type", "application/grpc"), ("te", "trailers")];

/// Asserts that a `Lock` call from the source address `from` succeeds.
async fn serves(address: &str, from: [u8; 4], name: &str) {
    let result = call(dial(address, from).await, LOCK, &GRPC, lock_message(name, false)).await;
    assert_eq!(result.expect(name), (200, Some("0".to_owned())), "{name}");
}

#[tokio::test]
async fn idle_connections_are_limited_per_address_and_time_out() {
    let mut cluster = Processes::start(1, &[]).await;
    cluster.kill(0);
    cluster.servers[0].descriptors_max = Some(256);
    cluster.spawn(0);
    cluster.ready().await;
    let address = cluster.servers[0].listen.clone();
    // The server may open 256 descriptors. 160 are for clients, and a single source address may use
    // half of those.
    let mut crowd = Vec::new();
    for _ in 0..400 {
        crowd.push(dial(&address, LOCALHOST).await);
    }
    // The oldest connection must still be open. That proves that the per-address limit closed the
    // others, because an idle timeout would close the oldest first.
    assert!(!first_closed(&mut crowd, 320).await.contains(&0), "the newest ones are rejected");
    serves(&address, [127, 0, 0, 2], "meanwhile").await;
    first_closed(&mut crowd, 400).await;
    serves(&address, LOCALHOST, "afterwards").await;
    cluster.until_logged("rejecting connections from this address").await;
    let told = cluster.log(0).matches("rejecting connections from this address").count();
    assert_eq!(told, 1, "the rejection is logged once");

    let peer = cluster.servers[0].peer.clone();
    let mut crowd = Vec::new();
    for _ in 0..100 {
        crowd.push(dial(&peer, LOCALHOST).await);
    }
    assert!(!first_closed(&mut crowd, 68).await.contains(&0), "the newest ones are rejected");
    serves(&address, LOCALHOST, "the other port is not theirs").await;
}

#[tokio::test]
async fn a_connection_that_ignores_pings_is_closed() {
    ignore_pings().await;
}

/// Opens a connection that ignores pings, and returns how long the server took to close it.
pub async fn ignore_pings() -> Duration {
    let cluster = Processes::start(1, &[]).await;
    let begun = tokio::time::Instant::now();
    let mut raw = Raw::connect(&cluster.servers[0].listen).await;
    // The client reads every frame, but never acknowledges a ping.
    soon("the server closes it", async { while raw.read_frame().await.is_some() {} }).await;
    let took = begun.elapsed();
    // The server pings a connection after more than 11 s of silence, and then waits 10 s for the
    // acknowledgment. It must not ping sooner: a client's renewals can be 11 s apart, and such a
    // client should need no pings.
    assert!(took > Duration::from_secs(21), "{took:?}");
    took
}

#[tokio::test]
async fn malformed_and_unsupported_requests_get_the_appropriate_status() {
    let cluster = Processes::start(1, &["--reflection"]).await;
    let before = peak_memory(cluster.pid(0));
    let address = cluster.servers[0].listen.clone();
    let ask = async |path: &str, headers: &[(&str, &str)], body| {
        call(dial(&address, LOCALHOST).await, path, headers, body).await
    };
    let unimplemented = (200, Some("12".to_owned()));
    let compressed = |way| [GRPC[0], GRPC[1], ("grpc-encoding", way)];
    let result = ask(LOCK, &compressed("snappy"), lock_message("k", true)).await;
    assert_eq!(result.expect("a response"), unimplemented, "unsupported compression");
    let (gzip, message) = (compressed("gzip"), lock_message("k", false));
    let result = ask(LOCK, &gzip, gzipped(&message[5..])).await;
    assert_eq!(result.expect("a response"), (200, Some("0".to_owned())), "compressed");
    let result = ask("/grpc.health.v1.Health/Check", &gzip, gzipped(&[])).await;
    assert_eq!(
        result.expect("a response"),
        (200, Some("0".to_owned())),
        "a compressed health check"
    );
    let result = ask(LOCK, &gzip, gzipped(&vec![0; 16 << 20])).await;
    assert_eq!(result.expect("a response"), (200, Some("8".to_owned())), "a decompression bomb");
    let result = ask(LOCK, &gzip, lock_message("k", true)).await;
    assert_eq!(result.expect("a response"), (200, Some("3".to_owned())), "not compressed at all");
    assert_grew_less(cluster.pid(0), before, FLOODS_BYTES);

    let long = "x".repeat(2_000);
    let names: Vec<String> = (0..10).map(|at| format!("x-{at}")).collect();
    let headers: Vec<(&str, &str)> =
        GRPC.into_iter().chain(names.iter().map(|name| (name.as_str(), long.as_str()))).collect();
    let result = ask(LOCK, &headers, lock_message("k", false)).await;
    assert_eq!(result.expect("a response"), (200, Some("8".to_owned())), "headers of 20 kB");

    let result = ask("/raftlock.v1.RaftLock/Nothing", &GRPC, Bytes::new()).await;
    assert_eq!(result.expect("a response"), unimplemented, "no such method");
    let result = ask("/nothing.v1.Nothing/Lock", &GRPC, Bytes::new()).await;
    assert_eq!(result.expect("a response"), unimplemented, "no such service");
    for version in ["v1", "v1alpha"] {
        let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
        let result = ask(&path, &GRPC, Bytes::new()).await;
        assert_eq!(
            result.expect("a response"),
            (200, Some("0".to_owned())),
            "reflection {version}"
        );
    }
    let html = [("content-type", "text/html")];
    let result = ask(LOCK, &html, Bytes::from_static(b"<html>")).await;
    assert_eq!(result.expect("a response"), (415, None), "wrong content type");
    let invalid = (200, Some("3".to_owned()));
    let result = ask(LOCK, &GRPC, Bytes::from_static(b"<html>")).await;
    assert_eq!(result.expect("a response"), invalid, "no gRPC message");

    let mut plain = dial(&address, LOCALHOST).await;
    plain
        .write_all(b"GET / HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
        .await
        .expect("it is open");
    let mut received = Vec::new();
    let _ = soon("the response ends", plain.read_to_end(&mut received)).await;
    let received = String::from_utf8_lossy(&received);
    assert!(received.starts_with("HTTP/1.1 405") && received.contains("gRPC"), "{received}");

    // HTTP/1 has no flow control, so the server must close the connection instead of buffering an
    // endless header.
    let mut endless = dial(&address, LOCALHOST).await;
    endless.write_all(b"POST / HTTP/1.1\r\nHost: node\r\nx: ").await.expect("it is open");
    let written = async {
        let mut written = 0;
        while endless.write_all(&[b'x'; 1_000]).await.is_ok() {
            written += 1_000;
        }
        written
    };
    let written = soon("endless headers", written).await;
    assert!(written < 10_000_000, "the server has read {written} bytes of headers");
    serves(&address, LOCALHOST, "k").await;
}

/// An HTTP/2 connection that sends and receives raw frames (RFC 9113, section 4.1).
struct Raw {
    stream: TcpStream,
    /// The maximum number of concurrent streams that the server allows.
    streams_max: u32,
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

/// The payload of the ping that follows a flood. Its acknowledgment shows that the server has read
/// the whole flood.
const LAST_PING: [u8; 8] = *b"that-all";

/// A setting of RFC 9113, section 6.5.2.
const MAX_CONCURRENT_STREAMS: u32 = 3;

/// Error codes of RFC 9113, section 7.
const REFUSED_STREAM: u32 = 7;
const ENHANCE_YOUR_CALM: u32 = 11;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let size = (payload.len() as u32).to_be_bytes();
    let head = [&size[1..], &[kind, flags], &stream.to_be_bytes()].concat();
    [&head, payload].concat()
}

/// A header block without compression (RFC 7541, section 6.2.2).
fn grpc_headers(path: &str) -> Vec<u8> {
    let text = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    // POST and http are in the static table, as are the names of the path, authority and
    // content-type headers.
    let literal = |name: &[u8], value: &str| [name, &text(value)].concat();
    [
        vec![0x83, 0x86],
        literal(&[0x04], path),
        literal(&[0x01], "node"),
        literal(&[0x0f, 0x10], "application/grpc"),
        literal(&[&[0x00], text("te").as_slice()].concat(), "trailers"),
    ]
    .concat()
}

impl Raw {
    async fn connect(address: &str) -> Raw {
        let mut stream = dial(address, LOCALHOST).await;
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("it is open");
        stream.write_all(&frame(SETTINGS, 0, 0, &[])).await.expect("it is open");
        let (kind, _, settings) = read_frame(&mut stream).await.expect("a frame");
        assert_eq!(kind, SETTINGS, "the server's first frame");
        let number = |bytes: &[u8]| bytes.iter().fold(0, |sum, byte| sum << 8 | u32::from(*byte));
        let setting =
            settings.chunks(6).find(|setting| number(&setting[..2]) == MAX_CONCURRENT_STREAMS);
        let streams_max = number(&setting.expect("there is a bound")[2..]);
        Raw { stream, streams_max }
    }

    /// The type, stream ID and payload of the next frame. `None` once the connection is closed.
    async fn read_frame(&mut self) -> Option<(u8, u32, Vec<u8>)> {
        read_frame(&mut self.stream).await
    }

    /// Sends the frames and a final ping, unless the server closes the connection first.
    /// Concurrently reads the server's frames, until the server has acknowledged that ping and
    /// gone quiet.
    async fn flood(self, frames: impl Iterator<Item = Vec<u8>>) -> Reaction {
        let (mut read, mut write) = self.stream.into_split();
        let listen = tokio::spawn(async move {
            let mut received = Reaction::default();
            let mut quiet = PATIENCE;
            while let Ok(frame) = timeout(quiet, read_frame(&mut read)).await {
                let Some((kind, stream, payload)) = frame else {
                    received.hung_up = true;
                    break;
                };
                let code = |at: usize| {
                    payload[at..at + 4].try_into().map(u32::from_be_bytes).expect("4 bytes")
                };
                match kind {
                    GOAWAY => received.goaway = Some(code(4)),
                    RST_STREAM => drop(received.resets.insert(stream, code(0))),
                    PING if payload == LAST_PING => quiet = Duration::from_secs(2),
                    _ => received.others += 1,
                }
            }
            received
        });
        let mut bytes_sent = 0;
        let mut frames = frames.peekable();
        while frames.peek().is_some() {
            let some: Vec<u8> = frames.by_ref().take(64).flatten().collect();
            if write.write_all(&some).await.is_err() {
                break;
            }
            bytes_sent += some.len();
        }
        let _ = write.write_all(&frame(PING, 0, 0, &LAST_PING)).await;
        let mut received = listen.await.expect("no panic");
        received.bytes_sent = bytes_sent;
        received
    }
}

async fn read_frame(stream: &mut (impl AsyncReadExt + Unpin)) -> Option<(u8, u32, Vec<u8>)> {
    let mut head = [0; 9];
    stream.read_exact(&mut head).await.ok()?;
    let size = u32::from_be_bytes([0, head[0], head[1], head[2]]);
    let mut payload = vec![0; size as usize];
    stream.read_exact(&mut payload).await.ok()?;
    Some((head[3], u32::from_be_bytes([head[5], head[6], head[7], head[8]]), payload))
}

/// A summary of the server's reaction to a flood.
#[derive(Debug, Default)]
struct Reaction {
    bytes_sent: usize,
    /// The error code of the server's GOAWAY frame.
    goaway: Option<u32>,
    hung_up: bool,
    /// The error code of each stream that was reset.
    resets: BTreeMap<u32, u32>,
    others: usize,
}

fn stream_number(at: u32) -> u32 {
    2 * at + 1
}

/// The frames of `count` calls, each of which is canceled immediately.
fn canceled_calls(count: u32) -> impl Iterator<Item = Vec<u8>> {
    let headers = grpc_headers(LOCK);
    (0..count).flat_map(move |at| {
        let begin = frame(HEADERS, END_HEADERS, stream_number(at), &headers);
        [begin, frame(RST_STREAM, 0, stream_number(at), &8u32.to_be_bytes())]
    })
}

#[tokio::test]
async fn streams_above_the_limit_are_rejected_individually() {
    let cluster = Processes::start(1, &[]).await;
    let address = cluster.servers[0].listen.clone();
    let before = peak_memory(cluster.pid(0));
    let raw = Raw::connect(&address).await;
    let (bound, more) = (raw.streams_max, 100);
    let begins = |at| frame(HEADERS, END_HEADERS, stream_number(at), &grpc_headers(LOCK));
    let received = raw.flood((0..bound + more).map(begins)).await;
    let rejected: Vec<u32> = received.resets.keys().copied().collect();
    assert_grew_less(cluster.pid(0), before, bound as usize * STREAM_BYTES);
    assert_eq!(rejected, (bound..bound + more).map(stream_number).collect::<Vec<_>>());
    assert!(received.resets.values().all(|code| *code == REFUSED_STREAM), "{received:?}");
    serves(&address, LOCALHOST, "k").await;
}

#[tokio::test]
async fn frame_floods_close_the_connection_and_cost_little_memory() {
    let cluster = Processes::start(1, &[]).await;
    let address = cluster.servers[0].listen.clone();
    let pid = cluster.pid(0);
    let before = peak_memory(pid);
    let calmed = |received: &Reaction| {
        received.hung_up && received.goaway.is_none_or(|code| code == ENHANCE_YOUR_CALM)
    };
    let headers = grpc_headers(LOCK);

    let received = Raw::connect(&address).await.flood(canceled_calls(100_000)).await;
    assert!(calmed(&received), "rapid reset: {received:?}");

    let begin = frame(HEADERS, 0, 1, &headers);
    let more = [&[0x00, 1, b'x', 100][..], &[b'y'; 100]].concat().repeat(100);
    let endless =
        std::iter::once(begin).chain((0..100_000).map(|_| frame(CONTINUATION, 0, 1, &more)));
    let received = Raw::connect(&address).await.flood(endless).await;
    assert!(calmed(&received), "CONTINUATION: {received:?}");

    let begin = frame(HEADERS, END_HEADERS, 1, &grpc_headers(SESSION));
    let empty = std::iter::once(begin).chain((0..300_000).map(|_| frame(DATA, 0, 1, &[])));
    let received = Raw::connect(&address).await.flood(empty).await;
    assert!(calmed(&received), "empty DATA: {received:?}");

    // The server acknowledges each of these frames and keeps no state for them, so the connection
    // can stay open.
    for harmless in [frame(SETTINGS, 0, 0, &[]), frame(PING, 0, 0, &[0; 8])] {
        let received =
            Raw::connect(&address).await.flood((0..100_000).map(|_| harmless.clone())).await;
        assert!(!received.hung_up && received.others >= 100_000, "{received:?}");
    }
    assert_grew_less(pid, before, FLOODS_BYTES);
    serves(&address, LOCALHOST, "k").await;
}

#[tokio::test]
async fn a_moderate_burst_of_cancellations_does_not_close_the_connection() {
    let cluster = Processes::start(1, &[]).await;
    let received = Raw::connect(&cluster.servers[0].listen).await.flood(canceled_calls(200)).await;
    assert!(!received.hung_up && received.goaway.is_none(), "{received:?}");
}

#[tokio::test]
async fn idle_streams_cost_little_memory() {
    let cluster = Processes::start(1, &[]).await;
    let address = cluster.servers[0].listen.clone();
    let before = peak_memory(cluster.pid(0));
    let begins = |at| frame(HEADERS, END_HEADERS, stream_number(at), &grpc_headers(SESSION));
    let floods = (0..3).map(async |_| {
        let raw = Raw::connect(&address).await;
        let bound = raw.streams_max;
        (bound, raw.flood((0..bound).map(begins)).await)
    });
    let received = join_all(floods).await;
    assert!(received.iter().all(|(_, received)| received.resets.is_empty()), "{received:?}");
    let streams: u32 = received.iter().map(|(bound, _)| bound).sum();
    assert_grew_less(cluster.pid(0), before, streams as usize * STREAM_BYTES);
    serves(&address, LOCALHOST, "k").await;
}

/// A large message full of invalid requests. Each rejection is longer than its request.
fn invalid_requests() -> Bytes {
    let open =
        |key| SessionOp { op: Some(Op::Open(OpenSession { key, ..OpenSession::default() })) };
    let mut message = SessionRequest::default();
    for key in 1.. {
        message.ops.push(open(key));
        if key % 1_000 == 0 && message.encoded_len() > 32 * 1024 {
            return framed(&message, false);
        }
    }
    unreachable!("the keys do not end")
}

#[tokio::test]
async fn a_client_that_stops_reading_is_disconnected_without_blocking_others() {
    flood_without_reading().await;
}

/// Floods a session stream without reading from it. Returns the longest time that another client
/// waited for a lock meanwhile.
pub async fn flood_without_reading() -> Duration {
    let cluster = Processes::start(1, &[]).await;
    let address = cluster.servers[0].listen.clone();
    let before = peak_memory(cluster.pid(0));
    let (client, connection) =
        h2::client::handshake(dial(&address, LOCALHOST).await).await.expect("it speaks HTTP/2");
    let connection = tokio::spawn(connection);
    let mut request = http::Request::post(format!("http://node{SESSION}"));
    for (name, value) in GRPC {
        request = request.header(name, value);
    }
    let request = request.body(()).expect("it is well-formed");
    let (response, mut send) =
        client.ready().await.expect("it is open").send_request(request, false).expect("a stream");
    // Provoke far more responses than the server queues for one client, and read none of them.
    let (message, mut longest) = (invalid_requests(), Duration::ZERO);
    for at in 0..100 {
        send.reserve_capacity(message.len());
        while send.capacity() < message.len() {
            let more = std::future::poll_fn(|cx| send.poll_capacity(cx));
            if !matches!(soon("the server reads or closes", more).await, Some(Ok(_))) {
                break;
            }
        }
        if send.send_data(message.clone(), false).is_err() {
            break;
        }
        if at % 10 == 0 {
            let begun = tokio::time::Instant::now();
            serves(&address, LOCALHOST, &format!("lock-{at}")).await;
            longest = longest.max(begun.elapsed());
        }
    }
    assert_grew_less(cluster.pid(0), before, SLOW_CONSUMER_BYTES);
    let mut body = soon("headers", response).await.expect("a response").into_body();
    while let Some(data) = soon("the end comes", body.data()).await {
        let Ok(data) = data else { break };
        body.flow_control().release_capacity(data.len()).expect("it was taken");
    }
    let trailers =
        body.trailers().await.expect("the stream closes gracefully").expect("with a status");
    assert_eq!(
        trailers.get("grpc-status").map(|code| code.as_bytes()),
        Some(&b"10"[..]),
        "ABORTED: {trailers:?}"
    );
    assert_grew_less(cluster.pid(0), before, SLOW_CONSUMER_BYTES);
    connection.abort();
    longest
}
