//! Formats the errors of the JSON API, which follows the Connect RPC protocol, and the errors of
//! the operations in a `Batch` call.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderValue, Response, StatusCode};
use http_body_util::{Full, LengthLimitError};
use prost::Message;
use raftlock_proto::SESSION_REQUEST_BYTES_MAX;
use raftlock_proto::v1::BatchError;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_types::{StatusExt, pb};

/// Why a call has failed, with its HTTP status.
pub struct CallError {
    http: StatusCode,
    status: Status,
}

impl CallError {
    pub fn new(http: StatusCode, code: Code, text: String) -> CallError {
        CallError { http, status: Status::new(code, text) }
    }

    pub fn invalid(text: String) -> CallError {
        CallError::new(StatusCode::BAD_REQUEST, Code::InvalidArgument, text)
    }

    pub fn slow(limit: Duration) -> CallError {
        let text = format!("the request body was not received within {limit:?}");
        CallError::new(StatusCode::REQUEST_TIMEOUT, Code::DeadlineExceeded, text)
    }

    pub fn large() -> CallError {
        let text = format!("the request body exceeds {SESSION_REQUEST_BYTES_MAX} bytes");
        CallError::new(StatusCode::PAYLOAD_TOO_LARGE, Code::ResourceExhausted, text)
    }

    pub fn of_body(error: Box<dyn std::error::Error + Send + Sync>) -> CallError {
        if error.is::<LengthLimitError>() {
            return CallError::large();
        }
        CallError::invalid("failed to read the request body".to_owned())
    }

    pub fn status(&self) -> &Status {
        &self.status
    }

    pub fn into_http(self) -> Response<Body> {
        let mut response = Response::new(Body::new(Full::from(as_json(&self.status).to_string())));
        *response.status_mut() = self.http;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if self.http == StatusCode::METHOD_NOT_ALLOWED {
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
        }
        response
    }
}

pub fn time_over() -> Status {
    Status::deadline_exceeded("the deadline set by connect-timeout-ms was exceeded")
}

pub fn as_json(status: &Status) -> Value {
    let reason = status.get_details_error_info().map(|info| {
        let debug =
            json!({ "reason": info.reason, "domain": info.domain, "metadata": info.metadata });
        detail("google.rpc.ErrorInfo", &pb::ErrorInfo::from(info), debug)
    });
    let retry = status.get_details_retry_info().map(|info| {
        // Round up, because a client that retries too early is rejected again.
        let ms = info.retry_delay.unwrap_or_default().as_nanos().div_ceil(1_000_000);
        let debug = json!({ "retryDelay": format!("{}.{:03}s", ms / 1000, ms % 1000) });
        detail("google.rpc.RetryInfo", &pb::RetryInfo::from(info), debug)
    });

    let mut error = json!({ "code": connect_code(status.code()).0, "message": status.message() });
    if let Some(reason) = reason {
        error["details"] = [reason].into_iter().chain(retry).collect();
    }
    error
}

/// Converts a status to the error of one operation in a `Batch`, which also uses Connect's names
/// for the codes.
pub fn as_batch_error(status: &Status) -> BatchError {
    let retry =
        status.get_details_retry_info().and_then(|info| info.retry_delay).unwrap_or_default();
    let (reason, metadata) = status
        .get_details_error_info()
        .map(|info| (info.reason, info.metadata))
        .unwrap_or_default();
    BatchError {
        code: connect_code(status.code()).0.to_owned(),
        message: status.message().to_owned(),
        reason,
        retry_after_ms: retry.as_nanos().div_ceil(1_000_000) as u64,
        metadata: metadata.into_iter().collect(),
    }
}

/// The reverse of [`as_batch_error`].
pub fn of_batch_error(error: BatchError) -> Status {
    let mut codes = (Code::Cancelled as i32..=Code::Unauthenticated as i32).map(Code::from_i32);
    let code = codes.find(|code| connect_code(*code).0 == error.code).unwrap_or(Code::Unknown);
    let retry = (error.retry_after_ms > 0).then(|| Duration::from_millis(error.retry_after_ms));
    crate::leader::status::with_metadata(code, &error.reason, error.message, retry, error.metadata)
}

/// Builds one entry of an error's `details`. The content appears twice: as protobuf in `value`, for
/// generated Connect clients, and as plain JSON in `debug`, for all other clients.
fn detail(kind: &str, value: &impl Message, debug: Value) -> Value {
    json!({
        "type": kind,
        "value": BASE64_STANDARD_NO_PAD.encode(value.encode_to_vec()),
        "debug": debug
    })
}

impl From<Status> for CallError {
    fn from(status: Status) -> CallError {
        CallError { http: connect_code(status.code()).1, status }
    }
}

/// The name and the HTTP status of a code: https://connectrpc.com/docs/protocol#error-codes
fn connect_code(code: Code) -> (&'static str, StatusCode) {
    match code {
        Code::Ok | Code::Unknown => ("unknown", StatusCode::INTERNAL_SERVER_ERROR),
        Code::Cancelled => {
            ("canceled", StatusCode::from_u16(499).expect("a status has three digits"))
        }
        Code::InvalidArgument => ("invalid_argument", StatusCode::BAD_REQUEST),
        Code::DeadlineExceeded => ("deadline_exceeded", StatusCode::GATEWAY_TIMEOUT),
        Code::NotFound => ("not_found", StatusCode::NOT_FOUND),
        Code::AlreadyExists => ("already_exists", StatusCode::CONFLICT),
        Code::PermissionDenied => ("permission_denied", StatusCode::FORBIDDEN),
        Code::ResourceExhausted => ("resource_exhausted", StatusCode::TOO_MANY_REQUESTS),
        Code::FailedPrecondition => ("failed_precondition", StatusCode::BAD_REQUEST),
        Code::Aborted => ("aborted", StatusCode::CONFLICT),
        Code::OutOfRange => ("out_of_range", StatusCode::BAD_REQUEST),
        Code::Unimplemented => ("unimplemented", StatusCode::NOT_IMPLEMENTED),
        Code::Internal => ("internal", StatusCode::INTERNAL_SERVER_ERROR),
        Code::Unavailable => ("unavailable", StatusCode::SERVICE_UNAVAILABLE),
        Code::DataLoss => ("data_loss", StatusCode::INTERNAL_SERVER_ERROR),
        Code::Unauthenticated => ("unauthenticated", StatusCode::UNAUTHORIZED),
    }
}
