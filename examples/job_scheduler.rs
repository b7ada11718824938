//! Several schedulers share one cron schedule. Each time the job is due, one of them runs it, and
//! runs never overlap. The demo starts three schedulers. The first to run the job crashes, and the
//! one that takes over is slow.
//!
//! ```sh
//! cargo run --example job_scheduler                                      # starts a local cluster
//! cargo run --example job_scheduler -- --endpoints s1:50051,s2:50051     # uses your cluster
//! ```
//!
//! In your own crate, save this file as `src/main.rs`, set `RAFTLOCK_ENDPOINTS`, and run:
//!
//! ```sh
//! cargo add --git $GIT --rev $COMMIT raftlock    # the repository's URL, and a commit hash
//! cargo add anyhow jiff tokio --features tokio/full
//! cargo add croner@5 --no-default-features --features std,jiff
//! sed -i.bak '/scheduler_demo/d' src/main.rs     # deletes the demo's lines
//! ```

mod scheduler_demo;

use std::str::FromStr;
use std::time::Duration;

use anyhow::Result;
use croner::Cron;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use raftlock::{Client, LockGuard, Schedule};

/// The job's schedule. The first of the six fields is seconds: `0 0 2 * * *` is 02:00 UTC
/// every day. The hosts' clocks must agree to within a sixth of the shortest interval.
const CRON: &str = "*/2 * * * * *";

/// How long the other schedulers wait for one that has crashed. In production, use 30 s, which
/// survives longer outages.
const TTL: Duration = Duration::from_secs(5);

/// Runs the job whenever it is due, competing with the other schedulers. Start one such task
/// per job.
///
/// - If a run fails, or its scheduler crashes or loses the lock, a waiting scheduler repeats the
///   run. If none is waiting, the run is dropped, so start at least two schedulers.
/// - A run starts late if it has to wait for the previous run, or for an outage to end.
/// - A run is skipped if it becomes due while every scheduler is down, working or waiting, so no
///   backlog builds up.
async fn schedule(client: &Client) -> Result<()> {
    let cron = Cron::from_str(CRON)?;
    loop {
        let now = Timestamp::now().to_zoned_datetime(TimeZone::UTC);
        let due = cron.find_next_occurrence(&now, false)?;
        let period = period_at(&cron, &due)?;
        tokio::time::sleep(now.duration_until(&due).try_into()?).await;

        // All runs use the same lock name, which keeps them from overlapping.
        let lock = client.lock("report").ttl(TTL);
        let due = due.timestamp();
        let schedule = Schedule::every(period).started_at(due.try_into()?);
        let run = lock.every(schedule, async move |guard| job(guard, due).await);
        if let Err(error) = run.await {
            eprintln!("the report of {due}: {error:#}");
        }
    }
}

/// The shorter of the intervals before and after `due`, so that neither this run nor the next looks
/// like a repeat.
fn period_at(cron: &Cron, due: &ZonedDateTime) -> Result<Duration> {
    let previous = cron.find_previous_occurrence(due, false)?;
    let next = cron.find_next_occurrence(due, false)?;
    Ok(due.duration_since(&previous).min(due.duration_until(&next)).try_into()?)
}

/// Replace this body with your job, which is canceled if the lock is lost. Pass blocking work to
/// `guard.run_blocking`. A run can be repeated, so make the job idempotent, and send the fencing
/// token with its writes.
async fn job(guard: &LockGuard, due: Timestamp) -> Result<()> {
    let scheduler = std::process::id();
    println!(
        "scheduler {scheduler} is running the report of {due}, with fencing token {}",
        guard.token()
    );
    scheduler_demo::crash_or_stall().await?;
    println!("scheduler {scheduler} finished the report of {due}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    scheduler_demo::continue_in_three_processes().await?;
    schedule(&Client::from_env().await?).await
}
