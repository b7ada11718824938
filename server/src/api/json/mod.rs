//! The JSON API, for clients without gRPC:
//! `curl --json '{"resourceId":"job"}' localhost:50051/raftlock.v1.RaftLock/GetLock`.
//!
//! This is the [Connect protocol](https://connectrpc.com/docs/protocol) for unary and
//! server-streaming methods, with JSON or protobuf in the body, over HTTP/1.1 and HTTP/2. Each
//! request is translated to the equivalent gRPC request, and then passes through the same
//! middleware and services.

mod codec;
mod error;
mod fast_path;
mod streaming;

use std::io::Read;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flate2::read::GzDecoder;
use futures_util::FutureExt;
use futures_util::future::Either;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HOST, ORIGIN};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode, Version};
use http_body_util::{BodyExt, Full, Limited};
use raftlock_proto::{CLUSTER_ID_KEY, SESSION_REQUEST_BYTES_MAX};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::ServiceExt;

pub use self::codec::fields;
use self::codec::{ContentKind, FRAME_HEAD, framed, unframed};
use self::error::CallError;
pub use self::error::{as_batch_error, of_batch_error};
use crate::api::middleware::{Inner, Step, StepFuture};
use crate::api::ports::serve::is_grpc;
use crate::net::RemoteEnd;

/// Domain suffixes that an attacker cannot register. They are used for the local host, the local
/// network, Docker and Kubernetes (<https://www.iana.org/assignments/special-use-domain-names>;
/// ICANN reserved `internal` in 2024).
const PRIVATE_SUFFIXES: [&str; 4] = [".localhost", ".local", ".internal", ".svc"];

/// How long a client may take to send a request body, which is only kilobytes in size.
const BODY_LIMIT: Duration = Duration::from_secs(5);

/// The middleware that handles all non-gRPC requests.
#[derive(Clone)]
pub struct Json {
    /// The host name that this server advertises to clients.
    pub advertised: Arc<str>,
}

impl Step for Json {
    fn take<S: Inner>(&self, inner: &mut S, request: Request<Body>) -> StepFuture<S::Future> {
        // gRPC requests skip `check_origin`, which keeps web pages out. A page could fake the gRPC
        // content type, so also require HTTP/2, which browsers never use without TLS.
        if is_grpc(request.headers()) && request.version() == Version::HTTP_2 {
            return Either::Right(inner.call(request));
        }

        let advertised = self.advertised.clone();
        let inner = inner.clone();
        // If the client disconnects, the HTTP server drops this future, which cancels the call and
        // any wait for a lock.
        let response = async move {
            let (head, body) = request.into_parts();
            Ok(match ContentKind::of(&head) {
                Ok(kind) => translate_call(&advertised, inner, kind, head, body)
                    .await
                    .unwrap_or_else(|error| failure(kind, error)),
                Err(error) => error.into_http(),
            })
        };
        Either::Left(response.boxed())
    }
}

async fn translate_call(
    advertised: &str,
    inner: impl Inner,
    kind: ContentKind,
    mut head: Parts,
    body: Body,
) -> Result<Response<Body>, CallError> {
    check_origin(&head, advertised)?;
    let method = kind.method(head.uri.path())?;
    let time = time_limit(&head)?;

    let body = Limited::new(body, SESSION_REQUEST_BYTES_MAX).collect();
    let body = timeout(BODY_LIMIT, body).await.map_err(|_| CallError::slow(BODY_LIMIT))?;
    let body = body.map_err(CallError::of_body)?.to_bytes();
    let message = match kind {
        ContentKind::Bare(_) => uncompressed(head.headers.remove(CONTENT_ENCODING), body)?,
        ContentKind::Enveloped(_) => {
            only_message(head.headers.remove("connect-content-encoding"), body)?
        }
    };
    let message = kind.codec().decode(&method, message)?;

    head.headers.remove(CONTENT_LENGTH);
    // The gRPC response is decoded below, so it must not be compressed.
    head.headers.remove("grpc-accept-encoding");
    head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let call = inner.oneshot(Request::from_parts(head, Body::new(Full::new(framed(0, &message)))));

    let mut cluster = None;
    let called = async {
        let Ok(response) = call.await;
        let (head, body) = response.into_parts();
        cluster = head.headers.get(CLUSTER_ID_KEY).cloned();
        if let Some(status) = Status::from_header_map(&head.headers) {
            return Err(status);
        }

        if method.is_server_streaming() {
            return Ok(streaming::of(kind, method, body, time));
        }

        let body = body.collect().await?;
        if let Some(status) = body.trailers().and_then(Status::from_header_map)
            && status.code() != Code::Ok
        {
            return Err(status);
        }

        let message =
            kind.codec().encode(&method, body.to_bytes().get(FRAME_HEAD..).unwrap_or_default());
        let mut response = Response::new(Body::new(Full::from(message)));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind.name()));
        Ok(response)
    };

    let response = timeout(time, called).await.unwrap_or_else(|_| Err(error::time_over()));
    let mut response = response.unwrap_or_else(|status| failure(kind, status.into()));
    if let Some(cluster) = cluster {
        response.headers_mut().append(HeaderName::from_static(CLUSTER_ID_KEY), cluster);
    }
    Ok(response)
}

