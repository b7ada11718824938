//! Locks acquired with unary calls instead of a stream, as used by scripts and by clients in
//! other languages.
//!
//! Each unary lock is a session with one request, keyed by owner, lock name and request ID. It
//! competes with all other requests, but only its owner's unary calls can change it. While a call
//! waits, the server that executes it renews its lease. After the grant, the caller must renew the
//! lease itself.

use std::collections::BTreeMap;

use super::requests::Entered;
use super::{HoldEnd, LockTable};
use crate::finished_ids::IdHash;
use crate::limits::check_len;
use crate::outcome::{ContentionKind, EndCause, Outcome};
use crate::session::{ArgumentsHash, Names, ONLY_TICKET, Request, RequestState, SessionKind};
use crate::types::{
    CallId, LeaseVersion, LockMode, Metadata, Name, Owner, Rejection, RequestId, ScheduledRun,
    Sequence, SessionId, Token, Ttl,
};

/// The lease of a waiting unary call, renewed by the server that executes the call. If that server
/// fails, the call leaves the queue within this time. Longer than an election, so that the call
/// survives a leader change.
///
/// Also caps the initial lease of a lock granted after such a wait, regardless of the requested
/// TTL, because the caller may be gone. If the caller is still waiting, the server proposes its
/// `Lock` command again. The table treats that like a retry, and extends the lease to the full TTL.
pub(crate) const UNARY_WAIT_LEASE_MS: u64 = 10_000;

/// The key of a unary lock. Ordered by name and owner first, so that an owner's requests for one
/// lock are contiguous.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UnaryKey {
    pub(crate) name: Name,
    pub(crate) owner: Owner,
    pub(crate) request_id: Option<RequestId>,
}

/// All unary sessions by key. Waiters are in a separate map, so that the cost of finding an owner's
/// holds does not depend on how many of its calls are waiting.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct UnaryIndex {
    pub(crate) held: BTreeMap<UnaryKey, SessionId>,
    pub(crate) queued: BTreeMap<UnaryKey, SessionId>,
}

impl UnaryIndex {
    pub(crate) fn get(&self, key: &UnaryKey) -> Option<SessionId> {
        self.held.get(key).or_else(|| self.queued.get(key)).copied()
    }

    pub(crate) fn insert(&mut self, key: UnaryKey, session: SessionId, state: RequestState) {
        match state {
            RequestState::Held { .. } => self.held.insert(key, session),
            RequestState::Queued { .. } => self.queued.insert(key, session),
        };
    }

    pub(crate) fn remove(&mut self, key: &UnaryKey) {
        self.held.remove(key);
        self.queued.remove(key);
    }
}

/// The arguments of a `Lock` call, apart from its key.
pub(crate) struct UnaryArguments {
    pub(crate) mode: LockMode,
    pub(crate) metadata: Metadata,
    pub(crate) ttl: Ttl,
    pub(crate) wait_ms: u64,
    pub(crate) call: CallId,
    pub(crate) run: Option<Box<ScheduledRun>>,
}

