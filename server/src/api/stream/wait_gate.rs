//! Cancels the waiting acquires of a session stream when its principal loses the permission for
//! them. `api/unary/wait.rs` does the same for unary calls. Each acquire is identified by its
//! ticket, which is its number within the session.
//!
//! The leader may grant the lock just before the `Cancel` arrives, and the `Cancel` then releases
//! it. A client that saw this grant would believe that it holds a lock that others can acquire. So
//! [`WaitGate`] filters the stream's outgoing events, and cancels only tickets that the client last
//! saw as queued:
//!
//! 1. It marks the ticket as denied, and sends the client `PERMISSION_DENIED`.
//! 2. From then on it withholds the ticket's grant. That includes the list of held tickets that the
//!    client gets when it resumes its session after a leader change.
//! 3. It sends `Cancel` to the leader, and retries until the ticket has finished.
//!
//! The client may meanwhile resume its session on another stream, which this gate does not filter.
//! That is safe: the leader either rejects the `Cancel`, or applies it before reporting the
//! session's state (`responses/streams.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lock_table::{LockMode, LockTable, SessionId, Ticket};
use raftlock_proto::reason;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::ticket_outcome::Outcome;
use raftlock_proto::v1::{self, SessionOp, SessionRequest, SessionResponse};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::auth::{AccessDenied, AclFile, Requester};
use crate::raft::Machine;
use crate::responses::convert::ticket_error;
use crate::responses::event_queue::{Ending, EventQueue};

/// The delay before a new waiter's permission is checked. The check reads the waiter from this
/// server's lock table, so replication needs time to deliver it. Also the delay before a `Cancel`
/// is retried.
const PAUSE: Duration = Duration::from_millis(100);

/// The maximum number of tickets that one [`WaitGate::round`] checks or cancels, so that it locks
/// the table only briefly and its errors fit into the event queue.
const ROUND_MAX: usize = 128;

/// A session and one of its tickets.
type TicketKey = (u64, u64);

/// Filters the events of one stream.
pub struct WaitGate {
    requester: Requester,
    acl: watch::Receiver<Arc<AclFile>>,
    machine: Machine,
    cancels: mpsc::Sender<SessionRequest>,
    waits: QueuedTickets,
    next_round: Instant,
}

impl WaitGate {
    /// Returns the gate, and a receiver of the `Cancel` requests to send to the leader. `None` if
    /// no ACL file applies to the requester.
    pub fn open(
        requester: &Requester,
        machine: &Machine,
    ) -> Option<(Box<WaitGate>, mpsc::Receiver<SessionRequest>)> {
        let acl = requester.acl_changes()?;
        let (cancels, receiver) = mpsc::channel(1);
        let gate = WaitGate {
            requester: requester.clone(),
            acl,
            machine: machine.clone(),
            cancels,
            waits: QueuedTickets::default(),
            next_round: Instant::now(),
        };
        Some((Box::new(gate), receiver))
    }

    /// The next message for the client, or the end of the stream. Not cancel safe.
    pub async fn next(&mut self, queue: &EventQueue) -> Result<SessionResponse, Ending> {
        loop {
            if self.waits.due.is_empty() {
                self.next_round = Instant::now() + PAUSE;
            } else if self.next_round <= Instant::now() {
                self.round(queue).await;
            }

            tokio::select! {
                biased;
                Ok(()) = self.acl.changed() => {
                    self.waits.recheck_all();
                    self.next_round = Instant::now();
                }
                message = queue.next() => {
                    let mut message = message?;
                    if self.waits.due.is_empty() {
                        self.next_round = Instant::now() + PAUSE;
                    }

                    let grants = self.waits.unchecked_grants(&message);
                    self.check(&grants, queue).await;
                    self.waits.filter(&mut message);
                    if !message.events.is_empty() {
                        return Ok(message);
                    }
                }
                () = sleep_until(self.next_round), if !self.waits.due.is_empty() => {}
            }
        }
    }

