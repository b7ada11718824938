//! `raftlock serve`: runs a server until it is signaled or fails.

pub mod check;
mod compose_env;
mod data_dir;
mod settings;
#[cfg(unix)]
mod systemd;

use std::future::Future;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftlock_server::config::Config;
use raftlock_server::host;
use raftlock_server::node::{Environment, Node, NodeError};
use raftlock_server::store::{StoreError, has_data};

use self::compose_env::ComposeEnv;
use self::settings::{ServeSettings, invalid, layered};
#[cfg(unix)]
use self::systemd::{READY, STOPPING};
use crate::args::env;
use crate::os::signals::Stops;
use crate::output::failure::{Failure, chain};
use crate::output::logging::{self, LogFormat};
use crate::output::print::brief;

/// How long a failed server may take to stop. Short, because the other servers take over once it
/// is gone.
const FAILED_LIMIT: Duration = Duration::from_secs(1);

/// How long a graceful shutdown may take. After that, the process exits anyway, and the next start
/// recovers as after a crash.
const STOP_LIMIT: Duration = Duration::from_secs(10);

const EXAMPLES: &str = "Examples:
  # Run a single server for development
  raftlock serve
  # Bootstrap a three-server cluster with mTLS (run on each of n1, n2 and n3)
  raftlock serve --seeds n1,n2,n3 --bootstrap-expect 3 --data-dir /var/lib/raftlock --listen 0.0.0.0:50051 --peer-listen 0.0.0.0:50052 --tls /etc/raftlock/tls
  # Read the settings from a file
  raftlock serve --config /etc/raftlock/raftlock.toml";

/// Run a server.
///
/// Without flags, starts a single-server cluster on 127.0.0.1:50051 and stores its data in
/// ~/.local/state/raftlock.
///
/// Flags override RAFTLOCK_* environment variables, which override the --config file. A TIME is a
/// duration such as 300ms, 30s or 1h, or a number of seconds. BYTES is a number with an optional
/// unit: KiB, MiB or GiB.
///
/// Two more environment variables simplify Docker Compose files. NODE_ID=1 names the server node1.
/// CLUSTER_NODES=node1:50051,node2:50051,node3:50051 bootstraps a cluster from these hosts, using
/// peer port 50052. A server that listens on 0.0.0.0 and is named after one of these hosts
/// advertises that host. Both variables override the --config file; flags and RAFTLOCK_* variables
/// override both.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Read settings from this TOML file. Keys are flag names without the leading dashes, such as
    /// `data-dir`. Environment variables and flags override the file.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    settings: ServeSettings,
}

/// Runs a server. `unknown` lists the RAFTLOCK_ variables that are set but not recognized.
pub fn execute(args: Args, unknown: &[String]) -> Result<(), Failure> {
    let Args { config: path, settings } = args;
    let Some(path) = path else { return start(ServeSettings::default(), settings, None, unknown) };

    let wrong = |error: String| Failure::Usage(format!("--config {}: {error}", path.display()));
    let text = raftlock_server::read_text(&path).map_err(|error| wrong(error.to_string()))?;
    let file = settings::parse(&text).map_err(wrong)?;
    let empty = text.trim().is_empty().then_some(&*path);

    // An error about a setting from the file must name the file instead of the flag.
    let keys: toml::Table = text.parse().expect("the same text was parsed above");
    let source = |flag: &str| {
        let is_from_file = env::source(flag).is_none() && keys.contains_key(flag);
        is_from_file.then(|| format!("{}: {flag}", path.display()))
    };
    start(file, settings, empty, unknown).map_err(|failure| match failure {
        Failure::Usage(text) => Failure::Usage(env::with_source(&text, source)),
        Failure::Other(text) => Failure::Other(env::with_source(&text, source)),
        failure => failure,
    })
}

