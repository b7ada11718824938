//! One of the reader's connections: its calls, its share of HTTP/2 streams, and whether the client
//! is leaving it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::error::ServerFailure;
use crate::net::cluster::ClusterUse;
use crate::net::dialer::STEADY;
use crate::net::transport::Conn;
use crate::system::environment::ConnectTarget;

/// The limit on streams if the server or proxy has none. Far more than any client needs.
const STREAMS_MAX: u32 = 1 << 20;

/// A connection, and its budget of HTTP/2 streams:
///
/// - Watches use at most three quarters of the streams, so that reads never wait for them.
/// - One stream is reserved for health checks, so that reads cannot make the server look frozen.
pub(super) struct Connection {
    pub conn: Conn,
    pub target: ConnectTarget,
    pub cluster: String,
    opened_at: Instant,
    /// One permit for each stream that a call may use.
    streams: Semaphore,
    watches_max: usize,
    activity: Mutex<Activity>,
    /// Notified when the first read or watch begins, which brings the health check forward.
    pub became_busy: Notify,
    /// Set while the client looks for a replacement.
    leaving: watch::Sender<Option<Leaving>>,
    /// Canceled once the connection is out of the pool. Its calls then restart on another.
    abandoned: CancellationToken,
    /// Held while the connection is in the pool, and the client is not leaving it.
    cluster_use: Mutex<Option<ClusterUse>>,
}

#[derive(Clone, Copy)]
pub(super) struct Activity {
    pub reads: usize,
    pub watches: usize,
    /// The time from which the next health check, or the idle timeout, is counted.
    pub quiet_since: Instant,
    /// When the server last responded to a read or opened a watch.
    pub served_at: Option<Instant>,
}

#[derive(Clone)]
pub(super) struct Leaving {
    pub cause: Cause,
    /// How many connections the pool had opened at that time. Any later one is the replacement.
    pub opened: u64,
}

/// Why the client wants another connection. It keeps using this one meanwhile, if it can.
#[derive(Clone)]
pub(super) enum Cause {
    /// A health check has failed or is overdue. A successful check clears this cause, but no other.
    Suspect,
    /// A call has failed or timed out.
    Failed(ServerFailure),
    /// The server is too far behind the leader to serve watches. Only another server helps.
    Behind(ServerFailure),
    /// The connection accepts no new streams, usually because a proxy has sent GOAWAY. A new
    /// connection to the same endpoint helps.
    NoNewStreams(ServerFailure),
    /// The client has moved from a follower to the leader.
    ForLeader,
}

#[derive(Clone, Copy)]
pub(super) enum CallKind {
    Read,
    /// `has_opened` is whether the watch has worked before.
    Watch {
        has_opened: bool,
    },
}

/// One attempt of a call, which counts as activity until it is dropped.
pub(super) struct Call {
    connection: Arc<Connection>,
    kind: CallKind,
}

impl Cause {
    /// Classifies the failure of a call that got no response.
    pub(super) fn of_new_call(failure: ServerFailure) -> Cause {
        if failure.is_transport_error() {
            Cause::NoNewStreams(failure)
        } else {
            Cause::Failed(failure)
        }
    }

    /// The failure to report as a failover. A GOAWAY and the move to the leader are routine.
    pub(super) fn failover(&self) -> Option<ServerFailure> {
        match self {
            Cause::Suspect => Some(ServerFailure::new("health check failed")),
            Cause::Failed(failure) | Cause::Behind(failure) => Some(failure.clone()),
            Cause::NoNewStreams(_) | Cause::ForLeader => None,
        }
    }
}

impl Connection {
    pub(super) fn new(
        conn: Conn,
        target: ConnectTarget,
        cluster: String,
        cluster_use: ClusterUse,
    ) -> Connection {
        let streams_max = conn.streams_max.unwrap_or(STREAMS_MAX).min(STREAMS_MAX) as usize;
        let calls_max = streams_max.saturating_sub(1).max(1);
        let now = Instant::now();
        Connection {
            conn,
            target,
            cluster,
            opened_at: now,
            streams: Semaphore::new(calls_max),
            watches_max: (streams_max * 3 / 4).min(calls_max - 1),
            activity: Mutex::new(Activity {
                reads: 0,
                watches: 0,
                quiet_since: now,
                served_at: None,
            }),
            became_busy: Notify::new(),
            leaving: watch::Sender::new(None),
            abandoned: CancellationToken::new(),
            cluster_use: Mutex::new(Some(cluster_use)),
        }
    }