fn failure(kind: ContentKind, error: CallError) -> Response<Body> {
    match kind {
        ContentKind::Bare(_) => error.into_http(),
        ContentKind::Enveloped(_) => streaming::failed(kind, error.status()),
    }
}

/// Takes the request of a server-streaming call out of its envelope.
fn only_message(encoding: Option<HeaderValue>, body: Bytes) -> Result<Bytes, CallError> {
    const COMPRESSED: u8 = 1;
    let flags = body.first().copied();
    let mut rest = BytesMut::from(body);
    let message = unframed(&mut rest);

    match (flags, message) {
        (Some(0), Some(message)) if rest.is_empty() => Ok(message.freeze()),
        (Some(COMPRESSED), Some(message)) if rest.is_empty() && encoding.is_some() => {
            uncompressed(encoding, message.freeze())
        }
        _ => Err(CallError::invalid(
            "the request body must be exactly one Connect envelope, with connect-content-encoding if it is compressed; \
             to send plain JSON, use application/json"
                .to_owned(),
        )),
    }
}

/// Decompresses a request body. Some Connect clients compress every request.
fn uncompressed(encoding: Option<HeaderValue>, body: Bytes) -> Result<Bytes, CallError> {
    let encoding =
        encoding.as_ref().map_or("identity", |encoding| encoding.to_str().unwrap_or("?"));
    match encoding.to_ascii_lowercase().as_str() {
        "identity" => Ok(body),
        "gzip" if body.is_empty() => Ok(body),
        "gzip" => {
            let mut whole = Vec::new();
            // Read one byte past the limit to detect an oversized body.
            let limit = SESSION_REQUEST_BYTES_MAX as u64 + 1;
            let read = GzDecoder::new(&*body).take(limit).read_to_end(&mut whole);
            read.map_err(|error| {
                CallError::invalid(format!("the request body is not valid gzip: {error}"))
            })?;
            if whole.len() as u64 == limit { Err(CallError::large()) } else { Ok(whole.into()) }
        }
        _ => {
            let text =
                format!("content-encoding {encoding:?} is not supported: use gzip or identity");
            Err(CallError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, Code::Unimplemented, text))
        }
    }
}

/// Rejects requests from browsers. Otherwise a web page that is open on this machine could release
/// locks through 127.0.0.1.
///
/// The first check is for the `origin` header, which browsers add. The second prevents DNS
/// rebinding, in which an attacker points the page's own host name at this server, so that the page
/// can also read the responses. The request's host name must therefore be one that an attacker
/// cannot control. TLS connections skip the second check, because the server's certificate would
/// not match the attacker's name.
fn check_origin(head: &Parts, advertised: &str) -> Result<(), CallError> {
    let forbidden = |text| Err(CallError::new(StatusCode::FORBIDDEN, Code::PermissionDenied, text));
    if head.headers.contains_key(ORIGIN) {
        return forbidden(
            "browser requests are not allowed: the request has an `origin` header".to_owned(),
        );
    }
    if head.extensions.get::<RemoteEnd>().is_some_and(|remote| remote.certificate.get().is_some()) {
        return Ok(());
    }

    let header = || head.headers.get(HOST).and_then(|host| host.to_str().ok());
    let authority = head
        .uri
        .authority()
        .map(|authority| authority.as_str())
        .or_else(header)
        .unwrap_or_default();
    let host =
        authority.parse::<http::uri::Authority>().map(|authority| authority.host().to_owned());
    let host = host.unwrap_or_default();

    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    // A name without a dot belongs to this machine or its local network.
    let is_single_label = !host.is_empty() && !host.contains('.');
    let is_local = is_single_label
        || PRIVATE_SUFFIXES.iter().any(|end| host.to_ascii_lowercase().ends_with(end));
    if is_address || is_local || host.eq_ignore_ascii_case(advertised) {
        return Ok(());
    }
    forbidden(format!(
        "host {host:?} does not match this server: use its IP address or {advertised:?} (set by \
         `--advertise`). A proxy must send one of these in the `host` header"
    ))
}

/// Parses the client's timeout from the `connect-timeout-ms` header.
fn time_limit(head: &Parts) -> Result<Duration, CallError> {
    let Some(text) = head.headers.get("connect-timeout-ms") else { return Ok(Duration::MAX) };
    // The protocol allows at most ten digits.
    let ms = text.to_str().ok().filter(|text| text.len() <= 10).and_then(|text| text.parse().ok());
    ms.map(Duration::from_millis).ok_or_else(|| {
        CallError::invalid(
            "connect-timeout-ms must be a number of milliseconds with at most 10 digits".to_owned(),
        )
    })
}
