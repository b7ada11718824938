//! Clients' connections to this node, and the route from there to the leader.
//!
//! A client's stream stays open while the leader changes. Its messages follow the current [`Route`]: to this node's own lock
//! table while it leads, to another leader, or nowhere during an election. After each change of the route the client receives
//! `Moved` and resumes its sessions on the same stream. Messages under way may be lost: only the replicated state decides.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::{Stream, stream};
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::{Draining, SessionRequest, SessionResponse};
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Status, Streaming};

use crate::api::pacing::{self, Breaks};
use crate::api::relay::RelayLink;
use crate::api::wait_gate::WaitGate;
use crate::auth::{AccessRefused, Place, Requester};
use crate::leader::LocalLeader;
use crate::leader::status;
use crate::peers::identity::ClusterId;
use crate::raft::{Machine, RaftHandle};
use crate::responses::event_queue::{Ending, EventQueue, UnreadBytes};
use crate::responses::streams::StreamId;
use crate::system::mutex::lock;

/// How long there may be no route to a leader before this node tells its clients to look for one elsewhere. Longer than an
/// election with default timeouts, or each election would make all clients of all nodes reconnect.
const LEADERLESS_LIMIT: Duration = Duration::from_secs(1);

/// How long this node may take to apply what the leader has acknowledged.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(2);

/// The same on a session stream, including the ReadIndex. Renewals wait behind it, so this is half of the shortest TTL.
const STREAM_CATCH_UP_LIMIT: Duration = Duration::from_millis(500);

/// Where calls and streams go at the moment.
#[derive(Clone)]
pub enum Route {
    /// This node leads.
    Here(Arc<LocalLeader>),
    /// Another node leads, and this node is connected to it.
    There(Arc<RelayLink>),
    /// There is no leader, or it cannot be reached.
    Nowhere(NoRouteReason),
}

/// Why there is no route to a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoRouteReason {
    /// The node has just started, and belongs to no cluster yet.
    Starting,
    /// No leader is known, or it cannot be reached.
    NoLeader,
    /// The node is about to stop.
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

/// Most session streams on one node, with those that followers pass on to it. An idle one costs ten kilobytes on the leader and
/// twenty on a follower, so all of them cost at most 1.3 GB. One stream serves a whole client process.
pub const STREAMS_MAX: usize = 65_536;

/// All clients' connections to this node.
pub struct Edge {
    cluster: OnceLock<AsciiMetadataValue>,
    route: watch::Sender<Route>,
    streams: Mutex<OpenStreams>,
    /// Of all streams.
    unread: UnreadBytes,
}

#[derive(Default)]
struct OpenStreams {
    /// Counts the streams, to number them.
    next: u64,
    queues: BTreeMap<u64, Arc<EventQueue>>,
}

impl OpenStreams {
    /// Adds a stream and returns its number, or `None` if there are `most` already.
    fn admit(&mut self, queue: &Arc<EventQueue>, most: usize) -> Option<u64> {
        if self.queues.len() >= most {
            return None;
        }
        self.next += 1;
        self.queues.insert(self.next, queue.clone());
        Some(self.next)
    }
}

impl Edge {
    /// Has no route yet.
    pub fn new() -> Arc<Edge> {
        let (route, _) = watch::channel(Route::Nowhere(NoRouteReason::Starting));
        Arc::new(Edge {
            cluster: OnceLock::new(),
            route,
            streams: Mutex::default(),
            unread: UnreadBytes::default(),
        })
    }

    /// The id of this node's cluster, for the metadata of each answer. `None` before the node belongs to one.
    pub fn cluster(&self) -> Option<&AsciiMetadataValue> {
        self.cluster.get()
    }

    /// From now on this node belongs to `cluster`.
    pub fn joined(&self, cluster: ClusterId) {
        let _ = self.cluster.set(cluster.to_string().parse().expect("hexadecimal digits are a valid header"));
    }

    pub fn route(&self) -> Route {
        self.route.borrow().clone()
    }

    /// The route as soon as it leads to a leader, or this node stops. Cancel safe.
    pub async fn found_leader(&self) -> Route {
        let mut route = self.watch_route();
        // The sender lives as long as `self`.
        let _ = route.wait_for(|route| !is_lost(route)).await;
        route.borrow().clone()
    }

