//! TLS for a server's ports, and for its connections to other servers.
//!
//! Every server has a certificate with the name `peer.CLUSTER.raftlock`. The peer port gives full
//! control of the cluster, so it accepts only certificates with this name. A valid signature is not
//! enough, because the same CA may sign client certificates. A server that dials a peer expects the
//! same name, regardless of the address.

use std::fmt;
use std::io;
use std::mem::DropGuard;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use futures_util::{FutureExt, TryFutureExt};
use raftlock::tls::{self, HTTP2, TlsDirectory, TlsFiles};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, Error, ServerConfig};

use crate::config::{Config, ConfigError, peer_certificate_name};
use crate::net::ca_expiry::ca_expiry;
use crate::net::client_certificates::{
    self, NameRecorder, SeenCertificates, names, with_presented_names,
};
use crate::net::handshake_queue::HandshakeQueue;
use crate::net::{BoxFuture, Connection, Listen, Net, RemoteEnd};
use crate::system::log_throttle::{AUDIT, LogThrottle};
use crate::system::reloader::{FileState, Reloader};
use crate::system::threads::DedicatedRuntime;

/// The name of HTTP/1.1 in ALPN (RFC 7301, section 6).
const HTTP1: &[u8] = b"http/1.1";

/// The first byte of a TLS connection: the content type of a handshake record (RFC 8446, 5.1).
/// HTTP/2 begins with `P`.
const TLS_HANDSHAKE: u8 = 22;

/// The TLS state of one server.
pub struct NodeTls {
    directory: Arc<TlsDirectory<NodeTlsConfigs>>,
    pub reloader: Arc<Reloader>,
    /// The name that every server certificate in this cluster contains.
    peer_name: ServerName<'static>,
    /// Whether plaintext connections are also allowed.
    is_optional: bool,
    /// Runs client handshakes. Peer handshakes run on the server's own runtime, because they are
    /// rare and must not wait for clients.
    for_clients: DedicatedRuntime,
    /// Runs handshakes on the HTTP port. If health probes queued behind thousands of clients, a
    /// healthy server would get restarted.
    for_probes: DedicatedRuntime,
    /// The certificates that clients have presented.
    pub seen: Arc<SeenCertificates>,
    rejection_log: LogThrottle,
    /// Handshake counts, indexed by [`Callers`] and then by [`RESULTS`].
    handshakes: [[AtomicU64; RESULTS.len()]; 3],
}

/// The result labels of the handshake metrics. Each calls for a different action by the operator.
const RESULTS: [&str; 5] = ["ok", "no_tls", "certificate", "refused", "broken"];

struct NodeTlsConfigs {
    accept: Arc<ServerConfig>,
    /// The server configuration for the client port. `accept` is the one for the peer port.
    accept_clients: Arc<ServerConfig>,
    /// The server configuration for the HTTP port, which requires no client certificate.
    accept_anybody: Arc<ServerConfig>,
    dial: Arc<ClientConfig>,
    /// Verifies client certificates.
    clients: Arc<dyn ClientCertVerifier>,
    /// This server's certificate.
    own: CertificateDer<'static>,
    /// When this server's certificate or an intermediate one expires, in Unix time.
    chain_end: Option<u64>,
    /// When this server's certificate or its CA expires, in Unix time.
    certificate_end: Option<u64>,
}

/// The callers that a port accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Callers {
    /// Clients with a certificate from a trusted CA. With an ACL file, also clients without one,
    /// which may have an auth token.
    Clients,
    /// Only servers of this cluster.
    Peers,
    /// Any caller, even without a certificate, such as metrics scrapers and health probes.
    Anybody,
}

impl NodeTls {
    /// Loads the certificates, or returns `None` if TLS is not configured. Client handshakes run on
    /// `client_threads` threads.
    pub fn open(
        config: &Config,
        client_threads: usize,
    ) -> Result<Option<Arc<NodeTls>>, ConfigError> {
        let Some(path) = &config.tls else { return Ok(None) };
        let peer_name = ServerName::try_from(peer_certificate_name(&config.cluster_name));
        let peer_name = peer_name.map_err(|_| ConfigError {
            field: "cluster-name",
            problem:
                "must contain only letters, digits and dashes, because it is used in certificates"
                    .to_owned(),
        })?;

        let expected = peer_name.clone();
        let has_tokens = config.auth.is_some();
        let seen = Arc::<SeenCertificates>::default();
        let recorded = seen.clone();
        let load =
            move |files: &TlsFiles| NodeTlsConfigs::new(files, &expected, has_tokens, &recorded);
        let directory = TlsDirectory::open(path, load)
            .map_err(|error| ConfigError { field: "tls", problem: error.to_string() })?;

        let threads = |count| {
            let threads = DedicatedRuntime::for_handshakes(count);
            threads.map_err(|error| ConfigError {
                field: "tls",
                problem: format!("failed to start a handshake thread: {error}"),
            })
        };

        Ok(Some(Arc::new(NodeTls {
            reloader: reloader(path, directory.clone()),
            directory,
            peer_name,
            is_optional: config.tls_optional,
            for_clients: threads(client_threads)?,
            for_probes: threads(1)?,
            seen,
            rejection_log: LogThrottle::default(),
            handshakes: Default::default(),
        })))
    }

