//! The reference model's implementation of each command. Most of the logic for unary locks is
//! in `unary.rs`.

use super::*;

impl Model {
    /// Executes a command. `before` and `after` collect the events that precede and follow
    /// its outcome.
    pub(super) fn execute(
        &mut self,
        command: &Command,
        before: &mut Vec<Output>,
        after: &mut Vec<Output>,
    ) -> CommandResult {
        match command.clone() {
            Command::Configure { settings, token_start } => {
                if self.limits.is_some() {
                    return Ok(Outcome::AlreadyConfigured);
                }
                self.limits = Some(settings.limits);
                self.token = token_start.get();
                Ok(Outcome::Configured)
            }
            _ if self.limits.is_none() => Err(Rejection::NotConfigured),
            Command::SetSettings { settings } => {
                self.limits = Some(settings.limits);
                Ok(Outcome::Configured)
            }
            Command::Open { secret, owner, ttl, number } => {
                self.check_ttl(ttl)?;
                let known = self.sessions.iter().find(|its| its.kind == Kind::Stream(secret));
                let session = match known {
                    Some(known) if known.owner != owner => return Err(Rejection::RequestIdReused),
                    Some(known) => known.id,
                    None => self.new_session(Kind::Stream(secret), owner, ttl)?,
                };
                self.renew(&Renewal { session, number, ttl: Some(ttl) });
                Ok(Outcome::Opened { session, number: self.session(session).number })
            }
            Command::Close { session } => {
                if self.stream(session).is_none() {
                    return Ok(Outcome::SessionUnknown { session });
                }
                self.end_session(session, EndCause::Closed, after);
                Ok(Outcome::Closed { session })
            }
            Command::Acquire {
                session,
                ticket,
                names,
                mode,
                wait,
                metadata,
                acked,
                schedule: _,
            } => {
                if names.is_empty() {
                    let problem = "must not be empty".to_owned();
                    return Err(Rejection::InvalidArgument { field: "names", problem });
                }
                if !self.is_alive(session) || !self.acknowledge(session, acked) {
                    return Ok(Outcome::SessionUnknown { session });
                }
                let wait = if wait == Wait::Ms(0) { Wait::None } else { wait };
                self.acquire(session, ticket.get(), (names.into_vec(), mode, metadata, Some(wait)))
            }
            Command::Cancel { session, ticket, acked } => {
                if !self.acknowledge(session, acked) {
                    return Ok(Outcome::SessionUnknown { session });
                }
                let how = match self.known(session, ticket.get()) {
                    Some(Err(how)) => how,
                    Some(Ok(at)) => {
                        let queued = self.requests[at].is_queued();
                        let how =
                            if queued { ReleaseCause::Cancelled } else { ReleaseCause::Released };
                        self.requests[at].status = Status::Over(how);
                        how
                    }
                    None => {
                        self.check_window(session, ticket.get())?;
                        let status = Status::Over(ReleaseCause::Cancelled);
                        self.requests.push(Request {
                            session,
                            ticket: ticket.get(),
                            arguments: None,
                            metadata: Metadata::default(),
                            status,
                            confirm_by: None,
                            revoked: None,
                        });
                        ReleaseCause::Cancelled
                    }
                };
                Ok(Outcome::Finished { session, ticket, how })
            }
            Command::Release { session, ticket, token, acked, keep } => {
                let at = match self.held_under(session, ticket, token, acked) {
                    Ok(at) => at,
                    Err(outcome) => return Ok(outcome),
                };
                if let Some(keep) = keep {
                    self.mark_done(at, keep, after)?;
                }
                self.requests[at].status = Status::Over(ReleaseCause::Released);
                Ok(Outcome::Finished { session, ticket, how: ReleaseCause::Released })
            }
            Command::Annotate { session, ticket, token, metadata, acked } => {
                match self.held_under(session, ticket, token, acked) {
                    Err(outcome) => Ok(outcome),
                    Ok(at) => {
                        self.requests[at].metadata = metadata;
                        Ok(self.current_outcome(at))
                    }
                }
            }
            Command::Revoke { name, token, at_once, by, reason } => {
                let holder = |request: &Request| {
                    request.token() == Some(token) && request.names().contains(&name)
                };
                let Some(at) = self.requests.iter().position(holder) else {
                    return Ok(Outcome::UnaryNotHolder { holder: self.holder(&name) });
                };
                let session = self.session(self.requests[at].session);
                let (kind, deadline) = (session.kind.clone(), session.deadline);
                let ends_now = at_once || kind == Kind::Done;
                let is_new = ends_now || self.requests[at].revoked.is_none();
                if is_new {
                    let ends = if ends_now { self.now } else { deadline };
                    self.requests[at].revoked = Some((ends, RevocationCause { by, reason }));
                }
                let hold = Box::new(self.revoked_hold(&name, at));
                if is_new {
                    before.push(Output::Event(Event::Revoked(hold.clone())));
                }
                if ends_now {
                    match kind {
                        Kind::Stream(_) => self.take_back(at, ReleaseCause::Revoked, before),
                        Kind::Unary(..) => self.end_session(hold.session, EndCause::Revoked, after),
                        Kind::Done => self.end_session(hold.session, EndCause::Reopened, after),
                    }
                }
                Ok(Outcome::Revoked(hold))
            }
            Command::UnaryLock {
                owner,
                name,
                request_id,
                ttl,
                wait_ms,
                mode,
                metadata,
                call,
                schedule: _,
            } => self.unary_lock((owner, name, request_id), ttl, wait_ms, (mode, metadata), call),
            Command::UnaryAbandon { owner, name, request_id, call } => {
                let kind = Kind::Unary(name, request_id);
                let its =
                    |its: &&Session| its.kind == kind && its.owner == owner && its.call == call;
                if call == CallId::NONE {
                    return Ok(Outcome::UnaryNotHolder { holder: None });
                }
                match self.sessions.iter().find(its).map(|its| its.id) {
                    None => Ok(Outcome::UnaryNotHolder { holder: None }),
                    Some(session) => {
                        self.end_session(session, EndCause::Closed, after);
                        Ok(Outcome::Closed { session })
                    }
                }
            }
            Command::UnaryUnlock { owner, name, request_id, token, keep } => {
                match self.unary_held(&owner, &name, &request_id, token)? {
                    None => {
                        let holder = self.holder(&name);
                        if let (Some(_), Some(Contention { kind: ContentionKind::Done, .. })) =
                            (keep, &holder)
                            && holder
                                .as_ref()
                                .is_some_and(|done| done.owner == owner && done.token == token)
                        {
                            return Ok(Outcome::Unlocked { token: token.expect("the same") });
                        }
                        let kind = Kind::Unary(name.clone(), request_id.clone());
                        let waits =
                            self.sessions.iter().find(|its| its.kind == kind && its.owner == owner);
                        let waits = waits.map(|its| its.id).filter(|id| {
                            let its = |request: &&Request| request.session == *id;
                            self.requests.iter().find(its).expect("its only request").is_queued()
                        });
                        if let Some(session) = waits
                            .filter(|_| request_id.is_some() && token.is_none() && self.rules >= 2)
                        {
                            self.end_session(session, EndCause::Closed, after);
                        }
                        if !self.sessions.iter().any(|its| its.kind == kind && its.owner == owner) {
                            self.finish_id(owner, name, request_id);
                        }
                        Ok(Outcome::UnaryNotHolder { holder })
                    }
                    Some(at) => {
                        let (session, token) =
                            (self.requests[at].session, self.requests[at].token());
                        if let Some(keep) = keep {
                            self.mark_done(at, keep, after)?;
                        }
                        if let Kind::Unary(_, id) = self.session(session).kind.clone() {
                            self.finish_id(owner, name, id);
                        }
                        self.requests[at].status = Status::Over(ReleaseCause::Released);
                        self.sessions.retain(|its| its.id != session);
                        Ok(Outcome::Unlocked { token: token.expect("a held request") })
                    }
                }
            }
            Command::UnaryRenew { owner, name, token, ttl, at_least, version } => {
                self.unary_renew((owner, name, token), ttl, at_least, version)
            }
            Command::UnaryAnnotate { owner, name, token, metadata, number } => {
                self.unary_annotate((owner, name, token), metadata, number)
            }
            Command::RaiseTokenFloor { .. } if self.rules < 3 => Err(Rejection::InvalidArgument {
                field: "token_floor",
                problem: "requires state machine version 3".to_owned(),
            }),
            Command::RaiseTokenFloor { floor } => {
                self.token = self.token.max(floor.get());
                Ok(Outcome::TokenFloorRaised { floor: Token::new(self.token) })
            }
        }
    }

