//! Adds, changes and removes lock requests, and keeps the indexes that are derived from them up
//! to date.
//!
//! Only these functions update requests and their indexes. If the two disagree, look for the
//! bug here.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use super::grant::EndingSession;
use super::{HoldEnd, LockTable};
use crate::lock::Lock;
use crate::session::{Names, Request, RequestState, SessionKind};
use crate::types::{LockMode, Metadata, Name, Rejection, Sequence, SessionId, Ticket};

/// Whether a new request has already been added to its entry in `LockTable::locks`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Entered {
    /// [`LockTable::take_free`] added it.
    Already,
    NotYet,
}

impl LockTable {
    /// Adds a new request with the [next sequence number](Self::next_sequence). The caller has
    /// checked its arguments and all limits.
    pub(crate) fn add_request(&mut self, sequence: Sequence, request: Request, entered: Entered) {
        self.header.sequence_last = sequence;
        if let Some(token) = request.token() {
            self.header.token_last = token;
        }
        self.insert_request(sequence, request, entered);
    }

    /// The sequence number for the next request.
    pub(crate) fn next_sequence(&self) -> Result<Sequence, Rejection> {
        let used_up = Rejection::LimitReached { what: "requests", max: u64::MAX };
        self.header.sequence_last.next().ok_or(used_up)
    }

    /// Fast path: if the request is for a single lock with no holders or waiters, makes the request
    /// its holder. The caller must then add the request.
    pub(crate) fn take_free(&mut self, sequence: Sequence, names: &Names) -> Entered {
        if let Names::One(name) = names
            && let Entry::Vacant(entry) = self.locks.entry(name.clone())
        {
            entry.insert(Lock::Single(sequence));
            return Entered::Already;
        }
        Entered::NotYet
    }

    /// Adds a request and updates the indexes. Its sequence number must be higher than all others.
    pub(crate) fn insert_request(
        &mut self,
        sequence: Sequence,
        mut request: Request,
        entered: Entered,
    ) {
        let Request { mode, state, .. } = request;
        if entered == Entered::NotYet {
            for name in request.names.as_mut_slice() {
                self.enter_lock(name, sequence, mode, state);
            }
        }
        request.names.as_slice().iter().for_each(|name| self.note_change(name));

        self.enter_state(sequence, state);
        self.live.insert(request.session, request.ticket, sequence);
        self.records_bytes += request.memory_bytes();

        let session = self.session_mut(request.session);
        session.lock_count += request.names.as_slice().len() as u32;
        session.highest.raise(request.ticket);
        let principal = session.principal;
        if matches!(session.kind, SessionKind::Done) {
            self.done_bytes += request.memory_bytes();
        }

        self.principals.add_request(principal, &request);
        let is_run = request.run.is_some();
        self.requests.insert(sequence, Box::new(request));
        if is_run {
            self.note_run_started(sequence);
        }
    }

    /// Removes a request and updates the indexes. The waiters that it blocked become candidates for
    /// a grant. `how` is recorded in the history, unless the hold was revoked. `ended` is the
    /// request's session if that has already been removed from the table.
    pub(crate) fn remove_request(
        &mut self,
        sequence: Sequence,
        how: HoldEnd,
        ended: Option<&EndingSession>,
    ) -> Box<Request> {
        let request = self.requests.remove(sequence).expect("the caller found it");
        let revoked =
            if self.revocations.len() > 0 { self.revocations.remove(sequence) } else { None };
        let how = revoked.map_or(how, |revoked| HoldEnd::Revoked(revoked.revocation));

        self.records_bytes -= request.memory_bytes();
        self.live.remove(request.session, request.ticket);
        self.leave_state(sequence, request.state);
        self.note_run_removed(sequence, &request);
        for name in request.names.as_slice() {
            self.leave_lock(name, sequence, &request);
            self.note_change(name);
        }

        let (owner, principal) = match ended {
            Some(session) => (session.owner.clone(), session.principal),
            None => {
                let session = self.session_mut(request.session);
                session.lock_count -= request.names.as_slice().len() as u32;
                (session.owner.clone(), session.principal)
            }
        };
        self.principals.remove_request(principal, &request);
        if ended.is_some() {
            self.principals.forget_if_empty(principal, &owner);
        }

        self.note_end(sequence, &request, &owner, how);
        request
    }