    /// This node's lock table, once it has everything that was acknowledged before this call. Cancel safe.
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
            return Err(status::not_serving("too far behind the leader"));
        }
        Ok(machine)
    }

    /// Changes the route of all streams, unless the node is stopping.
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

    /// Asks all clients to move to another node. Their streams stay open meanwhile.
    pub fn drain(&self) {
        for queue in lock(&self.streams).queues.values() {
            queue.push(Event::Draining(Draining {}));
        }
    }

    /// Waits until there has been no route to a leader for [`LEADERLESS_LIMIT`]. Cancel safe.
    pub async fn leaderless(&self) {
        let mut route = self.watch_route();
        // The sender lives as long as `self`.
        while route.wait_for(is_lost).await.is_ok() {
            let back = tokio::time::timeout(LEADERLESS_LIMIT, route.wait_for(|route| !is_lost(route)));
            let still_lost = back.await.is_err();
            if still_lost {
                return;
            }
        }
    }

    /// Waits until the node stops. Cancel safe.
    pub async fn stopping(&self) {
        let is_stopping = |route: &Route| matches!(route, Route::Nowhere(NoRouteReason::Stopping));
        let _ = self.watch_route().wait_for(is_stopping).await;
    }

    /// Asks all clients to move to another node when this one is [leaderless](Self::leaderless): another node may have a
    /// leader. A client that finds none keeps its stream, and receives `Moved` on it when there is a route again. Never returns.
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

    /// Ends all streams, and refuses new calls.
    pub fn stop(&self) {
        self.set_route(Route::Nowhere(NoRouteReason::Stopping));
        for queue in lock(&self.streams).queues.values() {
            queue.end(Ending::Failed(NoRouteReason::Stopping.status()));
        }
    }

    /// Serves a session stream and returns the responses. If not `forwards`, the stream ends when the route changes.
    ///
    /// # Errors
    /// There are [`STREAMS_MAX`] streams already.
    pub fn stream(
        self: Arc<Self>,
        incoming: Streaming<SessionRequest>,
        requester: Requester,
        raft: Option<RaftHandle>,
        forwards: bool,
    ) -> Result<impl Stream<Item = Result<SessionResponse, Status>> + Send + use<>, Status> {
        let queue = EventQueue::within(&self.unread);
        let admitted = lock(&self.streams).admit(&queue, STREAMS_MAX);
        let number = admitted.ok_or_else(|| status::too_many_streams(STREAMS_MAX))?;
        let (gate, cancels) =
            raft.as_ref().and_then(|raft| WaitGate::open(&requester, raft.machine())).unzip();
        let responses = stream::unfold(Some((queue.clone(), requester.clone(), gate)), |state| async move {
            let (queue, requester, mut gate) = state?;
            let next = match &mut gate {
                Some(gate) => Box::pin(gate.next(&queue)).await,
                None => queue.next().await,
            };
            match next {
                Ok(mut message) => {
                    requester.redact_events(&mut message);
                    Some((Ok(message), Some((queue, requester, gate))))
                }
                Err(Ending::Done) => None,
                Err(Ending::SlowConsumer) => Some((Err(status::slow_consumer()), None)),
                Err(Ending::Failed(status)) => Some((Err(status), None)),
            }
        });
        pacing::spawn(async move {
            let ending =
                self.take_requests(incoming, cancels, &requester, raft.as_ref(), &queue, forwards).await;
            queue.end(ending);
            lock(&self.streams).queues.remove(&number);
        });
        Ok(responses)
    }

    /// Sends a stream's requests, and the `cancels` of its [`WaitGate`], along the route until the client ends the stream.
    async fn take_requests(
        &self,
        mut incoming: Streaming<SessionRequest>,
        mut cancels: Option<mpsc::Receiver<SessionRequest>>,
        requester: &Requester,
        raft: Option<&RaftHandle>,
        queue: &Arc<EventQueue>,
        forwards: bool,
    ) -> Ending {
        let mut route = self.route.subscribe();
        let mut current = StreamRoute::of(&route.borrow_and_update(), queue);
        if !forwards && !matches!(current, StreamRoute::Here { .. }) {
            return Ending::Failed(status::no_leader());
        }
        let mut expelled = pin!(requester.expelled());
        let mut expired = pin!(requester.expired());
        let (mut place, mut breaks) = (None, Breaks::new());
        let ending = loop {
            tokio::select! {
                biased;
                _ = route.changed() => {
                    current.leave();
                    if !forwards {
                        return Ending::Failed(status::no_leader());
                    }
                    current = StreamRoute::of(&route.borrow_and_update(), queue);
                    if !matches!(current, StreamRoute::Nowhere) {
                        queue.moved();
                    }
                }
                refused = &mut expelled => break Ending::Failed(status::access_refused(&refused)),
                refused = &mut expired => break Ending::Failed(status::access_refused(&refused)),
                Some(message) = async { cancels.as_mut()?.recv().await } => current.send(message).await,
                message = breaks.next_input(incoming.message()) => match message {
                    Ok(Some(mut message)) => match self.admit_all(requester, raft, &mut message, &mut place).await {
                        Ok(answers) => {
                            answers.into_iter().for_each(|answer| queue.push(answer));
                            current.send(message).await;
                            breaks.take_if_due().await;
                        }
                        Err(refused) => break Ending::Failed(status::access_refused(&refused)),
                    },
                    Ok(None) => break Ending::Done,
                    Err(status) => break ending_of(&status),
                }
            }
        };
        current.finish();
        ending
    }

    /// Removes the operations that the requester may not do, and returns the responses to them.
    async fn admit_all(
        &self,
        requester: &Requester,
        raft: Option<&RaftHandle>,
        message: &mut SessionRequest,
        place: &mut Option<Place>,
    ) -> Result<Vec<Event>, AccessRefused> {
        let access = requester.access()?;
        let needs_table = message.ops.iter().flat_map(|op| &op.op).any(|op| access.needs_table(op));
        let Some(raft) = raft.filter(|_| needs_table) else {
            return Ok(access.admit_all(message, place, None));
        };
        // An outdated table is safe: a ticket is executed only once, and a denial never ends a grant that was sent.
        let _ = tokio::time::timeout(STREAM_CATCH_UP_LIMIT, Box::pin(self.caught_up(Some(raft)))).await;
        Ok(raft.machine().read(|table| access.admit_all(message, place, Some(table))).await)
    }
}

