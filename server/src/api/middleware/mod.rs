//! Middleware for the services of a port. Each [`Step`] can modify the request and the response, or
//! respond by itself.
//!
//! ```text
//! pacing          limits how long client requests occupy a thread, so that they cannot stall Raft
//! lane            classifies requests for `pacing`
//! identify        authenticates the caller of each request
//! connection_jwt  tracks a connection's latest JWT, so that the connection closes when the JWT expires
//! single_server   warns a client with several addresses that this server is a cluster by itself
//! call_metrics    counts and times unary calls
//! ```

pub mod call_metrics;
pub mod connection_jwt;
pub mod identify;
mod lane;
pub mod pacing;
pub mod single_server;

use std::task::{Context, Poll};

use futures_util::future::{BoxFuture, Either};
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

/// The service that a step wraps: any further steps, and then the gRPC services.
pub trait Inner:
    Service<Request<Body>, Response = Response<Body>, Error = !, Future: Send + 'static>
    + Clone
    + Send
    + 'static
{
}

impl<S> Inner for S where
    S: Service<Request<Body>, Response = Response<Body>, Error = !, Future: Send + 'static>
        + Clone
        + Send
        + 'static
{
}

/// A future response, from either the step itself (`Left`) or the inner service (`Right`).
pub type StepFuture<F> = Either<BoxFuture<'static, Result<Response<Body>, !>>, F>;

/// One piece of middleware. [`Around`] turns it into a tower [`Layer`].
pub trait Step: Clone {
    /// Handles one request, usually by passing it to `inner`.
    fn take<S: Inner>(&self, inner: &mut S, request: Request<Body>) -> StepFuture<S::Future>;
}

/// A layer that wraps a service in a step.
#[derive(Clone)]
pub struct Around<T>(pub T);

impl<S, T: Step> Layer<S> for Around<T> {
    type Service = Surrounded<S, T>;

    fn layer(&self, inner: S) -> Surrounded<S, T> {
        Surrounded { step: self.0.clone(), inner }
    }
}

/// A service that is wrapped in a step.
#[derive(Clone)]
pub struct Surrounded<S, T> {
    step: T,
    inner: S,
}

impl<S: Inner, T: Step> Service<Request<Body>> for Surrounded<S, T> {
    type Response = Response<Body>;
    type Error = !;
    type Future = StepFuture<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> StepFuture<S::Future> {
        self.step.take(&mut self.inner, request)
    }
}
