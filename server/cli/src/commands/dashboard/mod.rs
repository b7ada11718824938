//! `raftlock dashboard`: serves the dashboard to a local browser.
//!
//! The browser calls this process, which calls the cluster with the credentials of the user who
//! started it. So all other callers must be kept out:
//!
//! | Threat | Defense |
//! |---|---|
//! | Other machines | The listener is on loopback only |
//! | Other users of this machine | Each call needs an access key, which is generated at startup |
//! | Key leaks in logs or screenshots | The key is in the URL fragment, which browsers never send and `page.js` removes |
//! | Cross-site requests | A call must be JSON, have an `authorization` header, and come from the dashboard's origin |
//! | DNS rebinding | `host` must be `127.0.0.1`, `[::1]` or `localhost`. Any port is allowed, for tunnels |
//! | HTML in lock names or metadata | Both are rendered as text, and `content-security-policy` blocks all other scripts |

mod api;
mod headline;
mod lock_history;
mod quotas;

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST, ORIGIN};
use http::{HeaderMap, HeaderName, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use subtle::ConstantTimeEq;
use tokio::net::TcpListener;

use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::output::print;
use api::DashboardApi;

const EXAMPLES: &str = "Examples:
  # Serve the dashboard for a cluster
  raftlock dashboard --endpoints n1:50051,n2:50051,n3:50051
  # Serve a read-only dashboard on a fixed port
  raftlock dashboard --read-only --page-port 29100";

/// Inspect and revoke locks in a web dashboard.
///
/// Serves a dashboard that shows holders, waiters, deadlocks and cluster health, and prints its
/// URL. The dashboard listens on loopback only. The URL contains an access key: anyone on this
/// machine who has the URL can act with your permissions. Press Ctrl-C to stop.
///
/// For remote access, start the dashboard on HOST with --page-port 29100, and run
/// `ssh -L 8080:127.0.0.1:29100 HOST` on your own machine. Then open the printed URL, replacing the
/// port with 8080. `kubectl port-forward` works the same way.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Local port to serve the dashboard on. Default: any free port.
    #[arg(long, value_name = "PORT", default_value = "0", hide_default_value = true)]
    page_port: u16,
    /// Disable revoking locks from the dashboard.
    #[arg(long)]
    read_only: bool,
}

/// The maximum number of concurrent connections. A browser opens six, so this is enough for
/// several tabs.
const CONNECTIONS_MAX: usize = 64;

/// The maximum size of a request body. Lock names and revocation reasons are much shorter.
const REQUEST_BYTES_MAX: usize = 16 << 10;

/// How long a request may take to arrive.
const REQUEST_LIMIT: Duration = Duration::from_secs(10);

/// Security headers: the dashboard cannot load external resources, run injected scripts, or be
/// embedded in another site.
const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

/// The script, styles and API method that `raftlock demo --page` adds to the dashboard.
pub struct PageAddition<'a> {
    /// Appended to `page.js`, so it can use everything that `page.js` defines.
    pub script: &'static str,
    pub style: &'static str,
    /// Handles the API method `demo`.
    pub handler: &'a dyn Fn(&Value) -> Result<Value, Failure>,
}

/// Serves the dashboard until a signal terminates the process.
pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    if args.page_port == 0 && crate::args::env::source("port").as_deref() == Some("--port") {
        print::aside(
            "note: --port selects the server to connect to; to choose the dashboard's port, use --page-port",
        );
    }
    serve(args.page_port, DashboardApi { target, read_only: args.read_only }, None).await
}

/// Serves the dashboard with `addition`, until the future is dropped.
pub async fn serve_with(
    addition: PageAddition<'_>,
    port: u16,
    target: &Target,
) -> Result<(), Failure> {
    serve(port, DashboardApi { target, read_only: false }, Some(addition)).await
}

async fn serve(
    port: u16,
    api: DashboardApi<'_>,
    addition: Option<PageAddition<'_>>,
) -> Result<(), Failure> {
    let failed = |error: std::io::Error| Failure::Other(format!("--page-port {port}: {error}"));
    let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {
            TcpListener::bind((Ipv6Addr::LOCALHOST, port)).await
        }
        listener => listener,
    };
    let listener = listener.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;

    let key: String = rand::random::<[u8; 24]>().iter().map(|byte| format!("{byte:02x}")).collect();
    print::line(match addition {
        Some(_) => "Started three servers and three workers. Open this URL in your browser:",
        None => {
            "Open this URL in your browser. Keep it private: it grants access with your permissions."
        }
    })?;
    print::line(format_args!("  http://{address}/#key={key}"))?;
    print::line("Press Ctrl-C to stop.")?;

    let dashboard = DashboardServer { key, api, addition };
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                let Ok((stream, _)) = accepted else { continue };
                let service = service_fn(|request| dashboard.handle(request));
                let mut server = http1::Builder::new();
                server.timer(TokioTimer::new()).header_read_timeout(REQUEST_LIMIT);
                connections.push(server.serve_connection(TokioIo::new(stream), service));
            }
            Some(_) = connections.next() => {}
        }
    }
}

