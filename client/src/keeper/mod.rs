//! The keeper: owns every session of a client, renews leases, fails over, and releases locks that have no guard any more.
//!
//! It runs on a thread of its own, so a blocked application stops none of that. Callers post commands and await answers; guards
//! check their lease without it. One `select!` below receives all its events. Leases (`lease.rs`), requests (`tickets.rs`) and
//! sessions (`session.rs`) get the time from the keeper and tell it what is due. `endpoints.rs` chooses the server.

mod calls;
mod close;
mod command;
mod holds;
mod locks;
mod lookups;
mod probe;
mod sessions;
mod spread;
mod standby;
mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::v1::{self, session_op::Op};
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::config::ClientConfig;
use crate::endpoints::EndpointRotation;
use crate::environment::{ConnectTarget, Executor, LeaseClock, Random};
use crate::error::{CallFailure, LostReason, ServerFailure};
use crate::events::report::Reporter;
use crate::exit::{EndStage, ExitSignal};
use crate::lease::{BootTime, LeaseTerms, Now};
use crate::session::{ClientSession, Over};
use crate::tickets::{AcquireId, Effects};
use crate::transport::{AcceptedStream, Conn, Connector, QueryResponse};
use crate::wire::{Attachment, Key, Number, OpError, ServerEvent, SessionId, millis};
use calls::{Call, Timers};
pub(crate) use command::{AcquireRequest, Acquired, KeeperCommand, KeeperHandle, ReplySender};
use probe::Probe;
use sessions::Sessions;
use streams::{Need, ServerStreams};

/// Events from the keeper's tasks.
enum KeeperEvent {
    LookedUp { name: String, found: Result<Vec<String>, ServerFailure> },
    Connected { attempt: u64, result: Result<Box<AcceptedStream>, ServerFailure> },
    Received { stream: Attachment, result: Result<Vec<ServerEvent>, ServerFailure> },
    Probed { stream: Attachment, is_serving: bool },
    StandbyReady { id: u64, target: ConnectTarget, conn: Conn },
    StandbyGone { id: u64 },
    Answered { request: AcquireId, result: Result<QueryResponse, CallFailure> },
}

/// Capacity of the channel from the tasks to the keeper. It is full only while the keeper is busy, and then the tasks wait.
const KEEPER_EVENTS_MAX: usize = 64;

/// Most commands handled in one turn, so that a burst is sent in few messages. Then the keeper handles the streams.
const BURST: usize = 1_024;

/// When at least this many calls were answered in one turn, the keeper waits briefly before it sends: the woken callers will post
/// more commands, and one message can carry them all.
const LINGER_ANSWERS_MIN: usize = 4;

/// How often the keeper yields its thread in this wait: some ten microseconds, if no other thread wants the processor.
const LINGER_YIELDS_MAX: u32 = 16;

/// Longest time for this wait: where many threads want the processor, each yield costs a time slice.
const LINGER_MAX: Duration = Duration::from_micros(200);

/// With this many commands the keeper sends at once: a larger message costs hardly less for each of them.
const BATCH_FULL_AT: usize = 128;

/// Each renewal comes up to this share earlier or later, so that many clients do not renew at the same time.
const RENEWAL_SPREAD: f64 = 0.1;

/// Most sessions in one renewal: far below the size limit of a message.
const RENEWED_TOGETHER: usize = 1_000;

/// With at most this many calls, the keeper checks in each turn whether any waits for the server. If none does, it needs no probe timer.
const CALLS_SCANNED_MAX: usize = 8;

/// The keeper's own number of a session. A session has it from the start; the cluster gives it a [`SessionId`] later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Slot(u64);

impl Slot {
    /// That of no session.
    const NONE: Slot = Slot(0);
}

