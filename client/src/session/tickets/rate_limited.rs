//! Paces the retries of rate-limited requests. They are retried one at a time, because if they were
//! retried together, all but one would be rejected again.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use crate::net::wire::Ticket;

#[derive(Debug, Default)]
pub(super) struct RateLimitedTickets {
    tickets: BTreeSet<Ticket>,
    /// When the next retry is due.
    next: Option<Instant>,
    pause: Duration,
}

impl RateLimitedTickets {
    pub(super) fn push(&mut self, ticket: Ticket, now: Instant, pause: Duration) {
        self.tickets.insert(ticket);
        self.pause = pause;
        self.next.get_or_insert(now + pause);
    }

    /// Removes a request that was abandoned or has received a response, so that it does not delay
    /// the other requests.
    pub(super) fn remove(&mut self, ticket: Ticket) {
        self.tickets.remove(&ticket);
    }

    pub(super) fn next(&self) -> Option<Instant> {
        self.next
    }

    /// Removes and returns the ticket to retry now, if a retry is due.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Ticket> {
        if self.next? > now {
            return None;
        }

        let ticket = self.tickets.pop_first();
        self.next = (!self.tickets.is_empty()).then(|| now + self.pause);
        ticket
    }
}
