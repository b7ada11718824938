//! `raftlock redis`: runs the Redis protocol gateway (the `raftlock-redis` crate) until a signal
//! stops it.

use std::path::PathBuf;
use std::time::Duration;

use raftlock::environment::ClientEnvironment;
use raftlock_redis::{DEFAULT_LISTEN, Gateway, Settings, StartError};
use raftlock_server::host;
use tokio::time::{Instant, sleep};

use crate::args::target::Target;
use crate::args::values;
use crate::os::signals::Stops;
use crate::output::failure::Failure;
use crate::output::print;

/// How long to retry at startup if no server responds, since the servers may be starting too. Only
/// a gateway on a non-loopback address needs the servers at startup, to check that they have an
/// ACL file.
const SERVER_WAIT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

const EXAMPLES: &str = "Examples:
  # Serve the applications on this machine, at 127.0.0.1:6380
  raftlock redis --endpoints n1:50051,n2:50051,n3:50051
  # Accept locks without a timeout, the default in redis-py and Laravel
  raftlock redis --ttl-if-missing 24h
  # Serve other machines, whose clients send their auth token as the Redis password
  raftlock redis --listen 0.0.0.0:6380 --listen-tls gateway-certs/locks.internal --tls cluster-ca";

/// File descriptors that are reserved for server connections, DNS and certificate files, rather
/// than for Redis clients.
const DESCRIPTORS_RESERVED: usize = 64;

/// Run a gateway for Redis lock libraries.
///
/// Speaks the lock subset of the Redis protocol, so most Redis lock libraries can use RaftLock. A
/// key is a lock, and its time to live is the lease. The gateway stores nothing, so any number of
/// gateways can serve the same locks.
///
/// Supports SET with NX, XX or IFEQ and a TTL in EX or PX; EXPIRE and PEXPIRE without options;
/// PERSIST, DEL, GET and PTTL; and Lua scripts that use these commands. Commands that store data
/// are rejected, so give your locks their own connection, separate from the cache.
///
/// On a loopback address or a Unix socket, clients act with the gateway's credentials unless they
/// send a password. On any other address, each client must send an auth token as its password, and
/// the servers must have an ACL file.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Address for Redis clients: HOST:PORT, or the path of a Unix socket.
    ///
    /// A path must contain a slash, as in ./redis.sock. Port 0 picks a free port.
    #[arg(long, value_name = "ADDRESS", default_value = DEFAULT_LISTEN)]
    listen: String,
    /// Serve TLS to Redis clients, using this certificate directory.
    ///
    /// DIR contains ca.crt, tls.crt and tls.key, as created by `raftlock cert --node`.
    #[arg(long, value_name = "DIR")]
    listen_tls: Option<PathBuf>,
    /// Allow a non-loopback address without --listen-tls. Clients still need a password, which
    /// crosses the network unencrypted.
    #[arg(long)]
    insecure: bool,
    /// TTL for locks that have none, from 1s to 24h. Without this option, such locks are rejected.
    #[arg(long, value_name = "DURATION", value_parser = values::ttl)]
    ttl_if_missing: Option<Duration>,
}

pub async fn execute(args: Args, target: Target) -> Result<(), Failure> {
    let mut stops = Stops::listen()?;

    let mut settings = Settings::new(target.endpoints);
    settings.listen = args.listen;
    settings.listen_tls = args.listen_tls;
    settings.insecure = args.insecure;
    settings.ttl_if_missing = args.ttl_if_missing;
    // Keep the gateway's own `dial`, because the CLI's always presents the client certificate. On a
    // non-loopback address, the gateway must connect without that certificate, so that remote Redis
    // clients cannot act with its permissions.
    settings.environment =
        ClientEnvironment { dial: settings.environment.dial, ..target.environment };
    settings.tls = target.tls;

    // Raise the open file limit. If that fails, the gateway just accepts fewer connections.
    #[cfg(unix)]
    let _ = host::raise_descriptors_max();
    let descriptors = host::descriptors_max().saturating_sub(DESCRIPTORS_RESERVED);
    settings.connections_max = settings.connections_max.min(descriptors.max(1));

    let bound = tokio::select! {
        bound = bind_when_reachable(settings) => bound,
        () = stops.next() => return Ok(()),
    };
    let gateway = bound.map_err(|error| match error {
        StartError::Unreachable(_) => Failure::NoLeader(error.to_string()),
        StartError::Listen(_, ref cause) if cause.kind() == std::io::ErrorKind::AddrInUse => {
            Failure::Other(error.to_string())
        }
        _ => Failure::Usage(error.to_string()),
    })?;

    print::line(format_args!("listening on {}", gateway.address()))?;
    gateway.serve(stops.next()).await;
    Ok(())
}

async fn bind_when_reachable(settings: Settings) -> Result<Gateway, StartError> {
    let deadline = Instant::now() + SERVER_WAIT;
    loop {
        match Gateway::bind(settings.clone()).await {
            Err(StartError::Unreachable(_)) if Instant::now() < deadline => {
                sleep(RETRY_PAUSE).await
            }
            result => return result,
        }
    }
}
