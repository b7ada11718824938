//! Decides which unary commands may linger, that is, wait a few milliseconds to share a commit: routine renewals, and acquires
//! that join a long queue.
//!
//! A client that renews many locks in one sequential loop would manage only 25 renewals a second if each of them waited. So only a
//! renewal that is on schedule waits. Once a loop is half a second behind, it runs at full speed again, whatever TTLs its locks have.

use lock_table::{Command, LockMode, MidBatchView, Ttl};

/// Renewals of leases shorter than this never linger, because they have no time to spare.
const TTL_MS_MIN: u64 = 5_000;

/// A renewal is on schedule if a third of the TTL has elapsed, within this tolerance. Cluster time advances in steps of up to 200
/// ms.
const TOLERANCE_MS: u64 = 500;

/// Acquires with a shorter timeout never linger, because they would noticeably overrun it.
const WAIT_MS_MIN: u64 = 1_000;

/// An acquire lingers only behind this many waiters. The batches in flight can serve at most two waiters of an exclusive lock,
/// because each must learn of its grant before it releases. So the new waiter loses nothing by sharing the batch of a later
/// release.
const QUEUE_LENGTH_MIN: usize = 4;

/// Whether the command may linger, because its outcome is not needed immediately.
pub fn may_linger(table: MidBatchView<'_>, command: &Command) -> bool {
    match command {
        // A renewal that changes the TTL has an application waiting for it.
        Command::UnaryRenew { owner, name, ttl: None, at_least: None, .. } => table
            .unary_lease(owner, name)
            .is_some_and(|(ttl, remaining_ms)| is_on_schedule(ttl, remaining_ms)),
        Command::UnaryLock { name, mode: LockMode::Exclusive, wait_ms, .. } => {
            *wait_ms >= WAIT_MS_MIN && table.queue_length(name) >= QUEUE_LENGTH_MIN
        }
        _ => false,
    }
}

fn is_on_schedule(ttl: Ttl, remaining_ms: u64) -> bool {
    ttl.get() >= TTL_MS_MIN && remaining_ms.abs_diff(ttl.get() / 3 * 2) <= TOLERANCE_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_renewal_near_a_third_of_a_long_lease_lingers() {
        assert!(is_on_schedule(Ttl::new(30_000), 20_400));
        assert!(!is_on_schedule(Ttl::new(30_000), 29_000));
        assert!(!is_on_schedule(Ttl::new(30_000), 19_000));
        assert!(!is_on_schedule(Ttl::new(3_000), 2_000));
    }

    /// 300 ten-minute locks fall due together, and a short one is behind them in the same loop.
    #[test]
    fn a_sequential_loop_falls_behind_by_at_most_a_second() {
        for due_at_ms in (150_000..300_000).step_by(100) {
            let mut behind_ms = 0;
            for _ in 0..300 {
                behind_ms +=
                    40 * u64::from(is_on_schedule(Ttl::new(600_000), 600_000 - due_at_ms - behind_ms));
            }
            assert!(behind_ms <= 1_040, "{behind_ms} ms, if due after {due_at_ms} ms");
        }
    }
}
