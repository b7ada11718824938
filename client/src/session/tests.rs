//! Tests of the session's state machine, without streams or timers. An *open* creates a session on
//! the cluster, and a *resume* recovers its state after a failover. Both *attach* the session to
//! a stream.
//!
//! Most tests use a TTL of 9 s. The client subtracts a safety margin of 1%, so that lease expires
//! locally after 8,910 ms.

use std::sync::Mutex;

use super::*;
use crate::info::FencingToken;
use crate::net::wire::UnconfirmedGrant;
use crate::session::lease::BootTime;

/// A session, with a manually advanced clock that drives both its lease and its timers.
struct Rig {
    session: ClientSession,
    boot: Arc<Mutex<Duration>>,
    started: Instant,
    number: u64,
}

impl Rig {
    fn new(kind: LeaseUse, ttl: u64) -> Rig {
        let boot = Arc::new(Mutex::new(Duration::from_secs(500)));
        let clock: LeaseClock = {
            let boot = boot.clone();
            Arc::new(move || *boot.lock().unwrap())
        };
        let session = ClientSession::new(
            kind,
            Duration::from_secs(ttl).into(),
            [7; 16],
            "me".into(),
            clock,
            2,
        );
        Rig { session, boot, started: Instant::now(), number: 0 }
    }

    /// An opened session with one held lock.
    fn holding(kind: LeaseUse, ttl: u64) -> Rig {
        let mut rig = Rig::new(kind, ttl);
        rig.session.acquire(rig.now(), CallId(1), Arc::default(), None);
        rig.attach();
        rig.opened(1).unwrap();
        rig.ops();
        let mut effects = Vec::new();
        let granted = TicketResponse::Granted(FencingToken::from(5));
        rig.session.on_outcome(rig.now(), Ticket(1), granted, &mut effects);
        rig
    }

    fn now(&self) -> Now {
        let boot = self.session.clock.clone();
        let at = self.started + (boot() - Duration::from_secs(500));
        Now { boot: BootTime::read(&boot), at }
    }

    fn pass(&mut self, ms: u64) {
        *self.boot.lock().unwrap() += Duration::from_millis(ms);
    }

    fn attach(&mut self) -> Op {
        self.number += 1;
        self.session.attach(self.now(), Key(self.number), Number(self.number), Attachment(1))
    }

    fn opened(&mut self, number: u64) -> Result<(), LeaseExpired> {
        self.session.on_opened(self.now(), SessionId(9), Number(number))
    }

    fn resumed(&mut self, number: u64) -> Result<(), LeaseExpired> {
        let held = vec![(Ticket(1), FencingToken::from(5))];
        let part = Resumed { held, acked: Ticket(1), number: Number(number), ..Resumed::default() };
        self.session.on_resumed(self.now(), part, false, &mut Vec::new())
    }

    fn renew(&mut self) -> u64 {
        self.number += 1;
        let interval = self.session.renewal_interval();
        self.session.queue_renewal(self.now(), Number(self.number), interval);
        self.number
    }

    fn renewed(&mut self, number: u64) -> Result<(), LeaseExpired> {
        self.session.on_renewed(self.now(), Number(number), &mut Vec::new())
    }

    fn ops(&mut self) -> Vec<Op> {
        let mut ops = Vec::new();
        self.session.take_ops(self.now(), &mut ops);
        ops
    }

    fn wakes_in(&self) -> Option<Duration> {
        self.session.wakes_at(self.now()).map(|at| at - self.now().at)
    }
}

#[test]
fn no_operation_is_sent_until_the_open_or_resume_completes() {
    let mut rig = Rig::new(LeaseUse::Shared, 9);
    rig.session.acquire(rig.now(), CallId(1), Arc::default(), None);
    assert!(matches!(rig.attach(), Op::Open(_)));
    assert!(rig.ops().is_empty());
    rig.opened(1).unwrap();
    assert_eq!(rig.ops().len(), 1);
    rig.session.detach();
    assert!(matches!(rig.attach(), Op::Resume(v1::ResumeSession { session: 9, .. })));
    assert!(rig.ops().is_empty());
    rig.pass(8_000);
    assert!(!rig.session.wants_renewal(rig.now()), "a detached session does not renew");
}

