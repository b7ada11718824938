//! The socket on which Redis clients connect, and the TLS configurations for those clients and for
//! the servers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use raftlock::environment::{Connection, look_up};
use raftlock::listen::listen;
use raftlock::tls::{self, TlsFiles};
use tokio::net::{TcpListener, TcpSocket};
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};

/// A connection, and for TCP its local and remote addresses.
pub type Accepted = io::Result<(Connection, Option<(SocketAddr, SocketAddr)>)>;

pub enum Listener {
    Tcp(TcpListener, SocketAddr),
    #[cfg(unix)]
    Unix(unix::SocketFile),
}

impl Listener {
    fn tcp(addresses: &[SocketAddr]) -> io::Result<Listener> {
        let listener = listen(addresses)?;
        let address = listener.local_addr()?;
        Ok(Listener::Tcp(listener, address))
    }

    pub fn address(&self) -> String {
        match self {
            Listener::Tcp(_, address) => address.to_string(),
            #[cfg(unix)]
            Listener::Unix(socket) => socket.path.clone(),
        }
    }

    pub async fn accept(&self) -> Accepted {
        match self {
            Listener::Tcp(listener, _) => {
                let (stream, client) = listener.accept().await?;
                // This fails only if the client has left, which the first read reports.
                let _ = stream.set_nodelay(true);
                let addresses = stream.local_addr().ok().map(|local| (local, client));
                Ok((Box::new(stream), addresses))
            }
            #[cfg(unix)]
            Listener::Unix(socket) => Ok((Box::new(socket.listener.accept().await?.0), None)),
        }
    }
}

/// The listener of a gateway that is starting.
pub enum PendingListener {
    /// Only public addresses. The port stays closed while the gateway checks the servers, because a
    /// TCP readiness probe would otherwise pass for a gateway that may never start.
    Closed(Vec<SocketAddr>),
    /// Any other address. If a name has both loopback and public addresses, only binding shows
    /// which one is used.
    Open(Listener),
}

impl PendingListener {
    /// `address` is `HOST:PORT`, or a path with a slash.
    pub async fn new(address: &str) -> io::Result<PendingListener> {
        if address.contains('/') {
            #[cfg(unix)]
            return Ok(PendingListener::Open(Listener::Unix(
                unix::SocketFile::bind(address).await?,
            )));
            #[cfg(not(unix))]
            return Err(io::Error::other("this platform has no Unix sockets; use HOST:PORT"));
        }

        let hint = |error| {
            io::Error::other(format!(
                "{error}; expected HOST:PORT, or a socket path such as ./redis.sock"
            ))
        };
        let addresses = look_up(address).await.map_err(hint)?;

        // If no address can be bound, report the error now. Otherwise unreachable servers would
        // hide it.
        if addresses.iter().all(is_public) && !addresses.iter().all(fails_to_bind) {
            return Ok(PendingListener::Closed(addresses));
        }
        Listener::tcp(&addresses).map(PendingListener::Open)
    }

    /// Whether other machines will be able to connect.
    pub fn is_public(&self) -> bool {
        match self {
            PendingListener::Closed(_) => true,
            PendingListener::Open(listener) => {
                matches!(listener, Listener::Tcp(_, address) if is_public(address))
            }
        }
    }

    pub fn open(self) -> io::Result<Listener> {
        match self {
            PendingListener::Closed(addresses) => Listener::tcp(&addresses),
            PendingListener::Open(listener) => Ok(listener),
        }
    }
}

fn is_public(address: &SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

/// Whether `address` is in use, is not local, or needs a privilege. Does not listen, so the port
/// stays closed.
fn fails_to_bind(address: &SocketAddr) -> bool {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    // On a host without IPv6, `listen` may still fall back to IPv4.
    let Ok(socket) = socket else { return false };
    // Ignore connections in TIME_WAIT, as `listen` does.
    #[cfg(unix)]
    let _ = socket.set_reuseaddr(true);
    socket.bind(*address).is_err()
}

/// The TLS configuration for serving Redis clients. They authenticate with a password, not with a
/// certificate.
pub fn server_config(files: &TlsFiles) -> io::Result<Arc<ServerConfig>> {
    let (chain, key) = files
        .identity()?
        .ok_or_else(|| io::Error::other("tls.crt and tls.key: files not found"))?;
    let config =
        ServerConfig::builder_with_provider(tls::provider()).with_protocol_versions(&[&TLS13]);
    let config =
        config.map_err(io::Error::other)?.with_no_client_auth().with_single_cert(chain, key);
    config.map(Arc::new).map_err(tls::wrong_key)
}

/// The TLS configuration for connecting to the servers without presenting the gateway's
/// certificate.
pub fn ca_only_config(files: &TlsFiles) -> io::Result<Arc<ClientConfig>> {
    let config =
        ClientConfig::builder_with_provider(tls::provider()).with_protocol_versions(&[&TLS13]);
    let mut config = config
        .map_err(io::Error::other)?
        .with_webpki_verifier(files.server_verifier()?)
        .with_no_client_auth();

    config.alpn_protocols = vec![tls::HTTP2.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

#[cfg(unix)]
mod unix {
    use std::os::unix::fs::FileTypeExt;
    use std::{fs, io};

    use tokio::net::{UnixListener, UnixStream};

    /// A listening socket. Its file is removed when this is dropped.
    pub struct SocketFile {
        pub listener: UnixListener,
        pub path: String,
    }

    impl SocketFile {
        /// Listens on `path`. Replaces a stale socket that a killed gateway has left behind, but no
        /// other file.
        pub async fn bind(path: &str) -> io::Result<SocketFile> {
            if fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
                && UnixStream::connect(path)
                    .await
                    .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
            {
                fs::remove_file(path)?;
            }
            Ok(SocketFile { listener: UnixListener::bind(path)?, path: path.to_owned() })
        }
    }

    impl Drop for SocketFile {
        fn drop(&mut self) {
            let _ = fs::remove_file(&self.path);
        }
    }
}
