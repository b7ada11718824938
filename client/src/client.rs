//! The client handle that callers clone.
//!
//! It holds no connection and no lease. Every call posts a command to the keeper and awaits the answer, on any executor.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::v1::watch_request::What;
use tokio::sync::{mpsc, oneshot};

use crate::config::ClientConfig;
use crate::environment;
use crate::error::Error;
use crate::guard::LockGuard;
use crate::info::{FencingToken, LockInfo, LockPage, LockSummary};
use crate::keeper::{Keeper, KeeperCommand, KeeperHandle};
use crate::limits;
use crate::lock::LockBuilder;
use crate::transport::{Query, QueryAnswer};
use crate::watch::Watch;

/// Locks per request of [`Client::list`].
const PAGE_SIZE: u32 = 1_000;

/// A client of a RaftLock cluster. Cheap to clone; all clones share one connection.
///
/// When the last clone and the last guard are dropped, the client releases its locks and ends its sessions in the background.
/// When `main` returns, and in `std::process::exit`, the process waits for the cluster to answer the releases, at most 1 s. To
/// wait earlier, call [`close`](Client::close).
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
/// let for_task: raftlock::Client = client.clone();
/// let guard = tokio::spawn(async move { for_task.lock("payment:42").await }).await??;
/// assert!(client.holds("payment:42", guard.token()).await?);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    handle: KeeperHandle,
}

impl Client {
    pub(crate) fn start(config: ClientConfig) -> Result<Client, Error> {
        let system = |error| Error::System(Arc::new(error));
        let (executor, default_ttl) = (config.environment.executor.clone(), config.default_ttl);
        let owner = config.owner.clone();
        let (commands, inbox) = mpsc::unbounded_channel();
        let keeper = Keeper::new(config, inbox).map_err(system)?;
        environment::start(&executor, keeper.run()).map_err(system)?;
        Ok(Client { handle: KeeperHandle::new(commands, default_ttl, owner) })
    }

    pub(crate) async fn wait_for_server(&self) -> Result<(), Error> {
        let request = self.handle.next_request();
        self.handle.ask(|reply| KeeperCommand::Connect { request, reply }).await
    }

    /// Describes an acquire of one lock. Await it to wait until the lock is granted, as with a mutex.
    ///
    /// Names are compared byte by byte: 1 to 512 bytes of UTF-8 without control characters.
    ///
    /// A lock is not re-entrant: its own client does not get it a second time.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let _guard = client.lock("payment:42").await?; // `let _ =` would release it at once
    /// assert!(client.lock("payment:42").try_acquire().await?.is_none());
    /// # Ok(()) }
    /// ```
    pub fn lock(&self, name: impl Into<String>) -> LockBuilder {
        LockBuilder::new(self.handle.clone(), vec![name.into()])
    }

    /// Describes an acquire of up to 64 locks at once: all or nothing, one token, one guard. Clients that name the
    /// same locks in different orders cannot block each other.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let both = client.lock_all(["account:7", "account:9"]).await?;
    /// assert!(client.holds("account:7", both.token()).await?);
    /// assert!(client.holds("account:9", both.token()).await?);
    /// # Ok(()) }
    /// ```
    pub fn lock_all<S: Into<String>>(&self, names: impl IntoIterator<Item = S>) -> LockBuilder {
        LockBuilder::new(self.handle.clone(), names.into_iter().map(Into::into).collect())
    }

