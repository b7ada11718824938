//! Serves session streams: authorizes each message, and sends it to the leader.
//!
//! A client's stream stays open while the leader changes. Its messages follow the
//! current [`Route`]: to this server's own lock table while it leads, to another leader, or nowhere
//! during an election. After each change of the route, the client receives a `Moved` event. It then
//! resumes its sessions on the same stream, which attaches them to the new leader and returns their
//! state. Messages in flight may be lost, so the client retries them.

mod wait_gate;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, stream};
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::{SessionRequest, SessionResponse};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};

use self::wait_gate::WaitGate;
use crate::api::edge::{Edge, Route};
use crate::api::middleware::pacing::{self, Breaks};
use crate::auth::{AccessDenied, QuotaSlot, Requester};
use crate::leader::{LocalLeader, status};
use crate::raft::RaftHandle;
use crate::responses::event_queue::{Ending, EventQueue};
use crate::responses::streams::StreamId;

/// How long [`Edge::admit_all`] waits for this server's lock table to catch up with the leader,
/// including the ReadIndex. The stream's later messages wait too, including its renewals, so the
/// limit is half of the shortest TTL.
const STREAM_CATCH_UP_LIMIT: Duration = Duration::from_millis(500);

impl Edge {
    /// Serves a session stream and returns its responses. If `forwards` is false, the stream closes
    /// when the route changes.
    ///
    /// # Errors
    /// There are [`STREAMS_MAX`](super::edge::STREAMS_MAX) streams already.
    pub fn stream(
        self: Arc<Self>,
        incoming: Streaming<SessionRequest>,
        requester: Requester,
        raft: Option<RaftHandle>,
        forwards: bool,
    ) -> Result<impl Stream<Item = Result<SessionResponse, Status>> + Send + use<>, Status> {
        let (number, queue) = self.register_stream()?;
        let (gate, cancels) =
            raft.as_ref().and_then(|raft| WaitGate::open(&requester, raft.machine())).unzip();

        let responses =
            stream::unfold(Some((queue.clone(), requester.clone(), gate)), |state| async move {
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
            let ending = self
                .take_requests(incoming, cancels, &requester, raft.as_ref(), &queue, forwards)
                .await;
            queue.end(ending);
            self.unregister_stream(number);
        });
        Ok(responses)
    }

    /// Sends a stream's requests to the current leader until the stream closes. `cancels` carries
    /// the requests with which the [`WaitGate`] cancels acquires that are no longer permitted.
    async fn take_requests(
        &self,
        mut incoming: Streaming<SessionRequest>,
        mut cancels: Option<mpsc::Receiver<SessionRequest>>,
        requester: &Requester,
        raft: Option<&RaftHandle>,
        queue: &Arc<EventQueue>,
        forwards: bool,
    ) -> Ending {
        let mut route = self.watch_route();
        let mut current = StreamRoute::of(&route.borrow_and_update(), queue);
        if !forwards && !matches!(current, StreamRoute::Here { .. }) {
            return Ending::Failed(status::no_leader());
        }

        let mut expelled = pin!(requester.expelled());
        let mut expired = pin!(requester.expired());
        let mut slot = None;
        let mut breaks = Breaks::new();
        let ending = loop {
            tokio::select! {
                biased;
                _ = route.changed() => {
                    current.leave();
                    if !forwards {
                        return Ending::Failed(status::no_leader());
                    }
                    let next = route.borrow_and_update().clone();
                    current = StreamRoute::of(&next, queue);
                    match next {
                        Route::Here(_) => queue.moved(String::new()),
                        Route::There(relay) => queue.moved(relay.leader.1.client_address.clone()),
                        Route::Nowhere(_) => {}
                    }
                }
                denial = &mut expelled => break Ending::Failed(status::access_denied(&denial)),
                denial = &mut expired => break Ending::Failed(status::access_denied(&denial)),
                Some(message) = async { cancels.as_mut()?.recv().await } => {
                    current.send(message).await
                }
                message = breaks.next_input(incoming.message()) => match message {
                    Ok(Some(mut message)) => match self
                        .admit_all(requester, raft, &mut message, &mut slot)
                        .await
                    {
                        Ok(errors) => {
                            errors.into_iter().for_each(|error| queue.push(error));
                            current.send(message).await;
                            breaks.take_if_due().await;
                        }
                        Err(denial) => break Ending::Failed(status::access_denied(&denial)),
                    },
                    Ok(None) => break Ending::Done,
                    Err(status) => break ending_of(&status),
                }
            }
        };

        current.finish();
        ending
    }

