//! Charges each payment once, even when processors compete, pause and retry. This version uses
//! SQLite, so that it needs no setup. `docs/guides/payments.md` has the PostgreSQL version, and
//! explains what each step prevents.
//!
//! ```sh
//! cargo run --example payment_processor                                   # starts a local cluster
//! cargo run --example payment_processor -- --endpoints s1:50051,s2:50051  # uses your cluster
//! ```
//!
//! In your own crate, save this file as `src/lib.rs`, run these commands, and implement `Provider`:
//!
//! ```sh
//! cargo add --git $GIT --rev $COMMIT raftlock    # the repository's URL, and a commit hash
//! cargo add anyhow rusqlite thiserror tokio --features rusqlite/bundled,tokio/full
//! sed -i.bak '/^.. The demo/,$d' src/lib.rs      # deletes the demo at the end
//! ```

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use raftlock::Client;
use rusqlite::{Connection, OptionalExtension};
use tokio::sync::Mutex;
use tokio::time::timeout;

/// Keep this below your provider's retention period for idempotency keys, or a late retry
/// charges again.
const RETRY_WINDOW_SECONDS: i64 = 5 * 3600;

/// Frees the lock if the database hangs. Keep this above the provider's timeout.
const MAX_HOLD: Duration = Duration::from_secs(30);

pub trait Provider {
    /// Returns whether the charge was approved. Anything but a definite approval or decline must be
    /// an error.
    fn charge(
        &self,
        idempotency_key: &str,
        cents: i64,
    ) -> impl Future<Output = Result<bool>> + Send;
}

/// The final state of a payment.
#[must_use = "the payment may have been declined or canceled"]
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Payment {
    Charged,
    Declined,
    Canceled,
}

/// The errors after which you must not retry. Find them with `error.downcast_ref()`.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Rejected {
    #[error("no such payment")]
    NoSuchPayment,
    #[error("too old to retry: check the payment's status with the provider")]
    TooOld,
    #[error("invalid transfer: {0}")]
    Transfer(&'static str),
}

/// Charges a payment unless it is finished, and returns its final state. A decline is not an error.
///
/// After any error other than [`Rejected`], call `pay` again: the customer may have been charged.
/// Also call it periodically for each payment that is `charging`.
pub async fn pay(
    locks: &Client,
    db: &Mutex<Connection>,
    provider: &impl Provider,
    id: i64,
) -> Result<Payment> {
    let key = format!("payment:{id}"); // the lock name, and the provider's idempotency key
    let guard = locks.lock(&key).max_hold(MAX_HOLD).wait(Duration::from_secs(5)).await?;
    let token = i64::from(guard.token());

    let claimed = claim(&*db.lock().await, id, token)?;
    if let Some(cents) = claimed {
        // Each of these errors leaves the payment `charging`: the outcome is unknown.
        let charge = guard.run(timeout(Duration::from_secs(10), provider.charge(&key, cents)));
        let response =
            charge.await.context("the lock was lost")?.context("the provider timed out")?;
        let is_approved = response.context("the provider failed")?;
        record(&mut *db.lock().await, id, token, is_approved)?;
    }

    final_state(&*db.lock().await, id) // and then drops the guard, which releases the lock
}

/// Commits a claim, and returns the amount, unless the payment is finished or too old, or the token
/// is stale.
pub fn claim(db: &Connection, id: i64, token: i64) -> Result<Option<i64>> {
    let claim =
        "UPDATE payments SET state = 'charging', token = ?2, began = coalesce(began, unixepoch())
                 WHERE id = ?1 AND token <= ?2
                   AND (state = 'open' OR state = 'charging' AND began > unixepoch() - ?3)
                 RETURNING cents";
    Ok(db.query_one(claim, (id, token, RETRY_WINDOW_SECONDS), |row| row.get(0)).optional()?)
}

