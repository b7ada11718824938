//! The SDK's dependencies on the operating system: the lease clock, an executor, DNS, connections
//! and randomness.
//!
//! A client measures leases, runs its background task, resolves names, connects to servers and
//! draws random numbers only through this module. Production uses
//! [`ClientEnvironment::production`]. A simulation passes its own environment, so that the same
//! seed gives the same run. Not part of the stable API.
//!
//! The environment does not control the helper threads in `blocking.rs` and `sigterm.rs`, or the
//! listening sockets in `listen.rs`. The threads in `events/queue.rs`, `log.rs` and `watchdog.rs`
//! run only with [`Executor::OwnThread`].

use std::fmt;
use std::future::Future;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::system::auth_token::AuthToken;
use crate::system::steady::{ClockChoice, SteadyClock};

/// The clock that every lease check reads. It never undercounts elapsed time, and includes time
/// spent suspended.
pub type LeaseClock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// An endpoint to connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectTarget {
    /// The `host:port` from the configuration, or from a server's leader hint.
    pub name: String,
    /// One of the addresses that `name` resolves to, or `name` itself if [`Dial`] resolves it.
    pub address: String,
}

impl ConnectTarget {
    /// Creates a target that leaves any DNS lookup to [`Dial`].
    pub fn named(name: &str) -> ConnectTarget {
        ConnectTarget { name: name.to_owned(), address: name.to_owned() }
    }

    pub(crate) fn is_called(&self, endpoint: &str) -> bool {
        self.address == endpoint || self.name == endpoint
    }
}

/// Opens a byte stream to the target's address.
pub type Dial =
    Arc<dyn Fn(ConnectTarget) -> BoxFuture<'static, io::Result<Connection>> + Send + Sync>;

/// Resolves `host:port` to a list of `ip:port` addresses.
pub type Resolve = Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<String>>> + Send + Sync>;

/// Where the keeper, the background task that renews leases, runs.
#[derive(Clone)]
pub enum Executor {
    /// A dedicated thread and runtime, so that a blocked application cannot delay renewals
    /// or releases.
    OwnThread,
    /// A function that receives the keeper's future and must run it on a tokio runtime. For
    /// simulations.
    Given(Arc<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>),
}

/// All of the SDK's dependencies on the operating system.
#[derive(Clone)]
pub struct ClientEnvironment {
    /// The clock on which leases are measured.
    pub clock: LeaseClock,
    /// Runs the keeper.
    pub executor: Executor,
    /// Resolves DNS names. If `None`, names are passed to `dial` unresolved.
    pub resolve: Option<Resolve>,
    /// Opens connections.
    pub dial: Dial,
    /// The auth token that the client sends on its connections.
    pub auth_token: Option<AuthToken>,
    /// Seeds every random choice, including session secrets. If `None`, the system's random source
    /// is used.
    pub seed: Option<u64>,
}

impl ClientEnvironment {
    /// The system's clocks, DNS and randomness, a thread for the keeper, and TCP with
    /// `TCP_NODELAY`.
    pub fn production() -> ClientEnvironment {
        let clock = SteadyClock::new(ClockChoice::AtLeast);
        ClientEnvironment {
            clock: Arc::new(move || clock.now()),
            executor: Executor::OwnThread,
            resolve: Some(Arc::new(|name| Box::pin(resolve(name)))),
            dial: Arc::new(|target| Box::pin(dial_tcp(target.address))),
            auth_token: None,
            seed: None,
        }
    }
}

impl fmt::Debug for ClientEnvironment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientEnvironment")
            .field("seed", &self.seed.is_some())
            .finish_non_exhaustive()
    }
}

/// How long a connection attempt runs before the next endpoint is tried in parallel. This is the
/// Connection Attempt Delay of RFC 8305, section 8, which exceeds nearly all round-trip times.
pub const HEAD_START: Duration = Duration::from_millis(250);

/// If a request gets no response for this long, the client sends a health check. If the check takes
/// this long too, the client also tries other servers. Exceeds the round-trip time between any
/// two regions.
pub const PROBE_DELAY: Duration = Duration::from_millis(500);

/// The interval between health checks of a silent server while the client is only waiting in a
/// lock's queue or watching a lock.
pub(crate) const WAITING_PROBE_DELAY: Duration = Duration::from_secs(1);

/// Time limit for a DNS lookup. It is generous, because a resolver with default settings spends 5 s
/// on each name server that is down, and does so again for each search domain.
pub const LOOKUP_LIMIT: Duration = Duration::from_secs(30);

/// How long a connection attempt runs before the same address is dialed again in parallel. A load
/// balancer may have routed the first attempt to a frozen server, and may route the second to a
/// healthy one.
pub const REDIAL_DELAY: Duration = Duration::from_secs(1);

/// Time limit for TCP, TLS and the start of HTTP/2 together. Allows for two lost packets.
pub const DIAL_LIMIT: Duration = Duration::from_secs(5);

