//! The commands of stream sessions: acquire, cancel, release, annotate.
//!
//! A command may be duplicated or delayed, so each request has a ticket: its number within the
//! session. A ticket is executed at most once, and a retry gets the ticket's current state or the
//! way it ended.
//!
//! Each command also carries `acked`: the client has received the responses for the tickets below
//! that number, so the table can forget the finished ones. A rejected command changes nothing,
//! except that its `acked` still applies.

use super::requests::Entered;
use super::{HoldEnd, LockTable};
use crate::outcome::{ContentionKind, Event, Outcome, Output, ReleaseCause};
use crate::session::{
    ArgumentsHash, Finished, HighestTicket, Request, RequestState, SessionKind, UNCONFIRMED_MS,
};
use crate::types::{
    ClusterTime, LeaseVersion, Metadata, Rejection, Sequence, SessionId, Ticket, Token, Ttl, Wait,
};

/// The session fields that a command needs, copied to avoid further lookups.
#[derive(Clone, Copy)]
struct SessionInfo {
    session: SessionId,
    deadline: ClusterTime,
    lock_count: u64,
    highest: HighestTicket,
    acked: Ticket,
}

/// What the table knows about a ticket.
enum TicketState {
    /// Queued or held.
    Open(Sequence),
    /// Finished, and the table still has its record.
    Finished(Finished),
    /// Finished and acknowledged: the table has no record of it.
    Forgotten,
    /// Never seen.
    New,
}

impl LockTable {
    pub(crate) fn acquire(
        &mut self,
        request: Request,
        wait: Wait,
        acked: Ticket,
    ) -> Result<Outcome, Rejection> {
        let Request { session, ticket, arguments, .. } = request;
        // A session past its deadline gets no lock, even if the table has not removed the
        // session yet.
        let may_ask = |info: &SessionInfo| info.deadline > self.header.now;
        let Some(info) = self.session_info(session).filter(may_ask) else {
            return Ok(Outcome::SessionUnknown { session });
        };

        let info = self.acknowledge(info, acked);
        match self.find(info, ticket) {
            // The request was granted and then revoked. The retry shows that the client missed the
            // grant, so report the request as finished: on seeing a grant now, the client would
            // assume that it has a full lease.
            TicketState::Open(sequence) if self.revocations.get(sequence).is_some() => {
                Ok(Outcome::Finished { session, ticket, how: ReleaseCause::Revoked })
            }
            TicketState::Open(sequence) if self.request(sequence).arguments == arguments => {
                self.confirm_grant(sequence);
                Ok(self.current_outcome(sequence))
            }
            TicketState::Finished(Finished { how, arguments: before })
                if before.is_none_or(|before| before == arguments) =>
            {
                Ok(Outcome::Finished { session, ticket, how })
            }
            TicketState::Open(_) | TicketState::Finished(_) => Err(Rejection::RequestIdReused),
            TicketState::Forgotten => {
                Ok(Outcome::Finished { session, ticket, how: ReleaseCause::Forgotten })
            }
            TicketState::New => self.acquire_new(info, request, wait),
        }
    }

