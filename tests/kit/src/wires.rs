//! Network fault injection for the TCP links between servers. A test can *cut* the connections that
//! one server opens to another, *mute* one direction of the traffic between two servers, and count
//! connections and bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use raftlock_server::net::{BoxFuture, Connection, Listen, Net, TcpNet};

pub use crate::ports::FreePorts;

/// Two peer addresses, `(from, to)`.
type Pair = (String, String);

/// Tracks which links are cut or muted, and counts their traffic. A link is identified by the peer
/// addresses of the dialing server and its target.
#[derive(Debug, Default)]
pub struct Switchboard {
    faults: watch::Sender<Faults>,
    counts: Mutex<BTreeMap<Pair, LinkCounts>>,
}

#[derive(Debug, Default)]
struct Faults {
    /// The cut links, as `(dialing server, target)`.
    cut: BTreeSet<Pair>,
    /// The muted directions, as `(sender, receiver)`, regardless of which side opened
    /// the connection.
    muted: BTreeSet<Pair>,
}

#[derive(Clone, Copy, Debug, Default)]
struct LinkCounts {
    dials: u64,
    bytes: u64,
    /// The number of bytes left until the link is cut automatically.
    cut_after: Option<u64>,
}

impl Switchboard {
    /// Cuts all current and future connections from `from` to `to`.
    pub fn cut(&self, from: &str, to: &str) {
        self.faults.send_modify(|faults| {
            faults.cut.insert((from.to_owned(), to.to_owned()));
        });
    }

    /// Cuts the link after it has carried `bytes` more bytes.
    pub fn cut_after(&self, from: &str, to: &str, bytes: u64) {
        self.lock().entry((from.to_owned(), to.to_owned())).or_default().cut_after = Some(bytes);
    }

    /// Returns whether connections from `from` to `to` are cut.
    pub fn is_cut(&self, from: &str, to: &str) -> bool {
        self.faults.borrow().cut.contains(&(from.to_owned(), to.to_owned()))
    }

    /// Drops everything that `from` sends to `to`, on all connections between them. Traffic in the
    /// other direction still arrives, and new connections are accepted. A connection that has
    /// dropped data stays muted even after [`heal`](Self::heal).
    pub fn mute(&self, from: &str, to: &str) {
        self.faults.send_modify(|faults| {
            faults.muted.insert((from.to_owned(), to.to_owned()));
        });
    }

    /// Partitions a server from `others`, in both directions.
    pub fn isolate(&self, node: &str, others: &[String]) {
        for other in others.iter().filter(|other| *other != node) {
            self.cut(node, other);
            self.cut(other, node);
        }
    }

    /// Allows new connections from `from` to `to` again.
    pub fn mend(&self, from: &str, to: &str) {
        self.faults.send_modify(|faults| {
            faults.cut.remove(&(from.to_owned(), to.to_owned()));
        });
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.faults.send_modify(|faults| *faults = Faults::default());
    }

    /// Returns the number of bytes that `from` has sent to `to` on connections that `from` opened.
    pub fn bytes(&self, from: &str, to: &str) -> u64 {
        self.lock().get(&(from.to_owned(), to.to_owned())).map_or(0, |counts| counts.bytes)
    }

    /// Returns the number of connections that `from` has opened to `to`.
    pub fn dials(&self, from: &str, to: &str) -> u64 {
        self.lock().get(&(from.to_owned(), to.to_owned())).map_or(0, |counts| counts.dials)
    }

    fn sent(&self, link: &Pair, bytes: u64) {
        let full = {
            let mut counts = self.lock();
            let counts = counts.entry(link.clone()).or_default();
            counts.bytes += bytes;
            counts.cut_after = counts.cut_after.map(|left| left.saturating_sub(bytes));
            let full = counts.cut_after == Some(0);
            if full {
                counts.cut_after = None;
            }
            full
        };

        if full {
            self.cut(&link.0, &link.1);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Pair, LinkCounts>> {
        self.counts.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// One server's view of the network, routed through the switchboard.
#[derive(Debug)]
pub struct WiredNet {
    /// This server's peer address.
    pub me: String,
    /// The switchboard that controls the links.
    pub switchboard: Arc<Switchboard>,
}

impl Net for WiredNet {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let link = (self.me.clone(), address.to_owned());
            let back = (address.to_owned(), self.me.clone());
            if self.switchboard.faults.borrow().cut.contains(&link) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }

            let wire = TcpNet.dial(address).await?;
            self.switchboard.lock().entry(link.clone()).or_default().dials += 1;

            let when = |hit: fn(&Faults, &Pair) -> bool, pair: Pair| -> FaultLatch {
                let mut faults = self.switchboard.faults.subscribe();
                FaultLatch::when(async move {
                    let _ = faults.wait_for(|faults| hit(faults, &pair)).await;
                })
            };
            Ok(Box::new(FaultyConnection {
                wire,
                switchboard: self.switchboard.clone(),
                link: link.clone(),
                cut: when(|faults, pair| faults.cut.contains(pair), link.clone()),
                deaf: when(|faults, pair| faults.muted.contains(pair), back),
                mute: when(|faults, pair| faults.muted.contains(pair), link),
            }) as Connection)
        })
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>> {
        TcpNet.listen(address)
    }
}

/// A latch for a connection fault: once the future completes, the fault is permanent.
struct FaultLatch {
    happens: Pin<Box<dyn Future<Output = ()> + Send>>,
    happened: bool,
}

impl FaultLatch {
    fn when(happens: impl Future<Output = ()> + Send + 'static) -> FaultLatch {
        FaultLatch { happens: Box::pin(happens), happened: false }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> bool {
        self.happened = self.happened || self.happens.as_mut().poll(cx).is_ready();
        self.happened
    }
}

/// A connection that silently drops traffic when its link is cut or muted. Reads hang and writes
/// are discarded, without an error.
struct FaultyConnection {
    wire: Connection,
    switchboard: Arc<Switchboard>,
    link: Pair,
    cut: FaultLatch,
    /// Once triggered, reads hang.
    deaf: FaultLatch,
    /// Once triggered, writes are discarded.
    mute: FaultLatch,
}

impl AsyncRead for FaultyConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let is_cut = self.cut.poll(cx);
        let is_deaf = self.deaf.poll(cx);
        if is_cut || is_deaf {
            return Poll::Pending;
        }
        Pin::new(&mut self.wire).poll_read(cx, buf)
    }
}

impl AsyncWrite for FaultyConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let is_cut = self.cut.poll(cx);
        let is_muted = self.mute.poll(cx);
        // Report success, because a sender cannot tell that a packet was lost.
        if is_cut || is_muted {
            return Poll::Ready(Ok(buf.len()));
        }

        let written = std::task::ready!(Pin::new(&mut self.wire).poll_write(cx, buf))?;
        self.switchboard.sent(&self.link, written as u64);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(cx)
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reserved_port_refuses_connections_and_stays_available_to_listeners() {
        let ports = FreePorts::take(1);
        let address = ports.addresses[0].as_str();
        for _ in 0..2 {
            let refused = TcpNet.dial(address).await.err().expect("nothing is listening");
            assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
            let _port = TcpNet.listen(address).await.expect("the port is available");
            TcpNet.dial(address).await.expect("the listener accepts");
        }
    }
}
