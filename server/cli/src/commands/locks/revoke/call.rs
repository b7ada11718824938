//! Makes the `Revoke` call, with retries. If a retry finds the grant already gone, that counts
//! as success.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use raftlock::ServerChannel;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{RevokeRequest, RevokeResponse};
use tokio::time::timeout;
use tonic::Request;

use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::rpc::calls::{self, Attempt, NoResponse};

/// The timeout of a call on a reused connection. If it expires, the call is retried through any of
/// the endpoints.
const REUSE_LIMIT: Duration = Duration::from_secs(2);

/// Revokes the grant with the request's fencing token. `holder` is its last known owner, or empty
/// if the owner is unknown.
pub async fn ask(
    request: RevokeRequest,
    holder: &str,
    target: &Target,
) -> Result<RevokeResponse, NoResponse> {
    Revoker::new(target).ask(request, holder).await
}

/// Makes any number of `Revoke` calls, reusing the connection that responded last.
pub struct Revoker<'a> {
    target: &'a Target,
    connection: RefCell<Option<RaftLockClient<ServerChannel>>>,
}

impl Revoker<'_> {
    pub fn new(target: &Target) -> Revoker<'_> {
        Revoker { target, connection: RefCell::new(None) }
    }

    /// Like [`ask`], but tries the open connection first.
    pub async fn ask(
        &self,
        request: RevokeRequest,
        holder: &str,
    ) -> Result<RevokeResponse, NoResponse> {
        let open = self.connection.borrow().clone();
        let is_retry = Cell::new(open.is_some());
        if let Some(mut client) = open {
            let mut attempt = Request::new(request.clone());
            attempt.set_timeout(REUSE_LIMIT);
            match timeout(REUSE_LIMIT, client.revoke(attempt)).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status))
                    if !matches!(calls::failed(status.clone()), Failure::NoLeader(_)) =>
                {
                    return Err(NoResponse::Rejected(status));
                }
                Ok(Err(_)) | Err(_) => drop(self.connection.take()),
            }
        }

        let result =
            calls::idempotent(self.target, Duration::ZERO, async |mut attempt: Attempt| {
                is_retry.set(is_retry.get() || attempt.is_retry);
                let request = attempt.request(request.clone());
                let response = attempt.client.revoke(request).await;

                let may_reuse_connection = match &response {
                    Ok(_) => true,
                    Err(status) => status.code() == tonic::Code::ResourceExhausted,
                };
                if may_reuse_connection {
                    self.connection.replace(Some(attempt.client));
                }
                response
            });
        let response = result.await?;

        if response.success || !is_retry.get() {
            return Ok(response);
        }
        // An earlier attempt has revoked the grant, or its lease has expired.
        Ok(RevokeResponse {
            success: true,
            // Do not reword this message: it is part of the --json output.
            message: "Lock revoked".to_owned(),
            ends_in_ms: 0,
            holder: holder.to_owned(),
        })
    }
}
