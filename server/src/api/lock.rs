//! The public service: unary calls for scripts and other languages, and session streams.
//!
//! The leader executes each call: this node, or another one to which this node forwards it. The caller can forbid that with the
//! metadata `raftlock-no-forward`, as a follower does: so a forwarded call is never forwarded again.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::Stream;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::raft_lock_server::RaftLock;
use raftlock_proto::v1::{self, SessionRequest, SessionResponse};
use raftlock_proto::{CLUSTER_ID_KEY, LEADER_KEY, NO_FORWARD_KEY};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::wait::{self, Forwarding, WaitingCall};
use super::{history, watch};
use crate::api::edge::{Edge, Route};
use crate::api::relay::{CallKind, ENVELOPE_METADATA};
use crate::auth::{Access, AccessRefused, Admitted, Guarded, Redact, Requester};
use crate::leader::{AWAY_MAX, LocalLeader, status};
use crate::raft::RaftHandle;
use crate::responses::convert;

/// The public service on any node.
#[derive(Clone)]
pub struct LockService {
    pub edge: Arc<Edge>,
    /// Set once the node is a member.
    pub raft: Arc<OnceLock<RaftHandle>>,
}

type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Checks the rights, then has the leader execute a call: with `here` if this node leads, else with `there`, which gets a connection to the leader.
pub(super) async fn execute<Q: Guarded, A>(
    edge: &Edge,
    kind: CallKind,
    request: Request<Q>,
    here: impl AsyncFnOnce(&LocalLeader, Q, Option<Duration>) -> Result<A, Status>,
    there: impl AsyncFnOnce(Channel, Request<Q>) -> Result<Response<A>, Status>,
) -> Result<Response<A>, Status> {
    let options = CallOptions::of(request.metadata());
    admitted(edge, request, async |request| route(edge, kind, options, request, here, there).await).await
}

/// What the metadata of a call says.
#[derive(Clone, Copy)]
struct CallOptions {
    /// The rest of the caller's deadline.
    limit: Option<Duration>,
    no_forward: bool,
}

impl CallOptions {
    fn of(metadata: &MetadataMap) -> CallOptions {
        CallOptions { limit: deadline(metadata), no_forward: metadata.contains_key(NO_FORWARD_KEY) }
    }
}

/// [`execute`], for a call that is admitted already.
async fn route<Q, A>(
    edge: &Edge,
    kind: CallKind,
    options: CallOptions,
    request: Q,
    here: impl AsyncFnOnce(&LocalLeader, Q, Option<Duration>) -> Result<A, Status>,
    there: impl AsyncFnOnce(Channel, Request<Q>) -> Result<Response<A>, Status>,
) -> Result<A, Status> {
    match edge.route() {
        Route::Here(leader) => here(&leader, request, options.limit).await,
        Route::There(relay) if options.no_forward => Err(status::not_leader(Some(&relay.leader))),
        // Boxed, because this future is large: each call at the leader would copy it several times.
        Route::There(relay) => Box::pin(relay.call(kind, request, options.limit, there)).await,
        Route::Nowhere(why) => Err(why.status()),
    }
}

/// Checks the rights, then has `answer` answer the call.
async fn admitted<Q: Guarded, A>(
    edge: &Edge,
    request: Request<Q>,
    answer: impl AsyncFnOnce(Q) -> Result<A, Status>,
) -> Result<Response<A>, Status> {
    let requester = requester(&request)?;
    let mut request = request.into_inner();
    let answer = async {
        requester.admit(&mut request).map_err(denied)?;
        answer(request).await
    };
    while_known(edge, &requester, answer).await
}

/// Responds with `answer`, unless the requester's credentials are removed first.
async fn while_known<A>(
    edge: &Edge,
    requester: &Requester,
    answer: impl Future<Output = Result<A, Status>>,
) -> Result<Response<A>, Status> {
    let answer = tokio::select! {
        biased;
        answer = answer => answer,
        // The call may have waited for long. What it would get is given back.
        refused = requester.expelled() => Err(denied(refused)),
    };
    with_cluster_id(edge, answer.map(Response::new))
}

fn denied(refused: AccessRefused) -> Status {
    status::access_refused(&refused)
}

