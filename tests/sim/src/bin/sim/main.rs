//! Runs a suite of the simulator: `sim SUITE --help`.
//!
//! On success, a suite prints its event counts and exits with 0. On failure, it prints the failed
//! check and a command that reproduces the failure, and exits with 1. `tests/sim/run` builds and
//! runs this binary.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow};
use clap::{Parser, Subcommand};
use raftlock_sim::history::History;
use raftlock_sim::tally::Tally;
use raftlock_sim::world::Mode;
use raftlock_sim::{clock_schedules, fuzz, schedules, table_edge_cases};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

mod bootstrap;
mod crash;
mod in_process;
mod jobs;
mod process;
mod world;

#[derive(Parser)]
#[command(name = "sim", about = "Runs a suite of the RaftLock simulator", max_term_width = 100)]
struct Cli {
    /// Writes the suite's event counts to this file, as JSON
    #[arg(long, global = true)]
    tally: Option<PathBuf>,
    #[command(subcommand)]
    suite: Suite,
}

#[derive(Subcommand)]
enum Suite {
    /// Crashes the store at every possible point, and checks what survives
    Crash(crash::Args),
    /// Runs a cluster and its clients under random faults, and checks the safety guarantees
    Safety(world::Args),
    /// Like `safety`, on slow networks and disks; heals only a majority, which must then serve
    Liveness(world::Args),
    /// Checks failover time and the absence of needless elections, at fixed latencies
    Failover(world::Args),
    /// Checks that leadership moves away from a distant last-resort server and does not flap
    Placement(world::Args),
    /// Delivers late acknowledgements to a deposed leader, and checks that its reads are not stale
    Deposed(world::Args),
    /// Bootstraps a cluster from new servers under random faults
    Bootstrap(bootstrap::Args),
    /// Runs the SDK without a cluster, over faulty connections
    Schedules(in_process::Args),
    /// Tests the leader's clock under stalls and leader changes
    Clock(in_process::Args),
    /// Tests the lock table with stale fencing tokens and expired sessions
    Table(in_process::Args),
    /// Rechecks a saved client history, with every check that does not need the Raft log
    History {
        /// The history, as JSON lines
        file: PathBuf,
    },
    /// Feeds corrupted and forged input to every decoder
    Fuzz(in_process::Args),
}

fn main() -> ExitCode {
    match run(Cli::parse()) {
        Ok(tally) => {
            println!("{tally}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("sim: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Prints the server and SDK logs if `RUST_LOG` is set.
fn show_log() -> anyhow::Result<()> {
    if let Ok(filter) = std::env::var("RUST_LOG") {
        let filter: Targets = filter.parse().context("RUST_LOG")?;
        let log =
            tracing_subscriber::fmt().with_max_level(Level::TRACE).without_time().with_ansi(false);
        log.with_writer(std::io::stderr).finish().with(filter).init();
    }
    Ok(())
}

fn run(cli: Cli) -> anyhow::Result<Tally> {
    show_log()?;
    let tally = match cli.suite {
        Suite::Crash(args) => crash::run(&args),
        Suite::Safety(args) => world::run(Mode::Healing, &args),
        Suite::Liveness(args) => world::run(Mode::Liveness, &args),
        Suite::Failover(args) => world::run(Mode::Failover, &args),
        Suite::Placement(args) => world::run(Mode::Placement, &args),
        Suite::Deposed(args) => world::run(Mode::Deposed, &args),
        Suite::Bootstrap(args) => bootstrap::run(&args),
        Suite::Clock(args) => in_process::run(&args, "clock", clock_schedules::run),
        Suite::Table(args) => in_process::run(&args, "table", table_edge_cases::run),
        Suite::History { file } => history(&file),
        Suite::Fuzz(args) => in_process::run(&args, "fuzz", fuzz::run),
        Suite::Schedules(args) => in_process::run(&args, "schedules", schedules::run),
    }?;
    if let Some(file) = &cli.tally {
        std::fs::write(file, serde_json::to_string(&tally)?)
            .context("failed to write the tally file")?;
    }
    Ok(tally)
}

fn history(file: &Path) -> anyhow::Result<Tally> {
    let lines = std::fs::read_to_string(file).with_context(|| file.display().to_string())?;
    let summary =
        History::from_lines(&lines)?.check().map_err(|violation| anyhow!("{violation}"))?;
    let mut tally = Tally::default();
    tally.add("grants", summary.grants as u64);
    tally.add("writes accepted", summary.writes as u64);
    tally.add("stale writes rejected", summary.stale_writes_rejected as u64);
    tally.add("unknown operations", summary.unknown as u64);
    Ok(tally)
}