pub(crate) struct Keeper {
    commands: mpsc::UnboundedReceiver<KeeperCommand>,
    keeper_events: mpsc::Receiver<KeeperEvent>,
    owner: Arc<str>,
    connect_timeout: Duration,
    /// See [`ClientConfig::waits_for_dns`].
    waits_for_dns: bool,
    clock: LeaseClock,
    /// A recent reading of the clock, for the hold times in events. Never used for a lease.
    turn: BootTime,
    reporter: Reporter,
    streams: ServerStreams,
    sessions: Sessions,
    /// The shared sessions that take new requests, by the terms they were opened with.
    shared: BTreeMap<LeaseTerms, Slot>,
    by_id: BTreeMap<SessionId, Slot>,
    /// Opens and resumes that await their answer.
    by_key: BTreeMap<Key, Slot>,
    calls: FxHashMap<AcquireId, Call>,
    /// Reads that must be sent. Some may have ended.
    unsent_reads: BTreeSet<AcquireId>,
    timers: Timers,
    last_slot: u64,
    last_key: u64,
    last_number: u64,
    /// The client is being closed. The keeper ends when all sessions are closed, and at this time at the latest.
    closing_until: Option<Instant>,
    /// Dropped with the keeper, which ends the calls of `Client::close`.
    closers: Vec<oneshot::Sender<()>>,
    /// The client and all guards are dropped: no more commands will come.
    is_unreferenced: bool,
    /// Number of events in the last message; 0 after the wait of [`LINGER_ANSWERS_MIN`].
    fresh_answers: usize,
    exit: Arc<ExitSignal>,
    /// What the end of the process waits for, since the exit handler runs or SIGTERM has come.
    process_ends: Option<EndStage>,
    /// When the keeper last checked whether a caller waits for a lock of its own client, and whether it has warned of that.
    own_locks_seen: Option<Instant>,
    warned_of_own_lock: bool,
    /// The outage that was logged, by its beginning.
    told_outage: Option<Instant>,
    /// Until then, the client neither connects nor resumes: see `spread.rs`.
    paused_until: Option<Instant>,
}

impl Keeper {
    /// Fails if the system provides no randomness.
    pub(crate) fn new(
        config: ClientConfig,
        reporter: Reporter,
        commands: mpsc::UnboundedReceiver<KeeperCommand>,
    ) -> io::Result<Keeper> {
        let environment = config.environment;
        let mut random = Random::new(environment.seed)?;
        // Clients that share a list of endpoints shall not all begin with the same one.
        let start = random.below(config.endpoints.len());
        let is_address =
            |endpoint: &String| environment.resolve.is_none() || endpoint.parse::<SocketAddr>().is_ok();
        let (addresses, names) = config.endpoints.into_iter().partition(is_address);
        let endpoints = EndpointRotation::new(addresses, names, start);
        let (sender, keeper_events) = mpsc::channel(KEEPER_EVENTS_MAX);
        let connector = Connector { dial: environment.dial, auth_token: environment.auth_token };
        let network = (environment.resolve, connector, random);
        Ok(Keeper {
            commands,
            keeper_events,
            owner: config.owner.into(),
            connect_timeout: config.connect_timeout,
            waits_for_dns: config.waits_for_dns,
            turn: BootTime::ZERO,
            clock: environment.clock,
            reporter,
            streams: ServerStreams::new(network, sender, config.connect_timeout, endpoints),
            sessions: Sessions::default(),
            shared: BTreeMap::new(),
            by_id: BTreeMap::new(),
            by_key: BTreeMap::new(),
            calls: FxHashMap::default(),
            unsent_reads: BTreeSet::new(),
            timers: Timers::default(),
            last_slot: 0,
            last_key: 0,
            last_number: 0,
            closing_until: None,
            closers: Vec::new(),
            is_unreferenced: false,
            fresh_answers: 0,
            exit: match environment.executor {
                Executor::OwnThread => ExitSignal::registered(),
                Executor::Given(_) => Arc::default(),
            },
            process_ends: None,
            own_locks_seen: None,
            warned_of_own_lock: false,
            told_outage: None,
            paused_until: None,
        })
    }

