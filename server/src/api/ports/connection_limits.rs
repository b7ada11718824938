//! Connection limits of a port: in total, per address, and the time allowed for the HTTP/2 preface.
//!
//! Neither tonic nor hyper limits the number of connections, or how long one may stay open before
//! it sends HTTP/2. Without limits, one client's idle connections could use up the file descriptors
//! that the store and the peer connections also need.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use raftlock_proto::SESSION_REQUEST_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use crate::net::{Connection, RemoteEnd};
use crate::system::host;
use crate::system::mutex::lock;

/// How long a newly accepted connection has to complete its TLS handshake and send the HTTP/2
/// preface. After that, pings detect dead connections ([`super::serve::PING_INTERVAL`]).
pub const PREFACE_LIMIT: Duration = Duration::from_secs(5);

/// The maximum total size of a request's headers.
pub const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// The length of the HTTP/2 preface (RFC 9113, section 3.4). Any bytes count toward it, so an
/// HTTP/1 client meets the deadline by sending its first request, which is longer.
const PREFACE_BYTES: usize = 24;

/// The maximum number of bytes that an HTTP/1 client may send before it receives a response. Twice
/// the largest request, because the server may read the next request before responding to the
/// current one. HTTP/2 relies on flow control instead.
const READ_AHEAD_MAX: usize = 2 * (HEADER_BYTES_MAX as usize + SESSION_REQUEST_BYTES_MAX);

/// The maximum number of connections per port, regardless of the file descriptor limit. Each
/// connection uses tens of kilobytes, so the total is a few gigabytes.
const CONNECTIONS_MAX: usize = 100_000;

/// Counts the connections of a port, and rejects those that exceed its limits.
#[derive(Debug)]
pub struct Gate {
    port: &'static str,
    /// The limit on the total number of connections.
    max: usize,
    /// The limit per remote address. Usually half of the total, so that no single address can
    /// exhaust the port.
    max_per_address: usize,
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    all: Count,
    /// The number of connections rejected since the server started.
    rejected: u64,
    /// Addresses with at least one open connection.
    by_address: HashMap<IpAddr, Count>,
}

#[derive(Debug, Default)]
struct Count {
    connections: usize,
    /// Whether connections are being rejected and a warning has been logged. Suppresses further
    /// warnings until there is room again.
    is_rejecting: bool,
}

impl Gate {
    /// The gate of the client port, which gets five eighths of this process's file descriptors.
    pub fn public() -> Arc<Gate> {
        Gate::new("public", host::descriptors_max() / 8 * 5)
    }

    /// The gate of the peer port, which gets a quarter of the descriptors. The last eighth is for
    /// files and outgoing connections.
    pub fn peers() -> Arc<Gate> {
        Gate::new("peer", host::descriptors_max() / 4)
    }

    /// The gate of the port for probes and metrics, which a few monitors poll every few seconds.
    /// The per-address limit is low, so that one misbehaving client cannot take the connections
    /// that the monitors need.
    pub fn http() -> Arc<Gate> {
        Gate { max_per_address: 32, ..Gate::of("http", 256) }.into()
    }

    fn new(port: &'static str, max: usize) -> Arc<Gate> {
        Arc::new(Gate::of(port, max))
    }

    fn of(port: &'static str, max: usize) -> Gate {
        let max = max.clamp(2, CONNECTIONS_MAX);
        Gate { port, max, max_per_address: max / 2, open: Mutex::default() }
    }

    /// Returns the port's name, the number of open connections, and the number rejected since the
    /// server started.
    pub fn counts(&self) -> (&'static str, usize, u64) {
        let open = lock(&self.open);
        (self.port, open.all.connections, open.rejected)
    }