/// The calls that a holder may make without a permission.
impl LockService {
    /// Admits a call, if need be as a holder's.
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

    /// Like [`while_known`], for a response that can name another holder of the lock `name`.
    async fn respond<A: Redact>(
        &self,
        requester: &Requester,
        name: &str,
        answer: impl Future<Output = Result<A, Status>>,
    ) -> Result<Response<A>, Status> {
        let mut response = while_known(&self.edge, requester, answer).await?;
        requester.redact(name, response.get_mut());
        Ok(response)
    }

    async fn try_lock(
        &self,
        request: v1::LockRequest,
        options: CallOptions,
    ) -> Result<v1::LockResponse, Status> {
        let here =
            async |leader: &LocalLeader, request, limit| leader.lock(request, limit, Duration::ZERO).await;
        let there = async |leader, request| RaftLockClient::new(leader).lock(request).await;
        route(&self.edge, CallKind::Write, options, request, here, there).await
    }

    async fn release(
        &self,
        request: v1::UnlockRequest,
        options: CallOptions,
    ) -> Result<v1::UnlockResponse, Status> {
        let there = async |leader, request| RaftLockClient::new(leader).unlock(request).await;
        route(&self.edge, CallKind::Write, options, request, LocalLeader::unlock, there).await
    }

    /// Serves the retry of a granted `Lock` whose principal has lost the permission. If the hold ends just before the retry is applied,
    /// the table makes a new grant, which is given back.
    async fn retry_as_holder(
        &self,
        request: v1::LockRequest,
        denial: AccessRefused,
        options: CallOptions,
    ) -> Result<v1::LockResponse, Status> {
        let (resource_id, client_id) = (request.resource_id.clone(), request.client_id.clone());
        let answer = self.try_lock(v1::LockRequest { wait_ms: 0, answer_ms: 0, ..request }, options).await?;
        if answer.message == convert::ALREADY_HELD {
            return Ok(answer);
        }
        if answer.success {
            let fencing_token = answer.fencing_token;
            let unlock = v1::UnlockRequest { resource_id, client_id, fencing_token, ..Default::default() };
            // If this fails, the lease expires.
            let _ = self.release(unlock, options).await;
        }
        Err(denied(denial))
    }
}

/// Who makes the request. Each port says so for all of its requests.
pub(super) fn requester<Q>(request: &Request<Q>) -> Result<Requester, Status> {
    let requester = request.extensions().get().cloned();
    requester.ok_or_else(|| Status::internal("the request has no caller identity"))
}

#[tonic::async_trait]
impl RaftLock for LockService {
    async fn lock(&self, request: Request<v1::LockRequest>) -> Result<Response<v1::LockResponse>, Status> {
        let (requester, options) = (requester(&request)?, CallOptions::of(request.metadata()));
        let forwarding = match (options.no_forward, request.metadata().contains_key(ENVELOPE_METADATA)) {
            (false, _) => Forwarding::Allowed,
            // From a follower: the client may return through another server.
            (true, true) => Forwarding::Forbidden { away: AWAY_MAX },
            (true, false) => Forwarding::Forbidden { away: Duration::ZERO },
        };
        let request = request.into_inner();
        let name = request.resource_id.clone();
        let machine = self.raft.get().filter(|_| request.wait_ms > 0).map(|raft| raft.machine().clone());
        let mut call = WaitingCall { request, machine };
        let answer = async {
            match self.admit(&requester, &mut call).await? {
                (_, Admitted::AsHolder(denial)) => {
                    Box::pin(self.retry_as_holder(call.request, denial, options)).await
                }
                (access, _) if call.request.wait_ms > 0 => {
                    Box::pin(wait::lock(&self.edge, &access, call, options.limit, forwarding)).await
                }
                _ => self.try_lock(call.request, options).await,
            }
        };
        self.respond(&requester, &name, answer).await
    }

