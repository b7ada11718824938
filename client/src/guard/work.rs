//! [`Work`], which tells the client that code is running under a lock.

use std::sync::Arc;

use crate::error::Error;
use crate::keeper::KeeperHandle;
use crate::session::hold::HoldEvent;
use crate::session::lease::GuardCell;
use crate::session::tickets::CallId;

/// Work that is running under a lock, from [`LockGuard::begin_work`](crate::LockGuard::begin_work)
/// until this value is dropped. Use it for threads that you manage yourself. Otherwise, prefer
/// [`run_blocking`](crate::LockGuard::run_blocking).
///
/// Neither dropping the guard nor [closing the client](crate::Client::close) releases the lock
/// before the work has ended. Work that is dropped without [`complete`](Work::complete), except by
/// a panic, counts as canceled: the release then waits for the
/// [lock delay](crate::LockBuilder::lock_delay), unless it is explicit.
///
/// Dropping a guard, or returning from a callback, does not fire the guard's cancellation token
/// while a `Work` exists. A thread that keeps its `Work` until that token fires then holds the
/// lock forever.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// # fn write_report() -> u32 { 12 }
/// let guard = client.lock("report").await?;
/// let mut work = guard.begin_work()?;
/// let pages = tokio::task::spawn_blocking(move || {
///     let pages = write_report();
///     work.complete().map(|()| pages)
/// });
/// assert_eq!(pages.await??, 12);
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "if unused, the work counts as canceled"]
pub struct Work {
    cell: Arc<GuardCell>,
    request: CallId,
    handle: KeeperHandle,
    is_complete: bool,
    /// Set while a future is between two polls. A panic then comes from another future, and cancels
    /// this work.
    pub(crate) is_suspended: bool,
}

impl Work {
    pub(crate) fn begin(
        cell: Arc<GuardCell>,
        request: CallId,
        handle: KeeperHandle,
    ) -> Result<Work, Error> {
        cell.observe()?;
        let (hold, _) = cell.apply(HoldEvent::WorkBegan);
        if let Some(reason) = hold.stop() {
            return Err(reason.into());
        }
        Ok(Work { cell, request, handle, is_complete: false, is_suspended: false })
    }

    /// Records that the work has returned, whether it succeeded or failed.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was lost. Closing the client counts as a loss only if the work
    /// may have noticed, and stopped early: that is, if the guard has reported the close, or has
    /// handed out a cancellation token.
    pub fn complete(&mut self) -> Result<(), Error> {
        self.is_complete = true;
        self.cell.apply(HoldEvent::WorkReturned);
        Ok(self.cell.remaining().map(drop)?)
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        let event = match self.is_complete {
            true => HoldEvent::WorkEnded,
            false if std::thread::panicking() && !self.is_suspended => HoldEvent::WorkPanicked,
            false => HoldEvent::WorkCanceled,
        };
        self.handle.apply(&self.cell, self.request, event);
    }
}
