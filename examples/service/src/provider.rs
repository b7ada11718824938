//! A fake payment provider, which executes each idempotency key once. Replace it with your
//! provider's client.

use std::time::Duration;

use anyhow::Result;
use sqlx::PgPool;

#[derive(Clone)]
pub struct Provider(pub PgPool);

impl Provider {
    /// Returns whether the charge was approved. Any response other than a definite approval or
    /// decline must be an error.
    pub async fn charge(&self, idempotency_key: &str, cents: i64) -> Result<bool> {
        self.execute(idempotency_key, cents).await?;
        Ok(true)
    }

    /// Pays the collected money out to the merchant's bank, which is slow.
    pub async fn pay_out(&self, idempotency_key: &str, cents: i64) -> Result<()> {
        tokio::time::sleep(Duration::from_millis(200)).await;
        self.execute(idempotency_key, -cents).await
    }

    async fn execute(&self, key: &str, cents: i64) -> Result<()> {
        let call = "INSERT INTO provider VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET calls = provider.calls + 1";
        sqlx::query(call).bind(key).bind(cents).execute(&self.0).await?;
        Ok(())
    }
}
