//! A server's lifecycle, from opening its data directory to graceful shutdown.
//!
//! [`Node::start`] opens the store and binds the ports before it returns, so it reports those
//! errors directly. A background task then finds the cluster and its leader. Until there is a
//! leader, requests fail with `UNAVAILABLE`.
//!
//! A graceful shutdown closes the in-process client, which waits for releases, and transfers
//! leadership. It then asks other clients to switch servers and briefly waits for them, closes the
//! ports, stops Raft, and checkpoints and closes the store. A server never exits the process:
//! [`Node::failed`] reports fatal errors.

pub(crate) mod builder;
pub(crate) mod coordinator;
mod copy_check;
mod disk;
mod disk_health;
mod disk_space;
mod http_port;
mod in_process;
mod leave;
mod lifecycle;
mod metrics;
mod overruns;
mod own_runtime;
mod placement;
mod ports;
mod route;
mod starvation;
mod version_check;

use std::any::Any;
use std::ops::RangeInclusive;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lock_table::RULES_SERVED;
use raftlock::Client;
use raftlock_proto::v1::StatusResponse;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::api::admin::AdminService;
use crate::api::edge::Edge;
pub use crate::api::log_level::LogControl;
use crate::api::log_level::LogLevel;
use crate::api::middleware::call_metrics::CallCounts;
use crate::api::peer::PeerService;
use crate::api::ports::connection_limits::Gate;
use crate::auth::Acl;
use crate::cluster::bootstrap::Bootstrap;
use crate::cluster::bootstrap::ignore_former_peers;
use crate::cluster::members::roster::Roster;
use crate::cluster::members::{MemberEvents, MemberView};
use crate::config::{Config, ConfigError};
use crate::net::dns_cache::DnsCache;
use crate::net::tls::{Callers, NodeTls};
use crate::net::{Listen, Net, TcpNet};
#[doc(hidden)]
pub use crate::observers::{Applied, Witness};
use crate::peers::identity::Boot;
use crate::peers::versions::PeerTooOld;
use crate::proposer::Proposer;
use crate::raft::Member;
use crate::raft::leadership::rank::Ranks;
use crate::store::{DiskSpace, FreeSpace, Store, StoreError, WriterMode};
use crate::system::advice::CHECK_QUORUM_FIRST;
use crate::system::clock::{Clock, SystemClock};
use crate::system::connection_threads::ConnectionThreads;
use crate::system::threads::DedicatedRuntime;
use copy_check::check_not_a_copy;
use disk::{check_cluster_name, check_may_restart, next_boot, open_store};
use http_port::HttpEndpoints;
use in_process::InProcessClient;
use lifecycle::NodeTask;
use ports::{listen, serve_peers, serve_public};
use version_check::check_peer_versions;

/// How long clients get to move their streams to other servers when the server stops.
const DRAIN_LIMIT: Duration = Duration::from_secs(3);

/// A server's external dependencies. Pass `Environment::default()`, which uses the operating
/// system.
#[derive(Clone, Debug)]
pub struct Environment {
    /// Lets `raftlock log-level` change this process's log level. With `None`, the server rejects
    /// such requests.
    pub log_control: Option<Arc<dyn LogControl>>,
    /// The network.
    #[doc(hidden)]
    pub net: Arc<dyn Net>,
    /// The clock.
    #[doc(hidden)]
    pub clock: Arc<dyn Clock>,
    /// The name of a registered SQLite VFS to use instead of the operating system's file system.
    #[doc(hidden)]
    pub vfs: Option<String>,
    /// Where the store's writers run.
    #[doc(hidden)]
    pub writer: WriterMode,
    /// Measures free disk space.
    #[doc(hidden)]
    pub space: Arc<dyn FreeSpace>,
    /// Observes log entries as they are applied.
    #[doc(hidden)]
    pub witness: Option<Arc<dyn Witness>>,
    /// The state machine versions under which the server serves. It reports the newest to its peers.
    #[doc(hidden)]
    pub rules: RangeInclusive<u32>,
    /// Whether the server has its own process, so that no application blocks its thread. Only then
    /// can it tell that it is starved of CPU time.
    #[doc(hidden)]
    pub has_own_process: bool,
}

