//! The keeper's streams: the one in use, the one being opened, and the one just left.
//! This is one file because connecting, probing and leaving all change the same attempts and rounds.
//!
//! This file decides when to connect, and to which endpoint; the keeper decides what is sent. Each task is aborted when the
//! field with its handle is dropped.
//!
//! One endpoint is tried first. If it has opened no stream after [`HEAD_START`], the next is tried at the same time. So an
//! address where packets get lost, or a frozen server, costs no more than that. An overdue attempt counts as failed but keeps
//! running, so a slow handshake still completes.
//!
//! When the server in use is suspect (`probe.rs`), all endpoints are tried while its stream stays in use. Its own address is tried
//! last: behind a load balancer, that address leads to other servers too.
//!
//! A client's first stream may end at a follower, which names the leader. If that is a known endpoint, it is tried once, while
//! the first stream stays in use: then no follower must relay the operations. Later the client stays with its server. If all
//! clients moved after each election, that would cost more than the relay.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::v1::{self, session_op::Op};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

use super::KeeperEvent;
use super::lookups::Lookups;
use super::probe::{Probe, ProbeStep};
use super::standby::Standby;
use crate::endpoints::{EndpointRotation, Reached};
use crate::environment::{
    ConnectTarget, DIAL_LIMIT, HEAD_START, LOOKUP_LIMIT, REDIAL_DELAY, Random, Resolve,
};
use crate::error::{EndpointFailure, ServerFailure};
use crate::retry::Retry;
use crate::transport::{self, AcceptedStream, Conn, Connector};
use crate::wire::{Attachment, SendQueue};

/// Shortest time after which an attempt to connect is overdue.
const ATTEMPT_MIN: Duration = Duration::from_millis(100);

/// The connect timeout is divided among the endpoints, but into no more parts than these: a slow network needs its time too,
/// and endpoints are also tried in parallel.
const SHARES_MAX: u32 = 5;

/// A stream that worked for this long counts as a success when it ends. A shorter one counts as a failed attempt. Otherwise
/// endpoints that accept, answer and end would be tried in a busy loop.
const STEADY: Duration = Duration::from_secs(1);

/// The longest that an idle client waits for a stream on its standby connection. Longer than for a dial, because giving up costs a busy
/// cluster another TLS handshake. A lease with the default TTL has less slack than this.
const STANDBY_SLACK_MAX: Duration = Duration::from_secs(10);

/// What the sessions need of the streams at this moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Need {
    pub now: Instant,
    /// A session or a call needs a stream.
    pub stream: bool,
    /// There are sessions, so a standby connection is useful.
    pub sessions: bool,
    /// A lock is held: what is left of the lease that ends first, and how long an attempt for it may last.
    pub held: Option<(Duration, Duration)>,
    /// What is left of the lease that ends first, whether or not it holds a lock.
    pub lease: Option<Duration>,
    /// How long the client can safely wait for a busy cluster: see `spread.rs`.
    pub slack: Duration,
}

pub(super) struct OpenStream {
    pub id: Attachment,
    pub conn: Conn,
    target: ConnectTarget,
    /// The server's address, as reported with every grant.
    pub endpoint: Arc<str>,
    outbound: mpsc::Sender<v1::SessionRequest>,
    since: Instant,
    draining: bool,
    pub probe: Probe,
    /// The leader, if this is the first stream and its server is a follower. It is tried once.
    better: Option<ConnectTarget>,
    /// The server attached a session or answered a read here.
    served: bool,
    _reader: AbortOnDropHandle<()>,
}

impl OpenStream {
    fn is_steady(&self, now: Instant) -> bool {
        self.served && now >= self.since + STEADY
    }
}

struct ConnectAttempt {
    id: u64,
    target: ConnectTarget,
    /// If it fails, the stream in use is kept.
    is_optional: bool,
    started: Instant,
    /// How long until the attempt is overdue; `None` once it is.
    patience: Option<Duration>,
    /// The patience without the client's slack, if that has extended it.
    usual_patience: Option<Duration>,
    _task: AbortOnDropHandle<()>,
}

impl ConnectAttempt {
    fn overdue_at(&self) -> Option<Instant> {
        Some(self.started + self.patience?)
    }
}

