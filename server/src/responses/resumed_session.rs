//! The response to a client that resumes a session after a reconnect or a leader change. It lists
//! all of the session's tickets (requests), and is split into parts of one event each.

use lock_table::{SessionId, SessionView};
use raftlock_proto::v1;
use raftlock_proto::v1::session_event::Event;

/// The number of tickets per part: at most 25 KB, which is a tenth of the message size limit.
const RESUMED_PART: usize = 1_024;

/// An iterator over the parts of a resume response. Each part is built only when it is sent,
/// because the whole response for a session with a million locks would far exceed the limit of the
/// client's event queue.
#[derive(Debug)]
pub struct ResumedSession {
    key: u64,
    session: SessionId,
    view: SessionView,
    /// The number of tickets sent so far. Held tickets are sent first, then queued ones, then
    /// finished ones.
    sent: usize,
    over: bool,
}

impl ResumedSession {
    /// Creates the response to the resume request with the client-chosen `key`.
    pub fn new(key: u64, session: SessionId, view: SessionView) -> Self {
        ResumedSession { key, session, view, sent: 0, over: false }
    }

    /// The ID of the resumed session.
    pub fn session(&self) -> SessionId {
        self.session
    }

    /// Restarts from the first part, as the response to a later resume.
    pub fn begin_again(&mut self, key: u64) {
        self.key = key;
        self.sent = 0;
        self.over = false;
    }
}

impl Iterator for ResumedSession {
    type Item = Event;

    /// Yields at least one part, even for a session without tickets.
    fn next(&mut self) -> Option<Event> {
        if self.over {
            return None;
        }

        let SessionView { held, queued, finished, acked, number, .. } = &self.view;
        let total = held.len() + queued.len() + finished.len();
        let end = total.min(self.sent + RESUMED_PART);
        let mut part = v1::SessionResumed {
            key: self.key,
            session: self.session.get(),
            acked: acked.get(),
            number: number.get(),
            more: end < total,
            ..Default::default()
        };

        for at in self.sent..end {
            if let Some((ticket, token)) = held.get(at) {
                part.held.push(v1::HeldTicket { ticket: ticket.get(), token: token.get() });
            } else if let Some((ticket, position)) = queued.get(at - held.len()) {
                part.queued.push(v1::QueuedTicket { ticket: ticket.get(), place: *position });
            } else {
                part.finished.push(finished[at - held.len() - queued.len()].get());
            }
        }

        self.sent = end;
        self.over = end == total;
        Some(Event::Resumed(part))
    }
}

#[cfg(test)]
mod tests {
    use lock_table::{RenewalNumber, Ticket, Token};

    use super::*;

    #[test]
    fn every_ticket_appears_in_exactly_one_part() {
        let ticket = |at: usize| Ticket::new(at as u64);
        let (held, queued) = (RESUMED_PART + 10, RESUMED_PART);
        let view = SessionView {
            revoked: Vec::new(),
            held: (0..held).map(|at| (ticket(at), Token::new(at as u64 + 7))).collect(),
            queued: (held..held + queued).map(|at| (ticket(at), 3)).collect(),
            finished: vec![ticket(held + queued)],
            acked: ticket(5),
            number: RenewalNumber::new(9),
        };
        let (mut tickets, mut more) = (Vec::new(), Vec::new());
        for event in ResumedSession::new(1, SessionId::new(2), view) {
            let Event::Resumed(part) = event else { panic!("{event:?}") };
            assert_eq!((part.key, part.session, part.acked, part.number), (1, 2, 5, 9));
            tickets.extend(part.held.iter().map(|held| {
                assert_eq!(held.token, held.ticket + 7);
                held.ticket
            }));
            tickets.extend(part.queued.iter().map(|queued| queued.ticket));
            tickets.extend(&part.finished);
            more.push(part.more);
        }
        assert!(tickets.iter().copied().eq(0..(held + queued) as u64 + 1));
        assert_eq!(more, [true, true, false]);
    }

    #[test]
    fn a_session_without_tickets_still_gets_a_response() {
        let view = SessionView {
            revoked: Vec::new(),
            held: Vec::new(),
            queued: Vec::new(),
            finished: Vec::new(),
            acked: Ticket::new(0),
            number: RenewalNumber::new(0),
        };
        assert_eq!(ResumedSession::new(1, SessionId::new(2), view).count(), 1);
    }
}
