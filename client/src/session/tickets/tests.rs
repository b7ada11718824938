//! Tests how responses and session resumes change the state of a session's requests (tickets).
//!
//! A grant to a waiter is provisional: it expires at a *confirmation deadline* unless a later
//! renewal confirms it.

use super::*;
use crate::info::LockContention;
use crate::net::wire::{TicketResponse, UnconfirmedGrant};
use crate::session::lease::{Lease, Now};
use crate::system::environment::LeaseClock;

const SESSION: SessionId = SessionId(1);

struct Rig {
    tickets: Tickets,
    lease: Lease,
    now: Instant,
    start: Instant,
}

impl Rig {
    fn new() -> Rig {
        let (tickets, lease, now) =
            (Tickets::default(), Lease::new(Duration::from_secs(90).into()), Instant::now());
        Rig { tickets, lease, now, start: now }
    }

    /// Starts this many acquires, with requests 101, 102, … and tickets 1, 2, …
    fn asking(requests: u64) -> Rig {
        let mut rig = Rig::new();
        for i in 1..=requests {
            rig.acquire(100 + i);
        }
        rig
    }

    fn acquire(&mut self, request: u64) {
        self.tickets.acquire(CallId(request), Arc::default(), None, self.boot());
    }

    /// The clock that measures leases. In these tests it simply follows `self.now`.
    fn boot(&self) -> BootTime {
        let now = self.now - self.start;
        BootTime::read(&(Arc::new(move || now) as LeaseClock))
    }

    fn abandon(&mut self, request: u64) {
        self.tickets.abandon(CallId(request));
    }

    /// Returns the operations that are due, abbreviated. `A3/1` is an acquire of ticket 3 with
    /// `acked` 1, `C3/1` is its cancellation, and `R3=5/1` is its release with fencing token 5.
    fn sent(&mut self) -> String {
        let mut ops = Vec::new();
        self.tickets.take_ops(SESSION, self.now, &mut ops);
        let short = |op: &Op| match op {
            Op::Acquire(v1::Acquire { ticket, acked, .. }) => format!("A{ticket}/{acked}"),
            Op::Cancel(v1::Cancel { ticket, acked, .. }) => format!("C{ticket}/{acked}"),
            Op::Release(v1::Release { ticket, token, acked, .. }) => {
                format!("R{ticket}={token}/{acked}")
            }
            other => panic!("{other:?}"),
        };
        ops.iter().map(short).collect::<Vec<_>>().join(" ")
    }

    fn receive(&mut self, ticket: u64, outcome: TicketResponse) -> Effects {
        let mut effects = Vec::new();
        let now = Now { boot: self.boot(), at: self.now };
        self.tickets.on_outcome(Ticket(ticket), outcome, now, &self.lease, &mut effects);
        effects
    }

    fn grant(&mut self, ticket: u64, token: u64) {
        assert_eq!(self.receive(ticket, granted(token)).len(), 1);
    }

    fn resumed(
        &mut self,
        held: &[(u64, u64)],
        queued: &[(u64, u32)],
        finished: &[u64],
        acked: u64,
    ) -> Effects {
        let response = Resumed {
            held: held
                .iter()
                .map(|&(ticket, token)| (Ticket(ticket), FencingToken::from(token)))
                .collect(),
            queued: queued.iter().map(|&(ticket, position)| (Ticket(ticket), position)).collect(),
            finished: finished.iter().copied().map(Ticket).collect(),
            acked: Ticket(acked),
            number: Number(0),
        };
        let mut effects = Vec::new();
        self.tickets.on_resumed(&response, &mut effects);
        effects
    }
}

fn granted(token: u64) -> TicketResponse {
    TicketResponse::Granted(FencingToken::from(token))
}

fn error(reason: &str) -> TicketResponse {
    TicketResponse::Error(OpError {
        reason: reason.into(),
        message: String::new(),
        retry_after: None,
    })
}

fn request(id: u64) -> CallId {
    CallId(id)
}

