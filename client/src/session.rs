//! One session, as a state machine: attached to a stream or not, its lease, its tickets.
//!
//! No I/O: the keeper passes in the time, the numbers and the answers, and sends the operations. This file does not know the
//! stream.
//!
//! - When the cluster ends a session, or its local deadline passes, its locks are lost for ever. But the time of the cluster stands
//!   still during an outage, so it may still hold them. Then the session is resumed once more, only to be closed: see
//!   [`ClientSession::left_behind`].
//! - Except for the open or resume, operations are sent only while the session is attached. Those that an outage lost are
//!   created again from the answer to the resume.

mod end;
mod idle;

use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::v1::{self, session_op::Op};
use tokio::time::Instant;

use crate::environment::LeaseClock;
use crate::lease::{BootTime, Lease, LeaseCell, LeaseTerms, Now, RenewalResponse, answer_limit};
use crate::tickets::{AcquireId, BUSY_LIMIT, Effect, Effects, LockEnd, RETRY_PAUSE, Tickets};
use crate::wire::{
    Attachment, Key, LockArguments, Number, OpError, Resumed, SessionId, SessionSecret, Ticket,
    TicketResponse, WaitLimit, millis,
};
use end::HoldLimit;

/// Shortest time limit for the answer to a close, and to an attachment (open or resume) without a held lock: enough for slow
/// links and an election.
const ATTACH_LIMIT_MIN: Duration = Duration::from_secs(1);

/// Longest time limit for these answers, however long the TTL: a caller waits, and another endpoint may answer.
const ATTACH_LIMIT_MAX: Duration = Duration::from_secs(2);

/// An answer gets at least this many times the usual latency, however little of the lease is left. With less, the client would
/// leave every server just before its answer. Through a follower, an answer takes up to three times as long as from a nearby leader.
const LATENCY_FACTOR: u32 = 4;

/// Longest renewal interval while a session waits for a lock. After a wait, the cluster first grants a lock for only ten
/// seconds, because the client may be gone. This leaves time for three renewals.
const RENEWAL_INTERVAL_WAITING: Duration = Duration::from_secs(3);

/// Longest renewal interval after such a grant, until the cluster has applied a renewal. Only then does the lock survive an
/// outage. One renewal covers all locks granted before it, so a busy lock costs no extra message.
const RENEWAL_INTERVAL_GRANTED: Duration = Duration::from_millis(500);

/// The session is over: its guards are lost.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Over;

#[derive(Debug, PartialEq)]
enum Stage {
    Detached,
    /// With the parts of the answer to a resume that have arrived.
    Attaching(Resumed),
    Attached,
}

/// Which locks use the lease of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseUse {
    /// All locks with the same terms. The lease is renewed as long as the session is used.
    Shared,
    /// One lock that its caller renews. The client renews it only while it waits for the lock, once at the grant, and when the
    /// caller asks for it.
    Own,
    /// One lock with a maximum hold time. The lease is renewed like a shared one until then.
    Private,
}

pub(crate) struct ClientSession {
    pub kind: LeaseUse,
    pub tickets: Tickets,
    secret: SessionSecret,
    owner: Arc<str>,
    clock: LeaseClock,
    id: Option<SessionId>,
    stage: Stage,
    lease: Lease,
    /// Number of known endpoints, which share the time that is left of the lease.
    pub endpoints: u32,
    cell: Option<Arc<LeaseCell>>,
    /// The TTL was changed since the open. Every renewal names it, because the one with the change may have been lost.
    names_ttl: bool,
    renew_at: Option<Instant>,
    /// A renewal must be sent even in an own session: after the grant, for a caller, or after a refusal.
    owes_renewal: bool,
    /// Callers that wait for a renewal, with its number once it is queued.
    extends: Vec<(AcquireId, Option<Number>)>,
    answer_by: Option<Instant>,
    /// `answer_by` has been postponed for a busy cluster.
    has_waited_longer: bool,
    /// The leader has been busy since then.
    busy_since: Option<Instant>,
    attach_at: Option<Instant>,
    attached_at: Option<Instant>,
    /// Until then the cluster may have this session, though no lease is known: its open was not answered, or it was lost.
    exists_until: Option<Instant>,
    idle_since: Option<Instant>,
    closing: CloseState,
    /// When to repeat a close that was refused.
    close_at: Option<Instant>,
    hold_limit: HoldLimit,
    /// Why the cluster last rejected a renewal or a resume, unless it has renewed the lease since.
    pub refusal: Option<OpError>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum CloseState {
    No,
    Wanted,
    Sent,
}

impl ClientSession {
    pub(crate) fn new(
        kind: LeaseUse,
        terms: LeaseTerms,
        secret: SessionSecret,
        owner: Arc<str>,
        clock: LeaseClock,
        endpoints: u32,
    ) -> ClientSession {
        ClientSession {
            kind,
            tickets: Tickets::default(),
            secret,
            owner,
            clock,
            id: None,
            stage: Stage::Detached,
            lease: Lease::new(terms),
            endpoints,
            cell: None,
            names_ttl: false,
            renew_at: None,
            owes_renewal: false,
            extends: Vec::new(),
            answer_by: None,
            has_waited_longer: false,
            busy_since: None,
            attach_at: None,
            attached_at: None,
            exists_until: None,
            idle_since: None,
            closing: CloseState::No,
            close_at: None,
            hold_limit: HoldLimit::None,
            refusal: None,
        }
    }

