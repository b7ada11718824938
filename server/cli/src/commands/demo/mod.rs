//! `raftlock demo`: runs three servers and some workers in this process, and kills the leader.
//!
//! The servers are embedded, and the workers use the SDK to reach them over 127.0.0.1. At the end,
//! `check.rs` verifies that no lock had two holders. With `--page`, the interactive demo in
//! `browser.rs` runs instead.

mod browser;
mod check;
mod scene;
mod servers;
mod worker;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock::{Client, LockGuard};
use raftlock_server::clock::{Clock, SystemClock};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::check::Hold;
use self::servers::DemoServers;
use crate::args::env;
use crate::os::scratch::ScratchDir;
use crate::os::signals::Signals;
use crate::output::failure::{Failure, chain};
use crate::output::logging::{self, LogFormat};
use crate::output::print;

/// Few locks, so that the workers compete for them.
const LOCKS: [&str; 3] = ["invoices", "payments", "shipping"];

/// The workers' TTL, which is long enough to survive a leader failover.
const TTL: Duration = Duration::from_secs(10);

/// How long a worker holds a lock, in milliseconds.
const HOLD_MS: std::ops::Range<u64> = 250..750;

const EXAMPLES: &str = "Examples:
  # Run the demo in the terminal
  raftlock demo
  # Run longer, with more contention
  raftlock demo --workers 20 --seconds 30
  # Inject failures yourself, in the browser
  raftlock demo --page";

/// Watch a temporary cluster survive a leader crash.
///
/// Starts three servers in one process, lets workers compete for locks, and kills the leader. At
/// the end, verifies that no lock had two holders at the same time and that fencing tokens always
/// increased. All data is deleted on exit.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Number of workers competing for the locks, from 2 to 100.
    #[arg(
        long,
        value_name = "N",
        default_value = "6",
        value_parser = clap::value_parser!(u32).range(2..=100)
    )]
    workers: u32,
    /// Duration of the demo in seconds, from 3 to 3600. The leader is killed a third of the
    /// way through.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value = "9",
        value_parser = clap::value_parser!(u64).range(3..=3600)
    )]
    seconds: u64,
    /// Run an interactive demo in the browser, with buttons to pause a worker, partition it from
    /// the cluster, and kill the leader. Press Ctrl-C to stop.
    #[arg(long, conflicts_with_all = ["workers", "seconds"])]
    page: bool,
    /// Local port for the interactive demo. Requires --page. Default: any free port.
    #[arg(long, value_name = "PORT", default_value = "0", hide_default_value = true)]
    page_port: u16,
}

pub fn execute(args: Args) -> Result<(), Failure> {
    // Without --page, reject --page-port but tolerate RAFTLOCK_PAGE_PORT, which may have been set
    // for `raftlock dashboard`.
    if !args.page && env::source("page-port").as_deref() == Some("--page-port") {
        return Err(Failure::Usage("--page-port requires --page".into()));
    }

    logging::start("off", LogFormat::Text)?;
    // The working directory may be on a network file system, which servers reject.
    let directory = ScratchDir::within(&std::env::temp_dir(), "demo")?;
    crate::os::runtime::block_on(async {
        let mut signals = Signals::listen()?;
        if args.page {
            let stop = async {
                signals.next().await;
            };
            return browser::show(args.page_port, directory.path(), stop).await;
        }
        tokio::select! {
            outcome = play(args, directory.path()) => outcome,
            _ = signals.next() => Err(Failure::Other("interrupted".into())),
        }
    })
}

