//! Tests how responses and session resumes change the state of a session's requests (tickets).

use super::*;
use crate::environment::LeaseClock;
use crate::info::LockContention;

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
        self.tickets.acquire(AcquireId(request), Arc::default(), None, self.boot());
    }

    /// The lease clock, which advances with the timers.
    fn boot(&self) -> BootTime {
        let now = self.now - self.start;
        BootTime::read(&(Arc::new(move || now) as LeaseClock))
    }

    fn abandon(&mut self, request: u64) {
        self.tickets.abandon(AcquireId(request));
    }

    /// Returns the operations that are due, abbreviated. `A3/1` is an acquire of ticket 3 with `acked` 1, `C3/1` is its
    /// cancellation, and `R3=5/1` is its release with fencing token 5.
    fn sent(&mut self) -> String {
        let mut ops = Vec::new();
        self.tickets.take_ops(SESSION, self.now, &mut ops);
        let short = |op: &Op| match op {
            Op::Acquire(v1::Acquire { ticket, acked, .. }) => format!("A{ticket}/{acked}"),
            Op::Cancel(v1::Cancel { ticket, acked, .. }) => format!("C{ticket}/{acked}"),
            Op::Release(v1::Release { ticket, token, acked, .. }) => format!("R{ticket}={token}/{acked}"),
            other => panic!("{other:?}"),
        };
        ops.iter().map(short).collect::<Vec<_>>().join(" ")
    }

    fn told(&mut self, ticket: u64, outcome: TicketResponse) -> Effects {
        let mut effects = Vec::new();
        let now = Now { boot: self.boot(), at: self.now };
        self.tickets.outcome(Ticket(ticket), outcome, now, &self.lease, &mut effects);
        effects
    }

    fn grant(&mut self, ticket: u64, token: u64) {
        assert_eq!(self.told(ticket, granted(token)).len(), 1);
    }

    fn resumed(
        &mut self,
        held: &[(u64, u64)],
        queued: &[(u64, u32)],
        finished: &[u64],
        acked: u64,
    ) -> Effects {
        let answer = Resumed {
            held: held.iter().map(|&(ticket, token)| (Ticket(ticket), FencingToken::from(token))).collect(),
            queued: queued.iter().map(|&(ticket, place)| (Ticket(ticket), place)).collect(),
            finished: finished.iter().copied().map(Ticket).collect(),
            acked: Ticket(acked),
            number: Number(0),
        };
        let mut effects = Vec::new();
        self.tickets.resumed(&answer, &mut effects);
        effects
    }
}

fn granted(token: u64) -> TicketResponse {
    TicketResponse::Granted(FencingToken::from(token))
}

fn error(reason: &str) -> TicketResponse {
    TicketResponse::Error(OpError { reason: reason.into(), message: String::new(), retry_after: None })
}

fn request(id: u64) -> AcquireId {
    AcquireId(id)
}

#[test]
fn acked_is_the_lowest_unanswered_ticket_and_passes_the_queued() {
    let mut rig = Rig::asking(3);
    assert_eq!(rig.sent(), "A1/1 A2/1 A3/1");
    assert_eq!(
        rig.told(1, TicketResponse::Queued { place: 4 }),
        [(request(101), Effect::Queued { place: 4 })]
    );
    rig.grant(3, 9);
    rig.acquire(104);
    assert_eq!(rig.sent(), "A4/2");
    rig.told(2, TicketResponse::NotAcquired(LockContention::default()));
    rig.told(4, TicketResponse::Queued { place: 1 });
    rig.acquire(105);
    assert_eq!(rig.sent(), "A5/5");
}

#[test]
fn each_answer_ends_a_request_in_its_own_way() {
    let contention = LockContention { owner: "b".into(), ..LockContention::default() };
    let failure = OpError { reason: "QUEUE_FULL".into(), message: String::new(), retry_after: None };
    let token = FencingToken::from(5);
    let cases = [
        (granted(5), Effect::Granted { token, attempts: 1, unconfirmed: None }),
        (TicketResponse::NotAcquired(contention.clone()), Effect::NotAcquired(contention)),
        (TicketResponse::Finished, Effect::Over),
        (error("QUEUE_FULL"), Effect::Failed(failure)),
    ];
    for queued_first in [false, true] {
        for (outcome, effect) in &cases {
            let mut rig = Rig::asking(1);
            rig.sent();
            if queued_first {
                rig.told(1, TicketResponse::Queued { place: 1 });
            }
            assert_eq!(rig.told(1, outcome.clone()), [(request(101), effect.clone())], "{outcome:?}");
            // The cluster rejected a retry but still has the original request queued, so the client must cancel it.
            let is_left = queued_first && matches!(outcome, TicketResponse::Error(_));
            assert_eq!(rig.sent(), if is_left { "C1/2" } else { "" });
            assert_eq!(rig.told(1, outcome.clone()), [], "told twice: {outcome:?}");
        }
    }
}

