//! `Batch`: many `Lock`, `Unlock` and `Renew` operations in one call, for clients that have no
//! session stream.
//!
//! Each operation takes the same path as its unary call, so permissions, quotas and retries need no
//! second implementation. All operations run in one task. Dropping the response stream cancels
//! exactly those that have no result yet.

use std::future::ready;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{Stream, StreamExt};
use lock_table::MidBatchView;
use raftlock_proto::limits::BATCH_OPERATIONS_MAX;
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::{BatchOperation, BatchRequest, BatchResponse, BatchResult, LockRequest};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use crate::api::json;
use crate::api::middleware::call_metrics::{CallCounts, CallSubject};
use crate::api::middleware::pacing;
use crate::api::unary::UnaryCalls;
use crate::api::unary::call_options::CallOptions;
use crate::api::unary::forward::{BatchRelay, metadata_bytes};
use crate::auth::Requester;
use crate::leader::status;

/// The maximum number of concurrent operations per port, which equals the capacity of the leader's
/// proposal queue. Each takes a few kilobytes. The first operation of each call does not count,
/// because the connection's stream limit already covers it.
const RUNNING_MAX: usize = 65_536;

/// No more results are added to a response once their metadata takes this much memory. Encoding a
/// response of that size as JSON takes about a millisecond.
const RESPONSE_BYTES_MAX: usize = 128 * 1024;

/// The memory limit for the metadata in one call's unread results. Enough for 256 results with a
/// few metadata entries each.
const UNREAD_BYTES_MAX: usize = 256 * 1024;

/// How long a client may stay at [`UNREAD_BYTES_MAX`] without reading. Equals the default timeout
/// of a call without a deadline.
const UNREAD_LIMIT: Duration = Duration::from_secs(10);

/// New acquires are rejected if their call has waited this long for its turn: half the time after
/// which clients give up an attempt. Rejecting them is so much cheaper than executing them that the
/// queue then stays about this short.
const AGE_MAX: Duration = Duration::from_secs(1);

/// Limits the concurrent operations of a port. Acquires can wait for minutes, so they have a
/// separate limit and cannot crowd out renewals and releases.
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

/// The state that the operations of one `Batch` call share.
pub(crate) struct BatchCall {
    pub calls: UnaryCalls,
    pub room: Arc<BatchRoom>,
    pub requester: Requester,
    pub options: CallOptions<'static>,
    /// The call metrics. `None` for a forwarded call, whose operations the follower has
    /// already counted.
    pub counts: Option<Arc<CallCounts>>,
}

impl BatchCall {
    /// Starts all operations. Returning sends the response headers, so this waits for the first
    /// results, which can then share a network packet with the headers.
    pub async fn start(
        self,
        request: BatchRequest,
    ) -> Result<BoxStream<'static, Result<BatchResponse, Status>>, Status> {
        let count = request.operations.len();
        if !(1..=BATCH_OPERATIONS_MAX).contains(&count) {
            let problem = format!(
                "operations: must contain 1 to {BATCH_OPERATIONS_MAX} operations, got {count}"
            );
            return Err(status::invalid(problem));
        }

        let shed = self.to_shed(&request);
        let is_all_shed = shed.len() == count && !shed.contains(&false);
        if is_all_shed {
            if let Some(counts) = &self.counts {
                for _ in 0..count {
                    counts.begin("Lock").code = Code::Unavailable;
                }
            }
            return Err(status::busy());
        }

        let call = Arc::new(self);
        // A single operation is forwarded as the equivalent unary call.
        let relay = (count > 1).then(Arc::<BatchRelay>::default);
        let running = (0..).zip(request.operations).map(|(index, operation)| {
            let call = call.clone();
            let relay = relay.clone();
            let is_shed = shed.get(index as usize) == Some(&true);
            async move {
                let outcome =
                    call.execute(operation.operation, index == 0, is_shed, relay.as_deref()).await;
                let outcome =
                    outcome.unwrap_or_else(|status| Outcome::Error(json::as_batch_error(&status)));
                BatchResult { index, outcome: Some(outcome) }
            }
        });

        let mut responses = responses(running.collect(), relay).boxed();
        let first = responses.next().await;
        let mut is_open = vec![true; count];
        if let Some(first) = &first {
            note_results(&mut is_open, first);
        }

