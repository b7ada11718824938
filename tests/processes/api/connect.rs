//! `Watch` over the streaming protocol of Connect RPC. `tests/external/wire` also calls it with a
//! generated client.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use flate2::Compression;
use flate2::read::GzEncoder;
use prost::Message;
use raftlock_harness::cluster::PATIENCE;
use raftlock_proto::v1::watch_request::What;
use raftlock_proto::v1::{WatchRequest, WatchResponse};
use serde_json::Value;

use crate::support::cli::Server;

const COMPRESSED: u8 = 1;
const END_STREAM: u8 = 2;
const GZIP: &str = "connect-content-encoding: gzip\r\n";
const REQUEST: &[u8] = br#"{"resourceId":"k"}"#;

/// Reads a streaming response. Connect wraps each message in an envelope: a flags byte, the length,
/// and the message.
struct Envelopes(BufReader<TcpStream>);

impl Envelopes {
    /// Uses HTTP/1.0, so that the response is not chunked.
    fn of(server: &Server, method: &str, codec: &str, headers: &str, body: &[u8]) -> Envelopes {
        let mut stream = TcpStream::connect(&server.address).expect("it listens");
        stream.set_read_timeout(Some(PATIENCE)).expect("it is open");
        let kind = format!("content-type: application/connect+{codec}\r\n");
        let head = format!(
            "POST /raftlock.v1.RaftLock/{method} HTTP/1.0\r\nhost: test\r\n{kind}{headers}content-length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(&[head.as_bytes(), body].concat()).expect("it reads");
        let (mut response, mut head) = (BufReader::new(stream), String::new());
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(response.read_line(&mut head).expect("a header"), 0, "{head}");
        }
        assert!(head.contains(" 200 OK") && head.contains(&kind), "{head}");
        Envelopes(response)
    }

    fn next(&mut self) -> (u8, Vec<u8>) {
        let mut head = [0; 5];
        self.0.read_exact(&mut head).expect("an envelope");
        let [flags, length @ ..] = head;
        let mut message = vec![0; u32::from_be_bytes(length) as usize];
        self.0.read_exact(&mut message).expect("a message");
        (flags, message)
    }

    /// The code of the error that closes the stream.
    fn error(mut self) -> Value {
        let last = std::iter::repeat_with(|| self.next()).find(|(flags, _)| *flags == END_STREAM);
        assert_eq!(self.0.read(&mut [0]).expect("it closes"), 0);
        json(&last.expect("the iterator is endless").1)["error"]["code"].take()
    }
}

fn json(message: &[u8]) -> Value {
    serde_json::from_slice(message).expect("JSON")
}

fn envelope(flags: u8, message: &[u8]) -> Vec<u8> {
    [&[flags][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

fn gzipped(message: &[u8]) -> Vec<u8> {
    let mut packed = Vec::new();
    GzEncoder::new(message, Compression::fast()).read_to_end(&mut packed).expect("it is in memory");
    envelope(COMPRESSED, &packed)
}

#[test]
fn a_watch_streams_envelopes_and_the_last_one_has_the_error() {
    let server = Server::start();
    let request = WatchRequest { what: Some(What::ResourceId("k".into())) }.encode_to_vec();
    let mut in_json = Envelopes::of(&server, "Watch", "json", GZIP, &envelope(0, REQUEST));
    let mut in_protobuf = Envelopes::of(&server, "Watch", "proto", GZIP, &gzipped(&request));
    assert_eq!((in_json.next().0, in_protobuf.next().0), (0, 0));

    server.run(["lock", "k", "--id=ann", "--ttl=1h"]).exits(0);
    while json(&in_json.next().1)["locks"][0]["holders"][0]["owner"] != "ann" {}
    let is_held = |state: WatchResponse| state.locks.iter().any(|lock| !lock.holders.is_empty());
    while !is_held(WatchResponse::decode(&*in_protobuf.next().1).expect("protobuf")) {}

    server.signal(libc::SIGTERM);
    assert_eq!([in_json.error(), in_protobuf.error()], ["unavailable"; 2]);
}

#[test]
fn every_error_arrives_in_the_last_envelope() {
    let server = Server::start();
    let valid = envelope(0, REQUEST);
    for (method, headers, body, code) in [
        ("Watch", "", envelope(0, b"{}"), "invalid_argument"),
        ("Watch", "", Vec::new(), "invalid_argument"),
        ("Watch", "", REQUEST.to_vec(), "invalid_argument"),
        ("Watch", "", valid[..7].to_vec(), "invalid_argument"),
        ("Watch", "", valid.repeat(2), "invalid_argument"),
        ("Watch", "", gzipped(REQUEST), "invalid_argument"),
        ("Watch", GZIP, gzipped(&[b' '; 100_000]), "resource_exhausted"),
        ("Watch", "connect-content-encoding: br\r\n", gzipped(REQUEST), "unimplemented"),
        ("Watch", "connect-timeout-ms: 100\r\n", valid.clone(), "deadline_exceeded"),
        ("Watch", "origin: http://localhost\r\n", valid.clone(), "permission_denied"),
        ("GetLock", "", valid.clone(), "unimplemented"),
        ("Session", "", valid.clone(), "unimplemented"),
    ] {
        let error = Envelopes::of(&server, method, "json", headers, &body).error();
        assert_eq!(error, code, "{method} {headers} {body:?}");
    }
}
