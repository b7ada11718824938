//! Tracks the tickets (request numbers) of the acquires that are still awaiting their first response.

use std::collections::VecDeque;

use crate::wire::Ticket;

/// A set of tickets that are added in ascending order and removed in any order. Only the lowest ticket is ever read.
#[derive(Debug, Default)]
pub(super) struct Unanswered {
    lowest: u64,
    /// Whether each ticket from `lowest` to the newest is in the set. The first entry is always `true`. The length is usually the
    /// number of callers, but can reach [`WINDOW`](super::WINDOW) if the response to the lowest ticket is late.
    are_in: VecDeque<bool>,
}

impl Unanswered {
    pub(super) fn first(&self) -> Option<Ticket> {
        (!self.are_in.is_empty()).then_some(Ticket(self.lowest))
    }

    /// Adds a ticket, which must directly follow the previously added ticket.
    pub(super) fn push(&mut self, ticket: Ticket) {
        if self.are_in.is_empty() {
            self.lowest = ticket.0;
        }
        debug_assert_eq!(ticket.0, self.lowest + self.are_in.len() as u64);
        self.are_in.push_back(true);
    }

    pub(super) fn remove(&mut self, ticket: Ticket) {
        let place = ticket.0.checked_sub(self.lowest).and_then(|place| usize::try_from(place).ok());
        if let Some(is_in) = place.and_then(|place| self.are_in.get_mut(place)) {
            *is_in = false;
        }
        while self.are_in.front() == Some(&false) {
            self.are_in.pop_front();
            self.lowest += 1;
        }
    }
}