    /// Wraps a listener, so that its connections use TLS.
    pub fn listen(self: &Arc<Self>, port: Box<dyn Listen>, callers: Callers) -> Box<dyn Listen> {
        Box::new(TlsPort { port, tls: self.clone(), callers, queue: HandshakeQueue::default() })
    }

    /// Wraps a network, so that connections to other servers use TLS.
    pub fn net(self: &Arc<Self>, net: Arc<dyn Net>) -> Arc<dyn Net> {
        Arc::new(TlsNet { net, tls: self.clone() })
    }

    /// Logs a warning if this server's certificate is not valid for its advertised address, because
    /// clients would reject it.
    pub fn check_address(&self, address: &str) {
        let host = raftlock::host_of(address);
        let current = self.directory.in_use();
        let own = webpki::EndEntityCert::try_from(&current.own);
        if let Ok(own) = own
            && let Ok(name) = ServerName::try_from(host)
            && own.verify_is_valid_for_subject_name(&name).is_err()
        {
            tracing::warn!(
                "tls.crt is not valid for {host}, so clients will reject this server at {address}: issue \
                 a new certificate, or set --advertise"
            );
        }
    }

    /// When this server's certificate or its CA expires, in Unix time.
    pub fn certificate_end(&self) -> Option<u64> {
        self.directory.in_use().certificate_end
    }

    /// The number of handshakes, by port and result.
    pub fn handshakes(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        let ports = ["public", "peer", "http"].into_iter().zip(&self.handshakes);
        ports.flat_map(|(port, counts)| {
            let counts = RESULTS.into_iter().zip(counts);
            counts.map(move |(result, count)| (port, result, count.load(Ordering::Relaxed)))
        })
    }

    fn count_handshake(&self, callers: Callers, outcome: &str) {
        let counts = RESULTS.iter().zip(&self.handshakes[callers as usize]);
        for (_, count) in counts.filter(|(result, _)| **result == outcome) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn dial(&self, net: &dyn Net, address: &str) -> io::Result<Connection> {
        let config = self.directory.in_use().dial.clone();
        let connection = net.dial(address).await?;

        let greeted = async {
            let mut connection =
                BufReader::new(tls::connect(connection, config, self.peer_name.clone()).await?);
            // In TLS 1.3, the peer verifies this server's certificate only after the handshake has
            // completed on this side. So wait for the peer's HTTP/2 settings, which it sends as
            // soon as it accepts the certificate.
            match connection.fill_buf().await {
                Ok([]) => Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the peer closed the connection",
                )),
                Ok(_) => Ok(Box::new(connection) as Connection),
                Err(error) => Err(tls::in_words(error)),
            }
        };

        match greeted.await {
            Err(error) if self.is_optional => {
                // Do not reword: the documentation tells operators to search for this text.
                tracing::warn!(address, %error, "a peer is reached without TLS");
                net.dial(address).await
            }
            greeted => greeted,
        }
    }

    async fn accept(
        self: Arc<Self>,
        mut stream: Connection,
        callers: Callers,
        remote: RemoteEnd,
    ) -> io::Result<Connection> {
        if self.is_optional {
            let mut peeked = BufReader::with_capacity(1, stream);
            let is_tls = peeked.fill_buf().await?.first() == Some(&TLS_HANDSHAKE);
            stream = Box::new(peeked);
            if !is_tls {
                return Ok(stream);
            }
        }

        let configs = self.directory.in_use();
        let config = match callers {
            Callers::Clients => configs.accept_clients.clone(),
            Callers::Peers => configs.accept.clone(),
            Callers::Anybody => configs.accept_anybody.clone(),
        };
        let stream = match TlsAcceptor::from(config).accept(stream).into_fallible().await {
            Ok(stream) => stream,
            Err((error, mut stream)) => {
                // Drain the connection, so that the remote end receives the TLS alert with the
                // cause. Closing a connection with unread data makes TCP reset it, which could
                // discard the alert.
                let _ = stream.shutdown().await;
                let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
                return Err(error);
            }
        };

        let presented =
            stream.get_ref().1.peer_certificates().and_then(<[CertificateDer<'_>]>::split_first);
        if callers == Callers::Clients
            && let Some((own, intermediates)) = presented
        {
            let verify = |at| configs.clients.verify_client_cert(own, intermediates, at);
            self.seen.note(own, || client_certificates::expiry(verify));
        }

        let names = presented.map(|(own, _)| names(own));
        // DNS names are case-insensitive. Wildcards are deliberately not expanded, so that a client
        // with a wildcard certificate cannot pass as a peer.
        let is_peers = |name: &String| name.eq_ignore_ascii_case(&self.peer_name.to_str());
        if callers == Callers::Peers && !names.iter().flatten().any(is_peers) {
            let error =
                format!("the peer's certificate is not valid for {}", self.peer_name.to_str());
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, error));
        }

        // Cannot fail, because each connection has only one handshake.
        let _ = remote.certificate.set(names);
        Ok(Box::new(stream))
    }
}