impl Default for Environment {
    fn default() -> Self {
        Environment {
            log_control: None,
            net: Arc::new(TcpNet),
            clock: SystemClock::shared(),
            vfs: None,
            writer: WriterMode::Thread,
            space: Arc::new(DiskSpace),
            witness: None,
            rules: RULES_SERVED,
            has_own_process: false,
        }
    }
}

/// Why a server failed to start or stopped serving.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NodeError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The disk failed, or its data is corrupt.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The server cannot listen on a port.
    #[error("{field}: cannot listen on {address}: {source}")]
    Listen {
        /// The setting that contains the address, named like its command-line flag.
        field: &'static str,
        /// The address.
        address: String,
        /// The operating system's error.
        source: Arc<std::io::Error>,
    },
    /// The server's identity cannot be read from the data directory.
    #[error(
        "cannot read the {what} stored in the data directory: replace this server. {CHECK_QUORUM_FIRST}"
    )]
    Identity {
        /// The name of the unreadable value.
        what: &'static str,
    },
    /// Raft stopped because of an invariant violation or a disk failure.
    #[error("Raft stopped: {0}")]
    Raft(String),
    /// The data directory is stale: a member has seen a newer state of it, another server is running
    /// on a copy of it, or it has replaced a member's lost directory. Restarting does not help,
    /// unless the message says so. Empty the directory only if the other servers have a quorum.
    #[error("{0}")]
    StaleStorage(String),
    /// Another server of the cluster is running a release that is too old to work with this one.
    #[error("{0}")]
    PeerTooOld(String),
    /// This server's lock table has diverged from the leader's.
    #[error(
        "state divergence after log entry {index}: this server's lock table differs from that of the \
         leader {leader} (hash {ours:#018x} here, {theirs:#018x} on the leader). Either one may be \
         wrong. If the other followers keep running, they agree with the leader: replace this server. If \
         they also stop with this error, the leader is wrong: stop the leader, restart the \
         followers, and then replace the old leader. {CHECK_QUORUM_FIRST}"
    )]
    Diverged {
        /// The index of the log entry after which the tables differ.
        index: u64,
        /// The leader, identified by name if known.
        leader: String,
        /// The running hash of this server's lock table.
        ours: u64,
        /// The running hash of the leader's lock table.
        theirs: u64,
    },
    /// The server asked to leave, but the cluster did not remove it in time.
    #[error(
        "timed out waiting for the cluster to remove this server: remove it with `raftlock members remove`"
    )]
    NotRemoved,
    /// The server was removed from the cluster or has left it.
    #[error(
        "this server is no longer a member of its cluster: it was removed or has left. To rejoin, check \
         with `raftlock health` that the cluster is serving. Then empty this server's data directory, and \
         start it with --seeds set to a current member"
    )]
    Removed,
    /// The operating system could not provide a thread or another resource that an embedded
    /// server needs.
    #[error("failed to allocate an operating system resource: {0}")]
    System(#[source] Arc<std::io::Error>),
    /// A server task panicked, which is a bug. Reported only if panics unwind; otherwise the
    /// process aborts.
    #[error("a server task panicked: {0}")]
    Panicked(String),
}

impl From<PeerTooOld> for NodeError {
    fn from(error: PeerTooOld) -> NodeError {
        NodeError::PeerTooOld(error.to_string())
    }
}

impl NodeError {
    /// Whether the server may still write in order to close its store cleanly. True if the disk and
    /// its data are intact, and the server merely cannot take part in its cluster.
    fn leaves_the_disk_sound(&self) -> bool {
        matches!(self, NodeError::Removed | NodeError::StaleStorage(_) | NodeError::PeerTooOld(_))
    }
}

