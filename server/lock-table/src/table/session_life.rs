//! The session lifecycle (open, renew, close, expire), and the commands that change the
//! cluster's settings.
//!
//! A session whose deadline has passed is *overdue* until a batch removes it. An overdue session is
//! granted no locks, but a renewal can still revive it.

use std::collections::BTreeSet;

use super::LockTable;
use super::grant::EndingSession;
use super::unary::{UNARY_WAIT_LEASE_MS, UnaryKey};
use crate::command::Renewal;
use crate::limits::{Limits, Settings, check_len};
use crate::outcome::{EndCause, Event, Outcome, Output};
use crate::session::{ONLY_TICKET, Request, Session, SessionKind, StreamSession};
use crate::types::{
    ClusterTime, Owner, Rejection, RenewalNumber, Secret, Sequence, SessionId, Ticket, Token, Ttl,
};

/// All deadlines, in order of time: those of leases, of waits, and of holds that can end before
/// their session does. Such a hold was revoked, or its client has yet to confirm the grant.
///
/// Derived from the sessions and requests. On a tie, leases expire before requests, so a lock freed
/// at that instant still goes to a waiter that is about to time out. Remaining ties are broken by
/// session ID or sequence number.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Deadlines {
    pub(crate) sessions: BTreeSet<(ClusterTime, SessionId)>,
    /// Each request's deadline comes from `RequestState::due`.
    pub(crate) requests: BTreeSet<(ClusterTime, Sequence)>,
}

/// A session or a request whose deadline has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Session(SessionId),
    Request(Sequence),
}

impl Deadlines {
    /// The first deadline that has passed at `now`. Does not remove it.
    pub(crate) fn first_due(&self, now: ClusterTime) -> Option<Due> {
        let session = self.sessions.first().map(|(at, session)| (*at, Due::Session(*session)));
        let request = self.requests.first().map(|(at, request)| (*at, Due::Request(*request)));
        // On a tie, `min_by_key` returns the first element, which is the session.
        let (at, first) = session.into_iter().chain(request).min_by_key(|(at, _)| *at)?;
        (at <= now).then_some(first)
    }
}

impl LockTable {
    pub(crate) fn configure(
        &mut self,
        settings: Settings,
        token_start: Token,
    ) -> Result<Outcome, Rejection> {
        if self.header.settings.is_some() {
            return Ok(Outcome::AlreadyConfigured);
        }
        let outcome = self.set_settings(settings)?;
        self.header.token_last = token_start;
        Ok(outcome)
    }

    pub(crate) fn set_settings(&mut self, settings: Settings) -> Result<Outcome, Rejection> {
        settings.check()?;
        self.header.settings = Some(settings);
        Ok(Outcome::Configured)
    }

    pub(crate) fn raise_token_floor(&mut self, floor: Token) -> Result<Outcome, Rejection> {
        if !self.has_token_floor() {
            return Err(Rejection::invalid("token_floor", "requires state machine version 3"));
        }
        self.header.token_last = self.header.token_last.max(floor);
        Ok(Outcome::TokenFloorRaised { floor: self.header.token_last })
    }

    pub(crate) fn open(
        &mut self,
        secret: Secret,
        owner: Owner,
        ttl: Ttl,
        number: RenewalNumber,
    ) -> Result<Outcome, Rejection> {
        self.check_ttl(ttl)?;
        let session = match self.secrets.get(&secret) {
            Some(session) if self.session(*session).owner != owner => {
                return Err(Rejection::RequestIdReused);
            }
            Some(session) => *session,
            None => {
                self.check_owner(&owner)?;
                let kind =
                    SessionKind::Stream(StreamSession { secret, number, acked: Ticket::default() });
                self.create_session(kind, owner, ttl, self.header.now.after(ttl.get()))?
            }
        };

        let number = self.renew_stream(session, number, Some(ttl));
        Ok(Outcome::Opened { session, number })
    }

    pub(crate) fn close(&mut self, session: SessionId) -> Outcome {
        if self.stream(session).is_none() {
            return Outcome::SessionUnknown { session };
        }
        self.end_session(session, EndCause::Closed);
        Outcome::Closed { session }
    }

