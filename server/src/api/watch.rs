//! The `Watch` call: streams the current state of the watched locks, and then their changes.
//!
//! Every server, leader or follower, serves watches from its own lock table. If a client stops
//! reading, tonic stops polling for messages, so its watch does not read the table either.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream, stream};
use lock_table::{LockTable, MidBatchView, Name};
use prost::Message;
use raftlock_proto::limits::NAME_BYTES_MAX;
use raftlock_proto::v1::watch_request::What;
use raftlock_proto::v1::{GetLockResponse, WatchRequest, WatchResponse};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::api::edge::{Edge, NoRouteReason};
use crate::auth::{AccessDenied, Operation, QuotaSlot, Requester};
use crate::leader::status;
use crate::observers::{ChangesMissed, WatchedLocks, Watcher};
use crate::raft::{Machine, RaftHandle};
use crate::responses::convert::{self, RESPONSE_BYTES_MAX};

/// The maximum number of locks per message, so that the table is locked for less than a
/// millisecond.
const LOCKS_MAX: usize = 256;

/// The maximum number of holders per lock in a message. The most recent holders are included.
const HOLDERS_MAX: usize = 16;

/// How often an empty message is sent while nothing changes, so that a client can detect a
/// frozen server.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The minimum interval between two messages of a watch, so that rapid changes share a message.
const MESSAGE_PAUSE: Duration = Duration::from_millis(1);

/// One client's watch. Unregisters itself on drop.
struct LockWatch {
    machine: Machine,
    locks: WatchedLocks,
    watcher: Watcher,
    listing: Listing,
    /// The earliest time for the next message.
    not_before: Instant,
    /// Resolves when the watch is no longer authorized, or this server can no longer serve it.
    ended: BoxFuture<'static, Status>,
    _slot: Option<QuotaSlot>,
}

/// The progress of the initial listing of existing locks.
enum Listing {
    /// The listing continues after this lock name, or starts from the beginning if it is `None`.
    After(Option<Name>),
    Complete,
}

/// Starts a watch.
///
/// # Errors
/// The request is invalid or not allowed, there are too many watches, or no leader can be reached.
pub async fn watch(
    edge: &Arc<Edge>,
    raft: Option<&RaftHandle>,
    requester: Requester,
    mut request: WatchRequest,
) -> Result<impl Stream<Item = Result<WatchResponse, Status>> + Send + use<>, Status> {
    let access = requester.access().map_err(|denial| status::access_denied(&denial))?;
    access.admit(&mut request, None).map_err(|denial| status::access_denied(&denial))?;
    let locks = watched_locks(&request)?;

    let slot = access.place(Operation::Watch, None).inspect_err(|denial| access.note(denial));
    let slot = slot.map_err(|denial| status::too_many_watches_of(&denial))?;

    let raft = raft.ok_or_else(|| NoRouteReason::Starting.status())?;
    let machine = edge.caught_up(Some(raft)).await?;
    let watcher = machine.watch(&locks).ok_or_else(status::too_many_watches)?;

    let ended = ended(edge.clone(), edge.register_watch(), requester, request).boxed();
    let listing = Listing::After(None);
    let not_before = Instant::now();
    let watch = LockWatch { machine, locks, watcher, listing, not_before, ended, _slot: slot };
    Ok(stream::unfold(Some(watch), |watch| async {
        let mut watch = watch?;
        let next = watch.next().await;
        let left = next.is_ok().then_some(watch);
        Some((next, left))
    }))
}

fn watched_locks(request: &WatchRequest) -> Result<WatchedLocks, Status> {
    match &request.what {
        Some(What::ResourceId(name)) => {
            convert::name(name).map(WatchedLocks::Name).map_err(status::rejected)
        }
        Some(What::Prefix(prefix)) if prefix.len() > NAME_BYTES_MAX => {
            Err(status::invalid(format!("prefix: must be at most {NAME_BYTES_MAX} bytes")))
        }
        Some(What::Prefix(prefix)) => Ok(WatchedLocks::Prefix(prefix.clone())),
        None => Err(status::invalid(
            "what: set resource_id or prefix; an empty prefix matches all locks",
        )),
    }
}

/// Waits until the client loses its permission, its auth token expires, or this server is stale,
/// loses the leader or shuts down.
async fn ended(
    edge: Arc<Edge>,
    stale: impl Future<Output = ()>,
    requester: Requester,
    request: WatchRequest,
) -> Status {
    tokio::select! {
        denial = requester.refused(&request) => match denial {
            AccessDenied::Unknown(_) => status::credentials_removed(),
            denial => status::access_denied(&denial),
        },
        denial = requester.expired() => status::access_denied(&denial),
        () = stale => status::too_far_behind(),
        () = edge.leaderless() => status::no_leader(),
        () = edge.stopping() => NoRouteReason::Stopping.status(),
    }
}

