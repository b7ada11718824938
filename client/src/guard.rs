//! [`LockGuard`], the application's handle to a held lock.
//!
//! A guard checks its deadline directly against the lease clock. For everything else, it sends a
//! command to the keeper (the client's background thread). Nothing here blocks or needs a runtime.

mod run_blocking;
pub(crate) mod work;

use std::fmt;
use std::future::Future;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::pin::pin;
use std::sync::{Arc, Once, OnceLock};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::Either;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::enclosing::Block;
use crate::error::{Error, LostReason};
use crate::guard::run_blocking::BlockingThreads;
use crate::guard::work::Work;
use crate::info::{FencingToken, Revocation};
use crate::keeper::limits;
use crate::keeper::{HoldUpdate, KeeperCommand, KeeperHandle};
use crate::net::transport::{Query, QueryResponse};
use crate::session::hold::HoldEvent;
use crate::session::lease::GuardCell;
use crate::session::tickets::CallId;
use crate::system::caller::Caller;
use crate::system::coop::on_any_executor;

/// The state of a [`LockGuard`].
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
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
    /// The lock is held, but a renewal is overdue. The state returns to `Held` if a renewal
    /// succeeds, or becomes `Lost` when the lease expires.
    AtRisk,
    /// The lock is still held but has been revoked, so [`remaining`](LockGuard::remaining) can
    /// only decrease.
    Revoked,
    /// The lock is permanently lost.
    Lost(LostReason),
    /// The lock was released.
    Released,
}

/// A held lock. The client renews the lease, reports when the lock is lost, and releases the lock
/// when the guard is dropped.
///
/// Bind an unused guard to `_guard`, because `let _ = …` drops it immediately.
///
/// Guards are not `Clone`, and locks are not reentrant: a second request for a lock you hold waits
/// until you release it. To share a guard, pass a reference, or pass its
/// [`token`](LockGuard::token) and [`cancellation_token`](LockGuard::cancellation_token).
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// # async fn save(_: raftlock::FencingToken) {}
/// let guard = client.lock("document:42").await?;
/// guard.run(save(guard.token())).await?; // canceled if the lock is lost
/// let token = guard.token();
/// drop(guard);
/// assert!(client.lock("document:42").await?.token() > token);
/// # Ok(()) }
/// ```
///
/// # Dropping
///
/// Dropping the guard releases the lock. This works on any thread, with or without a runtime, and
/// during a panic: the guard hands the release to the client's background thread, which retries
/// until the cluster confirms it or the lease expires. If the process is killed, pending releases
/// may never be sent, and those locks are freed when their leases expire.
///
/// If the last [`run`](LockGuard::run) was canceled, the release waits for the
/// [lock delay](crate::LockBuilder::lock_delay).
#[must_use = "if unused, the guard is dropped and the lock is released immediately"]
pub struct LockGuard {
    cell: Arc<GuardCell>,
    request: CallId,
    handle: KeeperHandle,
    /// Hands the lock to the watchdog when its loss signal is first used.
    watched: Once,
    /// Created by the first [`run_blocking`](LockGuard::run_blocking).
    threads: OnceLock<Arc<BlockingThreads>>,
}

impl LockGuard {
    pub(crate) fn new(cell: Arc<GuardCell>, request: CallId, handle: KeeperHandle) -> LockGuard {
        cell.acquirer.get_or_init(Caller::current);
        LockGuard { cell, request, handle, watched: Once::new(), threads: OnceLock::new() }
    }

    /// Marks this guard as protecting work that is aborted when the lock is lost. Aborting does not
    /// stop the tasks and threads that the work has spawned. So once the maximum hold time has
    /// passed, this guard no longer releases the lock. The lock stays held until its lease expires,
    /// which gives those tasks time to finish.
    ///
    /// For the Python package; not part of the stable API.
    #[doc(hidden)]
    pub fn for_aborted_work(self) -> LockGuard {
        self.cell.apply(HoldEvent::Scoped);
        self
    }

    /// Keeps [`Client::close`](crate::Client::close) from waiting for this guard's release.
    ///
    /// For the Python package; not part of the stable API.
    #[doc(hidden)]
    pub fn exempt_from_close_wait(&self) {
        self.cell.exempt_from_close_wait();
    }

