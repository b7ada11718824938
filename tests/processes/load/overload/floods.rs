//! Generates the load for the overload tests. Each connection sends its next request as soon as it
//! has a response, or after the suggested retry delay if it was rejected.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use raftlock_proto::reason::QUEUE_BUSY;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::ticket_outcome::Outcome;
use raftlock_proto::v1::{self, SessionOp, SessionRequest};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::redis::resp::{RedisConnection, Reply};

const CONNECTIONS: usize = 1_200;
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub const OWNER: &str = "flood";

/// The lock that [`FloodKind::Renewals`] renews.
pub const RENEWED: &str = "renewed";

/// The lock that [`FloodKind::LargeResponses`] asks for.
pub const DONE: &str = "done";

/// A placeholder for the part of a lock name that differs in each request.
const UNIQUE: &str = "############";

#[derive(Clone, Copy, Debug)]
pub enum FloodKind {
    /// JSON batches of 15 acquires with 4 KB of metadata each.
    LargeAcquires,
    /// JSON batches of 64 acquires without metadata.
    SmallAcquires,
    /// JSON batches of 256 acquires without metadata.
    FullBatches,
    /// `ListLocks` by holder, which scans thousands of locks and finds none.
    Reads,
    /// Stream messages of 15 acquires with 4 KB of metadata each.
    StreamAcquires,
    RedisAcquires,
    /// JSON batches of 64 renewals of one lock.
    Renewals,
    /// JSON batches of 256 acquires, from 32 connections. The lock is marked done (its job has
    /// finished), so each acquire fails, and returns the lock's maximum-size metadata.
    LargeResponses,
}

/// A running flood. It has its own thread, so that it does not delay the renewals of the test's
/// lock holders.
pub struct Flood {
    stop: CancellationToken,
    thread: JoinHandle<u64>,
}

impl Flood {
    /// The connections go to the comma-separated addresses in turn.
    pub fn start(kind: FloodKind, address: &str) -> Flood {
        let (stop, address) = (CancellationToken::new(), address.to_owned());
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime");
            let (requests, rejections) = (AtomicU64::new(0), AtomicU64::new(0));
            let load = Arc::new(Load { kind, address, requests, rejections });
            runtime.block_on(stopped.run_until_cancelled(load.clone().run()));
            load.rejections.load(Ordering::Relaxed)
        });
        Flood { stop, thread }
    }

    /// Stops the flood, and returns how many responses contained a rejection. Panics if any error
    /// was not retryable.
    pub fn stop(self) -> u64 {
        self.stop.cancel();
        self.thread.join().expect("the flood gets only retryable errors")
    }
}

struct Load {
    kind: FloodKind,
    address: String,
    requests: AtomicU64,
    rejections: AtomicU64,
}

impl Load {
    async fn run(self: Arc<Self>) {
        let mut connections = JoinSet::new();
        let count = if matches!(self.kind, FloodKind::LargeResponses) { 32 } else { CONNECTIONS };
        for address in self.address.split(',').map(str::to_owned).cycle().take(count) {
            let load = self.clone();
            connections.spawn(async move {
                // A connection that overflows the listen backlog can be reset.
                while load.connection(&address).await.is_err() {
                    sleep(RETRY_DELAY).await;
                }
            });
        }
        connections.join_all().await;
    }

