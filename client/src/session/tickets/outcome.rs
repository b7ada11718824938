//! Interprets the responses for a ticket. What a response means depends on the ticket's phase, and
//! a late response may belong to the operation of an earlier phase.

use std::time::Duration;

use super::{BUSY_LIMIT, Effect, Effects, Phase, RETRY_PAUSE, Tickets};
use crate::error::LostReason;
use crate::info::FencingToken;
use crate::net::wire::{OpError, Ticket, TicketResponse, UnconfirmedGrant};
use crate::session::lease::{Lease, Now};

/// The pause doubles each time an overloaded leader rejects the same acquire, up to 800 ms.
const BUSY_DOUBLINGS_MAX: u32 = 3;

impl Tickets {
    /// Handles the response to a ticket's operation, or a later event for that ticket.
    pub(crate) fn on_outcome(
        &mut self,
        ticket: Ticket,
        outcome: TicketResponse,
        now: Now,
        lease: &Lease,
        effects: &mut Effects,
    ) {
        let Some(entry) = self.entries.get_mut(&ticket) else {
            return self.on_orphan_outcome(ticket, outcome);
        };

        match (entry.phase, outcome) {
            (Phase::Asking, TicketResponse::Error(error)) if error.is_busy() => {
                let doublings = entry.sent.saturating_sub(1).min(BUSY_DOUBLINGS_MAX);
                let backoff = RETRY_PAUSE * 2u32.pow(doublings);
                let pause = backoff.max(error.retry_after.unwrap_or_default());
                entry.unacked_sends = 0;
                self.retries.insert((now.at + pause, ticket));
                self.await_response(ticket, None);
            }
            (_, TicketResponse::Error(error)) if error.is_transient() => {
                let since = *entry.rejected_since.get_or_insert(now.at);
                entry.unacked_sends = 0;
                self.retries.insert((now.at + error.retry_after.unwrap_or(RETRY_PAUSE), ticket));
                self.await_response(ticket, Some(since + BUSY_LIMIT));
            }
            // The session is not attached to this stream. `ClientSession` resumes it, which resends
            // the operation.
            (_, TicketResponse::Error(error)) if error.is_not_attached() => {}

            (Phase::Asking | Phase::Queued, outcome) => {
                self.on_acquire_outcome(ticket, outcome, now, lease, effects)
            }
            (Phase::Held(_) | Phase::Releasing(_), TicketResponse::TakenBack { is_revoked }) => {
                let reason = if is_revoked { LostReason::Revoked } else { LostReason::Expired };
                self.end(ticket, Effect::Lost(reason), effects);
            }
            (Phase::Held(token), outcome) => self.on_held_outcome(ticket, token, outcome, effects),
            (Phase::Canceling, outcome) => self.on_cancel_outcome(ticket, outcome),
            (Phase::Releasing(token), outcome) => {
                self.on_release_outcome(ticket, token, outcome, effects)
            }
        }
    }

    /// No caller waits for this ticket anymore, so it must be released or canceled here.
    fn on_orphan_outcome(&mut self, ticket: Ticket, outcome: TicketResponse) {
        if ticket > self.last {
            return;
        }
        match outcome {
            TicketResponse::Granted(token)
            | TicketResponse::GrantedUnconfirmed(UnconfirmedGrant { token, .. }) => {
                self.clean_up_orphan(ticket, Phase::Releasing(token));
            }
            TicketResponse::Queued { .. } => self.clean_up_orphan(ticket, Phase::Canceling),
            _ => {}
        }
    }

    fn on_acquire_outcome(
        &mut self,
        ticket: Ticket,
        outcome: TicketResponse,
        now: Now,
        lease: &Lease,
        effects: &mut Effects,
    ) {
        match outcome {
            TicketResponse::Granted(token) => self.on_granted(ticket, token, effects),
            // A lock delay keeps a lost lock from others for a while, by lengthening the lease on
            // the cluster. A provisional grant has its own deadline, without that delay. So retry
            // the acquire to get a grant for the full lease.
            TicketResponse::GrantedUnconfirmed(_) if !lease.lock_delay.is_zero() => {
                self.enter(ticket, Phase::Asking);
            }
            TicketResponse::GrantedUnconfirmed(grant) => {
                let renewed = lease.queued_at(grant.renewal);
                self.on_granted_unconfirmed(ticket, grant, renewed, now.boot, effects);
            }
            TicketResponse::Queued { position } => self.on_queued(ticket, position, effects),
            TicketResponse::NotAcquired(contention) => {
                self.end(ticket, Effect::NotAcquired(contention), effects);
            }
            TicketResponse::Finished
            | TicketResponse::Forgotten
            | TicketResponse::TakenBack { .. }
            | TicketResponse::NotHolder => self.end(ticket, Effect::OutcomeLost, effects),
            TicketResponse::Error(error) => self.on_acquire_rejected(ticket, error, now, effects),
        }
    }