    /// Checks or cancels up to [`ROUND_MAX`] tickets that are due. If that succeeds for all of
    /// them, the next round follows immediately, and otherwise after [`PAUSE`].
    async fn round(&mut self, queue: &EventQueue) {
        let tickets: Vec<TicketKey> = self.waits.due.iter().take(ROUND_MAX).copied().collect();
        self.check(&tickets, queue).await;

        let denied: Vec<TicketKey> =
            tickets.iter().copied().filter(|key| self.waits.is_denied(*key)).collect();
        let cancel = |&(session, ticket): &TicketKey| SessionOp {
            op: Some(Op::Cancel(v1::Cancel { session, ticket, acked: 0 })),
        };
        // Waiting for room in `cancels` could deadlock. On a follower, that channel drains only
        // while the leader reads the stream's requests. The leader may in turn be waiting for this
        // task to consume its events.
        if !denied.is_empty() {
            let request = SessionRequest { ops: denied.iter().map(cancel).collect() };
            if self.cancels.try_send(request).is_ok() {
                self.waits.note_cancelled(&denied);
            }
        }

        let is_complete = !tickets.iter().any(|key| self.waits.due.contains(key));
        self.next_round = Instant::now() + if is_complete { Duration::ZERO } else { PAUSE };
        tokio::task::yield_now().await;
    }

    /// Permits or denies each of these tickets that is still unchecked. A ticket that is not in
    /// this server's table stays unchecked.
    async fn check(&mut self, tickets: &[TicketKey], queue: &EventQueue) {
        for part in tickets.chunks(ROUND_MAX) {
            let read = |table: &LockTable| {
                let unchecked = part.iter().filter(|key| self.waits.is_unchecked(**key));
                unchecked
                    .filter_map(|&key| Some((key, acquire_of(table, key)?)))
                    .collect::<Vec<_>>()
            };
            let found = self.machine.read(read).await;

            for ((session, ticket), acquire) in found {
                match self.requester.recheck(&acquire) {
                    Err(denial @ AccessDenied::Denied(_)) => {
                        self.waits.set((session, ticket), WaitStanding::Denied);
                        queue.push(ticket_error(session, ticket, denial.op_error()));
                    }
                    // Other errors mean that the credentials were removed, which closes the stream.
                    // The waiter stays queued, because the client may return with a new auth token.
                    Ok(()) | Err(_) => self.waits.set((session, ticket), WaitStanding::Permitted),
                }
            }
        }
    }
}