    fn acquire_new(
        &mut self,
        info: SessionInfo,
        mut request: Request,
        wait: Wait,
    ) -> Result<Outcome, Rejection> {
        let Request { session, ticket, mode, arguments, .. } = request;
        let names = request.names.as_slice();
        self.check_window(info, ticket)?;
        self.check_arguments(names, mode, &request.metadata)?;
        let sequence = self.next_sequence()?;

        // A lack of room is an error only if the request would be added. One that is denied anyway,
        // because the lock is busy or marked done, gets that outcome instead. The order of all
        // these checks is part of the state machine version.
        let room = self.check_room(info.lock_count, names);

        if let Some(mark) = self.mark_to_replace(&names[0], request.run.as_deref()) {
            // A rejected command must change nothing, so check that the grant can succeed before
            // removing the mark. `next_token` does not consume a token.
            self.next_token()?;
            room.clone()?;
            self.note_if_early(mark, self.owner(&request), request.run.as_deref().copied());
            self.remove_mark(mark);
        }

        // Fast path: most locks are free, and granting one takes a single map access.
        if let Ok(token) = self.next_token()
            && room.is_ok()
            && self.take_free(sequence, &request.names) == Entered::Already
        {
            request.state = self.held_from_now(token);
            self.add_request(sequence, request, Entered::Already);
            let remaining_ms = info.deadline.since(self.header.now);
            return Ok(Outcome::Granted {
                session,
                ticket,
                token,
                remaining_ms,
                version: LeaseVersion::NONE,
            });
        }

        match (self.obstacle(names, mode, None), wait) {
            (None, _) => request.state = self.held_from_now(self.next_token()?),
            (Some(obstacle), wait) if wait.is_none() || obstacle.kind == ContentionKind::Done => {
                // The table keeps a record of the denied ticket, which takes memory.
                self.check_memory()?;
                let contention = self.contention(&obstacle, request.run.as_deref());
                self.finish(session, ticket, ReleaseCause::Refused, Some(arguments));
                return Ok(Outcome::Refused { session, ticket, contention });
            }
            (Some(_), _) => self.check_queues(names)?,
        }

        room?;
        self.add_request(sequence, request, Entered::NotYet);
        Ok(self.current_outcome(sequence))
    }

    pub(crate) fn cancel(
        &mut self,
        session: SessionId,
        ticket: Ticket,
        acked: Ticket,
    ) -> Result<Outcome, Rejection> {
        let Some(info) = self.session_info(session) else {
            return Ok(Outcome::SessionUnknown { session });
        };

        let info = self.acknowledge(info, acked);
        let how = match self.find(info, ticket) {
            TicketState::Open(sequence) => {
                let queued = self.request(sequence).is_queued();
                let how = if queued { ReleaseCause::Cancelled } else { ReleaseCause::Released };
                self.finish_request(sequence, how);
                how
            }
            TicketState::Finished(finished) => finished.how,
            TicketState::Forgotten => ReleaseCause::Forgotten,
            TicketState::New => {
                self.check_window(info, ticket)?;
                self.check_memory()?;
                self.finish(session, ticket, ReleaseCause::Cancelled, None);
                ReleaseCause::Cancelled
            }
        };
        Ok(Outcome::Finished { session, ticket, how })
    }

    pub(crate) fn release(
        &mut self,
        session: SessionId,
        ticket: Ticket,
        token: Token,
        acked: Ticket,
        keep: Option<Ttl>,
    ) -> Result<Outcome, Rejection> {
        let sequence = match self.held_under(session, ticket, token, acked) {
            Ok(sequence) => sequence,
            Err(outcome) => return Ok(outcome),
        };

        let how = ReleaseCause::Released;
        match keep {
            None => self.finish_request(sequence, how),
            Some(keep) => {
                let arguments = self.request(sequence).arguments;
                self.mark_done(sequence, keep)?;
                self.finish(session, ticket, how, Some(arguments));
            }
        }
        Ok(Outcome::Finished { session, ticket, how })
    }

    /// Replaces the metadata of a hold. On success, the outcome is `Granted` again.
    pub(crate) fn annotate(
        &mut self,
        session: SessionId,
        ticket: Ticket,
        token: Token,
        metadata: Metadata,
        acked: Ticket,
    ) -> Result<Outcome, Rejection> {
        match self.held_under(session, ticket, token, acked) {
            Ok(sequence) => {
                self.try_set_metadata(sequence, metadata)?;
                Ok(self.current_outcome(sequence))
            }
            Err(outcome) => Ok(outcome),
        }
    }