/// Merges the settings and runs the server. `empty` is the path of the configuration file if that
/// file is empty.
fn start(
    file: ServeSettings,
    flags: ServeSettings,
    empty: Option<&Path>,
    unknown: &[String],
) -> Result<(), Failure> {
    let log_format = flags.log_format.or(file.log_format).unwrap_or(LogFormat::Text);
    let stay_when_failed = flags.stay_when_failed.or(file.stay_when_failed).unwrap_or(false);

    let has_data_dir = flags.data_dir.is_some() || file.data_dir.is_some();
    let mut config = layered(file, &ComposeEnv::read()?, flags, &host::host_name())?;
    config.validate().map_err(invalid)?;
    if !has_data_dir {
        config.data_dir = data_dir::default_for(&config)?;
    }

    let empty = empty.map(|path| format!("--config: {} is empty", path.display()));
    let home = std::env::var("HOME").ok();
    let odd_dir =
        data_dir::oddity(&config.data_dir, home.as_deref()).map(|why| format!("--data-dir: {why}"));
    let settings = <Args as clap::Args>::augment_args(clap::Command::new("serve"));
    let misspelled = unknown.iter().find_map(|name| env::misspelling(name, &settings));
    let warnings: Vec<String> = [empty, odd_dir, misspelled].into_iter().flatten().collect();

    // These mistakes are fatal for a server without data, which might otherwise bootstrap a
    // separate cluster by accident. A server that has data only warns, because its settings have
    // worked so far, and it must be able to restart.
    let is_new = !has_data(&config.data_dir);
    if is_new && let Some(warning) = warnings.first() {
        return Err(Failure::Usage(warning.clone()));
    }

    let log_control = Some(logging::start_adjustable(logging::SERVER_FILTER, log_format)?);
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    if !unknown.is_empty() {
        tracing::warn!(
            variables = unknown.join(", "),
            "ignoring unknown environment variables; check whether they are misspelled"
        );
    }

    #[cfg(unix)]
    if let Err(error) = host::raise_descriptors_max() {
        tracing::warn!(%error, "cannot raise the open file limit");
    }

    // Our tests set this, so that their servers keep their leader on a busy machine.
    let has_own_process = std::env::var_os("TEST_NEVER_STARVED").is_none();
    let environment = Environment { log_control, has_own_process, ..Environment::default() };
    crate::os::runtime::block_on(serve(config, environment, stay_when_failed))
}

/// Signals within this time after the first signal count as duplicates of it.
const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_secs(1);

/// Runs the server. If `stay_when_failed` is true, the process keeps serving its HTTP port after a
/// disk failure, until it is signaled.
async fn serve(
    config: Config,
    environment: Environment,
    stay_when_failed: bool,
) -> Result<(), Failure> {
    // Install the handlers first, so that a signal during a slow startup is not lost.
    let mut stops = Stops::listen()?;
    let mut node = tokio::select! {
        started = Node::start(config, environment) => {
            started.map_err(|error| to_failure(&error))?
        }
        () = stops.next() => return Ok(()),
    };
    #[cfg(unix)]
    systemd::notify(READY);

    tokio::select! {
        // Check for a failure first, or a simultaneous signal would hide a disk failure.
        biased;
        error = node.failed() => {
            if matches!(error, NodeError::Removed) {
                // An operator removed this server, so exit successfully. Any later attempt to start
                // it fails.
                return within_limit(node.shutdown(), STOP_LIMIT, &mut stops).await;
            }

            let failure = to_failure(&error);
            // Report why the server failed, even if it does not stop in time.
            let is_asked_to_end = tokio::select! {
                () = stops.next() => true,
                _ = tokio::time::timeout(FAILED_LIMIT, node.stop_serving()) => false,
            };

            if stay_when_failed && !is_asked_to_end && matches!(failure, Failure::Disk(_)) {
                tracing::error!(
                    %error,
                    "server failed; waiting for a signal to exit (--stay-when-failed)"
                );
                stops.next().await;
            }
            Err(failure)
        }
        () = stops.next() => {
            tracing::info!("received a signal; shutting down gracefully");
            within_limit(node.shutdown(), STOP_LIMIT, &mut stops).await
        }
    }
}

