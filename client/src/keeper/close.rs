//! Shuts down the keeper (the client's background thread): closes its sessions and delivers its last events.

use std::time::Duration;

use tokio::sync::oneshot;

use super::Keeper;
use crate::exit::EndStage;
use crate::session::ClientSession;

/// How long closing the client waits for the cluster's responses.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);

impl Keeper {
    /// Starts closing all sessions, after which the keeper exits. Waiting callers get an error immediately, and guards report
    /// their locks as lost before the cluster frees them.
    pub(super) fn close(&mut self, done: Option<oneshot::Sender<()>>) {
        let now = self.now();
        self.closing_until.get_or_insert(now.at + CLOSE_LIMIT);
        self.closers.extend(done);
        // Check maximum hold times first. A lock that has just exceeded its limit is lost, so its lock delay (the wait before a
        // lost lock is granted again) must apply. Closing its session would free the lock immediately. The check removes such a
        // session from `sessions`, so that it expires instead of being closed below.
        self.sessions.wake_all();
        self.end_overdue_holds(now);
        self.end_calls();
        self.shared.clear();
        self.sessions.iter_mut().for_each(ClientSession::close);
    }

    /// Drops the keeper, and lets `Client::close` return once the event hook has received all events.
    pub(super) async fn end(mut self) {
        let (delivered, _closers) = (self.reporter.delivered(), std::mem::take(&mut self.closers));
        drop(self);
        delivered.await;
    }

    /// Whether any release or cancellation is still awaiting the cluster's response.
    pub(super) fn has_pending_releases(&self) -> bool {
        let is_closing = self.closing_until.is_some();
        let mut tickets = self.sessions.iter().map(|session| &session.tickets);
        tickets.any(|tickets| if is_closing { !tickets.is_empty() } else { tickets.has_pending_releases() })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closing_until.is_some_and(|until| self.sessions.is_empty() || until <= self.now().at)
    }
}

impl Drop for Keeper {
    /// Marks all guards as lost, because no lease is renewed without the keeper. Also runs if the keeper's runtime is dropped.
    fn drop(&mut self) {
        self.sessions.iter().filter_map(ClientSession::cell).for_each(|cell| cell.end());
        self.end_calls();
        self.end_releases();
        self.exit.report(EndStage::Releases);
    }
}