    /// Removes the operations that the requester is not permitted to perform, and returns their
    /// error responses.
    ///
    /// A client that has lost a permission may still retry an acquire that was already granted.
    /// Recognizing such a retry requires the lock table.
    async fn admit_all(
        &self,
        requester: &Requester,
        raft: Option<&RaftHandle>,
        message: &mut SessionRequest,
        slot: &mut Option<QuotaSlot>,
    ) -> Result<Vec<Event>, AccessDenied> {
        let access = requester.access()?;
        let needs_table = message.ops.iter().flat_map(|op| &op.op).any(|op| access.needs_table(op));
        let raft = match raft {
            Some(raft) if needs_table => raft,
            _ => return Ok(access.admit_all(message, slot, None)),
        };

        // Continue even if catching up fails. A stale table cannot cause harm: a retry that is
        // wrongly admitted is not executed a second time, and a retry that is wrongly denied does
        // not revoke a grant that was already sent.
        let _ =
            tokio::time::timeout(STREAM_CATCH_UP_LIMIT, Box::pin(self.caught_up(Some(raft)))).await;
        Ok(raft.machine().read(|table| access.admit_all(message, slot, Some(table))).await)
    }
}

/// Decides how to close a stream whose next request could not be read, because it was invalid or
/// the connection broke.
fn ending_of(status: &Status) -> Ending {
    match status.code() {
        // tonic reports an oversized message as `OutOfRange`, or as `ResourceExhausted` if the
        // message was compressed.
        tonic::Code::OutOfRange | tonic::Code::ResourceExhausted => {
            Ending::Failed(status::too_large())
        }
        tonic::Code::Internal => {
            Ending::Failed(status::invalid("the message is not a valid SessionRequest"))
        }
        _ => Ending::Done,
    }
}

/// The maximum number of requests per stream that are queued for the leader. At the limit, the
/// server stops reading, and HTTP/2 flow control makes the client wait.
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
                let link = link.clone();
                let queue = queue.clone();
                let relay = pacing::spawn(async move { link.session(waiting, &queue).await });
                StreamRoute::There { requests, relay: AbortOnDropHandle::new(relay) }
            }
            Route::Nowhere(_) => StreamRoute::Nowhere,
        }
    }

    async fn send(&self, request: SessionRequest) {
        match self {
            StreamRoute::Here { leader, stream } => leader.take(*stream, request).await,
            // An error means that the connection to the leader broke. The route then changes, and
            // `Moved` makes the client retry.
            StreamRoute::There { requests, .. } => drop(requests.send(request).await),
            // The request is dropped without a response. Once there is a route again, the client
            // receives `Moved`, resumes and retries. If the outage lasts, the client is asked to
            // switch servers ([`Edge::drain_when_leaderless`]).
            StreamRoute::Nowhere => {}
        }
    }

    /// Detaches from this route after the route has changed, so that no more events arrive from it.
    fn leave(self) {
        match self {
            StreamRoute::Here { leader, stream } => leader.streams.close(stream),
            StreamRoute::There { relay, .. } => drop(relay),
            StreamRoute::Nowhere => {}
        }
    }

    /// Detaches after the client has closed the stream. Requests that were already sent still reach
    /// the leader.
    fn finish(self) {
        match self {
            StreamRoute::There { relay, .. } => drop(relay.detach()),
            other => other.leave(),
        }
    }
}