#[test]
fn acked_is_the_lowest_ticket_without_a_response_and_advances_past_waiters() {
    let mut rig = Rig::asking(3);
    assert_eq!(rig.sent(), "A1/1 A2/1 A3/1");
    assert_eq!(
        rig.receive(1, TicketResponse::Queued { position: 4 }),
        [(request(101), Effect::Queued { position: 4 })]
    );
    rig.grant(3, 9);
    rig.acquire(104);
    assert_eq!(rig.sent(), "A4/2");
    rig.receive(2, TicketResponse::NotAcquired(LockContention::default()));
    rig.receive(4, TicketResponse::Queued { position: 1 });
    rig.acquire(105);
    assert_eq!(rig.sent(), "A5/5");
}

#[test]
fn each_response_to_an_acquire_produces_its_effect_once() {
    let contention = LockContention { owner: "b".into(), ..LockContention::default() };
    let failure =
        OpError { reason: "QUEUE_FULL".into(), message: String::new(), retry_after: None };
    let token = FencingToken::from(5);
    let cases = [
        (granted(5), Effect::Granted { token, attempts: 1, unconfirmed: None }),
        (TicketResponse::NotAcquired(contention.clone()), Effect::NotAcquired(contention)),
        (TicketResponse::Finished, Effect::OutcomeLost),
        (error("QUEUE_FULL"), Effect::Failed(failure)),
    ];
    for queued_first in [false, true] {
        for (outcome, effect) in &cases {
            let mut rig = Rig::asking(1);
            rig.sent();
            if queued_first {
                rig.receive(1, TicketResponse::Queued { position: 1 });
            }
            assert_eq!(
                rig.receive(1, outcome.clone()),
                [(request(101), effect.clone())],
                "{outcome:?}"
            );
            // The cluster rejected a retry but still has the original request queued, so the client
            // must cancel it.
            let is_left = queued_first && matches!(outcome, TicketResponse::Error(_));
            assert_eq!(rig.sent(), if is_left { "C1/2" } else { "" });
            assert_eq!(rig.receive(1, outcome.clone()), [], "duplicate response: {outcome:?}");
        }
    }
}

#[test]
fn an_abandoned_request_is_canceled_released_or_forgotten() {
    // A request that was never sent is simply forgotten.
    let mut rig = Rig::asking(1);
    rig.abandon(101);
    assert!(rig.tickets.is_empty());
    assert_eq!(rig.sent(), "");
    // A request in flight is canceled. The cancellation also undoes a grant that arrives in
    // the meantime.
    let mut rig = Rig::asking(1);
    rig.sent();
    rig.abandon(101);
    assert_eq!(rig.sent(), "C1/1");
    assert_eq!(rig.receive(1, granted(5)), []);
    assert!(!rig.tickets.is_empty(), "the cancellation is still pending");
    assert_eq!(rig.receive(1, TicketResponse::Finished), []);
    assert!(rig.tickets.is_empty());
    // A granted lock is released exactly once.
    let mut rig = Rig::asking(1);
    rig.sent();
    rig.grant(1, 5);
    rig.abandon(101);
    rig.abandon(101);
    assert_eq!((rig.sent().as_str(), rig.tickets.held()), ("R1=5/2", 0));
    assert_eq!(rig.receive(1, TicketResponse::Finished), [(request(101), Effect::Done)]);
    assert!(rig.tickets.is_empty());
}

/// The first attempt may have been granted, in which case the session would keep renewing a lock
/// that has no guard.
#[test]
fn a_request_whose_retry_is_rejected_is_canceled() {
    let mut rig = Rig::asking(1);
    assert_eq!(rig.sent(), "A1/1");
    rig.tickets.prepare_resume();
    assert_eq!(rig.resumed(&[(1, 5)], &[], &[], 1), []);
    assert_eq!(rig.sent(), "A1/1");
    let effects = rig.receive(1, error("PERMISSION_DENIED"));
    assert!(matches!(&effects[..], [(_, Effect::Failed(_))]), "{effects:?}");
    assert_eq!(rig.sent(), "C1/1");
    rig.receive(1, TicketResponse::Finished);
    assert!(rig.tickets.is_empty());
}

