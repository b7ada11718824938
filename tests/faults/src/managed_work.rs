//! Records the history of work that runs under the SDK's `lead` and `once`. These acquire the lock themselves, run the work while
//! it is held, and cancel the work if the lock is lost.

use std::slice::from_ref;

use futures_util::future::BoxFuture;
use raftlock::{LockGuard, LostReason};

use super::app::{App, PendingAcquire};
use super::messages::ClientReport;

/// The work for one lock. `lead` runs it again each time it reacquires the lock.
pub(super) struct ManagedWork<'a> {
    app: &'a mut App,
    lock: String,
    /// The SDK's current or next acquire.
    ask: PendingAcquire,
    /// The number of the current hold, and a future for its loss. Stays set after a loss until that has been reported.
    hold: Option<(u64, BoxFuture<'static, LostReason>)>,
}

impl ManagedWork<'_> {
    /// Reports the first acquire. Call this just before the SDK requests the lock.
    pub(super) fn new<'a>(app: &'a mut App, lock: &str) -> ManagedWork<'a> {
        let lock = lock.to_owned();
        let ask = app.asks(from_ref(&lock));
        ManagedWork { app, lock, ask, hold: None }
    }

    /// Does the work. The caller then releases the lock. Returns the number of the hold.
    pub(super) async fn run(&mut self, guard: &LockGuard) -> u64 {
        self.end_lost().await;
        // If the lock is lost, the SDK requests it again without notice, so that acquire is reported in advance.
        let next = self.app.asks(from_ref(&self.lock));
        let ask = std::mem::replace(&mut self.ask, next);
        let hold = self.app.granted(vec![self.lock.clone()], guard.token().get(), ask);
        self.hold = Some((hold, Box::pin(guard.lost())));
        if !self.app.work(hold, guard).await {
            // The lock was lost. Wait for the SDK to drop this future.
            std::future::pending::<()>().await;
        }
        self.hold = None;
        self.app.report(ClientReport::Releasing { hold });
        hold
    }

    /// Reports that the SDK has stopped requesting the lock. Returns its last acquire.
    pub(super) async fn end(mut self) -> PendingAcquire {
        self.end_lost().await;
        self.app.report(ClientReport::Withdrawn { call: self.ask.call });
        self.ask
    }

    async fn end_lost(&mut self) {
        if let Some((hold, lost)) = self.hold.take() {
            let why = format!("{:?}", lost.await);
            self.app.report(ClientReport::Lost { hold, why });
        }
    }
}
