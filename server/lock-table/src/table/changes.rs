//! Records the names of changed locks, for watches. Not part of the replicated state.
//!
//! A lock changes when its holders, waiters or metadata change, or when it is revoked. A renewal is
//! not a change.

use super::LockTable;
use crate::types::Name;

impl LockTable {
    /// Enables or disables recording the names of changed locks.
    pub fn note_changes(&mut self, wanted: bool) {
        match wanted {
            true => drop(self.changes.get_or_insert_default()),
            false => self.changes = None,
        }
    }

    /// Returns the names of the locks that have changed since the last call, possibly
    /// with duplicates.
    pub fn take_changes(&mut self) -> Vec<Name> {
        self.changes.as_mut().map(std::mem::take).unwrap_or_default()
    }

    pub(crate) fn note_change(&mut self, name: &Name) {
        if let Some(changes) = &mut self.changes {
            changes.push(name.clone());
        }
    }
}
