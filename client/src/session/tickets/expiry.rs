//! Tracks the locks that can expire before their session does: revoked locks and
//! unconfirmed grants.
//!
//! A waiter may have died by the time it is granted a lock. Its grant is therefore provisional, and
//! expires at a *confirmation deadline* unless a later renewal *confirms* it.

use std::time::Duration;

use super::{CallId, Effect, Effects, PendingTicket, Phase, Tickets};
use crate::error::LostReason;
use crate::net::wire::{Number, Ticket, UnconfirmedGrant};
use crate::session::lease::{BootTime, margin};

/// When an individual lock expires while its session stays alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LockEnd {
    /// When the holder must consider the lock lost.
    pub held_until: BootTime,
    /// The later time at which the cluster may grant the lock to others. Until then, the holder's
    /// work may still be stopping.
    pub free_at: BootTime,
}

/// The minimum time that must remain until the confirmation deadline for the client to rely on a
/// renewal. With less, the renewal may be too late on a busy machine. Normally about seven seconds
/// or more remain: the client counts the ten-second deadline from its last renewal, and renews
/// every three seconds while it waits.
const CONFIRM_MIN: Duration = Duration::from_secs(5);

impl Tickets {
    /// Handles a grant to a waiter. The cluster counts the confirmation deadline from the grant,
    /// whose time the client does not know. The client therefore counts from the later of two times
    /// known to precede the grant: when it made the request, and when it queued the last renewal
    /// that was applied before the grant (`renewed`).
    pub(super) fn on_granted_unconfirmed(
        &mut self,
        ticket: Ticket,
        grant: UnconfirmedGrant,
        renewed: Option<BootTime>,
        now: BootTime,
        effects: &mut Effects,
    ) {
        let UnconfirmedGrant { token, renewal, lasts } = grant;
        let entry = self.entries.get_mut(&ticket).expect("the caller looked it up");
        let since = renewed.max(entry.asked).expect("a waiter has a request time");
        let end =
            LockEnd { held_until: since.plus(lasts - margin(lasts)), free_at: since.plus(lasts) };

        // If too little time is left, retry the acquire. If the lock is still held, the response
        // grants it for the full lease.
        if now.until(end.held_until) < CONFIRM_MIN {
            return self.enter(ticket, Phase::Asking);
        }

        entry.unconfirmed = Some((renewal, end));
        self.unconfirmed.insert((end, ticket));
        self.on_granted(ticket, token, effects);
    }

    /// Confirms every unexpired lock that was granted before the cluster applied renewal `applied`.
    pub(crate) fn confirm(&mut self, applied: Number, now: BootTime, effects: &mut Effects) {
        let entries = &mut self.entries;
        self.unconfirmed.retain(|(end, ticket)| {
            let entry = entries.get_mut(ticket).expect("held tickets have an entry");
            let in_time = entry
                .unconfirmed
                .take_if(|(renewal, _)| *renewal < applied && now < end.held_until)
                .is_some();
            if in_time {
                entry.report(Effect::Confirmed, effects);
            }
            !in_time
        });
    }

    /// Marks a lock as revoked, where `end` is the expiry of the session's current lease. If the
    /// lock is held, returns its request and the holder's deadline.
    pub(crate) fn revoke(&mut self, ticket: Ticket, end: LockEnd) -> Option<(CallId, BootTime)> {
        let entry =
            self.entries.get(&ticket).filter(|entry| matches!(entry.phase, Phase::Held(_)))?;
        // An unconfirmed grant may expire earlier. Once the lock is revoked, no renewal can lift
        // that earlier deadline.
        let end = entry.unconfirmed.map_or(end, |(_, own)| own.min(end));
        self.revoked.insert((end, ticket));
        Some((entry.request?, end.held_until))
    }

    /// Whether any lost lock has yet to be released.
    pub(crate) fn has_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Whether there are tickets, and all of them are locks that no caller holds anymore.
    pub(crate) fn are_all_lost(&self) -> bool {
        self.held > 0 && self.held == self.entries.len() && self.by_request.is_empty()
    }

    /// The next time at which an individual lock expires or must be released.
    pub(crate) fn ends_at(&self) -> Option<BootTime> {
        let held = [self.unconfirmed.first(), self.revoked.first()];
        let held = held.into_iter().flatten().map(|(end, _)| end.held_until);
        held.chain(self.lost.first().map(|(free_at, _)| *free_at)).min()
    }

    /// Reports unconfirmed and revoked locks as lost once their deadlines pass, and releases them
    /// once they would have expired on the cluster too.
    pub(crate) fn end_overdue(&mut self, now: BootTime, effects: &mut Effects) {
        while let Some(&(end, ticket)) =
            self.unconfirmed.first().filter(|(end, _)| end.held_until <= now)
        {
            self.unconfirmed.remove(&(end, ticket));
            self.lose(ticket, end, LostReason::Expired, effects);
        }

        while let Some(&(end, ticket)) =
            self.revoked.first().filter(|(end, _)| end.held_until <= now)
        {
            self.revoked.remove(&(end, ticket));
            self.lose(ticket, end, LostReason::Revoked, effects);
        }

        while let Some(&(free_at, ticket)) =
            self.lost.first().filter(|(free_at, _)| *free_at <= now)
        {
            self.lost.remove(&(free_at, ticket));
            if let Some(&PendingTicket { phase: Phase::Held(token), .. }) =
                self.entries.get(&ticket)
            {
                self.enter(ticket, Phase::Releasing(token));
            }
        }
    }

    /// Schedules the release, at `free_at`, of a lock that its caller no longer holds.
    pub(crate) fn release_at(&mut self, free_at: BootTime, request: CallId) {
        if let Some(ticket) = self.by_request.remove(&request) {
            self.entries.get_mut(&ticket).expect("indexed tickets have an entry").request = None;
            self.lost.insert((free_at, ticket));
        }
    }

    fn lose(&mut self, ticket: Ticket, end: LockEnd, reason: LostReason, effects: &mut Effects) {
        // The lock may have been released in the meantime.
        if let Some(entry) = self.entries.get_mut(&ticket)
            && matches!(entry.phase, Phase::Held(_))
        {
            if let Some((_, end)) = entry.unconfirmed.take() {
                self.unconfirmed.remove(&(end, ticket));
            }
            self.lost.insert((end.free_at, ticket));
            if let Some(request) = entry.request.take() {
                self.by_request.remove(&request);
                effects.push((request, Effect::Lost(reason)));
            }
        }
    }
}
