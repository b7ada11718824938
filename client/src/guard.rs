//! The guard: the caller's handle of a held lock.
//!
//! A guard checks its own deadline on the lease clock, without the keeper. For everything else it sends a command to the
//! keeper. Nothing here blocks or needs a runtime.

use std::fmt;
use std::future::Future;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::error::{Error, LostReason};
use crate::info::{FencingToken, Revocation};
use crate::keeper::{KeeperCommand, KeeperHandle};
use crate::lease::GuardCell;
use crate::limits;
use crate::sigterm;
use crate::tickets::AcquireId;
use crate::transport::{Query, QueryAnswer};

/// The state of a guard.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
/// # let guard = client.lock("import").await?;
/// use raftlock::{GuardState, LostReason};
///
/// assert_eq!(guard.state(), GuardState::Held);
/// client.close().await;
/// assert_eq!(guard.state(), GuardState::Lost(LostReason::ClientClosed));
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum GuardState {
    /// The lock is held and its lease is being renewed.
    Held,
    /// The lock is held, but renewals get no answer. It becomes `Held` again, or `Lost` at the deadline.
    AtRisk,
    /// The lock is held, but somebody has revoked it: [`remaining`](LockGuard::remaining) only falls.
    Revoked,
    /// The lock is lost, for good.
    Lost(LostReason),
    /// The guard was released.
    Released,
}

/// A held lock. The client renews it, reports its loss, and releases it when the guard is dropped.
///
/// Not `Clone`, and locks are not re-entrant: a second request for a lock that you hold waits until you release it. To share a
/// guard, share a reference, or pass on its [`token`](LockGuard::token) and
/// [`cancellation_token`](LockGuard::cancellation_token).
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
/// # async fn charge(_: raftlock::FencingToken) {}
/// let guard = client.lock("payment:42").await?;
/// tokio::select! {
///     () = charge(guard.token()) => println!("charged"),
///     why = guard.lost() => println!("somebody else may charge it: {why}"),
/// }
/// let token = guard.token();
/// drop(guard);
/// assert!(client.lock("payment:42").await?.token() > token);
/// # Ok(()) }
/// ```
///
/// # Dropping
///
/// Dropping releases the lock, from any thread, with or without a runtime, also in a panic: the guard sends one message to the
/// client's own thread, which repeats the release until it is answered or the lease is over. A process that is killed may
/// lose its last releases; those locks are free when their TTL is over.
#[must_use = "a guard that is dropped at once releases the lock at once"]
pub struct LockGuard {
    cell: Arc<GuardCell>,
    request: AcquireId,
    handle: KeeperHandle,
    /// The release was already sent to the keeper.
    is_given_back: bool,
}

impl LockGuard {
    pub(crate) fn new(cell: Arc<GuardCell>, request: AcquireId, handle: KeeperHandle) -> LockGuard {
        LockGuard { cell, request, handle, is_given_back: false }
    }

    /// The lock's name. If the guard holds several locks: the first name.
    pub fn name(&self) -> &str {
        self.cell.name()
    }

    /// All names that this guard holds, in the order in which they were asked for.
    pub fn names(&self) -> &[String] {
        &self.cell.lock.names
    }

    /// The fencing token of this grant. Give it to the resource that the lock protects.
    pub fn token(&self) -> FencingToken {
        self.cell.token
    }

    /// Whether the lock is held, by this machine's own clock and without a request. Once false, it stays false.
    ///
    /// True means that the lease had not ended at the moment of the check. If the process is frozen right after it, only the
    /// token protects the resource.
    pub fn is_held(&self) -> bool {
        self.cell.remaining().is_some()
    }

    /// How long the lock stays held if no further renewal is answered; zero once it is lost. Needs no request, like
    /// [`is_held`](LockGuard::is_held).
    pub fn remaining(&self) -> Duration {
        self.cell.remaining().unwrap_or_default()
    }

    /// The current state.
    pub fn state(&self) -> GuardState {
        match self.cell.check() {
            Err(LostReason::Released) => GuardState::Released,
            Err(reason) => GuardState::Lost(reason),
            Ok(()) if self.cell.revocation().is_some() => GuardState::Revoked,
            Ok(()) if self.cell.lease.is_at_risk() => GuardState::AtRisk,
            Ok(()) => GuardState::Held,
        }
    }

