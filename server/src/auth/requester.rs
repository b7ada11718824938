//! Who makes a request, by its certificate or token.

use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;

use raftlock_proto::v1::SessionResponse;

use super::access::Access;
use super::file::Identified;
use super::redact::{self, Redact};
use super::table::{Sha256, sha256};
use super::{AUDIT, AccessRefused, Guarded, Rights};
use crate::net::RemoteEnd;

/// Who makes a request.
#[derive(Clone)]
pub enum Requester {
    /// May do everything: another server that passes a request on, the application around this node, or anybody if there are no rights.
    Trusted,
    Client(Arc<ClientCredentials>),
}

/// What a client shows. Whom it belongs to is looked up for each request, because the rights file may change.
pub struct ClientCredentials {
    rights: Arc<Rights>,
    remote: RemoteEnd,
    /// The hash of its token.
    token: Option<Sha256>,
}

impl Requester {
    /// A client at `remote`, with the header `authorization` if it sent one.
    ///
    /// # Errors
    /// Nobody has these credentials.
    pub fn identify(
        rights: &Arc<Rights>,
        remote: RemoteEnd,
        authorization: Option<&[u8]>,
    ) -> Result<Requester, AccessRefused> {
        // Without a file there are no tokens. A client may have its own already, before the servers get their file.
        let authorization = authorization.filter(|_| rights.path.is_some());
        let token = authorization.map(|header| {
            // The name of the scheme is case-insensitive (RFC 9110, 11.1).
            let (scheme, token) = header.split_at_checked(b"Bearer ".len()).unwrap_or_default();
            let token = Some(token).filter(|_| scheme.eq_ignore_ascii_case(b"Bearer "));
            token.ok_or_else(|| {
                AccessRefused::Unknown("authorization: must be `Bearer` followed by an auth token".to_owned())
            })
        });
        let token = token.transpose()?.map(sha256);
        let client = ClientCredentials { rights: rights.clone(), remote, token };
        client.owner()?;
        Ok(Requester::Client(Arc::new(client)))
    }

    /// What the requester may do under the current ACL file.
    ///
    /// # Errors
    /// Nobody has the requester's credentials any more.
    pub fn access(&self) -> Result<Access, AccessRefused> {
        let Requester::Client(client) = self else { return Ok(Access::UNRESTRICTED) };
        Ok(match client.owner()? {
            Identified::Server => Access::UNRESTRICTED,
            Identified::Principal(principal) => {
                Access::of(client.rights.clone(), principal, client.remote.address)
            }
        })
    }

    /// [`Access::admit`], for a request that concerns no holder.
    pub fn admit(&self, request: &mut impl Guarded) -> Result<(), AccessRefused> {
        self.access()?.admit(request, None).map(drop)
    }

    /// Removes other holders from a response about a lock that the requester may not read now.
    pub fn redact(&self, name: &str, response: &mut impl Redact) {
        response.redact(|| self.may_read(Some(name)));
    }

    /// The same for the events of a session stream.
    pub fn redact_events(&self, response: &mut SessionResponse) {
        if let Requester::Client(_) = self {
            redact::events(response, |name| self.may_read(name));
        }
    }

    fn may_read(&self, name: Option<&str>) -> bool {
        self.access().is_ok_and(|access| access.may_read(name))
    }

    /// Begins the line of the audit log for a change of the cluster. `None` if nobody is checked here.
    pub fn audit(&self, request: String) -> Option<AuditLine> {
        let Requester::Client(client) = self else { return None };
        let principal = match client.owner().ok()? {
            Identified::Server => "a server".to_owned(),
            Identified::Principal(principal) => principal.name().to_owned(),
        };
        let answer = Some("none, because the caller has left".to_owned());
        Some(AuditLine { address: client.remote.address, principal, request, answer })
    }

    /// Waits until the requester may no longer do this, because the rights file was changed. Cancel safe.
    pub async fn refused(&self, mut request: impl Guarded) -> AccessRefused {
        let Requester::Client(client) = self else { return pending().await };
        let mut file = client.rights.current.subscribe();
        loop {
            // `client` has the sender.
            let _ = file.changed().await;
            if let Err(refused) = self.admit(&mut request) {
                return refused;
            }
        }
    }

    /// Waits until nobody has the requester's credentials any more, because they were taken out of the rights file. Cancel safe.
    pub async fn expelled(&self) -> AccessRefused {
        let Requester::Client(client) = self else { return pending().await };
        let mut file = client.rights.current.subscribe();
        loop {
            if let Err(refused) = client.owner() {
                return refused;
            }
            // `client` has the sender.
            let _ = file.changed().await;
        }
    }
}

/// A change of the cluster, for the audit log. The line is written when this is dropped: a change goes on when its caller has left.
pub struct AuditLine {
    address: Option<IpAddr>,
    principal: String,
    request: String,
    /// `None`: nothing was done, so there is no line.
    pub answer: Option<String>,
}

impl Drop for AuditLine {
    fn drop(&mut self) {
        let Some(answer) = &self.answer else { return };
        let (address, principal, request) =
            (self.address.map(tracing::field::display), &self.principal, &self.request);
        tracing::info!(target: AUDIT, address, principal, request, answer, "allowed");
    }
}

impl ClientCredentials {
    /// Whom the credentials belong to, by the current file.
    fn owner(&self) -> Result<Identified, AccessRefused> {
        let file = self.rights.current();
        let certificate = self.remote.certificate.get();
        let found = match (&self.token, certificate) {
            (Some(token), _) => file.by_token(token),
            (None, Some(Some(names))) => file.by_certificate(names).or_else(|| file.anonymous()),
            // With TLS, anonymous clients need a certificate too, as they do without a rights file.
            (None, Some(None)) => None,
            (None, None) => file.anonymous(),
        };
        found.ok_or_else(|| {
            let problem = match (&self.token, certificate) {
                (Some(_), _) => "the auth token matches no principal in the ACL file".to_owned(),
                (None, Some(Some(names))) => {
                    format!(
                        "the client certificate ({}) matches no principal in the ACL file",
                        names.join(", ")
                    )
                }
                (None, Some(None)) => "this server requires a client certificate or an auth token".to_owned(),
                (None, None) => "this server requires an auth token".to_owned(),
            };
            if let Some(left_out) = self.rights.strangers.pass() {
                let address = self.remote.address.map(tracing::field::display);
                tracing::warn!(target: AUDIT, address, left_out, problem, "refused");
            }
            AccessRefused::Unknown(problem)
        })
    }
}
