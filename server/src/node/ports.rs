//! The client port and the peer port: their listeners, advertised addresses and services.

use std::sync::Arc;

use raftlock_proto::peer::peer_server::PeerServer;
use raftlock_proto::v1::admin_server::AdminServer;
use raftlock_proto::v1::raft_lock_server::RaftLockServer;
use raftlock_proto::{DESCRIPTOR, SESSION_REQUEST_BYTES_MAX};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tower::{Layer, ServiceBuilder};

use super::NodeError;
use crate::api::admin::AdminService;
use crate::api::edge::STREAMS_MAX;
use crate::api::health;
use crate::api::json::Json;
use crate::api::middleware::Around;
use crate::api::middleware::call_metrics::{CallCounts, CountCalls};
use crate::api::middleware::identify::Identify;
use crate::api::middleware::single_server::SingleServer;
use crate::api::peer::PeerService;
use crate::api::ports::connection_limits::Gate;
use crate::api::ports::peer_port;
use crate::api::ports::port_threads::PortThreads;
use crate::api::ports::retire;
use crate::api::ports::serve;
use crate::auth::Acl;
use crate::net::{Listen, Net, STREAMS_PER_CONNECTION_MAX};
use crate::peers::links::PEER_MESSAGE_BYTES_MAX;

/// The maximum number of calls that a client may cancel before the server has accepted them. Any
/// more count as a rapid reset attack, and close the connection. The default of 20 is too low: when
/// a busy server falls behind, all callers on a shared connection time out together.
const EARLY_CANCELLATIONS_MAX: usize = 256;

/// Listens on `address`, which is the value of `field` in the configuration.
pub async fn listen(
    net: &dyn Net,
    field: &'static str,
    address: &str,
) -> Result<Box<dyn Listen>, NodeError> {
    let listening = net.listen(address).await;
    let failed =
        |source| NodeError::Listen { field, address: address.to_owned(), source: Arc::new(source) };
    listening.map_err(failed)
}

/// How much of a client's stream an overloaded server buffers: four of the largest requests. That
/// allows 40,000 acquires per second at a round trip of 100 ms.
const STREAM_WINDOW_BYTES: u32 = 4 * SESSION_REQUEST_BYTES_MAX as u32;

/// Serves clients until `stop`. Without an ACL, everything is allowed. The health service reports
/// whether this server is ready.
pub async fn serve_public(
    admin: AdminService,
    acl: Option<Arc<Acl>>,
    calls: Arc<CallCounts>,
    reflection: bool,
    port: (Box<dyn Listen>, Arc<Gate>),
    connection_threads: Vec<Handle>,
    stop: CancellationToken,
) {
    let reporter = HealthReporter::new();
    // Register the services before the first call, because a watch of an unknown service gets
    // no updates.
    let services = ["", "raftlock.v1.RaftLock", "raftlock.v1.Admin"];
    for name in services {
        reporter.set_service_status(name, ServingStatus::NotServing).await;
    }
    let health = health::service(reporter.clone(), admin.raft.clone());
    let mut route = admin.edge.watch_route();
    let mut stuck = admin.proposer.stuck();

    // The size limit applies to the decompressed message.
    let lock_server = RaftLockServer::new(admin.lock_service())
        .max_decoding_message_size(SESSION_REQUEST_BYTES_MAX)
        .accept_compressed(CompressionEncoding::Gzip)
        .send_compressed(CompressionEncoding::Gzip);
    let admin_server = AdminServer::new(admin.clone())
        .max_decoding_message_size(SESSION_REQUEST_BYTES_MAX)
        .accept_compressed(CompressionEncoding::Gzip)
        .send_compressed(CompressionEncoding::Gzip);

    let described = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTOR)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let sound = "the descriptor is checked in with the code";
    let reflected = reflection
        .then(|| described().build_v1().expect(sound).accept_compressed(CompressionEncoding::Gzip));
    // Many tools, including recent ones, support only the older v1alpha reflection API.
    let reflected_v1alpha = reflection.then(|| {
        described().build_v1alpha().expect(sound).accept_compressed(CompressionEncoding::Gzip)
    });

    let address = &admin.bootstrap.me().1.client_address;
    let advertised = address.rsplit_once(':').map_or("", |(host, _)| host).into();
    let mut routes = Routes::new(health).add_service(lock_server).add_service(admin_server);
    if let Some((reflected, reflected_v1alpha)) = reflected.zip(reflected_v1alpha) {
        routes = routes.add_service(reflected).add_service(reflected_v1alpha);
    }
    let service = ServiceBuilder::new()
        .layer(Around(Json { advertised }))
        .layer(Around(CountCalls(calls)))
        .layer(Around(serve::Corrected))
        .layer(Around(Identify { acl, edge: admin.edge.clone() }))
        .layer(Around(SingleServer { edge: admin.edge.clone(), raft: admin.raft.clone() }))
        .service(routes.prepare());

    let mut server = serve::builder(STREAMS_PER_CONNECTION_MAX);
    server.http2().max_pending_accept_reset_streams(EARLY_CANCELLATIONS_MAX);
    server.http2().initial_stream_window_size(STREAM_WINDOW_BYTES);
    let threads = PortThreads::new(&connection_threads);

    let (ready, readiness) = watch::channel(false);
    let report = async {
        loop {
            let is_ready = admin.is_ready();
            ready.send_replace(is_ready);
            let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
            for name in services {
                reporter.set_service_status(name, status).await;
            }
            // Neither wait can fail, because both senders live as long as `admin`.
            tokio::select! {
                _ = route.changed() => {}
                _ = stuck.changed() => {}
            }
        }
    };

    tokio::select! {
        () = retire::serve(server, service, port, threads, readiness, stop) => {}
        () = report => {}
    }
}

/// The maximum number of streams on one peer connection: all of a follower's session streams, plus
/// as many that are still closing.
const STREAMS_PER_PEER_MAX: u32 = 2 * STREAMS_MAX as u32;

/// Serves the other servers until `stop`, including the client calls and session streams that
/// they forward.
pub async fn serve_peers(
    peers: PeerService,
    admin: AdminService,
    port: (Box<dyn Listen>, Arc<Gate>),
    connection_threads: Vec<Handle>,
    stop: CancellationToken,
) {
    let members_only = {
        let peers = peers.clone();
        move |request| peers.admit(request)
    };
    let lock = RaftLockServer::new(admin.lock_service());
    let lock = InterceptedService::new(lock, members_only.clone());
    let admin = InterceptedService::new(AdminServer::new(admin), members_only);
    let service = PeerServer::new(peers)
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);

    let mut server = serve::builder(STREAMS_PER_PEER_MAX).http2_only();
    // A follower resets all its session streams simultaneously when it learns of a new leader.
    server.http2().max_pending_accept_reset_streams(STREAMS_PER_PEER_MAX as usize);

    let routes = Routes::new(service).add_service(lock).add_service(admin).prepare();
    let threads = PortThreads::new(&connection_threads);
    peer_port::serve(server, Around(serve::Corrected).layer(routes), port, threads, stop).await;
}