    /// Waits for the lock, runs `work` while it is held, and releases it, also when `work` panics.
    ///
    /// Tasks that `work` has started go on after a loss, beside the next holder: see [`LockGuard::run`].
    ///
    /// The future is `Send`, and so can be spawned, if the future of `work` is. The compiler checks this for a concrete closure:
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let task = tokio::spawn(async move {
    ///     client.with_lock("nightly", async |guard| guard.is_held()).await
    /// });
    /// assert!(task.await??);
    /// # Ok(()) }
    /// ```
    ///
    /// A function that is generic over such closures cannot require this, because stable Rust has no bound for it yet. Let it
    /// take a [`LockGuard`] instead.
    ///
    /// # Errors
    ///
    /// The errors of an acquire, and [`Error::Lost`] if the lock is lost before `work` is done; `work` is then dropped. A
    /// release without an answer is no error: the client repeats it in the background.
    ///
    /// # Cancel safety
    ///
    /// Dropping this drops `work` and releases the lock.
    pub async fn with_lock<T>(
        &self,
        name: impl Into<String>,
        work: impl AsyncFnOnce(&LockGuard) -> T,
    ) -> Result<T, Error> {
        self.lock(name).with_lock(work).await
    }

    /// Runs `work` once: not again after it has succeeded, for the time `keep` (1 s to 366 days), on any host. For scheduled jobs and
    /// webhooks; the name says which run it is, such as `report:2026-12-17`.
    ///
    /// `Some`: it ran here, and the cluster knows it. `None`: it had been done, here or elsewhere. If `work` fails, is lost with its lock or dies with its process,
    /// the next client that asks or waits runs it. So it runs at least once: for payments, use a lock, a unique key and the fencing token.
    ///
    /// Tasks that `work` has started go on after a loss, beside the next holder: see [`LockGuard::run`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    /// // The compiler cannot guess the type of the error: name it, or write `anyhow::Ok`.
    /// let send = async |_: &raftlock::LockGuard| Ok::<_, raftlock::Error>("sent");
    /// assert_eq!(client.once("report:2026-12-17", 2 * DAY, send).await?, Some("sent"));
    /// assert_eq!(client.once("report:2026-12-17", 2 * DAY, send).await?, None);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The error of `work`, those of an acquire, and [`Error::Lost`] if the lock is lost before `work` is done. [`Error::MayRunAgain`] if
    /// `work` is done, but no server confirms it before the lease ends: see [`LockGuard::finish_within_lease`].
    ///
    /// # Cancel safety
    ///
    /// Dropping this drops `work` and releases the lock.
    pub async fn once<T, E: From<Error>>(
        &self,
        name: impl Into<String>,
        keep: Duration,
        work: impl AsyncFnOnce(&LockGuard) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        self.lock(name).once(keep, work).await
    }

    /// Ends somebody's hold of a lock: its lease is not renewed any more. `token` says which hold; [`get`](Client::get) shows it. The
    /// holder is told by whom and why, and can finish in time. Returns when the lock is free at the latest; zero if nobody holds it
    /// under this token. No other client gets the lock before its holder has lost it.
    ///
    /// Of a lock that is closed after finished work: opens it.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// # let guard = client.lock("import").await?;
    /// let lock = client.get("import").await?;
    /// let holder = lock.holder().ok_or("nobody holds it")?;
    /// let free_in = client.revoke("import", holder.token, "it hangs").await?;
    /// assert!(free_in > Duration::ZERO); // not at once: the holder keeps the lease that it has
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] for a reason above 256 bytes, [`Error::PermissionDenied`], [`Error::Unavailable`] without an answer
    /// within the connect timeout. The lock may then be revoked nevertheless.
    ///
    /// # Cancel safety
    ///
    /// Dropping this does not take the revocation back.
    pub async fn revoke(
        &self,
        name: impl Into<String>,
        token: FencingToken,
        reason: &str,
    ) -> Result<Duration, Error> {
        let name = name.into();
        limits::names(std::slice::from_ref(&name))?;
        limits::reason(reason)?;
        let (by, reason) = (self.handle.owner().to_owned(), reason.to_owned());
        match self.read(Query::Revoke { name, token, by, reason }).await? {
            QueryAnswer::Revoked(ends_in) => Ok(ends_in),
            _ => unreachable!("a revocation is answered by a time"),
        }
    }

    /// Whether a lock is held under this token. The answer is old when it arrives, so it cannot replace the check of tokens in the
    /// resource. It is for a service that has just started, and has seen no token yet.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let guard = client.lock("payment:42").await?;
    /// let token = guard.token();
    /// assert!(client.holds("payment:42", token).await?);
    /// guard.release().await?;
    /// assert!(!client.holds("payment:42", token).await?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`get`](Client::get).
    pub async fn holds(&self, name: impl Into<String>, token: FencingToken) -> Result<bool, Error> {
        let info = self.lock_info(name.into(), Some(token)).await?;
        Ok(info.holders.iter().any(|holder| !holder.done))
    }

    /// Who holds a lock and who waits for it. Linearizable.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let guard = client.lock("payment:42").await?;
    /// let lock = client.get("payment:42").await?;
    /// assert_eq!(lock.holder().map(|holder| holder.token), Some(guard.token()));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] for a name outside its bounds, [`Error::Unavailable`] without an answer within the
    /// connect timeout.
    pub async fn get(&self, name: impl Into<String>) -> Result<LockInfo, Error> {
        self.lock_info(name.into(), None).await
    }

    async fn lock_info(&self, name: String, token: Option<FencingToken>) -> Result<LockInfo, Error> {
        limits::names(std::slice::from_ref(&name))?;
        match self.read(Query::Lock { name, token }).await? {
            QueryAnswer::Lock(info) => Ok(info),
            _ => unreachable!("a query about a lock is answered by a lock"),
        }
    }

    /// Watches a lock: its state now, then each time it has changed. For those who must know who leads, and don't want to lead.
    ///
    /// Read metadata with `get`. `metadata["addr"]` panics in all watchers when somebody takes the lock without that key.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let mut scheduler = client.watch("scheduler");
    /// assert!(scheduler.next().await?.is_free());
    ///
    /// let guard = client.lock("scheduler").metadata("addr", "10.0.0.7:80").await?;
    /// let lock = scheduler.next().await?;
    /// let address = lock.holder().and_then(|leader| leader.metadata.get("addr"));
    /// assert_eq!(address.map(String::as_str), Some("10.0.0.7:80"));
    /// # Ok(()) }
    /// ```
    pub fn watch(&self, name: impl Into<String>) -> Watch {
        Watch::new(self.handle.clone(), What::ResourceId(name.into()))
    }

    /// Watches all locks whose names begin with `prefix`: first those that are held or waited for, then each one that has changed.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let mut shards = client.watch_all("shard:");
    /// let guard = client.lock_all(["other", "shard:7"]).await?;
    /// assert_eq!(shards.next().await?.name, "shard:7");
    /// # Ok(()) }
    /// ```
    pub fn watch_all(&self, prefix: impl Into<String>) -> Watch {
        Watch::new(self.handle.clone(), What::Prefix(prefix.into()))
    }

    /// All locks that are held or waited for and whose names begin with `prefix`, by name. Linearizable page by page;
    /// all of it is kept in memory, so prefer [`list_page`](Client::list_page) for more than some thousands.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let guard = client.lock_all(["shard:2", "shard:1", "other"]).await?;
    /// let names: Vec<String> = client.list("shard:").await?.into_iter().map(|lock| lock.name).collect();
    /// assert_eq!(names, ["shard:1", "shard:2"]);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`get`](Client::get).
    pub async fn list(&self, prefix: impl Into<String>) -> Result<Vec<LockSummary>, Error> {
        let prefix = prefix.into();
        let mut locks = Vec::new();
        let mut from = None;
        loop {
            let page = self.list_page(prefix.as_str(), from.as_deref(), PAGE_SIZE).await?;
            locks.extend(page.locks);
            match page.next {
                Some(next) => from = Some(next),
                None => return Ok(locks),
            }
        }
    }

    /// One page of [`list`](Client::list): at most `size` locks (1 to 1,000; 0: the server chooses). `from` is
    /// [`LockPage::next`] of the page before.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let guard = client.lock_all(["shard:1", "shard:2", "shard:3"]).await?;
    /// let first = client.list_page("shard:", None, 2).await?;
    /// let second = client.list_page("shard:", first.next.as_deref(), 2).await?;
    /// assert_eq!(second.locks[0].name, "shard:3");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`get`](Client::get).
    pub async fn list_page(
        &self,
        prefix: impl Into<String>,
        from: Option<&str>,
        size: u32,
    ) -> Result<LockPage, Error> {
        let from = from.unwrap_or_default().to_owned();
        match self.read(Query::Page { prefix: prefix.into(), size, from }).await? {
            QueryAnswer::Page(page) => Ok(page),
            _ => unreachable!("a query about a page is answered by a page"),
        }
    }

    async fn read(&self, query: Query) -> Result<QueryAnswer, Error> {
        let request = self.handle.next_request();
        self.handle.ask(|reply| KeeperCommand::Read { request, query, reply }).await
    }

    /// Ends the sessions of this client and all its clones, and so frees all their locks. Waits until the cluster has confirmed
    /// this, at most 5 s. Locks without a confirmation are free when their TTL is over. Guards that still exist are lost before
    /// their locks are free. Every later call fails with [`Error::Closed`].
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let guard = client.lock("payment:42").await?;
    /// client.clone().close().await;
    /// assert!(!guard.is_held());
    /// assert!(matches!(client.get("payment:42").await, Err(raftlock::Error::Closed)));
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Closing begins when this is first polled, and goes on if the future is dropped.
    pub async fn close(&self) {
        let (done, closed) = oneshot::channel();
        if self.handle.check_process().is_ok() {
            self.handle.send(KeeperCommand::Close { done });
            // An error means that the keeper has already ended.
            let _ = closed.await;
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("closed", &self.handle.is_closed()).finish_non_exhaustive()
    }
}
