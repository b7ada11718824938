//! One connection to one server, the credentials of a call, and what a failed call means.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use raftlock::auth_token::{TOKEN_BYTES_MAX, is_this_machine};
use raftlock::environment::{ClientEnvironment, ConnectTarget, DIAL_LIMIT};
use raftlock_proto::v1::SessionRequest;
use raftlock_proto::{NO_SINGLE_SERVER_KEY, SHARED_CONNECTION_KEY, reason};
use tokio::time::timeout;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Response, Status};
use tonic_types::StatusExt;

use super::batch::Batcher;
use crate::rejection::Rejection;

/// How long one server may take to respond before the call is retried.
pub const ATTEMPT_LIMIT: Duration = Duration::from_secs(2);

/// The interval and the timeout of HTTP/2 pings.
const PING: Duration = Duration::from_secs(5);

/// The `authorization` header of [`Credentials::invented`].
const INVENTED_HEADER: &str = "invented";

pub type LockClient = Arc<Batcher>;

/// The identity under which a call is made.
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum Credentials {
    /// The gateway's own certificate or auth token, if it has one.
    Gateway,
    /// The `authorization` header for a Redis client's password.
    Client(AsciiMetadataValue),
}

impl Credentials {
    pub fn password(password: &[u8]) -> Result<Credentials, Rejection> {
        let token = str::from_utf8(password).ok().map(str::trim);
        let token = token.filter(|token| (1..=TOKEN_BYTES_MAX).contains(&token.len()));
        token
            .and_then(|token| header(&format!("Bearer {token}")))
            .map(Credentials::Client)
            .ok_or_else(|| {
                Rejection::NoAuth(
                    "the password must be an auth token from the servers' ACL file".to_owned(),
                )
            })
    }

    /// Invalid credentials that only a server without an ACL file accepts. Unlike a wrong auth
    /// token, they are not audit-logged.
    pub fn invented() -> Credentials {
        Credentials::Client(AsciiMetadataValue::from_static(INVENTED_HEADER))
    }
}

fn header(text: &str) -> Option<AsciiMetadataValue> {
    let mut header: AsciiMetadataValue = text.parse().ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// Why one attempt of a call failed.
pub enum Miss {
    /// The server did not execute the call. Another server may.
    NotExecuted(String),
    /// The leader is overloaded, and did not execute the call. No other server would.
    Busy(String),
    /// The server may have executed the call, or may still do so.
    Unknown(String),
    /// A retry would not help.
    Rejected(Rejection),
}

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("the server accepts any password, because it has no ACL file")]
    NoAclFile,
    #[error("{0}")]
    Failed(String),
}

/// Opens connections.
pub struct Dialer {
    pub environment: ClientEnvironment,
    pub has_tls: bool,
    /// Whether other machines can reach the gateway. If so, every client needs a password, which
    /// the servers must check.
    pub is_public: bool,
}

pub struct Link {
    pub target: ConnectTarget,
    client: LockClient,
    /// The gateway's auth token, as it was when the connection was opened.
    own_token: Option<AsciiMetadataValue>,
    /// Whether the connection is safe from eavesdropping: it uses TLS or stays on this machine.
    is_confidential: bool,
}

impl Dialer {
    /// Connects to `target`. A public gateway also checks that the server has an ACL file. Turning
    /// off authorization takes a server restart, so one check per connection is enough.
    pub async fn dial(&self, target: &ConnectTarget) -> Result<Link, DialError> {
        let own_token = self.own_token(target).await?;
        let open = async {
            raftlock::channel((self.environment.dial)(target.clone()).await?, target, None, PING)
                .await
        };
        let channel = timeout(DIAL_LIMIT, open).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let channel = channel.map_err(|error| DialError::Failed(error.to_string()))?;

        let is_confidential = self.has_tls || is_this_machine(&target.address);
        let client = Arc::new(Batcher::new(channel, ATTEMPT_LIMIT));
        let link = Link { target: target.clone(), client, own_token, is_confidential };
        if !self.is_public {
            return Ok(link);
        }

        match self.attempt(&link, &Credentials::invented(), (), greet).await {
            Err(Miss::Rejected(Rejection::NoAuth(_))) => Ok(link),
            Ok(_) => Err(DialError::NoAclFile),
            Err(Miss::Rejected(rejection)) => Err(DialError::Failed(rejection.to_string())),
            Err(Miss::NotExecuted(why) | Miss::Busy(why) | Miss::Unknown(why)) => {
                Err(DialError::Failed(why))
            }
        }
    }

    /// The `authorization` header for the gateway's own auth token. A token file is reread on
    /// each call.
    async fn own_token(
        &self,
        target: &ConnectTarget,
    ) -> Result<Option<AsciiMetadataValue>, DialError> {
        let Some(token) = &self.environment.auth_token else { return Ok(None) };
        let text = token
            .header(&target.address)
            .await
            .map_err(|error| DialError::Failed(error.to_string()))?;
        header(&text).map(Some).ok_or_else(|| {
            DialError::Failed("the auth token contains invalid characters".to_owned())
        })
    }