/// The ending for a client whose request could not be read: its message was wrong, or its connection broke.
fn ending_of(status: &Status) -> Ending {
    match status.code() {
        // The second one is for a compressed message.
        tonic::Code::OutOfRange | tonic::Code::ResourceExhausted => Ending::Failed(status::too_large()),
        tonic::Code::Internal => Ending::Failed(status::invalid("the message is not a valid SessionRequest")),
        _ => Ending::Done,
    }
}

/// Requests of one stream that may wait for the leader. Then the client's next request is not read: HTTP/2 flow control
/// makes the client wait.
const REQUESTS_QUEUED_MAX: usize = 4;

/// Where one stream's requests go.
enum StreamRoute {
    Here { leader: Arc<LocalLeader>, stream: StreamId },
    There { requests: mpsc::Sender<SessionRequest>, relay: AbortOnDropHandle<()> },
    Nowhere,
}

impl StreamRoute {
    fn of(route: &Route, queue: &Arc<EventQueue>) -> StreamRoute {
        match route {
            Route::Here(leader) => {
                let stream = leader.streams.open(queue.clone());
                StreamRoute::Here { leader: leader.clone(), stream }
            }
            Route::There(link) => {
                let (requests, waiting) = mpsc::channel(REQUESTS_QUEUED_MAX);
                let (link, queue) = (link.clone(), queue.clone());
                let relay = pacing::spawn(async move { link.session(waiting, &queue).await });
                StreamRoute::There { requests, relay: AbortOnDropHandle::new(relay) }
            }
            Route::Nowhere(_) => StreamRoute::Nowhere,
        }
    }

    async fn send(&self, request: SessionRequest) {
        match self {
            StreamRoute::Here { leader, stream } => leader.take(*stream, request).await,
            // An error means that the connection to the leader broke. The client is told to resume.
            StreamRoute::There { requests, .. } => drop(requests.send(request).await),
            // Needs no answer: the client receives `Moved` when there is a route again, resumes, and repeats the request. If
            // there is none for long, the client is asked to move to another node ([`Edge::drain_when_leaderless`]).
            StreamRoute::Nowhere => {}
        }
    }

    /// The route has changed: no more events come from there.
    fn leave(self) {
        match self {
            StreamRoute::Here { leader, stream } => leader.streams.close(stream),
            StreamRoute::There { relay, .. } => drop(relay),
            StreamRoute::Nowhere => {}
        }
    }

    /// The client has ended the stream. The leader still gets the requests that were sent.
    fn finish(self) {
        match self {
            StreamRoute::There { relay, .. } => drop(relay.detach()),
            other => other.leave(),
        }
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