    /// Whether the connection can take another call of this kind.
    pub(super) fn accepts(&self, kind: CallKind) -> bool {
        let is_retired = matches!(
            *self.leaving.borrow(),
            Some(Leaving { cause: Cause::NoNewStreams(_) | Cause::ForLeader, .. })
        );
        let has_room = match kind {
            CallKind::Read => true,
            CallKind::Watch { .. } => self.activity().watches < self.watches_max,
        };
        has_room && !is_retired && !self.conn.closed.is_cancelled()
    }

    pub(super) fn begin(self: &Arc<Self>, kind: CallKind) -> Call {
        let mut activity = self.activity();
        let count = activity.count_of(kind);
        *count += 1;
        if *count == 1 {
            activity.quiet_since = Instant::now();
            self.became_busy.notify_one();
        }
        Call { connection: self.clone(), kind }
    }

    /// Records that the server has responded to a read or opened a watch.
    pub(super) fn on_served(&self) {
        let now = Instant::now();
        let mut activity = self.activity();
        activity.served_at = Some(now);
        activity.quiet_since = now;
    }

    pub(super) fn has_served(&self) -> bool {
        self.activity().served_at.is_some()
    }

    /// Whether the connection has worked for long enough to count as a success.
    pub(super) fn is_steady(&self) -> bool {
        self.has_served() && self.opened_at.elapsed() >= STEADY
    }

    pub(super) fn has_watches(&self) -> bool {
        self.activity().watches > 0
    }

    pub(super) fn leaving(&self) -> watch::Receiver<Option<Leaving>> {
        self.leaving.subscribe()
    }

    pub(super) fn leave(&self, leaving: Leaving) {
        self.leaving.send_replace(Some(leaving));
        self.set_cluster_use(None);
    }

    /// Ends the search for a replacement.
    pub(super) fn stay(&self, cluster_use: ClusterUse) {
        self.leaving.send_replace(None);
        if !self.abandoned.is_cancelled() {
            self.set_cluster_use(Some(cluster_use));
        }
    }

    /// Restarts the calls on another connection.
    pub(super) fn abandon(&self) {
        self.abandoned.cancel();
        self.set_cluster_use(None);
    }

    fn set_cluster_use(&self, cluster_use: Option<ClusterUse>) {
        *self.cluster_use.lock().unwrap_or_else(PoisonError::into_inner) = cluster_use;
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.leaving.borrow().is_some()
    }

    pub(super) fn is_suspect(&self) -> bool {
        matches!(*self.leaving.borrow(), Some(Leaving { cause: Cause::Suspect, .. }))
    }

    /// Waits before a failed call is retried, unless the retry will use another connection.
    pub(super) async fn pause(&self, pause: Duration) {
        if self.accepts(CallKind::Read) {
            let _ = timeout(pause, self.abandoned.cancelled()).await;
        }
    }

    pub(super) fn activity(&self) -> MutexGuard<'_, Activity> {
        self.activity.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Activity {
    fn count_of(&mut self, kind: CallKind) -> &mut usize {
        match kind {
            CallKind::Read => &mut self.reads,
            CallKind::Watch { .. } => &mut self.watches,
        }
    }
}

impl Call {
    pub(super) fn connection(&self) -> Arc<Connection> {
        self.connection.clone()
    }

    /// Runs the attempt once a stream is free. Returns `None` if the connection is abandoned first.
    pub(super) async fn run<T>(self, attempt: impl Future<Output = T>) -> Option<T> {
        let in_turn = async {
            let _stream = self.connection.streams.acquire().await;
            attempt.await
        };
        self.connection.abandoned.run_until_cancelled(in_turn).await
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        *self.connection.activity().count_of(self.kind) -= 1;
    }
}
