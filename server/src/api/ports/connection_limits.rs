//! Connection limits of a port: in total, per address, and the time allowed for the HTTP/2 preface.
//!
//! Neither tonic nor hyper limits the number of connections, or how long one may stay open before it sends HTTP/2. Without
//! limits, one client's idle connections could use up the file descriptors that the store and the peer connections also need.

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

/// How long a newly accepted connection has to complete its TLS handshake and send the HTTP/2 preface. After that, pings detect
/// dead connections ([`super::serve::PING_INTERVAL`]).
pub const PREFACE_LIMIT: Duration = Duration::from_secs(5);

/// The maximum total size of a request's headers.
pub const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// The length of the HTTP/2 preface (RFC 9113, section 3.4). An HTTP/1 request is longer, so it also satisfies this check.
const PREFACE_BYTES: usize = 24;

/// The maximum number of bytes that an HTTP/1 client may send before it receives a response: twice the largest request, because
/// the server reads ahead. HTTP/2 relies on flow control instead.
const UNANSWERED_MAX: usize = 2 * (HEADER_BYTES_MAX as usize + SESSION_REQUEST_BYTES_MAX);

/// The maximum number of connections per port, regardless of the file descriptor limit. Each connection uses tens of kilobytes,
/// so the total is a few gigabytes.
const CONNECTIONS_MAX: usize = 100_000;

/// Counts the connections of a port, and rejects those that exceed its limits.
#[derive(Debug)]
pub struct Gate {
    port: &'static str,
    /// The limit on the total number of connections.
    most: usize,
    /// The limit per remote address. Usually half of the total, so that no single address can exhaust the port.
    most_of_one: usize,
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    all: Count,
    /// The number of connections rejected since the server started.
    refused: u64,
    /// Addresses with at least one open connection.
    by_address: HashMap<IpAddr, Count>,
}

#[derive(Debug, Default)]
struct Count {
    connections: usize,
    /// Whether connections are being rejected and a warning has been logged. Suppresses further warnings until there is room
    /// again.
    refusing: bool,
}

impl Gate {
    /// The gate of the client port, which gets five eighths of this process's file descriptors.
    pub fn public() -> Arc<Gate> {
        Gate::new("public", host::descriptors_max() / 8 * 5)
    }

    /// The gate of the peer port, which gets a quarter of the descriptors. The last eighth is for files and outgoing connections.
    pub fn peers() -> Arc<Gate> {
        Gate::new("peer", host::descriptors_max() / 4)
    }

    /// The gate of the port for probes and metrics, which a few monitors poll every few seconds. The per-address limit is low, so
    /// that other clients cannot crowd them out.
    pub fn http() -> Arc<Gate> {
        Gate { most_of_one: 32, ..Gate::of("http", 256) }.into()
    }

    fn new(port: &'static str, most: usize) -> Arc<Gate> {
        Arc::new(Gate::of(port, most))
    }

    fn of(port: &'static str, most: usize) -> Gate {
        let most = most.clamp(2, CONNECTIONS_MAX);
        Gate { port, most, most_of_one: most / 2, open: Mutex::default() }
    }

    /// Returns the port's name, the number of open connections, and the number rejected since the server started.
    pub fn counts(&self) -> (&'static str, usize, u64) {
        let open = lock(&self.open);
        (self.port, open.all.connections, open.refused)
    }

    /// Returns the connection if there is room for it. Otherwise drops it, which closes it.
    pub fn admit(self: &Arc<Self>, stream: Connection, remote: RemoteEnd) -> Option<LimitedConnection> {
        let address = remote.address;
        let mut open = lock(&self.open);
        let open = &mut *open;
        // Count the connection as rejected for now, and undo that below if it is admitted.
        open.refused += 1;
        if !open.all.has_room(self.most) {
            if open.all.begins_to_refuse() {
                tracing::warn!(
                    port = self.port,
                    most = self.most,
                    "rejecting connections: connection limit reached"
                );
            }
            return None;
        }
        if let Some(address) = address {
            let count = open.by_address.entry(address).or_default();
            if !count.has_room(self.most_of_one) {
                if count.begins_to_refuse() {
                    let (port, most) = (self.port, self.most_of_one);
                    tracing::warn!(port, %address, most, "rejecting connections from this address: per-address limit reached");
                }
                return None;
            }
            count.connections += 1;
        }
        open.all.connections += 1;
        open.refused -= 1;
        let place = ConnectionSlot { gate: self.clone(), address };
        Some(LimitedConnection {
            stream,
            remote,
            preface: Some(PrefaceDeadline::new()),
            protocol: HttpVersion::Unknown,
            unanswered: 0,
            _place: place,
        })
    }
}

impl Count {
    fn has_room(&self, most: usize) -> bool {
        self.connections < most
    }

    /// Records a rejection, and returns whether it is the first since there was last room.
    fn begins_to_refuse(&mut self) -> bool {
        !std::mem::replace(&mut self.refusing, true)
    }

    fn leave(&mut self, most: usize) {
        self.connections -= 1;
        // Reset only when the count is an eighth below the limit. Otherwise churn at the limit would flood the log with warnings.
        self.refusing &= self.connections >= most - most / 8;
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
        open.all.leave(self.gate.most);
        let Some(address) = self.address else { return };
        let count = open.by_address.get_mut(&address).expect("its connection was counted");
        count.leave(self.gate.most_of_one);
        if count.connections == 0 {
            open.by_address.remove(&address);
        }
    }
}

/// A connection within the limits.
pub struct LimitedConnection {
    stream: Connection,
    remote: RemoteEnd,
    /// Present until the whole preface has arrived.
    preface: Option<PrefaceDeadline>,
    protocol: HttpVersion,
    /// The number of bytes received since the server last wrote a response.
    unanswered: usize,
    _place: ConnectionSlot,
}

