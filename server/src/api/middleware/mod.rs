//! Middleware for the services of a port. A step can modify the request and the response, or respond by itself.

pub mod call_metrics;
pub mod connection_jwt;
pub mod identify;
pub mod pacing;

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures_util::future::{BoxFuture, Either};
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

/// The rest of the way: further steps, and the services.
pub trait Inner:
    Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>
    + Clone
    + Send
    + 'static
{
}

impl<S> Inner for S where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>
        + Clone
        + Send
        + 'static
{
}

/// The answer of a step, or of what comes after it.
pub type StepFuture<F> = Either<BoxFuture<'static, Result<Response<Body>, Infallible>>, F>;

/// One step. [`Around`] makes it a layer.
pub trait Step: Clone {
    /// Takes one request.
    fn take<S: Inner>(&self, inner: &mut S, request: Request<Body>) -> StepFuture<S::Future>;
}

/// Puts a step around a service.
#[derive(Clone)]
pub struct Around<T>(pub T);

impl<S, T: Step> Layer<S> for Around<T> {
    type Service = Surrounded<S, T>;

    fn layer(&self, inner: S) -> Surrounded<S, T> {
        Surrounded { step: self.0.clone(), inner }
    }
}

/// A service with a step around it.
#[derive(Clone)]
pub struct Surrounded<S, T> {
    step: T,
    inner: S,
}

impl<S: Inner, T: Step> Service<Request<Body>> for Surrounded<S, T> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = StepFuture<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> StepFuture<S::Future> {
        self.step.take(&mut self.inner, request)
    }
}