fn reloader(path: &Path, directory: Arc<TlsDirectory<NodeTlsConfigs>>) -> Arc<Reloader> {
    let read_from = path.to_owned();
    let mut last_read = None;
    let mut logged_end = None;
    Reloader::new("tls", path, FileState::Valid, move || {
        // A partly copied `ca.crt` or `crl.pem` can be valid, so wait until the files have settled.
        let files = TlsFiles::read(&read_from);
        if let Ok(files) = &files
            && last_read.as_ref() != Some(files)
        {
            last_read = Some(files.clone());
            return FileState::Changing;
        }

        if let Err(rejected) = directory.reload(files) {
            return FileState::Invalid { prevents_start: !rejected.would_open };
        }

        // A reload does not validate unchanged files again, because large CRLs are slow.
        match directory.in_use().chain_end {
            Some(end) if end < UnixTime::now().as_secs() => {
                if logged_end.replace(end) != Some(end) {
                    tracing::warn!(
                        "tls.crt has expired; replace it before you restart this server"
                    );
                }
                FileState::Expired
            }
            _ => FileState::Valid,
        }
    })
}

/// Classifies a handshake as one of the [`RESULTS`].
fn result(accepted: &io::Result<Connection>, remote: &RemoteEnd) -> &'static str {
    let Err(error) = accepted else {
        return if remote.certificate.get().is_some() { "ok" } else { "no_tls" };
    };
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::InvalidMessage(_)) => "no_tls",
        Some(Error::InvalidCertificate(_) | Error::NoCertificatesPresented) => "certificate",
        Some(Error::AlertReceived(_)) => "refused",
        None if error.kind() == io::ErrorKind::PermissionDenied => "certificate",
        _ => "broken",
    }
}

impl fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeTls").field("peer_name", &self.peer_name).finish_non_exhaustive()
    }
}

impl NodeTlsConfigs {
    /// Fails if other servers would reject this server's certificate. If `has_tokens` is set,
    /// clients may present an auth token instead of a certificate.
    fn new(
        files: &TlsFiles,
        peer_name: &ServerName<'_>,
        has_tokens: bool,
        seen: &Arc<SeenCertificates>,
    ) -> io::Result<Arc<NodeTlsConfigs>> {
        let missing = || {
            io::Error::new(io::ErrorKind::NotFound, "a server requires both tls.crt and tls.key")
        };
        let (chain, key) = files.identity()?.ok_or_else(missing)?;
        let (own, intermediates) = chain.split_first().ok_or_else(missing)?;

        let clients = files.client_verifier(true)?;
        let now = UnixTime::now();
        let servers = files.server_verifier()?;
        let as_server = servers.verify_server_cert(own, intermediates, peer_name, &[], now);
        as_server.map_err(|error| tls::wrong_certificate(&error))?;

        let chain_end = client_certificates::expiry(|at| {
            servers.verify_server_cert(own, intermediates, peer_name, &[], at)
        });
        let ca_end = ca_expiry(&files.authorities()?, &chain, &*servers, peer_name);
        let certificate_end = [chain_end, ca_end].into_iter().flatten().min();

        let as_client = clients.verify_client_cert(own, intermediates, now);
        as_client.map_err(|error| tls::wrong_certificate(&error))?;

        let accept = |callers: Arc<dyn ClientCertVerifier>, protocols: &[&[u8]]| {
            let accept = ServerConfig::builder_with_provider(tls::provider());
            let accept = accept.with_protocol_versions(&[&TLS13]).map_err(io::Error::other)?;
            let accept = accept.with_client_cert_verifier(Arc::new(NameRecorder {
                verifier: callers,
                seen: seen.clone(),
            }));
            let mut accept =
                accept.with_single_cert(chain.clone(), key.clone_key()).map_err(tls::wrong_key)?;
            accept.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
            accept.session_storage = Arc::new(NoServerSessionStorage {});
            accept.send_tls13_tickets = 0;
            io::Result::Ok(Arc::new(accept))
        };

        Ok(Arc::new(NodeTlsConfigs {
            accept: accept(clients.clone(), &[HTTP2])?,
            accept_clients: accept(files.client_verifier(!has_tokens)?, &[HTTP2, HTTP1])?,
            // Prefer HTTP/1. The HTTP port closes connections after a while, and with HTTP/2, a
            // Prometheus scrape that starts at that moment fails.
            accept_anybody: accept(WebPkiClientVerifier::no_client_auth(), &[HTTP1, HTTP2])?,
            dial: files.client_config()?,
            clients,
            own: own.clone(),
            chain_end,
            certificate_end,
        }))
    }
}