/// A running server.
///
/// Use [`Node::builder`] to embed one in your application. It runs on its own threads and never
/// exits the process: after a fatal error, [`Node::failed`] returns the cause, and all guards of
/// its [client](Node::client) are lost. Stop it with [`Node::shutdown`]. Dropping a `Node` is
/// equivalent to a crash: its locks are freed when their leases expire.
pub struct Node {
    admin: AdminService,
    store: Store,
    failed: watch::Receiver<Option<NodeError>>,
    stop: CancellationToken,
    ports: CancellationToken,
    tasks: JoinSet<()>,
    /// The address of the HTTP port, and the task that serves it until the server is dropped, even
    /// after a failure.
    http: Option<(String, AbortOnDropHandle<()>)>,
    in_process: Arc<InProcessClient>,
    _connection_threads: ConnectionThreads,
    /// Must be the last field, so that it is dropped last: dropping the runtime cancels its tasks.
    runtime: Option<DedicatedRuntime>,
}

impl Node {
    /// Opens the data directory, binds the ports, and starts looking for the cluster.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, the disk or a port is unusable, the data directory is
    /// a copy of a running server's, or a running peer is too old. A failed start may have written
    /// to the data directory, but has no other effect.
    pub fn start(
        config: Config,
        environment: Environment,
    ) -> BoxFuture<'static, Result<Node, NodeError>> {
        // The future is boxed so that the Raft code is compiled once, in this crate. With an
        // `async fn`, each crate that starts a server would compile it again.
        Box::pin(Self::open(config, environment))
    }

    async fn open(config: Config, mut environment: Environment) -> Result<Node, NodeError> {
        config.validate()?;
        let thread_count = config.threads - 1;
        let threads = ConnectionThreads::start(thread_count)
            .map_err(|error| NodeError::System(Arc::new(error)))?;

        let tls = NodeTls::open(&config, thread_count.max(1))?;
        let acl = Acl::open(&config, environment.clock.clone())?;
        let store = open_store(&config, &environment).await?;
        if config.bootstrap_expect == Some(1) {
            ignore_former_peers(&store).await?;
        }
        check_may_restart(&store)?;

        let listen_net = environment.net.clone();
        environment.net = peer_net(listen_net.clone(), tls.as_ref());
        let (copy_check, version_check) = tokio::join!(
            check_not_a_copy(&store, environment.net.clone()),
            check_peer_versions(&config, &store, &environment.net, *environment.rules.start()),
        );
        if let Err(error) = copy_check.and(version_check) {
            store.close().await?;
            return Err(error);
        }

        let listeners = Listeners::bind(&config, tls.as_ref(), &*listen_net).await?;
        let rules = *environment.rules.end();
        let (bootstrap, boot) =
            load_identity(&config, &store, &listeners, tls.as_deref(), rules).await?;

        let admin = AdminService {
            bootstrap: bootstrap.clone(),
            edge: Edge::new(),
            proposer: Proposer::default(),
            roster: Roster::default(),
            ranks: Arc::new(Ranks::new(config.last_resort_leader)),
            pace: Arc::default(),
            timing: Arc::default(),
            rules: Arc::default(),
            raft: Arc::default(),
            acl: acl.clone(),
            tls,
            log_level: Arc::new(LogLevel::new(environment.log_control.clone())),
            election_max: config.election_max,
        };

        let peers = PeerService::new(bootstrap, acl);
        let connection_threads = threads.runtimes();
        let stop = CancellationToken::new();
        let peer_port_address = listeners.peer_port.address();
        let life = NodeTask {
            boot,
            peer_port_address,
            store,
            admin,
            peers,
            config,
            environment,
            connection_threads,
            stop,
        };
        Ok(Self::spawn_tasks(life, listeners, threads))
    }

    /// Starts serving the ports, and looking for the cluster.
    fn spawn_tasks(life: NodeTask, listeners: Listeners, threads: ConnectionThreads) -> Node {
        let Listeners { client_port, peer_port, http_port } = listeners;
        let NodeTask { config, environment, peers, .. } = &life;
        let admin = life.admin.clone();
        let store = life.store.clone();
        let stop = life.stop.clone();
        let acl = &admin.acl;
        let ports = CancellationToken::new();

        let (fail, failed) = watch::channel(None);
        let peer_address = &admin.bootstrap.me().1.peer_address;
        let (in_process, in_process_port) =
            InProcessClient::new(&config.node_name, peer_address, config.default_ttl);

        let mut tasks = JoinSet::new();
        let gates = [Gate::public(), Gate::peers(), Gate::http()];
        let calls = Arc::<CallCounts>::default();
        let in_process_port = (in_process_port, Gate::public(), None);
        let public = client_port.map(|port| (port, gates[0].clone(), acl.clone()));
        for (port, gate, acl) in [Some(in_process_port), public].into_iter().flatten() {
            let admin = admin.clone();
            let calls = calls.clone();
            let port = (port, gate);
            let threads = threads.runtimes();
            tasks.spawn(serve_public(
                admin,
                acl,
                calls,
                config.reflection,
                port,
                threads,
                ports.clone(),
            ));
        }

        // One task per file, so that a read that hangs does not delay the others.
        let inline = !matches!(environment.writer, WriterMode::Thread);
        for file in admin.reloaders() {
            let reloading = stop.clone().run_until_cancelled_owned(file.clone().run(inline));
            tasks.spawn(async move { _ = reloading.await });
        }
        if let Some(acl) = acl.clone() {
            let stop = stop.clone();
            tasks.spawn(async move {
                stop.run_until_cancelled(acl.jwts().forget_expired()).await;
            });
        }

        let peer_port = (peer_port, gates[1].clone());
        tasks.spawn(serve_peers(
            peers.clone(),
            admin.clone(),
            peer_port,
            threads.runtimes(),
            ports.clone(),
        ));

        let http = http_port.map(|port| {
            let admin = admin.clone();
            let failed = failed.clone();
            let stop = stop.clone();
            let fsync_times = store.fsync_times();
            let endpoints = HttpEndpoints {
                admin,
                fsync_times,
                failed,
                stop,
                gates,
                calls,
                connection_threads: threads.runtimes(),
            };
            (port.address(), AbortOnDropHandle::new(tokio::spawn(endpoints.serve(port))))
        });

        let at_the_end = (admin.edge.clone(), in_process.clone());
        tasks.spawn(async move {
            let lived = AssertUnwindSafe(life.run()).catch_unwind().await;
            let lived = lived.unwrap_or_else(|panic| Err(NodeError::Panicked(panic_text(&*panic))));
            if let Err(error) = lived {
                let (edge, in_process) = at_the_end;
                edge.stop();
                // Publish the reason first, so that a caller that finds the client closed can
                // read it.
                fail.send_replace(Some(error));
                in_process.close().await;
            }
        });

        Node {
            admin,
            store,
            failed,
            stop,
            ports,
            tasks,
            http,
            in_process,
            _connection_threads: threads,
            runtime: None,
        }
    }

    /// Returns an SDK client connected to this server in-process. The server forwards the client's
    /// requests to the leader over the peer port. The owner of the client's locks is the server's
    /// name. Every call returns the same client, so closing it affects all of its users.
    /// [`Node::shutdown`] also closes it.
    ///
    /// As with any client, a guard is lost if its lease cannot be renewed in time. It is also lost
    /// immediately if the server fails.
    ///
    /// # Panics
    /// Panics if the server was started with [`Node::start`] and the operating system cannot start
    /// a thread. A server from [`Node::builder`] creates its client at startup.
    pub fn client(&self) -> Client {
        self.in_process.client().expect("failed to start the client's thread")
    }

    /// Returns the cluster's members as seen by this server, ordered by ID. Empty until the server
    /// belongs to a cluster.
    pub fn members(&self) -> Vec<MemberView> {
        self.admin.roster.views().borrow().clone()
    }

    /// Returns a stream of membership changes, starting with one `Joined` for each current member.
    /// The stream closes when the server stops.
    pub fn member_events(&self) -> MemberEvents {
        MemberEvents::new(self.admin.roster.views())
    }

    /// Returns the address for clients, or an empty string if the server has no client port.
    pub fn client_address(&self) -> &str {
        &self.admin.bootstrap.me().1.client_address
    }

    /// Returns the address for other servers.
    pub fn peer_address(&self) -> &str {
        &self.admin.bootstrap.me().1.peer_address
    }

    /// Returns the address for health probes and metrics, if that port is open.
    pub fn http_address(&self) -> Option<&str> {
        self.http.as_ref().map(|(address, _)| address.as_str())
    }

    /// Returns this server's view of itself and the cluster. Performs no I/O.
    pub fn status(&self) -> StatusResponse {
        self.admin.status_now()
    }

    /// Waits until this server can serve requests, which requires a known and reachable leader.
    /// Cancel safe.
    pub async fn ready(&self) {
        self.until_ready().await;
    }

    /// Like [`Node::ready`], but does not borrow `self`. Never resolves if the server stops first.
    pub(crate) fn until_ready(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut route = self.admin.edge.watch_route();
        async move {
            let ready =
                route.wait_for(|route| !matches!(route, crate::api::edge::Route::Nowhere(_)));
            if ready.await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Waits for a fatal error and returns it. Cancel safe.
    pub async fn failed(&self) -> NodeError {
        first_some(&mut self.failed.clone()).await
    }

    /// Shuts down gracefully. Closes the [client](Node::client), which marks its guards as lost and
    /// waits for their release. A lock that is not released by then expires. Then transfers
    /// leadership and lets other clients switch servers. After a disk or Raft failure, nothing more is written.
    ///
    /// If the disk is responsive, this takes at most 5 s for [`Client::close`], plus three times
    /// the maximum election timeout, 3 s for other clients to disconnect, and 1 s for the
    /// remaining steps.
    ///
    /// # Cancel safety
    /// Dropping the future stops the server as if it had crashed.
    pub async fn shutdown(mut self) {
        self.stop_serving().await;
    }

    /// Like [`Node::shutdown`], but keeps the HTTP port open until the `Node` is dropped, so that a
    /// failed server can still report why it is not ready.
    pub async fn stop_serving(&mut self) {
        let disk_is_sound =
            self.failed.borrow().as_ref().is_none_or(NodeError::leaves_the_disk_sound);
        if self.failed.borrow().is_none() {
            self.admin.ranks.note_stopping();
            self.in_process.close().await;
            if let Some(raft) = self.admin.raft.get() {
                self.admin.proposer.hand_over_before_stop(raft, self.admin.election_max).await;
            }
            self.admin.edge.drain();
            self.streams_gone().await;
        }

        self.admin.edge.stop();
        self.stop.cancel();
        self.ports.cancel();
        if let Some(raft) = self.admin.raft.get() {
            raft.shutdown().await;
            raft.machine().past().close().await;
        }

        let ended = async { while self.tasks.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(Duration::from_secs(1), ended).await;
        self.tasks.abort_all();

        if disk_is_sound && let Err(error) = self.store.close().await {
            tracing::error!(%error, "failed to close the store");
        }
        tracing::info!("server stopped");
    }

    /// Simulates a crash: stops without writing anything or notifying clients and other servers.
    /// For tests.
    pub async fn abandon(mut self) {
        self.store.abandon();
        // A real crash would close all connections. To simulate that, stop the tasks that
        // serve them.
        self.admin.edge.stop();
        self.stop.cancel();
        self.ports.cancel();
        self.tasks.shutdown().await;
        if let Some(raft) = self.admin.raft.get() {
            raft.shutdown().await;
        }
    }

    async fn streams_gone(&self) {
        let gone = async {
            while self.admin.edge.stream_count() > 0 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let _ = tokio::time::timeout(DRAIN_LIMIT, gone).await;
    }
}

/// The ports that a server has bound, but does not serve yet.
struct Listeners {
    client_port: Option<Box<dyn Listen>>,
    peer_port: Box<dyn Listen>,
    http_port: Option<Box<dyn Listen>>,
}

impl Listeners {
    async fn bind(
        config: &Config,
        tls: Option<&Arc<NodeTls>>,
        net: &dyn Net,
    ) -> Result<Listeners, NodeError> {
        let mut client_port = match config.public_port {
            true => Some(listen(net, "listen", &config.listen).await?),
            false => None,
        };
        let mut peer_port = listen(net, "peer-listen", &config.peer_listen).await?;
        let mut http_port = http_port::open(net, &config.http_listen).await?;

        if let Some(tls) = tls {
            client_port = client_port.map(|port| tls.listen(port, Callers::Clients));
            peer_port = tls.listen(peer_port, Callers::Peers);
            http_port = http_port.map(|port| tls.listen(port, Callers::Anybody));
        }
        Ok(Listeners { client_port, peer_port, http_port })
    }
}

/// Adds a DNS cache and TLS to the connections that `net` dials.
fn peer_net(net: Arc<dyn Net>, tls: Option<&Arc<NodeTls>>) -> Arc<dyn Net> {
    let net: Arc<dyn Net> = Arc::new(DnsCache::new(net));
    match tls {
        Some(tls) => tls.net(net),
        None => net,
    }
}

/// Reads this server's ID and cluster from the store, and records a new boot.
async fn load_identity(
    config: &Config,
    store: &Store,
    listeners: &Listeners,
    tls: Option<&NodeTls>,
    rules: u32,
) -> Result<(Arc<Bootstrap>, Boot), NodeError> {
    let Listeners { client_port, peer_port, http_port } = listeners;
    let (id, boot) = next_boot(store).await?;

    let reached_at = |given: &Option<String>, port: &dyn Listen| {
        given.clone().unwrap_or_else(|| config.without_wildcard(&port.address()))
    };
    let client_address = client_port.as_deref().map(|port| reached_at(&config.advertise, port));
    if let Some(tls) = tls
        && let Some(address) = &client_address
    {
        tls.check_address(address);
    }
    let member = Member {
        name: config.node_name.clone(),
        peer_address: reached_at(&config.peer_advertise, &**peer_port),
        client_address: client_address.unwrap_or_default(),
        boot: boot.count,
        rules,
    };

    let bootstrap =
        Bootstrap::open(config.cluster_name.clone(), (id, member), boot.nonce, store.clone());
    let bootstrap = bootstrap.map_err(|_| NodeError::Identity { what: "promise" })?;
    check_cluster_name(store, &config.cluster_name, bootstrap.cluster().is_some()).await?;

    tracing::info!(
        node = config.node_name,
        id,
        boot = boot.count,
        listen = bootstrap.me().1.client_address,
        peers = peer_port.address(),
        http = http_port.as_ref().map(|port| port.address()),
        data = %config.data_dir.display(),
        "server starting"
    );
    Ok((bootstrap, boot))
}

/// Waits for a value. Never resolves if the sender is dropped without one.
pub(crate) async fn first_some<T: Clone>(watched: &mut watch::Receiver<Option<T>>) -> T {
    let value = watched.wait_for(Option::is_some).await.ok().and_then(|value| value.clone());
    match value {
        Some(value) => value,
        None => std::future::pending().await,
    }
}

/// The message of a panic.
fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no panic message".to_owned())
}