#[test]
fn a_lost_session_is_closed_once_it_would_have_expired_on_the_cluster() {
    let mut rig = Rig::holding(LeaseUse::Shared, 9);
    rig.pass(8_910);
    assert!(rig.session.is_expired());
    let now = rig.now();
    let lost = std::mem::replace(&mut rig.session, Rig::new(LeaseUse::Shared, 9).session);
    rig.session = lost.into_left_behind(now).expect("the session held a lock");
    assert!(matches!(rig.attach(), Op::Resume(v1::ResumeSession { session: 9, .. })));
    rig.resumed(1).unwrap();
    assert!(rig.ops().is_empty(), "others could get the lock too early");
    assert_eq!(rig.wakes_in(), Some(Duration::from_millis(90)));
    rig.pass(90);
    assert!(matches!(rig.ops().last(), Some(Op::Close(v1::CloseSession { session: 9 }))));
    rig.session.detach();
    assert!(!rig.session.has_no_server_session(rig.now()));
    rig.pass(end::LEFT_BEHIND_LIMIT.as_millis() as u64);
    assert!(rig.session.has_no_server_session(rig.now()), "the client stops trying to close it");
}

#[test]
fn a_session_is_lost_if_its_open_response_arrives_after_the_deadline() {
    let mut rig = Rig::new(LeaseUse::Shared, 9);
    rig.attach();
    rig.pass(8_909);
    assert_eq!(rig.opened(1), Ok(()));
    let mut rig = Rig::new(LeaseUse::Shared, 9);
    rig.attach();
    rig.pass(8_910);
    assert_eq!(rig.opened(1), Err(LeaseExpired));
}

#[test]
fn renewals_are_due_every_third_of_the_ttl_and_a_late_response_loses_the_session() {
    let mut rig = Rig::holding(LeaseUse::Shared, 9);
    assert_eq!(rig.wakes_in(), Some(Duration::from_secs(3)));
    rig.pass(3_000);
    assert!(rig.session.wants_renewal(rig.now()));
    let number = rig.renew();
    assert!(!rig.session.wants_renewal(rig.now()));
    // After a ninth of the TTL without a response, the client fails over.
    assert_eq!(rig.wakes_in(), Some(Duration::from_secs(1)));
    rig.pass(1_000);
    assert!(rig.session.has_timed_out(rig.now()));
    assert_eq!(rig.renewed(number), Ok(()));
    assert!(!rig.session.has_timed_out(rig.now()));
    let next = rig.renew();
    rig.pass(7_909);
    assert_eq!(rig.renewed(next), Ok(()), "a millisecond before the deadline");
    let last = rig.renew();
    rig.pass(8_910);
    assert_eq!(rig.renewed(last), Err(LeaseExpired));
    assert!(rig.session.is_expired());
}

#[test]
fn a_renewal_cannot_revive_a_lease_that_a_guard_saw_expire() {
    let mut rig = Rig::holding(LeaseUse::Shared, 9);
    rig.pass(3_000);
    let number = rig.renew();
    let moment = rig.now();
    rig.pass(6_000);
    assert_eq!(rig.session.cell().unwrap().remaining(), None);
    // The response is handled with a timestamp from before the guard saw the lease expire.
    assert_eq!(rig.session.on_renewed(moment, Number(number), &mut Vec::new()), Err(LeaseExpired));
}

#[test]
fn a_resume_triggers_a_renewal_if_the_last_renewal_was_not_applied() {
    // The open has number 1, and the renewal, which gets no response, has number 2. Each case is
    // (the last applied number according to the resume response, whether a renewal is due
    // immediately).
    for (named, is_due) in [(1, true), (2, false)] {
        let mut rig = Rig::holding(LeaseUse::Shared, 9);
        rig.pass(3_000);
        rig.renew();
        rig.pass(1_000);
        rig.session.detach();
        assert!(rig.session.cell().unwrap().is_at_risk());
        rig.attach();
        assert_eq!(rig.resumed(named), Ok(()));
        assert_eq!(rig.session.wants_renewal(rig.now()), is_due, "resumed with number {named}");
        assert_eq!(rig.session.cell().unwrap().is_at_risk(), is_due);
    }
}

