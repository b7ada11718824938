//! [`Coordinator`]: an embedded server whose API manages locks by name instead of through guards.
//! The API is modeled on Cachalot, another distributed lock library.
//!
//! The coordinator keeps one SDK guard per lock name, and does not renew leases in the background.
//! The SDK and the cluster handle leases, fencing tokens and the queue; nothing here measures time.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock::{Client, FencingToken, LockGuard, LostReason, Work};
use tokio::sync::watch;

use crate::cluster::members::MemberView;
use crate::node::builder::NodeBuilder;
use crate::node::{Node, NodeError};
use crate::system::mutex::lock;

/// Why a [`Coordinator`] call failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CoordinatorError {
    /// [`Coordinator::connect`] has not been called, or the coordinator was stopped with
    /// [`Coordinator::shutdown`].
    #[error("the coordinator is not connected")]
    NotConnected,
    /// This coordinator already holds the lock or is waiting for it.
    #[error("this coordinator already holds or is waiting for {name:?}")]
    InUse {
        /// The lock name.
        name: String,
    },
    /// This coordinator does not hold the lock.
    #[error(
        "{name:?} is not held by this coordinator{}",
        .why.map(|why| format!(": {why}")).unwrap_or_default()
    )]
    NotHeld {
        /// The lock name.
        name: String,
        /// Why the lock was lost, if it was held before.
        why: Option<LostReason>,
    },
    /// The server failed to start or has stopped serving.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// An error from the client.
    #[error(transparent)]
    Client(#[from] raftlock::Error),
}

/// A lock that a [`Coordinator`] holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CoordinatorLock {
    /// The lock name.
    pub name: String,
    /// The fencing token of this grant.
    pub token: FencingToken,
    /// The time until the lease expires unless it is renewed. Computed locally, without I/O.
    pub remaining: Duration,
}

/// An embedded server that manages locks by name, with an API like that of the Cachalot
/// lock library.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn example() -> Result<(), raftlock_server::CoordinatorError> {
/// use raftlock_server::{Coordinator, Node};
///
/// let config = Node::builder().tls("/etc/billing/raftlock").data_dir("/var/lib/billing/raftlock");
/// let coordinator = Coordinator::new("10.0.0.1:7946", ["10.0.0.1:7946"], config);
/// coordinator.connect().await?;
/// let token = coordinator.lock("payment:42", Duration::from_secs(60)).await?; // pass it to the resource
/// coordinator.renew("payment:42", Duration::from_secs(30)).await?; // 30 s from now
/// coordinator.release("payment:42").await?;
/// coordinator.shutdown().await;
/// # Ok(())
/// # }
/// ```
///
/// # Differences from Cachalot
///
/// - `lock` returns a fencing token for every grant. A process that is paused past its lease does
///   not know that it has lost the lock, and the fencing token protects your data in that case.
/// - [`lost`](Coordinator::lost) notifies you that a lock is lost before the cluster can grant it
///   to another client.
/// - Waiters are served in FIFO order and keep their position when the leader changes.
/// - The server is persistent: it needs a data directory and keeps its identity after a crash.
/// - Calling `renew` or `release` on a lock that is no longer held returns an error and
///   changes nothing.
///
/// # Differences from `Node::client`
///
/// Locks are *not* renewed in the background. A lock expires one TTL after the grant or the last
/// [`renew`](Coordinator::renew), even if its holder is still running. Only one task at a time can
/// use a lock name: a second `lock` call through the same coordinator fails with
/// [`CoordinatorError::InUse`]. Once a lock has expired or been released, another task may acquire
/// the same name, and `renew` and `release` then apply to that task's lock. If tasks compete for a
/// lock, use guards from [`client`](Coordinator::client) instead: each guard belongs to one grant.
///
/// You can call all methods from any task and any runtime.
pub struct Coordinator {
    plan: NodeBuilder,
    /// Held while the server starts or stops.
    node: tokio::sync::Mutex<Option<Node>>,
    reach: Mutex<Option<RunningNode>>,
    locks: Arc<Mutex<BTreeMap<String, NameState>>>,
}

/// How calls reach the running server.
#[derive(Clone)]
struct RunningNode {
    client: Client,
    members: watch::Receiver<Vec<MemberView>>,
    failed: watch::Receiver<Option<NodeError>>,
}

/// The state of a lock name.
enum NameState {
    /// A request for the lock is pending. The `Arc`'s address identifies the request.
    Asked(Arc<()>),
    /// The lock was granted. The guard knows whether it is still held.
    Granted(HeldName),
}

struct HeldName {
    guard: Arc<LockGuard>,
    /// A renewal holds this mutex while it uses a clone of `guard`. A release consumes the guard,
    /// so it takes the mutex to wait until no clone exists.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Makes a shutdown wait for the release. `None` if the lock was lost right after its grant.
    work: Option<Work>,
}

