//! Decides whether a request can be granted, and grants released locks to waiters. Immediate grants
//! of free locks are in `tickets.rs` and `unary.rs`.
//!
//! A request is granted when, on each of its locks, it is compatible with the holders and no
//! earlier request is waiting. A request for several locks joins all their queues together, and
//! holds none of the locks while it waits. The oldest waiter in the table is therefore first in
//! each of its queues, so waiters cannot deadlock each other. Shared requests never overtake an
//! exclusive waiter, so it cannot starve.
//!
//! The table never scans for grantable requests. When a holder or the first waiter leaves a lock,
//! the head of the queue becomes a *candidate*. Candidates are checked in arrival order. The work
//! is split into small units, and each call of `LockTable::step` runs a limited number of them. So
//! even ending a session with a million locks does not block the thread. The order of the units
//! does not depend on that limit.

use std::collections::BTreeSet;

use super::{HoldEnd, LockTable};
use crate::limits::check_len;
use crate::lock::Lock;
use crate::outcome::{Contention, ContentionKind, EndCause, Event, Output};
use crate::session::{PrincipalId, Request, RequestState, SessionKind};
use crate::types::{
    ClusterTime, LockMode, Metadata, Name, Owner, Rejection, ScheduledRun, Sequence, SessionId,
    Ticket, Token,
};

/// A denied request is told which holder's lease expires last. Only this many of the newest holders
/// are compared. Otherwise each denial would take time proportional to the number of holders of a
/// shared lock.
pub(super) const HOLDERS_COMPARED: usize = 64;

/// What blocks a request.
pub(crate) struct Obstacle<'a> {
    pub(crate) kind: ContentionKind,
    name: &'a Name,
    lock: &'a Lock,
}

/// A session that has been removed, but whose requests are still being cleaned up.
#[derive(Clone, Debug)]
pub(crate) struct EndingSession {
    pub(crate) id: SessionId,
    pub(crate) owner: Owner,
    pub(crate) principal: PrincipalId,
    pub(crate) cause: EndCause,
}

/// A lock that was just marked done, and whose waiters are still being notified.
#[derive(Debug)]
pub(crate) struct NewDoneMark {
    pub(crate) name: Name,
    /// When the holder that did the work was granted the lock.
    pub(crate) granted: ClusterTime,
    /// The last waiter that was left in the queue, because it is the next run of a periodic job
    /// (see `done.rs`). All other waiters are removed as they are notified, so the next one to
    /// process is the first after this one.
    pub(crate) last_due: Option<Sequence>,
}

/// Pending work caused by the last renewal, deadline or command. It is completed before the next
/// one is processed.
#[derive(Debug, Default)]
pub(crate) struct FollowUpWork {
    /// A removed session whose requests are being removed.
    pub(crate) ending: Option<EndingSession>,
    /// A new done mark whose waiters are being notified.
    pub(crate) new_done_mark: Option<NewDoneMark>,
    /// A session that was renewed after its deadline had passed. Its waiters could not be granted
    /// in between, so its requests are being checked again. The ticket says where to continue.
    pub(crate) rechecking: Option<(SessionId, Ticket)>,
    /// A session whose finished and acknowledged tickets are being removed.
    pub(crate) forgetting: Option<SessionId>,
    /// Requests that may be grantable.
    pub(crate) candidates: BTreeSet<Sequence>,
}

impl FollowUpWork {
    pub(crate) fn is_empty(&self) -> bool {
        self.ending.is_none()
            && self.new_done_mark.is_none()
            && self.rechecking.is_none()
            && self.forgetting.is_none()
            && self.candidates.is_empty()
    }
}