    pub(crate) fn id(&self) -> Option<SessionId> {
        self.id
    }

    pub(crate) fn cell(&self) -> Option<&Arc<LeaseCell>> {
        self.cell.as_ref()
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.stage == Stage::Attached
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing != CloseState::No
    }

    pub(crate) fn holds_locks(&self) -> bool {
        self.tickets.held() > 0
    }

    pub(crate) fn remaining(&self, now: Now) -> Option<Duration> {
        self.lease.deadline().map(|deadline| now.boot.until(deadline))
    }

    // ------------------------------------------------------------------------------------------- time limits

    fn answer_limit(&self, now: Now) -> Duration {
        let attainable =
            (self.lease.latency() * LATENCY_FACTOR).min(ATTACH_LIMIT_MAX).min(self.lease.ttl / 3);
        answer_limit(self.lease.ttl, self.remaining(now), self.endpoints).max(attainable)
    }

    /// How long an attachment may stay unanswered.
    pub(crate) fn attach_limit(&self, now: Now) -> Duration {
        if self.holds_locks() {
            self.answer_limit(now).min(ATTACH_LIMIT_MAX)
        } else {
            self.unhurried_limit(now)
        }
    }

    fn unhurried_limit(&self, now: Now) -> Duration {
        self.answer_limit(now).clamp(ATTACH_LIMIT_MIN, ATTACH_LIMIT_MAX)
    }

    /// Pause before a refused operation is sent again: as long as the server asks, but only a part of the remaining lease.
    fn pause(&self, now: Now, error: &OpError) -> Duration {
        let pause = error.retry_after.unwrap_or(RETRY_PAUSE);
        self.remaining(now).map_or(pause, |left| pause.min((left / 4).max(RETRY_PAUSE)))
    }

    /// An operation was refused for now. "Busy" from a leader counts as an answer, and the client stays there for a while. If
    /// the server has no path to a leader, the time limit for an answer continues.
    fn note_refusal(&mut self, now: Now, error: &OpError) {
        self.refusal = Some(error.clone());
        if !error.is_misplaced() {
            let since = *self.busy_since.get_or_insert(now.at);
            let share = self.remaining(now).map_or(BUSY_LIMIT, |left| left / (self.endpoints + 1));
            self.answer_by = Some(since + BUSY_LIMIT.min(share));
        }
    }

    /// An operation is being sent. This does not extend the time limit of earlier ones.
    fn expect_answer(&mut self, now: Now, limit: Duration) {
        let by = now.at + limit;
        self.answer_by = Some(self.answer_by.map_or(by, |before| before.min(by)));
    }

    /// No answer is missing any more.
    fn note_answer(&mut self) {
        self.answer_by = None;
        self.has_waited_longer = false;
        self.busy_since = None;
    }

    // ------------------------------------------------------------------------------------------- attachment

    /// A stream was opened. Returns the open or resume to send first.
    pub(crate) fn attach(&mut self, now: Now, key: Key, number: Number, attachment: Attachment) -> Op {
        let limit = self.attach_limit(now);
        self.expect_answer(now, limit);
        self.attach_at = None;
        self.attached_at = Some(now.at);
        if self.closing == CloseState::Sent {
            self.closing = CloseState::Wanted;
        }
        self.stage = Stage::Attaching(Resumed::default());
        let secret = self.secret.to_vec().into();
        match self.id {
            Some(session) => {
                self.tickets.resuming();
                let attachment = attachment.0;
                let (key, session) = (key.0, session.0);
                Op::Resume(v1::ResumeSession { key, session, secret, attachment, ..Default::default() })
            }
            None => {
                self.lease.queue(number, now.boot);
                self.renew_at = Some(now.at + self.renewal_interval());
                self.exists_until = Some(now.at + self.lease.asked_ttl());
                Op::Open(v1::OpenSession {
                    key: key.0,
                    secret,
                    owner: self.owner.to_string(),
                    ttl_ms: millis(self.lease.asked_ttl()),
                    number: number.0,
                    attachment: attachment.0,
                    unless_repeated: None,
                })
            }
        }
    }

