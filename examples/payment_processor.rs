//! Charges each payment once, even when processors compete, pause and retry. Copy `pay`, `claim` and `record`.
//! `docs/guides/payments.md` explains what each step prevents.
//!
//! ```sh
//! cargo run --example payment_processor                                      # starts a local cluster
//! cargo run --example payment_processor -- --endpoints s1:50051,s2:50051     # uses your cluster
//! ```

use std::time::Duration;

use anyhow::{Result, ensure};
use raftlock::Client;
use rusqlite::{Connection, OptionalExtension};
use tokio::sync::Mutex;
use tokio::time::timeout;

/// Charges a payment unless it is finished, and returns its state. After an error, the customer may have been
/// charged: call `pay` again.
pub async fn pay(locks: &Client, db: &Mutex<Connection>, provider: &Provider, id: i64) -> Result<String> {
    let key = format!("payment:{id}"); // the lock name, and the provider's idempotency key
    let guard = locks.lock(&key).wait(Duration::from_secs(5)).await?;
    let token = i64::from(guard.token());
    let claimed = claim(&*db.lock().await, id, token)?;
    if let Some(cents) = claimed {
        let charge = timeout(Duration::from_secs(10), provider.charge(&key, cents));
        // A lost lock, a timeout or a network error leaves the payment `charging`: the outcome is unknown.
        let is_approved = guard.run(charge).await???;
        record(&mut *db.lock().await, id, token, is_approved)?;
    }
    let state: String =
        db.lock().await.query_row("SELECT state FROM payments WHERE id = ?1", [id], |row| row.get(0))?;
    ensure!(
        state != "open" && state != "charging",
        "payment {id} has a newer holder, or is too old to retry"
    );
    Ok(state) // drops the guard, which releases the lock
}

/// Commits a claim, and returns the amount, unless the payment is finished or too old, or the token is stale.
/// Retries end after 23 hours, because a provider that has forgotten the idempotency key would charge again.
pub fn claim(db: &Connection, id: i64, token: i64) -> Result<Option<i64>> {
    let claim = "UPDATE payments SET state = 'charging', token = ?2, began = coalesce(began, unixepoch())
                 WHERE id = ?1 AND token <= ?2
                   AND (state = 'open' OR state = 'charging' AND began > unixepoch() - 23 * 3600)
                 RETURNING cents";
    Ok(db.query_one(claim, (id, token), |row| row.get(0)).optional()?)
}

/// Records the provider's decision and the ledger entry atomically, if the claim is still this holder's.
pub fn record(db: &mut Connection, id: i64, token: i64, is_approved: bool) -> Result<()> {
    let state = if is_approved { "charged" } else { "declined" };
    let update = "UPDATE payments SET state = ?3 WHERE id = ?1 AND token = ?2 AND state = 'charging'";
    let transaction = db.transaction()?; // rolls back on an error
    ensure!(transaction.execute(update, (id, token, state))? == 1, "the claim on payment {id} is stale");
    if is_approved {
        transaction.execute("INSERT INTO ledger SELECT id, cents FROM payments WHERE id = ?1", [id])?;
    }
    Ok(transaction.commit()?)
}

/// Moves money once per transfer ID, so retry with the same ID after an error. Locks both accounts in one
/// request, which cannot deadlock with a transfer in the other direction.
pub async fn transfer(
    locks: &Client,
    db: &Mutex<Connection>,
    id: &str,
    (from, to): (i64, i64),
    cents: i64,
) -> Result<()> {
    let accounts = [format!("account:{from}"), format!("account:{to}")];
    let guard = locks.lock_all(accounts).wait(Duration::from_secs(5)).await?;
    let mut db = db.lock().await;
    let transaction = db.transaction()?; // rolls back on an error
    if transaction.execute("INSERT INTO transfers (id) VALUES (?1) ON CONFLICT (id) DO NOTHING", [id])? == 0 {
        return Ok(()); // an earlier attempt has committed
    }
    let update = "UPDATE accounts SET balance = balance + ?1, token = ?2 WHERE id = ?3 AND token <= ?2";
    for (account, change) in [(from, -cents), (to, cents)] {
        let rows = transaction.execute(update, (change, i64::from(guard.token()), account))?;
        ensure!(rows == 1, "account {account} is missing, or a newer holder has written it");
    }
    Ok(transaction.commit()?) // and then drops the guard
}

pub const TABLES: &str = "
CREATE TABLE payments (
    id BIGINT PRIMARY KEY,
    cents BIGINT NOT NULL,
    state TEXT NOT NULL DEFAULT 'open', -- open, charging, charged, declined or canceled
    token BIGINT NOT NULL DEFAULT 0,
    began BIGINT -- the time of the first claim
);
CREATE TABLE ledger (payment BIGINT PRIMARY KEY, cents BIGINT NOT NULL);
CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL, token BIGINT NOT NULL DEFAULT 0);
CREATE TABLE transfers (id TEXT PRIMARY KEY);";

// Your application needs nothing below this line: a fake provider, and a run with staged failures.
#[path = "payment_demo/provider.rs"]
pub mod provider;
#[path = "payment_demo/scenes.rs"]
mod scenes;
use provider::Provider;

#[tokio::main]
async fn main() -> Result<()> {
    scenes::run().await
}
