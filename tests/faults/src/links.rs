//! Fault-injecting TCP proxies between hosts. There is a proxy for every server port, and each
//! direction between two hosts has its own faults (`LinkFaults`).
//!
//! TCP hides packet loss, duplication and reordering. Applications see only delays, silence and
//! closed connections, so the proxies inject only these. Packet loss is modeled as a retransmission
//! delay. Blocked data is buffered, like unacknowledged segments, and is delivered when the link
//! is unblocked.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use raftlock::CancellationToken;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::hosts::{CLIENT_PORT, Host, PEER_PORT};
use raftlock_sim::tally::Tally;
use raftlock_sim::world::lock;

/// The number of chunks that may be in transit in one direction of a connection. Beyond that the
/// proxy stops reading, and the sender's window closes.
const CHUNKS_IN_TRANSIT: usize = 64;

/// Data is forwarded in chunks of at most this many bytes.
const CHUNK_BYTES: usize = 16 * 1024;

/// The delay of a lost segment: its retransmission comes after 200 ms at the earliest, and may be
/// lost too.
const RETRANSMISSION_MS: RangeInclusive<u64> = 200..=1_000;

/// The faults of one direction of a link.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LinkFaults {
    /// Nothing gets through.
    pub blocked: bool,
    /// The shortest and the longest delay, in milliseconds.
    pub delay_ms: Option<(u64, u64)>,
    /// The percentage of chunks that are lost and retransmitted.
    pub lost_percent: u8,
    /// The chance, per thousand chunks, that the connection is closed instead of delivering
    /// a chunk.
    pub cut_permille: u16,
}

/// The faults, by sender and receiver.
type FaultMap = BTreeMap<(Host, Host), LinkFaults>;

/// A handle to all links. Clones share the same state.
#[derive(Clone)]
pub struct Links {
    by_direction: Arc<watch::Sender<FaultMap>>,
    tally: Arc<Mutex<Tally>>,
    rng: Arc<Mutex<fastrand::Rng>>,
}

impl Links {
    /// Creates links without faults, and without any proxy.
    pub fn new(seed: u64) -> Links {
        let rng = Arc::new(Mutex::new(fastrand::Rng::with_seed(seed)));
        Links {
            by_direction: Arc::new(watch::Sender::new(FaultMap::new())),
            tally: Arc::default(),
            rng,
        }
    }

    /// Starts a proxy for the client port and the peer port of every server.
    pub(crate) async fn open(seed: u64) -> anyhow::Result<Links> {
        let links = Links::new(seed);
        for host in Host::servers() {
            for port in [CLIENT_PORT, PEER_PORT] {
                let address = SocketAddr::from((host.shared(), port));
                let listener =
                    TcpListener::bind(address).await.with_context(|| address.to_string())?;
                tokio::spawn(links.clone().serve(listener, host, port));
            }
        }
        Ok(links)
    }

    /// Sets the faults of one direction.
    pub fn set(&self, from: Host, to: Host, faults: &LinkFaults) {
        self.by_direction.send_modify(|by_direction| {
            by_direction.insert((from, to), faults.clone());
        });
    }

    /// Sets the faults of both directions.
    pub fn set_both(&self, one: Host, other: Host, faults: &LinkFaults) {
        self.set(one, other, faults);
        self.set(other, one, faults);
    }

    /// Blocks all links between the two groups.
    pub fn partition(&self, some: &[Host], others: &[Host]) {
        let blocked = LinkFaults { blocked: true, ..LinkFaults::default() };
        for one in some {
            others.iter().for_each(|other| self.set_both(*one, *other, &blocked));
        }
    }

    /// Ends all faults.
    pub fn heal(&self) {
        self.by_direction.send_modify(FaultMap::clear);
    }

    /// Ends all faults and resets the counts.
    pub(crate) fn reset(&self) {
        self.heal();
        *lock(&self.tally) = Tally::default();
    }

    /// The counts of the faults injected so far.
    pub fn tally(&self) -> Tally {
        lock(&self.tally).clone()
    }

    fn count(&self, what: &str) {
        lock(&self.tally).add(what, 1);
    }