    /// Gives up the guard without releasing the lock, because the client is about to close. The
    /// lock must have been requested with `auto_renew(false)`, so that it has its own session.
    ///
    /// For the Python package; not part of the stable API.
    #[doc(hidden)]
    pub fn leave_to_expire(self) {
        self.handle.apply(&self.cell, self.request, HoldEvent::LeftToExpire);
    }

    /// Whether the current task or thread acquired this guard.
    ///
    /// For the server; not part of the stable API.
    #[doc(hidden)]
    pub fn was_acquired_by_caller(&self) -> bool {
        self.cell.acquirer.get() == Some(&Caller::current())
    }

    /// Returns the lock name, or the first name if the guard holds several locks.
    pub fn name(&self) -> &str {
        self.cell.name()
    }

    /// Returns the names of all locks that this guard holds, in the order requested.
    pub fn names(&self) -> &[String] {
        &self.cell.lock.names
    }

    /// Returns the fencing token of this grant. Send it with every request to the
    /// protected resource.
    pub fn token(&self) -> FencingToken {
        self.cell.token
    }

    /// Returns whether the lock is held, according to the local clock. Makes no network request.
    /// Once this returns `false`, it never returns `true` again.
    ///
    /// `true` only means that the lease had not expired at the moment of the check. If the process
    /// pauses immediately afterward, only the fencing token protects the resource.
    pub fn is_held(&self) -> bool {
        self.cell.observe().is_ok()
    }

    /// Returns how long the lock remains held if no further renewal succeeds, or zero if it is
    /// lost. Never exceeds the rest of the maximum hold time. Like [`is_held`](LockGuard::is_held),
    /// this makes no network request.
    pub fn remaining(&self) -> Duration {
        self.cell.observe().and_then(|()| self.cell.remaining()).unwrap_or_default()
    }

    /// Returns the guard's current state.
    pub fn state(&self) -> GuardState {
        self.state_after(self.cell.observe())
    }

    fn state_after(&self, check: Result<(), LostReason>) -> GuardState {
        match check {
            Err(LostReason::Released) => GuardState::Released,
            Err(reason) => GuardState::Lost(reason),
            Ok(()) if self.cell.revocation().is_some() => GuardState::Revoked,
            Ok(()) if self.cell.lease.is_at_risk() => GuardState::AtRisk,
            Ok(()) => GuardState::Held,
        }
    }

    /// Explains why the lock was lost, or returns `None` if it was not. For an expired lease, the
    /// client's background thread adds each server's last error. A call immediately after the
    /// expiry may not include those errors yet.
    pub fn loss_detail(&self) -> Option<String> {
        let GuardState::Lost(reason) = self.state() else { return None };
        Some(self.cell.detail().map_or_else(|| reason.to_string(), str::to_owned))
    }

