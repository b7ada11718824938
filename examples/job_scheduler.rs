//! Three scheduler processes share one cron schedule. Each time the job is due, only one of them runs it. One
//! scheduler crashes in mid-job, and another finishes that run. The wall clock decides when and the lock
//! decides who, so a scheduler with a skewed clock just tries early or late.
//!
//! ```sh
//! cargo run --example job_scheduler                                      # starts a local cluster
//! cargo run --example job_scheduler -- --endpoints s1:50051,s2:50051     # uses your cluster
//! ```
//!
//! In your own project, run `cargo add anyhow chrono croner`, and delete the lines that use `scheduler_demo`.

mod scheduler_demo;

use std::str::FromStr;
use std::time::Duration;

use anyhow::Result;
use chrono::{DateTime, Utc};
use croner::Cron;
use raftlock::{Client, Error, FencingToken};

/// The job's schedule. The first of the six fields is seconds: `0 0 2 * * *` is 02:00 UTC every day.
const CRON: &str = "*/2 * * * * *";

/// How long the other schedulers wait for one that has crashed. The default of 30 s survives longer outages.
const TTL: Duration = Duration::from_secs(5);

/// How long the cluster remembers that a run is done. A scheduler that is later than this runs it again.
const KEEP: Duration = Duration::from_secs(60 * 60);

/// Runs the job whenever it is due, competing with the other schedulers. Start one such task per job.
async fn schedule(client: &Client, begin: DateTime<Utc>) -> Result<()> {
    // Remove `take` to run forever.
    for due in Cron::from_str(CRON)?.iter_after(begin).take(4) {
        tokio::time::sleep((due - Utc::now()).to_std().unwrap_or_default()).await;
        // Every scheduler derives the same lock name. If the one running the job dies or fails, the next takes over.
        let run = format!("report of {}", due.format("%F %T"));
        while let Err(error) =
            client.lock(&run).ttl(TTL).once(KEEP, async |guard| job(&run, guard.token()).await).await
        {
            println!("{run}: {error:#}");
            // If the lock was lost, `job` was dropped. Retry, as the job may still need to run.
            if !matches!(error.downcast_ref(), Some(Error::Lost(_))) {
                break;
            }
        }
    }
    Ok(())
}

/// Replace this body with your job. `?` works with any error type. A run can be repeated, so make the job
/// idempotent, and send the fencing token with its writes, as `payment_processor` does.
async fn job(run: &str, token: FencingToken) -> Result<()> {
    let scheduler = std::process::id();
    println!("scheduler {scheduler} is running the {run}, with fencing token {token}");
    scheduler_demo::crash_once()?;
    tokio::time::sleep(Duration::from_millis(300)).await;
    println!("scheduler {scheduler} finished the {run}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    // In your application: `schedule(&Client::connect(endpoints).await?, Utc::now()).await`.
    scheduler_demo::in_three_processes(schedule).await
}