    /// Changes the state of a request and updates the indexes, except the holders and queues of
    /// its locks.
    pub(crate) fn set_state(&mut self, sequence: Sequence, state: RequestState) {
        let request = self.requests.get_mut(sequence).expect("the caller found it");
        let before = std::mem::replace(&mut request.state, state);
        self.leave_state(sequence, before);
        self.enter_state(sequence, state);
    }

    /// Replaces the metadata of a request, unless it is invalid or would grow a full table.
    pub(crate) fn try_set_metadata(
        &mut self,
        sequence: Sequence,
        metadata: Metadata,
    ) -> Result<(), Rejection> {
        self.check_metadata(&metadata)?;
        if metadata.memory_bytes() > self.request(sequence).metadata.memory_bytes() {
            self.check_memory()?;
        }
        self.set_metadata(sequence, metadata);
        Ok(())
    }

    /// Replaces the metadata of a request. The caller has validated the metadata.
    pub(crate) fn set_metadata(&mut self, sequence: Sequence, metadata: Metadata) {
        let request = self.requests.get_mut(sequence).expect("the caller found it");
        let now = metadata.memory_bytes();
        let before = std::mem::replace(&mut request.metadata, metadata).memory_bytes();
        let names = request.names.clone();
        let session = request.session;

        self.records_bytes = self.records_bytes + now - before;
        self.principals.resized(self.session(session).principal, before, now);
        names.as_slice().iter().for_each(|name| self.note_change(name));
    }

    fn enter_state(&mut self, sequence: Sequence, state: RequestState) {
        self.waiters += u64::from(state.is_queued());
        if let Some(at) = state.due() {
            self.deadlines.requests.insert((at, sequence));
        }
    }

    fn leave_state(&mut self, sequence: Sequence, state: RequestState) {
        self.waiters -= u64::from(state.is_queued());
        if let Some(at) = state.due() {
            self.deadlines.requests.remove(&(at, sequence));
        }
    }

    /// Adds a request to one of its locks. Replaces `name` by a clone of the lock's own name, so
    /// that all requests share one copy in memory.
    fn enter_lock(
        &mut self,
        name: &mut Name,
        sequence: Sequence,
        mode: LockMode,
        state: RequestState,
    ) {
        let requests = &self.requests;
        match (self.locks.entry(name.clone()), state) {
            (Entry::Vacant(entry), RequestState::Held { .. }) => {
                entry.insert(Lock::Single(sequence));
            }
            (Entry::Vacant(entry), RequestState::Queued { .. }) => {
                entry.insert(Lock::of_waiter(sequence));
                self.waited_for.changed(name, 0, 1);
            }
            (Entry::Occupied(mut entry), state) => {
                *name = entry.key().clone();
                let mode_of = |holder| requests.get(holder).expect("a holder is a request").mode;
                let expanded = entry.get_mut().grow(mode_of);
                match state {
                    RequestState::Held { .. } => expanded.hold(sequence, mode),
                    RequestState::Queued { .. } => {
                        expanded.enqueue(sequence);
                        let waiting = entry.get().queue().len();
                        self.waited_for.changed(name, waiting - 1, waiting);
                    }
                }
            }
        }
    }

    fn leave_lock(&mut self, name: &Name, sequence: Sequence, request: &Request) {
        let Entry::Occupied(mut entry) = self.locks.entry(name.clone()) else {
            unreachable!("a request is in every lock it names")
        };

        let lock = entry.get_mut();
        let is_in_use = match lock {
            Lock::Single(_) => false,
            Lock::Expanded(expanded) => {
                let may_unblock_head = match request.state {
                    RequestState::Held { .. } => expanded.leave_holders(sequence, request.mode),
                    RequestState::Queued { .. } => {
                        let was_head = expanded.leave_queue(sequence);
                        let waiting = lock.queue().len();
                        self.waited_for.changed(name, waiting + 1, waiting);
                        was_head
                    }
                };
                if may_unblock_head {
                    self.work.candidates.extend(lock.queue().first());
                }
                lock.shrink()
            }
        };

        if !is_in_use {
            entry.remove();
        }
    }
}