    /// Finds the held request with this ticket and fencing token. If there is none, the error is
    /// the outcome to send to the client.
    fn held_under(
        &mut self,
        session: SessionId,
        ticket: Ticket,
        token: Token,
        acked: Ticket,
    ) -> Result<Sequence, Outcome> {
        let Some(info) = self.session_info(session) else {
            return Err(Outcome::SessionUnknown { session });
        };

        let info = self.acknowledge(info, acked);
        let how = match self.find(info, ticket) {
            TicketState::Open(sequence) if self.request(sequence).token() == Some(token) => {
                return Ok(sequence);
            }
            TicketState::Open(sequence) => {
                let first = &self.request(sequence).names.as_slice()[0];
                let holder = self.holder_contention(first);
                let holder = holder.and_then(|held| Some((held.owner, held.token?)));
                return Err(Outcome::NotHolder { session, ticket, holder });
            }
            TicketState::New => {
                return Err(Outcome::NotHolder { session, ticket, holder: None });
            }
            TicketState::Finished(finished) => finished.how,
            TicketState::Forgotten => ReleaseCause::Forgotten,
        };
        Err(Outcome::Finished { session, ticket, how })
    }

    /// Ends a wait without a grant. A waiting unary call has a session of its own, which ends too.
    pub(crate) fn end_wait(&mut self, sequence: Sequence, out: &mut Vec<Output>) {
        let request = self.request(sequence);
        let Request { session, ticket, .. } = *request;

        let obstacle = self.obstacle(request.names.as_slice(), request.mode, Some(sequence));
        let contention = obstacle.map(|obstacle| {
            let mut contention = self.contention(&obstacle, request.run.as_deref());
            // Do not count this request.
            contention.queue_length = contention.queue_length.saturating_sub(1);
            contention
        });
        let place = self.queue_position(sequence);

        match self.session(session).kind {
            SessionKind::Stream(_) => self.finish_request(sequence, ReleaseCause::WaitEnded),
            SessionKind::Unary { .. } => self.remove_unary(session),
            SessionKind::Done => unreachable!("a done mark never waits"),
        }
        let event = Event::WaitEnded { session, ticket, place, contention };
        out.push(Output::Event(event));
    }

    /// A client must confirm a grant that followed a wait, because it may have died while waiting.
    /// Called at the deadline for that confirmation, this releases the locks unless the client has
    /// renewed its session in time.
    pub(crate) fn end_unconfirmed(&mut self, sequence: Sequence, out: &mut Vec<Output>) {
        if self.is_confirmed(self.request(sequence)) {
            return self.confirm_grant(sequence);
        }
        self.take_back(sequence, ReleaseCause::Unconfirmed, out);
    }

    /// Whether a held request will survive its confirmation deadline, if it has one.
    pub(crate) fn is_confirmed(&self, request: &Request) -> bool {
        let heard_at = self.session(request.session).heard_at();
        request.state.due().is_none_or(|confirm_by| confirm_by.since(heard_at) <= UNCONFIRMED_MS)
    }

    /// Forcibly ends a hold of a stream session, and notifies the client.
    pub(crate) fn take_back(
        &mut self,
        sequence: Sequence,
        how: ReleaseCause,
        out: &mut Vec<Output>,
    ) {
        let Request { session, ticket, .. } = *self.request(sequence);
        out.push(Output::Event(Event::TakenBack { session, ticket, how }));
        self.finish_request(sequence, how);
    }

    /// Called when a request's client is known to be alive. Clears any confirmation deadline, so
    /// that the request keeps its locks for as long as the session lives, unless it was revoked.
    fn confirm_grant(&mut self, sequence: Sequence) {
        let state = self.request(sequence).state;
        if let Some(token) = state.token()
            && state.due().is_some()
        {
            let ends = self.revocations.get(sequence).map(|revoked| revoked.ends);
            self.set_state(sequence, RequestState::held(token, state.since(), ends));
        }
    }

    /// The state of a request that is granted now, to a client that is known to be alive.
    pub(crate) fn held_from_now(&self, token: Token) -> RequestState {
        RequestState::held(token, self.header.now, None)
    }

