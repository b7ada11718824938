//! Tracks metadata updates for a held lock (`LockGuard::annotate`) until the cluster confirms them.

use std::collections::BTreeMap;

use super::{CallId, Tickets};

/// Updates that queue up behind an unconfirmed one are merged, so many callers can wait for the
/// same update. Beyond this many, the oldest caller gets no response and times out.
const ANNOTATORS_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct MetadataUpdate {
    pub metadata: BTreeMap<String, String>,
    pub callers: Vec<CallId>,
    /// Whether the update has been sent since the last resume, so that a response is expected.
    pub is_sent: bool,
}

impl Tickets {
    /// Queues an update that replaces the metadata of the lock held by `guard`.
    pub(crate) fn annotate(
        &mut self,
        guard: CallId,
        request: CallId,
        metadata: BTreeMap<String, String>,
    ) {
        let Some(&ticket) = self.by_request.get(&guard) else { return };
        let entry = self.entries.get_mut(&ticket).expect("indexed tickets have an entry");

        let update = if entry.update.is_none() {
            entry.ambiguous = entry.duplicates;
            self.unsent.insert(ticket);
            entry.update.get_or_insert_default()
        } else {
            entry.next_update.get_or_insert_default()
        };

        update.metadata = metadata;
        if update.callers.len() == ANNOTATORS_MAX {
            update.callers.remove(0);
        }
        update.callers.push(request);
    }
}
