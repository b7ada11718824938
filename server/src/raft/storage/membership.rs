//! Reads the membership from the store, for use before Raft has started.

use std::collections::BTreeMap;
use std::io;

use super::log::LogStore;
use super::snapshot;
use crate::raft::Member;
use crate::raft::types::{Membership, Payload};
use crate::store::Store;

/// The newest membership in the log or the snapshot, by member ID. Empty if there is none yet.
/// Reads the whole log after the snapshot.
pub async fn stored_members(store: &Store) -> io::Result<BTreeMap<u64, Member>> {
    let mut members = BTreeMap::new();
    let mut next = 0;
    if let Some(snapshot) = snapshot::current(store)? {
        members = by_id(snapshot.meta.last_membership.membership());
        next = snapshot.meta.last_log_id.map_or(0, |id| id.index + 1);
    }

    let log = LogStore(store.clone(), Default::default(), Default::default());
    let end = store.log_state().last.map_or(0, |last| last + 1);
    while next < end {
        let entries = log.read(next..end).await?;
        next = entries.last().map_or(end, |last| last.log_id.index + 1);
        for entry in entries {
            if let Payload::Membership(membership) = entry.payload {
                members = by_id(&membership);
            }
        }
    }
    Ok(members)
}

fn by_id(membership: &Membership) -> BTreeMap<u64, Member> {
    membership.nodes().map(|(id, member)| (*id, member.clone())).collect()
}