    /// Returns the connection if there is room for it. Otherwise drops it, which closes it.
    pub fn admit(
        self: &Arc<Self>,
        stream: Connection,
        remote: RemoteEnd,
    ) -> Option<LimitedConnection> {
        let address = remote.address;
        let mut open = lock(&self.open);
        let open = &mut *open;

        // Count the connection as rejected for now, and undo that below if it is admitted.
        open.rejected += 1;
        if !open.all.has_room(self.max) {
            if open.all.note_rejection() {
                tracing::warn!(
                    port = self.port,
                    most = self.max,
                    "rejecting connections: connection limit reached"
                );
            }
            return None;
        }

        if let Some(address) = address {
            let count = open.by_address.entry(address).or_default();
            if !count.has_room(self.max_per_address) {
                if count.note_rejection() {
                    let port = self.port;
                    let max = self.max_per_address;
                    tracing::warn!(
                        port,
                        %address,
                        most = max,
                        "rejecting connections from this address: per-address limit reached"
                    );
                }
                return None;
            }
            count.connections += 1;
        }

        open.all.connections += 1;
        open.rejected -= 1;
        let slot = ConnectionSlot { gate: self.clone(), address };
        Some(LimitedConnection {
            stream,
            remote,
            preface: Some(PrefaceDeadline::new()),
            protocol: HttpVersion::Unknown,
            read_ahead: 0,
            _slot: slot,
        })
    }
}

impl Count {
    fn has_room(&self, max: usize) -> bool {
        self.connections < max
    }

    /// Records a rejection, and returns whether it is the first since there was last room.
    fn note_rejection(&mut self) -> bool {
        !std::mem::replace(&mut self.is_rejecting, true)
    }

    fn leave(&mut self, max: usize) {
        self.connections -= 1;
        // Reset only when the count is an eighth below the limit. Otherwise churn at the limit
        // would flood the log with warnings.
        if self.connections < max - max / 8 {
            self.is_rejecting = false;
        }
    }
}

/// Counts as one open connection until it is dropped.
struct ConnectionSlot {
    gate: Arc<Gate>,
    address: Option<IpAddr>,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut open = lock(&self.gate.open);
        open.all.leave(self.gate.max);

        let Some(address) = self.address else { return };
        let count = open.by_address.get_mut(&address).expect("its connection was counted");
        count.leave(self.gate.max_per_address);
        if count.connections == 0 {
            open.by_address.remove(&address);
        }
    }
}

/// An admitted connection. Enforces the deadline for the preface, and the size limit for
/// HTTP/1 requests.
pub struct LimitedConnection {
    stream: Connection,
    remote: RemoteEnd,
    /// Present until the whole preface has arrived.
    preface: Option<PrefaceDeadline>,
    protocol: HttpVersion,
    /// The number of bytes received since the server last wrote a response.
    read_ahead: usize,
    _slot: ConnectionSlot,
}

/// The HTTP version of a connection, inferred from the first bytes that the server writes.
#[derive(PartialEq)]
enum HttpVersion {
    Unknown,
    One,
    Two,
}

/// How many bytes of the preface are missing, and the deadline for them. The HTTP/2 server checks
/// the content.
struct PrefaceDeadline {
    missing: usize,
    closes: Pin<Box<Sleep>>,
}

impl PrefaceDeadline {
    fn new() -> PrefaceDeadline {
        PrefaceDeadline {
            missing: PREFACE_BYTES,
            closes: Box::pin(tokio::time::sleep(PREFACE_LIMIT)),
        }
    }
}

impl LimitedConnection {
    pub fn remote(&self) -> RemoteEnd {
        self.remote.clone()
    }

    /// Fails if the preface is overdue. Otherwise arranges for the task to be woken at
    /// the deadline.
    fn check_deadline(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let is_overdue = self
            .preface
            .as_mut()
            .is_some_and(|preface| preface.closes.as_mut().poll(cx).is_ready());
        if is_overdue {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the HTTP/2 preface",
            ));
        }
        Ok(())
    }

    fn note_read(&mut self, bytes: usize) -> io::Result<()> {
        self.read_ahead += bytes;
        if self.protocol != HttpVersion::Two && self.read_ahead > READ_AHEAD_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "HTTP/1 request is too large"));
        }
        Ok(())
    }

    fn note_response(&mut self, bytes: &[u8]) {
        self.read_ahead = 0;
        if self.protocol == HttpVersion::Unknown {
            self.protocol =
                if bytes.starts_with(b"HTTP/1") { HttpVersion::One } else { HttpVersion::Two };
        }
    }
}

impl AsyncRead for LimitedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_deadline(cx)?;

        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let bytes = buf.filled().len() - before;

        if let Some(preface) = &mut self.preface {
            preface.missing = preface.missing.saturating_sub(bytes);
            if preface.missing == 0 {
                self.preface = None;
            }
        }
        Poll::Ready(self.note_read(bytes))
    }
}

