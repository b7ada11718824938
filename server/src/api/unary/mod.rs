//! Handles `Lock`, `Unlock` and `Renew` on the server that the client is connected to, whether they
//! arrive as separate calls or in a `Batch`. Authorizes each request, and routes it to the leader.
//! A holder needs no permission for a lock that it already holds.
//!
//! ```text
//! call_options  a call's deadline, and whether it may be forwarded
//! batch         runs each operation of a `Batch` call through this module
//! request_id    keeps a `Lock` without a request ID from counting as a retry
//! wait          keeps a waiting `Lock` in the queue across leader changes and long polls
//! forward       sends requests from a follower to the leader, singly or as a batch
//! ```
//!
//! # The path of a `Lock` call
//!
//! 1. `api/ports/serve.rs` accepts the connection. The request is paced, translated from JSON,
//!    counted and authenticated, in that order, and reaches the gRPC service in `api/lock.rs`.
//!    `node/ports.rs` assembles these layers.
//! 2. This module authorizes the request. A follower forwards it to the same service on the
//!    leader's peer port.
//! 3. `leader/lock_call.rs` submits the command, which is checked, committed and applied like one
//!    from a session stream.
//! 4. `responses/streams.rs` wakes the call. A queued call stays *parked* on the leader until it is
//!    next or its wait ends. The leader then proposes the command again, to confirm the grant and
//!    start the full TTL.
//! 5. The first server hides holders that the caller may not see, and responds.

pub mod batch;
pub mod call_options;
mod forward;
mod request_id;
mod wait;

use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raftlock_proto::v1;
use tonic::Status;

use self::call_options::{CallOptions, Forwarding};
use self::forward::{Batchable, forward};
use self::wait::WaitingCall;
use crate::api::edge::{Edge, Route};
use crate::api::relay::{CallKind, RelayLink};
use crate::auth::{Access, AccessDenied, Admitted, Guarded, Redact, Requester};
use crate::leader::{LocalLeader, status};
use crate::raft::RaftHandle;
use crate::responses::convert;

pub(crate) struct UnaryCalls {
    pub edge: Arc<Edge>,
    /// Set once this server is a member of a cluster.
    pub raft: Arc<OnceLock<RaftHandle>>,
}

impl UnaryCalls {
    pub async fn lock(
        &self,
        requester: &Requester,
        mut request: v1::LockRequest,
        options: CallOptions<'_>,
    ) -> Result<v1::LockResponse, Status> {
        let name = request.resource_id.clone();
        let can_retry = !request.request_id.is_empty();
        let has_invented_id = request_id::invent_if_missing(&mut request);
        let machine = match self.raft.get() {
            Some(raft) if request.wait_ms > 0 => Some(raft.machine().clone()),
            _ => None,
        };
        let mut call = WaitingCall { request, machine, can_retry };

        let response = async {
            let (access, admitted) = self.admit(requester, &mut call).await?;
            let owner = has_invented_id.then(|| call.request.client_id.clone());

            let mut response = match admitted {
                Admitted::AsHolder(denial) => {
                    Box::pin(self.retry_as_holder(call.request, denial, options)).await
                }
                _ if call.request.wait_ms > 0 => {
                    Box::pin(wait::lock(&self.edge, requester, &access, call, options)).await
                }
                _ => Box::pin(self.try_lock(call.request, options)).await,
            }?;

            if let Some(owner) = owner {
                request_id::explain_denial(&mut response, &owner);
            }
            Ok(response)
        };
        redacted(requester, &name, while_known(requester, pin!(response)).await)
    }

    pub async fn unlock(
        &self,
        requester: &Requester,
        mut request: v1::UnlockRequest,
        options: CallOptions<'_>,
    ) -> Result<v1::UnlockResponse, Status> {
        let name = request.resource_id.clone();
        let response = async {
            self.admit(requester, &mut request).await?;
            self.write(request, options, LocalLeader::unlock).await
        };
        redacted(requester, &name, while_known(requester, pin!(response)).await)
    }

    pub async fn renew(
        &self,
        requester: &Requester,
        mut request: v1::RenewRequest,
        options: CallOptions<'_>,
    ) -> Result<v1::RenewResponse, Status> {
        let name = request.resource_id.clone();
        let response = async {
            self.admit(requester, &mut request).await?;
            self.write(request, options, LocalLeader::renew).await
        };
        redacted(requester, &name, while_known(requester, pin!(response)).await)
    }