    /// The stream has ended, or does not answer.
    pub(crate) fn detach(&mut self) {
        self.stage = Stage::Detached;
        self.note_answer();
        self.attach_at = None;
        if self.lease.is_unanswered() {
            self.set_at_risk(true);
        }
    }

    /// The attachment was refused for now.
    pub(crate) fn attach_later(&mut self, now: Now, error: &OpError) {
        self.stage = Stage::Detached;
        self.attach_at = Some(now.at + self.pause(now, error));
        self.note_refusal(now, error);
    }

    /// The cluster no longer knows the attachment: resume on the same stream. At once, unless that was just done.
    pub(crate) fn attach_again(&mut self, now: Now) {
        if self.stage == Stage::Attached {
            self.stage = Stage::Detached;
            let earliest = self.attached_at.map_or(now.at, |at| at + RETRY_PAUSE);
            self.attach_at = Some(earliest.max(now.at));
            self.answer_by = None;
        }
    }

    /// Whether to send an open or resume now: the session is new, or the pause after a refusal is over.
    pub(crate) fn wants_attachment(&self, now: Now) -> bool {
        self.stage == Stage::Detached && self.attach_at.is_none_or(|at| at <= now.at)
    }

    pub(crate) fn opened(&mut self, now: Now, session: SessionId, number: Number) -> Result<(), Over> {
        self.id = Some(session);
        self.stage = Stage::Attached;
        self.note_answer();
        match self.lease.answered(number, now.boot) {
            RenewalResponse::Until(deadline) => {
                self.cell = Some(Arc::new(LeaseCell::new(self.clock.clone(), deadline)));
                Ok(())
            }
            // The answer is too late, or its number is unknown here: there is no valid lease.
            RenewalResponse::Late | RenewalResponse::Known => Err(Over),
        }
    }

    /// One part of the answer to a resume; the effects come with the last.
    pub(crate) fn resumed(
        &mut self,
        now: Now,
        part: Resumed,
        more: bool,
        effects: &mut Effects,
    ) -> Result<(), Over> {
        // Without an ID, an open awaits its answer, and this is none.
        let (Some(_), Stage::Attaching(whole)) = (self.id, &mut self.stage) else { return Ok(()) };
        whole.held.extend(part.held);
        whole.queued.extend(part.queued);
        whole.finished.extend(part.finished);
        (whole.acked, whole.number) = (part.acked, part.number);
        if more {
            return Ok(());
        }
        let whole = std::mem::take(whole);
        self.stage = Stage::Attached;
        self.note_answer();
        self.renewed(now, whole.number, effects)?;
        if self.lease.is_unanswered() {
            self.renew_at = Some(now.at);
        }
        self.tickets.resumed(&whole, effects);
        Ok(())
    }

    // ------------------------------------------------------------------------------------------- lease

    pub(crate) fn wants_renewal(&self, now: Now) -> bool {
        self.is_attached()
            && !self.is_closing()
            && self.is_renewed()
            && (self.renew_at.is_some_and(|at| at <= now.at) || self.is_renewal_late(now))
    }

    /// Timers stop while the machine is suspended, but the lease does not. So a renewal can be due before its timer fires. At
    /// half of the TTL, a renewal should always be under way.
    fn is_renewal_late(&self, now: Now) -> bool {
        let is_low = self.remaining(now).is_some_and(|left| left < self.lease.ttl / 2);
        is_low && !self.lease.is_unanswered()
    }

    fn is_renewed(&self) -> bool {
        if self.is_overdue() {
            return false;
        }
        self.kind != LeaseUse::Own
            || self.owes_renewal
            || self.tickets.is_asking()
            || self.tickets.is_unconfirmed()
            || !self.extends.is_empty()
    }

    pub(crate) fn renew_now(&mut self, now: Now) {
        self.renew_at = Some(now.at);
        self.owes_renewal = true;
    }

