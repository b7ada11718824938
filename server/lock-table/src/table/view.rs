//! Reads of the lock table, for display and for clients that resume a session. Nothing here changes
//! the table.
//!
//! Each read takes time proportional to the size of its result, unless documented otherwise.

use std::ops::Bound;

use super::LockTable;
use super::grant::{HOLDERS_COMPARED, saturated};
use super::unary::UnaryKey;
use crate::command::Command;
use crate::lock::Lock;
use crate::outcome::RevokedHold;
use crate::session::{Request, SessionKind};
use crate::types::{
    LockMode, Metadata, Name, Owner, RenewalNumber, RevocationCause, ScheduledRun, Secret,
    Sequence, SessionId, Ticket, Token, Ttl,
};

/// A lock's holders and waiters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockView {
    /// The holders, in fencing token order.
    pub holders: Vec<HolderView>,
    /// The total number of holders, including any omitted from `holders`.
    pub holder_count: u32,
    /// The waiters, in queue order.
    pub waiters: Vec<WaiterView>,
    /// The total number of waiters, including any omitted from `waiters`.
    pub queue_length: u32,
}

/// A holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "fields named after their types")]
pub struct HolderView {
    pub owner: Owner,
    pub token: Token,
    /// The time left on the lease. For display only; never use it as a deadline.
    pub remaining_ms: u64,
    /// The length of the lease after each renewal.
    pub ttl: Ttl,
    /// The cluster time elapsed since the grant, or since the lock was marked done.
    pub held_ms: u64,
    pub mode: LockMode,
    pub metadata: Metadata,
    /// Whether this is a done mark, which lasts another `remaining_ms`.
    pub is_done: bool,
    /// Set if the hold was revoked. It then ends after `remaining_ms`.
    pub revocation: Option<RevocationCause>,
    /// Set if the hold or done mark belongs to a run of a periodic job.
    pub run: Option<ScheduledRun>,
}

/// A waiter for a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "fields named after their types")]
pub struct WaiterView {
    pub owner: Owner,
    /// The queue position, where 1 is next.
    pub place: u32,
    /// How long the request has waited, in cluster time.
    pub waiting_ms: u64,
    pub mode: LockMode,
}

/// One lock in a list of locks.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "fields named after their types")]
pub struct LockLine {
    pub name: Name,
    /// The holder whose lease expires last, among the 64 newest holders; `None` if the lock has
    /// only waiters.
    pub holder: Option<HolderView>,
    /// The holders' mode, or the oldest waiter's mode if there are no holders.
    pub mode: LockMode,
    pub holder_count: u32,
    pub queue_length: u32,
    /// How long the oldest holder has held the lock, or 0 if there are no holders.
    pub longest_held_ms: u64,
    /// How long the oldest waiter has waited, or 0 if there are no waiters.
    pub waiting_ms: u64,
}

/// The state of a session, for a client that resumes it after reconnecting. A ticket is the number
/// of a request within the session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionView {
    /// The tickets that hold locks, with their tokens.
    pub held: Vec<(Ticket, Token)>,
    /// The holds in `held` that have been revoked.
    pub revoked: Vec<RevokedHold>,
    /// The queued tickets, with their queue positions.
    pub queued: Vec<(Ticket, u32)>,
    /// The finished tickets at or above `acked`.
    pub finished: Vec<Ticket>,
    /// The client has received the response for every ticket below this one, except those that are
    /// still queued.
    pub acked: Ticket,
    /// The highest renewal number that the session has received.
    pub number: RenewalNumber,
}

impl LockTable {
    /// A lock, with at most `max` holders and `max` waiters. A free lock has none.
    pub fn get(&self, name: &str, max: usize) -> LockView {
        self.get_after(name, Token::default(), 0, max)
    }

    /// Like [`get`](Self::get), but returns only holders with a fencing token above `token`, and
    /// waiters behind `position`. Skipping an entry takes about a nanosecond.
    pub fn get_after(&self, name: &str, token: Token, position: u32, max: usize) -> LockView {
        let Some(lock) = self.locks.get(name) else {
            return LockView::default();
        };

        let first = lock.first_holder_not(|holder| self.request(holder).token() <= Some(token));
        let holders = first
            .into_iter()
            .flat_map(|first| lock.holders().skip_while(move |holder| *holder < first));
        let holders = holders.take(max).filter_map(|holder| self.holder_view(holder));

        let remaining = lock.queue().len().saturating_sub(position as usize);
        let queue =
            lock.queue().iter().enumerate().skip(position as usize).take(max.min(remaining));
        let waiters = queue.filter_map(|(ahead, waiter)| self.waiter_view(waiter, ahead));

        LockView {
            holders: holders.collect(),
            holder_count: saturated(lock.holder_count()),
            waiters: waiters.collect(),
            queue_length: saturated(lock.queue().len()),
        }
    }

