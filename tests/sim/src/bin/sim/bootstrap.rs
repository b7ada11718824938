//! The `bootstrap` suite: new servers bootstrap a cluster under faults, with one random fault
//! schedule per seed.

use raftlock_sim::bootstrap;

use super::Tally;

#[derive(clap::Args)]
pub struct Args {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// The number of seeds to run
    #[arg(long, default_value_t = 200)]
    seeds: u64,
}

pub fn run(args: &Args) -> anyhow::Result<Tally> {
    let mut all = Tally::default();
    for seed in args.from..args.from.saturating_add(args.seeds) {
        all.merge(&bootstrap::run(seed).tally());
    }
    anyhow::ensure!(bootstrap::has_enough_faults(&all), "too few faults occurred: {all}");
    Ok(all)
}