    /// Authorizes a call. If the permission is missing, checks the lock table to see whether the
    /// caller is exempt as a holder.
    async fn admit(
        &self,
        requester: &Requester,
        request: &mut impl Guarded,
    ) -> Result<(Access, Admitted), Status> {
        let access = requester.access().map_err(denied)?;
        let admitted = match access.needs_table(request) {
            false => access.admit(request, None),
            true => {
                let machine = Box::pin(self.edge.caught_up(self.raft.get())).await?;
                machine.read(|table| access.admit(request, Some(table))).await
            }
        };
        Ok((access, admitted.map_err(denied)?))
    }

    /// Executes a request that does not wait for a lock.
    async fn write<Q: Batchable>(
        &self,
        request: Q,
        options: CallOptions<'_>,
        local: impl AsyncFnOnce(&LocalLeader, Q, Option<Duration>) -> Result<Q::Response, Status>,
    ) -> Result<Q::Response, Status> {
        let remote = async |link, request| {
            forward(link, options.batch, CallKind::Write, request, options.limit).await
        };
        route(&self.edge, options, request, local, remote).await
    }

    async fn try_lock(
        &self,
        request: v1::LockRequest,
        options: CallOptions<'_>,
    ) -> Result<v1::LockResponse, Status> {
        let local = async |leader: &LocalLeader, request, limit| {
            leader.lock(&request, limit, Duration::ZERO).await
        };
        self.write(request, options, local).await
    }

    /// Serves a retried `Lock` from a client that already holds the lock, but has since lost the
    /// permission to acquire it. If the lock expires or is released just before the retry is
    /// applied, the retry acquires it again. That new grant is not permitted, so this function
    /// releases the lock and returns `denial`.
    async fn retry_as_holder(
        &self,
        request: v1::LockRequest,
        denial: AccessDenied,
        options: CallOptions<'_>,
    ) -> Result<v1::LockResponse, Status> {
        let resource_id = request.resource_id.clone();
        let client_id = request.client_id.clone();
        let response =
            self.try_lock(v1::LockRequest { wait_ms: 0, answer_ms: 0, ..request }, options).await?;

        if response.message == convert::ALREADY_HELD {
            return Ok(response);
        }

        if response.success {
            let fencing_token = response.fencing_token;
            let unlock =
                v1::UnlockRequest { resource_id, client_id, fencing_token, ..Default::default() };
            // If this fails, the lock is freed when its lease expires.
            let _ = self.write(unlock, options, LocalLeader::unlock).await;
        }
        Err(denied(denial))
    }
}

/// Executes an authorized request on the leader: calls `local` if this server is the leader, and
/// otherwise `remote`.
pub(crate) async fn route<Q, A>(
    edge: &Edge,
    options: CallOptions<'_>,
    request: Q,
    local: impl AsyncFnOnce(&LocalLeader, Q, Option<Duration>) -> Result<A, Status>,
    remote: impl AsyncFnOnce(Arc<RelayLink>, Q) -> Result<A, Status>,
) -> Result<A, Status> {
    match edge.route() {
        Route::Here(leader) => local(&leader, request, options.limit).await,
        Route::There(relay) if options.forwarding != Forwarding::Allowed => {
            Err(status::not_leader(Some(&relay.leader)))
        }
        // Boxed, because this future is large. Unboxed, it would enlarge the future of every call,
        // forwarded or not.
        Route::There(relay) => Box::pin(remote(relay, request)).await,
        Route::Nowhere(why) => Err(why.status()),
    }
}

/// Awaits `response`, unless the requester's credentials are removed from the ACL file first.
/// `response` is a pinned reference to save memory: an async function stores a future that it takes
/// by value twice.
///
/// An expiring JWT does not cancel the call, because the call may already be committed. Expiry ends
/// only a wait in a lock's queue: see `wait.rs`.
pub(crate) async fn while_known<A>(
    requester: &Requester,
    response: Pin<&mut impl Future<Output = Result<A, Status>>>,
) -> Result<A, Status> {
    tokio::select! {
        biased;
        response = response => response,
        // The call may have been waiting for a long time. Dropping it releases any lock that it
        // is granted.
        denial = requester.expelled() => Err(denied(denial)),
    }
}

/// Removes other holders of the lock `name` from a response, unless the requester may see them.
fn redacted<A: Redact>(
    requester: &Requester,
    name: &str,
    response: Result<A, Status>,
) -> Result<A, Status> {
    let mut response = response?;
    requester.redact(name, &mut response);
    Ok(response)
}

pub(crate) fn denied(denial: AccessDenied) -> Status {
    status::access_denied(&denial)
}
