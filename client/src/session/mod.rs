//! The state machine of one session: its lease, its requests (tickets), and whether it is attached
//! to a stream.
//!
//! An *open* creates the session on the cluster, and a *resume* recovers its state after a
//! failover. Both *attach* the session to a stream. There is no I/O here: the keeper (the client's
//! background thread) passes in the time and the responses, and sends the resulting operations.
//!
//! - When the cluster ends a session or its local deadline passes, its locks are permanently lost.
//!   The cluster's clock stops during an outage, though, so the cluster may still consider the
//!   locks held. The client then resumes the session once more, only to close it. See
//!   [`ClientSession::into_left_behind`].
//! - Only an attached session sends lock operations and renewals. The resume response shows which
//!   of them must be resent.

mod end;
pub(crate) mod hold;
mod idle;
pub(crate) mod lease;
pub(crate) mod tickets;

use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::v1::{self, session_op::Op};
use tokio::time::Instant;

use crate::net::wire::{
    Attachment, Key, LockArguments, Number, OpError, Resumed, SessionId, SessionSecret, Ticket,
    TicketResponse, WaitLimit, millis,
};
use crate::session::lease::{
    BootTime, Lease, LeaseCell, LeaseTerms, Now, RESPONSE_LIMIT_MAX, RenewalResponse,
    response_limit,
};
use crate::session::tickets::{BUSY_LIMIT, CallId, Effect, Effects, LockEnd, RETRY_PAUSE, Tickets};
use crate::system::environment::LeaseClock;
use end::HoldLimit;

/// The minimum timeout for a close, and for an open or resume while no lock is held. Allows for
/// slow links and an election.
const ATTACH_LIMIT_MIN: Duration = Duration::from_secs(1);

/// The maximum timeout for a first open, a resume or a close, whatever the TTL: a caller is
/// waiting, and another endpoint may respond.
const ATTACH_LIMIT_MAX: Duration = Duration::from_secs(2);

/// The response timeout shrinks as the lease runs out, but not below this multiple of the usual
/// latency. Otherwise the client would abandon every server just before it responds. The factor
/// allows for failing over from a nearby leader to a follower, which can take three times as long.
const LATENCY_FACTOR: u32 = 4;

/// The maximum renewal interval while waiting for a lock. A waiter may have died, so its grant
/// lasts only ten seconds unless a later renewal *confirms* it. The client does not know when the
/// grant happened, so it counts those seconds from its last renewal before the grant. Frequent
/// renewals leave most of that time for confirming.
const RENEWAL_INTERVAL_WAITING: Duration = Duration::from_secs(3);

/// The maximum renewal interval while a grant is unconfirmed. It is short, because an outage before
/// the confirmation can lose the lock. It is not zero, so that one renewal can confirm many grants.
const RENEWAL_INTERVAL_GRANTED: Duration = Duration::from_millis(500);

/// The session has expired, so its locks are lost.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct LeaseExpired;

#[derive(Debug, PartialEq)]
enum Stage {
    Detached,
    /// An open or resume is in flight. Holds the parts of the resume response received so far.
    Attaching(Resumed),
    Attached,
}

