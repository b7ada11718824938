//! Forwards `Lock`, `Unlock` and `Renew` to the leader: the operations of a `Batch` together, and
//! all others one by one.
//!
//! After a leader change, each operation of a `Batch` is retried independently. Retries that are
//! ready at the same moment are again forwarded together.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{self, BatchOperation, BatchRequest, BatchResult};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::api::json;
use crate::api::relay::{CallKind, RelayLink};
use crate::leader::{OUTCOME_WAIT, status};
use crate::system::mutex::lock;

/// The request of a method that `Batch` can carry.
pub trait Batchable: Clone + Send + 'static {
    type Response;

    fn into_operation(self) -> Operation;

    /// `None` if the outcome belongs to another method.
    fn response(outcome: Outcome) -> Option<Self::Response>;

    fn send(
        leader: Channel,
        request: Request<Self>,
    ) -> impl Future<Output = Result<Response<Self::Response>, Status>> + Send;
}

macro_rules! batchable {
    ($($variant:ident $method:ident $request:ident $response:ident;)*) => {$(
        impl Batchable for v1::$request {
            type Response = v1::$response;

            fn into_operation(self) -> Operation {
                Operation::$variant(self)
            }

            fn response(outcome: Outcome) -> Option<Self::Response> {
                if let Outcome::$variant(response) = outcome { Some(response) } else { None }
            }

            async fn send(
                leader: Channel,
                request: Request<Self>,
            ) -> Result<Response<Self::Response>, Status> {
                RaftLockClient::new(leader).$method(request).await
            }
        }
    )*};
}

batchable! {
    Lock lock LockRequest LockResponse;
    Unlock unlock UnlockRequest UnlockResponse;
    Renew renew RenewRequest RenewResponse;
}

/// Forwards a request to the leader, together with the other operations of `batch`, if any. `limit`
/// is the time until the deadline.
pub async fn forward<Q: Batchable>(
    link: Arc<RelayLink>,
    batch: Option<&BatchRelay>,
    kind: CallKind,
    request: Q,
    limit: Option<Duration>,
) -> Result<Q::Response, Status> {
    let Some(batch) = batch else { return link.call(kind, request, limit, Q::send).await };

    let (result, receiver) = oneshot::channel();
    let operation = request.into_operation();
    lock(&batch.pending).push(PendingOperation { link, kind, operation, result });

    match tokio::time::timeout(limit.unwrap_or(OUTCOME_WAIT), receiver).await {
        Ok(Ok(outcome)) => Q::response(outcome?).ok_or_else(status::outcome_unknown),
        Ok(Err(_)) | Err(_) => Err(status::outcome_unknown()),
    }
}

/// Forwards the operations of one `Batch` call.
#[derive(Default)]
pub struct BatchRelay {
    pending: Mutex<Vec<PendingOperation>>,
    /// Cancels the calls that have been forwarded so far.
    cancel: Mutex<CancellationToken>,
}

type ResultSender = oneshot::Sender<Result<Outcome, Status>>;

struct PendingOperation {
    link: Arc<RelayLink>,
    kind: CallKind,
    operation: Operation,
    result: ResultSender,
}

impl BatchRelay {
    /// Removes the pending operations that are addressed to the same leader as the first one, and
    /// returns them as one call.
    pub fn next_call(&self) -> Option<ForwardedBatch> {
        let mut pending = lock(&self.pending);
        let link = pending.first()?.link.clone();
        let operations = pending.extract_if(.., |other| Arc::ptr_eq(&other.link, &link)).collect();
        Some(ForwardedBatch { link, operations, cancel: lock(&self.cancel).clone() })
    }

    /// Cancels all forwarded calls. Used when one waiting operation loses its permission, because
    /// gRPC can cancel only a whole call. The other operations get an unknown outcome. Any that
    /// were waiting for a lock are resent, and keep their queue positions.
    pub fn cancel_calls(&self) {
        std::mem::take(&mut *lock(&self.cancel)).cancel();
    }
}

/// One `Batch` call to the leader.
pub struct ForwardedBatch {
    link: Arc<RelayLink>,
    operations: Vec<PendingOperation>,
    cancel: CancellationToken,
}

impl ForwardedBatch {
    /// Makes the call, and gives each operation its result.
    pub async fn send(self) {
        let waits = self.operations.iter().any(|pending| pending.kind == CallKind::Wait);
        let kind = if waits { CallKind::Wait } else { CallKind::Write };
        let parts = |pending: PendingOperation| {
            (BatchOperation { operation: Some(pending.operation) }, Some(pending.result))
        };
        let (operations, mut senders): (Vec<_>, Vec<_>) =
            self.operations.into_iter().map(parts).unzip();

        let call = async |leader, request| deliver_results(leader, request, &mut senders).await;
        let request = BatchRequest { operations };
        let sent = self.cancel.run_until_cancelled(self.link.call(kind, request, None, call));
        let error = sent.await.and_then(Result::err).unwrap_or_else(status::outcome_unknown);

        // These operations got no result.
        for sender in senders.into_iter().flatten() {
            let _ = sender.send(Err(error.clone()));
        }
    }
}

async fn deliver_results(
    leader: Channel,
    request: Request<BatchRequest>,
    senders: &mut [Option<ResultSender>],
) -> Result<Response<()>, Status> {
    let mut responses = RaftLockClient::new(leader).batch(request).await?.into_inner();

    let mut missing = senders.len();
    while let Some(response) = responses.message().await? {
        missing = missing.saturating_sub(response.results.len());
        if missing == 0 {
            // Read the trailers before delivering the last result. That result completes the
            // client's call and drops this stream, which causes an HTTP/2 reset if the stream has
            // not been read to the end.
            let _ = responses.message().await;
        }

        let has_metadata = response.results.iter().any(|result| metadata_bytes(result) > 0);
        for result in response.results {
            let sender = senders.get_mut(result.index as usize).and_then(Option::take);
            let Some((sender, outcome)) = sender.zip(result.outcome) else { continue };
            let _ = sender.send(match outcome {
                Outcome::Error(error) => Err(json::of_batch_error(error)),
                outcome => Ok(outcome),
            });
        }

        // Results can be large, so let the operations consume them before the next message
        // is decoded.
        if has_metadata {
            tokio::task::yield_now().await;
        }
    }
    Ok(Response::new(()))
}

/// Estimates the memory used by a result's metadata, the only part of a result that can be large. A
/// `Lock` result has metadata only if an earlier holder marked the lock as done.
pub(crate) fn metadata_bytes(result: &BatchResult) -> usize {
    const ENTRY_BYTES: usize = 100;
    let Some(Outcome::Lock(response)) = &result.outcome else { return 0 };
    response.metadata.iter().map(|(key, value)| ENTRY_BYTES + key.len() + value.len()).sum()
}