    async fn connection(&self, address: &str) -> io::Result<()> {
        let acquire = |at, more: &str| {
            format!(
                r#"{{"lock":{{"resourceId":"{UNIQUE}-{at}","clientId":"{OWNER}","ttlMs":1000{more}}}}}"#
            )
        };
        let operations: Vec<String> = match self.kind {
            FloodKind::StreamAcquires => {
                return self.stream(address).await.map_err(io::Error::other);
            }
            FloodKind::RedisAcquires => return self.redis(address).await,
            FloodKind::LargeAcquires => (0..15)
                .map(|at| acquire(at, &format!(r#","metadata":{{"k":"{}"}}"#, "v".repeat(4_000))))
                .collect(),
            FloodKind::SmallAcquires => (0..64).map(|at| acquire(at, "")).collect(),
            FloodKind::FullBatches => (0..256).map(|at| acquire(at, "")).collect(),
            FloodKind::Reads => {
                return self.calls(address, "ListLocks", r#"{"holder":"nobody"}"#).await;
            }
            FloodKind::Renewals => {
                vec![
                    format!(r#"{{"renew":{{"resourceId":"{RENEWED}","clientId":"{OWNER}"}}}}"#);
                    64
                ]
            }
            FloodKind::LargeResponses => {
                vec![format!(r#"{{"lock":{{"resourceId":"{DONE}","clientId":"{OWNER}"}}}}"#); 256]
            }
        };
        self.calls(address, "Batch", &format!(r#"{{"operations":[{}]}}"#, operations.join(",")))
            .await
    }

    fn unique(&self) -> String {
        format!("{:012}", self.requests.fetch_add(1, Ordering::Relaxed))
    }

    async fn back_off(&self) {
        self.rejections.fetch_add(1, Ordering::Relaxed);
        sleep(RETRY_DELAY).await;
    }

    /// Makes the same call in a loop. Speaks HTTP/1 by hand, because the test is a debug build, in
    /// which an HTTP library would be too slow to saturate the optimized server.
    async fn calls(&self, address: &str, method: &str, body: &str) -> io::Result<()> {
        let request = format!(
            "POST /raftlock.v1.RaftLock/{method} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let unique_at: Vec<usize> =
            request.match_indices('#').map(|(at, _)| at).step_by(UNIQUE.len()).collect();
        let mut request = request.into_bytes();
        let mut stream = BufReader::new(TcpStream::connect(address).await?);
        loop {
            let unique = self.unique();
            unique_at
                .iter()
                .for_each(|at| request[*at..][..UNIQUE.len()].copy_from_slice(unique.as_bytes()));
            stream.write_all(&request).await?;
            if is_rejected(&mut stream).await? {
                self.back_off().await;
            }
        }
    }

    async fn redis(&self, address: &str) -> io::Result<()> {
        let (mut redis, value) = (RedisConnection::open(address).await?, "v".repeat(3_000));
        loop {
            match redis.call(&["SET", &self.unique(), &value, "NX", "PX", "1000"]).await? {
                Reply::Okay | Reply::Nil => {}
                Reply::Error(error) if error.contains("retry") => self.back_off().await,
                other => panic!("{other:?}"),
            }
        }
    }

    /// Requests the same locks again and again on one session stream, so that the number of held
    /// locks stays small. This still loads the leader, because even a failed acquire goes through
    /// the Raft log.
    async fn stream(&self, address: &str) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        const ACQUIRES: u64 = 15;
        let (requests, receiver) = mpsc::channel(1);
        let send = async |ops: Vec<Op>| {
            requests
                .send(SessionRequest {
                    ops: ops.into_iter().map(|op| SessionOp { op: Some(op) }).collect(),
                })
                .await
        };
        let mut client = RaftLockClient::connect(format!("http://{address}")).await?;
        let mut responses = client.session(ReceiverStream::new(receiver)).await?.into_inner();
        let unique = self.unique();
        let secret = format!("{unique}....").into_bytes().into();
        send(vec![Op::Open(v1::OpenSession {
            key: 1,
            secret,
            owner: OWNER.into(),
            ttl_ms: 600_000,
            ..Default::default()
        })])
        .await?;
        let (mut session, mut acked, mut missing, mut is_rejected) = (0, 1, 0, false);
        while let Some(response) = responses.message().await? {
            for event in response.events.into_iter().filter_map(|event| event.event) {
                match event {
                    Event::Opened(opened) => session = opened.session,
                    Event::Error(v1::SessionError { error: Some(error), .. })
                        if error.reason == QUEUE_BUSY =>
                    {
                        return Err(error.message.into());
                    }
                    Event::Outcome(v1::TicketOutcome { outcome: Some(outcome), .. }) => {
                        missing -= 1;
                        if let Outcome::Error(error) = outcome {
                            assert_eq!(error.reason, QUEUE_BUSY);
                            is_rejected = true;
                        }
                    }
                    Event::Spread(_) => {}
                    // Other events occur only after an election, which the test detects separately.
                    other => return Err(format!("{other:?}").into()),
                }
            }
            if missing > 0 || session == 0 {
                continue;
            }
            if std::mem::take(&mut is_rejected) {
                self.back_off().await;
            }
            let acquire = |at| {
                let (names, metadata) =
                    (vec![format!("{unique}-{at}")], [("k".to_owned(), "v".repeat(4_000))].into());
                Op::Acquire(v1::Acquire {
                    session,
                    ticket: acked + at,
                    acked,
                    names,
                    metadata,
                    ..Default::default()
                })
            };
            send((0..ACQUIRES).map(acquire).collect()).await?;
            (acked, missing) = (acked + ACQUIRES, ACQUIRES);
        }
        Err("the stream has ended".into())
    }
}

/// Reads a response, and returns whether the call was rejected, or one of the chunks of a `Batch`
/// begins with an error.
async fn is_rejected(stream: &mut BufReader<TcpStream>) -> io::Result<bool> {
    let mut line = String::new();
    while !line.ends_with("\r\n\r\n") {
        if stream.read_line(&mut line).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let status = &line["HTTP/1.1 ".len()..][..3];
    // With 408, the server has timed out reading the request.
    assert!(["200", "503", "408"].contains(&status), "{line}");
    if let Some(length) = line.lines().find_map(|header| header.strip_prefix("content-length: ")) {
        stream.read_exact(&mut vec![0; length.parse().map_err(io::Error::other)?]).await?;
        return Ok(status != "200");
    }
    let mut is_rejected = false;
    loop {
        line.clear();
        stream.read_line(&mut line).await?;
        let size = usize::from_str_radix(line.trim_end(), 16).map_err(io::Error::other)?;
        let mut chunk = vec![0; size + 2];
        stream.read_exact(&mut chunk).await?;
        if size == 0 {
            return Ok(is_rejected);
        }
        let start = String::from_utf8_lossy(&chunk[..size.min(80)]);
        if start.contains(r#""error""#) {
            assert!(start.contains(r#""code":"unavailable""#), "{start}");
            is_rejected = true;
        }
    }
}
