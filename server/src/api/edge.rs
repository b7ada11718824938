//! [`Edge`] is the client-facing state of a server: its current [`Route`] to the leader, which all
//! calls and streams use, and the registry of open session streams.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use raftlock_proto::v1::Draining;
use raftlock_proto::v1::session_event::Event;
use tokio::sync::watch;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

use crate::api::relay::RelayLink;
use crate::leader::{LocalLeader, status};
use crate::peers::identity::ClusterId;
use crate::raft::{Machine, RaftHandle};
use crate::responses::event_queue::{Ending, EventQueue, UnreadBytes};
use crate::system::mutex::lock;

/// How long this server may lack a route to the leader before it asks its clients to switch
/// servers. Longer than an election with default timeouts; otherwise every election would make all
/// clients reconnect.
const LEADERLESS_LIMIT: Duration = Duration::from_secs(1);

/// How long a read waits for this server to apply the entries that the leader has acknowledged.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(2);

/// The current destination of calls and streams.
#[derive(Clone)]
pub enum Route {
    /// This server is the leader.
    Here(Arc<LocalLeader>),
    /// Another server is the leader, and this server is connected to it.
    There(Arc<RelayLink>),
    /// There is no leader, or it cannot be reached.
    Nowhere(NoRouteReason),
}

/// Why there is no route to a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoRouteReason {
    /// The server has just started, and does not belong to a cluster yet.
    Starting,
    /// No leader is known, or it cannot be reached.
    NoLeader,
    /// The server is shutting down.
    Stopping,
}

impl NoRouteReason {
    pub fn status(self) -> Status {
        match self {
            NoRouteReason::Starting => status::not_serving("starting"),
            NoRouteReason::NoLeader => status::no_leader(),
            NoRouteReason::Stopping => status::not_serving("stopping"),
        }
    }
}

fn is_lost(route: &Route) -> bool {
    matches!(route, Route::Nowhere(NoRouteReason::NoLeader))
}

/// The maximum number of session streams on one server, including those that followers forward to
/// it. An idle stream uses 10 KB on the leader and 20 KB on a follower, so the total is at most
/// 1.3 GB. One stream serves a whole client process.
pub const STREAMS_MAX: usize = 65_536;

/// The client-facing state of this server: its cluster ID, its route to the leader and its open
/// session streams.
pub struct Edge {
    cluster: OnceLock<AsciiMetadataValue>,
    route: watch::Sender<Route>,
    streams: Mutex<OpenStreams>,
    /// The total size of the unsent events of all streams.
    unread: UnreadBytes,
    /// Signals that this server's lock table is stale. Each open watch holds a receiver.
    stale: watch::Sender<()>,
}

#[derive(Default)]
struct OpenStreams {
    /// The counter from which stream numbers are assigned.
    next: u64,
    queues: BTreeMap<u64, Arc<EventQueue>>,
}

impl OpenStreams {
    /// Adds a stream and returns its number, or `None` if `max` streams are already open.
    fn admit(&mut self, queue: &Arc<EventQueue>, max: usize) -> Option<u64> {
        if self.queues.len() >= max {
            return None;
        }
        self.next += 1;
        self.queues.insert(self.next, queue.clone());
        Some(self.next)
    }
}

impl Edge {
    /// Creates an edge that has no route yet.
    pub fn new() -> Arc<Edge> {
        let (route, _) = watch::channel(Route::Nowhere(NoRouteReason::Starting));
        Arc::new(Edge {
            cluster: OnceLock::new(),
            route,
            streams: Mutex::default(),
            unread: UnreadBytes::default(),
            stale: watch::Sender::new(()),
        })
    }

    /// The cluster ID to include in the metadata of each response. `None` until this server belongs
    /// to a cluster.
    pub fn cluster(&self) -> Option<&AsciiMetadataValue> {
        self.cluster.get()
    }

    /// Records that this server now belongs to `cluster`.
    pub fn joined(&self, cluster: ClusterId) {
        let _ = self
            .cluster
            .set(cluster.to_string().parse().expect("hexadecimal digits are a valid header"));
    }

    pub fn route(&self) -> Route {
        self.route.borrow().clone()
    }

    /// Waits until a leader is reachable or this server is stopping, and returns the route.
    /// Cancel safe.
    pub async fn wait_for_leader(&self) -> Route {
        let mut route = self.watch_route();
        // Cannot fail, because `self` owns the sender.
        let _ = route.wait_for(|route| !is_lost(route)).await;
        route.borrow().clone()
    }

