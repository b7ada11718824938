//! `Batch`: many `Lock`, `Unlock` and `Renew` operations in one call, for clients that have no session stream.
//!
//! Each operation takes the same path as its unary call, so permissions, quotas and retries need no second implementation. All operations
//! run in one task. Dropping the response stream cancels exactly those that have no result yet.

use std::sync::Arc;
use std::task::Poll;

use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{Stream, StreamExt};
use raftlock_proto::limits::BATCH_OPERATIONS_MAX;
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::{BatchRequest, BatchResponse, BatchResult};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::batch_relay::BatchRelay;
use super::call_metrics::CallCounts;
use super::call_options::CallOptions;
use super::json;
use super::unary::UnaryCalls;
use crate::auth::Requester;
use crate::leader::status;

/// The most operations that run at a time on one port, not counting the first of each call, which the connection's stream limit covers.
/// As many as the leader's proposal queue holds. Each takes a few kilobytes.
const RUNNING_MAX: usize = 65_536;

/// Bounds the running operations of a port. Acquires can wait for minutes, so they must not take the room of renewals and releases.
#[derive(Debug)]
pub struct BatchRoom {
    acquires: Semaphore,
    others: Semaphore,
}

impl Default for BatchRoom {
    fn default() -> Self {
        BatchRoom { acquires: Semaphore::new(RUNNING_MAX), others: Semaphore::new(RUNNING_MAX) }
    }
}

/// What the operations of one call share.
pub(super) struct BatchCall {
    pub calls: UnaryCalls,
    pub room: Arc<BatchRoom>,
    pub requester: Requester,
    pub options: CallOptions<'static>,
    /// `None` on the peer port: the follower has counted the operations.
    pub counts: Option<Arc<CallCounts>>,
}

impl BatchCall {
    /// Returns when the first results are known, so that the response headers need no packet of their own.
    pub async fn start(
        self,
        request: BatchRequest,
    ) -> Result<BoxStream<'static, Result<BatchResponse, Status>>, Status> {
        let count = request.operations.len();
        if !(1..=BATCH_OPERATIONS_MAX).contains(&count) {
            let problem =
                format!("operations: must contain 1 to {BATCH_OPERATIONS_MAX} operations, got {count}");
            return Err(status::invalid(problem));
        }
        // A single operation is forwarded as the unary call that it stands for.
        let (call, relay) = (Arc::new(self), (count > 1).then(Arc::<BatchRelay>::default));
        let running = (0..).zip(request.operations).map(|(index, operation)| {
            let (call, relay) = (call.clone(), relay.clone());
            async move {
                let outcome = call.execute(operation.operation, index == 0, relay.as_deref()).await;
                let outcome = outcome.unwrap_or_else(|status| Outcome::Error(json::as_batch_error(&status)));
                BatchResult { index, outcome: Some(outcome) }
            }
        });
        let mut responses = responses(running.collect(), relay).boxed();
        let first = responses.next().await;
        let is_complete = first.as_ref().is_some_and(|first| first.results.len() == count);
        let rest = (!is_complete).then(|| in_background(responses));
        Ok(stream::iter(first).chain(stream::iter(rest).flatten()).map(Ok).boxed())
    }

    async fn execute(
        &self,
        operation: Option<Operation>,
        is_first: bool,
        batch: Option<&BatchRelay>,
    ) -> Result<Outcome, Status> {
        let operation =
            operation.ok_or_else(|| status::invalid("operations: each must have lock, unlock or renew"))?;
        let (method, room) = match operation {
            Operation::Lock(_) => ("Lock", &self.room.acquires),
            Operation::Unlock(_) => ("Unlock", &self.room.others),
            Operation::Renew(_) => ("Renew", &self.room.others),
        };
        let counted = self.counts.as_ref().map(|counts| counts.begin(method));
        let (calls, requester, options) =
            (&self.calls, &self.requester, CallOptions { batch, ..self.options });
        let permit = (!is_first).then(|| room.try_acquire()).transpose();
        let outcome = match (&permit, operation) {
            (Err(_), _) => Err(status::busy()),
            (Ok(_), Operation::Lock(request)) => {
                calls.lock(requester, request, options).await.map(Outcome::Lock)
            }
            (Ok(_), Operation::Unlock(request)) => {
                calls.unlock(requester, request, options).await.map(Outcome::Unlock)
            }
            (Ok(_), Operation::Renew(request)) => {
                calls.renew(requester, request, options).await.map(Outcome::Renew)
            }
        };
        if let Some(mut counted) = counted {
            counted.code = outcome.as_ref().map_or_else(Status::code, |_| Code::Ok);
        }
        outcome
    }
}

/// Keeps the operations running although the client does not read its responses. They would otherwise keep their room forever.
fn in_background(mut responses: BoxStream<'static, BatchResponse>) -> impl Stream<Item = BatchResponse> {
    // Each operation has one result.
    let (sender, mut receiver) = mpsc::channel(BATCH_OPERATIONS_MAX);
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        while let Some(response) = responses.next().await {
            let _ = sender.send(response).await;
        }
    }));
    stream::poll_fn(move |context| {
        let _owned = &task;
        receiver.poll_recv(context)
    })
}

/// Runs the operations, and yields the results that are ready together as one response.
fn responses(
    mut running: FuturesUnordered<impl Future<Output = BatchResult>>,
    relay: Option<Arc<BatchRelay>>,
) -> impl Stream<Item = BatchResponse> {
    let mut forwarded = FuturesUnordered::new();
    stream::poll_fn(move |context| {
        let mut results = Vec::new();
        while let Poll::Ready(Some(result)) = running.poll_next_unpin(context) {
            results.push(result);
        }
        // By now, each operation that needs the leader has said so.
        while let Some(call) = relay.as_ref().and_then(|relay| relay.next_call()) {
            forwarded.push(call.send());
        }
        while let Poll::Ready(Some(())) = forwarded.poll_next_unpin(context) {}
        match (results.is_empty(), running.is_empty()) {
            (false, _) => Poll::Ready(Some(BatchResponse { results })),
            (true, true) => Poll::Ready(None),
            (true, false) => Poll::Pending,
        }
    })
}