/// The HTTP version of a connection, inferred from the first bytes that the server writes.
#[derive(PartialEq)]
enum HttpVersion {
    Unknown,
    One,
    Two,
}

/// How many bytes of the preface are missing, and the deadline for them. The HTTP/2 server checks the content.
struct PrefaceDeadline {
    missing: usize,
    closes: Pin<Box<Sleep>>,
}

impl PrefaceDeadline {
    fn new() -> PrefaceDeadline {
        PrefaceDeadline { missing: PREFACE_BYTES, closes: Box::pin(tokio::time::sleep(PREFACE_LIMIT)) }
    }
}

impl LimitedConnection {
    pub fn remote(&self) -> RemoteEnd {
        self.remote.clone()
    }

    /// Fails if the preface is overdue. Otherwise arranges for the task to be woken at the deadline.
    fn check_deadline(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let is_overdue =
            self.preface.as_mut().is_some_and(|preface| preface.closes.as_mut().poll(cx).is_ready());
        if is_overdue {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for the HTTP/2 preface"));
        }
        Ok(())
    }

    fn note_read(&mut self, bytes: usize) -> io::Result<()> {
        self.unanswered += bytes;
        if self.protocol != HttpVersion::Two && self.unanswered > UNANSWERED_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "HTTP/1 request is too large"));
        }
        Ok(())
    }

    fn note_answer(&mut self, bytes: &[u8]) {
        self.unanswered = 0;
        if self.protocol == HttpVersion::Unknown {
            self.protocol = if bytes.starts_with(b"HTTP/1") { HttpVersion::One } else { HttpVersion::Two };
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
        self.preface.take_if(|preface| {
            preface.missing = preface.missing.saturating_sub(bytes);
            preface.missing == 0
        });
        Poll::Ready(self.note_read(bytes))
    }
}

impl AsyncWrite for LimitedConnection {
    /// The deadline also applies to writes: if the server writes first, that write waits for the TLS handshake.
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check_deadline(cx)?;
        self.note_answer(buf);
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    /// The server flushes a connection before closing it. Without the deadline, that would wait forever for a silent client's
    /// handshake.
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
        self.note_answer(bufs.iter().find(|buf| !buf.is_empty()).map_or(&[], |buf| buf));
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
    fn crowd(gate: &Arc<Gate>, address: [u8; 4], size: usize) -> Vec<(LimitedConnection, DuplexStream)> {
        (0..size).map_while(|_| connect(gate, address)).collect()
    }

    #[tokio::test]
    async fn one_address_gets_half_of_the_places_and_all_get_them_all() {
        let gate = Gate::new("test", 10);
        let one = crowd(&gate, [10, 0, 0, 1], 100);
        assert_eq!(one.len(), 5);
        let two = crowd(&gate, [10, 0, 0, 2], 3);
        let three = crowd(&gate, [10, 0, 0, 3], 100);
        assert_eq!((two.len(), three.len()), (3, 2));
        assert!(gate.admit(Box::new(duplex(1).0), RemoteEnd::default()).is_none(), "ten are open");
        assert_eq!(gate.counts(), ("test", 10, 3));
        drop(one);
        assert_eq!(crowd(&gate, [10, 0, 0, 1], 100).len(), 5);
        drop((two, three));
        let open = lock(&gate.open);
        assert_eq!(
            (open.all.connections, open.by_address.len()),
            (0, 0),
            "nothing is kept of those who left"
        );
    }

    #[tokio::test]
    async fn refusals_are_told_once_until_there_is_room_again() {
        let mut count = Count { connections: 80, refusing: false };
        assert!(count.begins_to_refuse() && !count.begins_to_refuse());
        for _ in 0..10 {
            count.leave(80);
            assert!(!count.begins_to_refuse(), "{count:?}");
        }
        count.leave(80);
        assert!(count.begins_to_refuse());
    }

    #[tokio::test(start_paused = true)]
    async fn who_says_nothing_or_says_it_slowly_is_shown_out() {
        let gate = Gate::new("test", 10);
        let begun = Instant::now();
        let (mut ours, mut slow) = connect(&gate, [10, 0, 0, 1]).expect("room");
        let speaking = tokio::spawn(async move {
            for byte in PREFACE {
                tokio::time::sleep(Duration::from_secs(1)).await;
                if slow.write_all(&[*byte]).await.is_err() {
                    return;
                }
            }
        });
        let mut heard = Vec::new();
        let ended = ours.read_to_end(&mut heard).await.expect_err("it took too long");
        assert_eq!((ended.kind(), begun.elapsed()), (io::ErrorKind::TimedOut, PREFACE_LIMIT));
        assert!(heard.len() < PREFACE_BYTES);
        drop(ours);
        speaking.await.expect("it is told");
    }

    #[tokio::test(start_paused = true)]
    async fn who_has_introduced_himself_may_be_silent() {
        let gate = Gate::new("test", 10);
        let (mut ours, mut theirs) = connect(&gate, [10, 0, 0, 1]).expect("room");
        theirs.write_all(&PREFACE[..20]).await.expect("it is open");
        let mut heard = [0; 20];
        ours.read_exact(&mut heard).await.expect("it is open");
        tokio::time::sleep(PREFACE_LIMIT - Duration::from_millis(1)).await;
        theirs.write_all(&PREFACE[20..]).await.expect("it is open");
        ours.read_exact(&mut heard[..4]).await.expect("the preface is whole");
        let silence = tokio::time::timeout(PREFACE_LIMIT * 100, ours.read_u8()).await;
        assert!(silence.is_err(), "{silence:?}");
    }
}
