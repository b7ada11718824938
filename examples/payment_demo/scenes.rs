//! Runs the recipe from `payment_processor.rs` through staged failures, and checks the ledger
//! against the provider.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use raftlock::Client;
use raftlock_examples::Servers;
use rusqlite::Connection;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::provider::FakeProvider;
use super::{Payment, Provider, TABLES, claim, pay, record, transfer};

/// The processors compete for this many payments. Each later scene has one more.
const CONTENDED: i64 = 20;
const SLOW: i64 = CONTENDED + 1;
const STALE: i64 = CONTENDED + 2;
const CRASH: i64 = CONTENDED + 3;

/// Much shorter than the default, so that a charge can outlast it within seconds.
const SHORT_TTL: Duration = Duration::from_secs(4);

/// Each attempt waits up to 5 s for its lock, so a processor gives up after about a minute.
const ATTEMPTS_MAX: u32 = 10;

struct Shop {
    db: Mutex<Connection>,
    provider: FakeProvider,
    endpoints: String,
}

pub async fn run() -> Result<()> {
    let mut servers = Servers::find().await;

    let db = Connection::open_in_memory()?;
    db.execute_batch(TABLES)?;
    db.execute_batch("INSERT INTO accounts (id, balance) VALUES (0, 1000), (1, 1000), (2, 1000)")?;
    for id in 1..=CRASH {
        db.execute("INSERT INTO payments (id, cents) VALUES (?1, ?1 * 100)", [id])?;
    }

    let endpoints = servers.endpoints.clone();
    let shop = Arc::new(Shop { db: Mutex::new(db), provider: FakeProvider::default(), endpoints });

    println!(
        "\n1. Three processors receive the same {CONTENDED} payments and {CONTENDED} transfers."
    );
    shop.compete().await?;

    println!(
        "\n2. A charge takes longer than the TTL of {SHORT_TTL:?}. The guard renews the lease."
    );
    shop.pay_during(SLOW, SHORT_TTL, sleep(SHORT_TTL + Duration::from_millis(500))).await?;

    println!("\n3. A processor pauses after calling the provider, and its lease expires.");
    shop.pause_holder().await?;

    println!("\n4. The leader crashes during a charge. The guard fails over.");
    match servers.local() {
        Some(cluster) => {
            let crash = async { cluster.kill(cluster.leader().await).await };
            shop.pay_during(CRASH, raftlock::DEFAULT_TTL, crash).await?;
        }
        None => println!("   skipped: with --endpoints, this example stops no server"),
    }

    shop.reconcile().await?;
    servers.stop().await;
    Ok(())
}

impl Shop {
    async fn processor(&self, number: u32, ttl: Duration) -> Result<Client> {
        let client =
            Client::builder().endpoints(&*self.endpoints).owner(format!("processor-{number}"));
        Ok(client.default_ttl(ttl).connect().await?)
    }

    async fn compete(self: &Arc<Self>) -> Result<()> {
        let mut processors = JoinSet::new();
        for number in 1..=3 {
            let shop = self.clone();
            let locks = self.processor(number, raftlock::DEFAULT_TTL).await?;
            processors.spawn(async move {
                for id in 1..=CONTENDED {
                    let payment = retry(|| pay(&locks, &shop.db, &shop.provider, id)).await?;
                    ensure!(payment == Payment::Charged, "payment {id}: {payment:?}");

                    let transfer_id = format!("transfer:{id}");
                    let accounts = (id % 3, (id + 1) % 3);
                    retry(|| transfer(&locks, &shop.db, &transfer_id, accounts, 10)).await?;
                }

                locks.close().await; // waits for the cluster to confirm all releases
                Ok(())
            });
        }
        processors.join_all().await.into_iter().collect::<Result<()>>()?;

        let balances = "SELECT group_concat(balance, ', ') FROM accounts";
        let balances: String = self.db.lock().await.query_row(balances, [], |row| row.get(0))?;
        println!(
            "   the provider got {} calls, and the balances are {balances}",
            *self.provider.calls.borrow()
        );
        Ok(())
    }

    /// Pays while the provider delays its response until `event` is over.
    async fn pay_during(
        &self,
        id: i64,
        ttl: Duration,
        event: impl Future<Output = ()>,
    ) -> Result<()> {
        let locks = self.processor(1, ttl).await?;
        let delay = self.provider.responses.write().await;
        let mut calls = self.provider.calls.subscribe();

        let token = || async {
            let lock = locks.get(format!("payment:{id}")).await?;
            anyhow::Ok(lock.holder().context("the lock is free")?.token)
        };
        let stage = async {
            calls.changed().await?;
            let before = token().await?;
            event.await;
            println!(
                "   the fencing token was {before} before, and is {} after",
                retry(token).await?
            );
            drop(delay);
            Ok(())
        };

        let (state, ()) =
            tokio::try_join!(retry(|| pay(&locks, &self.db, &self.provider, id)), stage)?;
        ensure!(state == Payment::Charged, "payment {id}: {state:?}");
        println!("   payment {id} is charged");
        locks.close().await;
        Ok(())
    }

    /// Takes the steps of `pay` one by one. Like a paused process, the holder neither renews nor
    /// checks its lease.
    async fn pause_holder(&self) -> Result<()> {
        let paused = self.processor(1, SHORT_TTL).await?;
        let next = self.processor(2, SHORT_TTL).await?;

        let key = format!("payment:{STALE}");
        let guard = paused.lock(&key).auto_renew(false).wait(Duration::from_secs(5)).await?;
        let token = i64::from(guard.token());
        let cents =
            claim(&*self.db.lock().await, STALE, token)?.context("the payment is not open")?;
        let is_approved = self.provider.charge(&key, cents).await?;

        let state = retry(|| pay(&next, &self.db, &self.provider, STALE)).await?;
        ensure!(state == Payment::Charged, "payment {STALE}: {state:?}");
        println!(
            "   processor-2 takes over with the same idempotency key: payment {STALE} is charged"
        );

        let stale_write = record(&mut *self.db.lock().await, STALE, token, is_approved);
        let rejection = stale_write.err().context("the database accepted a stale write")?;
        println!("   processor-1 resumes, and its write is rejected: {rejection}");
        next.close().await;
        Ok(())
    }

    async fn reconcile(&self) -> Result<()> {
        let charges = self.provider.charges.lock().await;
        let db = self.db.lock().await;

        let mut totals =
            db.prepare("SELECT 'payment:' || payment, sum(cents) FROM ledger GROUP BY payment")?;
        let ledger: BTreeMap<String, i64> = totals
            .query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?
            .collect::<Result<_, _>>()?;

        ensure!(ledger == *charges, "the ledger has {ledger:?}, but the provider has {charges:?}");
        println!(
            "\nThe ledger matches the provider: {} payments, each charged once.",
            ledger.len()
        );
        Ok(())
    }
}

async fn retry<T, F: Future<Output = Result<T>>>(attempt: impl Fn() -> F) -> Result<T> {
    for _ in 1..ATTEMPTS_MAX {
        match attempt().await {
            Ok(result) => return Ok(result),
            Err(error) => println!("   retrying: {error}"),
        }
        sleep(Duration::from_secs(1)).await;
    }
    attempt().await
}
