//! Authentication and authorization: principals, their permissions and their quotas.
//!
//! ```text
//! file          parses the ACL file (`--auth`), and looks up principals by their credentials
//! reload        applies changes to the ACL file
//! table         the schema of one principal's table in the ACL file
//! jwt           verifies JWTs with the keys of `--jwks`
//! principal     a principal's permission checks, and the owner names and sessions that belong to it
//! stream_quota  counts each principal's streams, watches and waiting calls on this server
//! policy        the required permission and the quotas of each operation
//! requests      extracts the operation, lock names and owners from each request
//! access        enforces the policy
//! redact        hides other holders from a principal without `read`
//! requester     identifies the caller of a request
//! ```
//!
//! The server that a client connects to checks its permissions. The leader trusts the other
//! servers, whose certificates give full control of the cluster anyway. The lock table therefore
//! knows nothing about permissions.

mod access;
mod file;
mod jwt;
#[cfg(test)]
mod jwt_tests;
mod policy;
mod principal;
mod redact;
mod reload;
mod requester;
mod requests;
mod stream_quota;
mod table;

use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::{reason, v1};
use tokio::sync::watch;

pub use access::{Access, Admitted};
pub use file::{AclFile, AclUsage, PrincipalUsage, TOKEN_PREFIX, new_token};
pub use jwt::{JwtVerifier, KeySet, VerifiedJwt};
pub use policy::{Operation, Quota};
pub use principal::Principal;
pub use redact::Redact;
pub use requester::Requester;
pub use requests::{Guarded, LockScope};
pub use stream_quota::QuotaSlot;

use crate::config::{Config, ConfigError};
use crate::system::clock::Clock;
pub use crate::system::log_throttle::AUDIT;
use crate::system::log_throttle::LogThrottle;
use crate::system::reloader::Reloader;
use stream_quota::QuotaSlots;

/// How long a client should wait before it retries a JWT whose key is not in the JWKS file yet.
/// Each attempt makes the server reread the file.
const NEW_KEY_RETRY: Duration = Duration::from_millis(500);

/// Why a request was denied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessDenied {
    /// The requester presented no credentials, or credentials that are not in the ACL file.
    #[error("{0}")]
    Unknown(String),
    /// The requester's JWT has just expired, or its signing key was just removed. A retry with a
    /// current token can succeed.
    #[error("{0}")]
    Expiring(String),
    /// The requester's JWT became invalid so long ago that the requester evidently has no
    /// current token.
    #[error("{0}")]
    Expired(String),
    /// The requester's JWT is signed with a key that this server does not have. `may_be_new` is set
    /// if the key ID is absent from the JWKS file and was first seen recently.
    #[error("{problem}")]
    UnknownKey { issuer: String, problem: String, may_be_new: bool },
    /// The JWT's key is unknown, and the issuer's JWKS file is invalid on this server. Another
    /// server may have the key.
    #[error("{0}")]
    KeysUnavailable(String),
    /// The JWT's key is unknown, but may be added to the JWKS file soon.
    #[error("{0}; if the key is new, retry")]
    NewKey(String),
    /// The requester lacks the required permission.
    #[error("{0}")]
    Denied(String),
    /// The requester exceeded its `rate` limit, and may retry after the given delay.
    #[error("{0}")]
    TooFast(String, Duration),
    /// The requester has reached its quota of streams, watches and waiting calls on this server.
    #[error("{0}")]
    TooMany(String),
}

impl AccessDenied {
    /// The machine-readable reason.
    pub fn reason(&self) -> &'static str {
        match self {
            AccessDenied::Unknown(_)
            | AccessDenied::Expired(_)
            | AccessDenied::UnknownKey { .. } => reason::UNAUTHENTICATED,
            AccessDenied::Expiring(_)
            | AccessDenied::KeysUnavailable(_)
            | AccessDenied::NewKey(_) => reason::NOT_SERVING,
            AccessDenied::Denied(_) => reason::PERMISSION_DENIED,
            AccessDenied::TooFast(..) => reason::RATE_LIMITED,
            AccessDenied::TooMany(_) => reason::LIMIT_REACHED,
        }
    }

    /// How long the client should wait before it retries, if waiting helps.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            AccessDenied::TooFast(_, after) => Some(*after),
            AccessDenied::NewKey(_) => Some(NEW_KEY_RETRY),
            _ => None,
        }
    }

    /// Converts the denial to the error response for one operation on a session stream.
    pub fn op_error(&self) -> v1::OpError {
        let retry_after_ms = self.retry_after().map_or(0, |after| after.as_millis() as u64 + 1);
        v1::OpError { reason: self.reason().to_owned(), message: self.to_string(), retry_after_ms }
    }
}

