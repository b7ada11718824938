//! Accepts connections, and serves HTTP/1 and HTTP/2 on them.
//!
//! Also corrects some of tonic's error responses. A content type other than gRPC gets HTTP status
//! 415, as the gRPC over HTTP/2 specification requires. An oversized message gets
//! RESOURCE_EXHAUSTED, not OUT_OF_RANGE. Invalid protobuf or invalid UTF-8 gets INVALID_ARGUMENT,
//! not INTERNAL.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, ready};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::{Status, TimeoutExpired};
use tower::ServiceExt;

use crate::api::grpc_timeout::deadline;
use crate::api::middleware::{Inner, Step, StepFuture};
use crate::api::ports::connection_limits::{Gate, HEADER_BYTES_MAX, LimitedConnection};
use crate::leader::status;
use crate::net::Listen;

/// Idle time after which a connection is pinged. With the default TTL, renewals are at most 11 s
/// apart, so a connection that carries them needs no pings.
pub const PING_INTERVAL: Duration = Duration::from_secs(12);

/// A connection that does not respond to a ping within this time is half-open, and is closed.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of headers in a request. RaftLock's clients send fewer than ten, and proxies
/// add a few. Each header takes about 100 bytes of memory until the whole request has arrived.
const HEADERS_MAX: usize = 64;

/// Pause after a connection could not be accepted, for example because the process has no file
/// descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The maximum number of streams per connection to the HTTP port, which serves probes and metrics.
/// With this value, the flow-control window that [`builder`] computes is HTTP/2's default
/// of 64 KiB.
const HTTP_STREAMS: u32 = 128;

/// How long a connection to the HTTP port may stay open, so that a client that leaks connections
/// cannot lock out health probes.
const HTTP_CONNECTION_AGE: Duration = Duration::from_secs(10);

/// The HTTP settings of a port.
pub type HttpServer = auto::Builder<TokioExecutor>;

/// Returns an HTTP server with RaftLock's limits, which allows at most `streams` streams
/// per connection.
///
/// The connection's flow-control window is sized so that ordinary load does not trigger the flood
/// protection of the h2 crate. h2 charges each small unread DATA frame up to 256 bytes (256 minus
/// its payload), and closes the connection when the charges exceed half the window. A window of
/// `2 * 256 * streams` thus lets every stream have one such frame.
pub fn builder(streams: u32) -> HttpServer {
    let mut server = HttpServer::new(TokioExecutor::new());
    // Without a timer, hyper does not limit the time for the headers of a request.
    server.http1().timer(TokioTimer::new());

    server
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .max_concurrent_streams(streams)
        // h2 can close a connection after a number of stream resets, but it counts them over the
        // connection's whole lifetime. The long-lived connection of a follower or a proxy would
        // eventually reach any limit.
        .max_local_error_reset_streams(None)
        .initial_connection_window_size(2 * 256 * streams)
        // h2 rejects larger headers without an explanation, so leave room for `Corrected` to report
        // the limit.
        .max_header_list_size(2 * HEADER_BYTES_MAX);
    server
}

/// Serves one connection until it closes. After `shutdown`, open requests complete, but no new ones
/// are accepted.
///
/// Requests run as tasks on the runtime that polls this future.
pub async fn serve_connection(
    server: Arc<HttpServer>,
    connection: LimitedConnection,
    service: impl Inner,
    shutdown: impl Future<Output = ()>,
) {
    let remote = connection.remote();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(remote.clone());

        let limit = deadline(request.headers());
        let response = service.clone().oneshot(request);
        let Some(limit) = limit else { return Either::Right(response) };
        let expired = |_| Ok(Status::cancelled(TimeoutExpired(()).to_string()).into_http());
        Either::Left(
            timeout(limit, response).map(move |response| response.unwrap_or_else(expired)).boxed(),
        )
    });

    let mut served = std::pin::pin!(server.serve_connection(TokioIo::new(connection), service));
    // This polls `shutdown` only when it has been woken, and not with every request.
    let mut shutdown = FuturesUnordered::from_iter([shutdown]);
    let result = tokio::select! {
        biased;
        result = served.as_mut() => result,
        _ = shutdown.next() => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };

    if let Err(error) = result {
        tracing::debug!(%error, "a connection failed");
    }
}