impl HeldName {
    fn token_and_turn(&self) -> (FencingToken, Arc<tokio::sync::Mutex<()>>) {
        (self.guard.token(), self.turn.clone())
    }
}

impl Coordinator {
    /// Creates a coordinator whose server listens on `bind` and uses `seeds`. The first server's
    /// only seed is itself. `config` supplies all other settings and must include a data directory.
    /// Nothing starts until you call [`connect`](Coordinator::connect).
    pub fn new<S: Into<String>>(
        bind: impl Into<String>,
        seeds: impl IntoIterator<Item = S>,
        config: NodeBuilder,
    ) -> Coordinator {
        Coordinator {
            plan: config.bind(bind).seeds(seeds),
            node: tokio::sync::Mutex::new(None),
            reach: Mutex::new(None),
            locks: Arc::default(),
        }
    }

    /// Starts the server and waits until it has found its cluster and a leader. There is no
    /// timeout, so the other servers can start later. Returns immediately if already connected.
    ///
    /// # Errors
    /// Returns [`CoordinatorError::Node`] if the server fails to start or stops serving, and
    /// [`CoordinatorError::NotConnected`] if the coordinator is shut down in the meantime.
    ///
    /// # Cancel safety
    /// Dropping the future only stops the wait. A server that has started keeps running, and the
    /// next call waits for it.
    pub async fn connect(&self) -> Result<(), CoordinatorError> {
        let (ready, mut failed) = {
            let mut slot = self.node.lock().await;
            if slot.is_none() {
                *slot = Some(self.start().await?);
            }
            let node = slot.as_ref().expect("it was started");
            (node.until_ready(), node.failed.clone())
        };

        // Wait without holding the mutex, because this can take a long time and must not block
        // a shutdown.
        tokio::select! {
            biased;
            failed = failed.wait_for(Option::is_some) => match failed {
                Ok(failure) => {
                    Err(failure.clone().map_or(CoordinatorError::NotConnected, Into::into))
                }
                // The server was shut down in the meantime.
                Err(_) => Err(CoordinatorError::NotConnected),
            },
            () = ready => Ok(()),
        }
    }

    async fn start(&self) -> Result<Node, CoordinatorError> {
        let node = self.plan.clone().start().await?;
        *lock(&self.reach) = Some(RunningNode {
            client: node.client(),
            members: node.admin.roster.views(),
            failed: node.failed.clone(),
        });
        Ok(node)
    }

    /// Acquires the lock and returns its fencing token, waiting as long as necessary, even through
    /// outages. The lock expires after `ttl` unless it is renewed or released.
    ///
    /// # Errors
    /// Returns [`CoordinatorError::InUse`] if the name is in use, [`CoordinatorError::Node`] if the
    /// server fails in the meantime, [`CoordinatorError::NotConnected`] if the coordinator is shut
    /// down, and a client error for an invalid name or TTL.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request: it leaves the queue, and any grant in flight
    /// is released.
    pub async fn lock(&self, name: &str, ttl: Duration) -> Result<FencingToken, CoordinatorError> {
        let reach = self.reach()?;
        let asked = self.ask(name)?;
        let granted = reach.client.lock(name).ttl(ttl).auto_renew(false).await;
        granted.map(|guard| asked.granted(guard)).map_err(|error| self.explain(name, error))
    }

    /// Acquires the lock if it is free and has no waiters, and returns `None` otherwise. Never
    /// joins the queue.
    ///
    /// # Errors
    /// Same as [`lock`](Coordinator::lock). If there is no response within 5 s, cancels the request
    /// and returns a client error.
    ///
    /// # Cancel safety
    /// Same as [`lock`](Coordinator::lock).
    pub async fn try_lock(
        &self,
        name: &str,
        ttl: Duration,
    ) -> Result<Option<FencingToken>, CoordinatorError> {
        let reach = self.reach()?;
        let asked = self.ask(name)?;
        let tried = reach.client.lock(name).ttl(ttl).auto_renew(false).try_acquire().await;
        tried
            .map(|guard| guard.map(|guard| asked.granted(guard)))
            .map_err(|error| self.explain(name, error))
    }

    /// Sets the lock to expire `ttl` from now, which can extend or shorten the lease.
    ///
    /// # Errors
    /// Returns [`CoordinatorError::NotHeld`] if the lock is not held. Returns a client error if the
    /// TTL is invalid or there is no response within 5 s; after a timeout, the renewal may still
    /// take effect.
    ///
    /// # Cancel safety
    /// Dropping the future does not undo the renewal.
    pub async fn renew(&self, name: &str, ttl: Duration) -> Result<(), CoordinatorError> {
        self.reach()?;
        let (token, turn) = self.look(name, HeldName::token_and_turn)?;
        let _turn = turn.lock().await;

        // Another task may have released the lock while this one waited for `turn`.
        let guard =
            self.look(name, |held| (held.guard.token() == token).then(|| held.guard.clone()))?;
        let guard = guard.ok_or_else(|| not_held(name, Some(LostReason::Released)))?;
        guard.extend(ttl).await.map_err(|error| self.explain(name, error))
    }

