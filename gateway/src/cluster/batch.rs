//! Combines concurrent `Lock`, `Unlock` and `Renew` calls into `Batch` calls, which cost the
//! gateway and the leader much less CPU time.
//!
//! A call is never delayed to fill a batch, and only calls with the same credentials share one. A
//! lone call is sent unbatched. Once a batch is sent, its calls are executed even if their callers
//! have given up.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use raftlock::ServerChannel;
use raftlock_proto::SESSION_REQUEST_BYTES_MAX;
use raftlock_proto::limits::BATCH_OPERATIONS_MAX;
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{
    BatchError, BatchOperation, BatchRequest, LockRequest, LockResponse, RenewRequest,
    RenewResponse, UnlockRequest, UnlockResponse,
};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Code, Extensions, Request, Response, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// The tag and the length that precede each operation in a request.
const FRAMING_BYTES: usize = 4;

/// The result of a batched call, or `None` if it was not sent and needs a call of its own.
type Batched = Option<Result<Response<Outcome>, Status>>;

type Waiting = (Operation, oneshot::Sender<Batched>);

/// Makes the calls of one connection.
pub struct Batcher {
    channel: ServerChannel,
    /// How long a batch may take. Its callers have given up by then.
    limit: Duration,
    /// The calls collected for the next batch, grouped by their `authorization` header. Each caller
    /// waits for its result, so it has at most one call here.
    waiting: Mutex<HashMap<Option<AsciiMetadataValue>, Vec<Waiting>>>,
}

macro_rules! batched_calls {
    ($($method:ident $variant:ident $request:ident $response:ident;)+) => {$(
        pub async fn $method(
            self: Arc<Self>,
            request: Request<$request>
        ) -> Result<Response<$response>, Status> {
            let operation = Operation::$variant(request.get_ref().clone());
            let Some(result) = self.join(operation, request.metadata()).await else {
                return self.grpc().$method(request).await;
            };
            match result?.into_parts() {
                (headers, Outcome::$variant(response), rest) =>
                    Ok(Response::from_parts(headers, response, rest)),
                (_, Outcome::Error(error), _) => Err(status(error)),
                _ => Err(Status::internal("the result in the batch belongs to another method")),
            }
        }
    )+};
}

impl Batcher {
    pub fn new(channel: ServerChannel, limit: Duration) -> Batcher {
        Batcher { channel, limit, waiting: Mutex::default() }
    }

    /// A client for the calls that are never batched.
    pub fn grpc(&self) -> RaftLockClient<ServerChannel> {
        RaftLockClient::new(self.channel.clone())
    }

    batched_calls! {
        lock Lock LockRequest LockResponse;
        unlock Unlock UnlockRequest UnlockResponse;
        renew Renew RenewRequest RenewResponse;
    }

    async fn join(self: &Arc<Self>, operation: Operation, headers: &MetadataMap) -> Batched {
        let (caller, result) = oneshot::channel();
        let is_first = {
            let mut waiting = self.waiting();
            let calls = waiting.entry(headers.get("authorization").cloned()).or_default();
            calls.push((operation, caller));
            calls.len() == 1
        };
        if is_first {
            tokio::spawn(self.clone().flush(headers.clone()));
        }

        result
            .await
            .unwrap_or_else(|_| Some(Err(Status::unknown("the batch ended without a result"))))
    }

    async fn flush(self: Arc<Self>, headers: MetadataMap) {
        // Lets the other Redis connections that are readable add their calls.
        tokio::task::yield_now().await;
        let mut calls =
            self.waiting().remove(&headers.get("authorization").cloned()).unwrap_or_default();
        calls.retain(|(_, caller)| !caller.is_closed());

        let mut batches = Vec::new();
        while !calls.is_empty() {
            let rest = calls.split_off(fitting(&calls));
            batches.push(self.send(std::mem::replace(&mut calls, rest), &headers));
        }
        let _ = timeout(self.limit, join_all(batches)).await;
    }

    async fn send(&self, mut calls: Vec<Waiting>, headers: &MetadataMap) {
        if calls.len() == 1 {
            let (_, caller) = calls.remove(0);
            let _ = caller.send(None);
            return;
        }

        let operation =
            |(operation, caller)| (BatchOperation { operation: Some(operation) }, Some(caller));
        let (operations, mut callers): (Vec<_>, Vec<_>) = calls.into_iter().map(operation).unzip();

        let request =
            Request::from_parts(headers.clone(), Extensions::new(), BatchRequest { operations });
        if let Err(status) = self.call(request, &mut callers).await {
            for caller in callers.into_iter().flatten() {
                let _ = caller.send(Some(Err(status.clone())));
            }
        }
    }

    /// Gives each caller its result as soon as it arrives.
    async fn call(
        &self,
        request: Request<BatchRequest>,
        callers: &mut [Option<oneshot::Sender<Batched>>],
    ) -> Result<(), Status> {
        let (headers, mut responses, _) = self.grpc().batch(request).await?.into_parts();

        while let Some(response) = responses.message().await? {
            for result in response.results {
                let caller = callers.get_mut(result.index as usize).and_then(Option::take);
                if let Some((caller, outcome)) = caller.zip(result.outcome) {
                    let response =
                        Response::from_parts(headers.clone(), outcome, Extensions::new());
                    let _ = caller.send(Some(Ok(response)));
                }
            }
        }
        Ok(())
    }

    fn waiting(&self) -> MutexGuard<'_, HashMap<Option<AsciiMetadataValue>, Vec<Waiting>>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How many of these calls fit into one request: at least one.
fn fitting(calls: &[Waiting]) -> usize {
    let mut bytes = 0;
    let fits = |(operation, _): &&Waiting| {
        bytes += operation.encoded_len() + FRAMING_BYTES;
        bytes <= SESSION_REQUEST_BYTES_MAX
    };
    calls.iter().take(BATCH_OPERATIONS_MAX).take_while(fits).count().max(1)
}

/// Converts an error in a batch to the status of the equivalent unary call. Maps only the codes
/// that the gateway distinguishes.
fn status(error: BatchError) -> Status {
    let code = match error.code.as_str() {
        "unavailable" => Code::Unavailable,
        "deadline_exceeded" => Code::DeadlineExceeded,
        "internal" => Code::Internal,
        "unauthenticated" => Code::Unauthenticated,
        "permission_denied" => Code::PermissionDenied,
        _ => Code::FailedPrecondition,
    };
    if error.reason.is_empty() {
        return Status::new(code, error.message);
    }
    Status::with_error_details(
        code,
        error.message,
        ErrorDetails::with_error_info(error.reason, "raftlock", []),
    )
}
