//! Picks existing sessions and tickets from the reference model, so that most randomly generated
//! commands have an effect.

use super::*;

impl Model {
    /// The fencing token of a held ticket, which is needed to release it.
    pub fn token_of(&self, session: SessionId, ticket: Ticket) -> Option<Token> {
        self.requests[self.find(session, ticket.get())?].token()
    }

    /// Picks an existing session, or occasionally an ID that may not exist.
    pub fn some_session(&self, number: u64) -> SessionId {
        let at = number as usize % (self.sessions.len() + 1);
        let unknown = SessionId::new(self.session_last / 2 + 1);
        self.sessions.get(at).map_or(unknown, |session| session.id)
    }

    /// Picks a queued or held ticket of the session, or occasionally uses `number` as the ticket.
    pub fn some_ticket(&self, session: SessionId, number: u64) -> Ticket {
        let of_session = self.requests.iter().filter(|request| request.session == session);
        let live: Vec<_> = of_session.filter(|request| request.is_live()).collect();
        let request = live.get(number as usize % (live.len() + 1));
        Ticket::new(request.map_or(number, |request| request.ticket))
    }

    /// Builds a retry of an earlier stream acquire, usually from a live session. If there is none,
    /// returns a `Close` of an unknown session.
    pub fn retry(&self, number: u64, acked: Ticket) -> Command {
        let streams = self.requests.iter().rev().filter(|request| {
            let is_stream =
                request.arguments.as_ref().is_some_and(|arguments| arguments.3.is_some());
            is_stream && (number.is_multiple_of(4) || self.is_alive(request.session))
        });
        let streams: Vec<_> = streams.collect();
        let Some(request) = streams.get(number as usize % streams.len().max(1)) else {
            return Command::Close { session: SessionId::default() };
        };
        let (names, mode, metadata, wait) = request.arguments.clone().expect("filtered above");
        let wait = wait.expect("filtered above");
        let (session, ticket) = (request.session, Ticket::new(request.ticket));
        Command::Acquire {
            session,
            ticket,
            names: names.into(),
            mode,
            wait,
            metadata,
            acked,
            schedule: None,
        }
    }

    /// Picks a unary session, and returns its owner, lock name and lease version.
    pub fn some_unary(&self, number: u64) -> Option<(Owner, Name, LeaseVersion)> {
        let unary = self.sessions.iter().filter_map(|session| match &session.kind {
            Kind::Unary(name, _) => Some((session.owner.clone(), name.clone(), session.version)),
            Kind::Stream(_) | Kind::Done => None,
        });
        let unary: Vec<_> = unary.collect();
        unary.get(number as usize % unary.len().max(1)).cloned()
    }

    /// The fencing token of the owner's only unary hold on this lock, or 0.
    pub fn unary_token(&self, owner: &Owner, name: &Name) -> Token {
        let at = self.unary_held(owner, name, &None, None).ok().flatten();
        at.and_then(|at| self.requests[at].token()).unwrap_or_default()
    }

    pub fn token_last(&self) -> u64 {
        self.token
    }
}