#[test]
fn the_rejection_of_an_acquire_does_not_complete_a_later_cancel_or_release() {
    // The caller abandons the request, and the rejection arrives either before or after the
    // cancellation is sent.
    for is_sent in [false, true] {
        let mut rig = Rig::asking(1);
        rig.sent();
        rig.abandon(101);
        if is_sent {
            assert_eq!(rig.sent(), "C1/1");
        }
        rig.receive(1, error("PERMISSION_DENIED"));
        assert_eq!(rig.sent(), "C1/1");
        rig.receive(1, TicketResponse::Finished);
        assert!(rig.tickets.is_empty());
    }
    let mut rig = Rig::asking(1);
    rig.sent();
    rig.grant(1, 5);
    rig.abandon(101);
    rig.sent();
    assert_eq!(rig.receive(1, error("PERMISSION_DENIED")), []);
    assert_eq!(rig.sent(), "R1=5/2");
    assert_eq!(rig.receive(1, TicketResponse::Finished), [(request(101), Effect::Done)]);
}

#[test]
fn rate_limited_requests_are_retried_one_at_a_time() {
    let ms = Duration::from_millis;
    let rate_limited = || {
        TicketResponse::Error(OpError {
            reason: "RATE_LIMITED".into(),
            message: String::new(),
            retry_after: Some(ms(500)),
        })
    };
    let mut rig = Rig::asking(3);
    rig.sent();
    for ticket in 1..=3 {
        assert_eq!(rig.receive(ticket, rate_limited()), []);
    }
    assert_eq!(rig.tickets.response_by(), None, "no response is outstanding");
    for ticket in 1..=3 {
        assert_eq!(rig.sent(), "");
        rig.now += ms(500);
        assert_eq!(rig.sent(), format!("A{ticket}/1"));
    }
    // Abandoned requests do not delay the remaining request.
    let mut rig = Rig::asking(100);
    rig.sent();
    (1..=100).for_each(|ticket| drop(rig.receive(ticket, rate_limited())));
    (101..=199).for_each(|request| rig.abandon(request));
    rig.sent();
    rig.now += ms(500);
    assert_eq!(rig.sent(), "A100/1");
    // A request with a zero wait timeout fails instead of being retried.
    let mut rig = Rig::new();
    rig.tickets.acquire(request(101), Arc::default(), Some(Duration::ZERO), rig.boot());
    rig.sent();
    assert!(matches!(&rig.receive(1, rate_limited())[..], [(_, Effect::Failed(_))]));
}

#[test]
fn transient_errors_are_retried_after_a_delay() {
    for reason in ["QUEUE_BUSY", "OUTCOME_UNKNOWN"] {
        let mut rig = Rig::asking(1);
        assert_eq!(rig.sent(), "A1/1");
        assert_eq!(rig.receive(1, error(reason)), []);
        assert_eq!(rig.sent(), "");
        rig.now += RETRY_PAUSE;
        assert_eq!(rig.sent(), "A1/1", "{reason}");
        rig.grant(1, 5);
        rig.abandon(101);
        assert_eq!(rig.sent(), "R1=5/2");
        rig.receive(1, error(reason));
        rig.now += RETRY_PAUSE;
        assert_eq!(rig.sent(), "R1=5/2", "{reason}");
    }
}

#[test]
fn tickets_beyond_the_send_window_are_held_back() {
    let mut rig = Rig::asking(WINDOW + 10);
    assert_eq!(rig.sent().split(' ').count() as u64, WINDOW);
    assert_eq!(rig.sent(), "");
    // A response to the lowest ticket advances the window by one.
    rig.receive(1, TicketResponse::Queued { position: 1 });
    assert_eq!(rig.sent(), format!("A{}/2", WINDOW + 1));
    // A response to a ticket in the middle does not advance the window.
    rig.receive(500, TicketResponse::Queued { position: 2 });
    assert_eq!(rig.sent(), "");
}

