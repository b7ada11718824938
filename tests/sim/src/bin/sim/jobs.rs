//! Runs seeds in several threads and adds their tallies.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use super::Tally;

/// Longest real time for one seed. On an idle machine, the slowest takes a few seconds.
const SEED_LIMIT: Duration = Duration::from_secs(120);

/// Runs one seed in this process, and ends the process if that takes longer than [`SEED_LIMIT`]. Simulated time stands still while
/// a task is ready, so no simulated time limit ends a task that wakes itself for ever.
pub fn bounded<T>(seed: u64, run: impl FnOnce() -> T) -> T {
    let (running, ended) = mpsc::channel::<()>();
    std::thread::spawn(move || {
        if ended.recv_timeout(SEED_LIMIT) == Err(mpsc::RecvTimeoutError::Timeout) {
            eprintln!("sim: seed {seed} does not end: a task may wake itself again and again");
            std::process::exit(1);
        }
    });
    let result = run();
    drop(running);
    result
}

/// Runs every seed in `jobs` threads, and adds the tallies. Returns the first failure, after the other threads have finished
/// their current seed.
pub fn share_out(
    jobs: u64,
    seeds: impl Iterator<Item = u64> + Send,
    run: impl Fn(u64) -> anyhow::Result<Tally> + Sync,
) -> anyhow::Result<Tally> {
    let (seeds, all) = (Mutex::new(seeds.fuse()), Mutex::new(Tally::default()));
    let failed = AtomicBool::new(false);
    let next = || seeds.lock().expect("taking a seed does not panic").next();
    let worker = || -> anyhow::Result<()> {
        while let Some(seed) = next().filter(|_| !failed.load(Ordering::Relaxed)) {
            let one = run(seed).inspect_err(|_| failed.store(true, Ordering::Relaxed))?;
            all.lock().expect("adding does not panic").merge(&one);
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a suite's panics are caught"))
    })?;
    Ok(all.into_inner().expect("adding does not panic"))
}
