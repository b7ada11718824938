//! Remembers which servers the cluster has removed. A server that was removed soon after joining
//! may not know that it was ever a member: it was down or partitioned, or the response to its join
//! request was lost. It then asks to join again, and only the remaining members can recognize it
//! as removed.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::raft::types::StoredMembership;
use crate::store::{Store, StoreError};

/// The store key for the IDs of removed servers, newest last.
const REMOVED_MEMBERS: &str = "removed_members";

/// The maximum number of IDs to remember. Old IDs rarely matter, because a removed server asks to
/// join again within seconds, or at its next start.
const REMEMBERED_MAX: usize = 1_024;

/// Whether a committed membership listed server `id`, and a later one did not.
pub fn is_noted(store: &Store, id: u64) -> bool {
    noted(store).contains(&id)
}

/// Records the servers that `before` lists and `now` does not. Returns once the record is on disk.
pub async fn note(
    store: &Store,
    before: &StoredMembership,
    now: &StoredMembership,
) -> Result<(), StoreError> {
    let remaining: BTreeSet<u64> = now.membership().nodes().map(|(id, _)| *id).collect();
    let mut ids = noted(store);
    let known = ids.len();

    // Skips IDs that are already recorded, because old memberships are replayed after a restart.
    let gone = before.membership().nodes().map(|(id, _)| *id).filter(|id| !remaining.contains(id));
    let gone: Vec<u64> = gone.filter(|id| !ids.contains(id)).collect();
    ids.extend(gone);
    if ids.len() == known {
        return Ok(());
    }

    ids.drain(..ids.len().saturating_sub(REMEMBERED_MAX));
    let bytes: Bytes = ids.into_iter().flat_map(u64::to_be_bytes).collect();
    store.put_value(REMOVED_MEMBERS, bytes).await
}

fn noted(store: &Store) -> Vec<u64> {
    let bytes = store.value(REMOVED_MEMBERS).unwrap_or_default();
    let (ids, _) = bytes.as_chunks();
    ids.iter().copied().map(u64::from_be_bytes).collect()
}
