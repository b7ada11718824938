//! Workers share 64 partitions, each of which is owned through a lock and has a fenced checkpoint.
//! The workers rebalance when one joins, hand over on SIGTERM, and take over after a crash.
//!
//! Start a server with `raftlock serve`, or set `RAFTLOCK_ENDPOINTS`. Then start and stop workers,
//! each with its own name:
//!
//! ```sh
//! cargo run --example partitions -- worker-1
//! cargo run --example partitions -- worker-2
//! ```
//!
//! In your own crate, save this file as `src/main.rs`, and run:
//!
//! ```sh
//! cargo add --git $GIT --rev $COMMIT raftlock    # the repository's URL, and a commit hash
//! cargo add anyhow futures-util rusqlite tokio twox-hash --features rusqlite/bundled,tokio/full
//! ```

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use raftlock::{CancellationToken, Client, ClientBuilder, LockGuard};
use rusqlite::{Connection, OptionalExtension, params};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use twox_hash::XxHash64;

const PARTITIONS: u32 = 64;

/// Every worker holds this shared lock, so its holders are the member list.
const MEMBERS: &str = "partitions/members";

/// How long a crashed worker keeps its partitions. In production, use 30 s, which survives
/// longer outages.
const TTL: Duration = Duration::from_secs(5);

/// How long the member list must stay unchanged before partitions move. After an outage, members
/// vanish for a moment until they have rejoined.
const DEBOUNCE: Duration = Duration::from_secs(1);

/// The member list is read at least this often, even if it keeps changing or the watch is silent.
const REFRESH: Duration = Duration::from_secs(10);

struct Worker {
    name: String,
    client: Client,
    members: watch::Sender<Vec<String>>,
    /// A stand-in for your database. Workers share it if they run in the same directory.
    database: Arc<Mutex<Connection>>,
    stop: CancellationToken,
}

impl Worker {
    /// Keeps this worker in the member list until SIGTERM. `lead` rejoins after a lost lease.
    async fn join(&self) -> Result<()> {
        let membership = self.client.lock(MEMBERS).shared().metadata("worker", &self.name);
        Ok(membership.lead(async |_| self.stop.cancelled().await).await?)
    }

    async fn follow_members(&self) -> Result<()> {
        let mut changes = self.client.watch(MEMBERS);
        loop {
            let settled = async {
                changes.next().await?;
                while let Ok(change) = timeout(DEBOUNCE, changes.next()).await {
                    change?;
                }
                anyhow::Ok(())
            };
            timeout(REFRESH, settled).await.unwrap_or(Ok(()))?;

            // A watch lists only 16 holders.
            let holders = match self.client.get(MEMBERS).await {
                Ok(lock) => lock.holders.into_iter(),
                Err(error) if error.is_retryable() => continue,
                Err(error) => return Err(error.into()),
            };
            let names = holders.filter_map(|mut holder| holder.metadata.remove("worker"));
            self.members.send_replace(names.collect());
        }
    }

    /// Rendezvous hashing, which moves only the partitions of a worker that joins or leaves. All
    /// workers must get the same hashes, which `DefaultHasher` does not promise.
    fn is_assigned(&self, partition: u32, members: &[String]) -> bool {
        let weight = |name: &&String| XxHash64::oneshot(partition.into(), name.as_bytes());
        !self.stop.is_cancelled() && members.iter().max_by_key(weight) == Some(&self.name)
    }

    /// Processes a partition whenever it is assigned to this worker. Workers can briefly disagree
    /// on the members, so only the lock makes a worker the owner.
    async fn serve(&self, partition: u32) -> Result<()> {
        let mut members = self.members.subscribe();
        loop {
            members.wait_for(|members| self.is_assigned(partition, members)).await?;
            let lock = self.client.lock(format!("partitions/{partition}"));
            if let Err(error) = lock.lead(async |term| self.process(partition, term).await).await? {
                eprintln!("partition {partition}: {error:#}");
                sleep(DEBOUNCE).await;
            }
        }
    }

    /// Returns between two records, so the next owner continues at the checkpoint. After a crash or
    /// a lost lock, the next owner repeats a record, so make the processing idempotent.
    async fn process(&self, partition: u32, term: &LockGuard) -> Result<()> {
        // Writing the fencing token first keeps the previous owner from moving the checkpoint.
        let mut position = self.advance(partition, 0, term).await?;
        println!("{} owns partition {partition}, from record {position}", self.name);

        while self.is_assigned(partition, &self.members.borrow()) {
            sleep(Duration::from_millis(500)).await; // Process the record at `position` here.
            position = self.advance(partition, 1, term).await?;
        }
        println!("{} hands over partition {partition}, at record {position}", self.name);
        Ok(())
    }

    /// Moves the checkpoint by `records`, and returns it. Fails if a newer owner has written it.
    async fn advance(&self, partition: u32, records: i64, term: &LockGuard) -> Result<i64> {
        let sql = "INSERT INTO checkpoints (id, token, position) VALUES (?1, ?2, ?3)
                   ON CONFLICT (id) DO UPDATE SET token = ?2, position = position + ?3
                   WHERE token <= ?2 RETURNING position";
        let (database, token) = (self.database.clone(), i64::from(term.token()));

        let write = move |_| {
            let database = database.lock().expect("no write panics");
            database.query_row(sql, params![partition, token, records], |row| row.get(0)).optional()
        };
        term.run_blocking(write).await??.context("the checkpoint has a newer fencing token")
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let name = std::env::args().nth(1).context("usage: partitions WORKER_NAME")?;
    // The signal terminates the process once the last partition has been handed over.
    let stop = raftlock::stop_on_sigterm()?;
    let client = ClientBuilder::from_env()?.default_ttl(TTL).connect().await?;

    let database = Connection::open("partitions.db")?;
    database.execute_batch(
        "PRAGMA journal_mode = WAL;
         CREATE TABLE IF NOT EXISTS checkpoints (id INTEGER PRIMARY KEY, token INTEGER, position INTEGER)",
    )?;
    let database = Arc::new(Mutex::new(database));

    let worker = Worker { name, client, members: watch::Sender::default(), database, stop };
    let partitions = try_join_all((0..PARTITIONS).map(|partition| worker.serve(partition)));
    tokio::try_join!(worker.join(), worker.follow_members(), partitions)?;
    Ok(())
}
