//! Identifies the caller of a request by its certificate or auth token.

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

/// The caller of a request.
#[derive(Clone)]
pub enum Requester {
    /// A caller with unrestricted access: a server that forwards a request, the application that
    /// embeds this server, or any client if authorization is disabled.
    Trusted,
    Client(Arc<ClientCredentials>),
}

/// The credentials that a client presented. Their principal is looked up for each request, because
/// the ACL file may change.
pub struct ClientCredentials {
    acl: Arc<Acl>,
    remote: RemoteEnd,
    /// The hash of the client's auth token.
    token: Option<Sha256>,
    /// Set if the token is a JWT.
    jwt: Option<Arc<VerifiedJwt>>,
}

impl Requester {
    /// Authenticates the client at `remote`. `authorization` is the request's `authorization`
    /// header, if any.
    ///
    /// # Errors
    /// The credentials match no principal, or have expired. After [`AccessDenied::UnknownKey`],
    /// call [`identify_after_reload`](Self::identify_after_reload).
    pub fn identify(
        acl: &Arc<Acl>,
        remote: RemoteEnd,
        authorization: Option<&[u8]>,
    ) -> Result<Requester, AccessDenied> {
        // Without an ACL file, auth tokens are ignored, so that they can be rolled out to clients
        // before the servers get the file.
        let authorization = if acl.has_file() { authorization } else { None };
        let token = authorization.map(|header| {
            // The name of the scheme is case-insensitive (RFC 9110, 11.1).
            let (scheme, token) = header.split_at_checked(b"Bearer ".len()).unwrap_or_default();
            if !scheme.eq_ignore_ascii_case(b"Bearer ") {
                return Err(AccessDenied::Unknown(
                    "authorization: must be `Bearer` followed by an auth token".to_owned(),
                ));
            }
            Ok(token)
        });
        let token = token.transpose()?;

        let mut client =
            ClientCredentials { acl: acl.clone(), remote, token: token.map(sha256), jwt: None };
        if client.find().is_none() {
            let jwt = token.filter(|token| is_jwt(token)).zip(client.token);
            let (token, hash) = jwt.ok_or_else(|| client.unknown())?;
            let accepted = acl.jwts.accept(token, hash, &acl.current());
            client.jwt = Some(accepted.inspect_err(|denial| {
                // Other errors are not logged, because they are routine or not yet final.
                if let AccessDenied::Unknown(_) | AccessDenied::Expired(_) = denial {
                    log_unauthenticated(acl, client.remote.address, denial);
                }
            })?);
        }

        Ok(Requester::Client(Arc::new(client)))
    }

    /// Rereads the JWKS file of `issuer`, which may have just published the token's key, and
    /// identifies the client again. Cancel safe.
    ///
    /// # Errors
    /// The same errors as [`identify`](Self::identify), except that `UnknownKey` is now final and
    /// should be returned to the client.
    pub async fn identify_after_reload(
        acl: &Arc<Acl>,
        remote: RemoteEnd,
        authorization: Option<&[u8]>,
        issuer: &str,
    ) -> Result<Requester, AccessDenied> {
        acl.jwts.reload(issuer).await?;
        let address = remote.address;
        Requester::identify(acl, remote, authorization).map_err(|denial| {
            if let AccessDenied::UnknownKey { .. } = denial {
                log_unauthenticated(acl, address, &denial);
            }
            match denial {
                AccessDenied::UnknownKey { problem, may_be_new: true, .. } => {
                    AccessDenied::NewKey(problem)
                }
                other => other,
            }
        })
    }

    /// The requester's token, if it is a JWT. No other credentials expire during a call.
    pub fn jwt(&self) -> Option<&Arc<VerifiedJwt>> {
        let Requester::Client(client) = self else { return None };
        client.jwt.as_ref()
    }

    /// The requester's permissions under the current ACL file.
    ///
    /// # Errors
    /// The requester's credentials have been removed from the ACL file, or have expired.
    pub fn access(&self) -> Result<Access, AccessDenied> {
        if let Some(jwt) = self.jwt() {
            jwt.check_open()?;
        }
        self.access_as_admitted()
    }

    /// Like [`access`](Self::access), but ignores expiry, so that a call that was admitted in time
    /// gets its full response.
    fn access_as_admitted(&self) -> Result<Access, AccessDenied> {
        let Requester::Client(client) = self else { return Ok(Access::UNRESTRICTED) };
        Ok(match client.owner()? {
            Identified::Server => Access::UNRESTRICTED,
            Identified::Principal(principal) => {
                Access::of(client.acl.clone(), principal, client.remote.address)
            }
        })
    }

    /// Calls [`Access::admit`] for a request that needs its permission even if the caller holds
    /// the lock.
    pub fn admit(&self, request: &mut impl Guarded) -> Result<(), AccessDenied> {
        self.access()?.admit(request, None).map(drop)
    }

