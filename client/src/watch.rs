//! Lock watches, which deliver states in order and without duplicates, even across a failover.
//!
//! Servers do not replay history. After a failover, the new server sends a full snapshot of the
//! watched locks, and [`Watch`] yields only the locks that differ from what the caller has
//! already seen.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::{FutureExt, Stream};
use raftlock_proto::v1::watch_request::What;
use tokio::sync::mpsc;

use crate::error::Error;
use crate::info::LockInfo;
use crate::keeper::limits;
use crate::keeper::{KeeperCommand, KeeperHandle, Response};
use crate::net::transport::WatchedStates;
use crate::reader::ReaderCall;
use crate::system::coop::Budget;

/// A watch on one lock, or on all locks with a name prefix. See
/// [`Client::watch`](crate::Client::watch).
///
/// Dropping a `Watch` cancels it.
///
/// `Watch` also implements [`Stream`]:
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// use futures_util::TryStreamExt;
///
/// let guard = client.lock("scheduler").await?;
/// let mut tokens =
///     client.watch("scheduler").map_ok(|lock| lock.holder().map(|leader| leader.token));
/// assert_eq!(tokens.try_next().await?, Some(Some(guard.token())));
/// # Ok(()) }
/// ```
pub struct Watch {
    handle: KeeperHandle,
    states: mpsc::Receiver<WatchedStates>,
    budget: Budget,
    /// Receives the error that terminates the watch, which is then stored in `error`. Dropping it
    /// cancels the watch.
    end: Option<Response<!>>,
    error: Error,
    /// Whether the `Stream` implementation has already yielded the error.
    has_failed: bool,
    known: KnownLocks,
    /// The changes from the latest message that the caller has not consumed yet.
    changes: VecDeque<LockInfo>,
}

/// The lock states that have already been reported to the caller.
#[derive(Default)]
struct KnownLocks {
    hasher: RandomState,
    /// A hash of the state of each lock that is not free.
    hashes: HashMap<String, u64>,
    /// While a snapshot is arriving: the known locks that it has not included so far.
    missing: Option<BTreeSet<String>>,
}

impl Watch {
    pub(crate) fn new(handle: KeeperHandle, what: What) -> Watch {
        let (sender, states) = mpsc::channel(1);
        let mut known = KnownLocks::default();
        let checked = match &what {
            What::ResourceId(name) => {
                // A placeholder hash makes the first state count as a change, even if the lock
                // is free.
                known.hashes.insert(name.clone(), 0);
                limits::names(std::slice::from_ref(name))
            }
            What::Prefix(prefix) => limits::prefix(prefix),
        };

        let start = |end| KeeperCommand::Read(ReaderCall::Watch { what, states: sender, end });
        let asked = checked.map(|()| handle.ask(start));
        let (end, error) = match asked {
            Ok(end) => (Some(end), Error::Closed),
            Err(error) => (None, error),
        };

        Watch {
            handle,
            states,
            budget: Budget::default(),
            end,
            error,
            has_failed: false,
            known,
            changes: VecDeque::new(),
        }
    }

    /// Waits for the next state. [`waiters`](LockInfo::waiters) is always empty, but the holder and
    /// waiter counts are accurate.
    ///
    /// The states of a lock arrive in order, but intermediate states are skipped if you fall
    /// behind. While no server is reachable, this keeps waiting. The last state may therefore be
    /// stale, so do not rely on it for mutual exclusion.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// let guard = client.lock("scheduler").await?;
    /// let mut scheduler = client.watch("scheduler");
    /// assert!(scheduler.next().await?.holder().is_some());
    /// guard.release().await?;
    /// assert!(scheduler.next().await?.is_free());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// All errors are permanent: [`Error::Closed`], [`Error::InvalidArgument`] for an invalid lock
    /// name or prefix, [`Error::PermissionDenied`], or [`Error::LimitReached`] if the client's 16
    /// connections are full of watches, which takes 1,200 behind a typical HTTP proxy. If a server
    /// has too many watches, the client logs one warning and keeps retrying.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not lose any state.
    pub async fn next(&mut self) -> Result<LockInfo, Error> {
        poll_fn(|cx| self.poll(cx)).await
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<LockInfo, Error>> {
        self.handle.check_process()?;
        loop {
            if let Some(lock) = self.changes.pop_front() {
                return Poll::Ready(Ok(lock));
            }
            let received = self.budget.poll(cx, |cx| self.states.poll_recv(cx));
            let Some(states) = ready!(received) else { break };
            self.changes = self.known.changes(states);
        }

        if let Some(end) = &mut self.end {
            let Err(error) = ready!(end.poll_unpin(cx));
            self.error = error;
            self.end = None;
        }
        Poll::Ready(Err(self.error.clone()))
    }
}

/// Yields the same states as [`next`](Watch::next). The stream terminates after the first error.
impl Stream for Watch {
    type Item = Result<LockInfo, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        let state = ready!(self.poll(cx));
        self.has_failed = state.is_err();
        Poll::Ready(Some(state))
    }
}