#[test]
fn an_open_or_resume_has_a_longer_timeout_while_no_lock_is_held() {
    let silent_after = |mut rig: Rig, ms: u64| {
        rig.attach();
        rig.pass(ms);
        rig.session.has_timed_out(rig.now())
    };
    assert!(!silent_after(Rig::new(LeaseUse::Shared, 1), 999));
    assert!(silent_after(Rig::new(LeaseUse::Shared, 1), 1_000));
    assert!(!silent_after(Rig::holding(LeaseUse::Shared, 1), 111));
    assert!(silent_after(Rig::holding(LeaseUse::Shared, 1), 112));
}

#[test]
fn the_renewal_timeout_is_at_most_a_share_of_the_remaining_lease() {
    // The client has requested a longer TTL, which the cluster has not granted yet.
    let mut rig = Rig::holding(LeaseUse::Shared, 9);
    rig.pass(3_000);
    rig.session.extend(rig.now(), CallId(7), Duration::from_secs(3_600));
    rig.renew();
    assert_eq!(rig.wakes_in(), Some(Duration::from_millis(5_910) / 3));
    // Late in the lease, the timeout shrinks with the remaining time.
    let mut rig = Rig::holding(LeaseUse::Shared, 9);
    rig.pass(8_310);
    rig.renew();
    assert_eq!(rig.wakes_in(), Some(Duration::from_millis(200)));
    // However long the TTL, an unresponsive stream is detected within 5 s.
    let mut rig = Rig::holding(LeaseUse::Shared, 3_600);
    rig.renew();
    assert_eq!(rig.wakes_in(), Some(Duration::from_secs(5)));
}

#[test]
fn open_resume_and_close_time_out_after_two_seconds_despite_a_long_ttl() {
    let two = Some(Duration::from_secs(2));
    let mut rig = Rig::new(LeaseUse::Shared, 3_600);
    rig.attach();
    assert_eq!(rig.wakes_in(), two);
    let mut rig = Rig::holding(LeaseUse::Shared, 3_600);
    rig.session.detach();
    rig.attach();
    assert_eq!(rig.wakes_in(), two);
    rig.resumed(1).unwrap();
    rig.session.close();
    rig.ops();
    assert_eq!(rig.wakes_in(), two);
}

fn rejection(reason: &str, after_ms: Option<u64>) -> OpError {
    let retry_after = after_ms.map(Duration::from_millis);
    OpError { reason: reason.into(), message: String::new(), retry_after }
}

#[test]
fn a_rejected_close_is_retried() {
    for reason in ["QUEUE_BUSY", "NOT_LEADER", "OUTCOME_UNKNOWN"] {
        let mut rig = Rig::holding(LeaseUse::Shared, 9);
        rig.session.close();
        assert!(matches!(rig.ops()[..], [Op::Close(_)]));
        let rejected = TicketResponse::Error(rejection(reason, Some(300)));
        rig.session.on_outcome(rig.now(), Ticket::NONE, rejected, &mut Vec::new());
        assert!(rig.ops().is_empty(), "{reason}: retried without a delay");
        assert_eq!(rig.wakes_in(), Some(Duration::from_millis(300)), "{reason}");
        rig.pass(300);
        assert!(matches!(rig.ops()[..], [Op::Close(_)]), "{reason}");
        assert!(rig.ops().is_empty());
    }
}

