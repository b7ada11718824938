//! Work that an application leaves to the SDK: `lead` and `once` run it while they hold the lock, and drop it when the lock is lost.

use std::slice::from_ref;

use futures_util::future::BoxFuture;
use raftlock::{LockGuard, LostReason};

use super::app::{App, Ask};
use super::messages::ClientReport;

/// The work for one lock. `lead` runs it again in each of its terms.
pub(super) struct Duty<'a> {
    app: &'a mut App,
    lock: String,
    /// The acquire that the SDK makes now.
    ask: Ask,
    /// The hold of the present term, or of one that was lost, and the end of that.
    hold: Option<(u64, BoxFuture<'static, LostReason>)>,
}

impl Duty<'_> {
    /// To be made just before the SDK asks for the lock.
    pub(super) fn new<'a>(app: &'a mut App, lock: &str) -> Duty<'a> {
        let lock = lock.to_owned();
        let ask = app.asks(from_ref(&lock));
        Duty { app, lock, ask, hold: None }
    }

    /// Does the work. The caller then releases the lock. Returns the number of the hold.
    pub(super) async fn run(&mut self, guard: &LockGuard) -> u64 {
        self.end_lost().await;
        // If the lock is lost, the SDK asks again, from now on at the earliest.
        let next = self.app.asks(from_ref(&self.lock));
        let ask = std::mem::replace(&mut self.ask, next);
        let hold = self.app.granted(vec![self.lock.clone()], guard.token().get(), ask);
        self.hold = Some((hold, Box::pin(guard.lost())));
        if !self.app.work(hold, guard).await {
            // The SDK drops this future.
            std::future::pending::<()>().await;
        }
        self.hold = None;
        self.app.say(ClientReport::Releasing { hold });
        hold
    }

    /// The SDK does not ask for the lock any more. Returns what it asked last.
    pub(super) async fn end(mut self) -> Ask {
        self.end_lost().await;
        self.app.say(ClientReport::Withdrawn { call: self.ask.call });
        self.ask
    }

    async fn end_lost(&mut self) {
        if let Some((hold, lost)) = self.hold.take() {
            let why = format!("{:?}", lost.await);
            self.app.say(ClientReport::Lost { hold, why });
        }
    }
}