    /// Resolves when the lock is lost, before the cluster can grant it to another client, even if
    /// the network is down. Resolves immediately if the lock is already lost, and with
    /// [`LostReason::Released`] if the guard is released first.
    ///
    /// You can create any number of these futures. They may outlive the guard, and dropping one has
    /// no effect.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let mut cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// let guard = client.lock("import").ttl(Duration::from_secs(2)).await?;
    /// cluster.kill(0).await; // the only server
    /// assert_eq!(guard.lost().await, raftlock::LostReason::Expired);
    /// # Ok(()) }
    /// ```
    pub fn lost(&self) -> impl Future<Output = LostReason> + Send + Sync + 'static + use<> {
        let cell = self.watched_cell().clone();
        async move {
            if let Err(reason) = cell.observe() {
                return reason;
            }
            cell.stop_token().cancelled().await;
            cell.observe().expect_err("the holder is signaled only when it must stop")
        }
    }

    fn watched_cell(&self) -> &Arc<GuardCell> {
        if self.handle.check_process().is_ok() {
            self.watched.call_once(|| self.handle.watch(&self.cell));
        }
        &self.cell
    }

    /// Resolves when a renewal is overdue, so that you can postpone work that must not be
    /// interrupted. The lock is still held and may recover; check [`state`](LockGuard::state). Also
    /// resolves when the lock is lost or released. Dropping the future has no effect.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let mut cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// let guard = client.lock("import").ttl(Duration::from_secs(3)).await?;
    /// cluster.kill(0).await; // the only server
    /// guard.at_risk().await;
    /// assert_ne!(guard.state(), raftlock::GuardState::Held);
    /// # Ok(()) }
    /// ```
    pub fn at_risk(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        let cell = self.watched_cell().clone();
        on_any_executor(async move {
            tokio::select! {
                () = cell.lease.until_at_risk() => {}
                () = cell.stop_token().cancelled() => { cell.apply(HoldEvent::StopObserved); }
            }
        })
    }

    /// Resolves when the lock is [revoked](crate::Client::revoke), reporting by whom and why. The
    /// lock stays held for the [`remaining`](LockGuard::remaining) time, which can no longer be
    /// extended. Use that time to finish up, then release the lock.
    ///
    /// Never resolves if the lock is released or lost for another reason, so use it in a `select!`
    /// with other futures. A holder that ignores revocation simply loses the lock when the lease
    /// expires. Dropping the future has no effect.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// # let guard = client.lock("import").await?;
    /// # client.revoke("import", guard.token(), "it hangs").await?;
    /// # let import = std::future::pending::<()>;
    /// tokio::select! {
    ///     imported = guard.run(import()) => imported?,
    ///     revocation = guard.revoked() => assert_eq!(revocation.reason, "it hangs"),
    /// }
    /// assert!(guard.is_held()); // there is still time to save your progress
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    pub fn revoked(&self) -> impl Future<Output = Revocation> + Send + 'static + use<> {
        let cell = self.cell.clone();
        async move { cell.until_revoked().await }
    }

    /// Returns a cancellation token that fires when the lock is lost or released, or when the
    /// `with_lock`, `once`, `every` or `lead` call that owns the guard is canceled. Pass it to
    /// worker tasks and threads. Canceling it yourself does not affect the lock. For blocking code,
    /// prefer [`run_blocking`](LockGuard::run_blocking).
    pub fn cancellation_token(&self) -> CancellationToken {
        self.cell.apply(HoldEvent::StopObserved);
        self.watched_cell().stop_token().child_token()
    }

    /// Runs `work` while the lock is held, checking the lease before every poll.
    ///
    /// If the lock is lost, only `work` itself is dropped. **Tasks that it spawned keep running,
    /// concurrently with the next holder.** This applies even if `work` is the `JoinHandle` from
    /// [`tokio::spawn`] or `spawn_blocking`, because dropping a handle only detaches the task. Use
    /// [`run_blocking`](LockGuard::run_blocking) for a thread, and abort a task:
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// # let guard = client.lock("import").await?;
    /// # async fn write_report() -> u32 { 12 }
    /// use tokio_util::task::AbortOnDropHandle;
    ///
    /// let pages = guard.run(AbortOnDropHandle::new(tokio::spawn(write_report()))).await??;
    /// assert_eq!(pages, 12);
    /// # Ok(()) }
    /// ```
    ///
    /// If `work` returns a `Result`, use `.await??`. The first `?` only covers losing the lock, so
    /// `.await?;` discards the error from `work`.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] as soon as the lock is lost, in which case `work` is dropped. Also returned
    /// if `work` completed after the lease expired.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work`. The lock stays held. If you then drop the guard, the
    /// release waits for the [lock delay](crate::LockBuilder::lock_delay).
    pub async fn run<F: IntoFuture>(&self, work: F) -> Result<F::Output, Error> {
        // Declared first, so that it is dropped after `work`.
        let mut running = self.begin_work()?;
        let mut lost = pin!(self.lost());
        let block = Block::new(self.handle.clone(), self.cell.clone());
        let mut work = pin!(block.enclose(work.into_future()));

        let output = poll_fn(|cx| {
            // Check the clock instead of relying on `lost`. After a process pause, a timer in
            // `work` can wake this future before the keeper has signaled the loss.
            self.cell.check()?;
            if let Poll::Ready(reason) = lost.as_mut().poll(cx) {
                return Poll::Ready(Err(reason));
            }
            running.is_suspended = false;
            let output = work.as_mut().poll(cx);
            running.is_suspended = true;
            output.map(Ok)
        });

        let output = output.await?;
        running.complete()?;
        Ok(output)
    }

    /// Like [`run`](LockGuard::run), but `work` is called only if the lock is still held.
    pub(crate) async fn run_callback<T>(
        &self,
        work: impl AsyncFnOnce(&LockGuard) -> T,
    ) -> Result<T, Error> {
        let canceled = DropGuard::new((), |()| {
            self.cell.apply(HoldEvent::CallbackCanceled);
        });
        let output = self.run(async { work(self).await }).await;
        DropGuard::dismiss(canceled);
        output
    }

    /// Releases the lock after a callback has returned. If the callback has left a [`Work`]
    /// running, that work releases it.
    pub(crate) async fn release_after_callback(self) -> Result<(), Error> {
        self.end(HoldEvent::CallbackReturned, Duration::ZERO, None).await
    }

    /// Tells the client that blocking code is running under this lock. See [`Work`].
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock is lost or the client is closed.
    pub fn begin_work(&self) -> Result<Work, Error> {
        Work::begin(self.cell.clone(), self.request, self.handle.clone())
    }

    /// Renews the lease immediately with a new TTL, and waits for confirmation.
    ///
    /// An automatically renewed lock shares its lease with the client's other locks that have the
    /// same TTL, so its TTL can only be increased. The increase also applies to those of them that
    /// are held or requested already, but not to later ones. With `auto_renew(false)`, the lock
    /// gets exactly this TTL, and a shorter one reduces [`remaining`](LockGuard::remaining)
    /// immediately.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// let guard = client.lock("import").ttl(Duration::from_secs(60)).auto_renew(false).await?;
    /// guard.extend(Duration::from_mins(10)).await?;
    /// assert!(guard.remaining() > Duration::from_secs(60));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock is lost or revoked, [`Error::InvalidArgument`] if `ttl` is not
    /// between 1 s and 24 h, or [`Error::Unavailable`] if no server responds within the connect
    /// timeout. After `Unavailable`, the renewal may still have taken effect.
    ///
    /// # Cancel safety
    ///
    /// The renewal is sent when you call this method, not when the future is polled. Dropping the
    /// future does not cancel it.
    pub fn extend(
        &self,
        ttl: Duration,
    ) -> impl Future<Output = Result<(), Error>> + Send + 'static + use<> {
        let allowed = limits::ttl(ttl)
            .and_then(|()| self.check_held())
            .and_then(|()| check_renewable(&self.cell));
        let extended = self.update(allowed.map(|()| HoldUpdate::Extend(limits::whole_millis(ttl))));
        let cell = self.cell.clone();
        async move { extended.await.and_then(|()| check_renewable(&cell)) }
    }

    /// Replaces the lock's metadata, as reported by [`Client::get`](crate::Client::get). Use this
    /// to publish progress, or a leader's address once it is ready. Keys and values may total at
    /// most 4 KiB.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// let guard = client.lock("import").metadata("file", "a.csv").await?;
    /// guard.annotate([("rows", "500")]).await?;
    /// let metadata = &client.get("import").await?.holders[0].metadata;
    /// assert!(metadata.contains_key("rows") && !metadata.contains_key("file"));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the metadata is too large, [`Error::Lost`], or
    /// [`Error::Unavailable`] if no server responds within the connect timeout. After
    /// `Unavailable`, the update may still have taken effect.
    ///
    /// # Cancel safety
    ///
    /// The update is sent when you call this method, not when the future is polled. Dropping the
    /// future does not cancel it.
    pub fn annotate<K: Into<String>, V: Into<String>, M: IntoIterator<Item = (K, V)>>(
        &self,
        metadata: M,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<K, V, M> {
        let metadata =
            metadata.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
        let allowed = limits::metadata(&metadata).and_then(|()| self.check_held());
        self.update(allowed.map(|()| HoldUpdate::Annotate(metadata)))
    }

    /// Posts a valid update immediately. The future waits for the response, but fails as soon as
    /// the lock is lost.
    fn update(
        &self,
        update: Result<HoldUpdate, Error>,
    ) -> impl Future<Output = Result<(), Error>> + use<> {
        let asked = update.map(|update| {
            let request = self.handle.next_request();
            let guard = self.request;
            self.handle.ask(|reply| KeeperCommand::Update { request, guard, update, reply })
        });

        let lost = self.lost();
        on_any_executor(async move {
            tokio::select! {
                biased;
                reason = lost => Err(reason.into()),
                response = asked? => response,
            }
        })
    }

    /// Lets the lock expire at the end of its current lease, as a revocation does. Use this instead
    /// of a release if some code may still be using the lock. That code then sees the loss before
    /// another client can acquire the lock.
    #[doc(hidden)]
    pub fn expire(&self, reason: &str) {
        self.exempt_from_close_wait();
        let why = Revocation { by: self.handle.shared.owner.clone(), reason: reason.to_owned() };
        self.handle.send(KeeperCommand::Expire { guard: self.request, why });
    }

    /// Releases an exclusive lock and marks it done for the retention period `keep` (1 s to 366
    /// days). Current waiters, and any acquire during that period, fail with [`Error::Done`], which
    /// carries your owner name and the lock's metadata.
    ///
    /// Use this for jobs and webhooks. A crash just before this call lets the work run again, so
    /// for payments, also use a unique key and a fencing token in the database. The number of
    /// done marks is limited: see [`Client::once`](crate::Client::once).
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// let guard = client.lock("webhook:81").await?;
    /// guard.finish(Duration::from_hours(1)).await?;
    /// std::assert_matches!(client.lock("webhook:81").await, Err(raftlock::Error::Done(_)));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The same as [`release`](LockGuard::release). In addition, [`Error::InvalidArgument`] and
    /// [`Error::LimitReached`] mean that the lock could not be marked done. The lock is then
    /// released, and the next holder runs the work again.
    ///
    /// The done mark waits for a pending [`annotate`](LockGuard::annotate). Under overload, or if
    /// responses are lost, that wait can make this call fail, which a job or
    /// [`finish_within_lease`](LockGuard::finish_within_lease) reports as [`Error::MayRunAgain`].
    ///
    /// # Cancel safety
    ///
    /// See [`release`](LockGuard::release).
    pub fn finish(self, keep: Duration) -> impl Future<Output = Result<(), Error>> + Send {
        self.finish_within(keep, None)
    }

    /// Like [`finish`](LockGuard::finish), but retries through an outage until the cluster confirms
    /// the done mark or the lease expires. On success, no client runs the work again during `keep`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let mut cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// let guard = client.lock("webhook:81").await?;
    /// cluster.kill(0).await; // the only server
    /// let finished = guard.finish_within_lease(Duration::from_hours(1));
    /// cluster.restart(0).await;
    /// finished.await?;
    /// std::assert_matches!(client.lock("webhook:81").await, Err(raftlock::Error::Done(_)));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Always [`Error::MayRunAgain`], wrapping the cause.
    ///
    /// # Cancel safety
    ///
    /// See [`release`](LockGuard::release).
    pub fn finish_within_lease(
        self,
        keep: Duration,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        // Wait for the rest of the lease, ignoring the maximum hold time, which limits only the
        // work itself.
        let left = self.cell.leased().unwrap_or_default();
        let finished = self.finish_within(keep, Some(left));
        async move { finished.await.map_err(|error| Error::MayRunAgain(Box::new(error))) }
    }

    /// Marks the lock done, waiting up to `limit` for the response. `None` means the
    /// connect timeout.
    fn finish_within(
        self,
        keep: Duration,
        limit: Option<Duration>,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        let allowed = limits::keep(keep).and_then(|()| self.check_leased());
        let handle = self.handle.clone();
        let name = self.name().to_owned();
        let token = Some(self.token());

        // If validation failed, the guard is dropped here, which releases the lock.
        let finished =
            allowed.map(|()| self.end(HoldEvent::Finish, limits::whole_millis(keep), limit));

        async move {
            let finished = finished?.await;
            if !matches!(finished, Err(Error::Lost(reason)) if reason != LostReason::MaxHold) {
                return finished;
            }

            // `Lost` is ambiguous here. The lock may have been lost before it could be marked done.
            // Or it was marked done, but the response went missing, and the client only learned
            // that it no longer holds the lock. Look for the done mark.
            match handle.read(Query::Lock { name, token }).await {
                Ok(QueryResponse::Lock(info)) if info.holders.iter().any(|holder| holder.done) => {
                    Ok(())
                }
                _ => finished,
            }
        }
    }

    /// Releases the lock and waits for the cluster to confirm. If a
    /// [`run_blocking`](LockGuard::run_blocking) thread is still running, this fires its
    /// cancellation token, and releases the lock when the thread has returned.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// let guard = client.lock("payment:42").await?;
    /// guard.release().await?;
    /// assert!(client.get("payment:42").await?.is_free());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was lost before the release took effect, or
    /// [`Error::Unavailable`] if no server responds within the connect timeout. After
    /// `Unavailable`, the client keeps retrying in the background until the release is confirmed or
    /// the lease expires. After the [maximum hold time](crate::LockBuilder::max_hold), this
    /// releases the lock and then returns [`Error::Lost`].
    ///
    /// **An error says nothing about the work that you did under the lock.** Do not report that
    /// work as failed, for example with `?` in a request handler. Drop the guard instead, unless you
    /// need the confirmation.
    ///
    /// # Cancel safety
    ///
    /// The release is sent when you call this method, not when the future is polled. Dropping the
    /// future only stops waiting for the confirmation.
    pub fn release(mut self) -> impl Future<Output = Result<(), Error>> + Send {
        match self.threads.take() {
            None => Either::Left(self.release_now()),
            Some(threads) => Either::Right(threads.release_after(self)),
        }
    }

    fn release_now(self) -> impl Future<Output = Result<(), Error>> + Send {
        self.end(HoldEvent::Release, Duration::ZERO, None)
    }

    /// Gives up the guard with `event`, and waits for the keeper to execute the resulting action,
    /// if there is one yet.
    fn end(
        self,
        event: HoldEvent,
        keep: Duration,
        limit: Option<Duration>,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        let span =
            tracing::info_span!("lock.release", name = self.name(), token = self.token().get());

        let asked = self.check_leased().map(|()| {
            let (hold, effects) = self.cell.apply(event);
            let lost = hold.end.filter(|&reason| reason != LostReason::Released);

            let request = self.request;
            let limit = if lost.is_none() { limit } else { None };
            let command =
                |action, reply| KeeperCommand::End { request, action, keep, limit, reply };
            let response =
                effects.action.map(|action| self.handle.ask(|reply| command(action, Some(reply))));
            (lost, response)
        });
        drop(self);

        let released = async move {
            let (lost, response) = asked?;
            let released = if let Some(response) = response { response.await } else { Ok(()) };
            lost.map_or(released, |reason| Err(reason.into()))
        };
        released.instrument(span)
    }

    /// Like `check_held`, but a lock can still be released after its maximum hold time, and while a
    /// closed client keeps it.
    fn check_leased(&self) -> Result<(), Error> {
        self.handle.check_process()?;
        match self.cell.remaining() {
            Ok(_) | Err(LostReason::MaxHold) => Ok(()),
            Err(lost) => Err(lost.into()),
        }
    }

    fn check_held(&self) -> Result<(), Error> {
        self.handle.check_process()?;
        Ok(self.cell.observe()?)
    }
}

/// Fails if the lock is lost or revoked, because renewals cannot extend a revoked lock.
fn check_renewable(cell: &GuardCell) -> Result<(), Error> {
    cell.check()?;
    if cell.revocation().is_some() { Err(LostReason::Revoked.into()) } else { Ok(()) }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.handle.apply(&self.cell, self.request, HoldEvent::GuardDropped);
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("names", &self.cell.lock.names)
            .field("token", &self.cell.token)
            .field("state", &self.state_after(self.cell.check()))
            .finish_non_exhaustive()
    }
}