#[test]
fn a_leader_that_stays_busy_for_five_seconds_causes_a_failover() {
    let mut rig = Rig::new(LeaseUse::Shared, 60);
    let mut waited = 0;
    while !rig.session.has_timed_out(rig.now()) {
        rig.attach();
        rig.session.on_attach_rejected(rig.now(), &rejection("QUEUE_BUSY", Some(300)));
        rig.pass(300);
        waited += 300;
        assert!(waited < 6_000);
    }
    assert!(waited >= 5_000, "{waited} ms");
}

#[test]
fn retry_after_cannot_delay_a_renewal_until_the_lease_expires() {
    let mut rig = Rig::holding(LeaseUse::Shared, 2);
    rig.pass(700);
    rig.renew();
    rig.session.on_renewal_rejected(rig.now(), &rejection("QUEUE_BUSY", Some(5_000)));
    assert_eq!(rig.wakes_in(), Some(Duration::from_millis(1_250) / 4));
    rig.pass(313);
    assert!(rig.session.wants_renewal(rig.now()));
}

#[test]
fn a_rejected_ttl_fails_the_extend_call_and_renewals_use_the_old_ttl() {
    let mut rig = Rig::holding(LeaseUse::Shared, 9);
    rig.session.extend(rig.now(), CallId(7), Duration::from_secs(3_600));
    rig.renew();
    let failed = rig.session.on_renewal_rejected(rig.now(), &rejection("INVALID_ARGUMENT", None));
    assert_eq!(failed, [CallId(7)]);
    assert!(rig.session.wants_renewal(rig.now()));
    rig.number += 1;
    let names = rig.session.queue_renewal(rig.now(), Number(rig.number), Duration::from_secs(3));
    assert_eq!(names, Some(Duration::from_secs(9)));
}

#[test]
fn an_open_whose_response_was_lost_is_retried_so_that_the_session_can_be_closed() {
    let mut rig = Rig::new(LeaseUse::Shared, 9);
    assert!(rig.session.has_no_server_session(rig.now()), "never sent");
    rig.attach();
    rig.session.detach();
    rig.session.close();
    assert!(!rig.session.has_no_server_session(rig.now()));
    assert!(matches!(rig.attach(), Op::Open(open) if open.secret[..] == [7; 16]));
    rig.opened(2).unwrap();
    assert!(matches!(rig.ops()[..], [Op::Close(_)]));
    // After a full TTL without a response, the session has expired and does not need to be closed.
    let mut rig = Rig::new(LeaseUse::Shared, 9);
    rig.attach();
    rig.session.detach();
    rig.session.close();
    rig.pass(3_000);
    assert_eq!(rig.wakes_in(), Some(Duration::from_secs(6)));
    rig.pass(6_000);
    assert!(rig.session.has_no_server_session(rig.now()));
}

#[test]
fn a_not_attached_error_causes_an_immediate_resume_but_no_busy_loop() {
    let mut rig = Rig::holding(LeaseUse::Shared, 9);
    rig.pass(500);
    rig.session.schedule_resume(rig.now());
    assert!(rig.session.wants_attachment(rig.now()));
    rig.attach();
    rig.resumed(1).unwrap();
    rig.session.schedule_resume(rig.now());
    assert!(!rig.session.wants_attachment(rig.now()));
    rig.pass(100);
    assert!(rig.session.wants_attachment(rig.now()));
}

#[test]
fn a_grant_discovered_by_a_resume_is_confirmed_by_retrying_the_acquire() {
    let mut rig = Rig::new(LeaseUse::Manual, 9);
    rig.session.acquire(rig.now(), CallId(1), Arc::default(), None);
    rig.attach();
    rig.opened(1).unwrap();
    rig.ops();
    rig.session.detach();
    rig.pass(2_000);
    rig.attach();
    rig.resumed(1).unwrap();
    assert!(!rig.session.holds_locks());
    assert!(matches!(rig.ops()[..], [Op::Acquire(v1::Acquire { ticket: 1, .. })]));
}