impl LockTable {
    pub(crate) fn unary_lock(
        &mut self,
        key: UnaryKey,
        asked: UnaryArguments,
    ) -> Result<Outcome, Rejection> {
        let UnaryArguments { mode, ttl, wait_ms, call, .. } = asked;
        self.check_ttl(ttl)?;
        let wait_ms_max = self.limits().wait_ms_max;
        if wait_ms > wait_ms_max {
            // Do not reword this message: 0.3.0's Go, JavaScript and Java clients match
            // `wait_ms.* at most N `.
            let problem = format!("is {wait_ms}, at most {wait_ms_max} are allowed");
            return Err(Rejection::invalid("wait_ms", problem));
        }

        let Some(session) = self.unary.get(&key) else {
            return self.unary_lock_new(key, asked);
        };
        let (sequence, request) = self.unary_request(session);

        // A retry normally replaces the metadata. But after an `Annotate`, this call may be a
        // delayed duplicate with outdated metadata, so keep what is stored.
        let metadata =
            if self.annotation(session) > 0 { request.metadata.clone() } else { asked.metadata };
        if request.mode != mode {
            return Err(Rejection::RequestIdReused);
        }
        if self.revocations.get(sequence).is_some() {
            return Ok(Outcome::Revoked(Box::new(self.revoked_hold(&key.name, sequence))));
        }
        if metadata.memory_bytes() > request.metadata.memory_bytes() {
            self.check_memory()?;
        }

        match request.state {
            RequestState::Held { .. } => {
                let promised = self.session(session).deadline;
                self.unary_ttl_at_least(session, ttl);
                self.extend(session, self.header.now.after(ttl.get()).max(promised));
            }
            RequestState::Queued { .. } if wait_ms > 0 => self.unary_wait_on(session, ttl, wait_ms),
            // This call does not wait, but an earlier call with the same key is queued. Deny only
            // this call, and leave the earlier one waiting.
            RequestState::Queued { .. } => {
                let obstacle = self.obstacle(request.names.as_slice(), mode, None);
                let obstacle = obstacle.expect("a lock with a waiter is not free");
                return Ok(Outcome::UnaryRefused { contention: self.contention(&obstacle, None) });
            }
        }

        // Several calls can share this request. The session stores the ID of the one call whose
        // cancellation ends the request. If the request is still queued, a retry becomes that call:
        // the earlier calls have lost their connections without receiving a grant. Only a call with
        // a request ID counts as a retry, because calls without one could come from different
        // callers. Any other second call clears the stored ID, so that neither caller can cancel a
        // request that the other relies on.
        let is_retry = self.request(sequence).is_queued()
            && key.request_id.is_some()
            && self.can_cancel_retried_waits();

        // Detect a second call for the same request. A server that proposes its call again after a
        // grant reuses the call ID, and so does not count.
        let is_another = match &mut self.session_mut(session).kind {
            SessionKind::Unary { call: known, .. } if *known != call => {
                *known = if is_retry { call } else { CallId::NONE };
                true
            }
            _ => false,
        };

        let request = self.requests.get_mut(sequence).expect("found above");
        request.arguments = ArgumentsHash::of_unary(&request.names, mode, &metadata);
        if request.metadata != metadata {
            self.set_metadata(sequence, metadata);
        }

        Ok(match self.unary_outcome(sequence) {
            Outcome::Granted { token, remaining_ms, version, .. } if is_another => {
                Outcome::AlreadyHeld { token, remaining_ms, version }
            }
            outcome => outcome,
        })
    }

    fn unary_lock_new(
        &mut self,
        key: UnaryKey,
        asked: UnaryArguments,
    ) -> Result<Outcome, Rejection> {
        let UnaryArguments { mode, metadata, ttl, wait_ms, call, run } = asked;
        if let Some(id) = &key.request_id
            && self.finished_ids.contains(IdHash::of(&key.owner, &key.name, id))
        {
            return Err(Rejection::RequestIdFinished);
        }

        self.check_owner(&key.owner)?;
        let request_id_len = key.request_id.as_ref().map_or(0, |id| id.as_bytes().len());
        check_len("request_id", request_id_len as u64, self.limits().request_id_bytes_max)?;
        let names = std::slice::from_ref(&key.name);
        self.check_arguments(names, mode, &metadata)?;
        let sequence = self.next_sequence()?;

        if let Some(mark) = self.mark_to_replace(&key.name, run.as_deref()) {
            // A periodic job is due, and replaces its done mark. A rejected call must leave the
            // mark in place, so run the remaining checks first. The session limit needs no check,
            // because removing the mark frees a session.
            self.next_token()?;
            self.check_room(0, names)?;
            self.note_if_early(mark, Some(key.owner.clone()), run.as_deref().copied());
            self.remove_mark(mark);
        }

        let now = self.header.now;
        let (state, lease_ms) = match self.obstacle(names, mode, None) {
            None => (self.held_from_now(self.next_token()?), ttl.get()),
            Some(obstacle) if wait_ms == 0 || obstacle.kind == ContentionKind::Done => {
                return Ok(Outcome::UnaryRefused {
                    contention: self.contention(&obstacle, run.as_deref()),
                });
            }
            Some(_) => {
                self.check_queues(names)?;
                let wait_end = Some(now.after(wait_ms));
                (RequestState::queued(now, wait_end), UNARY_WAIT_LEASE_MS)
            }
        };
        self.check_room(0, names)?;

        let kind = SessionKind::Unary {
            name: key.name.clone(),
            request_id: key.request_id.clone(),
            call,
            version: LeaseVersion::NONE,
            annotation: 0,
        };
        let names = Names::One(key.name.clone());
        let session = self.create_session(kind, key.owner.clone(), ttl, now.after(lease_ms))?;
        self.unary.insert(key, session, state);

        let arguments = ArgumentsHash::of_unary(&names, mode, &metadata);
        let request =
            Request { session, ticket: ONLY_TICKET, names, mode, metadata, arguments, state, run };
        self.add_request(sequence, request, Entered::NotYet);
        Ok(self.unary_outcome(sequence))
    }

