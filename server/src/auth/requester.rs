//! Who makes a request, by its certificate or token.

use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;

use raftlock_proto::v1::SessionResponse;
use tokio::sync::watch;

use super::access::Access;
use super::file::{AclFile, Identified, NO_PRINCIPAL};
use super::jwt::{VerifiedJwt, is_jwt};
use super::redact::{self, Redact};
use super::table::{Sha256, sha256};
use super::{AUDIT, AccessDenied, Acl, Guarded};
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
    rights: Arc<Acl>,
    remote: RemoteEnd,
    /// The hash of its token.
    token: Option<Sha256>,
    /// Set if the token is a JWT.
    jwt: Option<Arc<VerifiedJwt>>,
}

impl Requester {
    /// A client at `remote`, with the header `authorization` if it sent one.
    ///
    /// # Errors
    /// Nobody has these credentials, or they have expired. After [`AccessDenied::UnknownKey`], call
    /// [`identify_after_reload`](Self::identify_after_reload).
    pub fn identify(
        rights: &Arc<Acl>,
        remote: RemoteEnd,
        authorization: Option<&[u8]>,
    ) -> Result<Requester, AccessDenied> {
        // Without a file there are no tokens. A client may have its own already, before the servers get their file.
        let authorization = authorization.filter(|_| rights.path.is_some());
        let token = authorization.map(|header| {
            // The name of the scheme is case-insensitive (RFC 9110, 11.1).
            let (scheme, token) = header.split_at_checked(b"Bearer ".len()).unwrap_or_default();
            let token = Some(token).filter(|_| scheme.eq_ignore_ascii_case(b"Bearer "));
            token.ok_or_else(|| {
                AccessDenied::Unknown("authorization: must be `Bearer` followed by an auth token".to_owned())
            })
        });
        let token = token.transpose()?;
        let mut client =
            ClientCredentials { rights: rights.clone(), remote, token: token.map(sha256), jwt: None };
        if client.find().is_none() {
            let jwt = token.filter(|token| is_jwt(token)).zip(client.token);
            let (token, hash) = jwt.ok_or_else(|| client.unknown())?;
            let accepted = rights.jwts.accept(token, hash, &rights.current());
            client.jwt = Some(accepted.inspect_err(|refused| {
                // The other causes are routine, or not final yet.
                if let AccessDenied::Unknown(_) | AccessDenied::Expired(_) = refused {
                    note_stranger(rights, client.remote.address, refused);
                }
            })?);
        }
        Ok(Requester::Client(Arc::new(client)))
    }

    /// Rereads the JWKS file of `issuer`, which may have just published the token's key, and identifies the client again. Cancel safe.
    ///
    /// # Errors
    /// As for [`identify`](Self::identify), but all are the response.
    pub async fn identify_after_reload(
        rights: &Arc<Acl>,
        remote: RemoteEnd,
        authorization: Option<&[u8]>,
        issuer: &str,
    ) -> Result<Requester, AccessDenied> {
        rights.jwts.reload(issuer).await?;
        let address = remote.address;
        Requester::identify(rights, remote, authorization).map_err(|refused| {
            if let AccessDenied::UnknownKey { .. } = refused {
                note_stranger(rights, address, &refused);
            }
            match refused {
                AccessDenied::UnknownKey { problem, may_be_new: true, .. } => AccessDenied::NewKey(problem),
                other => other,
            }
        })
    }

    /// The requester's token, if it is a JWT. No other credentials expire during a call.
    pub fn jwt(&self) -> Option<&Arc<VerifiedJwt>> {
        let Requester::Client(client) = self else { return None };
        client.jwt.as_ref()
    }

    /// What the requester may do under the current ACL file.
    ///
    /// # Errors
    /// Nobody has the requester's credentials any more, or they have expired.
    pub fn access(&self) -> Result<Access, AccessDenied> {
        self.jwt().map_or(Ok(()), |jwt| jwt.check_open())?;
        self.access_as_admitted()
    }