#[test]
fn a_session_without_auto_renew_is_renewed_once_after_the_grant() {
    let mut rig = Rig::holding(LeaseUse::Manual, 9);
    assert!(rig.session.wants_renewal(rig.now()));
    let number = rig.renew();
    rig.renewed(number).unwrap();
    rig.pass(5_000);
    assert!(!rig.session.wants_renewal(rig.now()));
    // The only remaining timer is the lease deadline.
    assert_eq!(rig.wakes_in(), Some(Duration::from_millis(9_000 - 90 - 5_000)));
}

#[test]
fn a_close_is_sent_after_pending_releases_and_resent_on_the_next_stream() {
    let mut rig = Rig::holding(LeaseUse::Shared, 9);
    rig.session.tickets.abandon(CallId(1));
    rig.session.close();
    let ops = rig.ops();
    assert!(matches!(ops[..], [Op::Release(_), Op::Close(_)]), "{ops:?}");
    assert!(rig.ops().is_empty());
    rig.session.detach();
    rig.attach();
    rig.resumed(1).unwrap();
    assert!(matches!(rig.ops()[..], [Op::Release(_), Op::Close(_)]));
}

#[test]
fn an_empty_session_is_unused_after_one_ttl_if_shared_and_otherwise_immediately() {
    let mut rig = Rig::holding(LeaseUse::Shared, 9);
    assert!(!rig.session.is_unused(rig.now()));
    rig.session.tickets.abandon(CallId(1));
    assert!(!rig.session.is_unused(rig.now()), "the release is still pending");
    rig.session.on_outcome(rig.now(), Ticket(1), TicketResponse::Finished, &mut Vec::new());
    assert!(!rig.session.is_unused(rig.now()));
    rig.pass(9_000);
    assert!(rig.session.is_unused(rig.now()));

    let mut rig = Rig::holding(LeaseUse::Manual, 9);
    rig.session.tickets.abandon(CallId(1));
    rig.session.on_outcome(rig.now(), Ticket(1), TicketResponse::Finished, &mut Vec::new());
    assert!(rig.session.is_unused(rig.now()));
}

#[test]
fn a_stale_idle_timer_does_not_cause_a_busy_loop() {
    let mut rig = Rig::holding(LeaseUse::Shared, 9);
    rig.session.tickets.abandon(CallId(1));
    rig.session.on_outcome(rig.now(), Ticket(1), TicketResponse::Finished, &mut Vec::new());
    assert!(!rig.session.is_unused(rig.now()));
    // The check above started the idle timer. Now a resume reports the lock as still held, so the
    // session must release it again and is no longer idle. The timer must be cleared, or it would
    // keep firing after one TTL.
    rig.session.detach();
    rig.attach();
    rig.resumed(1).unwrap();
    for _ in 0..2 {
        rig.pass(9_000 / 2);
        let number = rig.renew();
        rig.renewed(number).unwrap();
    }
    assert!(!rig.session.is_unused(rig.now()));
    assert_ne!(rig.wakes_in(), Some(Duration::ZERO));
}

#[test]
fn rejected_opens_and_renewals_honor_retry_after() {
    let after = |ms| OpError {
        reason: "QUEUE_BUSY".into(),
        message: String::new(),
        retry_after: Some(Duration::from_millis(ms)),
    };
    let mut rig = Rig::new(LeaseUse::Shared, 9);
    rig.attach();
    rig.session.on_attach_rejected(rig.now(), &after(250));
    assert!(!rig.session.wants_attachment(rig.now()));
    rig.pass(250);
    assert!(rig.session.wants_attachment(rig.now()));

    let mut rig = Rig::holding(LeaseUse::Shared, 9);
    rig.pass(3_000);
    rig.renew();
    rig.session.on_renewal_rejected(rig.now(), &after(250));
    assert!(!rig.session.wants_renewal(rig.now()) && rig.session.cell().unwrap().is_at_risk());
    rig.pass(250);
    assert!(rig.session.wants_renewal(rig.now()));
}

