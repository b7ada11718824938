//! Tracks the DNS lookups in flight. There is at most one per name, and its timeout is independent
//! of the connect timeout.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

#[derive(Default)]
pub(super) struct Lookups {
    running: BTreeMap<String, AbortOnDropHandle<()>>,
    /// Names for which a lookup has completed, successfully or not.
    completed: BTreeSet<String>,
    first_completed_at: Option<Instant>,
}

impl Lookups {
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    pub(super) fn is_running(&self, name: &str) -> bool {
        self.running.contains_key(name)
    }

    pub(super) fn on_started(&mut self, name: String, task: AbortOnDropHandle<()>) {
        self.running.insert(name, task);
    }

    pub(super) fn on_completed(&mut self, name: &str, now: Instant) {
        self.running.remove(name);
        if self.completed.insert(name.to_owned()) {
            self.first_completed_at = Some(now);
        }
    }

    /// Whether the first lookup of some name is still running.
    pub(super) fn is_first_running(&self) -> bool {
        self.running.keys().any(|name| !self.completed.contains(name))
    }

    /// The most recent time at which any name completed its first lookup.
    pub(super) fn first_completed_at(&self) -> Option<Instant> {
        self.first_completed_at
    }
}
