//! Serves the client port. Retires client connections while this server is unready, so that clients
//! behind a load balancer reconnect to another server. Also retires a connection whose JWT has
//! expired: see `api/middleware/connection_jwt.rs`.
//!
//! Retiring is a graceful shutdown of one connection: GOAWAY on HTTP/2, `connection: close` on
//! HTTP/1.1. Open calls and streams continue, and new connections are still accepted: during a full
//! outage, a client may have nowhere else to go.

use std::sync::Arc;
use std::time::Duration;

use http::Request;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::{Layer, ServiceExt};

use crate::api::middleware::connection_jwt::ConnectionJwt;
use crate::api::middleware::{Around, Inner};
use crate::api::ports::connection_limits::{Gate, LimitedConnection};
use crate::api::ports::port_threads::{PortThread, PortThreads};
use crate::api::ports::serve::{self, HttpServer};
use crate::net::Listen;

/// How long a server must be unready before it retires connections. Longer than an election, so a
/// failover causes no reconnects.
const UNREADY_LIMIT: Duration = Duration::from_secs(3);

/// The minimum time between a connection's first request and its retirement. Limits how often a
/// client reconnects during a full outage.
const USE_MIN: Duration = Duration::from_secs(1);

const SESSION_PATH: &str = "/raftlock.v1.RaftLock/Session";

/// What a connection has carried so far.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Usage {
    /// No request yet. Such a connection is not retired, because closing it now would amount to
    /// rejecting it.
    Unused,
    Calls,
    /// A session stream. Such a connection is not retired during an outage. A `Draining` event on
    /// the stream asks the client to switch servers instead. A GOAWAY would forbid new calls on the
    /// connection, and an SDK could then not read until it has reconnected and resumed its
    /// sessions, which needs a quorum.
    Session,
}

/// Accepts connections until `stop` is canceled, and then waits for the open ones to close. The
/// caller must put a timeout on that wait.
pub async fn serve(
    server: HttpServer,
    service: impl Inner,
    (mut port, gate): (Box<dyn Listen>, Arc<Gate>),
    threads: PortThreads,
    ready: watch::Receiver<bool>,
    stop: CancellationToken,
) {
    let (retiring, is_retiring) = watch::channel(false);
    let server = Arc::new(server);
    let mut open = JoinSet::new();
    let connections = &mut open;
    let stopped = stop.clone();

    let accept_all = async move {
        loop {
            let thread = threads.least_loaded();
            let connection = serve::accept(&mut *port, &gate, &thread.runtime).await;
            while connections.try_join_next().is_some() {}

            let server = server.clone();
            let service = service.clone();
            let runtime = thread.runtime.clone();
            // Every poll of a cancellation token locks a mutex inside it. A child token per
            // connection avoids contention.
            let served = serve_client(
                server,
                service,
                connection,
                thread,
                is_retiring.clone(),
                stop.child_token(),
            );
            connections.spawn_on(served, &runtime);
        }
    };

    tokio::select! {
        biased;
        () = stopped.cancelled() => {}
        () = follow_readiness(ready, retiring) => {}
        () = accept_all => {}
    }
    while open.join_next().await.is_some() {}
}

/// Sets `retiring` while the server has been unready for [`UNREADY_LIMIT`]. Returns when the sender
/// of `ready` is dropped.
async fn follow_readiness(mut ready: watch::Receiver<bool>, retiring: watch::Sender<bool>) {
    while ready.wait_for(|ready| !ready).await.is_ok() {
        if timeout(UNREADY_LIMIT, ready.wait_for(|ready| *ready)).await.is_err() {
            retiring.send_replace(true);
            let _ = ready.wait_for(|ready| *ready).await;
            retiring.send_replace(false);
        } else if ready.has_changed().is_err() {
            return;
        }
    }
}

async fn serve_client(
    server: Arc<HttpServer>,
    service: impl Inner,
    connection: LimitedConnection,
    thread: PortThread,
    retiring: watch::Receiver<bool>,
    stop: CancellationToken,
) {
    let (used, usage) = watch::channel(Usage::Unused);
    let jwt = ConnectionJwt::default();
    let noted = jwt.clone();
    let service = Around(thread.pacer.clone()).layer(service);
    let service = service.map_request(move |mut request: Request<Body>| {
        noted.attach(&mut request);
        let now = if request.uri().path() == SESSION_PATH { Usage::Session } else { Usage::Calls };
        used.send_if_modified(|usage| {
            let has_risen = now > *usage;
            if has_risen {
                *usage = now;
            }
            has_risen
        });
        request
    });

    let shutdown = async {
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = due(usage, retiring, jwt) => {}
        }
    };
    serve::serve_connection(server, connection, service, shutdown).await;
}

/// Resolves when a connection with this usage should be retired.
async fn due(
    mut usage: watch::Receiver<Usage>,
    mut retiring: watch::Receiver<bool>,
    jwt: ConnectionJwt,
) {
    let _ = usage.wait_for(|usage| *usage != Usage::Unused).await;
    sleep(USE_MIN).await;

    let unready = async {
        let is_retiring = retiring.wait_for(|retiring| *retiring).await.is_ok();
        if !is_retiring || *usage.borrow() == Usage::Session {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        () = unready => {}
        // Here, a connection with a session stream is retired too. The stream uses the same JWT, so
        // it is closing anyway.
        () = jwt.expired() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn connections_are_retired_during_a_long_outage_but_not_during_an_election() {
        let (ready, readiness) = watch::channel(true);
        let (retiring, is_retiring) = watch::channel(false);
        let following = tokio::spawn(follow_readiness(readiness, retiring));
        let margin = Duration::from_millis(10);
        for (is_ready, lasts, retires) in [
            (false, UNREADY_LIMIT - margin, false),
            (true, margin, false),
            (false, UNREADY_LIMIT - margin, false),
            (false, 2 * margin, true),
            (true, margin, false),
        ] {
            ready.send_replace(is_ready);
            sleep(lasts).await;
            assert_eq!(*is_retiring.borrow(), retires, "ready: {is_ready}, for {lasts:?}");
        }
        drop(ready);
        following.await.expect("it ends with the server");
    }
}
