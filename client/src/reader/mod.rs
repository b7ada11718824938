//! The reader runs a client's reads, revocations and watches. It has its own connections, so that
//! nothing that happens to them can cost a lock.
//!
//! Each call is a task with a retry loop, in this file. `pool.rs` gives each attempt a connection,
//! `connection.rs` tracks its calls, `monitor.rs` decides when to close it, and `search.rs` chooses
//! the server for a new one. The tasks run on the keeper's thread, but share only the dialer and
//! `net/cluster.rs` with the keeper.

mod connection;
mod monitor;
mod pool;
mod search;
mod task;

use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::v1::watch_request::What;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::error::{CallFailure, Error, ServerFailure};
use crate::events::report::Reporter;
use crate::net::dialer::{Dialer, STEADY};
use crate::net::retry::Retry;
use crate::net::transport::{self, Query, QueryResponse, WatchStream, WatchedStates};
use crate::system::environment::Random;
use crate::system::log::log;
use connection::{CallKind, Cause, Connection};
use pool::Pool;

/// The minimum timeout for one read attempt. Through a follower, a read takes up to five round
/// trips, so a shorter timeout would cancel every attempt on a slow network.
const ATTEMPT_MIN: Duration = Duration::from_millis(1_500);

/// A call that needs no session. If its reply channel is dropped, the client is closed.
#[derive(Debug)]
pub(crate) enum ReaderCall {
    Read { query: Query, reply: oneshot::Sender<Result<QueryResponse, Error>> },
    // Runs until it fails permanently, or the receiver of `end` is dropped.
    Watch { what: What, states: mpsc::Sender<WatchedStates>, end: WatchEnd },
}

type WatchEnd = oneshot::Sender<Result<!, Error>>;

/// Dropping the reader ends all of its calls, and closes its connections.
pub(crate) struct Reader {
    pool: Arc<Pool>,
    /// The calls, and the pool's task, which starts with the first call.
    tasks: JoinSet<()>,
}

impl Reader {
    /// `waits_for_dns` is whether the connect timeout starts only after the first DNS lookups.
    pub(crate) fn new(
        dialer: Arc<Dialer>,
        reporter: Reporter,
        random: Random,
        waits_for_dns: bool,
    ) -> Reader {
        let pool = Arc::new(Pool::new(dialer, reporter, random, waits_for_dns));
        Reader { pool, tasks: JoinSet::new() }
    }

    pub(crate) fn start(&mut self, call: ReaderCall) {
        while self.tasks.try_join_next().is_some() {}
        if self.tasks.is_empty() {
            self.tasks.spawn(task::run(self.pool.clone()));
        }

        let pool = self.pool.clone();
        match call {
            ReaderCall::Read { query, reply } => self.tasks.spawn(async move {
                let result = tokio::select! {
                    biased;
                    result = read(&pool, &query) => result,
                    error = pool.time_out() => Err(error),
                };
                let _ = reply.send(result);
            }),
            ReaderCall::Watch { what, states, mut end } => self.tasks.spawn(async move {
                let watch = Watch { pool: &pool, what, states, history: WatchHistory::default() };
                tokio::select! {
                    biased;
                    () = end.closed() => {}
                    error = watch.run() => drop(end.send(Err(error))),
                }
            }),
        };
    }
}

/// Retries a read until it succeeds or fails permanently.
async fn read(pool: &Pool, query: &Query) -> Result<QueryResponse, Error> {
    let mut retry = Retry::new();
    loop {
        let call = pool.begin(CallKind::Read).await?;
        let connection = call.connection();
        let limit = pool.timeout_share().max(ATTEMPT_MIN);
        let attempt = async {
            let asked = transport::read(&connection.conn, &connection.cluster, query.clone());
            let silence = |_| CallFailure::Again(ServerFailure::silence(limit));
            timeout(limit, asked).await.map_err(silence)?
        };

        match call.run(attempt).await {
            None => continue,
            Some(Ok(response)) => {
                connection.on_served();
                return Ok(response);
            }
            Some(Err(CallFailure::Final(error))) => {
                connection.on_served();
                return Err(error);
            }
            Some(Err(CallFailure::Again(failure))) => {
                pool.leave(&connection, Cause::of_new_call(failure));
            }
            Some(Err(_)) => {}
        }
        connection.pause(pool.backoff(&mut retry)).await;
    }
}

/// Forwards the states of one watch, across any number of streams.
struct Watch<'a> {
    pool: &'a Pool,
    what: What,
    states: mpsc::Sender<WatchedStates>,
    history: WatchHistory,
}

/// What a watch remembers of its attempts.
#[derive(Default)]
struct WatchHistory {
    has_opened: bool,
    /// When the latest attempt opened its stream, if it did.
    opened_at: Option<Instant>,
    /// Whether the previous attempt found the server behind the leader.
    was_behind: bool,
    has_warned: bool,
}

impl Watch<'_> {
    /// Retries the watch until it fails permanently.
    async fn run(mut self) -> Error {
        let mut retry = Retry::new();
        loop {
            let kind = CallKind::Watch { has_opened: self.history.has_opened };
            let call = match self.pool.begin(kind).await {
                Ok(call) => call,
                Err(error) => return error,
            };
            let connection = call.connection();

            self.history.opened_at = None;
            let ended = call.run(self.forward_states(&connection)).await;
            if self.history.opened_at.is_some_and(|at| at.elapsed() >= STEADY) {
                retry.reset();
            }

            let Some(Err(failure)) = ended else { continue };
            match failure {
                CallFailure::Final(error) => return error,
                CallFailure::AgainHere => {}
                CallFailure::Again(failure) => self.on_failed(&connection, failure),
                CallFailure::QuotaReached(failure) => self.warn_once(&failure),
                CallFailure::ServerFull(failure) => {
                    self.warn_once(&failure);
                    self.pool.try_other_server(&connection, &failure).await;
                }
            }
            connection.pause(self.pool.backoff(&mut retry)).await;
        }
    }

    async fn forward_states(&mut self, connection: &Connection) -> Result<!, CallFailure> {
        let what = self.what.clone();
        let mut stream = WatchStream::open(&connection.conn, &connection.cluster, what).await?;
        connection.on_served();
        self.history.has_opened = true;
        self.history.opened_at = Some(Instant::now());
        self.history.was_behind = false;

        loop {
            // An error means that the watch was dropped, in which case this task is about to end.
            let _ = self.states.send(stream.next().await?).await;
        }
    }

    /// Decides whether the failure calls for another connection.
    fn on_failed(&mut self, connection: &Connection, failure: ServerFailure) {
        let was_open = self.history.opened_at.is_some();
        let is_behind = failure.is_server_behind();
        let was_behind = std::mem::replace(&mut self.history.was_behind, is_behind);

        let cause = match (is_behind, was_open) {
            // A new watch waits only 2 s for the server to catch up, which a disk stall can exceed.
            // That alone is no reason to restart other watches.
            (true, false) if !was_behind && connection.has_watches() => return,
            (true, _) => Cause::Behind(failure),
            (false, true) => Cause::Failed(failure),
            (false, false) => Cause::of_new_call(failure),
        };
        self.pool.leave(connection, cause);
    }

    /// A watch has no time limit, so its caller would otherwise never learn why nothing arrives.
    fn warn_once(&mut self, failure: &ServerFailure) {
        let reason = &failure.reason;
        if std::mem::replace(&mut self.history.has_warned, true) {
            log!(self.pool.reporter.log, DEBUG, [reason], reason, "watch rejected again");
        } else {
            log!(self.pool.reporter.log, WARN, [reason], reason, "watch rejected; retrying");
        }
    }
}