/// Index of the requests that are queued or held, by session and ticket (the request's number
/// within its session).
///
/// Each session has its own map, so that a new ticket is stored next to the recent tickets of its
/// session. In one map for all sessions, with a million locks of a thousand sessions, an insert
/// would cost about ten cache misses.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Live(BTreeMap<SessionId, SessionTickets>);

/// The tickets of one session. A single ticket needs no allocation. Unary calls and many workers
/// have only one.
#[derive(Debug, PartialEq)]
enum SessionTickets {
    One(Ticket, Sequence),
    /// At least two tickets.
    Many(Box<TicketRow>),
}

/// Tickets in ascending order. Nearly every new ticket is the highest, and appending it costs one
/// or two cache misses. A tree would cost one or two per level, and twice the memory.
///
/// Removing a ticket replaces its sequence number with a tombstone, [`HOLE`]. The first and last
/// entries are never holes, and there are never more holes than tickets.
#[derive(Debug)]
struct TicketRow {
    entries: VecDeque<(Ticket, Sequence)>,
    holes: usize,
}

/// Marks a removed ticket. No request has this number: they are numbered from 1.
const HOLE: Sequence = Sequence::new(0);

impl Live {
    pub(crate) fn get(&self, session: SessionId, ticket: Ticket) -> Option<Sequence> {
        self.0.get(&session)?.get(ticket)
    }

    /// Adds a ticket. It must not be in the index yet.
    pub(crate) fn insert(&mut self, session: SessionId, ticket: Ticket, sequence: Sequence) {
        match self.0.get_mut(&session) {
            Some(tickets) => tickets.insert(ticket, sequence),
            None => {
                self.0.insert(session, SessionTickets::One(ticket, sequence));
            }
        }
    }

    pub(crate) fn remove(&mut self, session: SessionId, ticket: Ticket) {
        if let Some(tickets) = self.0.get_mut(&session)
            && tickets.remove(ticket)
        {
            self.0.remove(&session);
        }
    }

    /// A session's tickets starting at `ticket`, in ascending order.
    pub(crate) fn from(
        &self,
        session: SessionId,
        ticket: Ticket,
    ) -> impl Iterator<Item = (Ticket, Sequence)> + use<'_> {
        let (one, many) = match self.0.get(&session) {
            None => (None, None),
            Some(SessionTickets::One(only, sequence)) => (Some((*only, *sequence)), None),
            Some(SessionTickets::Many(row)) => (None, Some(row.from(ticket))),
        };
        let one = one.into_iter().filter(move |(only, _)| *only >= ticket);
        one.chain(many.into_iter().flatten())
    }

    /// All of a session's tickets, in ascending order.
    pub(crate) fn of(
        &self,
        session: SessionId,
    ) -> impl Iterator<Item = (Ticket, Sequence)> + use<'_> {
        self.from(session, Ticket::default())
    }

    /// The total number of tickets. Visits every session.
    pub(crate) fn count(&self) -> usize {
        let counts = self.0.values().map(|tickets| match tickets {
            SessionTickets::One(..) => 1,
            SessionTickets::Many(row) => row.len(),
        });
        counts.sum()
    }
}

impl SessionTickets {
    fn get(&self, ticket: Ticket) -> Option<Sequence> {
        match self {
            Self::One(only, sequence) => (*only == ticket).then_some(*sequence),
            Self::Many(row) => {
                let (_, sequence) = row.entries[row.find(ticket).ok()?];
                (sequence != HOLE).then_some(sequence)
            }
        }
    }

    fn insert(&mut self, ticket: Ticket, sequence: Sequence) {
        match self {
            Self::One(first, of_first) => {
                let mut row =
                    TicketRow { entries: VecDeque::from([(*first, *of_first)]), holes: 0 };
                row.insert(ticket, sequence);
                *self = Self::Many(Box::new(row));
            }
            Self::Many(row) => row.insert(ticket, sequence),
        }
    }

