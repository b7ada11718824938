//! Tracks a session's requests, each numbered by a *ticket*: which operation to send next, and what
//! each response means.
//!
//! In this example, another client holds `b`, and the connection fails before the response for
//! `c` arrives:
//!
//! ```text
//! caller            request                          response
//! lock("a")         acquire 1 a            acked 1   granted 1, token 7
//! lock("b")         acquire 2 b            acked 2   queued 2, position 1
//! lock("c")         acquire 3 c            acked 3   -
//!                   resume, on a new stream          held 1, queued 2
//!                   acquire 3 c            acked 3   granted 3, token 8
//! drops guard a     release 1, token 7     acked 4   finished 1
//! ```
//!
//! A *resume* attaches the session to a stream and returns its state. Here the response omits
//! ticket 3, so the cluster never received it, and the client resends it. A grant that the client
//! first learns of in a resume is also confirmed by resending.
//!
//! There is no I/O here: `ClientSession` tracks the stream, passes in times and responses, and gets
//! back operations and effects.
//!
//! - `acked` is the lowest ticket that has had no response, not even "queued". The cluster may
//!   forget finished tickets below it.
//! - A request keeps its ticket and arguments across retries, so a retry gets the outcome of the
//!   original request.
//! - A request that the caller has abandoned is canceled or released, with retries until the
//!   cluster responds.

mod effect;
mod expiry;
mod metadata;
mod outcome;
mod rate_limited;
mod unacked;

use std::collections::{BTreeMap, BTreeSet, btree_map, hash_map};
use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::v1::{self, session_op::Op};
use rustc_hash::FxHashMap;
use tokio::time::Instant;

use crate::error::LostReason;
use crate::info::FencingToken;
use crate::net::wire::{
    LockArguments, Number, OpError, Resumed, SessionId, Ticket, WaitLimit, millis,
};
use crate::session::lease::BootTime;
pub(crate) use effect::{Effect, Effects};
pub(crate) use expiry::LockEnd;
use metadata::MetadataUpdate;
use rate_limited::RateLimitedTickets;
use unacked::UnackedTickets;

/// Identifies a call from the application, and the guard that results from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct CallId(pub u64);

/// How far the newest ticket may be ahead of `acked`. The cluster rejects tickets beyond
/// this window.
pub(crate) const WINDOW: u64 = 65_536;

/// The delay before retrying a rejected operation, unless the response specifies a delay.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How long to wait for an operation's response before resuming the session. A response normally
/// takes just one commit. The default connect timeout of five seconds then still leaves time for
/// the resume, and for trying one more server.
const RESPONSE_LIMIT: Duration = Duration::from_secs(2);

/// The response timeout grows with each retry, up to this factor, so that retries do not overload a
/// slow cluster.
const RESPONSE_LIMIT_GROWTH: u32 = 4;

/// How long an operation may keep getting transient errors before the client resumes the session,
/// and fails over if that fails.
///
/// If an acquire gets "busy", the client renews within this time instead, because resumes would
/// delay renewals during an overload. An overloaded leader still commits the renewal. A partitioned
/// leader cannot, and then the client fails over.
pub(crate) const BUSY_LIMIT: Duration = Duration::from_secs(5);

/// The most duplicate responses to expect for a ticket. If one never arrives, every later metadata
/// update of that hold takes an extra commit. Exceeding the limit would take four resumes on a
/// leader that commits nothing in between.
const DUPLICATES_MAX: u8 = 3;

