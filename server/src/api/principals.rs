//! Reports the usage of each principal (client identity) for the `raftlock teams` command: its
//! share of the lock table, and its requests to this server.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::atomic::Ordering;

use lock_table::TeamCounts;
use raftlock_proto::v1::TeamUsage;

use crate::auth::{Acl, Principal};
use crate::leader::quota;
use crate::net::tls::NodeTls;
use crate::raft::RaftHandle;

/// A response lists at most this many principals besides those in the ACL file. Without an ACL
/// file, each client may count as a separate principal.
const OTHERS_MAX: usize = 1_000;

/// Returns the usage of all principals, in descending order of memory use.
pub fn all(raft: &RaftHandle, acl: Option<&Acl>, tls: Option<&NodeTls>) -> Vec<TeamUsage> {
    let file = acl.map(Acl::current);
    let seen = tls.map(|tls| tls.seen.ends()).unwrap_or_default();
    let ends = file.as_ref().map(|file| file.certificate_ends(seen)).unwrap_or_default();

    let mut rows = Vec::new();
    raft.machine().read_unsynchronized(|table| {
        let principals =
            file.iter().flat_map(|file| file.principals().map(move |principal| (file, principal)));
        for (file, principal) in principals {
            rows.push((
                principal.name().to_owned(),
                quota::usage(table, file, principal),
                Some(principal.clone()),
            ));
        }

        if file.as_ref().is_none_or(|file| !file.has_anonymous()) {
            let named: BTreeSet<&str> = file.iter().flat_map(|file| file.named()).collect();
            let mut others: Vec<(&str, TeamCounts)> =
                table.teams().filter(|(name, _)| !named.contains(name)).collect();
            if others.len() > OTHERS_MAX {
                // Keep only the largest. Clients choose these names, so there could be a million
                // of them.
                others.select_nth_unstable_by_key(OTHERS_MAX, |(_, counts)| Reverse(counts.bytes));
                others.truncate(OTHERS_MAX);
            }
            rows.extend(others.into_iter().map(|(name, counts)| (name.to_owned(), counts, None)));
        }
    });

    rows.sort_by(|(name, counts, _), (other, others, _)| {
        others.bytes.cmp(&counts.bytes).then_with(|| name.cmp(other))
    });
    rows.into_iter()
        .map(|(name, counts, principal)| {
            let certificate_end = ends.get(&name).map_or(0, |end| end.cast_signed());
            TeamUsage { certificate_end, ..usage(name, counts, principal.as_deref(), acl) }
        })
        .collect()
}

fn usage(
    name: String,
    counts: TeamCounts,
    principal: Option<&Principal>,
    acl: Option<&Acl>,
) -> TeamUsage {
    let mut usage = TeamUsage {
        name,
        locks: counts.locks,
        waiters: counts.waiters,
        bytes: counts.bytes,
        sessions: counts.sessions,
        ..Default::default()
    };

    if let Some(principal) = principal
        && let Some(acl) = acl
    {
        let table = principal.table();
        usage.locks_max = table.locks.map_or(0, NonZeroU64::get);
        usage.bytes_max = table.memory.map_or(0, |memory| memory.0);
        usage.streams = acl.places_of(principal.name()).into();
        usage.streams_max = table.streams.map_or(0, NonZeroU32::get).into();
        usage.requests = principal.calls.load(Ordering::Relaxed);
        usage.refused = principal.refused.load(Ordering::Relaxed);
    }
    usage
}