#[test]
fn a_busy_leader_counts_as_responsive_but_a_server_without_a_leader_does_not() {
    for (reason, is_silent) in [("QUEUE_BUSY", false), ("NOT_LEADER", true)] {
        let error = OpError { reason: reason.into(), message: String::new(), retry_after: None };
        let mut rig = Rig::holding(LeaseUse::Shared, 9);
        rig.session.detach();
        for _ in 0..10 {
            rig.attach();
            rig.session.on_attach_rejected(rig.now(), &error);
            rig.pass(100);
        }
        assert_eq!(rig.session.has_timed_out(rig.now()), is_silent, "{reason}");
    }
}

#[test]
fn acquires_at_an_overloaded_leader_back_off_and_cause_a_renewal_instead_of_a_resume() {
    let mut rig = Rig::holding(LeaseUse::Shared, 90);
    rig.session.acquire(rig.now(), CallId(2), Arc::default(), None);
    let mut sent_at_ms = Vec::new();
    for ms in (0..6_000).step_by(100) {
        if !rig.ops().is_empty() {
            sent_at_ms.push(ms);
            let busy = TicketResponse::Error(rejection("QUEUE_BUSY", Some(100)));
            rig.session.on_outcome(rig.now(), Ticket(2), busy, &mut Vec::new());
        }
        assert!(!rig.session.is_missing_response(rig.now()), "a resume would hold up renewals");
        rig.pass(100);
    }
    assert_eq!(sent_at_ms[..6], [0, 100, 300, 700, 1_500, 2_300]);
    assert!(rig.session.wants_renewal(rig.now()));
}

#[test]
fn a_waiter_renews_every_three_seconds_despite_a_long_ttl() {
    let mut rig = Rig::new(LeaseUse::Shared, 90);
    rig.session.acquire(rig.now(), CallId(1), Arc::default(), None);
    rig.attach();
    rig.opened(1).unwrap();
    rig.pass(10_000);
    assert!(!rig.session.wants_renewal(rig.now()));
    rig.session.on_outcome(
        rig.now(),
        Ticket(1),
        TicketResponse::Queued { position: 1 },
        &mut Vec::new(),
    );
    rig.pass(2_999);
    assert!(!rig.session.wants_renewal(rig.now()));
    rig.pass(1);
    assert!(rig.session.wants_renewal(rig.now()));
    let granted = TicketResponse::Granted(FencingToken::from(5));
    rig.session.on_outcome(rig.now(), Ticket(1), granted, &mut Vec::new());
    let number = rig.renew();
    rig.renewed(number).unwrap();
    rig.pass(29_999);
    assert!(!rig.session.wants_renewal(rig.now()), "the session is no longer waiting");
}

/// A grant to a waiter is provisional until a later renewal confirms that the waiter is alive. The
/// response to an earlier renewal proves nothing, but can arrive just after the grant, in the
/// same message.
#[test]
fn a_grant_to_a_waiter_is_not_confirmed_by_an_earlier_renewal() {
    for kind in [LeaseUse::Manual, LeaseUse::Shared] {
        let mut rig = Rig::new(kind, 60);
        rig.session.acquire(rig.now(), CallId(1), Arc::default(), None);
        rig.attach();
        rig.opened(1).unwrap();
        rig.session.on_outcome(
            rig.now(),
            Ticket(1),
            TicketResponse::Queued { position: 1 },
            &mut Vec::new(),
        );
        rig.pass(3_000);
        let renewal = rig.renew();
        let grant = UnconfirmedGrant {
            token: FencingToken::from(5),
            renewal: Number(renewal),
            lasts: Duration::from_secs(10),
        };
        rig.session.on_outcome(
            rig.now(),
            Ticket(1),
            TicketResponse::GrantedUnconfirmed(grant),
            &mut Vec::new(),
        );
        rig.renewed(renewal).unwrap();
        rig.pass(500);
        assert!(
            rig.session.wants_renewal(rig.now()),
            "{kind:?}: no renewal has confirmed the grant yet"
        );
        let renewal = rig.renew();
        rig.renewed(renewal).unwrap();
        rig.pass(10_000);
        assert!(!rig.session.wants_renewal(rig.now()), "{kind:?}");
    }
}
