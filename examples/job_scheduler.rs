//! Three schedulers follow the same cron table. Each time the job is due, one of them runs it.
//! The wall clock decides when, and the lock decides who: a scheduler whose clock is wrong only asks early or late.
//!
//! ```sh
//! cargo run --example job_scheduler                                      # starts servers of its own
//! cargo run --example job_scheduler -- --endpoints s1:50051,s2:50051     # uses yours
//! ```

use std::str::FromStr;
use std::time::Duration;

use anyhow::Result;
use chrono::{DateTime, Utc};
use croner::Cron;
use raftlock::{Client, Error, FencingToken};

/// When the job is due. The first of the six fields is seconds. Each night at two, UTC: `0 0 2 * * *`.
const CRON: &str = "*/2 * * * * *";

/// How long the cluster remembers that the work is done: longer than any scheduler may be late.
const KEEP: Duration = Duration::from_secs(60 * 60);

/// Runs the job each time it is due, as the others do. Start one such task for each of your jobs.
async fn schedule(name: &str, endpoints: &str, begin: DateTime<Utc>) -> Result<()> {
    let client = Client::builder().endpoints(endpoints).owner(name).connect().await?;
    // A scheduler of yours goes on for ever.
    for due in Cron::from_str(CRON)?.iter_after(begin).take(4) {
        tokio::time::sleep((due - Utc::now()).to_std().unwrap_or_default()).await;
        // The same on all schedulers. If the one that runs it dies, the next one runs it.
        let job = format!("report of {}", due.format("%F %T"));
        while let Err(error) = client.once(&job, KEEP, async |turn| run(name, &job, turn.token()).await).await
        {
            println!("{name}: {job}: {error}");
            // If the lock was lost, `run` was dropped. Ask again: another scheduler may have run the job.
            if !matches!(error, Error::Lost(_)) {
                break;
            }
        }
    }
    client.close().await; // waits until the cluster knows that all locks are released
    Ok(())
}

/// Your job. Give the token to what it writes to, as `payment_processor` does.
async fn run(name: &str, job: &str, token: FencingToken) -> Result<(), Error> {
    println!("{name} runs the {job}, with token {token}");
    tokio::time::sleep(Duration::from_millis(300)).await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let servers = raftlock_examples::Servers::find().await;
    let begin = Utc::now();
    let schedule = |name| schedule(name, &servers.endpoints, begin);
    tokio::try_join!(schedule("scheduler 1"), schedule("scheduler 2"), schedule("scheduler 3"))?;
    servers.stop().await;
    Ok(())
}