async fn play(args: Args, directory: &Path) -> Result<(), Failure> {
    let workers = args.workers;
    let time = Duration::from_secs(args.seconds);
    print::line(format_args!(
        "Starting three servers in one process, with data in {}",
        directory.display()
    ))?;
    let mut servers = DemoServers::start(directory).await?;
    let state = Arc::new(DemoState::default());

    state.say(format_args!("{} is the leader", servers.leader().await?))?;
    state.say(format_args!("{workers} workers contend for {}", LOCKS.join(", ")))?;

    let mut working = JoinSet::new();
    for number in 1..=workers {
        working.spawn(work(format!("worker-{number}"), servers.endpoints(), state.clone()));
    }

    tokio::time::sleep(time / 3).await;
    let leader = servers.leader().await?;
    state.say(format_args!("*** killing the leader, {leader} ***"))?;
    servers.kill(&leader).await;
    let successor = servers.leader().await?;
    state.say(format_args!("*** {successor} is the new leader ***"))?;
    tokio::time::sleep(time * 2 / 3).await;

    state.over.cancel();
    while let Some(worked) = working.join_next().await {
        worked.map_err(|error| Failure::Other(format!("a worker failed: {error}")))??;
    }
    servers.stop().await;

    let holds = std::mem::take(&mut *state.holds.lock().expect("the mutex is not poisoned"));
    report(&holds)
}

fn report(holds: &[Hold]) -> Result<(), Failure> {
    let found = check::check(holds)
        .map_err(|broken| Failure::Other(format!("verification failed: {broken}")))?;
    print::line("")?;
    print::line(format_args!(
        "{} grants across {} locks, with one leader crash.",
        found.grants, found.locks
    ))?;
    print::line(format_args!("  no lock had two holders at once  ok"))?;
    print::line(format_args!("  fencing tokens always increased  ok"))?;
    print::line(format_args!(
        "  longest gap between grants       {}",
        print::brief(found.longest_pause)
    ))?;
    print::line("")?;
    print::line("To inject failures yourself, in the browser: raftlock demo --page")
}

/// The state that the workers share.
struct DemoState {
    clock: Arc<dyn Clock>,
    /// When the demo started, according to `clock`.
    began: Duration,
    holds: Mutex<Vec<Hold>>,
    over: CancellationToken,
}

impl Default for DemoState {
    fn default() -> DemoState {
        let clock = SystemClock::shared();
        let began = clock.monotonic();
        DemoState { clock, began, holds: Mutex::default(), over: CancellationToken::new() }
    }
}

impl DemoState {
    fn say(&self, what: impl std::fmt::Display) -> Result<(), Failure> {
        let now = self.clock.monotonic() - self.began;
        print::line(format_args!("{:>3}.{:03}s  {what}", now.as_secs(), now.subsec_millis()))
    }
}

/// Runs a worker, which acquires one lock after another until the demo ends.
async fn work(name: String, endpoints: Vec<String>, state: Arc<DemoState>) -> Result<(), Failure> {
    let failed = |error: raftlock::Error| Failure::Other(format!("{name}: {}", chain(&error)));
    let client = Client::builder().endpoints(endpoints).owner(&name).default_ttl(TTL);
    let client = client.connect().await.map_err(failed)?;

    loop {
        let lock = LOCKS[rand::random_range(0..LOCKS.len())];
        let granted = tokio::select! {
            granted = client.lock(lock) => granted.map_err(failed)?,
            () = state.over.cancelled() => break,
        };
        hold(&name, granted, &state).await?;
    }

    client.close().await;
    Ok(())
}

/// Holds a lock for a while, and records when the worker believed that it held it.
async fn hold(worker: &str, guard: LockGuard, state: &DemoState) -> Result<(), Failure> {
    let from = state.clock.monotonic();
    let lock = guard.name().to_owned();
    let token = guard.token().get();
    state.say(format_args!("{worker:<10} holds {lock:<9} fencing token {token}"))?;

    tokio::select! {
        () = tokio::time::sleep(Duration::from_millis(rand::random_range(HOLD_MS))) => {}
        why = guard.lost() => state.say(format_args!("{worker:<10} lost  {lock:<9} {why}"))?,
    }

    let until = state.clock.monotonic();
    // Dropping the guard releases the lock without waiting for the response.
    drop(guard);
    let hold = Hold { lock, worker: worker.to_owned(), token, from, until };
    state.holds.lock().expect("the mutex is not poisoned").push(hold);
    Ok(())
}