    async fn unlock(
        &self,
        request: Request<v1::UnlockRequest>,
    ) -> Result<Response<v1::UnlockResponse>, Status> {
        let (requester, options) = (requester(&request)?, CallOptions::of(request.metadata()));
        let mut request = request.into_inner();
        let name = request.resource_id.clone();
        let answer = async {
            self.admit(&requester, &mut request).await?;
            self.release(request, options).await
        };
        self.respond(&requester, &name, answer).await
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Result<Response<v1::RenewResponse>, Status> {
        let (requester, options) = (requester(&request)?, CallOptions::of(request.metadata()));
        let mut request = request.into_inner();
        let name = request.resource_id.clone();
        let answer = async {
            self.admit(&requester, &mut request).await?;
            let there = async |leader, request| RaftLockClient::new(leader).renew(request).await;
            route(&self.edge, CallKind::Write, options, request, LocalLeader::renew, there).await
        };
        self.respond(&requester, &name, answer).await
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeRequest>,
    ) -> Result<Response<v1::RevokeResponse>, Status> {
        let there = async |leader, request| RaftLockClient::new(leader).revoke(request).await;
        execute(&self.edge, CallKind::Write, request, LocalLeader::revoke, there).await
    }

    async fn get_lock(
        &self,
        request: Request<v1::GetLockRequest>,
    ) -> Result<Response<v1::GetLockResponse>, Status> {
        let here = async |leader: &LocalLeader, request, _| leader.get(request).await;
        let there = async |leader, request| RaftLockClient::new(leader).get_lock(request).await;
        execute(&self.edge, CallKind::Read, request, here, there).await
    }

    async fn list_locks(
        &self,
        request: Request<v1::ListLocksRequest>,
    ) -> Result<Response<v1::ListLocksResponse>, Status> {
        let here = async |leader: &LocalLeader, request, _| leader.list(request).await;
        let there = async |leader, request| RaftLockClient::new(leader).list_locks(request).await;
        execute(&self.edge, CallKind::Read, request, here, there).await
    }

    async fn history(
        &self,
        request: Request<v1::HistoryRequest>,
    ) -> Result<Response<v1::HistoryResponse>, Status> {
        let answer = async |request| history::answer(self.raft.get(), request).await;
        admitted(&self.edge, request, answer).await
    }

    type WatchStream = Responses<v1::WatchResponse>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let requester = requester(&request)?;
        let watched = watch::watch(&self.edge, self.raft.get(), requester, request.into_inner()).await;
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
    let (requester, forwards) = (requester(&request)?, !request.metadata().contains_key(NO_FORWARD_KEY));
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

/// Adds the cluster id to the metadata of an answer or an error.
fn with_cluster_id<T>(edge: &Edge, mut answer: Result<Response<T>, Status>) -> Result<Response<T>, Status> {
    if let Some(id) = edge.cluster() {
        let metadata = match &mut answer {
            Ok(answer) => answer.metadata_mut(),
            Err(status) => status.metadata_mut(),
        };
        metadata.insert(CLUSTER_ID_KEY, id.clone());
    }
    answer
}

/// As the gRPC protocol over HTTP/2 defines it.
const GRPC_TIMEOUT_DIGITS_MAX: usize = 8;

/// The rest of the caller's gRPC deadline: digits and a unit, as the gRPC protocol over HTTP/2 defines
/// `grpc-timeout`. An invalid value means no deadline. Longer values would make tonic panic when a follower passes the call on.
fn deadline(metadata: &MetadataMap) -> Option<Duration> {
    let value = metadata.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = value.split_at_checked(value.len().checked_sub(1)?)?;
    let count: u64 = Some(digits).filter(|digits| digits.len() <= GRPC_TIMEOUT_DIGITS_MAX)?.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count.saturating_mul(3600))),
        "M" => Some(Duration::from_secs(count.saturating_mul(60))),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_callers_deadline_is_read_in_every_unit() {
        let of = |text: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", text.parse().expect("ASCII"));
            deadline(&metadata)
        };
        assert_eq!(of("2S"), Some(Duration::from_secs(2)));
        assert_eq!(of("1500m"), Some(Duration::from_millis(1500)));
        assert_eq!(of("3M"), Some(Duration::from_secs(180)));
        assert_eq!(of("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        assert_eq!(of("100000000H"), None, "it has nine digits");
        assert_eq!(of("soon"), None);
        assert_eq!(of("S"), None);
    }
}