#[test]
fn an_abandoned_request_is_cancelled_released_or_forgotten() {
    // A request that was never sent is simply forgotten.
    let mut rig = Rig::asking(1);
    rig.abandon(101);
    assert!(rig.tickets.is_empty());
    assert_eq!(rig.sent(), "");
    // A request in flight is canceled. The cancellation also undoes a grant that arrives in the meantime.
    let mut rig = Rig::asking(1);
    rig.sent();
    rig.abandon(101);
    assert_eq!(rig.sent(), "C1/1");
    assert_eq!(rig.told(1, granted(5)), []);
    assert!(!rig.tickets.is_empty(), "the cancel is not answered yet");
    assert_eq!(rig.told(1, TicketResponse::Finished), []);
    assert!(rig.tickets.is_empty());
    // A granted lock is released exactly once.
    let mut rig = Rig::asking(1);
    rig.sent();
    rig.grant(1, 5);
    rig.abandon(101);
    rig.abandon(101);
    assert_eq!((rig.sent().as_str(), rig.tickets.held()), ("R1=5/2", 0));
    assert_eq!(rig.told(1, TicketResponse::Finished), [(request(101), Effect::Done)]);
    assert!(rig.tickets.is_empty());
}

/// The first attempt may have been granted, in which case the session would keep renewing a lock that has no guard.
#[test]
fn a_request_whose_repeat_is_refused_is_cancelled() {
    let mut rig = Rig::asking(1);
    assert_eq!(rig.sent(), "A1/1");
    rig.tickets.resuming();
    assert_eq!(rig.resumed(&[(1, 5)], &[], &[], 1), []);
    assert_eq!(rig.sent(), "A1/1");
    let told = rig.told(1, error("PERMISSION_DENIED"));
    assert!(matches!(&told[..], [(_, Effect::Failed(_))]), "{told:?}");
    assert_eq!(rig.sent(), "C1/1");
    rig.told(1, TicketResponse::Finished);
    assert!(rig.tickets.is_empty());
}

#[test]
fn a_refused_acquire_does_not_answer_the_cancel_or_the_release_after_it() {
    // The caller abandons the request, and the rejection arrives either before or after the cancellation is sent.
    for is_sent in [false, true] {
        let mut rig = Rig::asking(1);
        rig.sent();
        rig.abandon(101);
        if is_sent {
            assert_eq!(rig.sent(), "C1/1");
        }
        rig.told(1, error("PERMISSION_DENIED"));
        assert_eq!(rig.sent(), "C1/1");
        rig.told(1, TicketResponse::Finished);
        assert!(rig.tickets.is_empty());
    }
    let mut rig = Rig::asking(1);
    rig.sent();
    rig.grant(1, 5);
    rig.abandon(101);
    rig.sent();
    assert_eq!(rig.told(1, error("PERMISSION_DENIED")), []);
    assert_eq!(rig.sent(), "R1=5/2");
    assert_eq!(rig.told(1, TicketResponse::Finished), [(request(101), Effect::Done)]);
}

#[test]
fn who_asks_too_fast_asks_again_one_after_the_other() {
    let ms = Duration::from_millis;
    let too_fast = || {
        TicketResponse::Error(OpError {
            reason: "RATE_LIMITED".into(),
            message: String::new(),
            retry_after: Some(ms(500)),
        })
    };
    let mut rig = Rig::asking(3);
    rig.sent();
    for ticket in 1..=3 {
        assert_eq!(rig.told(ticket, too_fast()), []);
    }
    assert_eq!(rig.tickets.answer_by(), None, "they have their answer");
    for ticket in 1..=3 {
        assert_eq!(rig.sent(), "");
        rig.now += ms(500);
        assert_eq!(rig.sent(), format!("A{ticket}/1"));
    }
    // Abandoned requests do not delay the remaining request.
    let mut rig = Rig::asking(100);
    rig.sent();
    (1..=100).for_each(|ticket| drop(rig.told(ticket, too_fast())));
    (101..=199).for_each(|request| rig.abandon(request));
    rig.sent();
    rig.now += ms(500);
    assert_eq!(rig.sent(), "A100/1");
    // A request with a zero wait timeout fails instead of being retried.
    let mut rig = Rig::new();
    rig.tickets.acquire(request(101), Arc::default(), Some(Duration::ZERO), rig.boot());
    rig.sent();
    assert!(matches!(&rig.told(1, too_fast())[..], [(_, Effect::Failed(_))]));
}