    /// Runs until the client is closed, or it and all guards are dropped.
    pub(crate) async fn run(mut self) {
        loop {
            let wake = self.wakes_at();
            tokio::select! {
                biased;
                Some(event) = self.keeper_events.recv() => self.on_keeper_event(self.now(), event),
                command = self.commands.recv(), if !self.is_unreferenced => match command {
                    Some(command) => self.on_command(self.now(), command),
                    None => {
                        self.is_unreferenced = true;
                        self.close(None);
                    }
                },
                () = self.exit.requested() => {
                    // Before the commands are taken: a release that was posted before this must be answered.
                    self.process_ends = self.exit.asked();
                    self.end_acquires();
                }
                () = self.streams.writable() => {}
                // Last, because `tick` looks at what is due after every event anyway.
                () = sleep_until(wake) => {}
            }
            self.take_commands();
            self.tick();
            if self.is_closed() {
                return self.end().await;
            }
            if let Some(stage) = self.process_ends.filter(|&stage| self.has_ended(stage)) {
                self.exit.report(stage);
            }
        }
    }

    /// Takes the commands that callers posted. See [`LINGER_ANSWERS_MIN`].
    fn take_commands(&mut self) {
        let now = self.now();
        let yields_max =
            if std::mem::take(&mut self.fresh_answers) < LINGER_ANSWERS_MIN { 0 } else { LINGER_YIELDS_MAX };
        let (mut taken, mut yields) = (0, 0);
        while taken < BURST {
            match self.commands.try_recv() {
                Ok(command) => {
                    self.on_command(now, command);
                    (taken, yields) = (taken + 1, 0);
                }
                Err(_) if yields < yields_max && taken < BATCH_FULL_AT && now.at.elapsed() < LINGER_MAX => {
                    yields += 1;
                    std::thread::yield_now();
                }
                Err(_) => return,
            }
        }
    }

    fn now(&self) -> Now {
        Now { boot: BootTime::read(&self.clock), at: Instant::now() }
    }

    fn session(&mut self, slot: Slot) -> &mut ClientSession {
        self.sessions.get_mut(slot).expect("every index names a live slot")
    }

    fn wakes_at(&self) -> Instant {
        let now = self.now();
        let need = self.need_of_stream(now);
        let streams = self.streams.wakes_at(need);
        let probe = self.streams.current.as_ref().filter(|_| need.stream).map(|stream| &stream.probe);
        let may_wait = || self.calls.len() > CALLS_SCANNED_MAX || self.calls.values().any(Call::is_pending);
        let probe = probe.filter(|probe| !probe.is_at_rest() || may_wait()).and_then(Probe::wakes_at);
        let all = [
            self.sessions.wakes_at(),
            self.timers.first(),
            streams,
            probe,
            self.closing_until,
            self.paused_until,
        ];
        let far = now.at + Duration::from_secs(60 * 60);
        all.into_iter().flatten().min().unwrap_or(far)
    }

    /// What the sessions and callers need of the streams.
    fn need(&self, now: Now) -> Need {
        let held = self.sessions.iter().filter(|session| session.holds_locks());
        let held = held.filter_map(|session| Some((session.remaining(now)?, session.attach_limit(now))));
        Need {
            held: held.min(),
            lease: self.sessions.iter().filter_map(|session| session.remaining(now)).min(),
            slack: self.slack(now),
            ..self.need_of_stream(now)
        }
    }

    /// The same without the leases, for which all sessions must be read. They matter only when an attempt begins or ends.
    fn need_of_stream(&self, now: Now) -> Need {
        let sessions = !self.sessions.is_empty();
        let stream = (sessions || self.calls.values().any(Call::needs_stream)) && !self.is_paused(now);
        Need { now: now.at, stream, sessions, held: None, lease: None, slack: Duration::ZERO }
    }

