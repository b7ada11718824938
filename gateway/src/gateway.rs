//! Starts a gateway, accepts its clients, and shuts it down.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use raftlock::environment::Connection;
use raftlock::tls::{self, TlsDirectory, TlsFiles};
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, coop};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::admission::Admission;
use crate::arrival::{ArrivalClock, Watermark};
use crate::cluster::{Dialer, Health, PATIENCE, Releaser, Servers};
use crate::connection::{self, HANDSHAKE_LIMIT};
use crate::listener::{Accepted, Listener, PendingListener, ca_only_config, server_config};
use crate::logins::Logins;
use crate::order::Order;
use crate::recent::RecentGrants;
use crate::rejection::{Rejection, RejectionLog};
use crate::script::Scripts;
use crate::session::{Session, Shared};
use crate::settings::{Settings, StartError};
use crate::window::PIPELINED_KEYS_MAX;

/// The pause after `accept` fails, usually for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long a shutdown waits for running commands and background releases.
const SHUTDOWN_LIMIT: Duration = PATIENCE.saturating_add(Duration::from_secs(1));

/// A gateway that is listening.
pub struct Gateway {
    listener: Listener,
    watermark: Watermark,
    tls: Option<Arc<TlsDirectory<ServerConfig>>>,
    connections_max: usize,
    shared: Arc<Shared>,
}

impl Gateway {
    /// Opens the listening socket. On a loopback address or a Unix socket, this does not need
    /// the cluster.
    ///
    /// # Errors
    /// A setting is invalid, or it would let clients on other machines use locks without a
    /// valid password.
    pub async fn bind(settings: Settings) -> Result<Gateway, StartError> {
        let Settings { listen, mut environment, .. } = settings;
        let tls =
            settings.listen_tls.map(|directory| TlsDirectory::open(&directory, server_config));
        let tls = tls.transpose().map_err(|error| StartError::Tls("--listen-tls", error))?;

        let watermark = Watermark::new();
        let cannot_listen = |error| StartError::Listen(listen.clone(), error);
        let listener = PendingListener::new(&listen).await.map_err(cannot_listen)?;
        let is_public = listener.is_public();
        if is_public && tls.is_none() && !settings.insecure {
            return Err(StartError::NeedsTls(listen));
        }

        if is_public && environment.auth_token.take().is_some() {
            tracing::warn!(
                "ignoring the gateway's auth token: on a non-loopback address, each client sends its own"
            );
        }

        if let Some(directory) = &settings.tls {
            let build_config = if is_public { ca_only_config } else { TlsFiles::client_config };
            let certificates = TlsDirectory::open(directory, build_config)
                .map_err(|error| StartError::Tls("--tls", error))?;
            environment.dial = tls::over(environment.dial, certificates);
        }
        let dialer = Dialer { environment, has_tls: settings.tls.is_some(), is_public };
        let servers = Arc::new(Servers::new(settings.endpoints, dialer));
        if is_public {
            servers.check_acl_files().await?;
        }

        let listener = listener.open().map_err(cannot_listen)?;
        let shared = Arc::new(Shared {
            health: Health::new(servers.clone()),
            servers,
            scripts: Arc::new(Scripts::new()),
            pipelined: Arc::new(Semaphore::new(PIPELINED_KEYS_MAX)),
            admission: Admission::new(),
            order: Arc::new(Order::new()),
            releaser: Releaser::default(),
            grants: RecentGrants::default(),
            logins: Logins::default(),
            log: RejectionLog::default(),
            ttl_if_missing: settings.ttl_if_missing,
            is_public,
            is_sentinel: false.into(),
        });
        Ok(Gateway { listener, watermark, tls, connections_max: settings.connections_max, shared })
    }

    /// Returns `IP:PORT`, or the path of the Unix socket.
    pub fn address(&self) -> String {
        self.listener.address()
    }

    /// Serves clients until `shutdown` completes, then finishes their running commands. Locks stay
    /// held: their clients can renew and release them through any gateway. Dropping the future
    /// closes all connections immediately.
    pub async fn serve(self, shutdown: impl Future<Output = ()>) {
        let mut shutdown = pin!(shutdown);
        let stop = CancellationToken::new();
        let mut connections = JoinSet::new();
        let _advancing = AbortOnDropHandle::new(tokio::spawn(self.watermark.clone().advance()));
        let _resending = self.shared.releaser.stop_on_drop();
        let mut backlog = ArrivalClock::new(self.watermark.clone());

        for id in 1.. {
            let accepted = tokio::select! {
                () = &mut shutdown => break,
                accepted = self.accept(&mut backlog) => accepted,
            };
            while connections.try_join_next().is_some() {}
            match accepted {
                Ok((stream, addresses)) => {
                    let session = Session::new(self.shared.clone(), id, addresses);
                    if connections.len() < self.connections_max {
                        connections.spawn(serve_client(
                            stream,
                            backlog.clone(),
                            self.tls.clone(),
                            session,
                            stop.clone(),
                        ));
                    } else {
                        self.turn_away(stream, &session);
                    }
                }
                Err(error) => {
                    self.shared.log.note(
                        "unknown",
                        &Rejection::Refused(format!("cannot accept a connection: {error}")),
                    );
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }

        drop(self.listener);
        stop.cancel();
        let finish = async {
            while connections.join_next().await.is_some() {}
            self.shared.releaser.finish().await;
        };
        let _ = timeout(SHUTDOWN_LIMIT, finish).await;
    }

    /// Accepts the next connection. Requests can arrive while a connection waits in the accept
    /// queue, so `backlog` records when that queue was last empty, as a lower bound on their
    /// arrival time.
    async fn accept(&self, backlog: &mut ArrivalClock) -> Accepted {
        coop::consume_budget().await;
        if let Some(accepted) = coop::unconstrained(self.listener.accept()).now_or_never() {
            return accepted;
        }
        let accepted = self.listener.accept().await;
        *backlog = ArrivalClock::new(self.watermark.clone());
        accepted
    }

    fn turn_away(&self, mut stream: Connection, session: &Session) {
        let why = format!(
            "the gateway has reached its limit of {} connections; run more gateways",
            self.connections_max
        );
        let reply = session.reject(&Rejection::Refused(why));
        if self.tls.is_none() {
            let mut output = Vec::new();
            reply.encode(session.protocol, &mut output);
            tokio::spawn(async move { stream.write_all(&output).await });
        }
    }
}

async fn serve_client(
    mut stream: Connection,
    clock: ArrivalClock,
    tls: Option<Arc<TlsDirectory<ServerConfig>>>,
    mut session: Session,
    stop: CancellationToken,
) {
    if let Some(certificates) = tls {
        let handshake = timeout(
            HANDSHAKE_LIMIT,
            TlsAcceptor::from(certificates.current().await).accept(stream),
        );
        stream = match Box::pin(handshake).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(stream) => {
                session.tls_name = stream.get_ref().1.server_name().map(str::to_owned);
                Box::new(stream)
            }
            // TCP health checks disconnect without a handshake.
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return,
            Err(error) => {
                session.reject(&Rejection::Refused(format!(
                    "TLS handshake failed: {}",
                    tls::in_words(error)
                )));
                return;
            }
        };
    }

    connection::serve(stream, clock, session, &stop).await;
}

impl fmt::Debug for Gateway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gateway").field("address", &self.address()).finish_non_exhaustive()
    }
}