/// Which locks use the lease of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseUse {
    /// All locks with the same [`LeaseTerms`]. The lease is renewed as long as the session is used.
    Shared,
    /// One lock with `auto_renew(false)`. The lease is renewed only while waiting, once after the
    /// grant, and on `extend`.
    Manual,
    /// One lock at a time, whose lease is renewed automatically until its maximum hold time. Also a
    /// formerly shared session, which takes no further locks after `extend` has raised its TTL.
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
    /// The number of known endpoints. Response timeouts divide the remaining lease among them.
    pub endpoints: u32,
    cell: Option<Arc<LeaseCell>>,
    /// Whether the TTL has changed since the open. If so, every renewal includes it, in case an
    /// earlier renewal was lost.
    must_send_ttl: bool,
    renew_at: Option<Instant>,
    /// Whether a renewal is needed even without automatic renewal: after the grant, for `extend`,
    /// or after a rejection.
    owes_renewal: bool,
    /// The pending `extend` calls, each with the number of its renewal once that is queued.
    extends: Vec<(CallId, Option<Number>)>,
    response_by: Option<Instant>,
    /// Whether `response_by` has already been postponed for a busy cluster.
    has_waited_longer: bool,
    /// When the leader started rejecting this session's operations as busy.
    busy_since: Option<Instant>,
    /// The timeout of the last open that timed out, or zero.
    open_timed_out_after: Duration,
    attach_at: Option<Instant>,
    attached_at: Option<Instant>,
    /// Until when the session may exist on the cluster, and is therefore worth closing. Used only
    /// while the client has no lease for it: either the open got no response, or the lease has
    /// expired locally.
    exists_until: Option<Instant>,
    idle_since: Option<Instant>,
    closing: CloseState,
    /// When to retry a rejected close.
    close_at: Option<Instant>,
    hold_limit: HoldLimit,
    /// Whether a request got an error that is not transient. The client gives up on a release after
    /// two of those, so the cluster may have a lock that only closing the session frees.
    had_rejection: bool,
    /// Why the cluster last rejected a renewal or a resume, unless it has renewed the lease since.
    pub rejection: Option<OpError>,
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
            must_send_ttl: false,
            renew_at: None,
            owes_renewal: false,
            extends: Vec::new(),
            response_by: None,
            has_waited_longer: false,
            busy_since: None,
            open_timed_out_after: Duration::ZERO,
            attach_at: None,
            attached_at: None,
            exists_until: None,
            idle_since: None,
            closing: CloseState::No,
            close_at: None,
            hold_limit: HoldLimit::None,
            had_rejection: false,
            rejection: None,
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

    // --------------------------------------------------------------------------------- time limits

    fn response_limit(&self, now: Now) -> Duration {
        let attainable =
            (self.lease.latency() * LATENCY_FACTOR).min(ATTACH_LIMIT_MAX).min(self.lease.ttl / 3);
        response_limit(self.lease.ttl, self.remaining(now), self.endpoints).max(attainable)
    }

    /// How long to wait for the response to an open or resume.
    pub(crate) fn attach_limit(&self, now: Now) -> Duration {
        if self.holds_locks() {
            self.response_limit(now).min(ATTACH_LIMIT_MAX)
        } else if self.id.is_none() {
            // Each open needs its own commit, so on slow disks a retry succeeds only with
            // more time.
            self.unhurried_limit(now).max(2 * self.open_timed_out_after).min(RESPONSE_LIMIT_MAX)
        } else {
            self.unhurried_limit(now)
        }
    }

    fn unhurried_limit(&self, now: Now) -> Duration {
        self.response_limit(now).clamp(ATTACH_LIMIT_MIN, ATTACH_LIMIT_MAX)
    }

    /// The delay before retrying a rejected operation: what the server requested, capped at a
    /// quarter of the remaining lease. The cap is never below [`RETRY_PAUSE`].
    fn retry_delay(&self, now: Now, error: &OpError) -> Duration {
        let pause = error.retry_after.unwrap_or(RETRY_PAUSE);
        self.remaining(now).map_or(pause, |left| pause.min((left / 4).max(RETRY_PAUSE)))
    }

    /// Records a rejection. "No leader" leaves the failover timeout running. Any other error shows
    /// that the leader is reachable, so the timeout is reset to at most [`BUSY_LIMIT`] after the
    /// first such rejection.
    fn note_rejection(&mut self, now: Now, error: &OpError) {
        self.rejection = Some(error.clone());
        if !error.is_leaderless() {
            let since = *self.busy_since.get_or_insert(now.at);
            let share = self.remaining(now).map_or(BUSY_LIMIT, |left| left / (self.endpoints + 1));
            self.response_by = Some(since + BUSY_LIMIT.min(share));
        }
    }

    /// Starts the response timeout for an operation that is being sent. Never extends the timeout
    /// of earlier operations.
    fn expect_response(&mut self, now: Now, limit: Duration) {
        let by = now.at + limit;
        self.response_by = Some(self.response_by.map_or(by, |before| before.min(by)));
    }

    /// Clears the response timeout, because no response is outstanding.
    fn note_response(&mut self) {
        self.response_by = None;
        self.has_waited_longer = false;
        self.busy_since = None;
    }

    // ---------------------------------------------------------------------------------- attachment

    /// Starts attaching the session to a stream. Returns the open or resume, which must be
    /// sent first.
    pub(crate) fn attach(
        &mut self,
        now: Now,
        key: Key,
        number: Number,
        attachment: Attachment,
    ) -> Op {
        let limit = self.attach_limit(now);
        self.expect_response(now, limit);
        self.attach_at = None;
        self.attached_at = Some(now.at);
        if self.closing == CloseState::Sent {
            self.closing = CloseState::Wanted;
        }
        self.stage = Stage::Attaching(Resumed::default());

        let secret = self.secret.to_vec().into();
        match self.id {
            Some(session) => {
                self.tickets.prepare_resume();
                Op::Resume(v1::ResumeSession {
                    key: key.0,
                    session: session.0,
                    secret,
                    attachment: attachment.0,
                    ..Default::default()
                })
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

    /// Records that the stream is about to be abandoned, because this session or another one has
    /// timed out.
    pub(crate) fn note_timeout(&mut self, now: Now) {
        if self.id.is_none() && self.has_timed_out(now) {
            self.open_timed_out_after = self.attach_limit(now);
        }
    }

    /// Detaches the session, because its stream has closed or is unresponsive.
    pub(crate) fn detach(&mut self) {
        self.stage = Stage::Detached;
        self.note_response();
        self.attach_at = None;
        if self.lease.has_pending() {
            self.set_at_risk(true);
        }
    }

    /// Schedules a retry of an open or resume that was rejected with a transient error.
    pub(crate) fn on_attach_rejected(&mut self, now: Now, error: &OpError) {
        self.stage = Stage::Detached;
        self.attach_at = Some(now.at + self.retry_delay(now, error));
        self.note_rejection(now, error);
    }

    /// Schedules a resume of a session that the server may have lost track of. Waits briefly if the
    /// last attach was just now.
    pub(crate) fn schedule_resume(&mut self, now: Now) {
        if self.stage == Stage::Attached {
            self.stage = Stage::Detached;
            let earliest = self.attached_at.map_or(now.at, |at| at + RETRY_PAUSE);
            self.attach_at = Some(earliest.max(now.at));
            self.response_by = None;
        }
    }

    /// Whether to send an open or resume now: the session is detached, and any retry delay
    /// has elapsed.
    pub(crate) fn wants_attachment(&self, now: Now) -> bool {
        self.stage == Stage::Detached && self.attach_at.is_none_or(|at| at <= now.at)
    }

    pub(crate) fn on_opened(
        &mut self,
        now: Now,
        session: SessionId,
        number: Number,
    ) -> Result<(), LeaseExpired> {
        self.id = Some(session);
        self.stage = Stage::Attached;
        self.note_response();
        match self.lease.on_response(number, now.boot) {
            RenewalResponse::Until(deadline) => {
                self.cell = Some(Arc::new(LeaseCell::new(self.clock.clone(), deadline)));
                Ok(())
            }
            // The response is too late or has an unknown renewal number, so there is no
            // valid lease.
            RenewalResponse::Late | RenewalResponse::Known => Err(LeaseExpired),
        }
    }

    /// Handles one part of a resume response. The effects are produced when the last part arrives.
    pub(crate) fn on_resumed(
        &mut self,
        now: Now,
        part: Resumed,
        more: bool,
        effects: &mut Effects,
    ) -> Result<(), LeaseExpired> {
        // A session without an ID has sent an open rather than a resume, so it ignores
        // this response.
        if self.id.is_none() {
            return Ok(());
        }
        let Stage::Attaching(whole) = &mut self.stage else { return Ok(()) };

        whole.held.extend(part.held);
        whole.queued.extend(part.queued);
        whole.finished.extend(part.finished);
        whole.acked = part.acked;
        whole.number = part.number;
        if more {
            return Ok(());
        }

        let whole = std::mem::take(whole);
        self.stage = Stage::Attached;
        self.note_response();

        self.on_renewed(now, whole.number, effects)?;
        if self.lease.has_pending() {
            self.renew_at = Some(now.at);
        }
        self.tickets.on_resumed(&whole, effects);
        Ok(())
    }

    // --------------------------------------------------------------------------------------- lease

    pub(crate) fn wants_renewal(&self, now: Now) -> bool {
        self.is_attached()
            && !self.is_closing()
            && self.should_keep_renewing()
            && (self.renew_at.is_some_and(|at| at <= now.at) || self.is_renewal_late(now))
    }

    /// Whether less than half of the TTL remains and no renewal is in flight. Timers stop while the
    /// machine is suspended but the lease does not, so a renewal can be due before its timer fires.
    fn is_renewal_late(&self, now: Now) -> bool {
        let is_low = self.remaining(now).is_some_and(|left| left < self.lease.ttl / 2);
        is_low && !self.lease.has_pending()
    }

    fn should_keep_renewing(&self) -> bool {
        if self.is_past_max_hold() {
            return false;
        }
        self.kind != LeaseUse::Manual
            || self.owes_renewal
            || self.tickets.is_asking()
            || self.tickets.is_unconfirmed()
            || self.is_extending()
    }

    pub(crate) fn renew_now(&mut self, now: Now) {
        self.renew_at = Some(now.at);
        self.owes_renewal = true;
    }

    /// Renews the lease with the caller's TTL. The TTL of an automatically renewed lease can only
    /// be increased. Returns whether the TTL has changed.
    pub(crate) fn extend(&mut self, now: Now, request: CallId, ttl: Duration) -> bool {
        let ttl = if self.kind != LeaseUse::Manual { ttl.max(self.lease.ttl) } else { ttl };
        let has_changed = std::mem::replace(&mut self.lease.ttl, ttl) != ttl;
        self.must_send_ttl |= has_changed;
        self.extends.push((request, None));
        self.renew_now(now);
        has_changed
    }

    pub(crate) fn is_extending(&self) -> bool {
        !self.extends.is_empty()
    }

    pub(crate) fn forget_extend(&mut self, request: CallId) {
        self.extends.retain(|&(extend, _)| extend != request);
    }

    pub(crate) fn take_extends(&mut self) -> Vec<CallId> {
        std::mem::take(&mut self.extends).into_iter().map(|(request, _)| request).collect()
    }

    /// Records that renewal `number` is being queued, and schedules the next after `next_in`.
    /// Returns the TTL to send, if any.
    pub(crate) fn queue_renewal(
        &mut self,
        now: Now,
        number: Number,
        next_in: Duration,
    ) -> Option<Duration> {
        let shortened_deadline = self.lease.queue(number, now.boot);
        if let Some(deadline) = shortened_deadline
            && let Some(cell) = &self.cell
        {
            cell.set(deadline);
        }
        for (_, queued) in &mut self.extends {
            queued.get_or_insert(number);
        }

        self.renew_at = Some(now.at + next_in);
        let limit = self.response_limit(now);
        self.expect_response(now, limit);
        self.must_send_ttl.then_some(self.lease.asked_ttl())
    }

    /// Time between two renewals.
    pub(crate) fn renewal_interval(&self) -> Duration {
        let at_most = if self.tickets.is_unconfirmed() {
            RENEWAL_INTERVAL_GRANTED
        } else if self.tickets.is_queued() {
            RENEWAL_INTERVAL_WAITING
        } else {
            Duration::MAX
        };
        at_most.min(self.lease.ttl / 3)
    }

    /// Handles the response that the cluster has applied all renewals up to `number`. It may arrive
    /// on any stream.
    pub(crate) fn on_renewed(
        &mut self,
        now: Now,
        number: Number,
        effects: &mut Effects,
    ) -> Result<(), LeaseExpired> {
        match self.lease.on_response(number, now.boot) {
            RenewalResponse::Late => return Err(LeaseExpired),
            RenewalResponse::Known => return Ok(()),
            RenewalResponse::Until(deadline) => {
                let cell = self.cell.as_ref().expect("a session that renews was opened");
                // If a guard has already seen the old deadline pass, the lock stays lost despite
                // this response.
                if !cell.set(deadline) {
                    return Err(LeaseExpired);
                }
            }
        }
        self.rejection = None;

        let was_unconfirmed = self.tickets.is_unconfirmed();
        self.tickets.confirm(number, now.boot, effects);
        if was_unconfirmed && !self.tickets.is_unconfirmed() {
            self.renew_at = Some(now.at + self.renewal_interval());
        }

        if self.lease.has_pending() {
            // The server is responding, so restart the timeout for the renewals still in flight.
            if self.response_by.is_some() {
                self.response_by = Some(now.at + self.response_limit(now));
            }
        } else {
            self.note_response();
            self.owes_renewal = false;
            self.set_at_risk(false);
        }

        let completed = self
            .extends
            .extract_if(.., |(_, queued)| queued.is_some_and(|queued| queued <= number));
        effects.extend(completed.map(|(request, _)| (request, Effect::Done)));
        Ok(())
    }

    /// Limits a revoked lock to the current lease, as the cluster does. A revocation arrives before
    /// the response to any later renewal, so the current lease includes no time gained after it. If
    /// the lock is held, returns its request and expiry time.
    pub(crate) fn on_revoked(&mut self, ticket: Ticket) -> Option<(CallId, BootTime)> {
        let held_until = self.lease.deadline()?;
        let free_at = self.lease.free_at()?;
        self.tickets.revoke(ticket, LockEnd { held_until, free_at })
    }

    /// Handles a rejected renewal, by moving `renew_at` so that the keeper sends another. If a new
    /// TTL is not allowed, restores the last accepted TTL and returns the `extend` calls to fail.
    pub(crate) fn on_renewal_rejected(&mut self, now: Now, error: &OpError) -> Vec<CallId> {
        if self.is_closing() {
            self.on_close_rejected(now, error);
            return Vec::new();
        }

        if error.is_final() && self.lease.revert_ttl() {
            self.renew_now(now);
            self.note_response();
            return self.take_extends();
        }

        self.renew_at = Some(now.at + self.retry_delay(now, error));
        self.owes_renewal = true;
        self.set_at_risk(true);
        self.note_rejection(now, error);
        Vec::new()
    }

    fn set_at_risk(&self, at_risk: bool) {
        if let Some(cell) = &self.cell {
            cell.set_at_risk(at_risk);
        }
    }

    /// Whether the local deadline has passed. If so, marks the lease as expired, so that no later
    /// response can extend it.
    pub(crate) fn is_expired(&self) -> bool {
        self.cell.as_ref().is_some_and(|cell| cell.remaining().is_none())
    }

    /// Whether the response to an open, resume, renewal or close is overdue.
    pub(crate) fn has_timed_out(&self, now: Now) -> bool {
        self.response_by.is_some_and(|by| by <= now.at)
    }

    /// Marks the lease as at risk if a renewal is due but cannot be sent.
    pub(crate) fn note_risk(&self, now: Now) {
        let is_due = self.renew_at.is_some_and(|at| at <= now.at);
        if is_due && !self.is_attached() && self.should_keep_renewing() {
            self.set_at_risk(true);
        }
    }

    // ------------------------------------------------------------------------------------ requests

    pub(crate) fn acquire(
        &mut self,
        now: Now,
        request: CallId,
        lock: Arc<LockArguments>,
        wait: WaitLimit,
    ) {
        self.idle_since = None;
        self.tickets.acquire(request, lock, wait, now.boot);
    }

    pub(crate) fn on_outcome(
        &mut self,
        now: Now,
        ticket: Ticket,
        outcome: TicketResponse,
        effects: &mut Effects,
    ) {
        if let TicketResponse::Error(error) = &outcome {
            self.had_rejection |= !error.is_transient();
            if error.is_not_attached() {
                self.schedule_resume(now);
            } else if ticket == Ticket::NONE {
                self.on_close_rejected(now, error);
            } else if error.is_busy() {
                // The leader may be overloaded, or partitioned with a full queue. Renew soon to
                // find out. An overloaded leader still commits renewals. A partitioned leader
                // cannot, so the renewal times out and the client fails over.
                self.renew_at = self.renew_at.map(|at| at.min(now.at + BUSY_LIMIT));
            }
        }

        let held_before = self.tickets.held();
        self.tickets.on_outcome(ticket, outcome, now, &self.lease, effects);
        let was_granted = self.tickets.held() > held_before;

        // A maximum hold time applies until the cluster has confirmed that the lock is gone.
        if self.tickets.is_empty() && !self.is_past_max_hold() {
            self.hold_limit = HoldLimit::None;
        }

        // Without automatic renewal, renew once now, so that the lock starts with its full TTL. A
        // lock with a maximum hold time may stop renewing soon, so if it was granted after waiting,
        // confirm the grant immediately.
        let must_confirm = self.kind == LeaseUse::Private && self.tickets.is_unconfirmed();
        if was_granted && (self.kind == LeaseUse::Manual || must_confirm) {
            self.renew_now(now);
        }

        let renew_by = now.at + self.renewal_interval();
        self.renew_at = self.renew_at.map(|at| at.min(renew_by));
    }

    /// Whether a request's response is overdue on a working stream. The request may have been lost
    /// on its way to the leader.
    pub(crate) fn is_missing_response(&self, now: Now) -> bool {
        self.is_attached()
            && (!self.is_closing() || self.must_stay_open())
            && self.tickets.response_by().is_some_and(|by| by <= now.at)
    }

    /// Adds the operations to send now, except renewals.
    pub(crate) fn take_ops(&mut self, now: Now, ops: &mut Vec<Op>) {
        if !self.is_attached() {
            return;
        }
        let Some(session) = self.id else { return };

        match self.closing {
            CloseState::No => self.tickets.take_ops(session, now.at, ops),
            // Postpone the close. It would free a lock that is still being marked done, or a lost
            // lock that may still be in use.
            CloseState::Wanted if self.must_stay_open() => {
                self.tickets.take_ops(session, now.at, ops)
            }
            CloseState::Wanted if self.close_at.is_none_or(|at| at <= now.at) => {
                // Send the releases first, so that they can still get responses.
                self.tickets.take_ops(session, now.at, ops);
                ops.push(Op::Close(v1::CloseSession { session: session.0 }));
                self.closing = CloseState::Sent;
                self.close_at = None;
                let limit = self.unhurried_limit(now);
                self.expect_response(now, limit);
            }
            CloseState::Wanted | CloseState::Sent => {}
        }
    }

    /// When the next action of this session is due.
    pub(crate) fn wakes_at(&self, now: Now) -> Option<Instant> {
        let is_attached = self.is_attached();
        let is_closing = self.is_closing();

        let sends_requests = is_attached && (!is_closing || self.must_stay_open());
        let request_timer = if sends_requests { self.tickets.wakes_at() } else { None };
        let renewal = self.renew_at.filter(|&at| {
            // A detached session cannot renew, so this timer fires only once, to mark the lease as
            // at risk.
            let is_armed = if is_attached { !is_closing } else { at > now.at };
            is_armed && self.should_keep_renewing()
        });
        let idle_since = if is_closing { None } else { self.idle_since };
        let close_at = if is_attached { self.close_at } else { None };

        let all = [
            self.remaining(now).map(|remaining| now.at + remaining),
            self.tickets.ends_at().map(|until| now.at + now.boot.until(until)),
            self.hold_ends_at().map(|until| now.at + now.boot.until(until)),
            request_timer,
            renewal,
            self.response_by,
            self.attach_at,
            idle_since.map(|since| since + self.idle_limit(now)),
            close_at,
            self.exists_until.filter(|&until| is_closing && self.cell.is_none() && until > now.at),
        ];
        all.into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests;