    /// A lock with at most `max` of its newest holders, and no waiters. The counts still include
    /// all holders and waiters.
    pub fn get_newest(&self, name: &str, max: usize) -> LockView {
        let Some(lock) = self.locks.get(name) else {
            return LockView::default();
        };
        let mut holders: Vec<_> = lock.holders().rev().take(max).collect();
        holders.reverse();
        LockView {
            holders: holders.into_iter().filter_map(|holder| self.holder_view(holder)).collect(),
            holder_count: saturated(lock.holder_count()),
            queue_length: saturated(lock.queue().len()),
            ..Default::default()
        }
    }

    /// A lock with only the holder that has this token, if there is one.
    pub fn get_under(&self, name: &str, token: Token) -> LockView {
        let Ok(name) = Name::new(name) else { return LockView::default() };
        let holder = self.holder_under(&name, token).and_then(|holder| self.holder_view(holder));
        LockView {
            holder_count: u32::from(holder.is_some()),
            holders: holder.into_iter().collect(),
            ..Default::default()
        }
    }

    /// Lists at most `max` locks whose names begin with `prefix`, in name order, starting after the
    /// name `after`.
    pub fn list(&self, prefix: &str, after: Option<&str>, max: usize) -> Vec<LockLine> {
        let found = self.with_prefix(prefix, after).take(max);
        found.filter_map(|(name, lock)| self.summary(name, lock)).collect()
    }

    /// Like [`list`](Self::list), but returns only locks held by an owner whose name begins with
    /// `holder`. Only a lock's newest 64 holders are checked, so a lock with more holders is always
    /// listed, in case an older one matches.
    ///
    /// Scans at most `max` locks. If more remain, also returns the last name scanned,
    /// for pagination.
    pub fn list_held_by(
        &self,
        holder: &str,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> (Vec<LockLine>, Option<Name>) {
        let mut locks = self.with_prefix(prefix, after);
        let looked_at: Vec<_> = locks.by_ref().take(max).collect();
        let has_more = locks.next().is_some();
        let last = if has_more { looked_at.last().map(|(name, _)| (*name).clone()) } else { None };

        let matches_owner = |sequence| {
            let session = self.sessions.get(self.request(sequence).session);
            session.is_some_and(|session| session.owner.as_str().starts_with(holder))
        };
        let held = looked_at.into_iter().filter_map(|(name, lock)| {
            let line = self.summary(name, lock)?;
            let mut newest = lock.holders().rev().take(HOLDERS_COMPARED);
            match newest.find(|holder| matches_owner(*holder)) {
                Some(matching) => Some(LockLine { holder: self.holder_view(matching), ..line }),
                None if line.holder_count as usize > HOLDERS_COMPARED => Some(line),
                None => None,
            }
        });
        (held.collect(), last)
    }

    /// The lock names that begin with `prefix`, in order, starting after the name `after`.
    pub fn names<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a Name> {
        self.with_prefix(prefix, after).map(|(name, _)| name)
    }

    fn with_prefix<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&str>,
    ) -> impl Iterator<Item = (&'a Name, &'a Lock)> {
        let from = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let locks = self.locks.range::<str, _>((from, Bound::Unbounded));
        locks.take_while(move |(name, _)| name.as_str().starts_with(prefix))
    }

    /// The longest TTL of any session, excluding done marks. Scans all sessions.
    pub fn longest_ttl(&self) -> Ttl {
        let sessions = self.sessions.iter().map(|(_, session)| session);
        let with_client = sessions.filter(|session| !matches!(session.kind, SessionKind::Done));
        with_client.map(|session| session.ttl).max().unwrap_or_default()
    }

    /// Whether a session exists and this is its secret.
    pub fn is_session(&self, session: SessionId, secret: &Secret) -> bool {
        self.stream(session).is_some_and(|stream| stream.secret.matches(secret))
    }

    /// Whether this command is a retry of a lock or session request that the table has
    /// already seen.
    pub fn is_repeat(&self, command: &Command) -> bool {
        match command {
            Command::Open { secret, .. } => self.secrets.contains_key(secret),
            Command::Acquire { session, ticket, .. } => !self.is_new(*session, *ticket),
            Command::UnaryLock { owner, name, request_id, .. } => {
                let key = UnaryKey {
                    name: name.clone(),
                    owner: owner.clone(),
                    request_id: request_id.clone(),
                };
                self.unary.get(&key).is_some()
            }
            _ => false,
        }
    }