#[test]
fn a_resume_response_reconciles_requests_in_every_state() {
    // Each case has the initial state; `held`, `queued`, `finished` and `acked` of the resume
    // response; the expected effect; and the expected operation. All cases use ticket 1 and
    // fencing token 5.
    type Case<'a> = (&'a str, &'a [(u64, u64)], &'a [(u64, u32)], &'a [u64], u64, &'a str, &'a str);
    let cases: &[Case<'_>] = &[
        // The grant may be provisional, with an unknown deadline, so the client retries the acquire
        // to confirm it.
        ("asking", &[(1, 5)], &[], &[], 1, "", "A1/1"),
        ("asking", &[], &[(1, 2)], &[], 1, "queued", ""),
        ("asking", &[], &[], &[1], 1, "over", ""),
        ("asking", &[], &[], &[], 1, "", "A1/1"),
        ("queued", &[(1, 5)], &[], &[], 1, "", "A1/2"),
        ("queued", &[], &[(1, 2)], &[], 1, "queued", ""),
        ("queued", &[], &[], &[1], 1, "over", ""),
        ("queued", &[], &[], &[], 2, "over", ""),
        ("held", &[(1, 5)], &[], &[], 1, "", ""),
        ("held", &[], &[], &[], 1, "not held", ""),
        ("held", &[], &[], &[1], 1, "not held", ""),
        ("releasing", &[(1, 5)], &[], &[], 1, "", "R1=5/2"),
        ("releasing", &[], &[], &[1], 1, "released", ""),
        ("canceling", &[], &[(1, 2)], &[], 1, "", "C1/1"),
        ("canceling", &[(1, 5)], &[], &[], 1, "", "C1/1"),
        ("canceling", &[], &[], &[1], 1, "", ""),
        // The acquire may still be in flight, so the client resends the cancellation to keep it
        // from taking effect.
        ("canceling", &[], &[], &[], 1, "", "C1/1"),
        ("unsent", &[], &[], &[], 1, "", "A1/1"),
    ];
    for case in cases {
        let &(before, held, queued, finished, acked, expected, sent) = case;
        let mut rig = Rig::asking(1);
        if before != "unsent" {
            rig.sent();
        }
        match before {
            "queued" => drop(rig.receive(1, TicketResponse::Queued { position: 3 })),
            "held" => rig.grant(1, 5),
            "releasing" => {
                rig.grant(1, 5);
                rig.abandon(101);
                rig.sent();
            }
            "canceling" => {
                rig.abandon(101);
                rig.sent();
            }
            _ => {}
        }
        rig.tickets.prepare_resume();
        let effects = rig.resumed(held, queued, finished, acked);
        let short = effects.iter().map(|(_, effect)| match effect {
            Effect::Granted { .. } => "granted",
            Effect::Queued { .. } => "queued",
            Effect::OutcomeLost => "over",
            Effect::Lost(LostReason::NotHolder) => "not held",
            Effect::Done => "released",
            other => panic!("{other:?}"),
        });
        assert_eq!(short.collect::<Vec<_>>().join(" "), expected, "{case:?}");
        assert_eq!(rig.sent(), sent, "{case:?}");
    }
}

#[test]
fn orphaned_tickets_in_a_resume_response_are_released_or_canceled() {
    let mut rig = Rig::asking(1);
    rig.sent();
    rig.grant(1, 5);
    rig.tickets.prepare_resume();
    assert_eq!(rig.resumed(&[(1, 5), (7, 77)], &[(8, 1)], &[], 1), []);
    assert_eq!(rig.sent(), "R7=77/2 C8/2");
    assert_eq!(
        (rig.receive(7, TicketResponse::Finished), rig.receive(8, TicketResponse::Finished)),
        (vec![], vec![])
    );
    assert_eq!(rig.tickets.held(), 1);
}

#[test]
fn a_lock_granted_during_a_resume_may_be_missing_from_the_resume_response() {
    let mut rig = Rig::asking(2);
    rig.sent();
    rig.tickets.prepare_resume();
    rig.grant(1, 5);
    rig.grant(2, 6);
    rig.abandon(102);
    assert_eq!(rig.resumed(&[], &[(1, 1)], &[], 1), []);
    // The held lock stays held. The abandoned lock is released, even though the response does not
    // list it.
    assert_eq!((rig.tickets.held(), rig.sent().as_str()), (1, "R2=6/3"));
}