    /// Returns the index of the request with this ticket, if it holds its locks with this fencing
    /// token. Otherwise returns the outcome to report to the client.
    fn held_under(
        &mut self,
        session: SessionId,
        ticket: Ticket,
        token: Token,
        acked: Ticket,
    ) -> Result<usize, Outcome> {
        if !self.acknowledge(session, acked) {
            return Err(Outcome::SessionUnknown { session });
        }
        match self.known(session, ticket.get()) {
            None => Err(Outcome::NotHolder { session, ticket, holder: None }),
            Some(Err(how)) => Err(Outcome::Finished { session, ticket, how }),
            Some(Ok(at)) if self.requests[at].token() == Some(token) => Ok(at),
            Some(Ok(at)) => {
                let holder = self.holder(&self.requests[at].names()[0]);
                let holder = holder.map(|held| (held.owner, held.token.expect("a held request")));
                Err(Outcome::NotHolder { session, ticket, holder })
            }
        }
    }

    /// Replaces the hold at index `at` with a done mark, which blocks new grants for `keep`. Ends
    /// all waits for the lock.
    pub(super) fn mark_done(
        &mut self,
        at: usize,
        keep: Ttl,
        after: &mut Vec<Output>,
    ) -> Result<(), Rejection> {
        let invalid =
            |problem: String| Err(Rejection::InvalidArgument { field: "keep_ms", problem });
        if !(KEEP_MS_MIN..=KEEP_MS_MAX).contains(&keep.get()) {
            return invalid(format!(
                "must be between {KEEP_MS_MIN} and {KEEP_MS_MAX} ms, got {keep} ms"
            ));
        }
        let request = &self.requests[at];
        if request.names().len() > 1 || request.mode() != LockMode::Exclusive {
            return invalid("only a single, exclusively held lock can be marked done".to_owned());
        }
        let max = self.limits().sessions_max / 2;
        if self.sessions.iter().filter(|session| session.kind == Kind::Done).count() as u64 >= max {
            return Err(Rejection::LimitReached { what: "done marks", max });
        }
        let (name, owner) =
            (request.names()[0].clone(), self.session(request.session).owner.clone());
        let session = self.new_session(Kind::Done, owner, keep)?;
        let before = &mut self.requests[at];
        let done =
            Request { session, ticket: 1, confirm_by: None, revoked: None, ..before.clone() };
        before.status = Status::Over(ReleaseCause::Released);
        self.requests.push(done);
        for waiter in self.queue(&name) {
            self.end_wait(waiter, after);
        }
        Ok(())
    }

