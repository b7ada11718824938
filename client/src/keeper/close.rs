//! Shuts down the keeper (the client's background thread): closes its sessions and delivers its
//! last events.
//!
//! Every holder is told to stop, and releases its own lock. A lock is renewed while work is running
//! under it, and otherwise expires unless it is released. Closing a session would free all of its
//! locks, so a session stays open until the last of them is gone.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{CallId, Keeper, Slot};
use crate::error::Error;
use crate::session::ClientSession;
use crate::session::hold::HoldEvent;
use crate::session::lease::Now;
use crate::system::caller::Caller;
use crate::system::exit::EndStage;

/// How long `Client::close` waits, and how long the keeper waits for the cluster's responses once
/// no lock is held.
pub(crate) const CLOSE_LIMIT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Closing {
    /// Dropping these senders lets the pending `Client::close` calls return.
    callers: Vec<oneshot::Sender<()>>,
    callers_until: Option<Instant>,
    /// The locks that are no longer renewed.
    expiring: BTreeSet<CallId>,
    /// Set once no lock is held. The keeper exits when all sessions are closed, or at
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
    pub(super) fn close(&mut self, caller: Option<Caller>, done: Option<oneshot::Sender<()>>) {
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

        for (_, cell) in self.calls.values().filter_map(|call| call.state.hold()) {
            cell.on_close(caller);
        }

        self.end_calls();
        self.reader = None;
        self.shared = Default::default();
        self.continue_closing(now);
    }

    /// While the client is closing, closes the sessions that hold no locks.
    pub(super) fn continue_closing(&mut self, now: Now) {
        let Some(closing) = &self.closing else { return };
        if closing.until.is_none() {
            let in_use = self.stop_renewing_bare_guards();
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

    /// Lets each lock under which no work is running expire with its current lease. Returns the
    /// sessions that hold locks.
    fn stop_renewing_bare_guards(&mut self) -> BTreeSet<Slot> {
        let mut in_use = BTreeSet::new();
        let mut renewed = BTreeSet::new();
        for request in self.calls_that(|state| state.hold().is_some()) {
            let (slot, cell) = self.calls[&request].state.hold().expect("only holds were selected");
            in_use.insert(slot);
            if !cell.hold().is_bare_guard() {
                renewed.insert(slot);
            } else if self.closing.as_mut().is_some_and(|closing| closing.expiring.insert(request))
            {
                self.end_with_lease(slot, request);
            }
        }

        for &slot in in_use.difference(&renewed) {
            self.session(slot).stop_renewing();
        }
        in_use
    }

    /// Whether the close has ended this lock's renewals.
    pub(super) fn is_expiring(&self, request: CallId) -> bool {
        self.closing.as_ref().is_some_and(|closing| closing.expiring.contains(&request))
    }

    /// Lets `Client::close` return although locks are held: at its time limit, or when it has
    /// nothing left to wait for.
    pub(super) fn stop_waiting_for_close(&mut self) {
        let Some(until) = self.closing.as_ref().and_then(|closing| closing.callers_until) else {
            return;
        };
        if (until <= Instant::now() || self.has_only_exempt_guards())
            && let Some(closing) = &mut self.closing
        {
            closing.callers_until = None;
            closing.callers.clear();
        }
    }

    /// Whether locks are held, `close` waits for none of them, and all others are released.
    fn has_only_exempt_guards(&self) -> bool {
        let mut holds = self.calls.values().filter_map(|call| call.state.hold()).peekable();
        holds.peek().is_some()
            && holds.all(|(_, cell)| !cell.delays_close())
            && !self.has_pending_releases()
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