/// Reconstructs the lock names and mode of a ticket's acquire, which determine the permission that
/// it needs. They never change, so a stale table is good enough.
fn acquire_of(table: &LockTable, (session, ticket): TicketKey) -> Option<Op> {
    let (names, mode) = table.locks_of(SessionId::new(session), Ticket::new(ticket))?;
    let mode = if mode == LockMode::Shared { v1::Mode::Shared } else { v1::Mode::Exclusive };
    let names = names.iter().map(ToString::to_string).collect();
    Some(Op::Acquire(v1::Acquire { names, mode: mode.into(), ..Default::default() }))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaitStanding {
    /// Not yet checked against the current ACL file.
    Unchecked,
    Permitted,
    Denied,
}

/// The tickets that the client last saw queued. Each one was in the lock table, so the table's
/// limits bound their number.
#[derive(Debug, Default)]
struct QueuedTickets {
    all: BTreeMap<TicketKey, WaitStanding>,
    /// The unchecked tickets, and the denied ones that need a `Cancel`.
    due: BTreeSet<TicketKey>,
}

impl QueuedTickets {
    fn is_unchecked(&self, key: TicketKey) -> bool {
        self.all.get(&key) == Some(&WaitStanding::Unchecked)
    }

    fn is_denied(&self, key: TicketKey) -> bool {
        self.all.get(&key) == Some(&WaitStanding::Denied)
    }

    fn set(&mut self, key: TicketKey, standing: WaitStanding) {
        self.all.insert(key, standing);
        match standing {
            WaitStanding::Permitted => self.due.remove(&key),
            WaitStanding::Unchecked | WaitStanding::Denied => self.due.insert(key),
        };
    }

    fn forget(&mut self, key: TicketKey) {
        self.all.remove(&key);
        self.due.remove(&key);
    }

    fn note_cancelled(&mut self, tickets: &[TicketKey]) {
        for key in tickets {
            self.due.remove(key);
        }
    }

    fn recheck_all(&mut self) {
        for (key, standing) in
            self.all.iter_mut().filter(|(_, standing)| **standing == WaitStanding::Permitted)
        {
            *standing = WaitStanding::Unchecked;
            self.due.insert(*key);
        }
    }

    /// The unchecked tickets that this message would grant.
    fn unchecked_grants(&self, message: &SessionResponse) -> Vec<TicketKey> {
        if self.due.is_empty() {
            return Vec::new();
        }

        let mut granted = Vec::new();
        for event in message.events.iter().flat_map(|event| &event.event) {
            match event {
                Event::Outcome(v1::TicketOutcome {
                    session,
                    ticket,
                    outcome: Some(Outcome::Granted(_)),
                }) => {
                    granted.push((*session, *ticket));
                }
                Event::Resumed(part) => {
                    granted.extend(part.held.iter().map(|held| (part.session, held.ticket)))
                }
                _ => {}
            }
        }

        granted.retain(|key| self.is_unchecked(*key));
        granted
    }

    /// Records the ticket states in an outgoing message, and removes any report that a denied
    /// ticket is queued or granted.
    fn filter(&mut self, message: &mut SessionResponse) {
        message.events.retain_mut(|event| {
            match &mut event.event {
                Some(Event::Outcome(v1::TicketOutcome {
                    session,
                    ticket,
                    outcome: Some(outcome),
                })) => {
                    return self.admit_outcome((*session, *ticket), outcome);
                }
                Some(Event::Resumed(part)) => self.filter_resumed(part),
                // With key 0, this stream has lost the session. With any other key, the event only
                // reports that the resume request with that key failed.
                Some(Event::Lost(lost)) if lost.key == 0 => {
                    let tickets = self.all.range((lost.session, 0)..=(lost.session, u64::MAX));
                    let keys: Vec<TicketKey> = tickets.map(|(key, _)| *key).collect();
                    for key in keys {
                        self.forget(key);
                    }
                }
                // The leader changed, so events may have been lost. The client will resume its
                // sessions, and the responses list the remaining tickets.
                Some(Event::Moved(_)) => {
                    self.all.retain(|_, standing| *standing == WaitStanding::Denied);
                    self.due.clear();
                }
                _ => {}
            }
            true
        });
    }

    fn admit_outcome(&mut self, key: TicketKey, outcome: &Outcome) -> bool {
        match outcome {
            Outcome::Granted(_) | Outcome::Queued(_) | Outcome::Revoked(_)
                if self.is_denied(key) =>
            {
                self.due.insert(key);
                return false;
            }
            Outcome::Queued(_) => self.set(key, WaitStanding::Unchecked),
            // The leader rejected the `Cancel`. Send it again if the error is retryable.
            Outcome::Error(error) if self.is_denied(key) => {
                if error.retry_after_ms > 0 {
                    self.due.insert(key);
                }
            }
            // The client retried its waiting acquire, and the retry was denied. The original is
            // still queued, so cancel it.
            Outcome::Error(error)
                if error.reason == reason::PERMISSION_DENIED && self.all.contains_key(&key) =>
            {
                self.set(key, WaitStanding::Denied);
            }
            Outcome::Error(_) | Outcome::NotHolder(_) => {}
            Outcome::Granted(_)
            | Outcome::Revoked(_)
            | Outcome::Refused(_)
            | Outcome::WaitEnded(_)
            | Outcome::Finished(_) => self.forget(key),
        }
        true
    }

    /// Rewrites the response to a resume so that it lists denied tickets as finished. Also cancels
    /// them again, because the first `Cancel` may have been lost in a leader change.
    fn filter_resumed(&mut self, part: &mut v1::SessionResumed) {
        let v1::SessionResumed { session, held, queued, finished, acked, .. } = part;
        finished.iter().for_each(|ticket| self.forget((*session, *ticket)));

        let mut passes = |ticket: u64, outcome: Outcome| {
            let passes = self.admit_outcome((*session, ticket), &outcome);
            if !passes && ticket >= *acked {
                finished.push(ticket);
            }
            passes
        };
        held.retain(|held| passes(held.ticket, Outcome::Granted(v1::Granted::default())));
        queued.retain(|queued| passes(queued.ticket, Outcome::Queued(v1::Queued::default())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::responses::convert;

    const SESSION: u64 = 7;
    const KEY: TicketKey = (SESSION, 1);

    fn outcome(outcome: Outcome) -> Event {
        Event::Outcome(v1::TicketOutcome {
            session: SESSION,
            ticket: KEY.1,
            outcome: Some(outcome),
        })
    }

    fn queued() -> Event {
        outcome(Outcome::Queued(v1::Queued::default()))
    }

    fn granted() -> Event {
        outcome(Outcome::Granted(v1::Granted::default()))
    }

    fn denial() -> Event {
        outcome(Outcome::Error(convert::error(reason::PERMISSION_DENIED, String::new())))
    }

    fn resumed(held: &[u64], finished: &[u64]) -> Event {
        let held = held.iter().map(|&ticket| v1::HeldTicket { ticket, token: 9 }).collect();
        Event::Resumed(v1::SessionResumed {
            session: SESSION,
            held,
            finished: finished.into(),
            ..Default::default()
        })
    }

    /// Returns the events that pass the filter and reach the client.
    fn sent(waits: &mut QueuedTickets, events: &[Event]) -> Vec<Event> {
        let events =
            events.iter().map(|event| v1::SessionEvent { event: Some(event.clone()) }).collect();
        let mut message = SessionResponse { events };
        waits.filter(&mut message);
        message.events.into_iter().filter_map(|event| event.event).collect()
    }

    /// A denied ticket whose `Cancel` is in flight.
    fn cancelled() -> QueuedTickets {
        let mut waits = QueuedTickets::default();
        sent(&mut waits, &[queued(), denial()]);
        assert!(waits.is_denied(KEY) && waits.due.contains(&KEY));
        waits.note_cancelled(&[KEY]);
        waits
    }

    #[test]
    fn a_grant_that_overtakes_the_cancel_is_withheld() {
        let (mut waits, finished) =
            (cancelled(), outcome(Outcome::Finished(v1::Finished::default())));
        assert_eq!(sent(&mut waits, &[granted(), finished.clone()]), [finished]);
        assert!(waits.all.is_empty() && waits.due.is_empty());
    }

    #[test]
    fn a_resume_also_withholds_the_grant_and_retries_the_cancel() {
        let (mut waits, moved) = (cancelled(), Event::Moved(v1::Moved::default()));
        assert_eq!(
            sent(&mut waits, &[moved.clone(), resumed(&[1, 2], &[])]),
            [moved, resumed(&[2], &[1])]
        );
        assert_eq!(waits.due, BTreeSet::from([KEY]));
    }

    #[test]
    fn a_cancel_that_the_leader_rejected_is_retried() {
        let mut waits = cancelled();
        let busy = v1::OpError {
            retry_after_ms: 100,
            ..convert::error(reason::QUEUE_BUSY, String::new())
        };
        sent(&mut waits, &[outcome(Outcome::Error(busy))]);
        assert_eq!(waits.due, BTreeSet::from([KEY]));
    }

    #[test]
    fn a_grant_that_was_sent_is_never_canceled() {
        for grant in [granted(), resumed(&[KEY.1], &[])] {
            let (mut waits, events) = (QueuedTickets::default(), [queued(), grant, denial()]);
            assert_eq!(sent(&mut waits, &events), events);
            waits.recheck_all();
            assert!(waits.all.is_empty() && waits.due.is_empty());
        }
    }

    #[test]
    fn a_session_that_moved_to_another_stream_is_forgotten() {
        let mut waits = cancelled();
        sent(
            &mut waits,
            &[convert::lost(0, SessionId::new(SESSION), v1::session_lost::Reason::Superseded)],
        );
        assert!(waits.all.is_empty());
    }
}
