//! The `crash` suite: runs the store's crash-point tests, with one random script of store
//! operations per seed.

use std::panic::catch_unwind;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::anyhow;

use super::Tally;
use super::jobs::run_parallel;

/// The maximum number of crash images (disk contents after a power cut) to check per seed. Scripts
/// with SQLite checkpoints and large snapshots would otherwise produce more.
const IMAGES_PER_SCRIPT_MAX: u64 = 4_000;

#[derive(clap::Args)]
pub struct Args {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// The number of seeds to run
    #[arg(long, conflicts_with = "images")]
    seeds: Option<u64>,
    /// Runs seeds until this many crash images have been checked
    #[arg(long, default_value_t = 10_000)]
    images: u64,
    /// The number of seeds to run in parallel
    #[arg(long, default_value_t = 2)]
    jobs: u64,
}

pub fn run(args: &Args) -> anyhow::Result<Tally> {
    let images = AtomicU64::new(0);
    let end = args.seeds.map_or(u64::MAX, |seeds| args.from.saturating_add(seeds));
    let is_enough = || args.seeds.is_none() && images.load(Ordering::Relaxed) >= args.images;
    let seeds = (args.from..end).take_while(|_| !is_enough());
    run_parallel(args.jobs, seeds, |seed| {
        let one =
            catch_unwind(|| raftlock_sim::crash_points::run_seed(seed, IMAGES_PER_SCRIPT_MAX));
        let again =
            |_| anyhow!("seed {seed}; to reproduce: tests/sim/run crash --seeds 1 --from {seed}");
        let one = one.map_err(again)?;
        images.fetch_add(one.get("crash images"), Ordering::Relaxed);
        Ok(one)
    })
}