/// Records the provider's decision and the ledger entry atomically, if the claim is still
/// this holder's.
pub fn record(db: &mut Connection, id: i64, token: i64, is_approved: bool) -> Result<()> {
    let state = if is_approved { "charged" } else { "declined" };

    let update =
        "UPDATE payments SET state = ?3 WHERE id = ?1 AND token = ?2 AND state = 'charging'";
    let transaction = db.transaction()?; // rolls back on an error
    let updated_rows = transaction.execute(update, (id, token, state))?;
    ensure!(updated_rows == 1, "the claim on payment {id} is stale");

    if is_approved {
        let insert = "INSERT INTO ledger SELECT id, cents FROM payments WHERE id = ?1";
        transaction.execute(insert, [id])?;
    }
    Ok(transaction.commit()?)
}

fn final_state(db: &Connection, id: i64) -> Result<Payment> {
    let state = "SELECT iif(state = 'charging' AND began <= unixepoch() - ?2, 'too old', state)
                 FROM payments WHERE id = ?1";
    let state = db.query_one(state, (id, RETRY_WINDOW_SECONDS), |row| row.get(0)).optional()?;
    let state: String = state.ok_or(Rejected::NoSuchPayment)?;

    match state.as_str() {
        "charged" => Ok(Payment::Charged),
        "declined" => Ok(Payment::Declined),
        "canceled" => Ok(Payment::Canceled),
        "too old" => bail!(Rejected::TooOld),
        _ => bail!("payment {id} has a newer holder"),
    }
}

/// Moves money once per transfer ID, so retry with the same ID after any error other than
/// [`Rejected`]. Locks both accounts in one request, which cannot deadlock with a transfer in the
/// other direction.
pub async fn transfer(
    locks: &Client,
    db: &Mutex<Connection>,
    id: &str,
    (from, to): (i64, i64),
    cents: i64,
) -> Result<()> {
    ensure!(cents > 0, Rejected::Transfer("the amount must be positive"));
    ensure!(from != to, Rejected::Transfer("the accounts must differ"));

    let accounts = [format!("account:{from}"), format!("account:{to}")];
    let guard = locks.lock_all(accounts).wait(Duration::from_secs(5)).await?;

    let mut db = db.lock().await;
    let transaction = db.transaction()?; // rolls back on an error

    let details = (id, from, to, cents);
    let insert = "INSERT INTO transfers VALUES (?1, ?2, ?3, ?4) ON CONFLICT (id) DO NOTHING";
    if transaction.execute(insert, details)? == 0 {
        let compare = "SELECT (source, target, cents) = (?2, ?3, ?4) FROM transfers WHERE id = ?1";
        let is_retry: bool = transaction.query_one(compare, details, |row| row.get(0))?;
        ensure!(is_retry, Rejected::Transfer("another transfer has this ID"));
        return Ok(()); // an earlier attempt has committed
    }

    let update = "UPDATE accounts SET balance = balance + ?1, token = max(token, ?2) WHERE id = ?3
                  RETURNING balance, token";
    let token = i64::from(guard.token());
    for (account, change) in [(from, -cents), (to, cents)] {
        let row = transaction
            .query_one(update, (change, token, account), |row| row.try_into())
            .optional()?;
        let (balance, highest_token): (i64, i64) =
            row.ok_or(Rejected::Transfer("no such account"))?;
        ensure!(highest_token == token, "a newer holder has written account {account}");
        ensure!(account == to || balance >= 0, Rejected::Transfer("insufficient funds"));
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
CREATE TABLE transfers (id TEXT PRIMARY KEY, source BIGINT NOT NULL, target BIGINT NOT NULL, cents BIGINT NOT NULL);";

// The demo: a fake provider, and a run with staged failures.
#[path = "payment_demo/provider.rs"]
pub mod provider;
#[path = "payment_demo/scenes.rs"]
mod scenes;

#[tokio::main]
async fn main() -> Result<()> {
    scenes::run().await
}
