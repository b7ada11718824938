//! Corruption that the store finds while it runs.
//!
//! Unlike a failed write, such *damage* does not stop the store. The server still has the lock
//! table in memory, and its vote may be needed to replace it. Nothing is repaired, but the next
//! snapshot and purge may delete the damaged rows.

use std::sync::Mutex;

use super::{Store, StoreError};
use crate::system::mutex::lock;

#[derive(Debug, Default)]
pub(super) struct Damage(Mutex<KnownDamage>);

#[derive(Debug, Default)]
struct KnownDamage {
    first: Option<StoreError>,
    count: u64,
    /// The store can no longer delete or write the rows around the damage.
    is_permanent: bool,
    /// The index at which the last failed read of the log began.
    unreadable: Option<u64>,
}

impl Damage {
    pub(super) fn note(&self, cause: &StoreError) {
        let mut known = lock(&self.0);
        known.count += 1;
        if known.first.is_none() {
            tracing::error!(
                %cause,
                "corrupt data found: do not restart this server, and run `raftlock health` for the next step"
            );
            known.first = Some(cause.clone());
        }
    }

    pub(super) fn note_permanent(&self, cause: &StoreError) {
        self.note(cause);
        tracing::error!(
            %cause,
            "corrupt data cannot be deleted: disk usage will grow until this server is replaced"
        );
        lock(&self.0).is_permanent = true;
    }

    /// How often damage was found.
    pub(super) fn count(&self) -> u64 {
        lock(&self.0).count
    }

    /// Forgets the damage after a successful check, unless more was found since that check began
    /// at `count`.
    pub(super) fn clear(&self, count: u64) {
        let mut known = lock(&self.0);
        if known.count == count && !known.is_permanent && known.first.take().is_some() {
            tracing::info!("the corrupt data has been deleted, and a full check has passed");
        }
    }

    pub(super) fn note_unreadable(&self, index: u64) {
        lock(&self.0).unreadable = Some(index);
    }
}

impl Store {
    /// The first damage that was found since the last successful check.
    pub(crate) fn damage(&self) -> Option<StoreError> {
        lock(&self.inner.damage.0).first.clone()
    }

    /// Whether the last failed read of the log began at `index`.
    pub(crate) fn is_unreadable(&self, index: u64) -> bool {
        lock(&self.inner.damage.0).unreadable == Some(index)
    }

    /// Stops the store if damage keeps it from freeing disk space.
    pub(crate) fn stop_if_damage_is_permanent(&self) {
        let is_permanent = lock(&self.inner.damage.0).is_permanent;
        if let Some(cause) = self.damage()
            && is_permanent
        {
            self.inner.poison.set(cause);
        }
    }
}
