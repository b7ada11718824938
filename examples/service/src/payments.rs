//! The recipe from `docs/guides/payments.md`, for PostgreSQL.

use std::time::Duration;

use anyhow::{Result, ensure};
use sqlx::{query, query_scalar};
use tokio::time::timeout;

use crate::{PROVIDER_TIMEOUT, Service};

pub enum Payment {
    Charged,
    Declined,
    /// An earlier request has left the payment in this final state.
    Already(String),
    NotFound,
}

impl Service {
    /// Charges a payment unless it is finished. After an error or a cancellation, the customer may have been charged: call `pay`
    /// again. Retries end after 23 hours, because a provider that has forgotten the idempotency key would charge again.
    pub async fn pay(&self, id: i64) -> Result<Payment> {
        let key = format!("payment:{id}"); // the lock name, and the provider's idempotency key
        let guard = self.locks.lock(&key).wait(Duration::from_secs(5)).await?;
        let token = i64::from(guard.token());

        let claim = "UPDATE payments SET state = 'charging', token = $2, began = coalesce(began, now())
                     WHERE id = $1 AND token <= $2
                       AND (state = 'open' OR state = 'charging' AND began > now() - interval '23 hours')
                     RETURNING cents";
        let claimed = query_scalar(claim).bind(id).bind(token).fetch_all(&self.database).await?.pop();
        let Some(cents) = claimed else { return self.finished(id).await };

        // A lost lock, a timeout or a network error leaves the payment `charging`: the outcome is unknown.
        let is_approved = guard.run(timeout(PROVIDER_TIMEOUT, self.provider.charge(&key, cents))).await???;

        // One statement, so it is atomic, and a paused process holds no row lock.
        let record = "WITH recorded AS (
                          UPDATE payments SET state = $3 WHERE id = $1 AND token = $2 AND state = 'charging' RETURNING *
                      ), entry AS (
                          INSERT INTO ledger SELECT id, cents FROM recorded WHERE state = 'charged'
                      )
                      SELECT id FROM recorded";
        let state = if is_approved { "charged" } else { "declined" };
        let recorded = query(record).bind(id).bind(token).bind(state).fetch_all(&self.database).await?;
        ensure!(recorded.len() == 1, "the claim on payment {id} is stale");
        Ok(if is_approved { Payment::Charged } else { Payment::Declined })
    }

    /// Why a payment could not be claimed.
    async fn finished(&self, id: i64) -> Result<Payment> {
        let state = query_scalar("SELECT state FROM payments WHERE id = $1").bind(id);
        let state: Option<String> = state.fetch_optional(&self.database).await?;
        ensure!(
            !matches!(state.as_deref(), Some("open" | "charging")),
            "payment {id} has a newer holder, or is too old to retry"
        );
        Ok(state.map_or(Payment::NotFound, Payment::Already))
    }

    /// Finishes the payments whose outcome is unknown, because their callers may never retry.
    pub async fn sweep(&self) -> Result<()> {
        let unknown = "SELECT id FROM payments WHERE state = 'charging' ORDER BY random() LIMIT 100";
        for id in query_scalar(unknown).fetch_all(&self.database).await? {
            if let Err(error) = self.pay(id).await {
                eprintln!("payment {id}: {error:#}");
            }
        }
        Ok(())
    }
}