impl AsyncWrite for LimitedConnection {
    /// The preface deadline also applies to writes. A write waits for the TLS handshake, which a
    /// silent client never completes.
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_deadline(cx)?;
        self.note_response(buf);
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    /// The server flushes a connection before closing it. Like a write, the flush waits for the TLS
    /// handshake, so it needs the deadline too.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_deadline(cx)?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_deadline(cx)?;
        self.note_response(bufs.iter().find(|buf| !buf.is_empty()).map_or(&[], |buf| buf));
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::Instant;

    use super::*;

    const PREFACE: &[u8; PREFACE_BYTES] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

    fn connect(gate: &Arc<Gate>, address: [u8; 4]) -> Option<(LimitedConnection, DuplexStream)> {
        let (ours, theirs) = duplex(1024);
        let remote = RemoteEnd { address: Some(address.into()), ..RemoteEnd::default() };
        gate.admit(Box::new(ours), remote).map(|ours| (ours, theirs))
    }

    /// Opens up to `size` connections from one address, stopping at the first rejection.
    fn connect_many(
        gate: &Arc<Gate>,
        address: [u8; 4],
        size: usize,
    ) -> Vec<(LimitedConnection, DuplexStream)> {
        (0..size).map_while(|_| connect(gate, address)).collect()
    }

    #[tokio::test]
    async fn connections_are_limited_in_total_and_to_half_of_that_per_address() {
        let gate = Gate::new("test", 10);
        let one = connect_many(&gate, [10, 0, 0, 1], 100);
        assert_eq!(one.len(), 5);
        let two = connect_many(&gate, [10, 0, 0, 2], 3);
        let three = connect_many(&gate, [10, 0, 0, 3], 100);
        assert_eq!((two.len(), three.len()), (3, 2));
        assert!(gate.admit(Box::new(duplex(1).0), RemoteEnd::default()).is_none(), "ten are open");
        assert_eq!(gate.counts(), ("test", 10, 3));
        drop(one);
        assert_eq!(connect_many(&gate, [10, 0, 0, 1], 100).len(), 5);
        drop((two, three));
        let open = lock(&gate.open);
        assert_eq!(
            (open.all.connections, open.by_address.len()),
            (0, 0),
            "closed connections leave no state behind"
        );
    }

    #[tokio::test]
    async fn rejections_are_logged_once_until_there_is_room_again() {
        let mut count = Count { connections: 80, is_rejecting: false };
        assert!(count.note_rejection() && !count.note_rejection());
        for _ in 0..10 {
            count.leave(80);
            assert!(!count.note_rejection(), "{count:?}");
        }
        count.leave(80);
        assert!(count.note_rejection());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_sends_the_preface_too_slowly_is_disconnected() {
        let gate = Gate::new("test", 10);
        let begun = Instant::now();
        let (mut ours, mut slow) = connect(&gate, [10, 0, 0, 1]).expect("room");
        let sending = tokio::spawn(async move {
            for byte in PREFACE {
                tokio::time::sleep(Duration::from_secs(1)).await;
                if slow.write_all(&[*byte]).await.is_err() {
                    return;
                }
            }
        });
        let mut received = Vec::new();
        let ended = ours.read_to_end(&mut received).await.expect_err("it took too long");
        assert_eq!((ended.kind(), begun.elapsed()), (io::ErrorKind::TimedOut, PREFACE_LIMIT));
        assert!(received.len() < PREFACE_BYTES);
        drop(ours);
        sending.await.expect("the client notices the disconnect");
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_may_be_idle_after_its_preface() {
        let gate = Gate::new("test", 10);
        let (mut ours, mut theirs) = connect(&gate, [10, 0, 0, 1]).expect("room");
        theirs.write_all(&PREFACE[..20]).await.expect("it is open");
        let mut received = [0; 20];
        ours.read_exact(&mut received).await.expect("it is open");
        tokio::time::sleep(PREFACE_LIMIT - Duration::from_millis(1)).await;
        theirs.write_all(&PREFACE[20..]).await.expect("it is open");
        ours.read_exact(&mut received[..4]).await.expect("the preface is complete");
        let silence = tokio::time::timeout(PREFACE_LIMIT * 100, ours.read_u8()).await;
        assert!(silence.is_err(), "{silence:?}");
    }
}
