//! The work that a chaos client passes to the SDK's `lead` and `once`. The SDK acquires the lock,
//! runs the work, and cancels it if the lock is lost. The application does not see the acquires, so
//! this module reports them to the harness on the SDK's behalf.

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
    /// The number that identifies the current hold in reports, and a future that resolves if the
    /// lock is lost. After a loss, this stays set until the loss has been reported.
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
        // The harness must learn of each acquire before it is sent. If this lock is lost, the SDK
        // sends the next acquire without telling the application, so report that one now.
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
