//! The `RaftLock` gRPC service: unary calls for scripts and other languages, watches, and session
//! streams for the SDK.
//!
//! The leader executes the calls, so a follower forwards them. A caller can forbid forwarding with
//! the `raftlock-no-forward` metadata key. Followers set that key, so a call is never
//! forwarded twice.

use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::Stream;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::raft_lock_server::RaftLock;
use raftlock_proto::v1::{self, SessionRequest, SessionResponse};
use raftlock_proto::{CLUSTER_ID_KEY, LEADER_KEY, NO_FORWARD_KEY};
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::api::edge::{Edge, Route};
use crate::api::history;
use crate::api::middleware::call_metrics::CallSubject;
use crate::api::relay::{CallKind, RelayLink};
use crate::api::unary::batch::{BatchCall, BatchRoom};
use crate::api::unary::call_options::CallOptions;
use crate::api::unary::{UnaryCalls, denied, route, while_known};
use crate::api::watch;
use crate::auth::{Guarded, Requester};
use crate::leader::{LocalLeader, status};
use crate::raft::RaftHandle;

/// The `RaftLock` service, which runs on every server.
#[derive(Clone)]
pub struct LockService {
    pub edge: Arc<Edge>,
    /// Set once this server is a member of a cluster.
    pub raft: Arc<OnceLock<RaftHandle>>,
    pub batch_room: Arc<BatchRoom>,
}

impl LockService {
    fn unary(&self) -> UnaryCalls {
        UnaryCalls { edge: self.edge.clone(), raft: self.raft.clone() }
    }

    fn respond<A>(&self, response: Result<A, Status>) -> Result<Response<A>, Status> {
        with_cluster_id(&self.edge, response.map(Response::new))
    }
}

type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Authorizes a call, and executes it on the leader. Calls `local` if this server is the leader,
/// and otherwise `remote`, which receives a connection to the leader.
pub(super) async fn execute<Q: Guarded, A>(
    edge: &Edge,
    kind: CallKind,
    request: Request<Q>,
    local: impl AsyncFnOnce(&LocalLeader, Q, Option<Duration>) -> Result<A, Status>,
    remote: impl AsyncFnOnce(Channel, Request<Q>) -> Result<Response<A>, Status>,
) -> Result<Response<A>, Status> {
    let options = CallOptions::of(request.metadata());
    let remote = async |relay: Arc<RelayLink>, request| {
        relay.call(kind, request, options.limit, remote).await
    };
    admitted(edge, request, async |request| route(edge, options, request, local, remote).await)
        .await
}

/// Authorizes a call, and passes its request to `handler`.
async fn admitted<Q: Guarded, A>(
    edge: &Edge,
    request: Request<Q>,
    handler: impl AsyncFnOnce(Q) -> Result<A, Status>,
) -> Result<Response<A>, Status> {
    let requester = requester(&request)?;
    let mut request = request.into_inner();
    let response = async {
        requester.admit(&mut request).map_err(denied)?;
        handler(request).await
    };
    with_cluster_id(edge, while_known(&requester, pin!(response)).await.map(Response::new))
}

/// Returns the caller's identity, which each port attaches to all of its requests.
pub(super) fn requester<Q>(request: &Request<Q>) -> Result<Requester, Status> {
    let requester = request.extensions().get().cloned();
    requester.ok_or_else(|| Status::internal("the request has no caller identity"))
}

#[tonic::async_trait]
impl RaftLock for LockService {
    async fn lock(
        &self,
        request: Request<v1::LockRequest>,
    ) -> Result<Response<v1::LockResponse>, Status> {
        let message = request.get_ref();
        CallSubject::set(request.extensions().get(), &message.resource_id, &message.client_id);

        let requester = requester(&request)?;
        let options = CallOptions::of(request.metadata());
        self.respond(self.unary().lock(&requester, request.into_inner(), options).await)
    }

    async fn unlock(
        &self,
        request: Request<v1::UnlockRequest>,
    ) -> Result<Response<v1::UnlockResponse>, Status> {
        let message = request.get_ref();
        CallSubject::set(request.extensions().get(), &message.resource_id, &message.client_id);

        let requester = requester(&request)?;
        let options = CallOptions::of(request.metadata());
        self.respond(self.unary().unlock(&requester, request.into_inner(), options).await)
    }