    /// Removes a ticket. If it is the only one, returns `true` instead, and the caller removes the
    /// session's whole entry.
    fn remove(&mut self, ticket: Ticket) -> bool {
        match self {
            Self::One(only, _) => *only == ticket,
            Self::Many(row) => {
                row.remove(ticket);
                if row.len() == 1
                    && let Some((last, sequence)) = row.entries.front()
                {
                    *self = Self::One(*last, *sequence);
                }
                false
            }
        }
    }
}

impl TicketRow {
    fn len(&self) -> usize {
        self.entries.len() - self.holes
    }

    /// The index of a ticket, or the index at which to insert it.
    fn find(&self, ticket: Ticket) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&ticket, |(ticket, _)| *ticket)
    }

    fn from(&self, ticket: Ticket) -> impl Iterator<Item = (Ticket, Sequence)> {
        let (Ok(start) | Err(start)) = self.find(ticket);
        self.entries.range(start..).filter(|(_, sequence)| *sequence != HOLE).copied()
    }

    /// Inserting a ticket out of order shifts all higher entries. That is at most 1 MB, because the
    /// `ticket_window` limit lets no more than 65,536 tickets overtake it.
    fn insert(&mut self, ticket: Ticket, sequence: Sequence) {
        if self.entries.len() == self.entries.capacity() {
            // Grow by 25%: the usual doubling would leave a quarter of the capacity unused
            // on average.
            self.entries.reserve_exact((self.entries.len() / 4).max(4));
        }

        if self.entries.back().is_none_or(|(highest, _)| *highest < ticket) {
            return self.entries.push_back((ticket, sequence));
        }
        match self.find(ticket) {
            Ok(at) => {
                debug_assert_eq!(self.entries[at].1, HOLE, "a ticket is never inserted twice");
                self.entries[at].1 = sequence;
                self.holes -= 1;
            }
            Err(at) => self.entries.insert(at, (ticket, sequence)),
        }
    }

    fn remove(&mut self, ticket: Ticket) {
        let Ok(at) = self.find(ticket) else { return };
        let before = std::mem::replace(&mut self.entries[at].1, HOLE);
        self.holes += usize::from(before != HOLE);

        while let Some((_, HOLE)) = self.entries.back() {
            self.entries.pop_back();
            self.holes -= 1;
        }
        while let Some((_, HOLE)) = self.entries.front() {
            self.entries.pop_front();
            self.holes -= 1;
        }

        if self.holes > self.len() {
            self.entries.retain(|(_, sequence)| *sequence != HOLE);
            self.holes = 0;
        }
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(self.entries.len() * 2);
        }
    }
}

impl PartialEq for TicketRow {
    fn eq(&self, other: &Self) -> bool {
        self.from(Ticket::default()).eq(other.from(Ticket::default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_ticket_index_behaves_like_a_btree_map(ops in proptest::collection::vec((any::<bool>(), 1u64..4, 0u64..12), 0..150)) {
            let (mut live, mut plain) = (Live::default(), BTreeMap::new());
            for (at, (enters, session, ticket)) in (1..).zip(ops) {
                let (session, ticket) = (SessionId::new(session), Ticket::new(ticket));
                if !enters {
                    live.remove(session, ticket);
                    plain.remove(&(session, ticket));
                } else if live.get(session, ticket).is_none() {
                    live.insert(session, ticket, Sequence::new(at));
                    plain.insert((session, ticket), Sequence::new(at));
                }
                prop_assert_eq!(live.get(session, ticket), plain.get(&(session, ticket)).copied());
                let above = plain.range((session, ticket)..=(session, Ticket::new(u64::MAX)));
                prop_assert!(live.from(session, ticket).eq(above.map(|(key, sequence)| (key.1, *sequence))));
                prop_assert_eq!(live.count(), plain.len());
                // Equality must not depend on the order of the operations.
                let mut again = Live::default();
                plain.iter().for_each(|(key, sequence)| again.insert(key.0, key.1, *sequence));
                prop_assert!(again == live);
            }
        }
    }
}