    /// Does what is due.
    fn tick(&mut self) {
        let now = self.now();
        self.turn = now.boot;
        self.sessions.wake_due(now);
        self.end_delays_if_due(now);
        self.end_overdue_leases(now);
        self.end_overdue_holds(now);
        self.fire_timers(now);
        self.leave_silent_stream(now);
        self.ask_for_missing_answers(now);
        self.close_unused_sessions(now);
        self.renew(now);
        self.send(now);
        self.send_reads(now);
        self.skip_probe_if_idle(now);
        self.streams.probe(now.at, || self.calls.values().any(Call::is_pending));
        if self.streams.wakes_at(self.need_of_stream(now)).is_some_and(|at| at <= now.at) {
            self.streams.start_due_attempts(self.need(now));
        }
        self.streams.flush(now.at);
        for (endpoint, reason) in self.streams.failovers.drain(..) {
            self.reporter.failover(&endpoint, &reason);
        }
        self.tell_outage(now);
        self.sessions.rest(now);
    }

    /// Ends the sessions whose local deadline has passed, and the single locks that have passed an earlier deadline of their own.
    /// Needs no network.
    fn end_overdue_leases(&mut self, now: Now) {
        let mut effects = Vec::new();
        for slot in self.sessions.awake() {
            let session = self.session(slot);
            if session.is_over() {
                self.lose(slot, LostReason::Expired);
            } else {
                session.tickets.end_overdue(now.boot, &mut effects);
                self.apply_effects(now, slot, &mut effects);
            }
        }
    }

    /// Leaves the stream if an answer to a renewal or an attachment is overdue. The next endpoint may answer.
    fn leave_silent_stream(&mut self, now: Now) {
        let is_overdue = |sessions: &Sessions| sessions.any_awake(|session| session.is_unanswered(now));
        if is_overdue(&self.sessions) {
            self.wait_longer_if_idle(now);
        }
        if is_overdue(&self.sessions) {
            self.leave_stream(now, ServerFailure::new("timed out waiting for a response"));
        }
    }

    /// The stream answers renewals, but not a request. The request may have been lost between the server and the leader, as after
    /// a change of leader that the server did not report. A resume shows what the cluster does not know, and that is sent again.
    fn ask_for_missing_answers(&mut self, now: Now) {
        if let Some(stream) = &self.streams.current
            && self.sessions.any_awake(|session| session.misses_an_answer(now))
        {
            tracing::debug!(attachment = stream.id.0, "responses are overdue; resuming on the same stream");
            self.resume_all();
        }
    }

    /// Resumes every session on the stream in use, because unanswered operations may be lost.
    fn resume_all(&mut self) {
        self.streams.send_queue.clear();
        self.detach_all();
    }

    fn leave_stream(&mut self, now: Now, failure: ServerFailure) {
        self.streams.give_up(failure, self.need(now));
        self.pause_if_idle(now);
        self.detach_all();
        self.resend_reads();
    }

    /// If a stream is in use, `send` attaches the sessions to it at once. Each has the whole time limit for its answer.
    fn detach_all(&mut self) {
        self.by_key.clear();
        self.sessions.iter_mut().for_each(ClientSession::detach);
    }

    fn close_unused_sessions(&mut self, now: Now) {
        for slot in self.sessions.awake() {
            let session = self.session(slot);
            if !session.is_closing() && session.is_unused(now) {
                session.close();
                self.shared.retain(|_, shared| *shared != slot);
            }
            let session = self.session(slot);
            if session.is_closing() && session.has_no_server_session(now) {
                self.forget(slot);
            }
        }
    }