    /// A caller wants a new TTL; on a lease that the client renews, it is only raised.
    pub(crate) fn extend(&mut self, now: Now, request: AcquireId, ttl: Duration) {
        let ttl = if self.kind != LeaseUse::Own { ttl.max(self.lease.ttl) } else { ttl };
        self.names_ttl |= ttl != self.lease.ttl;
        self.lease.ttl = ttl;
        self.extends.push((request, None));
        self.renew_now(now);
    }

    pub(crate) fn forget_extend(&mut self, request: AcquireId) {
        self.extends.retain(|&(extend, _)| extend != request);
    }

    pub(crate) fn take_extends(&mut self) -> Vec<AcquireId> {
        std::mem::take(&mut self.extends).into_iter().map(|(request, _)| request).collect()
    }

    /// A renewal under `number` is queued now, the next is due `pause` later. Returns the TTL that the renewal must name.
    pub(crate) fn renew(&mut self, now: Now, number: Number, pause: Duration) -> Option<Duration> {
        if let (Some(deadline), Some(cell)) = (self.lease.queue(number, now.boot), &self.cell) {
            cell.set(deadline);
        }
        for (_, queued) in &mut self.extends {
            queued.get_or_insert(number);
        }
        self.renew_at = Some(now.at + pause);
        let limit = self.answer_limit(now);
        self.expect_answer(now, limit);
        self.names_ttl.then_some(self.lease.asked_ttl())
    }

    /// Time between two renewals.
    pub(crate) fn renewal_interval(&self) -> Duration {
        let at_most = match (self.tickets.is_unconfirmed(), self.tickets.is_queued()) {
            (true, _) => RENEWAL_INTERVAL_GRANTED,
            (false, true) => RENEWAL_INTERVAL_WAITING,
            (false, false) => Duration::MAX,
        };
        at_most.min(self.lease.ttl / 3)
    }

    /// The cluster has applied the renewals up to `number`. This answer counts on every stream.
    pub(crate) fn renewed(&mut self, now: Now, number: Number, effects: &mut Effects) -> Result<(), Over> {
        match self.lease.answered(number, now.boot) {
            RenewalResponse::Late => return Err(Over),
            RenewalResponse::Known => return Ok(()),
            RenewalResponse::Until(deadline) => {
                let cell = self.cell.as_ref().expect("a session that renews was opened");
                // A guard saw the old deadline pass and closed the cell: the lock is lost, whatever this answer allows.
                if !cell.set(deadline) {
                    return Err(Over);
                }
            }
        }
        self.refusal = None;
        let was_unconfirmed = self.tickets.is_unconfirmed();
        self.tickets.confirm(number, now.boot, effects);
        if was_unconfirmed && !self.tickets.is_unconfirmed() {
            self.renew_at = Some(now.at + self.renewal_interval());
        }
        if self.lease.is_unanswered() {
            let limit = self.answer_limit(now);
            self.answer_by = self.answer_by.map(|_| now.at + limit);
        } else {
            self.note_answer();
            self.owes_renewal = false;
            self.set_at_risk(false);
        }
        let answered =
            self.extends.extract_if(.., |(_, queued)| queued.is_some_and(|queued| queued <= number));
        effects.extend(answered.map(|(request, _)| (request, Effect::Done)));
        Ok(())
    }

    /// The cluster ends the hold of a ticket with the lease that it had. The client counts on no more than the lease that it has now:
    /// it was told of this before any later renewal. Returns the request and the end of its lock, if it is held.
    pub(crate) fn revoked(&mut self, ticket: Ticket) -> Option<(AcquireId, BootTime)> {
        let (held_until, free_at) = (self.lease.deadline()?, self.lease.free_at()?);
        self.tickets.revoke(ticket, LockEnd { held_until, free_at })
    }

    /// The cluster refused the renewal. Returns the callers whose new TTL it does not allow; the last accepted TTL stays.
    pub(crate) fn renew_later(&mut self, now: Now, error: &OpError) -> Vec<AcquireId> {
        if self.is_closing() {
            self.close_later(now, error);
            return Vec::new();
        }
        let is_final = !error.is_transient() && error.retry_after.is_none();
        if is_final && self.lease.forget_ttl() {
            self.renew_now(now);
            self.note_answer();
            return self.take_extends();
        }
        self.renew_at = Some(now.at + self.pause(now, error));
        self.owes_renewal = true;
        self.set_at_risk(true);
        self.note_refusal(now, error);
        Vec::new()
    }

    fn set_at_risk(&self, at_risk: bool) {
        if let Some(cell) = &self.cell {
            cell.set_at_risk(at_risk);
        }
    }

