//! A fake payment provider. Like a real one, it charges once per idempotency key, and cannot check
//! fencing tokens.

use std::collections::BTreeMap;

use anyhow::Result;
use tokio::sync::{Mutex, RwLock, watch};

/// Larger amounts are declined.
pub const CENTS_MAX: i64 = 100_000;

#[derive(Default)]
pub struct FakeProvider {
    /// The amount charged for each idempotency key.
    pub charges: Mutex<BTreeMap<String, i64>>,
    /// The number of calls, including duplicates.
    pub calls: watch::Sender<usize>,
    /// While this is locked for writing, the provider charges but does not respond.
    pub responses: RwLock<()>,
}

impl super::Provider for FakeProvider {
    async fn charge(&self, idempotency_key: &str, cents: i64) -> Result<bool> {
        let is_approved = cents <= CENTS_MAX;
        if is_approved {
            self.charges.lock().await.entry(idempotency_key.to_owned()).or_insert(cents);
        }

        self.calls.send_modify(|calls| *calls += 1);
        drop(self.responses.read().await);
        Ok(is_approved)
    }
}