    pub(crate) fn renew(&mut self, renewal: Renewal, out: &mut Vec<Output>) {
        let Renewal { session, number, ttl } = renewal;
        let found = self.sessions.get(session);
        // A session may keep its TTL, even if new limits do not allow it.
        let new_ttl = ttl.filter(|ttl| found.is_some_and(|session| session.ttl != *ttl));

        let event = match found.map(|session| &session.kind) {
            None => Event::RenewalUnknown { session },
            Some(SessionKind::Stream(_)) => {
                let checked = new_ttl.map_or(Ok(()), |ttl| self.check_ttl(ttl));
                match checked {
                    Ok(()) => {
                        Event::Renewed { session, number: self.renew_stream(session, number, ttl) }
                    }
                    Err(rejection) => Event::RenewalRejected { session, rejection },
                }
            }
            // While a unary call waits, the server that executes it renews its lease. After the
            // grant, only the caller can.
            Some(SessionKind::Unary { .. }) if self.unary_request(session).1.is_queued() => {
                self.extend(session, self.header.now.after(UNARY_WAIT_LEASE_MS));
                Event::Renewed { session, number }
            }
            Some(SessionKind::Unary { .. } | SessionKind::Done) => return,
        };
        out.push(Output::Event(event));
    }

    /// Ends a session, a wait or a hold whose deadline has passed.
    pub(crate) fn end_due(&mut self, due: Due, out: &mut Vec<Output>) {
        match due {
            Due::Session(session) => {
                let is_done = matches!(self.session(session).kind, SessionKind::Done);
                let cause = if is_done { EndCause::Reopened } else { EndCause::Expired };
                self.end_session(session, cause);
            }
            Due::Request(sequence) if self.request(sequence).is_queued() => {
                self.end_wait(sequence, out)
            }
            Due::Request(sequence) if self.is_revocation_due(sequence) => {
                self.end_revoked(sequence, out)
            }
            Due::Request(sequence) => self.end_unconfirmed(sequence, out),
        }
    }

    /// Creates a session. The caller has validated the owner and the TTL.
    pub(crate) fn create_session(
        &mut self,
        kind: SessionKind,
        owner: Owner,
        ttl: Ttl,
        deadline: ClusterTime,
    ) -> Result<SessionId, Rejection> {
        let max = self.limits().sessions_max;
        if self.sessions.len() as u64 >= max {
            return Err(Rejection::LimitReached { what: "sessions", max });
        }
        self.check_memory()?;

        let used_up = Rejection::LimitReached { what: "session ids", max: u64::MAX };
        let id = self.header.session_last.next().ok_or(used_up)?;
        self.header.session_last = id;
        self.insert_session(id, Session::new(kind, owner, ttl, deadline));
        Ok(id)
    }

    /// Adds a session and updates the indexes.
    pub(crate) fn insert_session(&mut self, id: SessionId, mut session: Session) {
        // A unary session is not indexed here: the caller adds it to `self.unary`.
        if let SessionKind::Stream(stream) = &session.kind {
            self.secrets.insert(stream.secret, id);
        }

        self.done += u64::from(matches!(session.kind, SessionKind::Done));
        self.records_bytes += session.memory_bytes();
        session.principal = self.principals.add_session(&session);
        self.deadlines.sessions.insert((session.deadline, id));
        self.sessions.insert(id, Box::new(session));
    }

    /// Removes the session immediately. Its requests are removed later, a bounded number at a time.
    pub(crate) fn end_session(&mut self, session: SessionId, cause: EndCause) {
        let Session { owner, principal, .. } = self.session(session);
        self.work.ending =
            Some(EndingSession { id: session, owner: owner.clone(), principal: *principal, cause });
        self.remove_session(session);
    }

    /// Removes a session and updates the indexes. Does not remove its requests.
    pub(crate) fn remove_session(&mut self, id: SessionId) {
        let session = self.sessions.remove(id).expect("the caller found it");
        self.records_bytes -= session.memory_bytes();
        self.principals.remove_session(&session);
        self.deadlines.sessions.remove(&(session.deadline, id));

        match session.kind {
            SessionKind::Stream(stream) => {
                self.secrets.remove(&stream.secret);
            }
            SessionKind::Unary { name, request_id, .. } => {
                self.unary.remove(&UnaryKey { name, owner: session.owner, request_id });
            }
            SessionKind::Done => {
                let request = self
                    .live
                    .get(id, ONLY_TICKET)
                    .expect("requests are removed after their session");
                self.done_bytes -= self.request(request).memory_bytes();
                self.done -= 1;
            }
        }
    }

