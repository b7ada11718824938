//! The network abstraction through which a server opens and accepts all connections.
//!
//! A server uses a [`Net`] instead of opening sockets directly, so that a simulation can replace
//! the network. [`TcpNet`] is the production implementation.

mod ca_expiry;
mod client_certificates;
pub(crate) mod dns_cache;
mod handshake_queue;
pub(crate) mod tls;

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use futures_util::future::BoxFuture;
pub use raftlock::environment::Connection;
use raftlock::environment::look_up;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};

/// The maximum number of concurrent streams per client connection. A single session stream carries
/// any number of sessions, so in practice this limits unary calls.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 4_096;

/// Opens and accepts connections.
pub trait Net: Send + Sync + fmt::Debug + 'static {
    /// Connects to `address` (`host:port`).
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>>;
    /// Returns whether `address` refuses connections, meaning that the host is up but no process is
    /// listening. Sends no data. Takes as long as a dial and has no timeout. Cancel safe.
    fn is_refused<'a>(&'a self, address: &'a str) -> BoxFuture<'a, bool> {
        let refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        Box::pin(async move { self.dial(address).await.is_err_and(refused) })
    }
    /// Resolves `address` to one or more addresses, which may belong to one server or to several.
    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(std::future::ready(Ok(vec![address.to_owned()])))
    }
    /// Listens on `address`. Port 0 picks a free port, which [`Listen::address`] reports.
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>>;
}

/// A listening socket.
pub trait Listen: Send + Sync {
    /// Returns the local address, with the actual port.
    fn address(&self) -> String;
    /// Accepts the next connection and returns it with its remote end.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Connection, RemoteEnd)>>;
}

/// The remote end of an accepted connection.
#[derive(Clone, Debug, Default)]
pub struct RemoteEnd {
    /// The remote IP address, if there is one.
    pub address: Option<IpAddr>,
    /// Set after the TLS handshake: the DNS names and URIs in the remote certificate, or `None` if
    /// no certificate was presented.
    pub certificate: Arc<OnceLock<Option<Vec<String>>>>,
}

/// TCP with Nagle's algorithm disabled, because lock responses are small and latency-sensitive.
#[derive(Debug, Clone, Copy, Default)]
pub struct TcpNet;

impl Net for TcpNet {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            // Dial all addresses concurrently, so that an unresponsive address does not delay
            // the others.
            let found = look_up(address).await?;
            if found.is_empty() {
                return Err(io::Error::new(
                    io::ErrorKind::NotFound,
                    "the host name resolved to no addresses",
                ));
            }

            let dials = found.into_iter().map(|at| Box::pin(connect(at)));
            let (stream, _) = futures_util::future::select_ok(dials).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Connection)
        })
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(
            async move { Ok(look_up(address).await?.iter().map(ToString::to_string).collect()) },
        )
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>> {
        Box::pin(async move {
            let listener = raftlock::listen::listen(&look_up(address).await?)?;
            let address = listener.local_addr()?.to_string();
            Ok(Box::new(TcpPort { listener, address }) as Box<dyn Listen>)
        })
    }
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    reject_self_connection(TcpStream::connect(address).await?)
}

/// A dial to a closed local port connects to itself if the OS picks that port as the source. Such
/// a connection would keep a server from listening on the port.
fn reject_self_connection(stream: TcpStream) -> io::Result<TcpStream> {
    if stream.local_addr()? != stream.peer_addr()? {
        return Ok(stream);
    }

    // Close with a reset, so that the port does not stay in TIME_WAIT.
    sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
    Err(io::ErrorKind::ConnectionRefused.into())
}

struct TcpPort {
    listener: TcpListener,
    address: String,
}

impl Listen for TcpPort {
    fn address(&self) -> String {
        self.address.clone()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Connection, RemoteEnd)>> {
        Box::pin(async move {
            let (stream, peer) = self.listener.accept().await?;
            stream.set_nodelay(true)?;
            // Windows versions before 1709 lack some of these socket options.
            enable_keepalive(&stream)
                .or_else(|error| if cfg!(windows) { Ok(()) } else { Err(error) })?;

            let remote =
                RemoteEnd { address: Some(peer.ip().to_canonical()), ..RemoteEnd::default() };
            Ok((Box::new(stream) as Connection, remote))
        })
    }
}

/// Enables TCP keepalive, so that the OS closes a connection whose remote end is unresponsive for
/// 20 s. HTTP/2 has pings for this, but HTTP/1 does not. Without keepalive, a client whose host
/// died while it was waiting for a lock would be granted the lock.
fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(10))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(5))?;
    sockopt::set_tcp_keepcnt(stream, 2)?;
    // Also close the connection if the remote end stops accepting data.
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, 20_000)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dialing_a_name_with_several_addresses_connects_to_the_one_that_listens() {
        // On most machines `localhost` also has an IPv6 address, on which nothing is listening.
        let mut port = TcpNet.listen("127.0.0.1:0").await.expect("a free port");
        let name = port.address().replace("127.0.0.1", "localhost");
        let (dialled, accepted) = tokio::join!(TcpNet.dial(&name), port.accept());
        dialled.expect("connected");
        accepted.expect("connected");
        let found = TcpNet.resolve(&name).await.expect("it is in every hosts file");
        assert!(found.contains(&port.address()), "{found:?}");
        assert_eq!(TcpNet.resolve("127.0.0.1:7").await.expect("no name"), ["127.0.0.1:7"]);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_connection_to_itself_is_refused_and_frees_its_port() {
        let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let address = socket.local_addr().expect("it is bound");
        let stream = socket.connect(address).await.expect("it connects to itself");

        let error = reject_self_connection(stream).expect_err("no server is listening");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        TcpNet.listen(&address.to_string()).await.expect("the port is free");
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn an_ipv6_zone_can_be_an_interface_name() {
        let of = async |address| look_up(address).await.expect("every machine has this interface");
        assert_eq!(of("[fe80::1%lo]:7").await, of("[fe80::1%1]:7").await);
    }
}