    /// Releases the lock and waits for the cluster to confirm.
    ///
    /// # Errors
    /// Returns [`CoordinatorError::NotHeld`] if the lock is not held. Returns a client error if
    /// there is no response within 5 s; the release is then retried in the background until it gets
    /// a response or the lease expires.
    ///
    /// # Cancel safety
    /// If the future is dropped while it waits for another task's renewal, the lock is not
    /// released. After that point, the release completes in the background.
    pub async fn release(&self, name: &str) -> Result<(), CoordinatorError> {
        // A holder can still release its lock during a shutdown.
        let held = self.look(name, HeldName::token_and_turn);
        let (token, turn) = held.map_err(|error| self.reach().err().unwrap_or(error))?;
        let _turn = turn.lock().await;

        // Work that ended before the release would count as stopped by the shutdown.
        let (guard, _work) =
            self.take(name, token).ok_or_else(|| not_held(name, Some(LostReason::Released)))?;
        guard.release().await.map_err(|error| self.explain(name, error))
    }

    /// Returns the lock's fencing token, or `None` if this coordinator does not hold the lock.
    pub fn token(&self, name: &str) -> Option<FencingToken> {
        self.look(name, |held| held.guard.is_held().then(|| held.guard.token())).ok()?
    }

    /// Returns the locks that this coordinator holds, ordered by name. To see other holders' locks,
    /// use [`client`](Coordinator::client).
    pub fn locks(&self) -> Vec<CoordinatorLock> {
        let locks = lock(&self.locks);
        let held = locks.iter().filter_map(|(name, slot)| match slot {
            NameState::Granted(held) if held.guard.is_held() => Some((name, &held.guard)),
            NameState::Granted(_) | NameState::Asked(_) => None,
        });

        let view = |(name, guard): (&String, &Arc<LockGuard>)| CoordinatorLock {
            name: name.clone(),
            token: guard.token(),
            remaining: guard.remaining(),
        };
        held.map(view).collect()
    }

    /// Returns a future that resolves when the current grant is lost, for example because its lease
    /// expired. It resolves before the cluster can grant the lock to another client. If the lock is
    /// released first, it resolves to [`LostReason::Released`].
    ///
    /// # Errors
    /// Returns [`CoordinatorError::NotHeld`] if this coordinator has no such lock.
    pub fn lost(
        &self,
        name: &str,
    ) -> Result<impl Future<Output = LostReason> + Send + Sync + use<>, CoordinatorError> {
        self.look(name, |held| held.guard.lost())
    }

    /// Returns the server's client. Use it for locks that are renewed in the background, and to
    /// inspect other holders' locks.
    ///
    /// # Errors
    /// Returns [`CoordinatorError::NotConnected`] if the coordinator is not connected.
    pub fn client(&self) -> Result<Client, CoordinatorError> {
        Ok(self.reach()?.client)
    }

    /// Returns the cluster's members as seen by the server. Empty until the coordinator
    /// is connected.
    pub fn members(&self) -> Vec<MemberView> {
        self.reach().map(|reach| reach.members.borrow().clone()).unwrap_or_default()
    }

    /// Waits for a fatal server error and returns it. All of the coordinator's locks are lost at
    /// that point. Stays pending before [`connect`](Coordinator::connect) and after
    /// [`shutdown`](Coordinator::shutdown). Cancel safe.
    pub async fn failed(&self) -> NodeError {
        match self.reach() {
            Ok(mut reach) => crate::node::first_some(&mut reach.failed).await,
            Err(_) => std::future::pending().await,
        }
    }

    /// Releases the locks that the calling task acquired, and shuts the server down gracefully; see
    /// [`Node::shutdown`] for how long that can take. The locks of other tasks are reported as lost,
    /// and expire unless they are released within 5 s. Calls that are still waiting for a lock fail with
    /// [`CoordinatorError::NotConnected`]. You can connect again afterward.
    ///
    /// # Cancel safety
    /// Dropping the future stops the server as if it had crashed.
    pub async fn shutdown(&self) {
        let mut slot = self.node.lock().await;
        self.disconnect();
        if let Some(node) = slot.take() {
            node.shutdown().await;
        }
        // The server is gone, so dropping the remaining guards releases nothing.
        lock(&self.locks).clear();
    }

