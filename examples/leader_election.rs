//! Leader election among three candidates, with an observer that tracks the leader. When the leader
//! finishes, the next candidate takes over.
//!
//! ```sh
//! cargo run --example leader_election                                    # starts a local cluster
//! cargo run --example leader_election -- --endpoints s1:50051,s2:50051   # uses your cluster
//! ```
//!
//! To do the same from the command line, use
//! `raftlock elect scheduler --metadata addr=10.0.0.1:8080 -- ./scheduler` and
//! `raftlock watch scheduler`.

use std::time::Duration;

use anyhow::Result;
use raftlock::{Client, FencingToken};

/// Campaigns for leadership and returns when `work` completes. If the lock is lost first, `work` is
/// dropped and the candidate rejoins the queue.
async fn campaign(endpoints: &str, address: &str) -> Result<()> {
    let client = Client::connect(endpoints).await?;
    let scheduler = client.lock("scheduler").metadata("addr", address);
    scheduler.lead(async |term| work(address, term.token()).await).await?;
    client.close().await;
    Ok(())
}

/// The leader's work. Send the fencing token with its writes, as `payment_processor` does.
async fn work(address: &str, token: FencingToken) {
    println!("{address} is the leader, with fencing token {token}");
    tokio::time::sleep(Duration::from_secs(1)).await;
    println!("{address} finished its work");
}

/// Observes the election without taking part.
async fn follow(endpoints: &str) -> Result<()> {
    let client = Client::connect(endpoints).await?;
    let mut scheduler = client.watch("scheduler");
    let mut known = None;

    loop {
        let lock = scheduler.next().await?;
        let leader = lock.holder().and_then(|leader| leader.metadata.get("addr").cloned());
        if leader != known {
            println!("routing requests to {}", leader.as_deref().unwrap_or("nobody"));
            known = leader;
        }
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    // On SIGTERM, let the leader finish and release the lock. Otherwise the next candidate would
    // have to wait for the TTL. If your leader runs indefinitely, pass it the returned
    // cancellation token.
    raftlock::stop_on_sigterm()?;

    let servers = raftlock_examples::Servers::find().await;
    let campaign = |address| campaign(&servers.endpoints, address);
    let candidates = async {
        tokio::try_join!(
            campaign("10.0.0.1:8080"),
            campaign("10.0.0.2:8080"),
            campaign("10.0.0.3:8080")
        )
        .map(drop)
    };

    tokio::select! {
        ended = candidates => ended?,
        ended = follow(&servers.endpoints) => ended?,
    }

    servers.stop().await;
    Ok(())
}