impl KnownLocks {
    fn changes(&mut self, states: WatchedStates) -> VecDeque<LockInfo> {
        if states.begins {
            self.missing = Some(self.hashes.keys().cloned().collect());
        }

        let mut changes = VecDeque::new();
        for lock in states.locks {
            if let Some(missing) = &mut self.missing {
                missing.remove(&lock.name);
            }
            changes.extend(self.record(lock));
        }

        if states.complete {
            for name in self.missing.take().into_iter().flatten() {
                changes.extend(self.record(LockInfo { name, ..Default::default() }));
            }
        }
        changes
    }

    /// Records the lock's state, and returns it if it has changed.
    fn record(&mut self, lock: LockInfo) -> Option<LockInfo> {
        let has_changed = if lock.is_free() {
            self.hashes.remove(&lock.name).is_some()
        } else {
            let holders = lock.holders.iter().map(|holder| {
                (&holder.owner, holder.token, &holder.metadata, holder.done, &holder.revocation)
            });
            let state = (holders.collect::<Vec<_>>(), lock.holder_count, lock.queue_length);
            let hash = self.hasher.hash_one(state);
            self.hashes.insert(lock.name.clone(), hash) != Some(hash)
        };
        has_changed.then_some(lock)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // A forked child must not wake the watch's task: a thread in the parent may have held the
        // runtime's mutex during the fork.
        if self.handle.check_process().is_err() {
            std::mem::forget(self.end.take());
        }
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("locks", &self.known.hashes.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::info::{FencingToken, Holder, Mode};

    fn held(name: &str, token: u64) -> LockInfo {
        let holder = Holder {
            owner: "a".to_owned(),
            token: FencingToken::from(token),
            remaining: Default::default(),
            held: Default::default(),
            mode: Mode::Exclusive,
            metadata: Default::default(),
            done: false,
            revocation: None,
        };
        LockInfo {
            name: name.to_owned(),
            holders: vec![holder],
            holder_count: 1,
            ..Default::default()
        }
    }

    #[test]
    fn a_new_snapshot_yields_only_the_locks_that_changed() {
        let mut known = KnownLocks::default();
        let mut changes = |begins, locks: &[(&str, u64)], complete| {
            let locks = locks.iter().map(|&(name, token)| held(name, token)).collect();
            let changes = known.changes(WatchedStates { begins, locks, complete });
            let token =
                |lock: &LockInfo| lock.holders.first().map_or(0, |holder| holder.token.get());
            changes.iter().map(|lock| (lock.name.clone(), token(lock))).collect::<Vec<_>>()
        };
        let expected = |locks: &[(&str, u64)]| {
            locks.iter().map(|&(n, t)| (n.to_owned(), t)).collect::<Vec<_>>()
        };
        assert_eq!(changes(true, &[("a", 1), ("b", 2)], false), expected(&[("a", 1), ("b", 2)]));
        assert_eq!(changes(false, &[("c", 3)], true), expected(&[("c", 3)]));
        // After a failover, the new snapshot omits `b`, which is reported as free only once the
        // snapshot is complete.
        assert_eq!(changes(true, &[("a", 1)], false), expected(&[]));
        assert_eq!(changes(false, &[("c", 4)], true), expected(&[("c", 4), ("b", 0)]));
        assert_eq!(changes(false, &[], true), expected(&[]));
    }
}
