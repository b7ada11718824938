//! [`Work`], which tells the client that code is running under a lock.

use std::sync::Arc;

use crate::error::{Error, LostReason};
use crate::keeper::{KeeperCommand, KeeperHandle};
use crate::lease::GuardCell;
use crate::tickets::AcquireId;

/// Work that is running under a lock, from [`LockGuard::begin_work`](crate::LockGuard::begin_work) until this value is dropped.
/// [`LockGuard::run`](crate::LockGuard::run) does this for a future. Use `Work` for blocking code.
///
/// Neither dropping the guard nor [closing the client](crate::Client::close) releases the lock before the work has ended. Work
/// that is dropped without [`complete`](Work::complete), except by a panic, counts as canceled: the release then waits for the
/// [lock delay](crate::LockBuilder::lock_delay), unless it is explicit.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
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
    request: AcquireId,
    handle: KeeperHandle,
    is_complete: bool,
}

impl Work {
    pub(crate) fn begin(
        cell: Arc<GuardCell>,
        request: AcquireId,
        handle: KeeperHandle,
    ) -> Result<Work, Error> {
        // Count the work before the check. A concurrent close then either sees the work, or makes the check fail.
        cell.work.begin();
        let mut work = Work { cell, request, handle, is_complete: true };
        work.cell.observe()?;
        work.is_complete = false;
        Ok(work)
    }

    /// Records that the work has returned, whether it succeeded or failed.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was lost. Closing the client counts as a loss only if the work may have noticed, and stopped
    /// early: that is, if the guard has reported the close, or has handed out a cancellation token.
    pub fn complete(&mut self) -> Result<(), Error> {
        self.is_complete = true;
        self.cell.work.set_canceled(false);
        if self.cell.work.may_have_seen_close() {
            self.cell.end(LostReason::ClientClosed);
        }
        Ok(self.cell.check_leased()?)
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        // A forked child must not send commands: a thread in the parent may have held the channel's mutex during the fork.
        if self.handle.check_process().is_err() {
            return;
        }
        let work = &self.cell.work;
        if !self.is_complete {
            work.set_canceled(!std::thread::panicking());
            if work.is_closing() {
                self.cell.end(LostReason::ClientClosed);
            }
        }
        work.end();
        if work.take_release() {
            self.cell.end(LostReason::Released);
            self.handle.send(KeeperCommand::drop_of(self.request));
        } else if work.is_closing() {
            self.handle.send(KeeperCommand::WorkEnded);
        }
    }
}