    pub(super) fn revoked_hold(&self, name: &Name, at: usize) -> RevokedHold {
        let request = &self.requests[at];
        let (ends, revocation) = request.revoked.clone().expect("revoked");
        RevokedHold {
            name: name.clone(),
            owner: self.session(request.session).owner.clone(),
            session: request.session,
            ticket: Ticket::new(request.ticket),
            token: request.token().expect("a held request"),
            ends_in_ms: ends.saturating_sub(self.now),
            revocation,
        }
    }

    fn acknowledge(&mut self, session: SessionId, acked: Ticket) -> bool {
        if self.stream(session).is_none() {
            return false;
        }
        let its = self.session_mut(session);
        its.acked = its.acked.max(acked.get());
        true
    }

    /// The index of a live request, or how a finished ticket ended; `None` if the ticket was
    /// never seen.
    fn known(&self, session: SessionId, ticket: u64) -> Option<Result<usize, ReleaseCause>> {
        let at = self.find(session, ticket);
        match at.map(|at| self.requests[at].status) {
            Some(Status::Queued { .. } | Status::Held(_)) => at.map(Ok),
            _ if ticket < self.session(session).acked => Some(Err(ReleaseCause::Forgotten)),
            Some(Status::Over(how)) => Some(Err(how)),
            None => None,
        }
    }

    fn check_window(&self, session: SessionId, ticket: u64) -> Result<(), Rejection> {
        let window = self.limits().ticket_window;
        let beyond = ticket >= self.session(session).acked + window;
        if beyond { Err(Rejection::TicketGap { window }) } else { Ok(()) }
    }

