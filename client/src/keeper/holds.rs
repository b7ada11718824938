//! The ways in which a client stops holding a lock: release, loss, or the maximum hold time. The keeper (the client's background
//! thread) reports exactly one `Released` or `Lost` event per lock.
//!
//! At its maximum hold time a lock becomes *overdue*: its guard reports a loss, and its session, which no other lock shares, is
//! no longer renewed. Nothing is sent to the cluster, which keeps the lock held until it is released or its lease expires.

use std::time::Duration;

use tokio::time::Instant;

use super::calls::{CallState, Timer};
use super::{AcquireId, Keeper, ReplySender, Slot};
use crate::error::{Error, LostReason};
use crate::lease::{GuardCell, Now};
use crate::session::ClientSession;

impl Keeper {
    /// Releases a lock, or cancels a pending acquire. If `keep` is set, the lock is marked done for that retention period.
    /// `reply` holds the caller's reply channel and deadline.
    pub(super) fn release(
        &mut self,
        now: Now,
        request: AcquireId,
        keep: Option<Duration>,
        reply: Option<(ReplySender<()>, Instant)>,
    ) {
        let (slot, unreported) = match self.calls.get(&request).map(|call| &call.state) {
            Some(&CallState::Acquiring { slot, .. }) => {
                self.finish(request);
                return self.abandon(slot, request);
            }
            Some(&CallState::Holding { slot, ref cell }) => match cell.reason() {
                None | Some(LostReason::Released) if reply.is_some() => (slot, Some(cell.clone())),
                None | Some(LostReason::Released | LostReason::ClientClosed) => {
                    self.reporter.closed(now.boot, cell);
                    (slot, None)
                }
                // Guards check the clock themselves. In the next two arms, the guard noticed a loss that is not yet reported.
                Some(LostReason::MaxHold) => {
                    self.end_overdue_hold(now, slot);
                    return self.release(now, request, None, reply);
                }
                Some(reason) => {
                    self.reporter.lost(now.boot, cell, reason, &self.why_expired(self.sessions.get(slot)));
                    (slot, None)
                }
            },
            Some(&CallState::Overdue { slot, .. }) => (slot, None),
            Some(_) => return,
            // The lock was lost before the release command arrived.
            None => return drop(reply.map(|(reply, _)| reply.send(Err(LostReason::Expired.into())))),
        };
        if reply.is_none() && self.delay_release(now, request) {
            return;
        }
        let (reply, until) = reply.unzip();
        self.begin(now, request, CallState::Releasing { reply, unreported, marks_done: keep.is_some() });
        if let Some(until) = until {
            self.set_timer(request, until, Timer::Limit);
        }
        match keep {
            Some(keep) => self.session(slot).tickets.finish(request, keep),
            None => self.abandon(slot, request),
        }
    }

    /// Keeps a lock for its lock delay if it was lost or its work was canceled, because that work's requests may still be in
    /// flight. Returns whether it did so, which completes the call.
    pub(super) fn delay_release(&mut self, now: Now, request: AcquireId) -> bool {
        let Some((slot, cell)) = self.calls.get(&request).and_then(|call| call.state.hold()) else {
            return false;
        };
        let is_lost = !matches!(cell.reason(), None | Some(LostReason::Released | LostReason::ClientClosed));
        let is_canceled = cell.work.was_canceled() && !cell.lock.is_election;
        let is_delayed = (is_lost || is_canceled) && self.session(slot).has_lock_delay();
        if is_delayed {
            self.finish(request);
            self.session(slot).release_after_delay(now, request);
        }
        is_delayed
    }

    /// Reports the outcome of a release that its caller waited for.
    pub(super) fn report_release(&self, cell: &GuardCell, marks_done: bool, result: &Result<(), Error>) {
        match *result {
            // If the response to marking a lock done goes missing, the client only learns that it no longer holds the lock:
            // `NotHolder`. The request has almost always succeeded in that case, so do not report a loss.
            Err(Error::Lost(LostReason::NotHolder)) if marks_done => self.reporter.released(self.turn, cell),
            // The holder had finished before the lease expired.
            Err(Error::Lost(LostReason::Expired)) if !marks_done => self.reporter.released(self.turn, cell),
            Err(Error::Lost(reason)) => self.reporter.lost(self.turn, cell, reason, &self.why_expired(None)),
            _ => self.reporter.released(self.turn, cell),
        }
    }

    /// Stops renewing the locks that have reached their maximum hold time.
    pub(super) fn end_overdue_holds(&mut self, now: Now) {
        let is_due = |session: &ClientSession| session.hold_ends_at().is_some_and(|at| at <= now.boot);
        if self.sessions.any_awake(is_due) {
            for slot in self.sessions.awake() {
                if self.sessions.get(slot).is_some_and(is_due) {
                    self.end_overdue_hold(now, slot);
                }
            }
        }
    }

    fn end_overdue_hold(&mut self, now: Now, slot: Slot) {
        let session = self.session(slot);
        session.stop_renewing();
        let (extends, requests, has_lock_delay) =
            (session.take_extends(), session.tickets.requests(), session.has_lock_delay());
        for request in extends {
            self.respond(request, Err(LostReason::MaxHold.into()));
        }
        for request in requests {
            let Some(call) = self.calls.get_mut(&request) else { continue };
            let CallState::Holding { cell, .. } = &call.state else { continue };
            // If the reason is already `Released`, the holder was just in time, and its release command is on the way.
            if cell.end_quietly(LostReason::MaxHold) != LostReason::Released {
                self.reporter.lost(now.boot, cell, LostReason::MaxHold, "");
                call.state = CallState::Overdue { slot, cell: cell.clone() };
                // A lock delay keeps other clients out for a while after a loss. The cluster applies it only when a lease
                // expires, not after a release. So forget the lock now, which keeps its guard from releasing it.
                if has_lock_delay {
                    self.let_expire(now, request);
                }
            }
        }
    }

    /// Forgets an overdue lock without releasing it. The cluster frees it only when its lease expires, even if the client is
    /// closed.
    pub(super) fn let_expire(&mut self, now: Now, request: AcquireId) {
        if let Some(&CallState::Holding { slot, .. }) = self.calls.get(&request).map(|call| &call.state) {
            self.end_overdue_hold(now, slot);
        }
        if let Some(&CallState::Overdue { slot, .. }) = self.calls.get(&request).map(|call| &call.state) {
            self.finish(request);
            self.forget(slot);
        }
    }

    /// Reports the loss of a single lock whose session is still alive.
    pub(super) fn lose_lock(&mut self, request: AcquireId, reason: LostReason) {
        if let Some(CallState::Holding { cell, .. }) = self.calls.get(&request).map(|call| &call.state) {
            self.reporter.lost(self.turn, cell, reason, &self.why_expired(None));
        }
        self.respond(request, Err(reason.into()));
    }

    /// Explains why a lease was not renewed, using the session's state and each server's last error.
    pub(super) fn why_expired(&self, session: Option<&ClientSession>) -> String {
        if let Some(why) = session.and_then(ClientSession::why_no_renewal_was_sent) {
            return why.to_owned();
        }
        let rejection = session.and_then(|session| session.rejection.as_ref());
        let rejection =
            rejection.map(|error| format!("the cluster rejected it: {} ({})", error.message, error.reason));
        let servers = self.streams.report().into_iter().map(|failure| failure.to_string());
        Vec::from_iter(rejection.into_iter().chain(servers)).join("; ")
    }
}