    /// Makes a call once.
    pub async fn attempt<Q, A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        link: &Link,
        credentials: &Credentials,
        message: Q,
        send: impl Fn(LockClient, Request<Q>) -> F,
    ) -> Result<Response<A>, Miss> {
        let authorization = match credentials {
            // The client has sent no password. Reject the call here, because servers with an
            // [anonymous] principal would allow it.
            Credentials::Gateway if self.is_public => {
                return Err(Miss::Rejected(Rejection::NoAuth(
                    "Authentication required.".to_owned(),
                )));
            }
            Credentials::Gateway => link.own_token.clone(),
            Credentials::Client(header) if link.is_confidential => Some(header.clone()),
            Credentials::Client(_) => {
                let why = "cannot send a password to a remote server without TLS; start `raftlock redis` with --tls";
                return Err(Miss::Rejected(Rejection::Refused(why.to_owned())));
            }
        };

        let mut request = Request::new(message);
        request.set_timeout(ATTEMPT_LIMIT);
        if let Some(header) = authorization {
            request.metadata_mut().insert("authorization", header);
        }
        if let Credentials::Client(_) = credentials {
            request
                .metadata_mut()
                .insert(SHARED_CONNECTION_KEY, AsciiMetadataValue::from_static("1"));
        }

        let miss = match timeout(ATTEMPT_LIMIT, send(link.client.clone(), request)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(status)) => classify(&status),
            Err(_) => Miss::Unknown(format!("no response within {ATTEMPT_LIMIT:?}")),
        };
        if matches!(miss, Miss::Rejected(Rejection::NoAuth(_)))
            && matches!(credentials, Credentials::Gateway)
            && self.own_token(&link.target).await.is_ok_and(|token| token != link.own_token)
        {
            return Err(Miss::Unknown("the gateway's auth token was replaced".to_owned()));
        }
        Err(miss)
    }
}

/// Probes a server by opening an empty session stream, which needs valid credentials but no
/// permission. The response headers contain the cluster ID and, if the server is a follower, the
/// leader's address.
pub async fn greet(client: LockClient, request: Request<()>) -> Result<Response<()>, Status> {
    Ok(client.grpc().session(request.map(|()| stream::empty::<SessionRequest>())).await?.map(drop))
}

/// Returns the server's cluster ID if it is a cluster by itself.
pub async fn ask_if_single(
    client: LockClient,
    mut request: Request<()>,
) -> Result<Response<Option<String>>, Status> {
    request.metadata_mut().insert(NO_SINGLE_SERVER_KEY, AsciiMetadataValue::from_static("1"));
    let Err(status) = greet(client, request).await else { return Ok(Response::new(None)) };
    let cluster = raftlock::single_server_cluster(&status).ok_or(status)?;
    Ok(Response::new(Some(cluster)))
}

/// Returns the server's cluster ID, even if the server has no leader.
pub async fn ask_for_cluster(
    client: LockClient,
    request: Request<()>,
) -> Result<Response<Option<String>>, Status> {
    Ok(Response::new(raftlock::cluster_in(&greet(client, request).await)))
}

/// Like [`greet`], but sends [`Credentials::invented`]. The caller keeps its valid credentials,
/// because it needs them to find the next leader if this server does not respond.
pub async fn greet_as_stranger(
    client: LockClient,
    mut request: Request<()>,
) -> Result<Response<()>, Status> {
    request
        .metadata_mut()
        .insert("authorization", AsciiMetadataValue::from_static(INVENTED_HEADER));
    greet(client, request).await
}

fn classify(status: &Status) -> Miss {
    let message = match std::error::Error::source(status) {
        Some(source) => raftlock::innermost_text(source),
        None => status.message().to_owned(),
    };

    // RaftLock servers attach an `ErrorInfo`, so a status without one comes from a proxy or from
    // the transport.
    let Some(info) = status.get_details_error_info() else { return Miss::Unknown(message) };
    match (status.code(), info.reason.as_str()) {
        (_, reason::NO_LEADER | reason::NOT_LEADER | reason::NOT_CONFIGURED) => {
            Miss::NotExecuted(message)
        }
        (_, reason::REQUEST_ID_FINISHED) => Miss::Rejected(Rejection::Canceled(message)),
        (_, reason::QUEUE_BUSY) => Miss::Busy(message),
        // UNAVAILABLE does not prove that nothing was executed: a server also uses it to end
        // running calls, for example when a JWT expires.
        (Code::Unavailable | Code::DeadlineExceeded | Code::Internal, _) => Miss::Unknown(message),
        (Code::Unauthenticated, _) => Miss::Rejected(Rejection::NoAuth(format!(
            "{message}; use a valid auth token as the password, or remove a leftover Redis password"
        ))),
        (Code::PermissionDenied, _) => {
            Miss::Rejected(Rejection::NoPerm(format!("{message}; check the servers' ACL file")))
        }
        _ => Miss::Rejected(Rejection::Refused(message)),
    }
}
