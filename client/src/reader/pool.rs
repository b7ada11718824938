//! The reader's connections. There is normally one, but a proxy may allow fewer streams on it than
//! the client has watches.
//!
//! The pool's task (`task.rs`) opens a connection whenever something waits for one: a call that has
//! no connection, or the monitor of a connection that the client is leaving.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::connection::{Call, CallKind, Cause, Connection, Leaving};
use super::search::{Attempt, Search};
use crate::error::{Error, ServerFailure, Unavailable};
use crate::events::report::Reporter;
use crate::net::dialer::Dialer;
use crate::net::lookups::LookedUp;
use crate::net::retry::Retry;
use crate::net::transport::AcceptedStream;
use crate::system::environment::{HEAD_START, Random};

/// Enough for 1,200 watches behind a proxy that allows 100 streams per connection. Servers limit
/// the number of connections per client address.
const CONNECTIONS_MAX: usize = 16;

/// How many servers a client tries in search of one that has room for another watch.
const SERVERS_TRIED_MAX: usize = 3;

/// How often a watch that waits for a new connection checks whether an old one has room again.
const ROOM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Pool {
    dialer: Arc<Dialer>,
    pub reporter: Reporter,
    waits_for_dns: bool,
    state: Mutex<State>,
    /// How many connections have been opened. The receivers are waiting for another. They are also
    /// notified if all servers reject the client.
    opened: watch::Sender<u64>,
    /// Wakes the pool's task.
    pub wake: Notify,
}

struct State {
    /// In order of preference, which is normally the newest first.
    connections: VecDeque<Arc<Connection>>,
    search: Search,
    /// Whether anything has asked for a connection since the last one was opened.
    is_requested: bool,
}

impl State {
    /// Whether a new connection could reach a server that the watch has not tried. Connections
    /// without a free stream do not count, because the watch cannot use them.
    fn may_try_other_server(&self) -> bool {
        let with_room = || {
            self.connections.iter().filter(|one| one.accepts(CallKind::Watch { has_opened: true }))
        };
        let addresses = BTreeSet::from_iter(with_room().map(|one| &one.target.address));
        let has_untried_address =
            addresses.len() < self.search.endpoints.len().min(SERVERS_TRIED_MAX);
        // Behind a load balancer, each connection to the same address may reach another server.
        let has_few_connections = with_room().count() < SERVERS_TRIED_MAX;

        (has_untried_address || has_few_connections) && self.connections.len() < CONNECTIONS_MAX
    }
}

impl Pool {
    pub(super) fn new(
        dialer: Arc<Dialer>,
        reporter: Reporter,
        random: Random,
        waits_for_dns: bool,
    ) -> Pool {
        let search = Search::new(dialer.clone(), reporter.clone(), random);
        Pool {
            dialer,
            reporter,
            waits_for_dns,
            state: Mutex::new(State { connections: VecDeque::new(), search, is_requested: false }),
            opened: watch::Sender::new(0),
            wake: Notify::new(),
        }
    }

    /// Begins an attempt, and waits for a new connection if none can take it.
    ///
    /// # Errors
    /// Every server rejects a client that none has ever accepted, or a new watch finds all
    /// connections full.
    pub(super) async fn begin(&self, kind: CallKind) -> Result<Call, Error> {
        let started = Instant::now();
        loop {
            if let Some(call) = self.try_begin(kind) {
                return Ok(call);
            }

            match (kind, self.limit_error()) {
                (CallKind::Watch { has_opened: false }, Some(error)) => return Err(error),
                (CallKind::Watch { .. }, Some(_)) => sleep(ROOM_CHECK_INTERVAL).await,
                _ => {
                    let searched = timeout(ROOM_CHECK_INTERVAL, self.search().changed()).await;
                    if searched.is_ok() && self.state().search.endpoints.is_never_accepted() {
                        let auth_error = self.state().search.endpoints.auth_error();
                        return Err(auth_error.unwrap_or_else(|| self.unavailable(started)));
                    }
                }
            }
        }
    }

    fn try_begin(&self, kind: CallKind) -> Option<Call> {
        let state = self.state();
        let usable = state.connections.iter().filter(|one| one.accepts(kind) && self.is_ours(one));
        Some(usable.min_by_key(|one| one.is_leaving())?.begin(kind))
    }

    /// Returns the error for a watch that needs a new connection, if the pool may open no more.
    fn limit_error(&self) -> Option<Error> {
        let state = self.state();
        let last =
            state.connections.iter().filter(|one| !one.is_leaving()).nth(CONNECTIONS_MAX - 1)?;
        let streams_max = last.conn.streams_max.unwrap_or(u32::MAX);
        Some(Error::LimitReached(format!(
            "too many watches: the server or its proxy allows {streams_max} streams per connection, and all {CONNECTIONS_MAX} connections are full; watch a prefix with watch_all instead"
        )))
    }

    /// Resolves at the connect timeout, with the error for a read that is still unanswered.
    pub(super) async fn time_out(&self) -> Error {
        let started = Instant::now();
        let limit = self.dialer.connect_timeout;
        sleep(limit).await;

        let dns_deadline = || Some(self.state().search.awaited_dns_until()? + limit);
        while self.waits_for_dns
            && let Some(deadline) = dns_deadline().filter(|deadline| *deadline > Instant::now())
        {
            sleep_until(deadline).await;
        }
        self.unavailable(started)
    }

    fn unavailable(&self, started: Instant) -> Error {
        let state = self.state();
        let in_use = state.connections.iter().find(|one| !one.is_leaving());
        let endpoints =
            state.search.endpoints.report(in_use.map(|one| one.target.address.as_str()));
        Error::Unavailable(Box::new(Unavailable { waited: started.elapsed(), endpoints }))
    }

