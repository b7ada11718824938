//! Runs seeds on several threads and sums their tallies (event counts). Also limits how long a seed
//! may run.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use super::Tally;

/// The CPU time limit for one seed. The slowest seed takes about 30 s in a debug build.
const CPU_LIMIT: Duration = Duration::from_secs(300);

/// The real-time limit for one seed, in case it blocks.
const TIME_LIMIT_S: u32 = 1_800;

/// Runs one seed, and exits the process if the seed exceeds a time limit. A simulated timeout
/// cannot do this: simulated time advances only when all tasks are idle, so a task that keeps
/// waking itself would run forever. The tighter of the two limits is on CPU time, so that a busy
/// machine does not fail the seed.
pub fn bounded<T>(seed: u64, run: impl FnOnce() -> T) -> T {
    let cpu_time =
        || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
    let (began, (running, ended)) = (cpu_time(), mpsc::channel::<()>());
    std::thread::spawn(move || {
        for _ in 0..TIME_LIMIT_S {
            if ended.recv_timeout(Duration::from_secs(1)) != Err(mpsc::RecvTimeoutError::Timeout) {
                return;
            }
            if cpu_time() - began > CPU_LIMIT {
                break;
            }
        }
        eprintln!("sim: seed {seed} timed out: a task may be blocked, or keep waking itself");
        std::process::exit(1);
    });
    let result = run();
    drop(running);
    result
}

/// Distributes the seeds over `jobs` threads, and sums their tallies. Returns the first failure,
/// after the other threads have finished their current seeds.
pub fn run_parallel(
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
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().expect("a suite's panics are caught"))
    })?;
    Ok(all.into_inner().expect("adding does not panic"))
}