impl LockTable {
    /// Finds the lock that blocks a request: the first that is marked done, or else the first that
    /// is unavailable. `queued` is the request's sequence number if it is already queued.
    pub(crate) fn obstacle<'a>(
        &'a self,
        names: &'a [Name],
        mode: LockMode,
        queued: Option<Sequence>,
    ) -> Option<Obstacle<'a>> {
        let mut obstacles = names.iter().filter_map(move |name| {
            let lock = self.locks.get(name)?;
            let head = lock.queue().first();
            let kind = if !self.is_compatible(lock, mode) {
                if self.is_done(lock) { ContentionKind::Done } else { ContentionKind::Held }
            } else if head.is_some() && head != queued {
                ContentionKind::QueuedBehind
            } else {
                return None;
            };
            Some(Obstacle { kind, name, lock })
        });

        let first = obstacles.next()?;
        // A done mark takes precedence, because it makes waiting for the other locks pointless.
        match obstacles.find(|obstacle| obstacle.kind == ContentionKind::Done) {
            Some(done) if first.kind != ContentionKind::Done => Some(done),
            _ => Some(first),
        }
    }

    /// Whether a request with this mode is compatible with the current holders.
    pub(crate) fn is_compatible(&self, lock: &Lock, mode: LockMode) -> bool {
        let Some(holder) = lock.first_holder() else {
            return true;
        };
        match (self.request(holder).mode, mode) {
            (LockMode::Shared, LockMode::Shared) => true,
            (LockMode::Permits { permits, .. }, LockMode::Permits { permits: more, capacity }) => {
                let held = lock.expanded().map_or(permits, |expanded| expanded.permits_held);
                held.checked_add(more).is_some_and(|sum| sum <= capacity)
            }
            (_, _) => false,
        }
    }

    /// Describes an obstacle for the client. `run` is set if the blocked request is a run of a
    /// periodic job.
    pub(crate) fn contention(
        &self,
        obstacle: &Obstacle<'_>,
        run: Option<&ScheduledRun>,
    ) -> Contention {
        let Obstacle { kind, name, lock } = obstacle;
        let by = match kind {
            ContentionKind::Held | ContentionKind::Done => {
                self.holder_latest(lock).expect("a held lock has a holder")
            }
            ContentionKind::QueuedBehind => lock.queue().first().expect("an earlier waiter exists"),
        };
        Contention {
            last_run_ms: self.last_run_ms(name, run),
            ..self.contention_by(*kind, name, lock, by)
        }
    }

    /// Describes the holder of a lock for the client; `None` if there is no holder.
    pub(crate) fn holder_contention(&self, name: &Name) -> Option<Contention> {
        let lock = self.locks.get(name)?;
        let holder = self.holder_latest(lock)?;
        let kind = if self.is_done(lock) { ContentionKind::Done } else { ContentionKind::Held };
        Some(self.contention_by(kind, name, lock, holder))
    }

    /// The holder whose lease expires last, among the newest [`HOLDERS_COMPARED`].
    pub(crate) fn holder_latest(&self, lock: &Lock) -> Option<Sequence> {
        let newest = lock.holders().rev().take(HOLDERS_COMPARED);
        newest.max_by_key(|holder| {
            let session = self.sessions.get(self.request(*holder).session);
            session.map(|session| session.deadline)
        })
    }

    fn contention_by(
        &self,
        kind: ContentionKind,
        name: &Name,
        lock: &Lock,
        by: Sequence,
    ) -> Contention {
        let request = self.request(by);
        Contention {
            kind,
            name: name.clone(),
            owner: self.session(request.session).owner.clone(),
            token: request.token(),
            remaining_ms: self.held_for_ms(request),
            holder_count: saturated(lock.holder_count()),
            queue_length: saturated(lock.queue().len()),
            metadata: if kind == ContentionKind::Done {
                request.metadata.clone()
            } else {
                Metadata::default()
            },
            last_run_ms: 0,
        }
    }

    /// A waiter's queue position, where 1 is next. For a request with multiple locks, the highest
    /// of its positions.
    pub(crate) fn queue_position(&self, sequence: Sequence) -> u32 {
        let names = self.request(sequence).names.as_slice().iter();
        let ranks = names.filter_map(|name| Some(self.locks.get(name)?.queue().rank(sequence)));
        saturated(ranks.max().unwrap_or(0)).saturating_add(1)
    }

    /// The fencing token for the next grant.
    pub(crate) fn next_token(&self) -> Result<Token, Rejection> {
        let used_up = Rejection::LimitReached { what: "tokens", max: u64::MAX };
        self.header.token_last.next().ok_or(used_up)
    }

    /// Validates the arguments of a new request against the limits.
    pub(crate) fn check_arguments(
        &self,
        names: &[Name],
        mode: LockMode,
        metadata: &Metadata,
    ) -> Result<(), Rejection> {
        let limits = self.limits();
        if names.len() as u64 > limits.names_per_request_max {
            let problem = format!(
                "must contain at most {1} lock names, got {0}",
                names.len(),
                limits.names_per_request_max
            );
            return Err(Rejection::invalid("names", problem));
        }

        for name in names {
            check_len("name", name.as_bytes().len() as u64, limits.name_bytes_max)?;
        }
        self.check_metadata(metadata)?;

        match mode {
            LockMode::Exclusive | LockMode::Shared => Ok(()),
            LockMode::Permits { permits, capacity } if (1..=capacity).contains(&permits) => Ok(()),
            LockMode::Permits { permits, capacity } => {
                let problem =
                    format!("must be between 1 and the capacity ({capacity}), got {permits}");
                Err(Rejection::invalid("permits", problem))
            }
        }
    }

    pub(crate) fn check_metadata(&self, metadata: &Metadata) -> Result<(), Rejection> {
        check_len("metadata", metadata.byte_count(), self.limits().metadata_bytes_max)
    }

    /// Checks that the limits allow one more request from a session that already holds or waits for
    /// `lock_count` locks.
    pub(crate) fn check_room(&self, lock_count: u64, names: &[Name]) -> Result<(), Rejection> {
        self.check_memory()?;

        let limits = self.limits();
        let max = limits.locks_per_session_max;
        if lock_count.saturating_add(names.len() as u64) > max {
            return Err(Rejection::LimitReached { what: "locks per session", max });
        }

        let max = limits.locks_max;
        if (self.locks.len() + names.len()) as u64 <= max {
            return Ok(()); // Within the limit even if all the locks are new.
        }
        let new = names.iter().filter(|name| !self.locks.contains_key(*name)).count();
        if new > 0 && (self.locks.len() + new) as u64 > max {
            return Err(Rejection::LimitReached { what: "locks", max });
        }
        Ok(())
    }

    /// Checks that there is room for one more waiter on each name.
    pub(crate) fn check_queues(&self, names: &[Name]) -> Result<(), Rejection> {
        let max = self.limits().waiters_per_lock_max;
        let mut locks = names.iter().filter_map(|name| self.locks.get(name));
        match locks.any(|lock| lock.queue().len() as u64 >= max) {
            true => Err(Rejection::QueueFull { max }),
            false => Ok(()),
        }
    }

    pub(crate) fn request(&self, sequence: Sequence) -> &Request {
        self.requests.get(sequence).expect("locks and tickets name requests that exist")
    }

    // -------------------------------------------------------------------- after a lock is released

    /// Does the next unit of work and returns its cost; `None` when there is none.
    ///
    /// Completes all pending releases before granting anything, so that requests are granted in
    /// arrival order.
    pub(crate) fn work_unit(&mut self, out: &mut Vec<Output>) -> Option<usize> {
        if let Some(session) = self.work.ending.take() {
            return Some(self.free_next(session, out));
        }
        if let Some(new_done_mark) = self.work.new_done_mark.take() {
            self.notify_next_waiter(new_done_mark, out);
            return Some(1);
        }
        if let Some((session, from)) = self.work.rechecking {
            self.recheck_next(session, from);
            return Some(1);
        }
        if let Some(session) = self.work.forgetting {
            self.forget_next(session);
            return Some(1);
        }
        let candidate = self.work.candidates.pop_first()?;
        Some(self.try_grant(candidate, out))
    }

    /// Removes one more request or finished ticket of a removed session. When none is left, reports
    /// the end of the session.
    fn free_next(&mut self, session: EndingSession, out: &mut Vec<Output>) -> usize {
        let EndingSession { id, cause, .. } = session;
        let first = self.live.of(id).next();
        if let Some((_, sequence)) = first {
            let how = match cause {
                EndCause::Expired => HoldEnd::Expired,
                EndCause::Closed | EndCause::Revoked => HoldEnd::Released,
                EndCause::Reopened => HoldEnd::Reopened,
            };
            let names = self.remove_request(sequence, how, Some(&session)).names.as_slice().len();
            self.work.ending = Some(session);
            return names;
        }

        let tickets = (id, Ticket::default())..=(id, Ticket::new(u64::MAX));
        match self.finished.first_in(tickets) {
            Some(key) => {
                self.finished.remove(key);
                self.work.ending = Some(session);
            }
            None => out.push(Output::Event(Event::SessionEnded { session: id, cause })),
        }
        1
    }

    /// For a session that was renewed after its deadline, makes its next request a candidate for
    /// a grant.
    fn recheck_next(&mut self, session: SessionId, from: Ticket) {
        let next = self.live.from(session, from).next();
        self.work.rechecking = next.and_then(|(ticket, _)| Some((session, ticket.next()?)));
        self.work.candidates.extend(next.map(|(_, sequence)| sequence));
    }

    /// Forgets one more finished ticket that the client has acknowledged.
    fn forget_next(&mut self, session: SessionId) {
        let acked = self.stream(session).map_or(Ticket::default(), |stream| stream.acked);
        match self.finished.first_in((session, Ticket::default())..(session, acked)) {
            Some(key) => drop(self.finished.remove(key)),
            None => self.work.forgetting = None,
        }
    }

    /// Grants a candidate if nothing blocks it.
    fn try_grant(&mut self, sequence: Sequence, out: &mut Vec<Output>) -> usize {
        let Some(request) = self.requests.get(sequence) else {
            return 1;
        };
        let names = request.names.as_slice();
        let cost = names.len();
        if request.is_queued()
            && !self.is_overdue(request.session)
            && self.obstacle(names, request.mode, Some(sequence)).is_none()
            // Nothing is granted once the 64-bit fencing tokens are exhausted. That takes a
            // starting value close to `u64::MAX`.
            && let Ok(token) = self.next_token()
        {
            self.grant(sequence, token, out);
        }
        cost
    }

    /// Turns a waiter into a holder.
    fn grant(&mut self, sequence: Sequence, token: Token, out: &mut Vec<Output>) {
        self.header.token_last = token;

        let request = self.request(sequence);
        let Request { session, ticket, mode, state, .. } = *request;
        let names = request.names.clone();
        let now = self.header.now;
        let waited_ms = now.since(state.since());

        // The client may have died while it waited, so it may have to confirm the grant.
        let record = self.session(session);
        let is_unary = matches!(record.kind, SessionKind::Unary { .. });
        let unconfirmed_ms = record.unconfirmed_ms(now);
        let confirm_by = now.after(unconfirmed_ms);
        let renewal = match &record.kind {
            SessionKind::Stream(stream) if confirm_by < record.deadline => Some(stream.number),
            SessionKind::Stream(_) | SessionKind::Unary { .. } => None,
            SessionKind::Done => unreachable!("a done mark never waits"),
        };
        let principal = record.principal;

        self.set_state(sequence, RequestState::held(token, now, renewal.map(|_| confirm_by)));
        self.principals.granted(principal);
        self.note_wait(sequence, waited_ms);
        self.note_run_started(sequence);

        for name in names.as_slice() {
            self.note_change(name);
            let lock =
                self.locks.get_mut(name).expect("a waiter is in the queue of every lock it names");
            let waiting = lock.queue().len();
            lock.grow(|_| unreachable!("a lock with a waiter is already expanded"))
                .grant(sequence, mode);
            self.waited_for.changed(name, waiting, waiting - 1);
            self.work.candidates.extend(lock.queue().first());
            lock.shrink();
        }
        if is_unary {
            self.unary_granted(session);
        }

        let remaining_ms = match renewal {
            Some(_) => unconfirmed_ms,
            None => self.remaining_ms(session),
        };
        out.push(Output::Event(Event::Granted {
            session,
            ticket,
            token,
            remaining_ms,
            renewal,
            waited_ms,
        }));
    }
}

/// Converts to `u32`, saturating. Only for counts that are displayed.
pub(crate) fn saturated(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
