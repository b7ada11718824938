//! The reference model's unary locks: single-request sessions, identified by owner, lock name and
//! request ID.

use super::*;

impl Model {
    pub(super) fn unary_lock(
        &mut self,
        (owner, name, request_id): (Owner, Name, Option<RequestId>),
        ttl: Ttl,
        wait_ms: u64,
        (mode, metadata): (LockMode, Metadata),
        call: CallId,
    ) -> CommandResult {
        self.check_ttl(ttl)?;
        let now = self.now;
        let arguments = (vec![name.clone()], mode, metadata, None);
        let has_id = request_id.is_some();
        let kind = Kind::Unary(name.clone(), request_id);
        let known = self.sessions.iter().find(|its| its.kind == kind && its.owner == owner);
        let contention = self.contention(&arguments.0, mode, None);
        if let Some(session) = known.map(|known| known.id) {
            let at = self
                .requests
                .iter()
                .position(|request| request.session == session)
                .expect("its only request");
            if self.requests[at].arguments.as_ref().is_some_and(|before| before.1 != mode) {
                return Err(Rejection::RequestIdReused);
            }
            if self.requests[at].revoked.is_some() {
                let Kind::Unary(name, _) = &kind else { unreachable!("built as this variant") };
                return Ok(Outcome::Revoked(Box::new(self.revoked_hold(name, at))));
            }
            let queued = self.requests[at].is_queued();
            if queued && wait_ms == 0 {
                return Ok(Outcome::UnaryRefused {
                    contention: contention.expect("the lock has a waiter"),
                });
            }
            if self.session(session).annotation == 0 {
                self.requests[at].metadata = arguments.2.clone();
            }
            self.requests[at].arguments = Some(arguments);
            let is_last_callers = queued && has_id && self.rules >= 2;
            let its = self.session_mut(session);
            let is_another = its.call != call;
            its.call = if is_another && !is_last_callers { CallId::NONE } else { call };
            its.ttl = its.ttl.max(ttl.get());
            its.deadline =
                if queued { now + WAIT_LEASE_MS } else { its.deadline.max(now + ttl.get()) };
            if let Status::Queued { end: Some(end), .. } = &mut self.requests[at].status {
                *end = (*end).max(now + wait_ms);
            }
            return Ok(match self.with_version(self.current_outcome(at)) {
                Outcome::Granted { token, remaining_ms, version, .. } if is_another => {
                    Outcome::AlreadyHeld { token, remaining_ms, version }
                }
                current_outcome => current_outcome,
            });
        }
        if let Kind::Unary(name, Some(id)) = &kind
            && self
                .finished_ids
                .iter()
                .any(|(key, _)| *key == (owner.clone(), name.clone(), id.clone()))
        {
            return Err(Rejection::RequestIdFinished);
        }
        self.check_permits(&arguments)?;
        let status = match contention {
            None => None,
            Some(contention) if wait_ms == 0 || contention.kind == ContentionKind::Done => {
                return Ok(Outcome::UnaryRefused { contention });
            }
            Some(_) => Some(Status::Queued { since: now, end: Some(now + wait_ms) }),
        };
        self.check_room(SessionId::default(), &arguments.0, status.is_some())?;
        let session = self.new_session(kind, owner, ttl)?;
        self.session_mut(session).call = call;
        if status.is_some() {
            self.session_mut(session).deadline = now + WAIT_LEASE_MS;
        }
        let outcome = self.add(session, 1, arguments, status);
        Ok(self.with_version(outcome))
    }

    fn with_version(&mut self, mut outcome: Outcome) -> Outcome {
        if let Outcome::Granted { session, version, .. } = &mut outcome {
            *version = self.new_version(*session);
        }
        outcome
    }

    fn new_version(&mut self, session: SessionId) -> LeaseVersion {
        self.lease_version += u64::from(self.rules >= 3);
        let version = LeaseVersion::new(self.lease_version);
        self.session_mut(session).version = version;
        version
    }

    pub(super) fn unary_renew(
        &mut self,
        (owner, name, token): (Owner, Name, Option<Token>),
        ttl: Option<Ttl>,
        at_least: Option<Ttl>,
        version: LeaseVersion,
    ) -> CommandResult {
        let (now, rules) = (self.now, self.rules);
        let (at_least, version) =
            if rules >= 3 { (at_least, version) } else { (None, LeaseVersion::NONE) };
        ttl.or(at_least).map_or(Ok(()), |ttl| self.check_ttl(ttl))?;
        let Some(at) = self.unary_held(&owner, &name, &None, token)? else {
            return Ok(Outcome::UnaryNotHolder { holder: self.holder(&name) });
        };
        if self.requests[at].revoked.is_some() {
            return Ok(Outcome::Revoked(Box::new(self.revoked_hold(&name, at))));
        }
        let (session, token) =
            (self.requests[at].session, self.requests[at].token().expect("a held request"));
        let its = self.session_mut(session);
        (its.ttl, its.deadline) = match (ttl.map(Ttl::get), at_least.map(Ttl::get)) {
            (None, None) => (its.ttl, now + its.ttl),
            (Some(ttl), _) if [LeaseVersion::NONE, its.version].contains(&version) => {
                (ttl, now + ttl)
            }
            (Some(ttl), _) | (None, Some(ttl)) => (its.ttl.max(ttl), its.deadline.max(now + ttl)),
        };
        if rules >= 3 {
            its.call = CallId::NONE;
        }
        let remaining_ms = its.deadline - now;
        Ok(Outcome::Renewed { token, remaining_ms, version: self.new_version(session) })
    }

    pub(super) fn unary_annotate(
        &mut self,
        (owner, name, token): (Owner, Name, Token),
        metadata: Metadata,
        number: u64,
    ) -> CommandResult {
        if self.rules < 3 {
            let problem =
                "updates require state machine version 3 (`rules` in `raftlock status`)".to_owned();
            return Err(Rejection::InvalidArgument { field: "metadata", problem });
        }
        let Some(at) = self.unary_held(&owner, &name, &None, Some(token))? else {
            return Ok(Outcome::UnaryNotHolder { holder: None });
        };
        let its = self.session_mut(self.requests[at].session);
        if number > its.annotation {
            its.annotation = number;
            self.requests[at].metadata = metadata;
        }
        Ok(Outcome::Annotated { token })
    }

    pub(super) fn finish_id(&mut self, owner: Owner, name: Name, id: Option<RequestId>) {
        let Some(id) = id else { return };
        let key = (owner, name, id);
        if self.finished_ids.iter().all(|(known, _)| *known != key) {
            self.finished_ids.push((key, self.now + ID_KEPT_MS));
        }
    }

    pub(super) fn unary_held(
        &self,
        owner: &Owner,
        name: &Name,
        request_id: &Option<RequestId>,
        token: Option<Token>,
    ) -> Result<Option<usize>, Rejection> {
        let held = (0..self.requests.len()).filter(|at| {
            let request = &self.requests[*at];
            if request.token().is_none()
                || token.is_some_and(|token| request.token() != Some(token))
            {
                return false;
            }
            let session = self.session(request.session);
            match &session.kind {
                Kind::Unary(its, id) => {
                    its == name
                        && session.owner == *owner
                        && (request_id.is_none() || request_id == id)
                }
                Kind::Stream(_) | Kind::Done => false,
            }
        });
        let held: Vec<_> = held.collect();
        match held[..] {
            [] => Ok(None),
            [one] => Ok(Some(one)),
            _ => Err(Rejection::TokenRequired),
        }
    }
}