impl LockWatch {
    async fn next(&mut self) -> Result<WatchResponse, Status> {
        let Self { machine, locks, watcher, listing, not_before, ended, .. } = self;
        let states = async {
            if let Listing::Complete = listing {
                // If nothing changes in that time, the message is empty, which tells the client
                // that its state is current.
                let _ = tokio::time::timeout(SILENCE_MAX, watcher.changed()).await;
            }

            let changed =
                watcher.next(LOCKS_MAX).map_err(|ChangesMissed| status::changes_missed())?;
            let listed = match listing {
                Listing::Complete => 0,
                Listing::After(after) => {
                    machine.read_unsynchronized(|table| next_page_len(table, locks, after))
                }
            };
            let turn = machine.turn_to_watch(locks, listed.max(changed.len())).max(*not_before);
            // Even a timer that is due would wait for the next millisecond.
            if turn > Instant::now() {
                sleep_until(turn).await;
            }
            *not_before = turn + MESSAGE_PAUSE;

            let response = match listing {
                // Continue the listing, unless enough changes are waiting to fill a message. Those
                // are sent first, so that the watcher does not fall behind during a long listing.
                Listing::After(after) if changed.len() < LOCKS_MAX => {
                    let (response, last) = machine
                        .read_at(|table, revision| list(table, revision, locks, after))
                        .await;
                    *listing =
                        if response.complete { Listing::Complete } else { Listing::After(last) };
                    response
                }
                _ => {
                    let complete = matches!(listing, Listing::Complete);
                    let changes = |table: &_, revision| changes(table, revision, changed, watcher);
                    WatchResponse { complete, ..machine.read_at(changes).await }
                }
            };
            Ok(response)
        };

        tokio::select! {
            biased;
            status = ended => Err(status),
            states = states => states,
        }
    }
}

/// Counts the locks in the next page of the listing. Watches are rate limited by the number of
/// locks that they read, and a short page must not be charged as a full one.
fn next_page_len(table: MidBatchView<'_>, locks: &WatchedLocks, after: &Option<Name>) -> usize {
    match locks {
        WatchedLocks::Name(_) => 1,
        WatchedLocks::Prefix(prefix) => {
            table.names(prefix, after.as_ref().map(Name::as_str)).take(LOCKS_MAX).count()
        }
    }
}

/// Returns the next page of the listing, and the last lock name in it.
fn list(
    table: &LockTable,
    revision: u64,
    locks: &WatchedLocks,
    after: &Option<Name>,
) -> (WatchResponse, Option<Name>) {
    let names: Vec<Name> = match locks {
        WatchedLocks::Name(name) => vec![name.clone()],
        WatchedLocks::Prefix(prefix) => {
            // Take one extra name to detect whether this is the last page.
            table
                .names(prefix, after.as_ref().map(Name::as_str))
                .take(LOCKS_MAX + 1)
                .cloned()
                .collect()
        }
    };

    let states = states(table, &names);
    let complete = states.len() == names.len();
    let last = names.get(states.len().saturating_sub(1)).cloned();
    (WatchResponse { revision, locks: states, complete }, last)
}

/// Builds a message with as many of the changed locks as fit.
fn changes(
    table: &LockTable,
    revision: u64,
    changed: Vec<(u64, Name)>,
    watcher: &mut Watcher,
) -> WatchResponse {
    let (numbers, names): (Vec<u64>, Vec<Name>) = changed.into_iter().unzip();
    let states = states(table, &names);
    if let Some(last) = numbers.get(states.len().saturating_sub(1)) {
        watcher.delivered(*last);
    }
    WatchResponse { revision, locks: states, complete: false }
}

/// The states of these locks, as many as fit into a message.
fn states(table: &LockTable, names: &[Name]) -> Vec<GetLockResponse> {
    let mut states = Vec::new();
    let mut bytes = 0;
    for name in names.iter().take(LOCKS_MAX) {
        if bytes >= RESPONSE_BYTES_MAX {
            break;
        }
        let state = state(table, name);
        bytes += state.encoded_len();
        states.push(state);
    }
    states
}

fn state(table: &LockTable, name: &Name) -> GetLockResponse {
    convert::lock_view(name, table.get_newest(name.as_str(), HOLDERS_MAX))
}

impl Drop for LockWatch {
    fn drop(&mut self) {
        self.machine.end_watch(&self.locks);
    }
}

#[cfg(test)]
mod tests {
    use lock_table::{
        Batch, CallId, Command, Limits, LockMode, Metadata, Owner, Settings, Token, Ttl,
    };

    use super::*;

    #[test]
    fn a_new_watch_is_throttled_by_the_number_of_locks_that_it_lists() {
        let settings = Settings { limits: Limits::standard(), voters: 1 };
        let lock = |number: usize| Command::UnaryLock {
            owner: Owner::new("a").expect("a valid owner"),
            name: Name::new(&format!("k{number:03}")).expect("a valid name"),
            request_id: None,
            ttl: Ttl::new(60_000),
            wait_ms: 0,
            mode: LockMode::Exclusive,
            metadata: Metadata::default(),
            call: CallId::default(),
            schedule: None,
        };
        let configure = Command::Configure { settings, token_start: Token::new(0) };
        let commands = std::iter::once(configure).chain((0..300).map(lock)).collect();
        let mut table = LockTable::new();
        table
            .begin(Batch { commands, ..Batch::new(0) })
            .expect("a supported state machine version");
        while !table.step(usize::MAX, &mut Vec::new()) {}

        let name = |text| Name::new(text).expect("a valid name");
        assert_eq!(next_page_len(table.mid_batch(), &WatchedLocks::Name(name("k001")), &None), 1);
        for (prefix, after, count) in [
            ("free", None, 0),
            ("k00", None, 10),
            ("k", None, LOCKS_MAX),
            ("k", Some(name("k255")), 44),
        ] {
            assert_eq!(
                next_page_len(table.mid_batch(), &WatchedLocks::Prefix(prefix.to_owned()), &after),
                count,
                "{prefix}"
            );
        }
    }
}
