//! Executes the actions of the state machine in `hold.rs`, and sends it the events that only the
//! keeper sees.
//!
//! At its maximum hold time a lock becomes *overdue*: its guard reports a loss, and its session,
//! which no other lock shares, is no longer renewed. Nothing is sent to the cluster, which keeps
//! the lock held until it is released or its lease expires.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::calls::{CallState, Timer};
use super::{CallId, Keeper, ReplySender, Slot};
use crate::error::{Error, LostReason};
use crate::session::ClientSession;
use crate::session::hold::{HoldAction, HoldEvent, REPORTED};
use crate::session::lease::{GuardCell, Now};
use crate::system::log::log;

impl Keeper {
    /// Ends a hold, or cancels a pending acquire. `reply` holds the caller's reply channel
    /// and deadline.
    pub(super) fn end_hold(
        &mut self,
        now: Now,
        request: CallId,
        action: HoldAction,
        keep: Duration,
        reply: Option<(ReplySender<()>, Instant)>,
    ) {
        let (reply, until) = reply.unzip();
        let (slot, cell) = match self.remove_call(request) {
            Some(CallState::Acquiring { slot, .. }) => return self.abandon(slot, request),
            Some(CallState::Holding { slot, cell }) => (slot, cell),
            // The lock was lost before the command arrived.
            _ => {
                if let Some(reply) = reply {
                    let _ = reply.send(Err(LostReason::Expired.into()));
                }
                return;
            }
        };

        // If the caller waits for a release, the cluster's response decides the report. Nobody
        // waits out a lock delay.
        let caller_waits = reply.is_some() && action != HoldAction::ReleaseAfterDelay;
        if !caller_waits || cell.hold().end != Some(LostReason::Released) {
            self.report_end(&cell, LostReason::Released, self.sessions.get(slot));
        }

        match action {
            HoldAction::Release => self.abandon(slot, request),
            HoldAction::MarkDone => self.session(slot).tickets.finish(request, keep),
            HoldAction::ReleaseAfterDelay => {
                let name = cell.name();
                let token = cell.token.get();
                log!(
                    self.reporter.log,
                    INFO,
                    [name],
                    name,
                    token,
                    "lock stays held for its lock delay"
                );
                return self.session(slot).release_after_delay(now, request);
            }
            // Removing the session also keeps a close from freeing the lock.
            HoldAction::LetExpire => return drop(self.remove_session(slot)),
        }

        let marks_done = action == HoldAction::MarkDone;
        self.begin_call(now, request, CallState::Releasing { reply, cell, marks_done });
        if let Some(until) = until {
            self.set_timer(request, until, Timer::Limit);
        }
    }

    /// Reports how a hold ended, unless that is already reported. A loss that the guard has noticed
    /// overrides `outcome`.
    pub(super) fn report_end(
        &self,
        cell: &GuardCell,
        outcome: LostReason,
        session: Option<&ClientSession>,
    ) {
        let is_expired =
            outcome == LostReason::Expired || cell.hold().end == Some(LostReason::Expired);
        let why = if is_expired { self.why_expired(session) } else { String::new() };
        self.reporter.apply(self.recent_time, cell, HoldEvent::Settled(outcome), &why);
    }

    pub(super) fn report_release(
        &self,
        cell: &GuardCell,
        marks_done: bool,
        result: &Result<(), Error>,
    ) {
        let outcome = match *result {
            // If the response to marking a lock done goes missing, the client only learns that it
            // no longer holds the lock: `NotHolder`. The request has almost always succeeded in
            // that case, so do not report a loss.
            Err(Error::Lost(LostReason::NotHolder)) if marks_done => LostReason::Released,
            // The holder had finished before the lease expired.
            Err(Error::Lost(LostReason::Expired)) if !marks_done => LostReason::Released,
            Err(Error::Lost(reason)) => reason,
            _ => LostReason::Released,
        };
        self.report_end(cell, outcome, None);
    }

    /// Stops renewing the locks that have reached their maximum hold time.
    pub(super) fn end_overdue_holds(&mut self, now: Now) {
        let is_due =
            |session: &ClientSession| session.hold_ends_at().is_some_and(|at| at <= now.boot);
        if self.sessions.any_awake(is_due) {
            for slot in self.sessions.awake() {
                if self.sessions.get(slot).is_some_and(is_due) {
                    self.end_overdue_hold(now, slot);
                }
            }
        }
    }

    fn end_overdue_hold(&mut self, now: Now, slot: Slot) {
        self.session(slot).stop_renewing();
        for request in self.session(slot).take_extends() {
            self.respond(request, Err(LostReason::MaxHold.into()));
        }

        for request in self.session(slot).tickets.requests() {
            if let Some((_, cell)) = self.live_hold(request)
                && let Some(action) =
                    self.reporter.apply(now.boot, cell, HoldEvent::Overdue, "").action
            {
                self.end_hold(now, request, action, Duration::ZERO, None);
            }
        }
    }

    /// The lock of this request, if it is held and not overdue.
    pub(super) fn live_hold(&self, request: CallId) -> Option<(Slot, &Arc<GuardCell>)> {
        self.calls.get(&request)?.state.hold().filter(|(_, cell)| !cell.hold().is(REPORTED))
    }

    /// Reports the loss of a single lock whose session is still alive.
    pub(super) fn lose_lock(&mut self, request: CallId, reason: LostReason) {
        if let Some((_, cell)) = self.live_hold(request) {
            // A close ends a lock's renewals by the same means as a revocation.
            let is_expired = self.is_expiring(request) && cell.revocation().is_none();
            self.report_end(cell, if is_expired { LostReason::Expired } else { reason }, None);
        }
        self.respond(request, Err(reason.into()));
    }

    /// Explains why a lease was not renewed, using the session's state and each server's
    /// last error.
    pub(super) fn why_expired(&self, session: Option<&ClientSession>) -> String {
        if self.closing.is_some() {
            return "the client was closed".to_owned();
        }
        if let Some(why) = session.and_then(ClientSession::why_no_renewal_was_sent) {
            return why.to_owned();
        }
        let rejection = session.and_then(|session| session.rejection.as_ref());
        let rejection = rejection
            .map(|error| format!("the cluster rejected it: {} ({})", error.message, error.reason));
        let servers =
            self.streams.endpoint_failures().into_iter().map(|failure| failure.to_string());
        Vec::from_iter(rejection.into_iter().chain(servers)).join("; ")
    }
}
