//! Decides when and where the reader opens its next connection.
//!
//! It starts with the server that it used last, or at first with the keeper's. If no connection is
//! open after [`HEAD_START`], it tries the next endpoint in parallel, and it backs off between
//! rounds (see `endpoints.rs`). Like the keeper, it tries once to move from its first server to the
//! leader, which saves each read a hop.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::connection::{Cause, Connection};
use crate::error::ServerFailure;
use crate::events::report::Reporter;
use crate::net::dialer::Dialer;
use crate::net::endpoints::EndpointRotation;
use crate::net::lookups::{LookedUp, Lookups};
use crate::net::retry::Retry;
use crate::net::transport::AcceptedStream;
use crate::system::environment::{ConnectTarget, DIAL_LIMIT, HEAD_START, REDIAL_DELAY, Random};
use crate::system::log::log;

pub(super) struct Search {
    dialer: Arc<Dialer>,
    reporter: Reporter,
    pub random: Random,
    pub endpoints: EndpointRotation,
    lookups: Lookups,
    retry: Retry,
    next_try: NextTry,
    /// The endpoints that are being dialed.
    dialing: Vec<ConnectTarget>,
    start: Start,
    /// The address of a connection whose server is behind. That server would often win the race
    /// against more distant ones.
    avoid: Option<String>,
}

#[derive(Clone, Copy)]
enum NextTry {
    Now,
    HeadStartEnds(Instant),
    BackoffEnds(Instant),
}

/// Which endpoint to try first.
enum Start {
    /// The keeper's, because the reader has not connected yet, or the keeper has just reconnected.
    AtKeepers,
    /// That of the latest connection.
    At(String),
    /// That of a connection that broke between calls. If the endpoint still works, that was only a
    /// GOAWAY. Otherwise it is reported as a failover.
    Redial(ConnectTarget, ServerFailure),
    /// The next in the rotation.
    InTurn,
}

/// An attempt to connect to one endpoint.
pub(super) struct Attempt {
    dialer: Arc<Dialer>,
    pub target: ConnectTarget,
    needs_check: bool,
    /// Whether this is only an attempt to move to the leader, whose failure changes nothing.
    pub is_for_leader: bool,
}

impl Search {
    pub(super) fn new(dialer: Arc<Dialer>, reporter: Reporter, mut random: Random) -> Search {
        Search {
            endpoints: dialer.new_rotation(&mut random),
            dialer,
            reporter,
            random,
            lookups: Lookups::default(),
            retry: Retry::new(),
            next_try: NextTry::Now,
            dialing: Vec::new(),
            start: Start::AtKeepers,
            avoid: None,
        }
    }

    /// When `next_attempt` is due, or `None` if an attempt or a lookup must complete first.
    pub(super) fn next_try(&self) -> Option<Instant> {
        let needs_lookup = self.endpoints.is_empty() && self.lookups.is_idle();
        let can_try = self.endpoints.has_idle(self.avoid.as_deref()) || needs_lookup;
        can_try.then(|| match self.next_try {
            NextTry::Now => Instant::now(),
            NextTry::HeadStartEnds(at) | NextTry::BackoffEnds(at) => at,
        })
    }

    /// Chooses the next endpoint, if one is known, and starts the DNS lookups that are due.
    pub(super) fn next_attempt(&mut self, lookups: &mpsc::Sender<LookedUp>) -> Option<Attempt> {
        let first = match &self.start {
            Start::AtKeepers => self.dialer.cluster.keepers_address(),
            Start::At(address) => Some(address.clone()),
            Start::Redial(target, _) => Some(target.address.clone()),
            Start::InTurn => None,
        };
        let target = self.endpoints.choose(self.avoid.as_deref(), first.as_deref());
        self.lookups.start_due(&self.dialer, &mut self.endpoints, lookups);
        self.next_try = NextTry::HeadStartEnds(Instant::now() + HEAD_START);
        Some(self.attempt(target?))
    }

    /// Returns an attempt to move from `follower` to the leader, if that is a known endpoint.
    pub(super) fn attempt_leader(
        &mut self,
        leader: &str,
        follower: &ConnectTarget,
    ) -> Option<Attempt> {
        let leader = self.endpoints.known(leader, follower)?;
        Some(Attempt { is_for_leader: true, ..self.attempt(leader) })
    }

    fn attempt(&mut self, target: ConnectTarget) -> Attempt {
        self.endpoints.set_dialing(&target, true);
        self.dialing.push(target.clone());
        let needs_check = self.dialer.needs_check(&self.endpoints);
        Attempt { dialer: self.dialer.clone(), target, needs_check, is_for_leader: false }
    }

    /// New addresses are tried immediately, unless an attempt is in progress.
    pub(super) fn on_looked_up(&mut self, result: LookedUp) {
        let now = Instant::now();
        let is_new = self.lookups.on_completed(result, &mut self.endpoints, &mut self.random, now);
        if is_new && self.dialing.is_empty() {
            self.next_try = NextTry::Now;
        } else if self.endpoints.is_empty() && self.lookups.is_idle() {
            self.back_off(None);
        }
    }

    /// A holder's keeper retries far more often, so it is the first to notice that an outage is over.
    pub(super) fn on_keeper_connected(&mut self) {
        if matches!((self.next_try, &self.start), (NextTry::BackoffEnds(_), Start::InTurn)) {
            self.restart();
            self.start = Start::AtKeepers;
        }
    }

    /// See [`Lookups::awaited_until`].
    pub(super) fn awaited_dns_until(&self) -> Option<Instant> {
        self.lookups.awaited_until(&self.dialer, Instant::now())
    }