    fn acquire(&mut self, session: SessionId, ticket: u64, arguments: Arguments) -> CommandResult {
        match self.known(session, ticket) {
            Some(Err(ReleaseCause::Forgotten)) => {
                return Ok(Outcome::Finished {
                    session,
                    ticket: Ticket::new(ticket),
                    how: ReleaseCause::Forgotten,
                });
            }
            Some(Ok(at)) if self.requests[at].revoked.is_some() => {
                let (ticket, how) = (Ticket::new(ticket), ReleaseCause::Revoked);
                return Ok(Outcome::Finished { session, ticket, how });
            }
            Some(known) => {
                let at = self.find(session, ticket).expect("known");
                let before = &self.requests[at].arguments;
                if before.as_ref().is_some_and(|before| *before != arguments) {
                    return Err(Rejection::RequestIdReused);
                }
                return Ok(match known {
                    Ok(at) => {
                        self.requests[at].confirm_by = None;
                        self.current_outcome(at)
                    }
                    Err(how) => Outcome::Finished { session, ticket: Ticket::new(ticket), how },
                });
            }
            None => self.check_window(session, ticket)?,
        }
        self.check_permits(&arguments)?;
        let wait = arguments.3.expect("a stream request");
        let status = match self.contention(&arguments.0, arguments.1, None) {
            None => None,
            Some(contention) if wait == Wait::None || contention.kind == ContentionKind::Done => {
                let status = Status::Over(ReleaseCause::Refused);
                self.requests.push(Request {
                    session,
                    ticket,
                    arguments: Some(arguments),
                    metadata: Metadata::default(),
                    status,
                    confirm_by: None,
                    revoked: None,
                });
                return Ok(Outcome::Refused { session, ticket: Ticket::new(ticket), contention });
            }
            Some(_) => {
                let end = if let Wait::Ms(ms) = wait { Some(self.now + ms) } else { None };
                Some(Status::Queued { since: self.now, end })
            }
        };
        self.check_room(session, &arguments.0, status.is_some())?;
        Ok(self.add(session, ticket, arguments, status))
    }

    pub(super) fn check_permits(&self, arguments: &Arguments) -> Result<(), Rejection> {
        let LockMode::Permits { permits, capacity } = arguments.1 else {
            return Ok(());
        };
        if permits == 0 || permits > capacity {
            let problem = format!("must be between 1 and the capacity ({capacity}), got {permits}");
            return Err(Rejection::InvalidArgument { field: "permits", problem });
        }
        Ok(())
    }

    pub(super) fn check_room(
        &self,
        session: SessionId,
        names: &[Name],
        queues: bool,
    ) -> Result<(), Rejection> {
        let limits = self.limits();
        let max = limits.waiters_per_lock_max;
        if queues && names.iter().any(|name| self.queue(name).len() as u64 >= max) {
            return Err(Rejection::QueueFull { max });
        }
        let own =
            self.requests.iter().filter(|request| request.session == session && request.is_live());
        let own: usize = own.map(|request| request.names().len()).sum();
        let max = limits.locks_per_session_max;
        if (own + names.len()) as u64 > max {
            return Err(Rejection::LimitReached { what: "locks per session", max });
        }
        let known = self.lock_names();
        let new = names.iter().filter(|name| !known.contains(name)).count();
        if new > 0 && (known.len() + new) as u64 > limits.locks_max {
            return Err(Rejection::LimitReached { what: "locks", max: limits.locks_max });
        }
        Ok(())
    }

    /// Adds a request, granted if no other status is given.
    pub(super) fn add(
        &mut self,
        session: SessionId,
        ticket: u64,
        arguments: Arguments,
        status: Option<Status>,
    ) -> Outcome {
        let status = status.unwrap_or_else(|| {
            self.token += 1;
            Status::Held(Token::new(self.token))
        });
        let (metadata, arguments) = (arguments.2.clone(), Some(arguments));
        self.requests.push(Request {
            session,
            ticket,
            arguments,
            metadata,
            status,
            confirm_by: None,
            revoked: None,
        });
        self.current_outcome(self.requests.len() - 1)
    }

    pub(super) fn current_outcome(&self, at: usize) -> Outcome {
        let request = &self.requests[at];
        let (session, ticket) = (request.session, Ticket::new(request.ticket));
        match request.token() {
            None => Outcome::Queued { session, ticket, place: self.queue_position(at) },
            Some(token) => {
                let remaining_ms = self.session(session).deadline - self.now;
                Outcome::Granted {
                    session,
                    ticket,
                    token,
                    remaining_ms,
                    version: LeaseVersion::NONE,
                }
            }
        }
    }
}
