//! Tracks how much the proposed but unapplied requests may add to the lock table, so that the
//! leader can count them against quotas.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lock_table::Growth;

/// The total growth of the lock table that is reserved for a group of requests in flight, such as
/// those of one principal.
#[derive(Debug, Default)]
pub struct InFlightGrowth {
    locks: AtomicU64,
    bytes: AtomicU64,
}

/// One request's reservation. Dropped when the request has its outcome.
#[derive(Debug)]
pub struct Reserved {
    all: Arc<InFlightGrowth>,
    growth: Growth,
}

impl InFlightGrowth {
    /// Reserves `growth` for a request. Returns the new total, and the reservation.
    pub fn reserve(self: &Arc<Self>, growth: Growth) -> (Growth, Reserved) {
        let locks = self.locks.fetch_add(growth.locks, Ordering::Relaxed) + growth.locks;
        let bytes = self.bytes.fetch_add(growth.bytes, Ordering::Relaxed) + growth.bytes;
        (Growth { locks, bytes }, Reserved { all: self.clone(), growth })
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.all.locks.fetch_sub(self.growth.locks, Ordering::Relaxed);
        self.all.bytes.fetch_sub(self.growth.bytes, Ordering::Relaxed);
    }
}
