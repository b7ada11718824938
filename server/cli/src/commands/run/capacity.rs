//! Retries an acquire while the cluster has no capacity for it: a quota, the lock table, a queue or
//! the leader's disk is full.

use std::time::Duration;

use raftlock::{Error, LockBuilder, LockGuard};
use raftlock_proto::reason;
use tokio::time::Instant;

use crate::output::print;

/// The average pause between attempts. Capacity returns when other clients release locks or an
/// operator acts, so faster retries gain little.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How often the error is printed again, so that it shows in the recent log of a service that is
/// still waiting.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Sends the request that `request` builds. Retries for at most `limit` while it is rejected for
/// lack of capacity.
pub async fn retry(request: impl Fn() -> LockBuilder, limit: Duration) -> Result<LockGuard, Error> {
    let started = Instant::now();
    let mut reported: Option<Instant> = None;
    loop {
        let error = match request().await {
            Err(error) if is_out_of_capacity(&error) && started.elapsed() < limit => error,
            outcome => return outcome,
        };

        if reported.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            print::aside(format_args!("raftlock: {error}; retrying"));
            reported = Some(Instant::now());
        }

        // Add jitter, because a cron job starts on all of its hosts at the same time.
        let pause = RETRY_PAUSE.mul_f64(0.5 + rand::random::<f64>());
        tokio::time::sleep(pause.min(limit.saturating_sub(started.elapsed()))).await;
    }
}

fn is_out_of_capacity(error: &Error) -> bool {
    match error {
        Error::LimitReached(_) | Error::QueueFull(_) => true,
        Error::Refused { reason: why, .. } => why == reason::DISK_LOW,
        _ => false,
    }
}