async fn within_limit(
    stop: impl Future<Output = ()>,
    limit: Duration,
    stops: &mut Stops,
) -> Result<(), Failure> {
    #[cfg(unix)]
    systemd::notify(STOPPING);
    tokio::select! {
        () = stop => Ok(()),
        () = second_signal(stops) => {
            Err(Failure::Other("graceful shutdown aborted by a second signal".into()))
        }
        () = tokio::time::sleep(limit) => {
            Err(Failure::Other(format!(
                "graceful shutdown timed out after {}; exiting anyway",
                brief(limit)
            )))
        }
    }
}

/// Waits for a signal after [`DUPLICATE_SIGNAL_WINDOW`]. A tool that stops a process group often
/// signals each process twice.
async fn second_signal(stops: &mut Stops) {
    let duplicates = async {
        loop {
            stops.next().await;
        }
    };
    let _ = tokio::time::timeout(DUPLICATE_SIGNAL_WINDOW, duplicates).await;
    stops.next().await;
}

/// Maps a server error to an exit code. 74 means that a plain restart is unsafe, because the disk
/// failed or the data may be corrupt.
fn to_failure(error: &NodeError) -> Failure {
    let text = chain(error);
    match error {
        NodeError::Store(cause) if is_disk(cause) => Failure::Disk(text),
        // The data may be corrupt or stale, and after a restart the server could become leader
        // with it.
        NodeError::Identity { .. } | NodeError::Diverged { .. } | NodeError::StaleStorage(_) => {
            Failure::Disk(text)
        }
        NodeError::Config(_) => Failure::Usage(format!("--{text}")),
        NodeError::Removed => Failure::NotAllowed(text),
        NodeError::Listen { .. } => Failure::Other(format!("--{text}")),
        NodeError::Store(_)
        | NodeError::Raft(_)
        | NodeError::PeerTooOld(_)
        | NodeError::NotRemoved
        | NodeError::System(_)
        | NodeError::Panicked(_) => Failure::Other(text),
    }
}

/// Whether the disk failed or its data is corrupt. Setup errors do not count, such as a wrong path,
/// missing permissions or another server's directory. Neither does a full disk, because a restart
/// is safe once there is space.
fn is_disk(error: &StoreError) -> bool {
    match error {
        StoreError::Corrupt { .. } | StoreError::MissingWal | StoreError::Io { .. } => true,
        StoreError::Poisoned(first) => is_disk(first),
        StoreError::Access { .. }
        | StoreError::DiskFull { .. }
        | StoreError::Unfit { .. }
        | StoreError::Newer { .. }
        | StoreError::Foreign { .. }
        | StoreError::InUse { .. }
        | StoreError::Volatile { .. }
        | StoreError::Overlay { .. }
        | StoreError::Remote { .. }
        | StoreError::Closed
        | StoreError::Missing { .. }
        | StoreError::Misuse(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_disk_and_data_failures_exit_with_74() {
        let source = || Arc::new(std::io::Error::from(std::io::ErrorKind::PermissionDenied));
        let code = |error| to_failure(&NodeError::Store(error)).exit_code();
        assert_eq!(code(StoreError::Io { file: "raft.db", doing: "commit", source: source() }), 74);
        assert_eq!(
            code(StoreError::Access { what: "/x".into(), doing: "making it", source: source() }),
            1
        );
        let full = Arc::new(rusqlite::Error::InvalidQuery);
        assert_eq!(code(StoreError::DiskFull { file: "raft.db", source: full }), 1);
        assert_eq!(code(StoreError::InUse { file: "raft.db" }), 1);
        assert_eq!(to_failure(&NodeError::Raft("stopped".into())).exit_code(), 1);
        assert_eq!(to_failure(&NodeError::Identity { what: "boot" }).exit_code(), 74);
        assert_eq!(to_failure(&NodeError::StaleStorage("rolled back".into())).exit_code(), 74);
    }
}