    async fn renew(
        &self,
        request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::RenewResponse>, Status> {
        let message = request.get_ref();
        CallSubject::set(request.extensions().get(), &message.resource_id, &message.client_id);

        let requester = requester(&request)?;
        let options = CallOptions::of(request.metadata());
        self.respond(self.unary().renew(&requester, request.into_inner(), options).await)
    }

    async fn annotate(
        &self,
        request: Request<v1::AnnotateRequest>,
    ) -> Result<Response<v1::AnnotateResponse>, Status> {
        let message = request.get_ref();
        CallSubject::set(request.extensions().get(), &message.resource_id, &message.client_id);

        let remote = async |leader, request| RaftLockClient::new(leader).annotate(request).await;
        execute(&self.edge, CallKind::Write, request, LocalLeader::annotate, remote).await
    }

    type BatchStream = Responses<v1::BatchResponse>;

    async fn batch(
        &self,
        request: Request<v1::BatchRequest>,
    ) -> Result<Response<Self::BatchStream>, Status> {
        let call = BatchCall {
            calls: self.unary(),
            room: self.batch_room.clone(),
            requester: requester(&request)?,
            options: CallOptions::of(request.metadata()),
            counts: request.extensions().get().cloned(),
        };
        self.respond(call.start(request.into_inner()).await)
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeRequest>,
    ) -> Result<Response<v1::RevokeResponse>, Status> {
        let message = request.get_ref();
        CallSubject::set(request.extensions().get(), &message.resource_id, &message.client_id);

        let remote = async |leader, request| RaftLockClient::new(leader).revoke(request).await;
        execute(&self.edge, CallKind::Write, request, LocalLeader::revoke, remote).await
    }

    async fn get_lock(
        &self,
        request: Request<v1::GetLockRequest>,
    ) -> Result<Response<v1::GetLockResponse>, Status> {
        CallSubject::set(request.extensions().get(), &request.get_ref().resource_id, "");
        let local = async |leader: &LocalLeader, request, _| leader.get(request).await;
        let remote = async |leader, request| RaftLockClient::new(leader).get_lock(request).await;
        execute(&self.edge, CallKind::Read, request, local, remote).await
    }

    async fn list_locks(
        &self,
        request: Request<v1::ListLocksRequest>,
    ) -> Result<Response<v1::ListLocksResponse>, Status> {
        let local = async |leader: &LocalLeader, request, _| leader.list(request).await;
        let remote = async |leader, request| RaftLockClient::new(leader).list_locks(request).await;
        execute(&self.edge, CallKind::Read, request, local, remote).await
    }

    async fn history(
        &self,
        request: Request<v1::HistoryRequest>,
    ) -> Result<Response<v1::HistoryResponse>, Status> {
        let handler = async |request| history::read(self.raft.get(), request).await;
        admitted(&self.edge, request, handler).await
    }

    type WatchStream = Responses<v1::WatchResponse>;

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let requester = requester(&request)?;
        let watched =
            watch::watch(&self.edge, self.raft.get(), requester, request.into_inner()).await;
        with_cluster_id(
            &self.edge,
            watched.map(|states| Response::new(Box::pin(states) as Self::WatchStream)),
        )
    }

    type SessionStream = Responses<SessionResponse>;

    async fn session(
        &self,
        request: Request<Streaming<SessionRequest>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        with_cluster_id(&self.edge, open_session(&self.edge, self.raft.get().cloned(), request))
    }
}

fn open_session(
    edge: &Arc<Edge>,
    raft: Option<RaftHandle>,
    request: Request<Streaming<SessionRequest>>,
) -> Result<Response<Responses<SessionResponse>>, Status> {
    let requester = requester(&request)?;
    let forwards = !request.metadata().contains_key(NO_FORWARD_KEY);

    let leader = match edge.route() {
        Route::Here(_) => None,
        Route::There(relay) if forwards => relay.leader.1.client_address.parse().ok(),
        Route::There(relay) => return Err(status::not_leader(Some(&relay.leader))),
        Route::Nowhere(why) => return Err(why.status()),
    };

    let responses: Responses<_> =
        Box::pin(edge.clone().stream(request.into_inner(), requester, raft, forwards)?);
    let mut opened = Response::new(responses);
    if let Some(leader) = leader {
        opened.metadata_mut().insert(LEADER_KEY, leader);
    }
    Ok(opened)
}

/// Adds the cluster ID to the metadata of a response or an error.
fn with_cluster_id<T>(
    edge: &Edge,
    mut response: Result<Response<T>, Status>,
) -> Result<Response<T>, Status> {
    if let Some(id) = edge.cluster() {
        let metadata = match &mut response {
            Ok(response) => response.metadata_mut(),
            Err(status) => status.metadata_mut(),
        };
        metadata.insert(CLUSTER_ID_KEY, id.clone());
    }
    response
}