    /// Like [`shutdown`](Self::shutdown), but permanently removes the server from its cluster; see
    /// [`Node::leave`]. Use this if the data directory will be deleted, so that the other servers
    /// do not count this one as a failed member. The data directory cannot be reused.
    ///
    /// # Errors
    /// Fails if the cluster does not remove the server in time. The server stops regardless.
    ///
    /// # Cancel safety
    /// Dropping the future stops the server as if it had crashed.
    pub async fn leave(&self) -> Result<(), CoordinatorError> {
        let mut slot = self.node.lock().await;
        self.disconnect();
        let left = match slot.take() {
            Some(node) => node.leave().await,
            None => Ok(()),
        };
        lock(&self.locks).clear();
        Ok(left?)
    }

    /// Rejects further calls, and releases the caller's locks. Other tasks may still be working
    /// under theirs.
    fn disconnect(&self) {
        *lock(&self.reach) = None;
        lock(&self.locks).retain(|_, slot| match slot {
            NameState::Granted(held) => !held.guard.was_acquired_by_caller(),
            NameState::Asked(_) => true,
        });
    }

    fn reach(&self) -> Result<RunningNode, CoordinatorError> {
        lock(&self.reach).clone().ok_or(CoordinatorError::NotConnected)
    }

    /// Reserves the name for one request, unless it is in use. Also removes locks that have ended,
    /// so the map does not grow with names that are used once.
    fn ask(&self, name: &str) -> Result<PendingName, CoordinatorError> {
        let mut locks = lock(&self.locks);
        locks.retain(|_, slot| match slot {
            NameState::Granted(held) => held.guard.is_held(),
            NameState::Asked(_) => true,
        });

        match locks.entry(name.to_owned()) {
            Entry::Occupied(_) => Err(CoordinatorError::InUse { name: name.to_owned() }),
            Entry::Vacant(free) => {
                let number = Arc::new(());
                free.insert(NameState::Asked(number.clone()));
                Ok(PendingName { locks: self.locks.clone(), name: name.to_owned(), number })
            }
        }
    }

    fn look<T>(&self, name: &str, at: impl FnOnce(&HeldName) -> T) -> Result<T, CoordinatorError> {
        match lock(&self.locks).get(name) {
            Some(NameState::Granted(held)) => Ok(at(held)),
            Some(NameState::Asked(_)) | None => Err(not_held(name, None)),
        }
    }

    /// Removes and returns the guard and its work, if its fencing token is still `token`. The caller holds
    /// `HeldName::turn`, so no other task has a clone of the guard.
    fn take(&self, name: &str, token: FencingToken) -> Option<(LockGuard, Option<Work>)> {
        let mut locks = lock(&self.locks);
        match locks.remove(name)? {
            NameState::Granted(held) if held.guard.token() == token => {
                Some((Arc::into_inner(held.guard)?, held.work))
            }
            other => {
                locks.insert(name.to_owned(), other);
                None
            }
        }
    }

    fn explain(&self, name: &str, error: raftlock::Error) -> CoordinatorError {
        match (error, self.reach()) {
            (_, Err(_)) => CoordinatorError::NotConnected,
            (raftlock::Error::Lost(why), _) => not_held(name, Some(why)),
            (raftlock::Error::Closed, Ok(reach)) => match reach.failed.borrow().clone() {
                Some(failure) => failure.into(),
                None => raftlock::Error::Closed.into(),
            },
            (error, _) => error.into(),
        }
    }
}

impl fmt::Debug for Coordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Coordinator").field("locks", &self.locks()).finish_non_exhaustive()
    }
}

/// Reserves a lock name for a pending request. On drop, frees the name unless the lock was granted.
struct PendingName {
    locks: Arc<Mutex<BTreeMap<String, NameState>>>,
    name: String,
    number: Arc<()>,
}

impl PendingName {
    fn granted(self, guard: LockGuard) -> FencingToken {
        let token = guard.token();
        let work = guard.begin_work().ok();
        let held = HeldName { guard: Arc::new(guard), turn: Arc::default(), work };
        let mut locks = lock(&self.locks);
        // The reservation is gone if the coordinator was shut down in the meantime. The lock is
        // then already lost, so do not record it.
        if locks.get(&self.name).is_some_and(|slot| self.is_ours(slot)) {
            locks.insert(self.name.clone(), NameState::Granted(held));
        }
        token
    }

    fn is_ours(&self, slot: &NameState) -> bool {
        matches!(slot, NameState::Asked(number) if Arc::ptr_eq(number, &self.number))
    }
}

impl Drop for PendingName {
    fn drop(&mut self) {
        let mut locks = lock(&self.locks);
        if locks.get(&self.name).is_some_and(|slot| self.is_ours(slot)) {
            locks.remove(&self.name);
        }
    }
}

fn not_held(name: &str, why: Option<LostReason>) -> CoordinatorError {
    CoordinatorError::NotHeld { name: name.to_owned(), why }
}