    /// The state of a request: granted or queued.
    pub(crate) fn current_outcome(&self, sequence: Sequence) -> Outcome {
        let request = self.request(sequence);
        let Request { session, ticket, .. } = *request;
        match request.token() {
            Some(token) => {
                let remaining_ms = self.remaining_ms(session);
                Outcome::Granted {
                    session,
                    ticket,
                    token,
                    remaining_ms,
                    version: LeaseVersion::NONE,
                }
            }
            None => Outcome::Queued { session, ticket, place: self.queue_position(sequence) },
        }
    }

    /// `None` if there is no such stream session.
    fn session_info(&self, session: SessionId) -> Option<SessionInfo> {
        let record = self.sessions.get(session)?;
        let SessionKind::Stream(stream) = &record.kind else { return None };
        Some(SessionInfo {
            session,
            deadline: record.deadline,
            lock_count: u64::from(record.lock_count),
            highest: record.highest,
            acked: stream.acked,
        })
    }

    /// Advances the session's acknowledged ticket. The records of finished tickets below it are
    /// removed incrementally, but [`find`](Self::find) ignores them immediately.
    fn acknowledge(&mut self, info: SessionInfo, acked: Ticket) -> SessionInfo {
        if acked <= info.acked {
            return info;
        }
        let SessionKind::Stream(stream) = &mut self.session_mut(info.session).kind else {
            unreachable!("`SessionInfo` exists only for stream sessions")
        };
        stream.acked = acked;
        self.work.forgetting = Some(info.session);
        SessionInfo { acked, ..info }
    }

    /// Whether an acquire with this ticket would be a new request. Always `false` if the session no
    /// longer exists.
    pub(crate) fn is_new(&self, session: SessionId, ticket: Ticket) -> bool {
        self.session_info(session)
            .is_some_and(|info| matches!(self.find(info, ticket), TicketState::New))
    }

    fn find(&self, info: SessionInfo, ticket: Ticket) -> TicketState {
        let session = info.session;
        let is_new = info.highest.is_below(ticket);
        if !is_new && let Some(sequence) = self.live.get(session, ticket) {
            return TicketState::Open(sequence);
        }
        if ticket < info.acked {
            return TicketState::Forgotten;
        }
        let finished = if is_new { None } else { self.finished.get((session, ticket)) };
        finished.map_or(TicketState::New, |finished| TicketState::Finished(*finished))
    }

    fn check_window(&self, info: SessionInfo, ticket: Ticket) -> Result<(), Rejection> {
        let window = self.limits().ticket_window;
        let gap = ticket.get().saturating_sub(info.acked.get());
        (gap < window).ok_or(Rejection::TicketGap { window })
    }

    /// Removes a stream session's request, and records its ticket as finished.
    fn finish_request(&mut self, sequence: Sequence, how: ReleaseCause) {
        let end = match how {
            ReleaseCause::Unconfirmed => HoldEnd::Unconfirmed,
            _ => HoldEnd::Released,
        };
        let request = self.remove_request(sequence, end, None);
        self.finish(request.session, request.ticket, how, Some(request.arguments));
    }

    /// Keeps a record of how a ticket ended, unless the client has acknowledged it already.
    fn finish(
        &mut self,
        session: SessionId,
        ticket: Ticket,
        how: ReleaseCause,
        arguments: Option<ArgumentsHash>,
    ) {
        if self.stream(session).is_some_and(|stream| ticket >= stream.acked) {
            self.insert_finished((session, ticket), Finished { how, arguments });
        }
    }

    /// Adds the record of a finished ticket and updates the session's highest ticket.
    pub(crate) fn insert_finished(&mut self, key: (SessionId, Ticket), finished: Finished) {
        let (session, ticket) = key;
        if self.session(session).highest.is_below(ticket) {
            self.session_mut(session).highest.raise(ticket);
        }
        self.finished.insert(key, finished);
    }
}
