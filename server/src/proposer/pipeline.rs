//! Decides how many batches (Raft log entries) the leader may have in flight, that is, proposed but
//! not yet applied.
//!
//! Two batches are always allowed: one being written to disk, and one being sent. But with only
//! two, a command often has to wait for a free slot: under moderate load on a real network, for a
//! third of the commit latency. So more batches are allowed (a deep pipeline) while those in flight
//! are small and recent. Under heavy load the limit stays at two. Commands then accumulate into
//! larger batches, which cost less CPU time per command.

use std::time::Duration;

use tokio::time::Instant;

use crate::system::clock::TICK;

const DEPTH_MIN: usize = 2;

/// The maximum number of batches in flight. Enough to propose 4,000 commands per second one by one,
/// if a commit takes 3 ms.
const DEPTH_MAX: usize = 16;

/// With this many commands or bytes in flight, the load counts as heavy.
const COMMANDS_MAX: usize = 32;
const BYTES_MAX: usize = 64 * 1024;

/// The maximum time that the batches of a deep pipeline may span. The lock table's clock advances
/// only when a batch is applied, so it lags by the time that the batches in flight span. A read
/// overstates a remaining lease by that lag. The Redis gateway assumes that this error is at
/// most 400 ms.
const SPAN_MAX: Duration = TICK;

/// The pipeline stays at two batches while any member lags by more entries than this. A deep
/// pipeline produces more entries per second, so a distant member lags by more entries. Above 100,
/// it would neither report ready nor be promoted to voter.
const MEMBER_LAG_MAX: u64 = 32;

/// The batches in flight.
#[derive(Default)]
pub(super) struct Pipeline(Vec<BatchInFlight>);

pub(super) struct BatchInFlight {
    pub stamp: u64,
    pub commands: usize,
    pub bytes: usize,
    pub closed: Instant,
    /// How far the batch advances the lock table's clock.
    pub dt: Duration,
}

impl Pipeline {
    pub fn add(&mut self, batch: BatchInFlight) {
        self.0.push(batch);
    }

    pub fn remove(&mut self, stamp: u64) {
        self.0.retain(|batch| batch.stamp != stamp);
    }

    /// Whether another batch may be proposed. `largest_lag` returns how many log entries the
    /// slowest member is behind.
    pub fn has_room(&self, largest_lag: impl FnOnce() -> u64) -> bool {
        let batches = &self.0;
        if batches.len() < DEPTH_MIN {
            return true;
        }

        batches.len() < DEPTH_MAX
            && batches.iter().map(|batch| batch.commands).sum::<usize>() < COMMANDS_MAX
            && batches.iter().map(|batch| batch.bytes).sum::<usize>() < BYTES_MAX
            && batches[0].dt + batches[0].closed.elapsed() < SPAN_MAX
            && largest_lag() <= MEMBER_LAG_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many batches of this size fit into the pipeline, if one is closed every `dt`.
    async fn depth(commands: usize, bytes: usize, dt: Duration, lag: u64) -> u64 {
        let (mut pipeline, mut stamp) = (Pipeline::default(), 0);
        while pipeline.has_room(|| lag) {
            stamp += 1;
            pipeline.add(BatchInFlight { stamp, commands, bytes, closed: Instant::now(), dt });
            tokio::time::advance(dt).await;
        }
        stamp
    }

    #[tokio::test(start_paused = true)]
    async fn the_pipeline_is_deep_only_for_small_recent_batches_that_all_members_keep_up_with() {
        let ms = Duration::from_millis;
        assert_eq!(depth(1, 100, ms(1), 0).await, 16);
        assert_eq!(depth(64, 100, ms(1), 0).await, 2);
        assert_eq!(depth(1, 1 << 20, ms(1), 0).await, 2);
        assert_eq!(depth(1, 100, ms(50), 0).await, 3);
        assert_eq!(depth(0, 100, TICK, 0).await, 2);
        assert_eq!(depth(1, 100, ms(1), 33).await, 2);
    }
}