    /// Returns this server's lock table, once it has applied every write that was acknowledged
    /// before this call. Cancel safe.
    pub async fn caught_up(&self, raft: Option<&RaftHandle>) -> Result<Machine, Status> {
        let machine = raft.ok_or_else(|| NoRouteReason::Starting.status())?.machine().clone();
        let index = match self.route() {
            Route::Here(leader) => leader.read_index().await?,
            Route::There(relay) => relay.read_index().await?,
            Route::Nowhere(why) => return Err(why.status()),
        };

        let mut applied = machine.applied();
        let caught_up = applied.wait_for(|applied| applied.is_some_and(|id| id.index >= index));
        if tokio::time::timeout(CATCH_UP_LIMIT, caught_up).await.is_err() {
            return Err(status::too_far_behind());
        }
        Ok(machine)
    }

    /// Registers a watch until the future is dropped. The future resolves at the next
    /// [`end_watches`](Self::end_watches).
    pub fn register_watch(&self) -> impl Future<Output = ()> + use<> {
        let mut stale = self.stale.subscribe();
        async move {
            // Fails only if the edge is gone, which ends the watch too.
            let _ = stale.changed().await;
        }
    }

    pub fn has_watches(&self) -> bool {
        self.stale.receiver_count() > 0
    }

    /// Ends the open watches, because this server's lock table is stale. Session streams continue.
    pub fn end_watches(&self) {
        self.stale.send_replace(());
    }

    /// Changes the route of all streams, unless the server is stopping.
    pub fn set_route(&self, route: Route) {
        self.route.send_if_modified(|now| {
            let changes = match (&*now, &route) {
                (Route::Nowhere(NoRouteReason::Stopping), _) => false,
                (Route::Nowhere(old), Route::Nowhere(new)) => old != new,
                _ => true,
            };
            if changes {
                *now = route;
            }
            changes
        });
    }

    /// Whether there is a route to a leader.
    pub fn is_ready(&self) -> bool {
        !matches!(*self.route.borrow(), Route::Nowhere(_))
    }

    pub fn watch_route(&self) -> watch::Receiver<Route> {
        self.route.subscribe()
    }

    /// Asks all clients to switch to another server. Their streams stay open in the meantime.
    pub fn drain(&self) {
        for queue in lock(&self.streams).queues.values() {
            queue.push(Event::Draining(Draining {}));
        }
    }

    /// Waits until there has been no route to a leader for [`LEADERLESS_LIMIT`]. Cancel safe.
    pub async fn leaderless(&self) {
        let mut route = self.watch_route();
        // `wait_for` cannot fail, because `self` owns the sender.
        while route.wait_for(is_lost).await.is_ok() {
            let back =
                tokio::time::timeout(LEADERLESS_LIMIT, route.wait_for(|route| !is_lost(route)));
            let still_lost = back.await.is_err();
            if still_lost {
                return;
            }
        }
    }

    /// Waits until the server starts to shut down. Cancel safe.
    pub async fn stopping(&self) {
        let is_stopping = |route: &Route| matches!(route, Route::Nowhere(NoRouteReason::Stopping));
        let _ = self.watch_route().wait_for(is_stopping).await;
    }

    /// Asks all clients to switch servers whenever this server is [leaderless](Self::leaderless),
    /// because another server may still reach a leader. A client that finds no better server keeps
    /// its stream. Once there is a route again, a `Moved` event tells that client to resume its
    /// sessions. Never returns.
    pub async fn drain_when_leaderless(&self) {
        loop {
            self.leaderless().await;
            tracing::info!(
                streams = self.stream_count(),
                "no leader is reachable: asking clients to switch to another server"
            );
            self.drain();
            let _ = self.watch_route().wait_for(|route| !is_lost(route)).await;
        }
    }

    pub fn stream_count(&self) -> usize {
        lock(&self.streams).queues.len()
    }

    /// Closes all streams, and rejects new calls.
    pub fn stop(&self) {
        self.set_route(Route::Nowhere(NoRouteReason::Stopping));
        for queue in lock(&self.streams).queues.values() {
            queue.end(Ending::Failed(NoRouteReason::Stopping.status()));
        }
    }

    /// Registers a new session stream, and returns its number and its queue of responses. Fails at
    /// [`STREAMS_MAX`] streams.
    pub(super) fn register_stream(&self) -> Result<(u64, Arc<EventQueue>), Status> {
        let queue = EventQueue::within(&self.unread);
        let admitted = lock(&self.streams).admit(&queue, STREAMS_MAX);
        let number = admitted.ok_or_else(|| status::too_many_streams(STREAMS_MAX))?;
        Ok((number, queue))
    }

    pub(super) fn unregister_stream(&self, number: u64) {
        lock(&self.streams).queues.remove(&number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_bounded_and_a_closed_one_makes_room() {
        let (mut streams, queue) = (OpenStreams::default(), EventQueue::new());
        let first = streams.admit(&queue, 2).expect("room");
        assert!(streams.admit(&queue, 2).is_some());
        assert_eq!(streams.admit(&queue, 2), None);
        streams.queues.remove(&first);
        assert!(streams.admit(&queue, 2).is_some_and(|number| number != first));
    }
}
