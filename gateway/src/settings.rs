//! How a gateway is configured, and why it may refuse to start.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raftlock::environment::{ClientEnvironment, Connection, look_up};
use tokio::net::TcpStream;

/// The default listen address. Its port is not 6379, so that a cache client does not connect to the
/// gateway by accident.
pub const DEFAULT_LISTEN: &str = "127.0.0.1:6380";

/// The settings of a [`Gateway`](crate::Gateway). They correspond to the flags of `raftlock redis`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// `HOST:PORT`, or the path of a Unix socket, which must contain a slash. Port 0 picks a
    /// free port.
    pub listen: String,
    /// A certificate directory for serving TLS to Redis clients.
    pub listen_tls: Option<PathBuf>,
    /// Allows a non-loopback address without `listen_tls`. Clients still need a password.
    pub insecure: bool,
    /// The TTL for locks that are acquired without one. If this is `None`, such locks are rejected.
    pub ttl_if_missing: Option<Duration>,
    /// The maximum number of concurrent Redis clients. Each can make the gateway buffer a request
    /// and a reply.
    pub connections_max: usize,
    /// The servers, as `HOST:PORT`.
    pub endpoints: Vec<String>,
    /// A certificate directory for connecting to the servers.
    pub tls: Option<PathBuf>,
    /// DNS, TCP and the gateway's own auth token. The gateway adds TLS itself.
    #[doc(hidden)]
    pub environment: ClientEnvironment,
}

impl Settings {
    /// The defaults, for these servers.
    pub fn new(endpoints: Vec<String>) -> Settings {
        Settings {
            listen: DEFAULT_LISTEN.to_owned(),
            listen_tls: None,
            insecure: false,
            ttl_if_missing: None,
            connections_max: 4_096,
            endpoints,
            tls: None,
            environment: ClientEnvironment {
                dial: Arc::new(|target| Box::pin(dial_server(target.address))),
                ..ClientEnvironment::production()
            },
        }
    }
}

/// Opens a TCP connection that is reset when it closes. After a normal close, the kernel would keep
/// retransmitting the requests that the gateway has given up on. A late copy of an acquire renews
/// the lease, and would undo a shorter TTL that the client has set since.
async fn dial_server(address: String) -> io::Result<Connection> {
    let stream = TcpStream::connect(&*look_up(&address).await?).await?;
    stream.set_nodelay(true)?;
    stream.set_zero_linger()?;
    Ok(Box::new(stream))
}

/// Why a gateway did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The address is invalid or in use.
    #[error("--listen {0}: {1}")]
    Listen(String, io::Error),
    /// A certificate directory is invalid. The first field is the flag that specified it.
    #[error("{0} {1}")]
    Tls(&'static str, io::Error),
    /// Passwords would cross the network unencrypted.
    #[error(
        "--listen {0} is not a loopback address, so passwords would cross the network unencrypted; add --listen-tls DIR, or --insecure on a trusted network"
    )]
    NeedsTls(String),
    /// Anyone who can reach the gateway could use every lock.
    #[error(
        "{0} accepts any password, because it has no ACL file; start the servers with --auth, or let the gateway listen on a loopback address"
    )]
    NoAclFile(String),
    /// No server responded, so the gateway could not verify that the servers check passwords.
    #[error(
        "no server responded ({0}), so the gateway cannot verify that the servers check passwords. On a non-loopback address, it needs running servers with --auth, and connects without a client certificate"
    )]
    Unreachable(String),
}