    /// Resolves when the lock is lost, before the cluster can grant it to another client. Needs no network. Resolves at once if
    /// the lock is already lost. Any number of futures may wait, they may outlive the guard, and dropping one changes nothing.
    /// If the guard is released first, they resolve to [`LostReason::Released`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let mut cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let guard = client.lock("import").ttl(Duration::from_secs(2)).await?;
    /// cluster.kill(0).await; // the only server
    /// assert_eq!(guard.lost().await, raftlock::LostReason::Expired);
    /// # Ok(()) }
    /// ```
    pub fn lost(&self) -> impl Future<Output = LostReason> + Send + Sync + 'static + use<> {
        let cell = self.cell.clone();
        async move {
            if let Err(reason) = cell.check() {
                return reason;
            }
            cell.over().cancelled().await;
            cell.end(LostReason::Expired)
        }
    }

    /// Resolves when a renewal is overdue, so that you can put off work that must not be interrupted. The lock is still held, and may
    /// recover: [`state`](LockGuard::state) tells. Also resolves when the lock is lost or released. Dropping the future changes
    /// nothing.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let mut cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let guard = client.lock("import").ttl(Duration::from_secs(3)).await?;
    /// cluster.kill(0).await; // the only server
    /// guard.at_risk().await;
    /// assert_ne!(guard.state(), raftlock::GuardState::Held);
    /// # Ok(()) }
    /// ```
    pub fn at_risk(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        let cell = self.cell.clone();
        async move {
            tokio::select! {
                () = cell.lease.until_at_risk() => {}
                () = cell.over().cancelled() => {}
            }
        }
    }

    /// Resolves when somebody revokes the lock, and tells who and why: see [`Client::revoke`](crate::Client::revoke). The lock is held for
    /// [`remaining`](LockGuard::remaining) more, which only falls. Use the time to finish, then release the lock.
    ///
    /// Never resolves if the lock ends in another way, so use it beside other futures in a `select!`. If you don't use it, you just see
    /// the loss of the lock when its lease is over. Dropping the future changes nothing.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// # let guard = client.lock("import").await?;
    /// # client.revoke("import", guard.token(), "it hangs").await?;
    /// # let import = std::future::pending::<()>;
    /// tokio::select! {
    ///     imported = guard.run(import()) => imported?,
    ///     revocation = guard.revoked() => assert_eq!(revocation.reason, "it hangs"),
    /// }
    /// assert!(guard.is_held()); // there is time to save what is done
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    pub fn revoked(&self) -> impl Future<Output = Revocation> + Send + 'static + use<> {
        let cell = self.cell.clone();
        async move { cell.until_revoked().await }
    }

    /// A token that is cancelled when the lock is lost or released: hand it to workers. Cancelling it yourself
    /// changes nothing about the lock.
    ///
    /// A thread cannot be aborted, so it must look at the token between its steps. The step that it has begun goes on after a loss.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// # let guard = client.lock("import").await?;
    /// # fn import_a_row() { std::thread::yield_now() }
    /// let over = guard.cancellation_token();
    /// let worker = tokio::task::spawn_blocking(move || {
    ///     while !over.is_cancelled() {
    ///         import_a_row();
    ///     }
    /// });
    /// assert!(!worker.is_finished());
    /// client.close().await; // the lock is lost
    /// worker.await?;
    /// # Ok(()) }
    /// ```
    pub fn cancellation_token(&self) -> CancellationToken {
        self.cell.over().child_token()
    }

    /// Runs `work` for as long as the lock is held. It checks the lease each time before it polls `work`.
    ///
    /// Only `work` itself is dropped after a loss. **A task that it has started goes on beside the next holder**, also if `work` is the
    /// `JoinHandle` of [`tokio::spawn`] or `spawn_blocking`: dropping one only detaches its task. Abort the task instead, or give it the
    /// [`cancellation_token`](LockGuard::cancellation_token):
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// # let guard = client.lock("import").await?;
    /// # async fn write_report() -> u32 { 12 }
    /// use tokio_util::task::AbortOnDropHandle;
    ///
    /// let pages = guard.run(AbortOnDropHandle::new(tokio::spawn(write_report()))).await??;
    /// assert_eq!(pages, 12);
    /// # Ok(()) }
    /// ```
    ///
    /// Work that returns a `Result` needs both question marks. The first is only for the lock: `.await?;` swallows the error of `work`.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] as soon as the lock is lost; `work` is then dropped. Also if `work` ended, but only after the lease.
    ///
    /// # Cancel safety
    ///
    /// Dropping this drops `work`. The guard stays held.
    pub async fn run<F: Future>(&self, work: F) -> Result<F::Output, Error> {
        let (mut lost, mut work) = (pin!(self.lost()), pin!(sigterm::under_lock(work)));
        let output = poll_fn(|cx| {
            // After a freeze, the timer of `work` can wake this before the keeper does.
            self.cell.check()?;
            match lost.as_mut().poll(cx) {
                Poll::Ready(reason) => Poll::Ready(Err(reason)),
                Poll::Pending => work.as_mut().poll(cx).map(Ok),
            }
        });
        let output = output.await?;
        self.cell.check()?;
        Ok(output)
    }

    /// Renews the lease now, with a new TTL, and waits for the answer.
    ///
    /// A lock with automatic renewal shares its lease with the client's other locks of the same TTL. There the TTL can only be
    /// raised. With `auto_renew(false)`, the lock gets exactly this TTL. If it is shorter, [`remaining`](LockGuard::remaining)
    /// falls at once.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let guard = client.lock("import").ttl(Duration::from_secs(60)).auto_renew(false).await?;
    /// guard.extend(Duration::from_secs(600)).await?;
    /// assert!(guard.remaining() > Duration::from_secs(60));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock is lost or revoked, [`Error::InvalidArgument`] for a TTL outside 1 s – 24 h, [`Error::Unavailable`] if
    /// no server answers within the connect timeout. The cluster may then have renewed the lock nevertheless.
    ///
    /// # Cancel safety
    ///
    /// The call itself sends the renewal, before the future is polled. Dropping the future does not cancel it.
    pub fn extend(&self, ttl: Duration) -> impl Future<Output = Result<(), Error>> + Send + 'static + use<> {
        let asked =
            limits::ttl(ttl).and_then(|()| self.check_held()).and_then(|()| check_renewed(&self.cell));
        let asked = asked.and_then(|()| {
            let (request, guard) = (self.handle.next_request(), self.request);
            let ttl = limits::whole_millis(ttl);
            self.handle.post(|reply| KeeperCommand::Extend { request, guard, ttl, reply })
        });
        let (cell, lost) = (self.cell.clone(), self.lost());
        async move {
            tokio::select! {
                biased;
                reason = lost => Err(reason.into()),
                answer = asked? => {
                    answer.unwrap_or(Err(Error::Closed))?;
                    check_renewed(&cell)
                }
            }
        }
    }

    /// Replaces the metadata that [`Client::get`](crate::Client::get) shows of this lock: the address of a leader that is ready, or how far the work is. At most 4 KiB, keys and values together.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let guard = client.lock("import").metadata("file", "a.csv").await?;
    /// guard.annotate([("rows", "500")]).await?;
    /// let metadata = &client.get("import").await?.holders[0].metadata;
    /// assert!(metadata.contains_key("rows") && !metadata.contains_key("file"));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] for too much metadata, [`Error::Lost`], [`Error::Unavailable`] if no server answers within the connect
    /// timeout. The cluster may then have the new metadata nevertheless.
    ///
    /// # Cancel safety
    ///
    /// The call itself sends the metadata, before the future is polled. Dropping the future does not take it back.
    pub fn annotate<K: Into<String>, V: Into<String>, M: IntoIterator<Item = (K, V)>>(
        &self,
        metadata: M,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<K, V, M> {
        let metadata = metadata.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
        let asked = limits::metadata(&metadata).and_then(|()| self.check_held()).and_then(|()| {
            let (request, guard) = (self.handle.next_request(), self.request);
            self.handle.post(|reply| KeeperCommand::Annotate { request, guard, metadata, reply })
        });
        let lost = self.lost();
        async move {
            tokio::select! {
                biased;
                reason = lost => Err(reason.into()),
                answer = asked? => answer.unwrap_or(Err(Error::Closed)),
            }
        }
    }

    /// Ends the lock with the lease that it has, as if somebody had revoked it. For a program that does not know whether the lock is still
    /// in use: nobody else gets it before its user has lost it.
    #[doc(hidden)]
    pub fn expire(&self, reason: &str) {
        if self.handle.check_process().is_ok() {
            let why = Revocation { by: self.handle.owner().to_owned(), reason: reason.to_owned() };
            self.handle.send(KeeperCommand::Expire { guard: self.request, why });
        }
    }

    /// The work of this lock is finished, and shall not be done again for `keep`: 1 s to 366 days. The lock stays closed for so long. All
    /// who wait for it, and who ask for it later, get [`Error::Done`], which names you and the lock's metadata. Only for an exclusive lock.
    ///
    /// It is for jobs and webhooks. For payments, use a unique key and a fencing token in the database.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let guard = client.lock("webhook:81").await?;
    /// guard.finish(Duration::from_secs(3600)).await?;
    /// assert!(matches!(client.lock("webhook:81").await, Err(raftlock::Error::Done(_))));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`release`](LockGuard::release). [`Error::InvalidArgument`] and [`Error::LimitReached`] say that the lock cannot be closed. It is
    /// released then, and the next client does the work again.
    ///
    /// # Cancel safety
    ///
    /// As [`release`](LockGuard::release).
    pub fn finish(self, keep: Duration) -> impl Future<Output = Result<(), Error>> + Send {
        self.finish_within(keep, None)
    }

    /// Like [`finish`](LockGuard::finish), but goes on telling the cluster until it knows, or until the lease ends, also through an outage.
    /// After a success, nobody does the work again for the time `keep`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let mut cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let guard = client.lock("webhook:81").await?;
    /// cluster.kill(0).await; // the only server
    /// let finished = guard.finish_within_lease(Duration::from_secs(3600));
    /// cluster.restart(0).await;
    /// finished.await?;
    /// assert!(matches!(client.lock("webhook:81").await, Err(raftlock::Error::Done(_))));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Only [`Error::MayRunAgain`], with the reason.
    ///
    /// # Cancel safety
    ///
    /// As [`release`](LockGuard::release).
    pub fn finish_within_lease(self, keep: Duration) -> impl Future<Output = Result<(), Error>> + Send {
        let left = self.remaining();
        let finished = self.finish_within(keep, Some(left));
        async move { finished.await.map_err(|error| Error::MayRunAgain(Box::new(error))) }
    }

    /// `limit`: how long to wait for the answer. `None`: as long as the connect timeout.
    fn finish_within(
        self,
        keep: Duration,
        limit: Option<Duration>,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        let allowed = limits::keep(keep).and_then(|()| self.check_held());
        let (handle, name, token) = (self.handle.clone(), self.name().to_owned(), Some(self.token()));
        // If it is not allowed, dropping the guard releases the lock.
        let finished = allowed.map(|()| self.give_back(Some(limits::whole_millis(keep)), limit));
        async move {
            let finished = finished?.await;
            if !matches!(finished, Err(Error::Lost(_))) {
                return finished;
            }
            // The answer was lost, or the lock was lost before. The lock itself tells.
            let (request, query) = (handle.next_request(), Query::Lock { name, token });
            match handle.ask(|reply| KeeperCommand::Read { request, query, reply }).await {
                Ok(QueryAnswer::Lock(info)) if info.holders.iter().any(|holder| holder.done) => Ok(()),
                _ => finished,
            }
        }
    }

    /// Releases the lock and waits until the cluster has confirmed it.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
    /// let guard = client.lock("payment:42").await?;
    /// guard.release().await?;
    /// assert!(client.get("payment:42").await?.is_free());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was lost before the release was applied, [`Error::Unavailable`] if no server answered within
    /// the connect timeout. The client then repeats the release until it is answered or the lease is over.
    ///
    /// # Cancel safety
    ///
    /// The call itself sends the release, before the future is polled. Dropping the future only stops waiting for the answer.
    pub fn release(self) -> impl Future<Output = Result<(), Error>> + Send {
        self.give_back(None, None)
    }

    fn give_back(
        mut self,
        keep: Option<Duration>,
        limit: Option<Duration>,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        let span = tracing::info_span!("lock.release", name = self.name(), token = self.token().get());
        let asked = self.check_held().and_then(|()| {
            self.cell.end(LostReason::Released);
            let request = self.request;
            self.handle.post(|reply| KeeperCommand::Release { request, keep, limit, reply: Some(reply) })
        });
        self.is_given_back = asked.is_ok();
        drop(self);
        async move { asked?.await.unwrap_or(Err(Error::Closed)) }.instrument(span)
    }

    fn check_held(&self) -> Result<(), Error> {
        self.handle.check_process()?;
        Ok(self.cell.check()?)
    }
}

/// Fails if the lock is lost, or if it is revoked: then renewals do not make it last longer.
fn check_renewed(cell: &GuardCell) -> Result<(), Error> {
    cell.check()?;
    if cell.revocation().is_some() { Err(LostReason::Revoked.into()) } else { Ok(()) }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        // A forked child must not use its copy of the channel: the parent's keeper may have locked it during the fork.
        if self.is_given_back || self.handle.check_process().is_err() {
            return;
        }
        self.cell.end(LostReason::Released);
        self.handle.send(KeeperCommand::drop_of(self.request));
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("names", &self.cell.lock.names)
            .field("token", &self.cell.token)
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}