        let rest = is_open.contains(&true).then(|| in_background(responses, is_open));
        Ok(stream::iter(first).chain(stream::iter(rest).flatten()).map(Ok).boxed())
    }

    /// Returns which operations to reject, or an empty list if the call has not waited for
    /// [`AGE_MAX`]. Only acquires of free locks are rejected, because any other acquire may be the
    /// retry of a holder or a waiter.
    fn to_shed(&self, request: &BatchRequest) -> Vec<bool> {
        let Some(raft) = self.calls.raft.get() else { return Vec::new() };
        if pacing::age() <= AGE_MAX {
            return Vec::new();
        }

        let is_new =
            |table: MidBatchView<'_>, operation: &BatchOperation| match &operation.operation {
                Some(Operation::Lock(LockRequest { resource_id: name, .. })) => {
                    table.names(name, None).next().is_none_or(|first| first.as_str() != name)
                }
                _ => false,
            };
        raft.machine().read_unsynchronized(|table| {
            request.operations.iter().map(|it| is_new(table, it)).collect()
        })
    }

    async fn execute(
        &self,
        operation: Option<Operation>,
        is_first: bool,
        is_shed: bool,
        batch: Option<&BatchRelay>,
    ) -> Result<Outcome, Status> {
        let operation = operation
            .ok_or_else(|| status::invalid("operations: each must have lock, unlock or renew"))?;

        let (method, room, name, owner) = match &operation {
            Operation::Lock(lock) => {
                ("Lock", &self.room.acquires, &lock.resource_id, &lock.client_id)
            }
            Operation::Unlock(unlock) => {
                ("Unlock", &self.room.others, &unlock.resource_id, &unlock.client_id)
            }
            Operation::Renew(renew) => {
                ("Renew", &self.room.others, &renew.resource_id, &renew.client_id)
            }
        };

        let counted = self.counts.as_ref().map(|counts| counts.begin(method));
        CallSubject::set(counted.as_ref().and_then(|call| call.subject.as_ref()), name, owner);

        let calls = &self.calls;
        let requester = &self.requester;
        let options = CallOptions { batch, ..self.options };
        let permit = if is_first { Ok(None) } else { room.try_acquire().map(Some) };
        let outcome = match (&permit, operation) {
            _ if is_shed => Err(status::busy()),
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

/// Keeps the operations running even if the client does not read its responses. Otherwise they
/// would hold their [`BatchRoom`] permits forever.
///
/// If the unread results reach [`UNREAD_BYTES_MAX`], the operations pause. After [`UNREAD_LIMIT`]
/// they are canceled, and each one that has no result yet (`is_open`) reports an unknown outcome,
/// which clients retry.
fn in_background(
    mut responses: BoxStream<'static, BatchResponse>,
    mut is_open: Vec<bool>,
) -> impl Stream<Item = BatchResponse> {
    // Sending never blocks: the channel has room for one result per operation.
    let (sender, mut receiver) = mpsc::channel(BATCH_OPERATIONS_MAX);

    let task = AbortOnDropHandle::new(pacing::spawn(async move {
        let room = Arc::new(Semaphore::new(UNREAD_BYTES_MAX));
        while let Some(response) = responses.next().await {
            let bytes =
                response.results.iter().map(metadata_bytes).sum::<usize>().min(UNREAD_BYTES_MAX);
            let reserved =
                timeout(UNREAD_LIMIT, room.clone().acquire_many_owned(bytes as u32)).await;

            note_results(&mut is_open, &response);
            let is_stalled = reserved.is_err();
            let _ = sender.send((response, reserved.ok())).await;
            if is_stalled {
                let _ = sender.send((unknown_outcomes(&is_open), None)).await;
                return;
            }
        }
    }));

    stream::poll_fn(move |context| {
        let _owned = &task;
        receiver.poll_recv(context).map(|next| next.map(|(response, _reserved)| response))
    })
    .filter(|response| ready(!response.results.is_empty()))
}

fn note_results(is_open: &mut [bool], response: &BatchResponse) {
    response.results.iter().for_each(|result| is_open[result.index as usize] = false);
}

fn unknown_outcomes(is_open: &[bool]) -> BatchResponse {
    let outcome = Some(Outcome::Error(json::as_batch_error(&status::outcome_unknown())));
    let open = (0..).zip(is_open).filter(|(_, is_open)| **is_open);
    BatchResponse {
        results: open.map(|(index, _)| BatchResult { index, outcome: outcome.clone() }).collect(),
    }
}

/// Runs the operations, and yields the results that are ready together as one response, up to
/// [`RESPONSE_BYTES_MAX`].
fn responses(
    mut running: FuturesUnordered<impl Future<Output = BatchResult>>,
    relay: Option<Arc<BatchRelay>>,
) -> impl Stream<Item = BatchResponse> {
    let mut forwarded = FuturesUnordered::new();
    stream::poll_fn(move |context| {
        let mut results = Vec::new();
        let mut bytes = 0;
        while let Poll::Ready(Some(result)) = running.poll_next_unpin(context) {
            bytes += metadata_bytes(&result);
            results.push(result);
            if bytes >= RESPONSE_BYTES_MAX {
                // The response is full. On a follower, skip reading more results from the leader,
                // so that they do not pile up in this server's memory.
                return Poll::Ready(Some(BatchResponse { results }));
            }
        }

        // By now, every operation that must be forwarded has been queued in `relay`.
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

#[cfg(test)]
mod tests {
    use raftlock_proto::v1::LockResponse;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_that_stops_reading_large_results_gets_unknown_outcomes_for_the_rest() {
        let large = |index| {
            let metadata = [("k".to_owned(), "v".repeat(RESPONSE_BYTES_MAX))].into();
            let outcome = Some(Outcome::Lock(LockResponse { metadata, ..Default::default() }));
            BatchResponse { results: vec![BatchResult { index, outcome }] }
        };
        let unread = in_background(stream::iter(0..8).map(large).boxed(), vec![true; 8]);
        sleep(2 * UNREAD_LIMIT).await;
        let results = unread.flat_map(|response| stream::iter(response.results));
        let errors: Vec<_> = results
            .map(|result| (result.index, matches!(result.outcome, Some(Outcome::Error(_)))))
            .collect()
            .await;
        assert_eq!(errors, Vec::from_iter((0..8).map(|index| (index, index >= 2))));
    }
}
