//! Authentication middleware: identifies the caller of each request before its body is read.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, ready};
use http::header::AUTHORIZATION;
use http::{Request, Response};
use raftlock_proto::{CLUSTER_ID_KEY, SHARED_CONNECTION_KEY};
use tokio::time::timeout;
use tonic::body::Body;
use tower::ServiceExt;

use crate::api::edge::Edge;
use crate::api::middleware::connection_jwt::ConnectionJwt;
use crate::api::middleware::{Inner, Step, StepFuture};
use crate::auth::{AccessDenied, Acl, Requester};
use crate::leader::status;
use crate::net::RemoteEnd;

/// The path prefix of health checks, which need no credentials.
const HEALTH: &str = "/grpc.health.v1.Health/";

/// How long a client may take to send a health check request. Without a timeout, unauthenticated
/// clients could keep any number of these calls open.
const HEALTH_LIMIT: Duration = Duration::from_secs(5);

/// Adds the [`Requester`] to each request. Rejects requests whose credentials match no principal.
#[derive(Clone)]
pub struct Identify {
    /// `None` if authorization is disabled: any client that can connect may do everything.
    pub acl: Option<Arc<Acl>>,
    pub edge: Arc<Edge>,
}

impl Step for Identify {
    fn take<S: Inner>(&self, inner: &mut S, request: Request<Body>) -> StepFuture<S::Future> {
        let requester = match &self.acl {
            None => Ok(Requester::Trusted),
            Some(_) if request.uri().path().starts_with(HEALTH) => {
                let response = timeout(HEALTH_LIMIT, inner.call(request));
                let too_late = || Ok(status::too_slow().into_http());
                return Either::Left(
                    response.map(move |response| response.unwrap_or_else(|_| too_late())).boxed(),
                );
            }
            Some(acl) => {
                match Requester::identify(acl, remote(&request), authorization(&request)) {
                    Err(AccessDenied::UnknownKey { issuer, .. }) => {
                        let acl = acl.clone();
                        let edge = self.edge.clone();
                        let inner = inner.clone();
                        let response = async move {
                            Ok(after_reload(&acl, &edge, &issuer, inner, request).await)
                        };
                        return Either::Left(response.boxed());
                    }
                    requester => requester,
                }
            }
        };

        match identified(request, requester) {
            Ok(request) => Either::Right(inner.call(request)),
            Err(denial) => {
                Either::Left(ready(Ok(status::access_denied(&denial).into_http())).boxed())
            }
        }
    }
}

/// Reloads the keys of `issuer`, and then authenticates and serves the request. Used when a JWT is
/// signed with an unknown key, which the issuer may have just published.
async fn after_reload(
    acl: &Arc<Acl>,
    edge: &Edge,
    issuer: &str,
    inner: impl Inner,
    request: Request<Body>,
) -> Response<Body> {
    let remote = remote(&request);
    let authorization = authorization(&request);
    let requester = Requester::identify_after_reload(acl, remote, authorization, issuer).await;

    match identified(request, requester) {
        Ok(request) => {
            let Ok(response) = inner.oneshot(request).await;
            response
        }
        Err(denial) => {
            let mut status = status::access_denied(&denial);
            // The key may still appear, so the client should retry. But a client that is connecting
            // for the first time retries only if it knows that it has reached a cluster. The
            // cluster ID tells it so.
            if let AccessDenied::NewKey(_) = &denial
                && let Some(cluster) = edge.cluster()
            {
                status.metadata_mut().insert(CLUSTER_ID_KEY, cluster.clone());
            }
            status.into_http()
        }
    }
}

fn identified(
    mut request: Request<Body>,
    requester: Result<Requester, AccessDenied>,
) -> Result<Request<Body>, AccessDenied> {
    ConnectionJwt::note(&request, &requester);

    // The errors below are normally sent as `UNAVAILABLE`, so that the client retries. A proxy that
    // shares one connection among its clients would take that code for a server failure, and drop
    // the connection for all of them. So on a shared connection, send the non-retryable
    // equivalents.
    let is_shared = || request.headers().contains_key(SHARED_CONNECTION_KEY);
    let requester = requester.map_err(|denial| match denial {
        AccessDenied::Expiring(why) if is_shared() => AccessDenied::Expired(why),
        AccessDenied::KeysUnavailable(why) | AccessDenied::NewKey(why) if is_shared() => {
            AccessDenied::Unknown(why)
        }
        other => other,
    })?;

    request.extensions_mut().insert(requester);
    Ok(request)
}

fn remote(request: &Request<Body>) -> RemoteEnd {
    request.extensions().get::<RemoteEnd>().cloned().unwrap_or_default()
}

fn authorization(request: &Request<Body>) -> Option<&[u8]> {
    request.headers().get(AUTHORIZATION).map(|header| header.as_bytes())
}
