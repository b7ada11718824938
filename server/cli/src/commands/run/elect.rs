//! `raftlock elect NAME -- CMD…`: leader election. Runs a command while this host is the leader.

use std::process::ExitCode;

use super::mode::PermitsArgs;
use super::{AtEnd, CommandArgs, hold_while};
use crate::args::target::Target;
use crate::output::failure::Failure;

const EXAMPLES: &str = "Examples:
  # Keep one scheduler active across all hosts
  raftlock elect scheduler -- ./scheduler
  # Publish the leader's address, and fail over sooner after a crash
  raftlock elect scheduler --ttl 10s --metadata addr=10.0.0.7:8080 -- ./scheduler";

/// Run a command on one host at a time (leader election).
///
/// Run the same command line on every host. The elected leader runs CMD while the other hosts wait.
/// If CMD exits or the leader crashes, the next host takes over. A leader that loses the lock
/// terminates CMD before another host can start, then rejoins the queue. `raftlock watch NAME`
/// shows the current leader and its --metadata. A candidate keeps retrying while a quota is full.
///
/// When CMD exits, `elect` exits with the same code, so run `elect` under a service manager that
/// restarts it. Any processes that CMD leaves behind are terminated. Environment variables and
/// signals are handled as in `raftlock run`, and SIGWINCH is forwarded too.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    command: CommandArgs,
    #[command(flatten)]
    permits: PermitsArgs,
}

pub fn execute(args: Args, target: Target) -> Result<ExitCode, Failure> {
    hold_while(args.command, args.permits.mode(), None, AtEnd::Rejoin, target)
}