#[derive(Debug, Default)]
struct PendingTicket {
    /// `request` and `lock` are `None` if the cluster reported this ticket but no local caller
    /// owns it.
    request: Option<CallId>,
    phase: Phase,
    lock: Option<Arc<LockArguments>>,
    wait: WaitLimit,
    sent: u32,
    /// How many times the operation has been sent since its last response.
    unacked_sends: u32,
    /// When the caller made the request.
    asked: Option<BootTime>,
    /// A grant to a waiter expires early unless a later renewal confirms it. Holds the last renewal
    /// before the grant, and that expiry.
    unconfirmed: Option<(Number, LockEnd)>,
    /// The response deadline, which is also counted in `awaited`.
    response_by: Option<Instant>,
    /// The time of the first transient rejection since the last resume.
    rejected_since: Option<Instant>,
    /// The latest rate limit error since the last resume.
    rate_limited: Option<Box<OpError>>,
    /// Whether the lock was granted before the current resume was sent. Only then must the resume
    /// response list it.
    settled: bool,
    /// Set if the release also marks the lock done: how long that mark blocks new grants.
    keep: Option<Duration>,
    /// A metadata update that the cluster has not confirmed yet.
    update: Option<MetadataUpdate>,
    /// A newer update, held back until `update` is confirmed, because a response does not identify
    /// the update that it confirms.
    next_update: Option<MetadataUpdate>,
    /// How many duplicate responses may still arrive. An operation that was in flight at a resume
    /// is resent, and the cluster may respond to both copies.
    duplicates: u8,
    /// How many more responses must be ignored before one is certain to confirm `update`.
    ambiguous: u8,
}

impl PendingTicket {
    /// Reports `effect` to the ticket's caller, if it still has one.
    fn report(&self, effect: Effect, effects: &mut Effects) {
        if let Some(request) = self.request {
            effects.push((request, effect));
        }
    }

