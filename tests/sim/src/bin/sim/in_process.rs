//! Runs the suites that need no cluster. Their seeds run on threads of this process.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::Tally;
use super::jobs::{bounded, run_parallel};

#[derive(clap::Args)]
pub struct Args {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// The number of seeds to run
    #[arg(long, default_value_t = 1_000)]
    seeds: u64,
    /// The number of seeds to run in parallel
    #[arg(long, default_value_t = 2)]
    jobs: u64,
}

pub fn run(
    args: &Args,
    name: &str,
    suite: impl Fn(u64) -> Result<Tally, String> + Sync,
) -> anyhow::Result<Tally> {
    run_parallel(args.jobs, args.from..args.from.saturating_add(args.seeds), |seed| {
        let again = |wrong| {
            anyhow::anyhow!("{wrong}; to reproduce: tests/sim/run {name} --seeds 1 --from {seed}")
        };
        let one = bounded(seed, || catch_unwind(AssertUnwindSafe(|| suite(seed))));
        one.unwrap_or_else(|_| Err("a panic".to_owned())).map_err(again)
    })
}
