//! Charges each payment once, on PostgreSQL. `docs/guides/payments.md` explains what each step
//! prevents. `Service` needs three fields: `locks` (a `raftlock::Client`), `database` (a `PgPool`)
//! and your `provider`.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use sqlx::{query, query_as, query_scalar};
use tokio::time::timeout;

use crate::Service;

/// Keep this below your provider's retention period for idempotency keys, or a late retry
/// charges again.
pub const RETRY_WINDOW: &str = "5 hours";
pub const PROVIDER_TIMEOUT: Duration = Duration::from_secs(10);
/// Frees the lock if the database connection goes silent. Keep this above the provider's timeout.
const MAX_HOLD: Duration = Duration::from_secs(30);

// Each statement autocommits, so a paused process holds no row lock.
const CLAIM: &str = "
    UPDATE payments SET state = 'charging', token = $2, began = coalesce(began, now())
    WHERE id = $1 AND token <= $2
      AND (state = 'open' OR state = 'charging' AND began > now() - $3::text::interval)
    RETURNING 'payment:' || id AS key, cents";
const RECORD: &str = "
    WITH recorded AS (
        UPDATE payments SET state = $3 WHERE id = $1 AND token = $2 AND state = 'charging' RETURNING *
    ), entry AS (
        INSERT INTO ledger (payment, cents) SELECT id, cents FROM recorded WHERE state = 'charged'
    )
    SELECT state FROM recorded";
const STATE: &str = "
    SELECT CASE WHEN state = 'charging' AND began <= now() - $2::text::interval
    THEN 'too old' ELSE state END AS state FROM payments WHERE id = $1";
const SWEEP: &str = "
    SELECT id FROM payments WHERE state = 'charging' AND began > now() - $1::text::interval
    ORDER BY random() LIMIT 100";

#[must_use = "the payment may not have been charged"]
pub enum Payment {
    Charged,
    Declined,
    /// Another request has left the payment in this final state.
    Already(String),
    NotFound,
    /// The outcome is unknown, and a retry could charge again: check the payment's status with
    /// the provider.
    TooOld,
}

impl Service {
    /// Charges a payment unless it is finished. A decline is not an error. After an error or a
    /// cancellation, call `pay` again: the customer may have been charged.
    pub async fn pay(&self, id: i64) -> Result<Payment> {
        let lock = self.locks.lock(format!("payment:{id}")).max_hold(MAX_HOLD);
        let guard = lock.wait(Duration::from_secs(5)).await?;
        let token = i64::from(guard.token());

        // `fetch_all` reads the whole response, so the claim has committed when it returns.
        let claim = query_as(CLAIM).bind(id).bind(token).bind(RETRY_WINDOW);
        let claimed: Option<(String, i64)> = claim.fetch_all(&self.database).await?.pop();
        let Some((key, cents)) = claimed else { return self.final_state(id).await };

        // Each of these errors leaves the payment `charging`: the outcome is unknown.
        let charge = guard.run(timeout(PROVIDER_TIMEOUT, self.provider.charge(&key, cents)));
        let response =
            charge.await.context("the lock was lost")?.context("the provider timed out")?;
        let is_approved = response.context("the provider failed")?;

        let state = if is_approved { "charged" } else { "declined" };
        let record = query(RECORD).bind(id).bind(token).bind(state);
        let is_recorded = !record.fetch_all(&self.database).await?.is_empty();
        if !is_recorded {
            return self.final_state(id).await;
        }
        Ok(if is_approved { Payment::Charged } else { Payment::Declined })
    }

    /// Why a payment could not be claimed or recorded.
    async fn final_state(&self, id: i64) -> Result<Payment> {
        let state = query_scalar(STATE).bind(id).bind(RETRY_WINDOW);
        let state: Option<String> = state.fetch_optional(&self.database).await?;
        match state.as_deref() {
            None => Ok(Payment::NotFound),
            Some("too old") => Ok(Payment::TooOld),
            Some("open" | "charging") => bail!("payment {id} has a newer holder"),
            Some(finished) => Ok(Payment::Already(finished.to_owned())),
        }
    }

    /// Finishes payments whose outcome is unknown, because their callers may never retry. Call it
    /// every minute.
    pub async fn sweep(&self) -> Result<()> {
        for id in query_scalar(SWEEP).bind(RETRY_WINDOW).fetch_all(&self.database).await? {
            if let Err(error) = self.pay(id).await {
                eprintln!("payment {id}: {error:#}");
            }
        }
        Ok(())
    }
}