    /// Returns the stream if it leads to the client's cluster. The caller must then abort all other
    /// attempts.
    pub(super) fn on_attempt_completed(
        &mut self,
        attempt: &Attempt,
        result: Result<AcceptedStream, ServerFailure>,
        may_switch: bool,
    ) -> Option<AcceptedStream> {
        let target = &attempt.target;
        let checked = result.and_then(|accepted| {
            self.dialer.check_cluster(&mut self.endpoints, target, accepted, may_switch)
        });

        match checked {
            Ok(accepted) => {
                self.on_connected(target);
                Some(accepted)
            }
            Err(failure) => {
                let endpoint = &target.address;
                let reason = &failure.reason;
                log!(
                    self.reporter.log,
                    DEBUG,
                    [endpoint, reason],
                    endpoint,
                    reason,
                    "endpoint failed"
                );

                self.dialing.retain(|dialed| dialed != target);
                self.endpoints.set_dialing(target, false);
                if !attempt.is_for_leader {
                    self.on_failed(target, &failure);
                }
                None
            }
        }
    }

    fn on_connected(&mut self, target: &ConnectTarget) {
        for dialed in self.dialing.drain(..) {
            self.endpoints.set_dialing(&dialed, false);
            self.endpoints.mark_untried(&dialed);
        }
        self.endpoints.on_stream_working(target);
        self.next_try = NextTry::Now;
        self.avoid = None;

        let start = std::mem::replace(&mut self.start, Start::At(target.address.clone()));
        if let Start::Redial(lost, failure) = start
            && lost != *target
        {
            self.reporter.failover(&lost.name, &failure.reason);
        }
    }

    /// Schedules the next attempt: immediately, or after a backoff if the round is complete.
    fn on_failed(&mut self, target: &ConnectTarget, failure: &ServerFailure) {
        match &self.start {
            Start::Redial(lost, _) if lost == target => {
                self.reporter.failover(&lost.name, &failure.reason);
                self.start = Start::InTurn;
            }
            Start::At(address) if *address == target.address => self.start = Start::InTurn,
            Start::AtKeepers => self.start = Start::InTurn,
            _ => {}
        }

        let is_round_over = self.endpoints.on_failed(target, failure, self.avoid.as_deref());
        match self.next_try {
            _ if !is_round_over => self.next_try = NextTry::Now,
            // A round does not wait for its slow attempts, which must not each lengthen the backoff.
            NextTry::BackoffEnds(at) if at > Instant::now() => {}
            _ => self.back_off(Some(failure)),
        }
    }

    fn back_off(&mut self, failure: Option<&ServerFailure>) {
        let asked = failure.and_then(|failure| failure.retry_after);
        let pause = self.retry.pause(&mut self.random, asked, None, false);
        self.next_try = NextTry::BackoffEnds(Instant::now() + pause);
    }

    /// Prepares the search for a connection's replacement.
    pub(super) fn on_leaving(&mut self, connection: &Connection, cause: &Cause) {
        let target = &connection.target;
        if let Cause::NoNewStreams(failure) = cause {
            if connection.has_served() {
                self.restart();
                self.start = Start::Redial(target.clone(), failure.clone());
            } else {
                self.on_failed(target, failure);
            }
        }
        let Some(failure) = cause.failover() else { return };

        // A sole endpoint may be a load balancer, so it is never avoided.
        if matches!(cause, Cause::Behind(_)) && self.endpoints.has_other(&target.address) {
            self.avoid = Some(target.address.clone());
        }
        if !connection.is_steady() {
            return self.on_failed(target, &failure);
        }

        self.restart();
        self.skip(target, &failure);
        // A server ends all of its watches together, so spread the reconnects.
        if !matches!(cause, Cause::Suspect) {
            self.back_off(None);
        }
    }

    /// Makes the next search try the other endpoints first.
    pub(super) fn skip(&mut self, target: &ConnectTarget, failure: &ServerFailure) {
        self.endpoints.on_stream_lost(target, failure);
        self.start = Start::InTurn;
    }

    /// Reports the failover, if the connection has worked and then failed.
    pub(super) fn on_removed(&mut self, connection: &Connection) {
        self.avoid.take_if(|address| *address == connection.target.address);
        match &*connection.leaving().borrow() {
            None => self.restart(),
            Some(leaving) => {
                if let Some(failure) = leaving.cause.failover()
                    && connection.has_served()
                {
                    self.reporter.failover(&connection.target.name, &failure.reason);
                }
            }
        }
    }

    /// Makes the next attempt start immediately, in a new round.
    fn restart(&mut self) {
        self.endpoints.begin_round();
        self.retry.reset();
        self.next_try = NextTry::Now;
    }
}

impl Attempt {
    /// A load balancer may have chosen a frozen server, so a slow dial is repeated in parallel. The
    /// first dial keeps running, so that a slow handshake can complete.
    pub(super) async fn run(self) -> (Attempt, Result<AcceptedStream, ServerFailure>) {
        let limit = self.dialer.connect_timeout.max(DIAL_LIMIT);
        let dial = || self.dialer.open(&self.target, None, self.needs_check, limit);
        let redial = async {
            sleep(REDIAL_DELAY).await;
            loop {
                if let Ok(result) = timeout(REDIAL_DELAY, dial()).await {
                    return result;
                }
            }
        };

        let result = tokio::select! {
            biased;
            result = dial() => result,
            result = redial => result,
        };
        (self, result)
    }
}
