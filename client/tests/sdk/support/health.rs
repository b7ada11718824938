//! The gRPC health service of a scripted server.

use std::sync::{Arc, Mutex};

use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_server};

#[derive(Clone, Copy, Debug, Default)]
pub enum Readiness {
    #[default]
    Serving,
    NotServing,
    /// Checks get no response.
    Frozen,
}

/// The readiness to report, and the number of checks so far.
#[derive(Clone, Default)]
pub struct Health(Arc<Mutex<(Readiness, usize)>>);

impl Health {
    pub fn set(&self, readiness: Readiness) {
        self.0.lock().unwrap().0 = readiness;
    }

    pub fn checks(&self) -> usize {
        self.0.lock().unwrap().1
    }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    async fn check(
        &self,
        _: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        self.0.lock().unwrap().1 += 1;
        let readiness = self.0.lock().unwrap().0;
        let status = match readiness {
            Readiness::Serving => ServingStatus::Serving,
            Readiness::NotServing => ServingStatus::NotServing,
            Readiness::Frozen => std::future::pending().await,
        };
        Ok(Response::new(HealthCheckResponse { status: status.into() }))
    }

    type WatchStream = tokio_stream::Empty<Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        _: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("the SDK does not call it"))
    }
}
