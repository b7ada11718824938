//! Limits how many acquires run at a time. Renewals and releases use the same event loop and leader
//! connection, so without a limit they could queue behind an acquire from every client.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::rejection::Rejection;
use crate::work::ParsedRequest;

/// How many keys the running commands may use before acquires wait. This is the size of one full
/// `Batch` call, which is enough to keep the gateway busy even if a commit takes 50 ms.
const RUNNING_KEYS_MAX: usize = 256;

/// How long an acquire waits for admission. This outlasts an election, but leaves most of the
/// command's timeout for its calls.
const WAIT_LIMIT: Duration = Duration::from_secs(2);

/// A limit on the keys that running commands use. At the limit, acquires wait in FIFO order, and
/// other commands run anyway.
pub struct Admission(Semaphore);

/// A running command's share of the limit.
pub struct Admitted<'a>(Option<SemaphorePermit<'a>>);

impl Admission {
    pub fn new() -> Admission {
        Admission(Semaphore::new(RUNNING_KEYS_MAX))
    }

    pub async fn admit(&self, work: &ParsedRequest) -> Result<Admitted<'_>, Rejection> {
        let keys =
            u32::try_from(work.declared_keys().clamp(1, RUNNING_KEYS_MAX)).expect("it was clamped");
        // While permits are available, every command takes them, acquire or not. That avoids the
        // dry run that is needed to tell whether a script is an acquire.
        if let Ok(permit) = self.0.try_acquire_many(keys) {
            return Ok(Admitted(Some(permit)));
        }

        if !Box::pin(work.may_acquire()).await {
            return Ok(Admitted(None));
        }
        let permit = timeout(WAIT_LIMIT, self.0.acquire_many(keys)).await;
        Ok(Admitted(permit.map_err(|_| Rejection::Overloaded)?.ok()))
    }
}

impl Admitted<'_> {
    /// Returns the permits early. A command that waits for earlier replies on its connection must
    /// not keep other clients waiting.
    pub fn release(&mut self) {
        self.0 = None;
    }

    /// Returns all permits but one, once the keys have been read. The reads run concurrently, but
    /// an acquire makes only one call at a time.
    pub fn finish_reading(&mut self) {
        if let Some(permit) = self.0.as_mut().filter(|permit| permit.num_permits() > 1) {
            drop(permit.split(permit.num_permits() - 1));
        }
    }
}
