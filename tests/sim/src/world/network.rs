//! Simulated dials and DNS lookups that take as long as real ones. They are used in runs that
//! specify latencies ([`Conditions`]).
//!
//! In turmoil, the network simulator, a dial takes half a round trip, and fails immediately across
//! a partition. Here a dial takes as many round trips as TCP and TLS would, and hangs if there is a
//! partition in either direction. To involve the return direction, a listener sends one byte on
//! each new connection, and the dialer waits for that byte as for a SYN-ACK.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock_server::net::{BoxFuture, Connection, Listen, Net, RemoteEnd};
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use turmoil::net::{TcpListener, TcpStream};

use super::conditions::Conditions;
use super::hosts::{ClosedHosts, Moved, PEER_PORT};
use super::link_faults::LinkFaults;
use super::lock;

/// Linux's initial retransmission timeout.
const SYN_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The round trips that a client needs for the TLS 1.3 handshake, after the TCP handshake.
const CLIENT_TLS_ROUND_TRIPS: u32 = 1;

/// The TLS round trips when a server dials a peer. The server also waits for the peer to accept its
/// certificate.
const PEER_TLS_ROUND_TRIPS: u32 = 2;

/// The state of the network that all hosts share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Network {
    /// If `None`, clients dial directly through turmoil, and servers use the simpler network
    /// in `hosts.rs`.
    pub(crate) conditions: Option<Arc<Conditions>>,
    pub(crate) closed_hosts: ClosedHosts,
    /// The hosts whose firewalls silently drop new connections.
    pub(crate) firewalled_hosts: Arc<Mutex<BTreeSet<&'static str>>>,
    pub(crate) link_faults: Arc<LinkFaults>,
    pub(crate) moved: Moved,
    pub(crate) resolver_is_slow: Arc<AtomicBool>,
}

impl Network {
    /// The network as `host` sees it, or `None` if the run has no [`Conditions`].
    pub(crate) fn of(&self, host: &'static str) -> Option<HostNet> {
        let conditions = self.conditions.clone()?;
        Some(HostNet { host, conditions, network: self.clone() })
    }

    /// Connects the client on `host` to a server. A client's resolver is never slow.
    pub(crate) async fn dial(self, host: &'static str, address: String) -> io::Result<Connection> {
        match self.of(host) {
            Some(net) => net.connect_tls(net.address_of(&address)?, CLIENT_TLS_ROUND_TRIPS).await,
            None => Ok(Box::new(TcpStream::connect(address).await?)),
        }
    }
}

/// The network of one host.
#[derive(Debug)]
pub(crate) struct HostNet {
    host: &'static str,
    conditions: Arc<Conditions>,
    network: Network,
}

impl HostNet {
    /// Resolves `address`. A slow lookup models a timeout of the first DNS server, followed by a
    /// query to the second. So it returns the address that is current after the delay.
    async fn look_up(&self, address: &str) -> io::Result<SocketAddr> {
        if address.parse::<SocketAddr>().is_err()
            && self.network.resolver_is_slow.load(Ordering::Relaxed)
        {
            sleep(self.conditions.lookup).await;
        }
        self.address_of(address)
    }

    /// Resolves `address` without delay. A turmoil host cannot change its IP address, so a server
    /// that has moved gets another port instead.
    fn address_of(&self, address: &str) -> io::Result<SocketAddr> {
        if let Ok(numeric) = address.parse() {
            return Ok(numeric);
        }
        let (name, port) = address.rsplit_once(':').ok_or(io::ErrorKind::InvalidInput)?;
        let port: u16 = port.parse().map_err(io::Error::other)?;
        let moved = lock(&self.network.moved).get(name).copied().filter(|_| port == PEER_PORT);
        Ok(SocketAddr::new(turmoil::lookup(name), moved.unwrap_or(port)))
    }

    fn round_trip(&self, to: SocketAddr) -> Duration {
        self.conditions.round_trip(self.host, &host_at(to))
    }

    async fn connect_tls(&self, to: SocketAddr, round_trips: u32) -> io::Result<Connection> {
        let stream = self.connect_tcp(to).await?;
        sleep(self.round_trip(to) * round_trips).await;
        Ok(Box::new(stream))
    }

    /// Sends a SYN every second, until the host accepts or refuses the connection.
    async fn connect_tcp(&self, to: SocketAddr) -> io::Result<TcpStream> {
        loop {
            let sent = Instant::now();
            if lock(&self.network.closed_hosts).contains(&*host_at(to)) {
                break;
            }
            if lock(&self.network.firewalled_hosts).contains(&*host_at(to)) {
                return std::future::pending().await;
            }
            match timeout_at(sent + SYN_RETRY_AFTER, handshake(to)).await {
                Ok(Ok(stream)) => return Ok(stream),
                // turmoil also reports "connection refused" when a partition drops the SYN, but
                // does so instantly. Only a delayed error means that the port is closed.
                Ok(Err(_)) if Instant::now() > sent => {
                    return Err(io::ErrorKind::ConnectionRefused.into());
                }
                Ok(Err(_)) | Err(_) => sleep_until(sent + SYN_RETRY_AFTER).await,
            }
        }
        sleep(self.round_trip(to)).await;
        Err(io::ErrorKind::ConnectionRefused.into())
    }
}

impl Net for HostNet {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let to = self.look_up(address).await?;
            let stream = self.connect_tls(to, PEER_TLS_ROUND_TRIPS).await?;
            self.network.link_faults.apply([self.host.to_owned(), host_at(to)], stream)
        })
    }

    fn is_refused<'a>(&'a self, address: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Ok(to) = self.look_up(address).await else { return false };
            self.connect_tcp(to).await.is_err()
        })
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(async move { Ok(vec![self.look_up(address).await?.to_string()]) })
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>> {
        Box::pin(async move {
            let listener = TcpListener::bind(address).await?;
            Ok(Box::new(HandshakePort { listener, address: address.to_owned() }) as Box<dyn Listen>)
        })
    }
}

struct HandshakePort {
    listener: TcpListener,
    address: String,
}

impl Listen for HandshakePort {
    fn address(&self) -> String {
        self.address.clone()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Connection, RemoteEnd)>> {
        Box::pin(async move {
            let (stream, _) = self.listener.accept().await?;
            stream.try_write(&[0])?;
            Ok((Box::new(stream) as Connection, RemoteEnd::default()))
        })
    }
}

async fn handshake(to: SocketAddr) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(to).await?;
    stream.read_u8().await?;
    Ok(stream)
}

fn host_at(address: SocketAddr) -> String {
    turmoil::reverse_lookup(address.ip()).unwrap_or_default()
}