#[test]
fn what_could_not_be_taken_is_sent_again_after_a_pause() {
    for reason in ["QUEUE_BUSY", "OUTCOME_UNKNOWN"] {
        let mut rig = Rig::asking(1);
        assert_eq!(rig.sent(), "A1/1");
        assert_eq!(rig.told(1, error(reason)), []);
        assert_eq!(rig.sent(), "");
        rig.now += RETRY_PAUSE;
        assert_eq!(rig.sent(), "A1/1", "{reason}");
        rig.grant(1, 5);
        rig.abandon(101);
        assert_eq!(rig.sent(), "R1=5/2");
        rig.told(1, error(reason));
        rig.now += RETRY_PAUSE;
        assert_eq!(rig.sent(), "R1=5/2", "{reason}");
    }
}

#[test]
fn no_ticket_runs_ahead_of_the_window() {
    let mut rig = Rig::asking(WINDOW + 10);
    assert_eq!(rig.sent().split(' ').count() as u64, WINDOW);
    assert_eq!(rig.sent(), "");
    // A response to the lowest ticket advances the window by one.
    rig.told(1, TicketResponse::Queued { place: 1 });
    assert_eq!(rig.sent(), format!("A{}/2", WINDOW + 1));
    // A response to a ticket in the middle does not advance the window.
    rig.told(500, TicketResponse::Queued { place: 2 });
    assert_eq!(rig.sent(), "");
}

#[test]
fn a_resume_decides_about_every_request() {
    // Each case has the initial state; `held`, `queued`, `finished` and `acked` of the resume response; the expected effect; and
    // the expected operation. All cases use ticket 1 and fencing token 5.
    type Case<'a> = (&'a str, &'a [(u64, u64)], &'a [(u64, u32)], &'a [u64], u64, &'a str, &'a str);
    let cases: &[Case<'_>] = &[
        // The time of the grant is unknown, so the client retries the acquire, which also shows that it is alive.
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
        ("cancelling", &[], &[(1, 2)], &[], 1, "", "C1/1"),
        ("cancelling", &[(1, 5)], &[], &[], 1, "", "C1/1"),
        ("cancelling", &[], &[], &[1], 1, "", ""),
        // The acquire may still be on its way: the cancel must reach the cluster first.
        ("cancelling", &[], &[], &[], 1, "", "C1/1"),
        ("unsent", &[], &[], &[], 1, "", "A1/1"),
    ];
    for case in cases {
        let &(before, held, queued, finished, acked, told, sent) = case;
        let mut rig = Rig::asking(1);
        if before != "unsent" {
            rig.sent();
        }
        match before {
            "queued" => drop(rig.told(1, TicketResponse::Queued { place: 3 })),
            "held" => rig.grant(1, 5),
            "releasing" => {
                rig.grant(1, 5);
                rig.abandon(101);
                rig.sent();
            }
            "cancelling" => {
                rig.abandon(101);
                rig.sent();
            }
            _ => {}
        }
        rig.tickets.resuming();
        let effects = rig.resumed(held, queued, finished, acked);
        let short = effects.iter().map(|(_, effect)| match effect {
            Effect::Granted { .. } => "granted",
            Effect::Queued { .. } => "queued",
            Effect::Over => "over",
            Effect::Lost(LostReason::NotHolder) => "not held",
            Effect::Done => "released",
            other => panic!("{other:?}"),
        });
        assert_eq!(short.collect::<Vec<_>>().join(" "), told, "{case:?}");
        assert_eq!(rig.sent(), sent, "{case:?}");
    }
}

#[test]
fn what_nobody_claims_is_given_back() {
    let mut rig = Rig::asking(1);
    rig.sent();
    rig.grant(1, 5);
    rig.tickets.resuming();
    assert_eq!(rig.resumed(&[(1, 5), (7, 77)], &[(8, 1)], &[], 1), []);
    assert_eq!(rig.sent(), "R7=77/2 C8/2");
    assert_eq!(
        (rig.told(7, TicketResponse::Finished), rig.told(8, TicketResponse::Finished)),
        (vec![], vec![])
    );
    assert_eq!(rig.tickets.held(), 1);
}

