//! Tracks the tickets (request numbers) of the acquires that are still awaiting their
//! first response.

use std::collections::VecDeque;

use crate::net::wire::Ticket;

/// A set of tickets that are added in ascending order and removed in any order. Only the lowest
/// ticket is ever read.
#[derive(Debug, Default)]
pub(super) struct UnackedTickets {
    lowest: u64,
    /// Whether each ticket from `lowest` to the newest is in the set. The first entry is always
    /// `true`. The length is usually the number of callers, but can reach [`WINDOW`](super::WINDOW)
    /// if the response to the lowest ticket is late.
    is_pending: VecDeque<bool>,
}

impl UnackedTickets {
    pub(super) fn first(&self) -> Option<Ticket> {
        (!self.is_pending.is_empty()).then_some(Ticket(self.lowest))
    }

    /// Adds a ticket, which must directly follow the previously added ticket.
    pub(super) fn push(&mut self, ticket: Ticket) {
        if self.is_pending.is_empty() {
            self.lowest = ticket.0;
        }
        debug_assert_eq!(ticket.0, self.lowest + self.is_pending.len() as u64);
        self.is_pending.push_back(true);
    }

    pub(super) fn remove(&mut self, ticket: Ticket) {
        let index = ticket.0.checked_sub(self.lowest).and_then(|index| usize::try_from(index).ok());
        if let Some(pending) = index.and_then(|index| self.is_pending.get_mut(index)) {
            *pending = false;
        }
        while self.is_pending.front() == Some(&false) {
            self.is_pending.pop_front();
            self.lowest += 1;
        }
    }
}