pub(super) struct ServerStreams {
    resolve: Option<Resolve>,
    connector: Connector,
    /// Makes every random choice of this client.
    pub random: Random,
    keeper_events: mpsc::Sender<KeeperEvent>,
    connect_timeout: Duration,
    pub endpoints: EndpointRotation,
    retry: Retry,
    /// The stream in use.
    pub current: Option<OpenStream>,
    /// The stream that was left last. Its late answers still count, but nothing is sent on it.
    pub retired: Option<OpenStream>,
    /// At most two for each endpoint: one that is overdue, and one that is not.
    attempts: Vec<ConnectAttempt>,
    /// The next attempt, or the next round of them, begins then; `None`: at once.
    next_try: Option<Instant>,
    lookups: Lookups,
    round_since: Option<Instant>,
    pub standby: Standby,
    /// The leader's spread hint: see `spread.rs`.
    pub spread: Duration,
    pub send_queue: SendQueue,
    /// Counts streams and tasks.
    last_id: u64,
    /// Some endpoint of the cluster has accepted a stream since the client was made.
    pub reached_any: bool,
    /// Since when no server has answered.
    pub silent_since: Option<Instant>,
    /// The endpoints that failed while in use, and why. The keeper reports them in the same turn.
    pub failovers: Vec<(String, String)>,
}

impl ServerStreams {
    pub(super) fn new(
        (resolve, connector, random): (Option<Resolve>, Connector, Random),
        keeper_events: mpsc::Sender<KeeperEvent>,
        connect_timeout: Duration,
        endpoints: EndpointRotation,
    ) -> ServerStreams {
        ServerStreams {
            resolve,
            connector,
            random,
            keeper_events,
            connect_timeout,
            endpoints,
            retry: Retry::new(),
            current: None,
            retired: None,
            attempts: Vec::new(),
            next_try: None,
            lookups: Lookups::default(),
            round_since: None,
            standby: Standby::default(),
            spread: Duration::ZERO,
            send_queue: SendQueue::default(),
            last_id: 0,
            reached_any: false,
            silent_since: None,
            failovers: Vec::new(),
        }
    }

    fn endpoint_in_use(&self) -> Option<&str> {
        self.current.as_ref().map(|stream| &*stream.endpoint)
    }

    /// The endpoint not to dial: the one in use, unless its server is suspect.
    fn avoided(&self) -> Option<Arc<str>> {
        self.current
            .as_ref()
            .filter(|stream| !stream.probe.is_suspect())
            .map(|stream| stream.endpoint.clone())
    }

    /// Until when this client waited for its first addresses; `now` if it still does.
    pub(super) fn awaited_dns_until(&self, now: Instant) -> Option<Instant> {
        match !self.reached_any && self.lookups.is_first_running() {
            true => Some(now),
            false => self.lookups.first_completed_at(),
        }
    }

    /// The part of the connect timeout for one endpoint, so that the others get theirs.
    pub(super) fn share(&self) -> Duration {
        self.connect_timeout / (self.endpoints.len() as u32).min(SHARES_MAX)
    }

    /// Why there is no answer, endpoint by endpoint.
    pub(super) fn report(&self) -> Vec<EndpointFailure> {
        self.endpoints.report(self.endpoint_in_use())
    }

    /// No server has ever accepted this client, and all of them have refused it.
    pub(super) fn is_refused_everywhere(&self) -> bool {
        !self.reached_any && self.endpoints.is_refused_by_all()
    }