#[derive(Debug)]
struct TlsNet {
    net: Arc<dyn Net>,
    tls: Arc<NodeTls>,
}

impl Net for TlsNet {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(self.tls.dial(&*self.net, address))
    }

    fn is_refused<'a>(&'a self, address: &'a str) -> BoxFuture<'a, bool> {
        self.net.is_refused(address)
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        self.net.resolve(address)
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>> {
        self.net.listen(address)
    }
}

struct TlsPort {
    port: Box<dyn Listen>,
    tls: Arc<NodeTls>,
    callers: Callers,
    queue: HandshakeQueue,
}

impl Listen for TlsPort {
    fn address(&self) -> String {
        self.port.address()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Connection, RemoteEnd)>> {
        Box::pin(async move {
            let (stream, remote) = self.port.accept().await?;
            let tls = self.tls.clone();
            let callers = self.callers;
            let from = remote.clone();
            let accepted = tls.clone().accept(stream, callers, remote.clone());

            let queued = self.queue.join();
            let accepted = futures_util::future::lazy(|_| queued.start()).and_then(|()| accepted);

            let handshake = async move {
                // A handshake that times out is dropped, and must be counted too.
                let mut outcome =
                    DropGuard::new("broken", |outcome| tls.count_handshake(callers, outcome));
                let threads = match callers {
                    Callers::Clients => Some(&tls.for_clients),
                    Callers::Anybody => Some(&tls.for_probes),
                    Callers::Peers => None,
                };

                let accepted = with_presented_names(accepted);
                let (accepted, presented) = match threads {
                    Some(threads) => {
                        threads.spawn(accepted).await.unwrap_or_else(|end| (Err(end.into()), None))
                    }
                    None => accepted.await,
                };
                *outcome = result(&accepted, &from);

                accepted.map_err(|error| {
                    let error = tls::in_words(error);
                    let address = from.address.map(tracing::field::display);
                    // Warn only about certificate problems. The other failures are TCP health
                    // checks and broken connections.
                    if ["certificate", "refused"].contains(&*outcome)
                        && let Some(left_out) = tls.rejection_log.pass()
                    {
                        let names = presented.map(|names| names.join(", "));
                        tracing::warn!(
                            target: AUDIT,
                            address,
                            names,
                            left_out,
                            %error,
                            "a TLS handshake failed"
                        );
                    } else {
                        tracing::debug!(address, %error, "TLS handshake failed");
                    }
                    error
                })
            };

            let connection = HandshakingConnection::Handshake(handshake.boxed());
            Ok((Box::new(connection) as Connection, remote))
        })
    }
}

/// A connection that performs the TLS handshake on its first read or write. The connection's own
/// task therefore drives the handshake, and a slow client does not block the accept loop.
enum HandshakingConnection {
    Handshake(BoxFuture<'static, io::Result<Connection>>),
    Open(Connection),
}

impl HandshakingConnection {
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut Connection>>> {
        if let HandshakingConnection::Handshake(handshake) = self {
            let done = ready!(handshake.poll_unpin(cx));
            // After a failed handshake, further reads return EOF.
            let (open, failed) = match done {
                Ok(connection) => (connection, None),
                Err(error) => (Box::new(tokio::io::empty()) as Connection, Some(error)),
            };
            *self = HandshakingConnection::Open(open);
            if let Some(error) = failed {
                return Poll::Ready(Err(error));
            }
        }

        match self {
            HandshakingConnection::Open(connection) => Poll::Ready(Ok(Pin::new(connection))),
            HandshakingConnection::Handshake(_) => unreachable!("the handshake has completed"),
        }
    }
}

impl AsyncRead for HandshakingConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_read(cx, buf)
    }
}

impl AsyncWrite for HandshakingConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_flush(cx)
    }

    /// Does not wait for an incomplete handshake.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            HandshakingConnection::Handshake(_) => Poll::Ready(Ok(())),
            HandshakingConnection::Open(connection) => Pin::new(connection).poll_shutdown(cx),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write_vectored(cx, bufs)
    }

    /// The HTTP server calls this before the TLS stream exists. That stream always supports
    /// vectored writes.
    fn is_write_vectored(&self) -> bool {
        true
    }
}