    /// All sessions that are due get the same number. Those that keep their TTL share an operation.
    fn renew(&mut self, now: Now) {
        if !self.sessions.any_awake(|session| session.wants_renewal(now)) {
            return;
        }
        self.last_number += 1;
        let number = Number(self.last_number);
        // Read the clock again, right before the renewal is queued: the lease counts from this time.
        let now = self.now();
        let mut due: BTreeMap<Option<Duration>, Vec<u64>> = BTreeMap::new();
        for slot in self.sessions.awake() {
            let session = self.sessions.get_mut(slot).expect("it is awake");
            let Some(id) = session.id().filter(|_| session.wants_renewal(now)) else { continue };
            let pause = self.streams.random.around(session.renewal_interval(), RENEWAL_SPREAD);
            due.entry(session.renew(now, number, pause)).or_default().push(id.0);
        }
        for (ttl, sessions) in due {
            for sessions in sessions.chunks(RENEWED_TOGETHER) {
                tracing::trace!(number = number.0, sessions = sessions.len(), "renewal queued");
                let (sessions, ttl_ms) = (sessions.to_vec(), ttl.map_or(0, millis));
                self.streams.push(Op::Renew(v1::RenewSessions { sessions, number: number.0, ttl_ms }));
            }
        }
    }

    /// Queues the attachments that are due, and the operations of attached sessions.
    fn send(&mut self, now: Now) {
        let attachment = self.streams.current.as_ref().map(|stream| stream.id);
        let mut ops = Vec::new();
        for slot in self.sessions.awake() {
            let session = self.sessions.get_mut(slot).expect("it is awake");
            let is_paused = self.paused_until.is_some();
            if is_paused {
                session.skip_attach_timer(now);
            }
            if let Some(attachment) = attachment.filter(|_| !is_paused && session.wants_attachment(now)) {
                self.last_key += 1;
                self.last_number += 1;
                let (key, number) = (Key(self.last_key), Number(self.last_number));
                self.by_key.insert(key, slot);
                ops.push(session.attach(now, key, number, attachment));
            }
            session.note_risk(now);
            session.take_ops(now, &mut ops);
        }
        for op in ops {
            self.streams.push(op);
        }
        let has_two = attachment.is_some() && self.streams.retired.is_some();
        if has_two && self.sessions.iter().all(ClientSession::is_attached) {
            // No answer on the stream before is needed any more.
            self.streams.retired = None;
        }
    }

    // ------------------------------------------------------------------------------------------- events

    fn on_keeper_event(&mut self, now: Now, event: KeeperEvent) {
        self.turn = now.boot;
        match event {
            KeeperEvent::LookedUp { name, found } => {
                self.streams.looked_up(&name, found, self.need(now));
                let endpoints = self.streams.endpoints.len() as u32;
                self.sessions.iter_mut().for_each(|session| session.endpoints = endpoints);
            }
            KeeperEvent::Connected { attempt, result } => {
                if self.streams.connected(attempt, result, self.need(now)) {
                    self.paused_until = None;
                    self.detach_all();
                    self.resend_reads();
                    self.connected();
                } else if self.streams.is_refused_everywhere() {
                    self.refused(now);
                } else {
                    self.pause_if_idle(now);
                }
            }
            KeeperEvent::Received { stream, result: Ok(events) } => {
                self.fresh_answers = events.len();
                if let Some(probe) = self.streams.probe_of(stream) {
                    probe.heard(now.at);
                }
                let mut effects = Vec::new();
                for event in events {
                    self.on_event(now, stream, event, &mut effects);
                }
            }
            KeeperEvent::Received { stream, result: Err(failure) } => {
                if self.streams.ended(stream, failure, self.need(now)) {
                    self.pause_if_idle(now);
                    self.detach_all();
                    self.resend_reads();
                }
            }
            KeeperEvent::Probed { stream, is_serving } => self.streams.probed(stream, is_serving, now.at),
            KeeperEvent::StandbyReady { id, target, conn } => self.streams.standby.ready(id, target, conn),
            KeeperEvent::StandbyGone { id } => {
                self.streams.standby.gone(id, now.at, self.streams.spread, &mut self.streams.random);
            }
            KeeperEvent::Answered { request, result } => self.answered(now, request, result),
        }
    }

