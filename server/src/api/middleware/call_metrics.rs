//! Metrics of unary calls: counts by method and status code, and latency.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use futures_util::FutureExt;
use futures_util::future::Either;
use http::{Request, Response, StatusCode};
use raftlock_proto::limits::{NAME_BYTES_MAX, OWNER_BYTES_MAX};
use tokio::time::Instant;
use tonic::Code;
use tonic::body::Body;

use crate::api::middleware::{Inner, Step, StepFuture};
use crate::system::histogram::Histogram;

/// The method labels of the metrics. Clients can send arbitrary method names, so all remaining
/// methods count as `other`.
const METHODS: [&str; 9] =
    ["Lock", "Unlock", "Renew", "Annotate", "Revoke", "GetLock", "ListLocks", "History", "other"];

/// The names of the gRPC status codes, indexed by number.
const CODES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// Statistics of the unary calls since the server started.
#[derive(Debug, Default)]
pub struct CallCounts([MethodCounts; METHODS.len()]);

#[derive(Debug, Default)]
struct MethodCounts {
    times: Histogram,
    codes: [AtomicU64; CODES.len()],
}

impl CallCounts {
    /// Starts timing a call. The call counts as canceled unless its `code` is set.
    pub(crate) fn begin(self: &Arc<Self>, method: &str) -> RunningCall {
        let method = METHODS.iter().position(|known| *known == method).unwrap_or(METHODS.len() - 1);
        let subject = tracing::enabled!(tracing::Level::DEBUG).then(CallSubject::default);
        RunningCall {
            counts: self.clone(),
            method,
            subject,
            began: Instant::now(),
            code: Code::Cancelled,
        }
    }

    /// The latency histogram of each method.
    pub fn times(&self) -> impl Iterator<Item = (&'static str, &Histogram)> {
        METHODS.into_iter().zip(&self.0).map(|(method, counts)| (method, &counts.times))
    }

    /// The number of calls by method and status code. Omits error codes that have not occurred.
    pub fn codes(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        METHODS.into_iter().zip(&self.0).flat_map(|(method, counts)| {
            let codes = CODES.into_iter().zip(&counts.codes);
            let codes =
                codes.map(move |(code, count)| (method, code, count.load(Ordering::Relaxed)));
            codes.filter(|(_, code, count)| *count > 0 || *code == "OK")
        })
    }
}

/// The middleware that counts and times unary calls.
#[derive(Clone)]
pub struct CountCalls(pub Arc<CallCounts>);

impl Step for CountCalls {
    fn take<S: Inner>(&self, inner: &mut S, mut request: Request<Body>) -> StepFuture<S::Future> {
        let name = request.uri().path().strip_prefix("/raftlock.v1.RaftLock/");
        if matches!(name, Some("Session" | "Watch")) {
            return Either::Right(inner.call(request));
        }
        if name == Some("Batch") {
            // The handler counts each operation of the batch as a separate call.
            request.extensions_mut().insert(self.0.clone());
            return Either::Right(inner.call(request));
        }

        let mut call = self.0.begin(name.unwrap_or_default());
        if let Some(subject) = &call.subject {
            request.extensions_mut().insert(subject.clone());
        }

        let response = inner.call(request);
        Either::Left(
            async move {
                let Ok(response) = response.await;
                call.note_response(&response);
                Ok(response)
            }
            .boxed(),
        )
    }
}

/// A call's lock name and owner, for its log line. The handler sets them, because the middleware
/// does not decode requests.
#[derive(Clone, Default)]
pub(crate) struct CallSubject(Arc<OnceLock<[String; 2]>>);

impl CallSubject {
    /// The values have not been validated yet, so this truncates them.
    pub fn set(subject: Option<&CallSubject>, name: &str, owner: &str) {
        let Some(CallSubject(subject)) = subject else { return };
        let truncated = |text: &str, max| text[..text.floor_char_boundary(max)].to_owned();
        subject
            .get_or_init(|| [truncated(name, NAME_BYTES_MAX), truncated(owner, OWNER_BYTES_MAX)]);
    }
}

/// A call in progress. It is recorded on drop, when the call completes or its client disconnects.
pub(crate) struct RunningCall {
    counts: Arc<CallCounts>,
    method: usize,
    began: Instant,
    pub code: Code,
    /// `None` unless calls are logged.
    pub subject: Option<CallSubject>,
}

impl RunningCall {
    fn note_response(&mut self, response: &Response<Body>) {
        self.code = match response.headers().get("grpc-status") {
            Some(code) => Code::from_bytes(code.as_bytes()),
            // A successful call sends its status in the trailers, not in the headers.
            None if response.status() == StatusCode::OK => Code::Ok,
            None => Code::Unknown,
        };
    }
}

impl Drop for RunningCall {
    fn drop(&mut self) {
        let counts = &self.counts.0[self.method];
        let elapsed = self.began.elapsed();
        let subject = self.subject.as_ref().and_then(|subject| subject.0.get());
        tracing::debug!(
            method = METHODS[self.method],
            code = CODES[self.code as usize],
            ?elapsed,
            name = subject.map(|[name, _]| name),
            owner = subject.map(|[_, owner]| owner).filter(|owner| !owner.is_empty()),
            "call finished"
        );

        counts.times.record(elapsed);
        counts.codes[self.code as usize].fetch_add(1, Ordering::Relaxed);
    }
}