    /// The same, regardless of expiry: a call that was admitted in time gets its full response.
    fn access_as_admitted(&self) -> Result<Access, AccessDenied> {
        let Requester::Client(client) = self else { return Ok(Access::UNRESTRICTED) };
        Ok(match client.owner()? {
            Identified::Server => Access::UNRESTRICTED,
            Identified::Principal(principal) => {
                Access::of(client.rights.clone(), principal, client.remote.address)
            }
        })
    }

    /// [`Access::admit`], for a request that concerns no holder.
    pub fn admit(&self, request: &mut impl Guarded) -> Result<(), AccessDenied> {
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
        self.access_as_admitted().is_ok_and(|access| access.may_read(name))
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

    /// Reports each change of the ACL file. `None` if no ACL file applies to the requester.
    pub fn acl_changes(&self) -> Option<watch::Receiver<Arc<AclFile>>> {
        let Requester::Client(client) = self else { return None };
        client.rights.path.is_some().then(|| client.rights.current.subscribe())
    }

    /// Checks that a request that was admitted earlier still has its permission. Counts and logs a denial.
    pub fn recheck(&self, request: &impl Guarded) -> Result<(), AccessDenied> {
        let access = self.access_as_admitted()?;
        access.check(request).inspect_err(|refused| access.note(refused))
    }

    /// Waits until an admitted request no longer has its permission. Cancel safe.
    pub async fn refused(&self, request: &impl Guarded) -> AccessDenied {
        let Some(mut changes) = self.acl_changes() else { return pending().await };
        loop {
            if let Err(refused) = self.recheck(request) {
                return refused;
            }
            // `self` has the sender.
            let _ = changes.changed().await;
        }
    }

    /// Waits until the requester's JWT expires or loses its key. Cancel safe.
    pub async fn expired(&self) -> AccessDenied {
        match self.jwt() {
            // Boxed, so that the streams of other clients do not carry its timer.
            Some(jwt) => Box::pin(jwt.expired()).await,
            None => pending().await,
        }
    }

    /// Waits until nobody has the requester's credentials any more, because they were taken out of the rights file. Cancel safe.
    pub async fn expelled(&self) -> AccessDenied {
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
    fn owner(&self) -> Result<Identified, AccessDenied> {
        self.find().ok_or_else(|| self.unknown())
    }

    fn find(&self) -> Option<Identified> {
        let file = self.rights.current();
        if let Some(jwt) = &self.jwt {
            return file.by_jwt(jwt.identities()).ok().cloned().map(Identified::Principal);
        }
        match (&self.token, self.remote.certificate.get()) {
            (Some(token), _) => file.by_token(token),
            (None, Some(Some(names))) => file.by_certificate(names).or_else(|| file.anonymous()),
            // With TLS, anonymous clients need a certificate too, as they do without a rights file.
            (None, Some(None)) => None,
            (None, None) => file.anonymous(),
        }
    }

    /// Logs and returns the rejection of credentials that match no principal.
    fn unknown(&self) -> AccessDenied {
        let refused = AccessDenied::Unknown(match (&self.token, self.remote.certificate.get()) {
            (Some(_), _) => NO_PRINCIPAL.to_owned(),
            (None, Some(Some(names))) => {
                format!("the client certificate ({}) matches no principal in the ACL file", names.join(", "))
            }
            (None, Some(None)) => "this server requires a client certificate or an auth token".to_owned(),
            (None, None) => "this server requires an auth token".to_owned(),
        });
        note_stranger(&self.rights, self.remote.address, &refused);
        refused
    }
}

fn note_stranger(rights: &Acl, address: Option<IpAddr>, refused: &AccessDenied) {
    if let Some(left_out) = rights.strangers.pass() {
        let (address, problem) = (address.map(tracing::field::display), refused.to_string());
        tracing::warn!(target: AUDIT, address, left_out, problem, "refused");
    }
}
