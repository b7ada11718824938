//! Helpers that send unary operations through the `Batch` RPC.

use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{BatchOperation, BatchRequest, LockRequest, LockResponse, RenewRequest};
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::{Body as HttpBody, Bytes, StdError};
use tonic::{Code, Status};

/// A connection to a server: tonic's, or the SDK's with TLS.
pub trait BatchTransport:
    GrpcService<
        Body,
        ResponseBody: HttpBody<Data = Bytes, Error: Into<StdError> + Send> + Send + 'static,
    >
{
}

impl<
    T: GrpcService<
            Body,
            ResponseBody: HttpBody<Data = Bytes, Error: Into<StdError> + Send> + Send + 'static,
        >,
> BatchTransport for T
{
}

/// Builds a `Batch` request from these operations.
pub fn request(operations: impl IntoIterator<Item = Operation>) -> BatchRequest {
    let operations =
        operations.into_iter().map(|operation| BatchOperation { operation: Some(operation) });
    BatchRequest { operations: operations.collect() }
}

/// Makes the call, and returns all outcomes in the order of the operations.
pub async fn outcomes(
    client: &mut RaftLockClient<impl BatchTransport>,
    operations: impl IntoIterator<Item = Operation>,
) -> Result<Vec<Outcome>, Status> {
    let request = request(operations);
    let mut outcomes = vec![None; request.operations.len()];
    let mut responses = client.batch(request).await?.into_inner();
    while let Some(response) = responses.message().await? {
        for result in response.results {
            let earlier = std::mem::replace(&mut outcomes[result.index as usize], result.outcome);
            assert_eq!(earlier, None, "an operation has one result");
        }
    }
    outcomes
        .into_iter()
        .collect::<Option<_>>()
        .ok_or_else(|| Status::unavailable("the call ended early"))
}

/// Sends a `Lock` request in a batch. A follower would forward a batch of one to the leader as a
/// plain unary call. To exercise batch forwarding, this adds a second operation that has no effect:
/// the renewal of a lock that is not held.
pub async fn lock(
    client: &mut RaftLockClient<impl BatchTransport>,
    request: LockRequest,
) -> Result<LockResponse, Status> {
    let (resource_id, client_id) =
        (format!("{}-free", request.resource_id), request.client_id.clone());
    let other = Operation::Renew(RenewRequest { resource_id, client_id, ..Default::default() });
    let lock = Operation::Lock(request);
    match outcomes(client, [other, lock]).await?.pop() {
        Some(Outcome::Lock(response)) => Ok(response),
        Some(Outcome::Error(error)) => {
            let code = match error.code.as_str() {
                "resource_exhausted" => Code::ResourceExhausted,
                "permission_denied" => Code::PermissionDenied,
                "invalid_argument" => Code::InvalidArgument,
                "failed_precondition" => Code::FailedPrecondition,
                _ => Code::Unavailable,
            };
            Err(Status::new(code, error.message))
        }
        other => panic!("not the result of a lock operation: {other:?}"),
    }
}
