//! Retries the acquire of a leader election candidate until a server is reachable and the cluster
//! has capacity.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::LockBuilder;
use super::failure::Attempt;
use super::stop::unless_stopped;
use crate::error::Error;
use crate::guard::LockGuard;
use crate::keeper::KeeperCommand;

/// How often the reason for retrying is reported, so that it appears in the recent log of a service
/// that is still waiting.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

impl LockBuilder {
    /// Acquires the lock as [`lead`](LockBuilder::lead) does, and passes the reason for a retry to
    /// `report`. For the Python package; not part of the stable API.
    #[doc(hidden)]
    pub async fn campaign(mut self, report: impl Fn(&Error) + Send) -> Result<LockGuard, Error> {
        Arc::make_mut(&mut self.wanted.lock).is_election = true;
        let attempt = Attempt::begin(&self.handle, self.wanted.wait);

        let outcome = self.acquire_with_retries(report).await;
        match &outcome {
            // After a loss, `lead` joins the election again.
            Ok(_) | Err(Error::Lost(_)) => {}
            Err(error) => attempt.report(&self.handle, &self.wanted.lock, error),
        }
        outcome
    }

    async fn acquire_with_retries(
        &self,
        report: impl Fn(&Error) + Send,
    ) -> Result<LockGuard, Error> {
        let started = Instant::now();
        let wait_left = || self.wanted.wait.map(|wait| wait.saturating_sub(started.elapsed()));

        let mut reported: Option<Instant> = None;
        let mut attempt = self.clone();
        loop {
            let error = match attempt.await {
                Err(error) if error.is_temporary() && wait_left() != Some(Duration::ZERO) => error,
                outcome => return outcome,
            };

            if reported.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
                report(&error);
                reported = Some(Instant::now());
            }

            // The client's background thread times the pause, because the caller's runtime may have
            // no timers.
            let request = self.handle.next_request();
            let limit = wait_left();
            let pause = self.handle.ask(|reply| KeeperCommand::Pause { request, limit, reply });
            unless_stopped(self.stop.clone(), pause).await?;

            attempt = self.clone();
            attempt.wanted.wait = wait_left();
        }
    }
}
