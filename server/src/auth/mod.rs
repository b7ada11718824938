//! Authentication and authorization: principals, their permissions and their quotas.
//!
//! ```text
//! file          parses the ACL file (`--auth`), and looks up principals by their credentials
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
mod requester;
mod requests;
mod stream_quota;
mod table;

use std::future::pending;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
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
use crate::system::reload_timer::{READ_INTERVAL, ReloadTimer};
use file::AclText;
use stream_quota::QuotaSlots;

/// How long a client should wait before it retries a JWT whose key is not in the JWKS file yet.
/// Each attempt makes the server reread the file.
const NEW_KEY_RETRY: Duration = Duration::from_millis(500);

/// How long a changed ACL file must stay unchanged before it takes effect.
const WRITE_TIME: Duration = Duration::from_secs(1);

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
    path: Option<PathBuf>,
    cluster_name: String,
    /// Whether TLS is mandatory, so that every client presents a certificate or an auth token.
    needs_certificate: bool,
    current: watch::Sender<Arc<AclFile>>,
    /// Whether the file on disk is invalid, so that the last valid version is still in use.
    is_file_wrong: AtomicBool,
    reload_timer: ReloadTimer,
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
        log_warnings(&file);

        Ok(Some(Arc::new(Acl {
            path: config.auth.clone(),
            cluster_name: config.cluster_name.clone(),
            needs_certificate,
            current: watch::Sender::new(Arc::new(file)),
            is_file_wrong: AtomicBool::new(false),
            reload_timer: ReloadTimer::default(),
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
        self.path.as_ref().map(|_| self.current())
    }

    /// Whether the file on disk is invalid, so that the last valid version is still in use.
    pub fn is_file_wrong(&self) -> bool {
        self.is_file_wrong.load(Ordering::Relaxed)
    }

    /// The path of the ACL file, if the file on disk is invalid.
    pub(crate) fn invalid_file(&self) -> Option<&Path> {
        if self.is_file_wrong() { self.path.as_deref() } else { None }
    }

    /// Makes the next reload of the ACL file happen soon.
    pub(crate) fn request_reload(&self) {
        self.reload_timer.request();
    }

    /// Whether this ACL is more restrictive than having no ACL file. If so, this server accepts no
    /// forwarded requests from followers without an ACL file, because their clients would bypass
    /// the restrictions.
    pub fn is_strict(&self) -> bool {
        self.path.is_some() && !self.current().allows_strangers_all(!self.needs_certificate)
    }

    /// Periodically reloads the ACL file and each JWKS file. If a file is invalid, its last valid
    /// version stays in effect. Never returns. With `inline`, files are read on the caller's
    /// thread, as the single-threaded simulation requires.
    pub async fn keep_current(&self, inline: bool) {
        futures_util::future::join(self.keep_acl_current(inline), self.jwts.keep_current(inline))
            .await;
    }

    async fn keep_acl_current(&self, inline: bool) {
        let Some(path) = &self.path else { return pending().await };
        let read = async || {
            let path = path.clone();
            blocking(inline, move || AclText::read(&path)).await
        };

        // Parsing a large file is expensive, so each version is parsed only once, even if it
        // is invalid.
        let mut last_hash = Some(self.current().hash);
        let mut last_error = None;
        loop {
            self.reload_timer.due().await;
            let text = read().await;
            let hash = text.as_ref().ok().map(|text| text.hash);
            if hash.is_some() && hash == last_hash {
                continue;
            }

            let file = path.clone();
            let cluster_name = self.cluster_name.clone();
            let error = match blocking(inline, move || text?.parse(&file, &cluster_name)).await {
                Ok(new) => {
                    if new.hash != self.current().hash {
                        // A partly written file can be valid TOML, so accept the file only once it
                        // has stopped changing.
                        tokio::time::sleep(WRITE_TIME).await;
                        if read().await.map(|again| again.hash) != Ok(new.hash) {
                            continue;
                        }
                        log_warnings(&new);
                        self.current.send_replace(Arc::new(new));
                        tracing::info!(
                            target: AUDIT,
                            file = %path.display(),
                            "a new rights file is in use"
                        );
                    }
                    None
                }
                Err(error) => Some(error),
            };

            if error != last_error
                && let Some(error) = &error
            {
                tracing::warn!(
                    target: AUDIT,
                    error,
                    "the ACL file is invalid; the previous version stays in use"
                );
            }
            self.is_file_wrong.store(error.is_some(), Ordering::Relaxed);
            last_hash = hash;
            last_error = error;
        }
    }
}

async fn blocking<T: Send + 'static>(
    inline: bool,
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    if inline {
        return work();
    }
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|end| Err(end.to_string()))
}

fn log_warnings(file: &AclFile) {
    for warning in file.warnings() {
        tracing::warn!(
            target: AUDIT,
            warning,
            "the ACL file has an entry that probably matches nothing"
        );
    }
}

#[cfg(test)]
impl Acl {
    /// Returns the ACL of a server without TLS whose ACL file contains `text`.
    pub fn of(text: &str) -> Arc<Acl> {
        Arc::new(Acl {
            path: Some(PathBuf::new()),
            cluster_name: String::new(),
            needs_certificate: false,
            current: watch::Sender::new(Arc::new(
                AclFile::parse(text, "test").expect("a valid ACL file"),
            )),
            is_file_wrong: AtomicBool::new(false),
            reload_timer: ReloadTimer::default(),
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
