//! Shuts down the keeper (the client's background thread): closes its sessions and delivers its
//! last events.
//!
//! Every holder is told to stop, but a lock is kept and renewed while work is running under it.
//! Closing a session would free all of its locks, so a session with such a lock stays open, and its
//! other locks are released individually.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Keeper, Slot};
use crate::error::{Error, LostReason};
use crate::session::ClientSession;
use crate::session::hold::{HoldAction, HoldEvent};
use crate::session::lease::Now;
use crate::system::exit::EndStage;

/// How long `Client::close` waits, and how long the keeper waits for the cluster's responses once
/// all work has ended.
pub(crate) const CLOSE_LIMIT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Closing {
    /// Dropping these senders lets the pending `Client::close` calls return.
    callers: Vec<oneshot::Sender<()>>,
    callers_until: Option<Instant>,
    /// Set once all work has ended. The keeper exits when all sessions are closed, or at
    /// this deadline.
    until: Option<Instant>,
}

impl Closing {
    pub(super) fn wakes_at(&self) -> Option<Instant> {
        [self.callers_until, self.until].into_iter().flatten().min()
    }
}

impl Keeper {
    /// Starts closing the client. Waiting callers get an error immediately, and guards report their
    /// locks as lost before the cluster frees them.
    pub(super) fn close(&mut self, done: Option<oneshot::Sender<()>>) {
        let now = self.now();
        let closing = self.closing.get_or_insert_default();
        closing.callers.extend(done);
        closing.callers_until.get_or_insert(now.at + CLOSE_LIMIT);

        // Check maximum hold times first. A lock that has just exceeded its limit is lost, so its
        // lock delay (the wait before a lost lock is granted again) must apply. Closing its session
        // would free the lock immediately. The check removes such a session from `sessions`, so
        // that it expires instead of being closed.
        self.sessions.wake_all();
        self.end_overdue_holds(now);

        self.end_calls();
        self.shared = Default::default();
        self.continue_closing(now);
    }

    /// While the client is closing, gives up the locks and sessions that no work needs anymore.
    pub(super) fn continue_closing(&mut self, now: Now) {
        let Some(closing) = &self.closing else { return };
        if closing.until.is_none() {
            let in_use = self.release_unused_locks(now);
            self.sessions.wake_all();
            for slot in self.sessions.awake().into_iter().filter(|slot| !in_use.contains(slot)) {
                self.session(slot).close();
            }

            // A done mark has its own deadline: it is retried for the rest of its lease.
            let is_marking = !self.has_completed(EndStage::Work);
            if in_use.is_empty()
                && !is_marking
                && let Some(closing) = &mut self.closing
            {
                closing.until = Some(now.at + CLOSE_LIMIT);
            }
        }

        // A lock delay can outlast the process, so let those leases expire.
        for slot in self.sessions.awake() {
            if self.sessions.get(slot).is_some_and(ClientSession::only_waits_for_lock_delays) {
                self.remove_session(slot);
            }
        }
    }

    /// Returns the sessions that still have a lock in use.
    fn release_unused_locks(&mut self, now: Now) -> BTreeSet<Slot> {
        let mut in_use = BTreeSet::new();
        let mut unused = Vec::new();
        for request in self.calls_that(|state| state.hold().is_some()) {
            let state = &self.calls[&request].state;
            let (slot, cell) = state.hold().expect("only holds were selected");
            let (_, effects) = cell.apply(HoldEvent::Close);
            match effects.action {
                // Work is running, or the hold's action is on the way to the keeper.
                None => _ = in_use.insert(slot),
                Some(HoldAction::Release) => {
                    self.report_end(cell, LostReason::Released, None);
                    self.remove_call(request);
                    unused.push((slot, request));
                }
                Some(action) => self.end_hold(now, request, action, Duration::ZERO, None),
            }
        }

        // Closing a session frees its locks, so only the sessions that stay open need releases.
        let mut open: BTreeSet<Slot> = unused.iter().map(|(slot, _)| *slot).collect();
        open.retain(|&slot| in_use.contains(&slot) || self.session(slot).must_stay_open());
        for (slot, request) in unused.into_iter().filter(|(slot, _)| open.contains(slot)) {
            self.abandon(slot, request);
        }
        in_use
    }

    /// Lets `Client::close` return at its time limit, although work is still running.
    pub(super) fn stop_waiting_for_close(&mut self) {
        if let Some(closing) = &mut self.closing
            && closing.callers_until.take_if(|until| *until <= Instant::now()).is_some()
        {
            closing.callers.clear();
        }
    }

    /// Drops the keeper, and lets `Client::close` return once the event hook and the log have
    /// received everything.
    pub(super) async fn end(mut self) {
        let delivered = self.reporter.delivered();
        let _closing = self.closing.take();
        let _exit = self.exit.clone();

        drop(self);
        delivered.await;
    }

    /// Whether any release or cancellation is still awaiting the cluster's response.
    pub(super) fn has_pending_releases(&self) -> bool {
        self.sessions.iter().any(|session| {
            if self.closing.is_some() && session.is_closing() {
                !session.tickets.is_empty()
            } else {
                session.tickets.has_pending_releases()
            }
        })
    }

    pub(super) fn is_closed(&self) -> bool {
        let until = self.closing.as_ref().and_then(|closing| closing.until);
        until.is_some_and(|until| self.sessions.is_empty() || until <= self.now().at)
    }
}

impl Drop for Keeper {
    /// Marks all guards as lost, because no lease is renewed without the keeper. Also runs if the
    /// keeper's runtime is dropped.
    fn drop(&mut self) {
        for request in self.calls_that(|_| true) {
            if let Some((_, cell)) = self.live_hold(request) {
                self.reporter.apply(self.recent_time, cell, HoldEvent::Exit, "");
            }
            self.respond(request, Err(Error::Closed));
        }
        self.sessions.iter().filter_map(ClientSession::cell).for_each(|cell| cell.end());
        self.exit.report(EndStage::Releases);
    }
}
