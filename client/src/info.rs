//! Plain data types for callers: fencing tokens, lock modes, and the results of reading and
//! listing locks.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

pub use raftlock_fence::FencingToken;

/// The mode in which a lock is held or requested.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// let readers = [client.lock("index").shared().await?, client.lock("index").shared().await?];
/// assert_eq!(client.get("index").await?.holders[1].mode, raftlock::Mode::Shared);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum Mode {
    /// A mutex, or the write side of a read-write lock: one holder at a time.
    #[default]
    Exclusive,
    /// The read side of a read-write lock: any number of shared holders.
    Shared,
    /// A semaphore: any number of holders, as long as their permits do not exceed the capacity.
    Permits {
        /// The number of permits that this holder takes.
        permits: u32,
        /// The total number of permits in the semaphore.
        capacity: u32,
    },
}

/// A snapshot of a lock's holders and waiters. Durations are informational: never use them to
/// decide whether a lease has expired.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// let guard = client.lock("import").await?;
/// let lock: raftlock::LockInfo = client.get("import").await?;
/// assert_eq!((lock.holder_count, lock.queue_length), (1, 0));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct LockInfo {
    /// The lock name.
    pub name: String,
    /// The holders, sorted by fencing token. Truncated to 1,000 entries.
    pub holders: Vec<Holder>,
    /// The waiters, in queue order. Truncated to 1,000 entries.
    pub waiters: Vec<Waiter>,
    /// The total number of holders.
    pub holder_count: u32,
    /// The total number of waiters.
    pub queue_length: u32,
}

impl LockInfo {
    /// Returns whether the lock has no holders and no waiters.
    pub fn is_free(&self) -> bool {
        self.holder_count == 0 && self.queue_length == 0
    }

    /// Returns the holder, or the most recent one if there are several. Returns `None` if the lock
    /// is not held or is marked done.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// client.lock("webhook:81").await?.finish(Duration::from_hours(1)).await?;
    /// let lock = client.get("webhook:81").await?;
    /// assert!(lock.holder().is_none());
    /// assert!(lock.holders[0].done && !lock.is_free());
    /// # Ok(()) }
    /// ```
    pub fn holder(&self) -> Option<&Holder> {
        self.holders.last().filter(|holder| !holder.done)
    }
}

/// A holder of a lock.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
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
    /// The owner name of the holder's client.
    pub owner: String,
    /// The fencing token of the grant.
    pub token: FencingToken,
    /// The time remaining on the lease.
    pub remaining: Duration,
    /// The time since the lock was granted, or since it was marked done.
    pub held: Duration,
    /// The mode in which the lock is held.
    pub mode: Mode,
    /// The metadata from the acquire, or from the latest
    /// [`LockGuard::annotate`](crate::LockGuard::annotate).
    pub metadata: BTreeMap<String, String>,
    /// Whether the lock is [marked done](crate::LockGuard::finish). If so, `remaining` is the rest
    /// of the retention period.
    pub done: bool,
    /// Set if the lock has been revoked. The holder loses the lock after `remaining`.
    pub revocation: Option<Revocation>,
}

/// Who revoked a lock, and why. See [`Client::revoke`](crate::Client::revoke).
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// # let guard = client.lock("import").await?;
/// let operator =
///     raftlock::Client::builder().endpoints(cluster.endpoints()).owner("ops").connect().await?;
/// operator.revoke("import", guard.token(), "it hangs").await?;
/// assert_eq!(guard.revoked().await.to_string(), "ops: it hangs");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Revocation {
    /// The owner name of the revoking client.
    pub by: String,
    /// The reason given. May be empty.
    pub reason: String,
}

impl fmt::Display for Revocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.by)?;
        if self.reason.is_empty() { Ok(()) } else { write!(f, ": {}", self.reason) }
    }
}

/// A request waiting in a lock's queue.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// let guard = client.lock("import").await?;
/// let reader = tokio::spawn(client.lock("import").shared().acquire());
/// let mut import = client.watch("import");
/// while import.next().await?.queue_length == 0 {}
///
/// // A watch only reports the number of waiters. Use `get` to list them.
/// let waiter = &client.get("import").await?.waiters[0];
/// assert_eq!((waiter.place, waiter.mode), (1, raftlock::Mode::Shared));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Waiter {
    /// The owner name of the waiter's client.
    pub owner: String,
    /// The queue position, where 1 is the front.
    pub place: u32,
    /// The time spent waiting so far.
    pub waiting: Duration,
    /// The requested mode. For a semaphore, `permits` and `capacity` are reported as 0.
    pub mode: Mode,
}

/// An entry in a lock listing.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// let guard = client.lock("shard:7").await?;
/// let shards: Vec<raftlock::LockSummary> = client.list("shard:").await?;
/// assert_eq!((shards[0].name.as_str(), shards[0].token), ("shard:7", Some(guard.token())));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct LockSummary {
    /// The lock name.
    pub name: String,
    /// The owner name of the holder, or `None` if the lock only has waiters. With several holders,
    /// this is the one whose lease expires last.
    pub owner: Option<String>,
    /// That holder's fencing token.
    pub token: Option<FencingToken>,
    /// The time remaining on that holder's lease.
    pub remaining: Duration,
    /// The lock's mode. For a semaphore, `permits` and `capacity` are reported as 0.
    pub mode: Mode,
    /// The number of holders.
    pub holder_count: u32,
    /// The number of waiters.
    pub queue_length: u32,
    /// Whether the lock is [marked done](crate::LockGuard::finish). If so, `remaining` is the rest
    /// of the retention period.
    pub done: bool,
    /// The time since that holder was granted the lock, or since it was marked done.
    #[cfg_attr(feature = "serde", serde(default))]
    pub held: Duration,
    /// The time that the first waiter has spent waiting, or zero if there is none.
    #[cfg_attr(feature = "serde", serde(default))]
    pub waiting: Duration,
    /// Whether that holder's lock has been revoked. If so, the holder loses it after `remaining`.
    /// [`Client::get`](crate::Client::get) tells who revoked it, and why.
    #[cfg_attr(feature = "serde", serde(default))]
    pub revoked: bool,
}

/// A page of a lock listing.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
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
    /// The locks, sorted by name.
    pub locks: Vec<LockSummary>,
    /// The cursor for the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// Why a lock was not granted. All fields are empty if no server said why.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LockContention {
    /// The name that could not be granted.
    pub name: String,
    /// The owner name of the holder whose lease expires last. If the lock has no holder, the owner
    /// name of the first waiter.
    pub owner: String,
    pub token: Option<FencingToken>,
    /// The time remaining on that holder's lease, or `None` if the lock has no holder.
    pub remaining: Option<Duration>,
    pub holder_count: u32,
    pub queue_length: u32,
    pub position: Option<u32>,
    /// The metadata of the done mark, if the lock is marked done.
    pub done: Option<BTreeMap<String, String>>,
    /// See the field of the same name in [`Done`](crate::Done).
    pub last_run: Option<Duration>,
}