    async fn serve(self, listener: TcpListener, to: Host, port: u16) {
        loop {
            // `accept` fails if the harness runs out of file descriptors, in which case the
            // scenario fails anyway.
            let Ok((near, address)) = listener.accept().await else { continue };
            let IpAddr::V4(address) = address.ip() else { continue };
            let Some(from) = Host::at_address(address) else { continue };
            tokio::spawn(self.clone().forward(near, from, to, (to.inside(), port).into()));
        }
    }

    /// Proxies a connection from host `from` to host `to`, which listens at `target`, until the
    /// connection closes.
    pub async fn forward(self, near: TcpStream, from: Host, to: Host, target: SocketAddr) {
        self.direction(from, to).open().await;
        let Ok(far) = TcpStream::connect(target).await else { return };
        self.direction(to, from).open().await;
        self.carry(near, far, from, to).await;
    }

    async fn carry(&self, near: TcpStream, far: TcpStream, from: Host, to: Host) {
        let _ = (near.set_nodelay(true), far.set_nodelay(true));
        let (near_read, near_write) = near.into_split();
        let (far_read, far_write) = far.into_split();
        let cut = CancellationToken::new();
        let there = pump(near_read, far_write, self.direction(from, to), cut.clone());
        let back = pump(far_read, near_write, self.direction(to, from), cut.clone());
        tokio::select! {
            () = cut.cancelled() => {}
            ((), ()) = async { tokio::join!(there, back) } => {}
        }
    }

    fn direction(&self, from: Host, to: Host) -> Direction {
        Direction { links: self.clone(), from, to }
    }
}

/// One direction of a link, as a connection sees it.
struct Direction {
    links: Links,
    from: Host,
    to: Host,
}

impl Direction {
    fn faults(&self) -> LinkFaults {
        self.links.by_direction.borrow().get(&(self.from, self.to)).cloned().unwrap_or_default()
    }

    /// Waits until the link is not blocked.
    async fn open(&self) {
        let pair = (self.from, self.to);
        let mut by_direction = self.links.by_direction.subscribe();
        let is_open =
            |by_direction: &FaultMap| !by_direction.get(&pair).is_some_and(|faults| faults.blocked);
        if !is_open(&by_direction.borrow()) {
            self.links.count("pieces and connections held up");
        }
        // `links` owns the sender, so waiting cannot fail.
        let _ = by_direction.wait_for(is_open).await;
    }

    /// Returns the arrival time of a chunk that is sent now, or `None` if the connection is to be
    /// closed instead.
    fn arrival(&self) -> Option<Instant> {
        let LinkFaults { delay_ms, lost_percent, cut_permille, .. } = self.faults();
        let mut rng = lock(&self.links.rng);
        if rng.u16(0..1_000) < cut_permille {
            self.links.count("connections cut with data in flight");
            return None;
        }
        let mut delay = delay_ms.map_or(0, |(from, to)| rng.u64(from..=to));
        if delay > 0 {
            self.links.count("pieces delayed");
        }
        while rng.u8(0..100) < lost_percent {
            self.links.count("pieces lost and sent again");
            delay += rng.u64(RETRANSMISSION_MS);
        }
        Some(Instant::now() + Duration::from_millis(delay))
    }
}

/// Copies one direction until its sender closes it. Cancels `cut` if the whole connection must end.
async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    direction: Direction,
    cut: CancellationToken,
) {
    let (queue, mut queued) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_IN_TRANSIT);
    let take_in = async {
        let mut latest = Instant::now();
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(size @ 1..) = from.read(&mut chunk).await {
            let Some(arrival) = direction.arrival() else { return cut.cancel() };
            latest = latest.max(arrival);
            if queue.send((latest, chunk[..size].to_vec())).await.is_err() {
                return;
            }
        }
        drop(queue);
    };
    let hand_out = async {
        while let Some((arrival, chunk)) = queued.recv().await {
            sleep_until(arrival).await;
            direction.open().await;
            if to.write_all(&chunk).await.is_err() {
                return cut.cancel();
            }
        }
        direction.open().await;
        let _ = to.shutdown().await;
    };
    tokio::join!(take_in, hand_out);
}