    /// Changes a deadline. If the session was overdue, its queued requests may be grantable now, so
    /// they are checked again.
    pub(crate) fn extend(&mut self, id: SessionId, deadline: ClusterTime) {
        let now = self.header.now;
        let session = self.session_mut(id);
        let before = std::mem::replace(&mut session.deadline, deadline);
        if before != deadline {
            self.deadlines.sessions.remove(&(before, id));
            self.deadlines.sessions.insert((deadline, id));
        }

        if before <= now {
            self.work.rechecking = Some((id, Ticket::default()));
        }
    }

    /// Renews a stream session, and returns its highest renewal number. Clients number their
    /// renewals, which can arrive out of order. A renewal that arrives after a newer one still
    /// renews the lease. But it neither changes the TTL nor shortens the lease, because the client
    /// relies on the newer renewal.
    fn renew_stream(
        &mut self,
        id: SessionId,
        number: RenewalNumber,
        ttl: Option<Ttl>,
    ) -> RenewalNumber {
        let now = self.header.now;
        let session = self.session_mut(id);
        let SessionKind::Stream(stream) = &mut session.kind else {
            unreachable!("the caller checked the kind")
        };

        let is_newest = number >= stream.number;
        stream.number = stream.number.max(number);
        let number = stream.number;
        if is_newest {
            session.ttl = ttl.unwrap_or(session.ttl);
        }

        let deadline = now.after(session.ttl.get());
        let deadline = if is_newest { deadline } else { deadline.max(session.deadline) };
        self.extend(id, deadline);
        number
    }

    pub(crate) fn session(&self, id: SessionId) -> &Session {
        self.sessions.get(id).expect("the caller has the id of an existing session")
    }

    pub(crate) fn session_mut(&mut self, id: SessionId) -> &mut Session {
        self.sessions.get_mut(id).expect("the caller has the id of an existing session")
    }

    /// Returns the session only if it is a stream session, so that stream commands can never change
    /// a unary lock.
    pub(crate) fn stream(&self, id: SessionId) -> Option<&StreamSession> {
        match &self.sessions.get(id)?.kind {
            SessionKind::Stream(stream) => Some(stream),
            SessionKind::Unary { .. } | SessionKind::Done => None,
        }
    }

    /// Whether the session's lease has expired.
    pub(crate) fn is_overdue(&self, id: SessionId) -> bool {
        self.sessions.get(id).is_none_or(|session| session.deadline <= self.header.now)
    }

    /// The time left on a session's lease.
    pub(crate) fn remaining_ms(&self, id: SessionId) -> u64 {
        self.sessions.get(id).map_or(0, |session| session.deadline.since(self.header.now))
    }

    /// How long a request keeps its locks or its queue position if its client sends nothing more.
    pub(crate) fn held_for_ms(&self, request: &Request) -> u64 {
        let left = self.remaining_ms(request.session);
        if request.is_queued() {
            return left;
        }
        request.state.due().map_or(left, |at| left.min(at.since(self.header.now)))
    }

    pub(crate) fn limits(&self) -> &Limits {
        let settings = self.header.settings.as_ref();
        &settings.expect("nothing but Configure is executed before there are settings").limits
    }

    pub(crate) fn check_owner(&self, owner: &Owner) -> Result<(), Rejection> {
        check_len("owner", owner.as_bytes().len() as u64, self.limits().owner_bytes_max)
    }

    pub(crate) fn check_ttl(&self, ttl: Ttl) -> Result<(), Rejection> {
        let Limits { ttl_ms_min, ttl_ms_max, .. } = self.limits();
        if (*ttl_ms_min..=*ttl_ms_max).contains(&ttl.get()) {
            return Ok(());
        }
        let problem = format!("must be between {ttl_ms_min} and {ttl_ms_max} ms, got {ttl} ms");
        Err(Rejection::invalid("ttl", problem))
    }
}