/// The permissions of all clients. They come from the ACL file (`--auth`), which may change while
/// the server runs.
pub struct Acl {
    /// `None` without an ACL file.
    reloader: Option<Arc<Reloader>>,
    /// Whether TLS is mandatory, so that every client presents a certificate or an auth token.
    needs_certificate: bool,
    current: watch::Sender<Arc<AclFile>>,
    /// Throttles the log lines about requests with missing or unknown credentials.
    unauthenticated_log: LogThrottle,
    slots: QuotaSlots,
    jwts: JwtVerifier,
}

impl Acl {
    /// Loads the ACL. Returns `None` if all clients have unrestricted access: there is no ACL file,
    /// and TLS is off or optional. `clock` decides when JWTs expire.
    pub fn open(config: &Config, clock: Arc<dyn Clock>) -> Result<Option<Arc<Acl>>, ConfigError> {
        let needs_certificate = config.tls.is_some() && !config.tls_optional;
        let file = match &config.auth {
            Some(path) => AclFile::read(path, &config.cluster_name)
                .map_err(|problem| ConfigError { field: "auth", problem })?,
            None if needs_certificate => AclFile::none(&config.cluster_name),
            None => return Ok(None),
        };
        reload::log_warnings(&file);

        let current = watch::Sender::new(Arc::new(file));
        let reloader = |path| reload::reloader(path, &config.cluster_name, current.clone());
        Ok(Some(Arc::new(Acl {
            reloader: config.auth.as_deref().map(reloader),
            needs_certificate,
            current,
            unauthenticated_log: LogThrottle::default(),
            slots: QuotaSlots::default(),
            jwts: JwtVerifier::open(&config.jwks, clock),
        })))
    }

    pub fn jwts(&self) -> &JwtVerifier {
        &self.jwts
    }

    /// The ACL in effect, which is the built-in default if no file is configured.
    pub fn current(&self) -> Arc<AclFile> {
        self.current.borrow().clone()
    }

    /// The ACL in effect, if any principal has a quota or a rate limit.
    pub fn with_limits(&self) -> Option<Arc<AclFile>> {
        let file = self.current.borrow();
        file.has_limits.then(|| file.clone())
    }

    /// The ACL in effect, if it comes from a file.
    pub fn file(&self) -> Option<Arc<AclFile>> {
        self.has_file().then(|| self.current())
    }

    fn has_file(&self) -> bool {
        self.reloader.is_some()
    }

    /// The reloaders of the ACL file and the JWKS files.
    pub(crate) fn reloaders(&self) -> impl Iterator<Item = &Arc<Reloader>> {
        self.reloader.iter().chain(self.jwts.reloaders())
    }

    /// Whether this ACL is more restrictive than having no ACL file. If so, this server accepts no
    /// forwarded requests from followers without an ACL file, because their clients would bypass
    /// the restrictions.
    pub fn is_strict(&self) -> bool {
        self.has_file() && !self.current().allows_strangers_all(!self.needs_certificate)
    }
}

#[cfg(test)]
impl Acl {
    /// Returns the ACL of a server without TLS whose ACL file contains `text`.
    pub fn of(text: &str) -> Arc<Acl> {
        let file = AclFile::parse(text, "test").expect("a valid ACL file");
        let current = watch::Sender::new(Arc::new(file));
        Arc::new(Acl {
            reloader: Some(reload::reloader("".as_ref(), "test", current.clone())),
            needs_certificate: false,
            current,
            unauthenticated_log: LogThrottle::default(),
            slots: QuotaSlots::default(),
            jwts: JwtVerifier::open(&[], crate::system::clock::SystemClock::shared()),
        })
    }

    /// Simulates a change of the ACL file.
    pub fn replace(&self, text: &str) {
        self.current.send_replace(Acl::of(text).current());
    }
}