/// Serves plain HTTP/1 and HTTP/2, without gRPC, until the future is dropped. `handler` produces
/// the response to each request.
pub async fn run_http<A>(
    mut port: Box<dyn Listen>,
    gate: Arc<Gate>,
    handler: impl Fn(Parts) -> A + Clone + Send + 'static,
) where
    A: Future<Output = Response<String>> + Send + 'static,
{
    let pages = tower::service_fn(move |request: Request<Body>| {
        handler(request.into_parts().0).map(|response| Ok::<_, !>(response.map(Body::new)))
    });

    let server = Arc::new(builder(HTTP_STREAMS));
    let runtime = Handle::current();
    let mut open = JoinSet::new();
    loop {
        let connection = accept(&mut *port, &gate, &runtime).await;
        while open.try_join_next().is_some() {}
        let served =
            serve_connection(server.clone(), connection, pages.clone(), sleep(HTTP_CONNECTION_AGE));
        open.spawn(timeout(HTTP_CONNECTION_AGE + PING_TIMEOUT, served));
    }
}

/// Returns the next connection that `gate` admits. Its socket is registered with `runtime`, which
/// should serve it. Cancel safe.
pub async fn accept(
    port: &mut dyn Listen,
    gate: &Arc<Gate>,
    runtime: &Handle,
) -> LimitedConnection {
    loop {
        let mut accepted = port.accept().map_ok(|(stream, remote)| gate.admit(stream, remote));
        let accepted = std::future::poll_fn(|context| {
            let _entered = runtime.enter();
            accepted.poll_unpin(context)
        });
        match accepted.await {
            Ok(Some(connection)) => return connection,
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// The middleware that corrects tonic's error responses, as described in the module documentation.
#[derive(Clone, Copy)]
pub struct Corrected;

impl Step for Corrected {
    fn take<S: Inner>(&self, inner: &mut S, mut request: Request<Body>) -> StepFuture<S::Future> {
        // Some clients accept compressed responses by default. Compression costs more than it
        // saves, so use it only for clients that also compress their requests.
        if !request.headers().contains_key("grpc-encoding") {
            request.headers_mut().remove("grpc-accept-encoding");
        }

        if !is_grpc(request.headers()) {
            return Either::Left(ready(Ok(no_grpc())).boxed());
        }

        let bytes: usize =
            request.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        // HTTP/1 has only the limit on unanswered bytes in `connection_limits.rs`.
        let is_large = request.version() == Version::HTTP_2 && bytes > HEADER_BYTES_MAX as usize;
        if request.headers().len() > HEADERS_MAX || is_large {
            return Either::Left(
                ready(Ok(status::too_many_headers(HEADERS_MAX, HEADER_BYTES_MAX).into_http()))
                    .boxed(),
            );
        }

        Either::Left(inner.call(request).map_ok(corrected).boxed())
    }
}

/// Whether the content type is `application/grpc`, optionally followed by `+proto` or `;…`.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let after = kind.strip_prefix("application/grpc");
    after.is_some_and(|after| after.is_empty() || after.starts_with(['+', ';']))
}

fn no_grpc() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
    response
}

/// The prefixes of tonic's error messages for a malformed request, percent-encoded as in the
/// `grpc-message` header.
const MALFORMED_PREFIXES: [&str; 3] = [
    "failed%20to%20decode%20Protobuf",
    "Error%20decompressing",
    "protocol%20error:%20received%20message%20with%20invalid%20compression",
];

fn corrected(mut response: Response<Body>) -> Response<Body> {
    let headers = response.headers_mut();
    let text =
        |name: &str| headers.get(name).and_then(|text| text.to_str().ok()).unwrap_or_default();
    let code = text("grpc-status");
    let message = text("grpc-message");

    let better = match code {
        "11" => status::too_large(),
        "8" if message.starts_with("Error%20decompressing") => status::too_large(),
        "13" if MALFORMED_PREFIXES.iter().any(|start| message.starts_with(start)) => {
            status::invalid(
                "the request is not a valid protobuf message for this method, or contains a string that is not UTF-8",
            )
        }
        _ => return response,
    };

    // This fails only for text that is invalid in a header, which percent-encoding rules out.
    let _ = better.add_header(headers);
    response
}