    /// The result of a release whose lock is gone for an unknown reason. If the lock was revoked
    /// first, no done mark was set. So a release with `keep` reports a loss, and
    /// [`LockGuard::finish`](crate::LockGuard::finish) reads the lock to find out.
    fn unknown_release_effect(&self) -> Effect {
        if self.keep.is_some() { Effect::Lost(LostReason::NotHolder) } else { Effect::Done }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Phase {
    #[default]
    Asking,
    Queued,
    Held(FencingToken),
    Canceling,
    Releasing(FencingToken),
}

#[derive(Debug, Default)]
pub(crate) struct Tickets {
    entries: FxHashMap<Ticket, PendingTicket>,
    by_request: FxHashMap<CallId, Ticket>,
    /// Tickets whose operation must be sent.
    unsent: BTreeSet<Ticket>,
    /// Tickets whose operation must be sent again, and when.
    retries: BTreeSet<(Instant, Ticket)>,
    rate_limited: RateLimitedTickets,
    /// The number of responses due at each deadline. Operations sent together share a deadline, so
    /// there are few entries.
    awaited: BTreeMap<Instant, usize>,
    unacked: UnackedTickets,
    /// Locks that were granted after waiting and not yet confirmed by a renewal, ordered by expiry.
    unconfirmed: BTreeSet<(LockEnd, Ticket)>,
    /// Revoked locks that are still held, ordered by expiry.
    revoked: BTreeSet<(LockEnd, Ticket)>,
    /// Lost locks, ordered by when to release them.
    lost: BTreeSet<(BootTime, Ticket)>,
    last: Ticket,
    held: usize,
    queued: usize,
}

impl Tickets {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The number of held locks.
    pub(crate) fn held(&self) -> usize {
        self.held
    }

    /// Whether every ticket is a held lock that needs no confirmation (see `is_unconfirmed`).
    pub(crate) fn only_holds(&self) -> bool {
        self.held == self.entries.len() && !self.is_unconfirmed()
    }

    /// Whether any grant to a waiter is still provisional: the cluster frees the lock unless a
    /// later renewal confirms the grant.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    pub(crate) fn is_queued(&self) -> bool {
        self.queued > 0
    }

    /// Whether any request is still waiting for a grant.
    pub(crate) fn is_asking(&self) -> bool {
        self.entries.values().any(|entry| matches!(entry.phase, Phase::Asking | Phase::Queued))
    }

    /// Whether any release or cancellation is still awaiting the cluster's response.
    pub(crate) fn has_pending_releases(&self) -> bool {
        self.entries.values().any(|entry| {
            entry.keep.is_some() || matches!(entry.phase, Phase::Canceling | Phase::Releasing(_))
        })
    }

    /// The requests of all callers in this session, oldest first.
    pub(crate) fn requests(&self) -> Vec<CallId> {
        let mut requests: Vec<CallId> = self.by_request.keys().copied().collect();
        requests.sort_unstable();
        requests
    }

    fn acked(&self) -> Ticket {
        self.unacked.first().unwrap_or(Ticket(self.last.0 + 1))
    }

    pub(crate) fn acquire(
        &mut self,
        request: CallId,
        lock: Arc<LockArguments>,
        wait: WaitLimit,
        now: BootTime,
    ) {
        let ticket = Ticket(self.last.0 + 1);
        self.last = ticket;

        let entry = PendingTicket {
            request: Some(request),
            lock: Some(lock),
            wait,
            asked: Some(now),
            ..Default::default()
        };

        self.entries.insert(ticket, entry);
        self.by_request.insert(request, ticket);
        self.unsent.insert(ticket);
        self.unacked.push(ticket);
    }

    pub(crate) fn ticket(&self, request: CallId) -> Option<Ticket> {
        self.by_request.get(&request).copied()
    }

    /// Releases the lock and marks it done for the retention period `keep`.
    pub(crate) fn finish(&mut self, request: CallId, keep: Duration) {
        if let Some(entry) =
            self.by_request.get(&request).and_then(|ticket| self.entries.get_mut(ticket))
        {
            entry.keep = Some(keep);
            // The mark carries the metadata, so the release follows the response to the
            // last update.
            if entry.update.is_some() {
                return;
            }
        }
        self.abandon(request);
    }

    /// The calls that are waiting for the cluster to confirm a done mark.
    pub(crate) fn finishing(&self) -> impl Iterator<Item = CallId> {
        let finishing = self.entries.values().filter(|entry| entry.keep.is_some());
        finishing.filter_map(|entry| entry.request)
    }

    /// The rate limit error that has kept the cluster from accepting this request, if any.
    pub(crate) fn rate_limited(&self, request: CallId) -> Option<OpError> {
        let entry = self.entries.get(self.by_request.get(&request)?)?;
        entry.rate_limited.as_deref().cloned()
    }

    /// Cancels a request that the caller no longer wants, or releases its lock if it was granted.
    pub(crate) fn abandon(&mut self, request: CallId) {
        let Some(&ticket) = self.by_request.get(&request) else {
            return;
        };
        let entry = &self.entries[&ticket];
        match entry.phase {
            Phase::Asking if entry.sent == 0 => drop(self.remove(ticket)),
            Phase::Asking | Phase::Queued => self.enter(ticket, Phase::Canceling),
            Phase::Held(token) => self.enter(ticket, Phase::Releasing(token)),
            Phase::Canceling | Phase::Releasing(_) => {}
        }
    }

    /// Appends the operations that are due to `ops`, in ticket order.
    pub(crate) fn take_ops(&mut self, session: SessionId, now: Instant, ops: &mut Vec<Op>) {
        while let Some(&(at, ticket)) = self.retries.first().filter(|(at, _)| *at <= now) {
            self.retries.remove(&(at, ticket));
            if self.entries.contains_key(&ticket) {
                self.unsent.insert(ticket);
            }
        }
        self.unsent.extend(self.rate_limited.pop_due(now));

        let acked = self.acked();
        while let Some(&ticket) = self.unsent.first().filter(|ticket| ticket.0 < acked.0 + WINDOW) {
            self.unsent.remove(&ticket);
            let entry = self.entries.get_mut(&ticket).expect("unsent tickets have an entry");
            entry.sent += 1;
            entry.unacked_sends += 1;
            if let Phase::Held(_) = entry.phase
                && let Some(update) = &mut entry.update
            {
                update.is_sent = true;
            }

            ops.push(match (entry.phase, &entry.lock, &entry.update) {
                (Phase::Asking, Some(lock), _) => lock.acquire(session, ticket, entry.wait, acked),
                (Phase::Canceling, ..) => {
                    Op::Cancel(v1::Cancel { session: session.0, ticket: ticket.0, acked: acked.0 })
                }
                (Phase::Releasing(token), ..) => Op::Release(v1::Release {
                    session: session.0,
                    ticket: ticket.0,
                    token: token.get(),
                    acked: acked.0,
                    keep_ms: entry.keep.map_or(0, millis),
                }),
                (Phase::Held(token), _, Some(update)) => Op::Annotate(v1::Annotate {
                    session: session.0,
                    ticket: ticket.0,
                    token: token.get(),
                    metadata: update.metadata.clone(),
                    acked: acked.0,
                }),
                (Phase::Asking | Phase::Queued | Phase::Held(_), ..) => continue,
            });

            let limit = now + RESPONSE_LIMIT * entry.unacked_sends.min(RESPONSE_LIMIT_GROWTH);
            let by = entry.rejected_since.map_or(limit, |since| limit.min(since + BUSY_LIMIT));
            self.await_response(ticket, Some(by));
        }
    }

    /// The time of the next retry or response deadline.
    pub(crate) fn wakes_at(&self) -> Option<Instant> {
        let retry = self.retries.first().map(|(at, _)| *at);
        [retry, self.rate_limited.next(), self.response_by()].into_iter().flatten().min()
    }

    /// The earliest response deadline.
    pub(crate) fn response_by(&self) -> Option<Instant> {
        self.awaited.first_key_value().map(|(by, _)| *by)
    }

    fn await_response(&mut self, ticket: Ticket, by: Option<Instant>) {
        let entry = self.entries.get_mut(&ticket).expect("the caller looked it up");
        if let Some(before) = std::mem::replace(&mut entry.response_by, by)
            && let btree_map::Entry::Occupied(mut due) = self.awaited.entry(before)
        {
            *due.get_mut() -= 1;
            if *due.get() == 0 {
                due.remove();
            }
        }
        if let Some(by) = by {
            *self.awaited.entry(by).or_default() += 1;
        }
    }

    /// Prepares for sending a resume, whose response must list every lock that is held at
    /// this point.
    pub(crate) fn prepare_resume(&mut self) {
        for entry in self.entries.values_mut() {
            entry.settled = matches!(entry.phase, Phase::Held(_) | Phase::Releasing(_));
            let is_in_flight = entry.response_by.take().is_some();
            entry.duplicates = (entry.duplicates + u8::from(is_in_flight)).min(DUPLICATES_MAX);
            entry.rejected_since = None;
            entry.rate_limited = None;
            if let Some(update) = &mut entry.update {
                update.is_sent = false;
            }
        }

        // Clear all timers. The resume has its own timeout, and its response determines what
        // to resend.
        self.retries.clear();
        self.rate_limited = RateLimitedTickets::default();
        self.awaited.clear();
    }

    /// Reconciles the tickets with a complete resume response. Releases locks and cancels waiters
    /// that have no local caller, and resends the requests that the cluster has not seen.
    pub(crate) fn on_resumed(&mut self, response: &Resumed, effects: &mut Effects) {
        let held: BTreeMap<Ticket, FencingToken> = response.held.iter().copied().collect();
        let queued: BTreeMap<Ticket, u32> = response.queued.iter().copied().collect();
        let finished: BTreeSet<Ticket> = response.finished.iter().copied().collect();
        let has_completed = |ticket: Ticket| ticket < response.acked || finished.contains(&ticket);

        self.unsent.clear();
        let mut tickets: Vec<Ticket> = self.entries.keys().copied().collect();
        tickets.sort_unstable();
        for ticket in tickets {
            let entry = &self.entries[&ticket];
            let is_held = held.contains_key(&ticket);
            let position = queued.get(&ticket);
            match (entry.phase, position) {
                // The grant may be provisional, with a deadline that this client does not know.
                // Retrying the acquire confirms the grant, or reveals that it has expired.
                (Phase::Asking | Phase::Queued, _) if is_held => self.enter(ticket, Phase::Asking),
                (Phase::Asking | Phase::Queued, Some(&position)) => {
                    self.on_queued(ticket, position, effects)
                }
                // The cluster had queued this request, so its absence from the response means that
                // it has completed.
                (Phase::Queued, None) => self.end(ticket, Effect::OutcomeLost, effects),
                (Phase::Asking, None) if has_completed(ticket) => {
                    self.end(ticket, Effect::OutcomeLost, effects)
                }

                (Phase::Held(_), _) if is_held || !entry.settled => {
                    if entry.update.is_some() {
                        self.unsent.insert(ticket);
                    }
                }
                (Phase::Held(_), _) => {
                    self.end(ticket, Effect::Lost(LostReason::NotHolder), effects)
                }
                (Phase::Releasing(_), _) if entry.settled && !is_held => {
                    self.end(ticket, entry.unknown_release_effect(), effects);
                }
                (Phase::Canceling, None) if has_completed(ticket) && !is_held => {
                    self.remove(ticket);
                }

                (Phase::Asking | Phase::Releasing(_) | Phase::Canceling, _) => {
                    self.unsent.insert(ticket);
                }
            }
        }

        for (&ticket, &token) in &held {
            self.clean_up_orphan(ticket, Phase::Releasing(token));
        }
        for &ticket in queued.keys() {
            self.clean_up_orphan(ticket, Phase::Canceling);
        }
    }

    fn clean_up_orphan(&mut self, ticket: Ticket, phase: Phase) {
        if let hash_map::Entry::Vacant(entry) = self.entries.entry(ticket) {
            entry.insert(PendingTicket { phase, settled: true, ..PendingTicket::default() });
            self.unsent.insert(ticket);
        }
    }

    fn on_granted(&mut self, ticket: Ticket, token: FencingToken, effects: &mut Effects) {
        self.on_acquire_acked(ticket);
        self.set_phase(ticket, Phase::Held(token));
        let entry = &self.entries[&ticket];
        let unconfirmed = entry.unconfirmed.map(|(_, end)| end.held_until);
        let effect = Effect::Granted { token, attempts: entry.sent, unconfirmed };
        entry.report(effect, effects);
    }

    fn on_queued(&mut self, ticket: Ticket, position: u32, effects: &mut Effects) {
        self.on_acquire_acked(ticket);
        self.set_phase(ticket, Phase::Queued);
        self.entries[&ticket].report(Effect::Queued { position }, effects);
    }

    /// Records that the acquire has received a response.
    fn on_acquire_acked(&mut self, ticket: Ticket) {
        self.unacked.remove(ticket);
        self.rate_limited.remove(ticket);
        self.await_response(ticket, None);
    }

    /// Enters a phase whose operation must be sent.
    fn enter(&mut self, ticket: Ticket, phase: Phase) {
        self.rate_limited.remove(ticket);
        self.await_response(ticket, None);
        self.set_phase(ticket, phase);
        let entry = self.entries.get_mut(&ticket).expect("the caller looked it up");
        entry.unacked_sends = 0;
        entry.rejected_since = None;
        self.unsent.insert(ticket);
    }

    fn set_phase(&mut self, ticket: Ticket, phase: Phase) {
        let entry = self.entries.get_mut(&ticket).expect("the caller looked it up");
        match std::mem::replace(&mut entry.phase, phase) {
            Phase::Held(_) => {
                self.held -= 1;
                if let Some((_, end)) = entry.unconfirmed.take() {
                    self.unconfirmed.remove(&(end, ticket));
                }
            }
            Phase::Queued => self.queued -= 1,
            Phase::Asking | Phase::Canceling | Phase::Releasing(_) => {}
        }
        match phase {
            Phase::Held(_) => self.held += 1,
            Phase::Queued => self.queued += 1,
            Phase::Asking | Phase::Canceling | Phase::Releasing(_) => {}
        }
    }

    /// Removes a completed request and reports `effect` to its caller.
    fn end(&mut self, ticket: Ticket, effect: Effect, effects: &mut Effects) {
        if let Some(request) = self.remove(ticket) {
            effects.push((request, effect));
        }
    }

    fn remove(&mut self, ticket: Ticket) -> Option<CallId> {
        self.on_acquire_acked(ticket);
        // Switching to `Asking`, which has no counter, removes the ticket from the `held` and
        // `queued` counts.
        self.set_phase(ticket, Phase::Asking);
        self.unsent.remove(&ticket);
        let request = self.entries.remove(&ticket)?.request?;
        self.by_request.remove(&request);
        Some(request)
    }
}

#[cfg(test)]
mod tests;