#[test]
fn the_response_timeout_grows_with_each_retry() {
    let s = Duration::from_secs;
    let mut rig = Rig::asking(1);
    assert_eq!(rig.tickets.response_by(), None, "not sent yet");
    for limit in [2, 4, 6, 8, 8] {
        assert_eq!(rig.sent(), "A1/1");
        assert_eq!(rig.tickets.response_by(), Some(rig.now + s(limit)));
        assert_eq!(rig.tickets.wakes_at(), rig.tickets.response_by());
        rig.now += s(limit);
        rig.tickets.prepare_resume();
        assert_eq!(rig.tickets.response_by(), None, "the resume has its own timeout");
        assert_eq!(rig.resumed(&[], &[], &[], 1), []);
    }
    // With several operations in flight, the earliest deadline applies.
    let mut rig = Rig::asking(2);
    rig.sent();
    rig.now += s(1);
    rig.acquire(103);
    rig.sent();
    rig.receive(1, TicketResponse::Queued { position: 1 });
    rig.grant(2, 5);
    assert_eq!(rig.tickets.response_by(), Some(rig.now + s(2)));
    rig.receive(3, TicketResponse::NotAcquired(LockContention::default()));
    assert_eq!(rig.tickets.response_by(), None);
    // A response to the acquire does not complete the cancellation. Releases have a response
    // deadline too.
    rig.abandon(101);
    rig.abandon(102);
    assert_eq!(rig.sent(), "C1/4 R2=5/4");
    rig.receive(1, TicketResponse::Queued { position: 1 });
    rig.receive(2, TicketResponse::Finished);
    assert_eq!(rig.tickets.response_by(), Some(rig.now + s(2)));
    rig.receive(1, TicketResponse::Finished);
    assert_eq!(rig.tickets.response_by(), None);
}

#[test]
fn an_operation_that_keeps_getting_transient_errors_times_out() {
    let mut rig = Rig::asking(1);
    rig.sent();
    let rejected = rig.now;
    for _ in 0..40 {
        rig.receive(1, error("OUTCOME_UNKNOWN"));
        assert_eq!(rig.tickets.response_by(), Some(rejected + BUSY_LIMIT));
        rig.now += RETRY_PAUSE;
        assert_eq!(rig.sent(), "A1/1");
    }
    rig.tickets.prepare_resume();
    rig.resumed(&[], &[], &[], 1);
    assert_eq!(rig.sent(), "A1/1");
    assert!(rig.tickets.response_by().unwrap() > rejected + BUSY_LIMIT);
}

#[test]
fn a_grant_or_queue_position_without_a_caller_is_released_or_canceled() {
    let mut rig = Rig::asking(2);
    rig.sent();
    rig.abandon(101);
    rig.abandon(102);
    rig.sent();
    // The cluster rejects each cancellation twice, so the client forgets both requests.
    for _ in 0..2 {
        rig.receive(1, error("SOMETHING_NEW"));
        rig.receive(2, error("SOMETHING_NEW"));
        rig.sent();
    }
    assert!(rig.tickets.is_empty());
    assert_eq!(rig.receive(1, granted(5)), []);
    assert_eq!(rig.receive(2, TicketResponse::Queued { position: 1 }), []);
    assert_eq!(rig.sent(), "R1=5/3 C2/3");
    // An outcome for a ticket that was never used is ignored.
    assert_eq!(rig.receive(9, granted(6)), []);
    assert_eq!(rig.sent(), "");
}

fn unconfirmed(token: u64, renewal: u64) -> TicketResponse {
    let lasts = Duration::from_secs(10);
    TicketResponse::GrantedUnconfirmed(UnconfirmedGrant {
        token: FencingToken::from(token),
        renewal: Number(renewal),
        lasts,
    })
}

/// Returns a rig whose request has been waiting since time 0. `renewed` lists the seconds at which
/// renewals 1, 2, … were queued.
fn waiting(renewed: &[u64]) -> Rig {
    let mut rig = Rig::asking(1);
    rig.sent();
    rig.receive(1, TicketResponse::Queued { position: 1 });
    for (number, second) in (1..).zip(renewed) {
        rig.now = rig.start + Duration::from_secs(*second);
        rig.lease.queue(Number(number), rig.boot());
    }
    rig
}

