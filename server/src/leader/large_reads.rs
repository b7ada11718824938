//! Admission control for reads that lock the table for up to a few milliseconds, such as a page of
//! `ListLocks`.
//!
//! Every renewal and every commit needs the table too, so these reads take turns, and leave the
//! table free most of the time.

use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::status;

/// The reads of one queue may take one part in this many of the time.
const SHARE: u32 = 4;

/// How far the reads may get ahead of their share, so that a few of them need no timer.
const BURST: Duration = Duration::from_millis(20);

/// The maximum number of waiting reads. At 2 ms each, the last one waits for half a second.
const WAITING_MAX: usize = 64;

pub struct LargeReads {
    waiting: Semaphore,
    /// When the reads so far will be within their share. The mutex is a FIFO queue.
    within_share: Mutex<Instant>,
}

impl Default for LargeReads {
    fn default() -> Self {
        LargeReads {
            waiting: Semaphore::new(WAITING_MAX),
            within_share: Mutex::new(Instant::now()),
        }
    }
}

impl LargeReads {
    /// Waits for a turn, and runs `read`, which returns its result and how long it locked
    /// the table.
    pub(super) async fn run<T>(
        &self,
        read: impl Future<Output = (T, Duration)>,
    ) -> Result<T, Status> {
        let _waiting = self.waiting.try_acquire().map_err(|_| status::busy())?;
        let mut within_share = self.within_share.lock().await;
        if *within_share > Instant::now() + BURST {
            sleep_until(*within_share - BURST).await;
        }

        let began = Instant::now();
        let (result, took) = read.await;
        // A longer time means that the process was paused, which must not delay later reads.
        *within_share = began.max(*within_share) + SHARE * took.min(BURST);
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_large_reads_gets_its_share_of_the_time_and_the_excess_is_rejected() {
        let (reads, began, cost) =
            (LargeReads::default(), Instant::now(), Duration::from_millis(2));
        let read = async || (tokio::time::sleep(cost).await, cost);
        let results = join_all((0..1_000).map(|_| reads.run(read()))).await;
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), WAITING_MAX);
        assert!(
            began.elapsed() >= (WAITING_MAX as u32 - 1) * SHARE * cost - BURST,
            "{:?}",
            began.elapsed()
        );
    }
}
