//! The leader pays out the ledger's entries in batches. A settlement follows the same steps as a
//! payment: commit a fenced claim, call the provider with an idempotency key, and record the result
//! under the fencing token.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use raftlock::{CancellationToken, Error};
use sqlx::{query, query_as, query_scalar};
use tokio::time::{sleep, timeout};

use crate::Service;
use crate::payments::{PROVIDER_TIMEOUT, RETRY_WINDOW};

/// Without a timeout, a leader whose database connection goes silent would keep leading, and
/// settle nothing.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(30);

impl Service {
    /// Settles while this instance is the leader, until `stop` is canceled.
    pub async fn settle(&self, stop: &CancellationToken) -> Result<()> {
        let election = self.locks.lock("settlement").until(stop.clone());
        let settled = election.lead(async |term| {
            let token = i64::from(term.token());
            while !stop.is_cancelled() {
                let claimed = timeout(DATABASE_TIMEOUT, self.claim_settlement(token)).await??;
                let Some((id, cents)) = claimed else {
                    sleep(Duration::from_millis(200)).await;
                    continue;
                };

                let key = format!("settlement:{id}");
                timeout(PROVIDER_TIMEOUT, self.provider.pay_out(&key, cents)).await??;

                let record =
                    "UPDATE settlements SET ended = clock_timestamp() WHERE id = $1 AND token = $2";
                let record = query(record).bind(id).bind(token);
                timeout(DATABASE_TIMEOUT, record.execute(&self.database)).await??;
            }
            Ok(())
        });

        match settled.await {
            Err(Error::Stopped) => Ok(()),
            led => led?,
        }
    }

    /// Takes over an unfinished settlement, or begins one with all unsettled entries. Returns its
    /// ID and its amount.
    async fn claim_settlement(&self, token: i64) -> Result<Option<(i64, i64)>> {
        let mut transaction = self.database.begin().await?;
        // Otherwise a leader that pauses in this transaction would block its successor.
        query("SET LOCAL idle_in_transaction_session_timeout = '10s'")
            .execute(&mut *transaction)
            .await?;

        let fence = "INSERT INTO fences VALUES ('settlement', $1)
                     ON CONFLICT (resource) DO UPDATE SET token = $1 WHERE fences.token <= $1";
        let fenced = query(fence).bind(token).execute(&mut *transaction).await?;
        ensure!(fenced.rows_affected() == 1, "a newer leader has taken over");

        let resume = "UPDATE settlements SET token = $1 WHERE ended IS NULL
                      RETURNING id, began > now() - $2::text::interval";
        let resume = query_as(resume).bind(token).bind(RETRY_WINDOW);
        let id = match resume.fetch_optional(&mut *transaction).await? {
            Some((id, true)) => id,
            Some((id, false)) => {
                bail!("settlement {id} is too old to retry: look it up at the provider")
            }
            None => {
                let begin = "INSERT INTO settlements (token, began) VALUES ($1, clock_timestamp()) RETURNING id";
                let id: i64 = query_scalar(begin).bind(token).fetch_one(&mut *transaction).await?;
                let assign = "UPDATE ledger SET settlement = $1 WHERE settlement IS NULL";
                query(assign).bind(id).execute(&mut *transaction).await?;
                id
            }
        };

        let total = "SELECT coalesce(sum(cents), 0)::bigint FROM ledger WHERE settlement = $1";
        let cents: i64 = query_scalar(total).bind(id).fetch_one(&mut *transaction).await?;
        if cents == 0 {
            return Ok(None); // rolls back
        }

        transaction.commit().await?;
        Ok(Some((id, cents)))
    }
}