    /// Starts a task that sends its result to the keeper.
    pub(super) fn spawn(
        &self,
        work: impl Future<Output = KeeperEvent> + Send + 'static,
    ) -> AbortOnDropHandle<()> {
        let keeper_events = self.keeper_events.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            // Sending fails only if the keeper has ended, and then it needs no result.
            let _ = keeper_events.send(work.await).await;
        }))
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    // ------------------------------------------------------------------------------------------- connecting

    /// Starts the attempts that are due.
    pub(super) fn start_due_attempts(&mut self, need: Need) {
        self.fail_overdue_attempts(need);
        if self.wants_attempt(need) && self.next_try.is_none_or(|at| at <= need.now) {
            self.start_attempt(need);
        }
        let is_due = self.standby.wakes_at(need.now).is_some_and(|at| at <= need.now);
        if is_due && self.wants_standby(need) {
            let in_use = self.current.as_ref().map_or("", |stream| &*stream.endpoint);
            if let Some(target) = self.endpoints.choose_standby(in_use) {
                let (connector, keeper_events) = (self.connector.clone(), self.keeper_events.clone());
                self.standby.dial(connector, target, self.connect_timeout, keeper_events);
            }
        }
    }

    /// When `start_due_attempts` has something to do, if nothing happens before.
    pub(super) fn wakes_at(&self, need: Need) -> Option<Instant> {
        let attempt = self.wants_attempt(need).then(|| self.next_try.unwrap_or(need.now));
        let standby = self.standby.wakes_at(need.now).filter(|_| self.wants_standby(need));
        let overdue = self.attempts.iter().filter_map(ConnectAttempt::overdue_at);
        overdue.chain(attempt).chain(standby).min()
    }

    fn wants_attempt(&self, need: Need) -> bool {
        let leaves = self.current.as_ref().is_none_or(|stream| {
            let drains = stream.draining && self.endpoints.has_other(&stream.target.address);
            stream.better.is_some() || drains || stream.probe.is_suspect()
        });
        let needs_lookup = || self.endpoints.is_empty() && self.lookups.is_idle();
        // An idle client waits for a slow attempt, even if the old stream closes meanwhile.
        let is_extended =
            |attempt: &ConnectAttempt| attempt.patience.is_some() && attempt.usual_patience.is_some();
        need.stream
            && leaves
            && !self.attempts.iter().any(is_extended)
            && (self.endpoints.has_idle(self.avoided().as_deref()) || needs_lookup())
    }

    fn wants_standby(&self, need: Need) -> bool {
        let is_served = self.current.as_ref().is_some_and(|stream| stream.served);
        need.sessions && self.endpoints.len() > 1 && is_served
    }

    fn start_attempt(&mut self, need: Need) {
        let better = self.current.as_mut().and_then(|stream| stream.better.take());
        let is_optional = better.is_some();
        let avoid = self.avoided();
        let chosen = better.or_else(|| self.endpoints.choose(avoid.as_deref(), self.standby.address()));
        self.look_names_up();
        let Some(target) = chosen else { return };
        let conn = self.standby.take(&target);
        // A draining stream stays in use. Without this delay, the client would dial a new standby connection during the failover.
        self.standby.postpone(need.now, self.spread, &mut self.random);
        let slack = need.slack.min(if conn.is_some() { STANDBY_SLACK_MAX } else { DIAL_LIMIT });
        let usual_patience = (slack > HEAD_START).then(|| self.patience(need));
        let patience = self.patience(need).max(slack);
        let limit = self.connect_timeout.max(DIAL_LIMIT).max(slack);
        self.next_try = Some(need.now + patience.min(HEAD_START.max(slack)));
        self.endpoints.set_dialling(&target, true);
        let id = self.next_id();
        let (connector, to) = (self.connector.clone(), target.clone());
        let task = self.spawn(async move {
            let opening = async {
                let conn = match conn {
                    Some(conn) => connector.refresh_token(conn, &to).await,
                    None => connector.connect(&to).await?,
                };
                transport::open(conn).await.map(Box::new)
            };
            let result = timeout(limit, opening).await.unwrap_or_else(|_| Err(ServerFailure::silence(limit)));
            KeeperEvent::Connected { attempt: id, result }
        });
        let (started, patience) = (need.now, Some(patience));
        self.attempts.push(ConnectAttempt {
            id,
            target,
            is_optional,
            started,
            patience,
            usual_patience,
            _task: task,
        });
    }

    pub(super) fn has_extended_attempt(&self) -> bool {
        self.attempts.iter().any(|attempt| attempt.usual_patience.is_some())
    }

    /// Takes back the extra time that an idle client gave its attempts.
    pub(super) fn cancel_extensions(&mut self, now: Instant) {
        for attempt in &mut self.attempts {
            if let Some(usual) = attempt.usual_patience.take() {
                attempt.patience = attempt.patience.map(|_| usual);
                self.next_try = self.next_try.min(Some(now.max(attempt.started + HEAD_START)));
            }
        }
    }

    /// Lets the endpoints of overdue attempts be dialled again. The oldest overdue attempt of each endpoint keeps running.
    fn fail_overdue_attempts(&mut self, need: Need) {
        let is_due = |attempt: &ConnectAttempt| attempt.overdue_at().is_some_and(|at| at <= need.now);
        while let Some(place) = self.attempts.iter().position(is_due) {
            let mut attempt = self.attempts.remove(place);
            self.endpoints.set_dialling(&attempt.target, false);
            let failure = ServerFailure::silence(attempt.patience.take().unwrap_or_default());
            if attempt.is_optional && self.current.is_some() {
                continue;
            }
            self.try_next(&attempt.target, &failure, need);
            if !self.attempts.iter().any(|older| older.target == attempt.target) {
                self.attempts.push(attempt);
            }
        }
    }

    fn abort_attempts(&mut self) {
        for attempt in self.attempts.drain(..) {
            self.endpoints.set_dialling(&attempt.target, false);
            self.endpoints.not_tried(&attempt.target);
        }
        self.next_try = None;
    }

    /// Looks up all names, if this is a new round.
    fn look_names_up(&mut self) {
        let Some(resolve) = self.resolve.clone() else { return };
        for name in self.endpoints.take_due_names() {
            if self.lookups.is_running(&name) {
                continue;
            }
            let (lookup, looked_up) = (resolve(name.clone()), name.clone());
            let task = self.spawn(async move {
                let found = match timeout(LOOKUP_LIMIT, lookup).await {
                    Ok(found) => found.map_err(ServerFailure::from_transport),
                    Err(_) => Err(ServerFailure::new("DNS lookup timed out")),
                };
                KeeperEvent::LookedUp { name: looked_up, found }
            });
            self.lookups.started(name, task);
        }
    }

    /// A lookup ended. New addresses are tried at once, unless an attempt is running.
    pub(super) fn looked_up(&mut self, name: &str, found: Result<Vec<String>, ServerFailure>, need: Need) {
        self.lookups.completed(name, need.now);
        let found = found.map(|mut addresses| {
            // Clients should not all start with the same address.
            let first = self.random.below(addresses.len().max(1));
            addresses.rotate_left(first);
            addresses
        });
        if self.endpoints.looked_up(name, found) {
            self.next_try = self.next_try.filter(|_| !self.attempts.is_empty());
        } else if self.endpoints.is_empty() && self.lookups.is_idle() {
            self.next_try = Some(need.now + self.pause(None, need));
        }
    }

    /// When an attempt is overdue: so that every endpoint is tried before the lease or the connect timeout is over.
    fn patience(&self, need: Need) -> Duration {
        let limit = match need.held {
            // The untried endpoints, this one, and one share in reserve.
            Some((remaining, answer)) => answer.min(remaining / (self.endpoints.untried() as u32 + 2)),
            None => self.share(),
        };
        limit.min(self.connect_timeout).min(REDIAL_DELAY).max(ATTEMPT_MIN)
    }

    /// An attempt ended. True if there is a new stream, and it leads to the client's cluster.
    pub(super) fn connected(
        &mut self,
        attempt: u64,
        result: Result<Box<AcceptedStream>, ServerFailure>,
        need: Need,
    ) -> bool {
        let Some(place) = self.attempts.iter().position(|known| known.id == attempt) else { return false };
        let ConnectAttempt { target, is_optional, patience, .. } = self.attempts.remove(place);
        if patience.is_some() {
            self.endpoints.set_dialling(&target, false);
        }
        let checked = result.and_then(|accepted| self.check_cluster(&target, accepted, need));
        match checked {
            Ok(accepted) => {
                self.use_stream(target, *accepted, need.now);
                true
            }
            Err(failure) => {
                debug!(endpoint = target.address, reason = failure.reason, "endpoint failed");
                if !is_optional || self.current.is_none() {
                    self.try_next(&target, &failure, need);
                }
                false
            }
        }
    }

    fn check_cluster(
        &mut self,
        target: &ConnectTarget,
        accepted: Box<AcceptedStream>,
        need: Need,
    ) -> Result<Box<AcceptedStream>, ServerFailure> {
        match self.endpoints.reached(target, accepted.cluster.as_deref(), need.lease.is_none()) {
            Reached::Ours => Ok(accepted),
            Reached::Changed { before } => {
                warn!(
                    before,
                    now = accepted.cluster,
                    "all endpoints belong to another cluster; switching to that cluster"
                );
                Ok(accepted)
            }
            Reached::Foreign { reason, is_news } => {
                if is_news {
                    warn!(endpoint = target.address, reason, "endpoint skipped");
                }
                Err(ServerFailure { cluster: accepted.cluster, ..ServerFailure::new(reason) })
            }
        }
    }

    /// An endpoint failed: try the next at once, or after a pause if the round is over.
    fn try_next(&mut self, failed: &ConnectTarget, failure: &ServerFailure, need: Need) {
        if self.current.is_none() {
            self.silent_since.get_or_insert(need.now);
        }
        let avoid = self.avoided();
        let round_is_over = self.endpoints.failed(failed, failure, avoid.as_deref());
        self.next_try = round_is_over.then(|| need.now + self.pause(failure.retry_after, need));
    }

    /// The pause is short while a lock is held and no stream is in use. Not if all servers refuse this client: each try costs them a TLS
    /// handshake, and the next one will hardly help.
    fn pause(&mut self, asked: Option<Duration>, need: Need) -> Duration {
        match need.held {
            Some(_) if self.current.is_none() && !self.endpoints.is_refused_by_all() => {
                self.retry.pause_held(&mut self.random)
            }
            _ => self.retry.pause(&mut self.random, asked, need.lease),
        }
    }

    fn use_stream(&mut self, target: ConnectTarget, accepted: AcceptedStream, now: Instant) {
        let AcceptedStream { conn, leader, outbound, mut inbound, .. } = accepted;
        let id = Attachment(self.next_id());
        debug!(endpoint = target.address, attachment = id.0, "stream opened");
        let keeper_events = self.keeper_events.clone();
        let reader = tokio::spawn(async move {
            loop {
                let result = inbound.next().await;
                let is_end = result.is_err();
                if keeper_events.send(KeeperEvent::Received { stream: id, result }).await.is_err() || is_end {
                    return;
                }
            }
        });
        let leader = leader.filter(|_| !self.reached_any);
        let stream = OpenStream {
            id,
            conn,
            endpoint: target.address.as_str().into(),
            outbound,
            since: now,
            draining: false,
            probe: Probe::new(now),
            better: leader.and_then(|leader| self.endpoints.known(&leader, &target)),
            served: false,
            target,
            _reader: AbortOnDropHandle::new(reader),
        };
        self.send_queue.clear();
        if let Some(old) = self.current.replace(stream) {
            if old.draining {
                self.note_failover(&old, "the server is draining");
            } else if old.probe.is_suspect() {
                self.note_failover(&old, "health check failed");
            }
            self.retired = Some(old);
        }
        self.abort_attempts();
        self.reached_any = true;
    }

    // ------------------------------------------------------------------------------------------- in use

    /// The stream in use works. Starts a round, so that the others are tried at once if it is lost. At most once per
    /// [`STEADY`]: otherwise streams that work only for a moment would keep a round from ending.
    pub(super) fn served(&mut self, now: Instant) {
        if let Some(stream) = self.current.as_mut().filter(|stream| !stream.served) {
            stream.served = true;
            self.silent_since = None;
            self.endpoints.serves(&stream.target);
            self.standby.postpone(now, self.spread, &mut self.random);
            if self.round_since.is_none_or(|since| now >= since + STEADY) {
                self.begin_round(now);
            }
        }
    }

    /// The server asked the client to leave. Soon after the stream was opened, that counts as a failed attempt, because the
    /// next server may do the same.
    pub(super) fn drain(&mut self, need: Need) {
        let Some(stream) = self.current.as_mut().filter(|stream| !stream.draining) else { return };
        stream.draining = true;
        // With no other endpoint, only a failed probe makes the client dial this one again.
        stream.probe.asked(need.now);
        if stream.is_steady(need.now) {
            self.begin_round(need.now);
            self.retry.reset();
            self.next_try = None;
        } else {
            let target = stream.target.clone();
            self.try_next(&target, &ServerFailure::new("the server is draining"), need);
        }
    }

    /// The probe of this stream, if the stream is in use.
    pub(super) fn probe_of(&mut self, id: Attachment) -> Option<&mut Probe> {
        self.current.as_mut().filter(|stream| stream.id == id).map(|stream| &mut stream.probe)
    }

    /// Sends a health check if one is due. `is_waiting` tells whether any caller waits for the server.
    pub(super) fn probe(&mut self, now: Instant, is_waiting: impl FnOnce() -> bool) {
        let Some(stream) = &mut self.current else { return };
        match stream.probe.due(now, is_waiting) {
            Some(ProbeStep::Send) => {
                let (id, check) = (stream.id, transport::is_serving(stream.conn.channel.clone()));
                let task = self.spawn(async move {
                    let is_serving = timeout(DIAL_LIMIT, check).await.unwrap_or(false);
                    KeeperEvent::Probed { stream: id, is_serving }
                });
                self.probe_of(id).expect("it is in use").sent(now, task);
            }
            Some(ProbeStep::Suspect) => self.suspect(now),
            None => {}
        }
    }

    /// A health check completed.
    pub(super) fn probed(&mut self, id: Attachment, is_serving: bool, now: Instant) {
        if self.probe_of(id).is_some_and(|probe| probe.completed(now)) {
            if is_serving { self.trust() } else { self.suspect(now) }
        }
    }

    /// Starts to look for another server, beside the one in use.
    fn suspect(&mut self, now: Instant) {
        let Some(stream) = &mut self.current else { return };
        if stream.probe.set_suspect(true) {
            debug!(endpoint = stream.target.address, "health check failed");
            self.endpoints.lost(&stream.target, &ServerFailure::new("health check failed"));
            self.begin_round(now);
            self.retry.reset();
            self.next_try = None;
        }
    }

    /// The server in use is ready: stops looking for another one.
    pub(super) fn trust(&mut self) {
        let Some(stream) = &mut self.current else { return };
        if stream.probe.set_suspect(false) {
            self.endpoints.serves(&stream.target);
            self.abort_attempts();
        }
    }

    /// The server of this stream has a leader. If the client left the stream and has no other, it uses the stream again: after a
    /// full outage, a load balancer may refuse new connections until its health checks pass. Returns whether it does.
    pub(super) fn return_to(&mut self, id: Attachment, now: Instant) -> bool {
        let has_none = self.current.is_none();
        let Some(stream) = self.retired.take_if(|stream| has_none && stream.id == id) else { return false };
        let probe = Probe::new(now);
        self.current = Some(OpenStream { since: now, draining: false, served: false, probe, ..stream });
        self.abort_attempts();
        true
    }

    fn begin_round(&mut self, now: Instant) {
        self.endpoints.begin_round();
        self.round_since = Some(now);
    }

    /// The stream in use does not answer. The client leaves it, but reads from it until another has replaced it.
    pub(super) fn give_up(&mut self, failure: ServerFailure, need: Need) {
        if let Some(stream) = self.current.take() {
            self.left(&stream, &failure, need);
            self.retired = Some(stream);
        }
    }

    /// A stream ended. True if it was the one in use.
    pub(super) fn ended(&mut self, id: Attachment, failure: ServerFailure, need: Need) -> bool {
        self.retired.take_if(|stream| stream.id == id);
        let ended = self.current.take_if(|stream| stream.id == id);
        if let Some(stream) = &ended {
            self.left(stream, &failure, need);
        }
        ended.is_some()
    }

    /// A stream that never served was only an attempt.
    fn note_failover(&mut self, stream: &OpenStream, reason: &str) {
        if stream.served {
            self.failovers.push((stream.target.name.clone(), reason.to_owned()));
        }
    }

    fn left(&mut self, stream: &OpenStream, failure: &ServerFailure, need: Need) {
        self.note_failover(stream, &failure.reason);
        self.silent_since.get_or_insert(need.now);
        debug!(endpoint = stream.target.address, reason = failure.reason, "stream lost");
        self.send_queue.clear();
        if stream.is_steady(need.now) {
            self.begin_round(need.now);
            self.retry.reset();
            self.endpoints.lost(&stream.target, failure);
            // While a lock is held, the next is tried at once. Otherwise a pause keeps clients from moving at the same time.
            self.next_try = need.held.is_none().then(|| need.now + self.pause(None, need));
        } else {
            // The stream did not work, or not for long.
            self.try_next(&stream.target, failure, need);
        }
    }

    /// Queues an operation for the stream in use. Without a stream it is dropped, and the next resume creates it again.
    pub(super) fn push(&mut self, op: Op) {
        if self.current.is_some() {
            self.send_queue.push(op);
        }
    }

    /// Sends as many messages as the stream takes now.
    pub(super) fn flush(&mut self, now: Instant) {
        let Some(stream) = &mut self.current else { return };
        if !self.send_queue.is_empty() {
            stream.probe.asked(now);
        }
        while !self.send_queue.is_empty()
            // If the stream is closed, an event of its own reports that.
            && let Ok(place) = stream.outbound.try_reserve()
            && let Some(message) = self.send_queue.message()
        {
            place.send(message);
        }
    }

    /// Resolves when the stream takes another message. Never resolves if none is waiting.
    pub(super) fn writable(&self) -> impl Future<Output = ()> + use<> {
        let stream = self.current.as_ref().filter(|_| !self.send_queue.is_empty());
        let outbound = stream.map(|stream| stream.outbound.clone());
        async move {
            let is_writable = match outbound {
                Some(outbound) => outbound.reserve().await.is_ok(),
                None => false,
            };
            if !is_writable {
                pending().await
            }
        }
    }
}
