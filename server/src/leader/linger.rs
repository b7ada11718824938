//! Decides which unary commands may linger, that is, wait a few milliseconds to share a commit:
//! routine renewals, and acquires that join a long queue.
//!
//! Lingering takes up to 40 ms, so a client that renews many locks one after another would manage
//! only 25 renewals per second if all of them lingered. Therefore a renewal lingers only if it is
//! on schedule: clients normally renew after a third of the TTL. Once lingering has put a client
//! half a second behind that schedule, its remaining renewals are proposed immediately.

use lock_table::{Command, LockMode, MidBatchView, Ttl};

/// Renewals of leases shorter than this never linger, because they have no time to spare.
const TTL_MS_MIN: u64 = 5_000;

/// A renewal is on schedule if a third of the TTL has elapsed, within this tolerance. The tolerance
/// allows for the cluster's clock, which advances in steps of up to 200 ms.
const TOLERANCE_MS: u64 = 500;

/// Acquires with a shorter timeout never linger, because they would noticeably overrun it.
const WAIT_MS_MIN: u64 = 1_000;

/// An acquire lingers only if at least this many waiters are ahead of it, so that lingering cannot
/// delay its grant. Each waiter for an exclusive lock must learn of its grant before it can
/// release, so the commits in flight can advance the queue by at most two. The new waiter therefore
/// needs a release that has not been proposed yet, and can share that release's commit.
const QUEUE_LENGTH_MIN: usize = 4;

/// Whether the command may linger, because its outcome is not needed immediately.
pub fn may_linger(table: MidBatchView<'_>, command: &Command) -> bool {
    match command {
        // A renewal that changes the TTL never lingers, because the application is waiting for
        // the result.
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

    /// A client renews 300 ten-minute leases in a row. The total delay must stay small, because a
    /// short lease may be next in its loop.
    #[test]
    fn a_sequential_loop_falls_behind_by_at_most_a_second() {
        for due_at_ms in (150_000..300_000).step_by(100) {
            let mut behind_ms = 0;
            for _ in 0..300 {
                behind_ms += 40
                    * u64::from(is_on_schedule(Ttl::new(600_000), 600_000 - due_at_ms - behind_ms));
            }
            assert!(behind_ms <= 1_040, "{behind_ms} ms, if due after {due_at_ms} ms");
        }
    }
}