    /// Renewals, revocations and ends of sessions count on every stream. A stream reports a revocation before all later renewals, so none
    /// of both may be left out. Other events count only on the stream in use: the resume has replaced what an older stream says. `effects` is empty before and after: one buffer serves a whole message.
    fn on_event(&mut self, now: Now, stream: Attachment, event: ServerEvent, effects: &mut Effects) {
        match event {
            ServerEvent::Spread(spread) => self.note_spread_hint(spread),
            ServerEvent::Renewed { sessions, number } => {
                self.fade_spread();
                for session in sessions {
                    let Some(&slot) = self.by_id.get(&session) else { continue };
                    let renewed = self.session(slot).renewed(now, number, effects);
                    self.apply_effects(now, slot, effects);
                    self.unless_over(slot, renewed);
                }
            }
            ServerEvent::Revoked { session, ticket, why } => {
                let Some(&slot) = self.by_id.get(&session) else { return };
                if let Some((request, ends)) = self.session(slot).revoked(ticket) {
                    self.revoked(request, ends, why);
                }
            }
            ServerEvent::Lost { session, key } => {
                let Some(&slot) = self.by_id.get(&session).or(self.by_key.get(&key)) else { return };
                if self.session(slot).is_closing() {
                    self.end_session(slot, Ok(()));
                } else {
                    self.lose(slot, LostReason::SessionEnded);
                }
            }
            ServerEvent::Moved if self.streams.return_to(stream, now.at) => {
                self.resume_all();
                self.connected();
            }
            _ if self.streams.current.as_ref().is_none_or(|current| current.id != stream) => {}

            ServerEvent::Opened { key, session, number } => {
                let Some(slot) = self.by_key.remove(&key) else { return };
                self.by_id.insert(session, slot);
                self.streams.served(now.at);
                let opened = self.session(slot).opened(now, session, number);
                self.unless_over(slot, opened);
            }
            ServerEvent::Resumed { key, part, more } => {
                let Some(&slot) = self.by_key.get(&key) else { return };
                if !more {
                    self.by_key.remove(&key);
                    self.streams.served(now.at);
                }
                let resumed = self.session(slot).resumed(now, part, more, effects);
                self.apply_effects(now, slot, effects);
                self.unless_over(slot, resumed);
            }
            ServerEvent::Outcome { session, ticket, outcome } => {
                let Some(&slot) = self.by_id.get(&session) else { return };
                self.session(slot).outcome(now, ticket, outcome, effects);
                self.apply_effects(now, slot, effects);
            }
            ServerEvent::Superseded { key } => {
                if self.by_key.contains_key(&key) {
                    let reason = "a newer stream took over the session";
                    self.leave_stream(now, ServerFailure::new(reason));
                }
            }
            ServerEvent::Failed { key, session, error } => self.not_proposed(now, key, session, error),
            ServerEvent::Draining => {
                self.streams.drain(self.need(now));
                self.pause_if_idle(now);
            }
            ServerEvent::Moved => {
                self.pause_if_idle(now);
                self.streams.trust();
                self.resume_all();
            }
        }
    }

    fn unless_over(&mut self, slot: Slot, result: Result<(), Over>) {
        if result == Err(Over) {
            self.lose(slot, LostReason::Expired);
        }
    }

    /// The cluster refused an open, a resume or a renewal, because it is busy or at a limit. The stream still works.
    fn not_proposed(&mut self, now: Now, key: Key, session: SessionId, error: OpError) {
        if let Some(slot) = self.by_key.remove(&key) {
            let is_new = self.session(slot).id().is_none();
            if is_new && !error.is_transient() && error.retry_after.is_none() {
                self.end_session(slot, Err(error));
            } else {
                self.session(slot).attach_later(now, &error);
            }
        } else if let Some(&slot) = self.by_id.get(&session) {
            if error.is_not_attached() {
                self.session(slot).attach_again(now);
            } else {
                for request in self.session(slot).renew_later(now, &error) {
                    // The cluster does not allow the new TTL. The lock stays held with the old one.
                    self.answer(request, Err(error.clone().into()));
                }
            }
        }
    }
}