    /// Removes other holders from a response about a lock that the requester may not read now.
    pub fn redact(&self, name: &str, response: &mut impl Redact) {
        response.redact(|| self.may_read(Some(name)));
    }

    /// Like [`redact`](Self::redact), for the events of a session stream.
    pub fn redact_events(&self, response: &mut SessionResponse) {
        if let Requester::Client(_) = self {
            redact::events(response, |name| self.may_read(name));
        }
    }

    fn may_read(&self, name: Option<&str>) -> bool {
        self.access_as_admitted().is_ok_and(|access| access.may_read(name))
    }

    /// Starts the audit log line for a change to the cluster. Returns `None` if the requester is
    /// trusted or no longer known.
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
        client.acl.has_file().then(|| client.acl.current.subscribe())
    }

    /// Checks that a request that was admitted earlier still has its permission. Counts and logs
    /// a denial.
    pub fn recheck(&self, request: &impl Guarded) -> Result<(), AccessDenied> {
        let access = self.access_as_admitted()?;
        access.check(request).inspect_err(|denial| access.note(denial))
    }

    /// Waits until an admitted request no longer has its permission. Cancel safe.
    pub async fn refused(&self, request: &impl Guarded) -> AccessDenied {
        let Some(mut changes) = self.acl_changes() else { return pending().await };
        loop {
            if let Err(denial) = self.recheck(request) {
                return denial;
            }
            // Cannot fail, because `self` keeps the sender alive.
            let _ = changes.changed().await;
        }
    }

    /// Waits until the requester's JWT expires or its signing key is removed. Cancel safe.
    pub async fn expired(&self) -> AccessDenied {
        match self.jwt() {
            // Boxed, so that the streams of clients without a JWT do not reserve memory for
            // the timer.
            Some(jwt) => Box::pin(jwt.expired()).await,
            None => pending().await,
        }
    }

    /// Waits until the requester's credentials are removed from the ACL file. Cancel safe.
    pub async fn expelled(&self) -> AccessDenied {
        let Requester::Client(client) = self else { return pending().await };
        let mut file = client.acl.current.subscribe();
        loop {
            if let Err(denial) = client.owner() {
                return denial;
            }
            // Cannot fail, because `client` keeps the sender alive.
            let _ = file.changed().await;
        }
    }
}

/// The audit log line for a change to the cluster. If the caller disconnects, its handler is
/// dropped but the change continues. The line is written on drop, so that such a change is
/// logged too.
pub struct AuditLine {
    address: Option<IpAddr>,
    principal: String,
    request: String,
    /// The result to log. `None` means that nothing was executed, and suppresses the line.
    pub answer: Option<String>,
}

impl Drop for AuditLine {
    fn drop(&mut self) {
        let Some(answer) = &self.answer else { return };
        let address = self.address.map(tracing::field::display);
        let principal = &self.principal;
        let request = &self.request;
        tracing::info!(target: AUDIT, address, principal, request, answer, "allowed");
    }
}

impl ClientCredentials {
    /// Looks up the credentials in the current ACL file.
    fn owner(&self) -> Result<Identified, AccessDenied> {
        self.find().ok_or_else(|| self.unknown())
    }

    fn find(&self) -> Option<Identified> {
        let file = self.acl.current();
        if let Some(jwt) = &self.jwt {
            return file.by_jwt(jwt.identities()).ok().cloned().map(Identified::Principal);
        }
        match (&self.token, self.remote.certificate.get()) {
            (Some(token), _) => file.by_token(token),
            (None, Some(Some(names))) => file.by_certificate(names).or_else(|| file.anonymous()),
            // A TLS client with neither a certificate nor an auth token is rejected, even if there
            // is an anonymous principal.
            (None, Some(None)) => None,
            (None, None) => file.anonymous(),
        }
    }

    /// Logs and returns the rejection of credentials that match no principal.
    fn unknown(&self) -> AccessDenied {
        let denial = AccessDenied::Unknown(match (&self.token, self.remote.certificate.get()) {
            (Some(_), _) => NO_PRINCIPAL.to_owned(),
            (None, Some(Some(names))) => {
                format!(
                    "the client certificate ({}) matches no principal in the ACL file",
                    names.join(", ")
                )
            }
            (None, Some(None)) => {
                "this server requires a client certificate or an auth token".to_owned()
            }
            (None, None) => "this server requires an auth token".to_owned(),
        });
        log_unauthenticated(&self.acl, self.remote.address, &denial);
        denial
    }
}

fn log_unauthenticated(acl: &Acl, address: Option<IpAddr>, denial: &AccessDenied) {
    if let Some(left_out) = acl.unauthenticated_log.pass() {
        let address = address.map(tracing::field::display);
        let problem = denial.to_string();
        tracing::warn!(target: AUDIT, address, left_out, problem, "refused");
    }
}