    /// The response to a `Lock`: queued, or granted with a new lease version.
    fn unary_outcome(&mut self, sequence: Sequence) -> Outcome {
        let mut outcome = self.current_outcome(sequence);
        if let Outcome::Granted { session, version, .. } = &mut outcome {
            *version = self.issue_lease_version(*session);
        }
        outcome
    }

    pub(crate) fn unary_abandon(&mut self, key: &UnaryKey, call: CallId) -> Outcome {
        let belongs_to_call = |session: &SessionId| match self.session(*session).kind {
            SessionKind::Unary { call: first, .. } => first == call && call != CallId::NONE,
            SessionKind::Stream(_) | SessionKind::Done => false,
        };
        let Some(session) = self.unary.get(key).filter(belongs_to_call) else {
            return Outcome::UnaryNotHolder { holder: None };
        };
        self.end_session(session, EndCause::Closed);
        Outcome::Closed { session }
    }

    pub(crate) fn unary_unlock(
        &mut self,
        key: UnaryKey,
        token: Option<Token>,
        keep: Option<Ttl>,
    ) -> Result<Outcome, Rejection> {
        let Some((session, token)) = self.unary_held(&key, token)? else {
            // This may be a retry of an `Unlock` that marked the lock done, but whose response
            // was lost.
            if let Some(token) = token
                && keep.is_some()
                && self.is_done_by(&key, token)
            {
                return Ok(Outcome::Unlocked { token });
            }

            // An `Unlock` can also cancel a wait. It must have a request ID, to identify which of
            // the owner's calls to cancel. It must not have a fencing token: a waiter has none yet,
            // so a token refers to an earlier hold.
            let names_a_wait =
                key.request_id.is_some() && token.is_none() && self.can_cancel_retried_waits();
            if names_a_wait && let Some(session) = self.unary.queued.get(&key).copied() {
                self.end_session(session, EndCause::Closed);
            }

            // This `Unlock` may have overtaken its `Lock`. Remember the request ID, so that the
            // late `Lock` is rejected.
            if self.unary.get(&key).is_none() {
                self.finish_id(&key);
            }
            return Ok(Outcome::UnaryNotHolder { holder: self.holder_contention(&key.name) });
        };

        let key = self.unary_key(session);
        match keep {
            None => self.remove_unary(session),
            Some(keep) => {
                self.mark_done(self.unary_request(session).0, keep)?;
                self.remove_session(session);
            }
        }
        self.finish_id(&key);
        Ok(Outcome::Unlocked { token })
    }

    /// Marks a request ID finished, so that a delayed duplicate of the `Lock` is rejected.
    fn finish_id(&mut self, key: &UnaryKey) {
        if let Some(id) = &key.request_id {
            self.finished_ids.finish(IdHash::of(&key.owner, &key.name, id), self.header.now);
        }
    }

