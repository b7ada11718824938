//! Three schedulers share one cron schedule. Each time the job is due, only one of them runs it. The wall
//! clock decides when and the lock decides who, so a scheduler with a skewed clock just tries early or late.
//!
//! ```sh
//! cargo run --example job_scheduler                                      # starts a local cluster
//! cargo run --example job_scheduler -- --endpoints s1:50051,s2:50051     # uses your cluster
//! ```

use std::str::FromStr;
use std::time::Duration;

use anyhow::Result;
use chrono::{DateTime, Utc};
use croner::Cron;
use raftlock::{Client, Error, FencingToken};

/// The job's schedule. The first of the six fields is seconds: `0 0 2 * * *` is 02:00 UTC every day.
const CRON: &str = "*/2 * * * * *";

/// How long the cluster remembers that a run is done. A scheduler that is later than this runs it again.
const KEEP: Duration = Duration::from_secs(60 * 60);

/// Runs the job whenever it is due, competing with the other schedulers. Start one such task per job.
async fn schedule(name: &str, endpoints: &str, begin: DateTime<Utc>) -> Result<()> {
    let client = Client::builder().endpoints(endpoints).owner(name).connect().await?;
    // A real scheduler would loop forever.
    for due in Cron::from_str(CRON)?.iter_after(begin).take(4) {
        tokio::time::sleep((due - Utc::now()).to_std().unwrap_or_default()).await;
        // Every scheduler derives the same lock name. If the one running the job dies, the next takes over.
        let job = format!("report of {}", due.format("%F %T"));
        while let Err(error) = client.once(&job, KEEP, async |turn| run(name, &job, turn.token()).await).await
        {
            println!("{name}: {job}: {error}");
            // If the lock was lost, `run` was dropped. Retry, as the job may still need to run.
            if !matches!(error, Error::Lost(_)) {
                break;
            }
        }
    }
    client.close().await; // waits for the cluster to confirm all releases
    Ok(())
}

/// Your job. Send the fencing token with its writes, as `payment_processor` does.
async fn run(name: &str, job: &str, token: FencingToken) -> Result<(), Error> {
    println!("{name} is running the {job}, with fencing token {token}");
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