/// How many addresses of one name are tried. A cluster has at most nine voters, each with an IPv4
/// and an IPv6 address.
const ADDRESSES_MAX: usize = 18;

/// Any byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A connection, over TCP or any other transport.
pub type Connection = Box<dyn ByteStream>;

/// Whether the unresponsive address `silent` counts as a server that is down. `responsive` lists
/// the addresses of the same DNS name that did respond.
///
/// A name such as `localhost` has an IPv4 and an IPv6 address, and a healthy server may listen on
/// only one of them. So a silent IPv6 address does not count if only IPv4 addresses responded, and
/// vice versa.
pub fn is_missed<'a>(silent: &str, mut responsive: impl Iterator<Item = &'a str>) -> bool {
    let is_v6 = |address: &str| address.contains('[');
    let is_same_family = |address: &str| is_v6(address) == is_v6(silent);
    let Some(first) = responsive.next() else { return true };
    is_same_family(first) || responsive.any(is_same_family)
}

/// Resolves `host:port`, returning the addresses in the system's order of preference. The host may
/// be an IPv6 address with an interface name, such as `[fe80::1%eth0]:50051`.
pub async fn look_up(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }

    // The standard library parses `%2` but not `%eth0`. The system resolver accepts `%eth0`, but
    // only without the brackets.
    let bracketed = address.strip_prefix('[').and_then(|rest| rest.rsplit_once("]:"));
    if let Some((host, port)) = bracketed
        && host.contains('%')
        && let Ok(port) = port.parse::<u16>()
    {
        return ask_resolver((host.to_owned(), port)).await;
    }

    ask_resolver(address.to_owned()).await
}

async fn ask_resolver(name: impl ToSocketAddrs + Send + 'static) -> io::Result<Vec<SocketAddr>> {
    crate::system::blocking::run(move || name.to_socket_addrs().map(Iterator::collect)).await?
}

/// Like [`look_up`], but returns the addresses as strings, without duplicates.
pub async fn resolve(name: String) -> io::Result<Vec<String>> {
    let mut addresses: Vec<String> = Vec::new();
    for address in look_up(&name).await?.into_iter().take(ADDRESSES_MAX) {
        let address = address.to_string();
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }

    if addresses.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "host name resolved to no addresses"));
    }
    Ok(addresses)
}

/// Opens a TCP connection with `TCP_NODELAY`.
pub async fn dial_tcp(address: String) -> io::Result<Connection> {
    let stream = TcpStream::connect(&*look_up(&address).await?).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// The source of all of a client's random choices.
#[derive(Debug)]
pub(crate) struct Random {
    choices: fastrand::Rng,
    seeded: bool,
}

impl Random {
    /// Fails if the system provides no randomness.
    pub(crate) fn new(seed: Option<u64>) -> io::Result<Random> {
        let first = match seed {
            Some(seed) => seed,
            None => u64::from_le_bytes(system_bytes()?),
        };
        Ok(Random { choices: fastrand::Rng::with_seed(first), seeded: seed.is_some() })
    }

    /// Generates a session secret. Unless seeded, this uses the system's secure random source,
    /// because anyone who guesses the secret can take over the session's locks.
    pub(crate) fn secret(&mut self) -> [u8; 16] {
        if self.seeded {
            return self.choices.u128(..).to_le_bytes();
        }

        // Processes that are restored from one snapshot may draw the same random bytes.
        let random = system_bytes().expect("the system gave randomness when this client was built");
        (u128::from_le_bytes(random) ^ super::steady::unix_nanos()).to_le_bytes()
    }

    /// Returns `mean` with random jitter of up to the fraction `share` in either direction.
    pub(crate) fn around(&mut self, mean: Duration, share: f64) -> Duration {
        mean.mul_f64(1.0 - share + 2.0 * share * self.choices.f64())
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.choices.usize(..limit)
    }
}

fn system_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0u8; N];
    getrandom::fill(&mut bytes)?;
    Ok(bytes)
}

pub(crate) fn start(
    executor: &Executor,
    keeper: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    match executor {
        Executor::Given(run) => run(Box::pin(keeper)),
        Executor::OwnThread => {
            // Build the runtime on the new thread. A runtime built on the caller's thread would be
            // dropped there if the spawn failed, and tokio panics when a runtime is dropped in
            // async code.
            let (started, start_result) = std::sync::mpsc::sync_channel(1);
            std::thread::Builder::new().name("raftlock-keeper".into()).spawn(move || {
                let runtime =
                    tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build();
                let built = match &runtime {
                    Ok(_) => Ok(()),
                    Err(error) => Err(io::Error::from(error.kind())),
                };
                let _ = started.send(built);

                if let Ok(runtime) = runtime {
                    runtime.block_on(keeper);
                }
            })?;

            start_result.recv().map_err(io::Error::other)??;
        }
    }
    Ok(())
}