    /// The locks that a ticket holds or waits for, and its mode. `None` if the ticket is unknown
    /// or finished.
    pub fn locks_of(&self, session: SessionId, ticket: Ticket) -> Option<(&[Name], LockMode)> {
        let request = self.request(self.live.get(session, ticket)?);
        Some((request.names.as_slice(), request.mode))
    }

    /// How many requests wait for a lock. Can be called in the middle of a batch.
    pub fn queue_length(&self, name: &Name) -> usize {
        if self.waiters == 0 {
            0
        } else {
            self.locks.get(name).map_or(0, |lock| lock.queue().len())
        }
    }

    /// If this command releases a unary lock, the session of the first waiter. Can be called in the
    /// middle of a batch.
    pub fn successor(&self, command: &Command) -> Option<SessionId> {
        let Command::UnaryUnlock { owner, name, request_id, token, keep: None } = command else {
            return None;
        };
        if self.waiters == 0 {
            return None;
        }
        let waiter = self.locks.get(name)?.queue().first()?;

        let key = || UnaryKey {
            name: name.clone(),
            owner: owner.clone(),
            request_id: request_id.clone(),
        };
        let releases = match token {
            Some(token) => self.holder_under(name, *token).is_some(),
            None => self.unary.held.contains_key(&key()),
        };
        releases.then(|| self.request(waiter).session)
    }

    /// The state of a session. Takes time proportional to its number of tickets, plus the time to
    /// compute each queue position.
    pub fn resume(&self, session: SessionId) -> Option<SessionView> {
        let stream = self.stream(session)?;

        let mut held = Vec::new();
        let mut revoked = Vec::new();
        let mut queued = Vec::new();
        for (ticket, sequence) in self.live.of(session) {
            if self.revocations.get(sequence).is_some() {
                let name = &self.request(sequence).names.as_slice()[0];
                revoked.push(self.revoked_hold(name, sequence));
            }
            match self.request(sequence).token() {
                Some(token) => held.push((ticket, token)),
                None => queued.push((ticket, self.queue_position(sequence))),
            }
        }

        let finished =
            self.finished.range((session, stream.acked)..=(session, Ticket::new(u64::MAX)));
        let finished = finished.map(|((_, ticket), _)| ticket).collect();

        Some(SessionView {
            held,
            revoked,
            queued,
            finished,
            acked: stream.acked,
            number: stream.number,
        })
    }

    fn summary(&self, name: &Name, lock: &Lock) -> Option<LockLine> {
        let first = lock.first_holder().or_else(|| lock.queue().first())?;
        let age = |sequence| self.now().since(self.request(sequence).state.since());
        Some(LockLine {
            name: name.clone(),
            holder: self.holder_latest(lock).and_then(|holder| self.holder_view(holder)),
            mode: self.request(first).mode,
            holder_count: saturated(lock.holder_count()),
            queue_length: saturated(lock.queue().len()),
            longest_held_ms: lock.first_holder().map_or(0, age),
            waiting_ms: lock.queue().first().map_or(0, age),
        })
    }

    fn holder_view(&self, sequence: Sequence) -> Option<HolderView> {
        let request = self.request(sequence);
        let session = self.sessions.get(request.session)?;
        Some(HolderView {
            owner: session.owner.clone(),
            token: request.token()?,
            remaining_ms: self.lease_left_ms(sequence),
            ttl: session.ttl,
            held_ms: self.now().since(request.state.since()),
            mode: request.mode,
            metadata: request.metadata.clone(),
            run: request.run.as_deref().copied(),
            is_done: matches!(session.kind, SessionKind::Done),
            revocation: self.revocations.get(sequence).map(|revoked| revoked.revocation.clone()),
        })
    }

    /// Like `held_for_ms`, but ignores a confirmation deadline that the client has met. Outcomes
    /// must keep using `held_for_ms`, because they are part of the fingerprint.
    fn lease_left_ms(&self, sequence: Sequence) -> u64 {
        let request = self.request(sequence);
        if !self.is_confirmed(request) {
            return self.held_for_ms(request);
        }
        let left = self.remaining_ms(request.session);
        self.revocations
            .get(sequence)
            .map_or(left, |revoked| left.min(revoked.ends.since(self.now())))
    }

    fn waiter_view(&self, sequence: Sequence, ahead: usize) -> Option<WaiterView> {
        let request = self.request(sequence);
        Some(WaiterView {
            owner: self.owner(request)?,
            place: saturated(ahead + 1),
            waiting_ms: self.now().since(request.state.since()),
            mode: request.mode,
        })
    }

    /// A request's owner. `None` only in the middle of a batch that is ending the
    /// request's session.
    pub(super) fn owner(&self, request: &Request) -> Option<Owner> {
        Some(self.sessions.get(request.session)?.owner.clone())
    }
}