    fn on_acquire_rejected(
        &mut self,
        ticket: Ticket,
        error: OpError,
        now: Now,
        effects: &mut Effects,
    ) {
        let entry = self.entries.get_mut(&ticket).expect("the caller looked it up");

        // The request was rate-limited and the caller is willing to wait, so retry after the
        // requested delay.
        if let Some(pause) = error.retry_after
            && entry.wait != Some(Duration::ZERO)
        {
            entry.rate_limited = Some(Box::new(error));
            self.rate_limited.push(ticket, now.at, pause);
            return self.await_response(ticket, None);
        }

        // An earlier attempt may have succeeded. Cancel it, or the session would keep renewing a
        // lock that has no guard.
        if entry.sent > 1 || entry.phase == Phase::Queued {
            entry.report(Effect::Failed(error), effects);
            return self.enter(ticket, Phase::Canceling);
        }

        self.end(ticket, Effect::Failed(error), effects);
    }

    /// Handles a response for a held lock: a loss, the result of a metadata update, or a duplicate.
    fn on_held_outcome(
        &mut self,
        ticket: Ticket,
        token: FencingToken,
        outcome: TicketResponse,
        effects: &mut Effects,
    ) {
        let entry = self.entries.get_mut(&ticket).expect("the caller looked it up");
        match outcome {
            TicketResponse::Finished | TicketResponse::Forgotten | TicketResponse::NotHolder => {
                self.end(ticket, Effect::Lost(LostReason::NotHolder), effects);
            }
            _ if entry.update.is_none() => {
                entry.duplicates = entry.duplicates.saturating_sub(1);
                self.await_response(ticket, None);
            }
            // This may be a duplicate response. If it is not, no further response is due, so resend
            // the update. An error does not count, because it can overtake a duplicate that is
            // still committing.
            TicketResponse::Granted(_) if entry.ambiguous > 0 => {
                entry.ambiguous -= 1;
                self.unsent.insert(ticket);
            }
            TicketResponse::Error(error) => {
                self.complete_update(ticket, token, Effect::Failed(error), effects);
            }
            _ => self.complete_update(ticket, token, Effect::Done, effects),
        }
    }

    /// Reports `effect` to the callers of the metadata update in flight. Then sends what was
    /// waiting for that update: a newer update, or else the release that marks the lock done.
    fn complete_update(
        &mut self,
        ticket: Ticket,
        token: FencingToken,
        effect: Effect,
        effects: &mut Effects,
    ) {
        let entry = self.entries.get_mut(&ticket).expect("the caller looked it up");
        let completed = std::mem::replace(&mut entry.update, entry.next_update.take());
        let callers = completed.into_iter().flat_map(|update| update.callers);
        effects.extend(callers.map(|caller| (caller, effect.clone())));

        if entry.update.is_some() {
            entry.ambiguous = entry.duplicates;
            self.unsent.insert(ticket);
        } else if entry.keep.is_some() {
            return self.enter(ticket, Phase::Releasing(token));
        }
        self.await_response(ticket, None);
    }

    fn on_cancel_outcome(&mut self, ticket: Ticket, outcome: TicketResponse) {
        match outcome {
            // This response belongs to the acquire. The cancellation undoes the acquire, and gets
            // its own response later.
            TicketResponse::Granted(_)
            | TicketResponse::GrantedUnconfirmed(_)
            | TicketResponse::Queued { .. } => {}
            // The error may belong to the acquire rather than the cancellation, so send the
            // cancellation once more.
            TicketResponse::Error(_) if self.entries[&ticket].unacked_sends < 2 => {
                self.unsent.insert(ticket);
            }
            _ => {
                self.remove(ticket);
            }
        }
    }

    fn on_release_outcome(
        &mut self,
        ticket: Ticket,
        token: FencingToken,
        outcome: TicketResponse,
        effects: &mut Effects,
    ) {
        let entry = self.entries.get_mut(&ticket).expect("the caller looked it up");
        let is_update_in_flight = entry.update.as_ref().is_some_and(|update| update.is_sent);
        match outcome {
            // This response belongs to a metadata update that was sent before the release.
            TicketResponse::Granted(_) | TicketResponse::Error(_) if is_update_in_flight => {
                entry.update = None;
            }
            TicketResponse::Finished => self.end(ticket, Effect::Done, effects),
            TicketResponse::Forgotten => {
                let effect = entry.unknown_release_effect();
                self.end(ticket, effect, effects);
            }
            // The lock cannot be marked done. Report the error to the caller, and release the lock
            // without a mark.
            TicketResponse::Error(error) if entry.keep.is_some() => {
                entry.keep = None;
                entry.report(Effect::Failed(error), effects);
                self.enter(ticket, Phase::Releasing(token));
            }
            // The error may belong to a retry of the acquire, so send the release once more.
            TicketResponse::Error(_) if entry.unacked_sends < 2 => {
                self.unsent.insert(ticket);
            }
            TicketResponse::NotHolder | TicketResponse::Error(_) => {
                self.end(ticket, Effect::Lost(LostReason::NotHolder), effects);
            }
            _ => {}
        }
    }
}
