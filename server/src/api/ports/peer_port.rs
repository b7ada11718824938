//! Serves the peer port, to which the other servers connect.
//!
//! Each connection starts on the thread that runs Raft, so that heartbeats and appends never wait
//! behind client traffic. A follower forwards its clients' requests on separate connections (`Lane`
//! in `peers/links.rs`). Such a connection is recognized by its first request, and then moves to
//! one of the threads that serve clients. Its socket stays registered with Raft's runtime, which
//! only has to wake the other thread when the socket is ready.

use std::sync::Arc;

use futures_util::FutureExt;
use http::Request;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tower::{Layer, ServiceExt};

use crate::api::middleware::pacing::PEER_PATHS;
use crate::api::middleware::{Around, Inner};
use crate::api::ports::connection_limits::{Gate, LimitedConnection};
use crate::api::ports::port_threads::PortThreads;
use crate::api::ports::serve::{self, HttpServer};
use crate::net::Listen;

/// Accepts connections until `stop` is canceled, and then waits for the open ones to close. The
/// caller must put a timeout on that wait.
pub async fn serve(
    server: HttpServer,
    service: impl Inner,
    (mut port, gate): (Box<dyn Listen>, Arc<Gate>),
    threads: PortThreads,
    stop: CancellationToken,
) {
    let server = Arc::new(server);
    let threads = Arc::new(threads);
    let runtime = Handle::current();
    let mut open = JoinSet::new();

    while let Some(connection) =
        stop.run_until_cancelled(serve::accept(&mut *port, &gate, &runtime)).await
    {
        while open.try_join_next().is_some() {}
        open.spawn(serve_peer(
            server.clone(),
            service.clone(),
            connection,
            threads.clone(),
            stop.clone(),
        ));
    }

    drop(port);
    while open.join_next().await.is_some() {}
}

async fn serve_peer(
    server: Arc<HttpServer>,
    service: impl Inner,
    connection: LimitedConnection,
    threads: Arc<PortThreads>,
    stop: CancellationToken,
) {
    let forwards = Arc::new(Notify::new());
    let noted = forwards.clone();
    // Each thread has a pacer, which limits how long client requests occupy it. With several
    // threads, this connection's thread is not known yet, so the connection gets a pacer of
    // its own.
    let service = Around(threads.only_pacer().unwrap_or_default()).layer(service);
    let service = service.map_request(move |request: Request<Body>| {
        if is_for_clients(request.uri().path()) {
            noted.notify_one();
        }
        request
    });

    let mut served =
        serve::serve_connection(server, connection, service, stop.cancelled_owned()).boxed();
    tokio::select! {
        biased;
        () = forwards.notified() => {}
        () = &mut served => return,
    }

    // The connection carries client traffic, so move it off Raft's thread.
    let thread = threads.least_loaded();
    let _ = AbortOnDropHandle::new(thread.runtime.spawn(served)).await;
}

/// Whether a follower sends this request on behalf of its clients.
fn is_for_clients(path: &str) -> bool {
    !path.starts_with(PEER_PATHS) || path.ends_with("/Lead") || path.ends_with("/ReadPoint")
}
