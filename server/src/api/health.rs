//! The gRPC health service, which clients use to probe a server that has stopped responding.
//!
//! `Check` is stricter than the server's readiness. A leader that loses contact with its quorum
//! stays ready for three election timeouts, so that a brief interruption does not disrupt every
//! client. But the majority may elect a new leader after a single timeout. So `Check` already
//! reports NOT_SERVING after one timeout, and a probing client tries another server.

use std::sync::{Arc, OnceLock};

use futures_util::stream::{self, BoxStream, StreamExt};
use raftlock_proto::SESSION_REQUEST_BYTES_MAX;
use tokio::runtime::Handle;
use tonic::codec::CompressionEncoding;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::{HealthReporter, HealthService};

use crate::raft::RaftHandle;
use crate::system::connection_threads::is_connection_thread;

struct QuorumHealth {
    readiness: HealthService,
    raft: Arc<OnceLock<RaftHandle>>,
    raft_runtime: Handle,
}

/// Serves the statuses of `reporter`. `raft` is set once this server is a member. Call this on the
/// runtime that runs Raft.
pub fn service(
    reporter: HealthReporter,
    raft: Arc<OnceLock<RaftHandle>>,
) -> HealthServer<impl Health> {
    let readiness = HealthService::from_health_reporter(reporter);
    HealthServer::new(QuorumHealth { readiness, raft, raft_runtime: Handle::current() })
        .max_decoding_message_size(SESSION_REQUEST_BYTES_MAX)
        .accept_compressed(CompressionEncoding::Gzip)
}

#[tonic::async_trait]
impl Health for QuorumHealth {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        // Raft's thread updates the health status. If that thread has stalled, this one would keep
        // reporting SERVING. So wait for an empty task to run on Raft's thread. A stall then makes
        // the probe time out, and the client switches servers.
        if is_connection_thread() {
            let _ = self.raft_runtime.spawn(async {}).await;
        }

        let mut response = self.readiness.check(request).await?;
        if self.raft.get().is_some_and(RaftHandle::is_quorum_overdue) {
            response.get_mut().set_status(ServingStatus::NotServing);
        }
        Ok(response)
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        // tonic fails only for an unknown service. The specification requires a status instead, on
        // a stream that stays open.
        let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() };
        Ok(match self.readiness.watch(request).await {
            Ok(response) => response.map(StreamExt::boxed),
            Err(_) => Response::new(stream::iter([Ok(unknown)]).chain(stream::pending()).boxed()),
        })
    }
}