    pub(super) fn timeout_share(&self) -> Duration {
        self.dialer.timeout_share(&self.state().search.endpoints)
    }

    /// The next pause of one call's `retry`.
    pub(super) fn backoff(&self, retry: &mut Retry) -> Duration {
        retry.pause(&mut self.state().search.random, None, None, false)
    }

    /// Whether the connection leads to the client's cluster, which the keeper may have changed.
    pub(super) fn is_ours(&self, connection: &Connection) -> bool {
        self.dialer.cluster.has_id(&connection.cluster)
    }

    // ------------------------------------------------------------------------ replacing connections

    /// Starts looking for a replacement.
    pub(super) fn leave(&self, connection: &Connection, cause: Cause) {
        let earlier = connection.leaving().borrow().clone();
        let opened = match (&earlier, &cause) {
            (None, _) => {
                self.state().search.on_leaving(connection, &cause);
                *self.opened.borrow()
            }
            // A failure replaces `Suspect`, so that a successful health check cannot clear it.
            // `NoNewStreams` replaces any cause, because new calls must avoid the connection.
            (
                Some(Leaving { cause: Cause::Suspect, opened }),
                Cause::Failed(_) | Cause::Behind(_),
            )
            | (Some(Leaving { opened, .. }), Cause::NoNewStreams(_)) => *opened,
            (Some(_), _) => return,
        };
        connection.leave(Leaving { cause, opened });
        self.wake.notify_one();
    }

    /// Ends a suspicion.
    pub(super) fn stay(&self, connection: &Connection) {
        if connection.is_suspect() {
            connection.stay(self.dialer.cluster.reader_users.add());
            self.state().search.endpoints.on_stream_working(&connection.target);
        }
    }

    /// Makes the next watch try another server, without moving the watches that this one serves.
    pub(super) async fn try_other_server(&self, full: &Arc<Connection>, failure: &ServerFailure) {
        let may_open = {
            let mut state = self.state();
            state.connections.make_contiguous().sort_by_key(|one| Arc::ptr_eq(one, full));
            state.search.skip(&full.target, failure);
            state.may_try_other_server()
        };
        if may_open {
            let _ = timeout(HEAD_START, self.search().changed()).await;
        }
    }

    /// Searches for a server until the pool has opened `count` connections in total.
    pub(super) async fn until_opened(&self, count: u64) {
        if *self.opened.borrow() < count {
            // Cannot fail, because `self` owns the sender.
            let _ = self.search().wait_for(|opened| *opened >= count).await;
        }
    }

    /// Takes a connection out of the pool, which restarts its calls.
    pub(super) fn remove(&self, connection: &Arc<Connection>) {
        let mut state = self.state();
        state.connections.retain(|one| !Arc::ptr_eq(one, connection));
        state.search.on_removed(connection);
        connection.abandon();
    }

    /// Searches for a server until one is found, or the returned receiver is dropped.
    fn search(&self) -> watch::Receiver<u64> {
        self.state().is_requested = true;
        let opened = self.opened.subscribe();
        self.wake.notify_one();
        opened
    }

    // -------------------------------------------------------------------------- for the pool's task

    /// Whether anything is waiting for a new connection.
    pub(super) fn is_searching(&self) -> bool {
        self.state().is_requested && self.opened.receiver_count() > 0
    }

    pub(super) fn next_try(&self) -> Option<Instant> {
        self.state().search.next_try()
    }

    pub(super) fn next_attempt(&self, lookups: &mpsc::Sender<LookedUp>) -> Option<Attempt> {
        self.state().search.next_attempt(lookups)
    }

    /// Waits until the keeper opens a stream, and then ends the search's backoff.
    pub(super) async fn follow_keeper(&self) {
        self.dialer.cluster.keeper_connected.notified().await;
        self.state().search.on_keeper_connected();
    }

    pub(super) fn on_looked_up(&self, result: LookedUp) {
        self.state().search.on_looked_up(result);
    }

    /// Adds the connection, if the attempt has opened one. Also returns an attempt to move to the
    /// leader, if that is due.
    pub(super) fn on_attempt_completed(
        &self,
        attempt: Attempt,
        result: Result<AcceptedStream, ServerFailure>,
    ) -> Option<(Arc<Connection>, Option<Attempt>)> {
        let mut state = self.state();
        let known = &self.dialer.cluster;
        let may_switch = known.reader_users.is_empty() && known.keeper_users.is_empty();

        let Some(accepted) = state.search.on_attempt_completed(&attempt, result, may_switch) else {
            if state.search.endpoints.is_never_accepted() {
                self.opened.send_modify(|_| {});
            }
            return None;
        };

        // The session stream has served its purpose: the server has accepted this client.
        let AcceptedStream { conn, cluster, leader, .. } = accepted;
        let opened = *self.opened.borrow();
        let leader = match leader {
            Some(leader) if opened == 0 => state.search.attempt_leader(&leader, &attempt.target),
            _ => None,
        };
        if attempt.is_for_leader {
            for follower in state.connections.iter().filter(|one| !one.is_leaving()) {
                follower.leave(Leaving { cause: Cause::ForLeader, opened });
            }
        }

        let cluster = cluster.expect("the search has checked the cluster ID");
        let cluster_use = known.reader_users.add();
        let connection = Arc::new(Connection::new(conn, attempt.target, cluster, cluster_use));
        state.connections.push_front(connection.clone());
        state.is_requested = false;
        self.opened.send_replace(opened + 1);
        Some((connection, leader))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
