//! Connects to one endpoint, and checks that it belongs to the client's cluster. The keeper and the
//! reader each decide when and where to dial.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::error::ServerFailure;
use crate::net::cluster::KnownCluster;
use crate::net::endpoints::{EndpointRotation, Reached};
use crate::net::single_server::{SURVEY_LIMIT, SingleServerCheck};
use crate::net::transport::{self, AcceptedStream, Conn, Connector};
use crate::system::environment::{ClientEnvironment, ConnectTarget, Random, Resolve};
use crate::system::log::{Log, log};

/// The connect timeout is divided among the endpoints, but into at most this many shares. Smaller
/// shares would be too short for a slow network, and endpoints are tried in parallel anyway.
const SHARES_MAX: u32 = 5;

/// A connection that fails after working for this long counts as a success, and a shorter-lived one
/// as a failed attempt. Otherwise, endpoints that accept a connection, respond and then close it
/// would be retried in a busy loop.
pub(crate) const STEADY: Duration = Duration::from_secs(1);

pub(crate) struct Dialer {
    endpoints: Vec<String>,
    pub resolve: Option<Resolve>,
    pub connector: Connector,
    pub single_server: SingleServerCheck,
    pub cluster: Arc<KnownCluster>,
    pub connect_timeout: Duration,
    log: Log,
}

impl Dialer {
    pub(crate) fn new(
        endpoints: Vec<String>,
        environment: &ClientEnvironment,
        connect_timeout: Duration,
        log: Log,
    ) -> Dialer {
        let resolve = environment.resolve.clone();
        let survey_limit = SURVEY_LIMIT.min(connect_timeout / 2);
        Dialer {
            single_server: SingleServerCheck::new(endpoints.clone(), resolve.clone(), survey_limit),
            endpoints,
            resolve,
            connector: Connector::new(environment),
            cluster: Arc::default(),
            connect_timeout,
            log,
        }
    }

    /// Returns a rotation that starts at a random endpoint, so that clients with the same endpoint
    /// list spread across the servers.
    pub(crate) fn new_rotation(&self, random: &mut Random) -> EndpointRotation {
        let start = random.below(self.endpoints.len());
        let is_address =
            |endpoint: &String| self.resolve.is_none() || endpoint.parse::<SocketAddr>().is_ok();
        let (addresses, names) = self.endpoints.iter().cloned().partition(is_address);
        EndpointRotation::new(addresses, names, start, self.cluster.clone())
    }

    /// One endpoint's share of the connect timeout, which leaves time to try the other endpoints.
    pub(crate) fn timeout_share(&self, endpoints: &EndpointRotation) -> Duration {
        self.connect_timeout / (endpoints.len() as u32).min(SHARES_MAX)
    }

    /// Whether the next stream must pass the check for a single server.
    pub(crate) fn needs_check(&self, endpoints: &EndpointRotation) -> bool {
        !self.cluster.is_reached() && self.single_server.is_needed(endpoints.len())
    }

    /// Opens a session stream: on the `standby` connection, or else on a new one.
    pub(crate) async fn open(
        &self,
        target: &ConnectTarget,
        standby: Option<Conn>,
        needs_check: bool,
        limit: Duration,
    ) -> Result<AcceptedStream, ServerFailure> {
        let opening = async {
            let conn = match standby {
                Some(conn) => self.connector.refresh_token(conn, target).await,
                None => self.connector.connect(target).await?,
            };
            if needs_check {
                transport::open_first(conn, &target.address, &self.single_server, &self.connector)
                    .await
            } else {
                transport::open(conn).await
            }
        };
        timeout(limit, opening).await.unwrap_or_else(|_| Err(ServerFailure::silence(limit)))
    }

    /// Rejects a stream to another cluster, unless the client `may_switch` and the other endpoints
    /// confirm the change.
    pub(crate) fn check_cluster(
        &self,
        endpoints: &mut EndpointRotation,
        target: &ConnectTarget,
        accepted: AcceptedStream,
        may_switch: bool,
    ) -> Result<AcceptedStream, ServerFailure> {
        match endpoints.on_reached(target, accepted.cluster.as_deref(), may_switch) {
            Reached::Ours => Ok(accepted),
            Reached::Changed { before } => {
                let new_cluster = &accepted.cluster;
                log!(
                    self.log,
                    WARN,
                    [new_cluster],
                    before,
                    now = new_cluster,
                    "all endpoints belong to another cluster; switching to that cluster"
                );
                Ok(accepted)
            }
            Reached::Foreign { reason, should_warn } => {
                if should_warn {
                    let endpoint = &target.address;
                    let reason = &reason;
                    log!(self.log, WARN, [endpoint, reason], endpoint, reason, "endpoint skipped");
                }
                Err(ServerFailure { cluster: accepted.cluster, ..ServerFailure::new(reason) })
            }
        }
    }
}