    /// Whether the local deadline has passed. This check closes the cell, so no later answer can extend the lease.
    pub(crate) fn is_over(&self) -> bool {
        self.cell.as_ref().is_some_and(|cell| cell.remaining().is_none())
    }

    /// An answer on the stream is overdue.
    pub(crate) fn is_unanswered(&self, now: Now) -> bool {
        self.answer_by.is_some_and(|by| by <= now.at)
    }

    /// Marks the lease as at risk if a renewal is due but cannot be sent.
    pub(crate) fn note_risk(&self, now: Now) {
        if !self.is_attached() && self.is_renewed() && self.renew_at.is_some_and(|at| at <= now.at) {
            self.set_at_risk(true);
        }
    }

    // ------------------------------------------------------------------------------------------- requests

    pub(crate) fn acquire(
        &mut self,
        now: Now,
        request: AcquireId,
        lock: Arc<LockArguments>,
        wait: WaitLimit,
    ) {
        self.idle_since = None;
        self.tickets.acquire(request, lock, wait, now.boot);
    }

    pub(crate) fn outcome(
        &mut self,
        now: Now,
        ticket: Ticket,
        outcome: TicketResponse,
        effects: &mut Effects,
    ) {
        if let TicketResponse::Error(error) = &outcome {
            if error.is_not_attached() {
                self.attach_again(now);
            } else if ticket == Ticket::NONE {
                self.close_later(now, error);
            } else if error.is_busy() {
                // A renewal tells an overloaded leader from a partitioned one.
                self.renew_at = self.renew_at.map(|at| at.min(now.at + BUSY_LIMIT));
            }
        }
        let held = self.tickets.held();
        self.tickets.outcome(ticket, outcome, now, &self.lease, effects);
        // After the grant, only the caller renews an own session. This renewal lets the lock start with the whole TTL.
        // A private session may stop renewing soon, so it confirms a grant after a wait immediately.
        let confirms = self.kind == LeaseUse::Private && self.tickets.is_unconfirmed();
        if (self.kind == LeaseUse::Own || confirms) && self.tickets.held() > held {
            self.renew_now(now);
        }
        let renew_by = now.at + self.renewal_interval();
        self.renew_at = self.renew_at.map(|at| at.min(renew_by));
    }

    /// A request has no answer, though the stream works: it may have been lost between the server and the leader.
    pub(crate) fn misses_an_answer(&self, now: Now) -> bool {
        self.is_attached()
            && (!self.is_closing() || self.must_stay_open())
            && self.tickets.answer_by().is_some_and(|by| by <= now.at)
    }

    /// Adds the operations to send now, except renewals.
    pub(crate) fn take_ops(&mut self, now: Now, ops: &mut Vec<Op>) {
        let (Stage::Attached, Some(session)) = (&self.stage, self.id) else { return };
        match self.closing {
            CloseState::No => self.tickets.take_ops(session, now.at, ops),
            // The end of the session would free the lock.
            CloseState::Wanted if self.must_stay_open() => self.tickets.take_ops(session, now.at, ops),
            CloseState::Wanted if self.close_at.is_none_or(|at| at <= now.at) => {
                // Send the releases first; their answers may still come.
                self.tickets.take_ops(session, now.at, ops);
                ops.push(Op::Close(v1::CloseSession { session: session.0 }));
                self.closing = CloseState::Sent;
                self.close_at = None;
                let limit = self.unhurried_limit(now);
                self.expect_answer(now, limit);
            }
            CloseState::Wanted | CloseState::Sent => {}
        }
    }

    /// When the next action of this session is due.
    pub(crate) fn wakes_at(&self, now: Now) -> Option<Instant> {
        let is_attached = self.is_attached();
        let is_closing = self.is_closing();
        let all = [
            self.remaining(now).map(|remaining| now.at + remaining),
            self.tickets.ends_at().map(|until| now.at + now.boot.until(until)),
            self.hold_ends_at().map(|until| now.at + now.boot.until(until)),
            self.tickets.wakes_at().filter(|_| is_attached && (!is_closing || self.must_stay_open())),
            // While the session is detached, this only marks the lease as at risk, once.
            self.renew_at
                .filter(|&at| if is_attached { !is_closing } else { at > now.at })
                .filter(|_| self.is_renewed()),
            self.answer_by,
            self.attach_at,
            self.idle_since.filter(|_| !is_closing).map(|since| since + self.lease.ttl),
            self.close_at.filter(|_| is_attached),
            self.exists_until.filter(|&until| is_closing && self.cell.is_none() && until > now.at),
        ];
        all.into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests;