#[test]
fn a_grant_during_the_resume_need_not_be_in_its_answer() {
    let mut rig = Rig::asking(2);
    rig.sent();
    rig.tickets.resuming();
    rig.grant(1, 5);
    rig.grant(2, 6);
    rig.abandon(102);
    assert_eq!(rig.resumed(&[], &[(1, 1)], &[], 1), []);
    // The held lock stays held. The abandoned lock is released, even though the response does not list it.
    assert_eq!((rig.tickets.held(), rig.sent().as_str()), (1, "R2=6/3"));
}

#[test]
fn an_operation_without_an_answer_is_missed_and_ever_more_patiently() {
    let s = Duration::from_secs;
    let mut rig = Rig::asking(1);
    assert_eq!(rig.tickets.answer_by(), None, "not sent yet");
    for limit in [2, 4, 6, 8, 8] {
        assert_eq!(rig.sent(), "A1/1");
        assert_eq!(rig.tickets.answer_by(), Some(rig.now + s(limit)));
        assert_eq!(rig.tickets.wakes_at(), rig.tickets.answer_by());
        rig.now += s(limit);
        rig.tickets.resuming();
        assert_eq!(rig.tickets.answer_by(), None, "the resume has a limit of its own");
        assert_eq!(rig.resumed(&[], &[], &[], 1), []);
    }
    // With several operations in flight, the earliest deadline applies.
    let mut rig = Rig::asking(2);
    rig.sent();
    rig.now += s(1);
    rig.acquire(103);
    rig.sent();
    rig.told(1, TicketResponse::Queued { place: 1 });
    rig.grant(2, 5);
    assert_eq!(rig.tickets.answer_by(), Some(rig.now + s(2)));
    rig.told(3, TicketResponse::NotAcquired(LockContention::default()));
    assert_eq!(rig.tickets.answer_by(), None);
    // A response to the acquire does not complete the cancellation. Releases have a response deadline too.
    rig.abandon(101);
    rig.abandon(102);
    assert_eq!(rig.sent(), "C1/4 R2=5/4");
    rig.told(1, TicketResponse::Queued { place: 1 });
    rig.told(2, TicketResponse::Finished);
    assert_eq!(rig.tickets.answer_by(), Some(rig.now + s(2)));
    rig.told(1, TicketResponse::Finished);
    assert_eq!(rig.tickets.answer_by(), None);
}

#[test]
fn an_operation_that_is_refused_for_too_long_is_missed_too() {
    let mut rig = Rig::asking(1);
    rig.sent();
    let refused = rig.now;
    for _ in 0..40 {
        rig.told(1, error("OUTCOME_UNKNOWN"));
        assert_eq!(rig.tickets.answer_by(), Some(refused + BUSY_LIMIT));
        rig.now += RETRY_PAUSE;
        assert_eq!(rig.sent(), "A1/1");
    }
    rig.tickets.resuming();
    rig.resumed(&[], &[], &[], 1);
    assert_eq!(rig.sent(), "A1/1");
    assert!(rig.tickets.answer_by().unwrap() > refused + BUSY_LIMIT);
}