    /// Finds the owner's hold on a unary lock, matching `token` and the key's request ID if they
    /// are set. Fails if neither is set and the owner holds the lock more than once.
    pub(super) fn unary_held(
        &self,
        key: &UnaryKey,
        token: Option<Token>,
    ) -> Result<Option<(SessionId, Token)>, Rejection> {
        if let Some(token) = token {
            return Ok(self.unary_holder(key, token).map(|session| (session, token)));
        }

        let with_token =
            |session| self.unary_request(session).1.token().map(|token| (session, token));
        if key.request_id.is_some() {
            return Ok(self.unary.held.get(key).copied().and_then(with_token));
        }

        // The key's request ID is `None`, which sorts first. So this range starts with all of the
        // owner's holds on the lock.
        let all = self.unary.held.range(key..);
        let all = all.take_while(|(other, _)| other.name == key.name && other.owner == key.owner);
        let mut two = all.map(|(_, session)| *session).take(2);
        match (two.next(), two.next()) {
            (_, Some(_)) => Err(Rejection::TokenRequired),
            (one, None) => Ok(one.and_then(with_token)),
        }
    }

    /// Finds the unary session that holds `key.name` with this fencing token, if its owner and
    /// request ID match the key. A key without a request ID matches any request ID.
    pub(super) fn unary_holder(&self, key: &UnaryKey, token: Token) -> Option<SessionId> {
        let request = self.request(self.holder_under(&key.name, token)?);
        // While a session is being ended, it is removed before its requests. A read in the middle
        // of a batch can see that state.
        let session = self.sessions.get(request.session)?;
        let SessionKind::Unary { request_id, .. } = &session.kind else {
            return None;
        };

        let is_meant = session.owner == key.owner
            && (key.request_id.is_none() || key.request_id == *request_id);
        is_meant.then_some(request.session)
    }

    /// The request that holds a lock with this fencing token.
    pub(crate) fn holder_under(&self, name: &Name, token: Token) -> Option<Sequence> {
        // Holders are in the order of their tokens.
        let holder = self.locks.get(name)?;
        let holder =
            holder.first_holder_not(|holder| self.request(holder).token() < Some(token))?;
        (self.request(holder).token() == Some(token)).then_some(holder)
    }

    /// A retry may raise the TTL but never lowers it, because calls can arrive out of order.
    fn unary_ttl_at_least(&mut self, session: SessionId, ttl: Ttl) {
        let session = self.session_mut(session);
        session.ttl = session.ttl.max(ttl);
    }

    /// Handles a retry of a waiting call. The wait lasts until the latest deadline of any attempt.
    fn unary_wait_on(&mut self, session: SessionId, ttl: Ttl, wait_ms: u64) {
        let now = self.header.now;
        self.unary_ttl_at_least(session, ttl);
        self.extend(session, now.after(UNARY_WAIT_LEASE_MS));

        let (sequence, request) = self.unary_request(session);
        let state = request.state;
        if let Some(end) = state.due() {
            let wait_end = Some(end.max(now.after(wait_ms)));
            self.set_state(sequence, RequestState::queued(state.since(), wait_end));
        }
    }

    /// Called when a waiting call is granted. From now on, the server no longer renews the lease.
    pub(crate) fn unary_granted(&mut self, session: SessionId) {
        let key = self.unary_key(session);
        self.unary.queued.remove(&key);
        self.unary.held.insert(key, session);

        let lease_ms = self.session(session).ttl.get().min(UNARY_WAIT_LEASE_MS);
        self.extend(session, self.header.now.after(lease_ms));
    }

    /// Removes a unary session with its request.
    pub(crate) fn remove_unary(&mut self, session: SessionId) {
        let sequence = self.unary_request(session).0;
        self.remove_request(sequence, HoldEnd::Released, None);
        self.remove_session(session);
    }

    /// The only request of a unary session.
    pub(crate) fn unary_request(&self, session: SessionId) -> (Sequence, &Request) {
        let sequence =
            self.live.get(session, ONLY_TICKET).expect("a unary session has its request");
        (sequence, self.request(sequence))
    }

    pub(crate) fn unary_key(&self, id: SessionId) -> UnaryKey {
        let session = self.session(id);
        let SessionKind::Unary { name, request_id, .. } = &session.kind else {
            unreachable!("the caller has the id of a unary session")
        };
        UnaryKey {
            name: name.clone(),
            owner: session.owner.clone(),
            request_id: request_id.clone(),
        }
    }
}
