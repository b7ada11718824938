//! Plain data that callers read: tokens, modes, and what a lookup of a lock shows.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

pub use raftlock_fence::FencingToken;

/// How a lock is held.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
/// let readers = [client.lock("index").shared().await?, client.lock("index").shared().await?];
/// assert_eq!(client.get("index").await?.holders[1].mode, raftlock::Mode::Shared);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum Mode {
    /// By one holder.
    #[default]
    Exclusive,
    /// By any number of shared holders.
    Shared,
    /// By holders whose permits together fit into the capacity.
    Permits {
        /// Permits of this holder.
        permits: u32,
        /// Permits of the lock.
        capacity: u32,
    },
}

/// Who holds a lock and who waits for it, as the cluster knew it at one moment. Times are for people, never for
/// deciding whether a lease is over.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
/// let guard = client.lock("import").await?;
/// let lock: raftlock::LockInfo = client.get("import").await?;
/// assert_eq!((lock.holder_count, lock.queue_length), (1, 0));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct LockInfo {
    /// Name of the lock.
    pub name: String,
    /// Sorted by token; at most 1,000.
    pub holders: Vec<Holder>,
    /// In the order in which they will be served; at most 1,000.
    pub waiters: Vec<Waiter>,
    /// Number of all holders.
    pub holder_count: u32,
    /// Number of all waiters.
    pub queue_length: u32,
}

impl LockInfo {
    /// The lock has no holder and no waiter.
    pub fn is_free(&self) -> bool {
        self.holder_count == 0 && self.queue_length == 0
    }

    /// Who holds the lock; of several, the newest. `None` also if it is closed after finished work.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// client.lock("webhook:81").await?.finish(Duration::from_secs(3600)).await?;
    /// let lock = client.get("webhook:81").await?;
    /// assert!(lock.holder().is_none());
    /// assert!(lock.holders[0].done && !lock.is_free());
    /// # Ok(()) }
    /// ```
    pub fn holder(&self) -> Option<&Holder> {
        self.holders.last().filter(|holder| !holder.done)
    }
}

/// One holder of a lock.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
/// let guard = client.lock("scheduler").await?;
/// let lock = client.get("scheduler").await?;
/// let leader: &raftlock::Holder = lock.holder().ok_or("nobody leads")?;
/// assert_eq!(leader.token, guard.token());
/// assert_eq!(leader.metadata.get("addr"), None); // `metadata["addr"]` would panic
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Holder {
    /// The owner name that its client set.
    pub owner: String,
    /// Fencing token of its grant.
    pub token: FencingToken,
    /// What is left of its lease.
    pub remaining: Duration,
    /// How long it has held the lock, or how long ago its work was finished.
    pub held: Duration,
    /// The mode in which it holds the lock.
    pub mode: Mode,
    /// Metadata of its request, or what [`LockGuard::annotate`](crate::LockGuard::annotate) has set later.
    pub metadata: BTreeMap<String, String>,
    /// The work is finished, and the lock stays closed for `remaining`: see [`LockGuard::finish`](crate::LockGuard::finish).
    pub done: bool,
    /// If the hold is revoked: by whom, and why. It ends after `remaining`.
    pub revocation: Option<Revocation>,
}

/// Who revoked a hold, and why. See [`Client::revoke`](crate::Client::revoke).
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
/// # let guard = client.lock("import").await?;
/// let operator = raftlock::Client::builder().endpoints(cluster.endpoints()).owner("ops").connect().await?;
/// operator.revoke("import", guard.token(), "it hangs").await?;
/// assert_eq!(guard.revoked().await.to_string(), "ops: it hangs");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Revocation {
    /// The owner name of the client that revoked it.
    pub by: String,
    /// The reason that it gave. May be empty.
    pub reason: String,
}

impl fmt::Display for Revocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.by)?;
        if self.reason.is_empty() { Ok(()) } else { write!(f, ": {}", self.reason) }
    }
}

/// One waiter for a lock.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
/// let guard = client.lock("import").await?;
/// let reader = tokio::spawn(client.lock("import").shared().acquire());
/// let mut import = client.watch("import");
/// while import.next().await?.queue_length == 0 {}
///
/// // A watch only counts the waiters. `get` names them.
/// let waiter = &client.get("import").await?.waiters[0];
/// assert_eq!((waiter.place, waiter.mode), (1, raftlock::Mode::Shared));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Waiter {
    /// The owner name that its client set.
    pub owner: String,
    /// 1 is the next to be served.
    pub place: u32,
    /// How long it has waited.
    pub waiting: Duration,
    /// The requested mode. For permits, both numbers are 0 here.
    pub mode: Mode,
}

/// One lock in a listing.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
/// let guard = client.lock("shard:7").await?;
/// let shards: Vec<raftlock::LockSummary> = client.list("shard:").await?;
/// assert_eq!((shards[0].name.as_str(), shards[0].token), ("shard:7", Some(guard.token())));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct LockSummary {
    /// Name of the lock.
    pub name: String,
    /// The holder whose lease ends last; `None` for a lock that is only waited for.
    pub owner: Option<String>,
    /// Token of that holder.
    pub token: Option<FencingToken>,
    /// What is left of that holder's lease.
    pub remaining: Duration,
    /// The mode of that lock. For permits, both numbers are 0 here.
    pub mode: Mode,
    /// Number of holders.
    pub holder_count: u32,
    /// Number of waiters.
    pub queue_length: u32,
    /// The work is finished, and the lock stays closed for `remaining`: see [`LockGuard::finish`](crate::LockGuard::finish).
    pub done: bool,
}

/// One page of a listing.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
/// let guard = client.lock_all(["shard:1", "shard:2", "shard:3"]).await?;
/// let mut page = client.list_page("shard:", None, 2).await?;
/// let mut count = page.locks.len();
/// while let Some(next) = page.next {
///     page = client.list_page("shard:", Some(&next), 2).await?;
///     count += page.locks.len();
/// }
/// assert_eq!(count, 3);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct LockPage {
    /// Sorted by name.
    pub locks: Vec<LockSummary>,
    /// Where the next page begins; `None` on the last.
    pub next: Option<String>,
}

/// Why a lock was not granted. All fields are empty if no server said why.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LockContention {
    /// The name that could not be granted.
    pub name: String,
    /// The holder whose lease ends last. If the lock is free: its oldest waiter.
    pub owner: String,
    pub token: Option<FencingToken>,
    /// What is left of that holder's lease; `None` if the lock is free.
    pub remaining: Option<Duration>,
    pub holder_count: u32,
    pub queue_length: u32,
    pub place: Option<u32>,
    /// The work of this lock is finished, and the holder left this metadata.
    pub done: Option<BTreeMap<String, String>>,
}
