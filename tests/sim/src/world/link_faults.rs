//! Links between servers that half work: single connections that go silent, dials that fail, and
//! large messages that are lost.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};

use raftlock_server::net::Connection;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::lock;

/// The largest write that passes a link with a wrong MTU.
const SMALL_BYTES_MAX: usize = 1_400;

/// The faults of all links between servers.
#[derive(Debug, Default)]
pub(crate) struct LinkFaults {
    /// The servers that can neither dial nor be dialed, as with an expired certificate.
    pub(crate) undialable: Mutex<BTreeSet<String>>,
    /// The servers whose links drop the large packets that they send.
    pub(crate) small_mtu_out: Mutex<BTreeSet<String>>,
    /// The servers whose links drop the large packets that they receive.
    pub(crate) small_mtu_in: Mutex<BTreeSet<String>>,
    /// Whether simultaneous writes to a connection count as one packet.
    pub(crate) merges_writes: AtomicBool,
    connections: Mutex<Vec<Weak<DialedLink>>>,
}

/// One connection between two servers.
#[derive(Debug)]
pub struct DialedLink {
    /// The server that dialed, and the one that accepted.
    pub ends: [String; 2],
    is_silent: AtomicBool,
}

impl DialedLink {
    /// Drops all further traffic on this connection, without closing it.
    pub fn silence(&self) {
        self.is_silent.store(true, Ordering::Relaxed);
    }

    fn touches(&self, servers: &Mutex<BTreeSet<String>>) -> bool {
        self.ends.iter().any(|end| lock(servers).contains(end))
    }
}

impl LinkFaults {
    /// Subjects a new connection to the faults.
    pub(crate) fn apply(
        self: &Arc<Self>,
        ends: [String; 2],
        stream: Connection,
    ) -> io::Result<Connection> {
        let link = Arc::new(DialedLink { ends, is_silent: false.into() });
        if link.touches(&self.undialable) {
            return Err(io::Error::other("the handshake failed"));
        }
        lock(&self.connections).push(Arc::downgrade(&link));
        Ok(Box::new(FaultyStream { stream, link, faults: self.clone(), last_packet: None }))
    }

    /// The open connections, oldest first.
    pub(crate) fn connections(&self) -> Vec<Arc<DialedLink>> {
        lock(&self.connections).iter().filter_map(Weak::upgrade).collect()
    }
}

/// The dialer's end of a connection.
struct FaultyStream {
    stream: Connection,
    link: Arc<DialedLink>,
    faults: Arc<LinkFaults>,
    /// When the last packet was sent, and its size.
    last_packet: Option<(Instant, usize)>,
}

impl FaultyStream {
    /// Records a write, and returns the size of the packet that carries it.
    fn add_to_packet(&mut self, bytes: usize) -> usize {
        let now = Instant::now();
        let merges_writes = self.faults.merges_writes.load(Ordering::Relaxed);
        let size = match self.last_packet {
            Some((sent, size)) if merges_writes && sent == now => size + bytes,
            _ => bytes,
        };
        self.last_packet = Some((now, size));
        size
    }
}

impl AsyncRead for FaultyStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.link.is_silent.load(Ordering::Relaxed) {
            true => Poll::Pending,
            false => Pin::new(&mut self.stream).poll_read(cx, out),
        }
    }
}

impl AsyncWrite for FaultyStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let packet_bytes = self.add_to_packet(bytes.len());

        // TCP delivers nothing that follows a segment which is always lost.
        let ([from, to], faults) = (&self.link.ends, &self.faults);
        if packet_bytes > SMALL_BYTES_MAX
            && (lock(&faults.small_mtu_out).contains(from)
                || lock(&faults.small_mtu_in).contains(to))
        {
            self.link.silence();
        }
        match self.link.is_silent.load(Ordering::Relaxed) {
            true => Poll::Ready(Ok(bytes.len())),
            false => Pin::new(&mut self.stream).poll_write(cx, bytes),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