#[test]
fn a_grant_or_a_place_that_nobody_awaits_is_given_back() {
    let mut rig = Rig::asking(2);
    rig.sent();
    rig.abandon(101);
    rig.abandon(102);
    rig.sent();
    // The cluster rejects each cancellation twice, so the client forgets both requests.
    for _ in 0..2 {
        rig.told(1, error("SOMETHING_NEW"));
        rig.told(2, error("SOMETHING_NEW"));
        rig.sent();
    }
    assert!(rig.tickets.is_empty());
    assert_eq!(rig.told(1, granted(5)), []);
    assert_eq!(rig.told(2, TicketResponse::Queued { place: 1 }), []);
    assert_eq!(rig.sent(), "R1=5/3 C2/3");
    // An outcome for a ticket that was never used is ignored.
    assert_eq!(rig.told(9, granted(6)), []);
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

/// Returns a rig whose request has been waiting since time 0. `renewed` lists the seconds at which renewals 1, 2, … were queued.
fn waiting(renewed: &[u64]) -> Rig {
    let mut rig = Rig::asking(1);
    rig.sent();
    rig.told(1, TicketResponse::Queued { place: 1 });
    for (number, second) in (1..).zip(renewed) {
        rig.now = rig.start + Duration::from_secs(*second);
        rig.lease.queue(Number(number), rig.boot());
    }
    rig
}

#[test]
fn a_grant_after_a_wait_lasts_until_the_cluster_should_have_heard_of_us() {
    let s = Duration::from_secs;
    // The deadline counts from the request or the last applied renewal, whichever is later. Each case is (renewal times, current
    // time, renewal number in the grant, expected expiry), with times in seconds. `None` expects a retry of the acquire instead.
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
        let effects = rig.told(1, unconfirmed(5, renewal));
        let until = rig.tickets.ends_at().map(|until| rig.boot().until(until) + s(now));
        assert_eq!(until, lasts.map(|lasts| s(lasts) - Duration::from_millis(100)), "{renewed:?} {now}");
        assert_eq!(effects.len(), usize::from(lasts.is_some()));
        assert_eq!(rig.sent(), if lasts.is_some() { "" } else { "A1/2" });
    }
}

/// A session that has not renewed recently gets only one second to confirm a grant, and its next renewal may be too late.
#[test]
fn a_grant_for_a_moment_is_asked_for_again() {
    let mut rig = waiting(&[]);
    rig.now += Duration::from_millis(200);
    let (token, lasts) = (FencingToken::from(5), Duration::from_secs(1));
    let grant = UnconfirmedGrant { token, renewal: Number(0), lasts };
    assert_eq!(rig.told(1, TicketResponse::GrantedUnconfirmed(grant)), []);
    assert_eq!(rig.sent(), "A1/2");
    rig.grant(1, 5);
    assert!(!rig.tickets.is_unconfirmed());
}

#[test]
fn a_renewal_after_the_grant_is_heard_if_it_is_answered_in_time() {
    let confirmed = |applied, second| {
        let mut rig = waiting(&[0]);
        rig.told(1, unconfirmed(5, 1));
        rig.now = rig.start + Duration::from_secs(second);
        let (mut effects, boot) = (Vec::new(), rig.boot());
        rig.tickets.confirm(Number(applied), boot, &mut effects);
        rig.tickets.end_overdue(boot, &mut effects);
        assert_eq!(rig.tickets.is_unconfirmed(), effects.is_empty());
        (effects.pop(), rig.sent())
    };
    let request = request(101);
    assert_eq!(confirmed(2, 9), (Some((request, Effect::Confirmed)), String::new()));
    assert_eq!(confirmed(1, 9), (None, String::new()), "it was applied before the grant");
    assert_eq!(confirmed(2, 10), (Some((request, Effect::Lost(LostReason::Expired))), "R1=5/2".to_owned()));
}

#[test]
fn a_lost_lock_is_released_when_it_is_over_for_the_cluster() {
    let mut rig = waiting(&[0]);
    rig.told(1, unconfirmed(5, 1));
    let (mut effects, held) = (Vec::new(), Duration::from_millis(9_900));
    rig.now = rig.start + held;
    rig.tickets.end_overdue(rig.boot(), &mut effects);
    assert_eq!(effects, [(request(101), Effect::Lost(LostReason::Expired))]);
    assert_eq!(rig.sent(), "");
    assert_eq!(rig.boot().until(rig.tickets.ends_at().expect("its release")), Duration::from_millis(100));
    rig.now += Duration::from_millis(100);
    rig.tickets.end_overdue(rig.boot(), &mut effects);
    assert_eq!((effects.len(), rig.sent()), (1, "R1=5/2".to_owned()));
}

#[test]
fn who_waits_or_was_just_granted_a_lock_must_be_heard() {
    let mut rig = waiting(&[0]);
    assert!(rig.tickets.is_queued() && !rig.tickets.is_unconfirmed());
    rig.told(1, unconfirmed(5, 1));
    assert!(!rig.tickets.is_queued() && rig.tickets.is_unconfirmed());
    rig.tickets.confirm(Number(2), rig.boot(), &mut Vec::new());
    assert!(!rig.tickets.is_unconfirmed());

    let mut rig = waiting(&[0]);
    rig.told(1, unconfirmed(5, 1));
    rig.abandon(101);
    assert!(!rig.tickets.is_unconfirmed(), "it was given back");
    assert_eq!(rig.tickets.ends_at(), None);
}
