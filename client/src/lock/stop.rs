//! Cancels acquires when the application shuts down.

use futures_util::future::OptionFuture;
use tokio_util::sync::CancellationToken;

use super::LockBuilder;
use crate::error::Error;
use crate::guard::LockGuard;
use crate::sigterm;
use crate::system::exit;

impl LockBuilder {
    /// Like [`try_acquire`](LockBuilder::try_acquire), but `None` always means that another client
    /// holds the lock or is waiting for it. `try_acquire` also returns `None` while this process is
    /// shutting down. The difference matters to a queue consumer that treats `None` as a duplicate
    /// message: during a shutdown, it would discard messages that nobody is processing.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// let stop = raftlock::CancellationToken::new();
    /// let message = client.lock("message:7").until(stop.clone());
    /// assert!(message.clone().try_acquire_or_stop().await?.is_some());
    /// stop.cancel();
    /// assert!(matches!(message.try_acquire_or_stop().await, Err(raftlock::Error::Stopped)));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Stopped`] after [SIGTERM](crate::stop_on_sigterm), or if the cancellation token
    /// passed to [`until`](LockBuilder::until) has fired. Otherwise the same as `try_acquire`.
    pub async fn try_acquire_or_stop(self) -> Result<Option<LockGuard>, Error> {
        match unless_stopped(self.stop.clone(), self.try_acquire()).await? {
            None if exit::is_process_ending() => Err(Error::Stopped),
            acquired => Ok(acquired),
        }
    }
}

/// Awaits `waiting`, but fails with [`Error::Stopped`] when `stop` is canceled. Also fails on
/// SIGTERM if the caller is running under another lock. No lock is acquired after SIGTERM, so that
/// caller would otherwise wait forever and block the exit.
pub(super) async fn unless_stopped<T>(
    stop: Option<CancellationToken>,
    waiting: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let stops = [stop, sigterm::stop_of_inner_wait()];
    if stops.iter().flatten().any(CancellationToken::is_cancelled) {
        return Err(Error::Stopped);
    }

    let [own, signal] =
        stops.map(|stop| OptionFuture::from(stop.map(CancellationToken::cancelled_owned)));
    tokio::select! {
        biased;
        outcome = waiting => outcome,
        Some(()) = own => Err(Error::Stopped),
        Some(()) = signal => Err(Error::Stopped),
    }
}