/// The dashboard's HTTP handler, with the access key that API calls must present.
struct DashboardServer<'a> {
    key: String,
    api: DashboardApi<'a>,
    addition: Option<PageAddition<'a>>,
}

impl DashboardServer<'_> {
    async fn handle(&self, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, !> {
        let (status, content_type, body) = match *request.method() {
            Method::GET if is_loopback_host(request.headers()) => {
                file(request.uri().path(), self.addition.as_ref())
            }
            Method::GET => text_error(
                StatusCode::MISDIRECTED_REQUEST,
                "unexpected Host header; open the URL that raftlock printed",
            ),
            _ => {
                let (status, response) = self.call(request).await;
                (status, "application/json", response.to_string())
            }
        };

        let mut response = Response::new(Full::new(Bytes::from(body)));
        *response.status_mut() = status;
        for (name, value) in HEADERS.into_iter().chain([("content-type", content_type)]) {
            response
                .headers_mut()
                .insert(HeaderName::from_static(name), value.parse().expect("ASCII"));
        }
        Ok(response)
    }

    /// Authenticates and executes one API call.
    async fn call(&self, request: Request<Incoming>) -> (StatusCode, Value) {
        let reject = |status, code: &str, message: &str| {
            (status, json!({ "code": code, "message": message }))
        };

        let headers = request.headers();
        let is_json = headers.get(CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
        let passes_csrf_checks = request.method() == Method::POST
            && is_json
            && is_loopback_host(headers)
            && is_same_origin(headers);
        if !passes_csrf_checks {
            return reject(
                StatusCode::FORBIDDEN,
                "foreign",
                "the request did not come from the dashboard",
            );
        }

        let shown = headers.get(AUTHORIZATION).map_or(&b""[..], |shown| shown.as_bytes());
        // Compare in constant time, so that timing does not reveal how much of a key is correct.
        if shown.ct_ne(format!("Bearer {}", self.key).as_bytes()).into() {
            return reject(StatusCode::UNAUTHORIZED, "key", "invalid access key");
        }

        let path = request.uri().path().to_owned();
        let body = Limited::new(request.into_body(), REQUEST_BYTES_MAX).collect();
        let Ok(Ok(body)) = tokio::time::timeout(REQUEST_LIMIT, body).await else {
            return reject(
                StatusCode::BAD_REQUEST,
                "body",
                "the request body is too large or timed out",
            );
        };
        let Ok(params) = serde_json::from_slice(&body.to_bytes()) else {
            return reject(StatusCode::BAD_REQUEST, "body", "the request body is not valid JSON");
        };

        let response = match (path.strip_prefix("/api/").unwrap_or_default(), &self.addition) {
            ("demo", Some(addition)) => Some((addition.handler)(&params)),
            (call, _) => self.api.handle(call, &params).await,
        };
        match response {
            Some(Ok(response)) => (StatusCode::OK, response),
            Some(Err(failure)) => {
                let (status, code) = match failure {
                    Failure::NotAllowed(_) => (StatusCode::FORBIDDEN, "permission_denied"),
                    Failure::NoLeader(_) => (StatusCode::BAD_GATEWAY, "unavailable"),
                    _ => (StatusCode::BAD_REQUEST, "refused"),
                };
                reject(status, code, &failure.to_string())
            }
            None => reject(StatusCode::NOT_FOUND, "not_found", "unknown API method"),
        }
    }
}

/// Whether the `host` header names the loopback interface. In a DNS rebinding attack, the header
/// contains the attacker's domain, so checking the name is enough, and any port is allowed.
fn is_loopback_host(headers: &HeaderMap) -> bool {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let is_port =
        |rest: &str| rest.strip_prefix(':').is_some_and(|port| port.parse::<u16>().is_ok());
    let mut rests =
        ["127.0.0.1", "[::1]", "localhost"].into_iter().filter_map(|name| host.strip_prefix(name));
    rests.any(|rest| rest.is_empty() || is_port(rest))
}

/// Returns false for a cross-origin request.
fn is_same_origin(headers: &HeaderMap) -> bool {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    headers.get(ORIGIN).is_none_or(|origin| origin == format!("http://{host}").as_str())
        && headers.get("sec-fetch-site").is_none_or(|site| site == "same-origin")
}

fn file(path: &str, addition: Option<&PageAddition<'_>>) -> (StatusCode, &'static str, String) {
    let (script, style) = addition.map_or(("", ""), |addition| (addition.script, addition.style));
    let (kind, parts) = match path {
        "/" => ("text/html; charset=utf-8", [include_str!("page.html"), ""]),
        "/page.css" => ("text/css; charset=utf-8", [include_str!("page.css"), style]),
        "/page.js" => ("text/javascript; charset=utf-8", [include_str!("page.js"), script]),
        _ => return text_error(StatusCode::NOT_FOUND, "not found"),
    };
    (StatusCode::OK, kind, parts.concat())
}

fn text_error(status: StatusCode, why: &str) -> (StatusCode, &'static str, String) {
    (status, "text/plain; charset=utf-8", why.to_owned())
}