#[test]
fn a_grant_to_a_waiter_expires_at_its_confirmation_deadline() {
    let s = Duration::from_secs;
    // The deadline counts from the request or the last applied renewal, whichever is later. Each
    // case is (renewal times, current time, renewal number in the grant, expected expiry), with
    // times in seconds. `None` expects a retry of the acquire instead.
    let cases: [(&[u64], u64, u64, Option<u64>); 6] = [
        (&[], 2, 0, Some(10)),
        (&[0, 3, 6], 7, 3, Some(16)),
        (&[0, 3, 6], 7, 2, Some(13)),
        // Too little time is left to confirm the grant with a renewal.
        (&[0, 3], 10, 2, None),
        // The renewal number is unknown to the client, so the deadline counts from the request.
        (&[0, 3], 4, 9, Some(10)),
        (&[0, 3], 8, 9, None),
    ];
    for (renewed, now, renewal, lasts) in cases {
        let mut rig = waiting(renewed);
        rig.now = rig.start + s(now);
        let effects = rig.receive(1, unconfirmed(5, renewal));
        let until = rig.tickets.ends_at().map(|until| rig.boot().until(until) + s(now));
        assert_eq!(
            until,
            lasts.map(|lasts| s(lasts) - Duration::from_millis(100)),
            "{renewed:?} {now}"
        );
        assert_eq!(effects.len(), usize::from(lasts.is_some()));
        assert_eq!(rig.sent(), if lasts.is_some() { "" } else { "A1/2" });
    }
}

/// A session that has not renewed recently gets only one second to confirm a grant, and its next
/// renewal may be too late.
#[test]
fn a_grant_that_is_too_short_to_confirm_causes_a_retry() {
    let mut rig = waiting(&[]);
    rig.now += Duration::from_millis(200);
    let (token, lasts) = (FencingToken::from(5), Duration::from_secs(1));
    let grant = UnconfirmedGrant { token, renewal: Number(0), lasts };
    assert_eq!(rig.receive(1, TicketResponse::GrantedUnconfirmed(grant)), []);
    assert_eq!(rig.sent(), "A1/2");
    rig.grant(1, 5);
    assert!(!rig.tickets.is_unconfirmed());
}

#[test]
fn a_later_renewal_confirms_a_grant_if_its_response_arrives_in_time() {
    let confirmed = |applied, second| {
        let mut rig = waiting(&[0]);
        rig.receive(1, unconfirmed(5, 1));
        rig.now = rig.start + Duration::from_secs(second);
        let (mut effects, boot) = (Vec::new(), rig.boot());
        rig.tickets.confirm(Number(applied), boot, &mut effects);
        rig.tickets.end_overdue(boot, &mut effects);
        assert_eq!(rig.tickets.is_unconfirmed(), effects.is_empty());
        (effects.pop(), rig.sent())
    };
    let request = request(101);
    assert_eq!(confirmed(2, 9), (Some((request, Effect::Confirmed)), String::new()));
    assert_eq!(confirmed(1, 9), (None, String::new()), "the renewal was applied before the grant");
    assert_eq!(
        confirmed(2, 10),
        (Some((request, Effect::Lost(LostReason::Expired))), "R1=5/2".to_owned())
    );
}

#[test]
fn a_lost_lock_is_released_once_it_would_have_expired_on_the_cluster() {
    let mut rig = waiting(&[0]);
    rig.receive(1, unconfirmed(5, 1));
    let (mut effects, held) = (Vec::new(), Duration::from_millis(9_900));
    rig.now = rig.start + held;
    rig.tickets.end_overdue(rig.boot(), &mut effects);
    assert_eq!(effects, [(request(101), Effect::Lost(LostReason::Expired))]);
    assert_eq!(rig.sent(), "");
    assert_eq!(
        rig.boot().until(rig.tickets.ends_at().expect("a timer")),
        Duration::from_millis(100)
    );
    rig.now += Duration::from_millis(100);
    rig.tickets.end_overdue(rig.boot(), &mut effects);
    assert_eq!((effects.len(), rig.sent()), (1, "R1=5/2".to_owned()));
}

#[test]
fn a_grant_to_a_waiter_is_unconfirmed_until_renewed_or_released() {
    let mut rig = waiting(&[0]);
    assert!(rig.tickets.is_queued() && !rig.tickets.is_unconfirmed());
    rig.receive(1, unconfirmed(5, 1));
    assert!(!rig.tickets.is_queued() && rig.tickets.is_unconfirmed());
    rig.tickets.confirm(Number(2), rig.boot(), &mut Vec::new());
    assert!(!rig.tickets.is_unconfirmed());

    let mut rig = waiting(&[0]);
    rig.receive(1, unconfirmed(5, 1));
    rig.abandon(101);
    assert!(!rig.tickets.is_unconfirmed(), "the lock was released");
    assert_eq!(rig.tickets.ends_at(), None);
}
