//! The pool's task, which runs its connection attempts, its DNS lookups and its monitors.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::monitor::monitor;
use super::pool::Pool;
use super::search::Attempt;

/// Never returns.
pub(super) async fn run(pool: Arc<Pool>) {
    let (lookups, mut looked_up) = mpsc::channel(1);
    let mut attempts = FuturesUnordered::new();
    let mut monitors = JoinSet::new();

    loop {
        tokio::select! {
            biased;
            Some(result) = looked_up.recv() => pool.on_looked_up(result),
            Some((attempt, result)) = attempts.next() => {
                if let Some((connection, leader)) = pool.on_attempt_completed(attempt, result) {
                    attempts.clear();
                    attempts.extend(leader.map(Attempt::run));
                    monitors.spawn(monitor(pool.clone(), connection));
                }
            }
            Some(_) = monitors.join_next() => {}
            () = pool.wake.notified() => {}
            () = pool.follow_keeper() => {}
            () = until(pool.next_try()), if pool.is_searching() => {
                // The calls may have been canceled during the backoff.
                if pool.is_searching() {
                    attempts.extend(pool.next_attempt(&lookups).map(Attempt::run));
                }
            }
        }
    }
}

/// Sleeps until `deadline`, or forever if there is none.
async fn until(deadline: Option<Instant>) {
    match deadline {
        // The timer would round a past deadline up to its next millisecond.
        Some(deadline) if deadline <= Instant::now() => {}
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
