//! Authentication and authorization: principals, their permissions and their quotas.
//!
//! ```text
//! file          reads the file of `--auth`: the principals, their credentials and their rights
//! table         one principal as the file describes it
//! jwt           verifies JWTs with the keys of `--jwks`
//! principal     what one principal may do, and the owners and sessions that belong to it
//! stream_quota  the streams, watches and waiting calls that each principal has on this server
//! policy        the table of what each operation needs and counts toward
//! requests      the operation, lock names and owners of each request
//! access        enforces that table
//! redact        hides other holders from a principal without `read`
//! requester     who makes a request
//! ```
//!
//! The server to which a client connects checks its rights. The leader trusts the other servers, whose certificates control the cluster
//! anyway. So the lock table knows nothing of rights.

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
// Former names, which released programs may use.
pub use {
    AccessDenied as AccessRefused, Acl as Rights, AclFile as RightsFile, AclUsage as RightsUsage,
    QuotaSlot as Place,
};

use crate::config::{Config, ConfigError, IssuerKeys};
use crate::system::clock::{Clock, SystemClock};
pub use crate::system::log_throttle::AUDIT;
use crate::system::log_throttle::LogThrottle;
use stream_quota::QuotaSlots;

/// How often the file is read again.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// How long a client should wait for a key that is not in the JWKS file yet. Each of its attempts causes a read of the file.
const NEW_KEY_RETRY: Duration = Duration::from_millis(500);

/// How long a new file must stay the same before it counts.
const WRITE_TIME: Duration = Duration::from_secs(1);

/// Why a request is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessDenied {
    /// The requester shows no credentials, or ones that are not in the file.
    #[error("{0}")]
    Unknown(String),
    /// The requester's JWT has just expired or lost its key. A retry with a current token can succeed.
    #[error("{0}")]
    Expiring(String),
    /// The same, but so long ago that the requester has no current token.
    #[error("{0}")]
    Expired(String),
    /// The requester's JWT is signed with a key that this server does not have. `may_be_new` if its key ID is absent from the JWKS file,
    /// and was first seen recently.
    #[error("{problem}")]
    UnknownKey { issuer: String, problem: String, may_be_new: bool },
    /// The same, but the issuer's JWKS file is invalid on this server. Another server may have the key.
    #[error("{0}")]
    KeysUnavailable(String),
    /// The same, but the file may list the key soon.
    #[error("{0}; if the key is new, retry")]
    NewKey(String),
    /// The requester has no right to do this.
    #[error("{0}")]
    Denied(String),
    /// The requester asks for new locks faster than its `rate`. Waiting this long helps.
    #[error("{0}")]
    TooFast(String, Duration),
    /// The requester has as many streams, watches and waiting calls on this server as it may.
    #[error("{0}")]
    TooMany(String),
}

impl AccessDenied {
    /// The machine-readable reason.
    pub fn reason(&self) -> &'static str {
        match self {
            AccessDenied::Unknown(_) | AccessDenied::Expired(_) | AccessDenied::UnknownKey { .. } => {
                reason::UNAUTHENTICATED
            }
            AccessDenied::Expiring(_) | AccessDenied::KeysUnavailable(_) | AccessDenied::NewKey(_) => {
                reason::NOT_SERVING
            }
            AccessDenied::Denied(_) => reason::PERMISSION_DENIED,
            AccessDenied::TooFast(..) => reason::RATE_LIMITED,
            AccessDenied::TooMany(_) => reason::LIMIT_REACHED,
        }
    }

    /// How long to wait before the next try, if that helps.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            AccessDenied::TooFast(_, after) => Some(*after),
            AccessDenied::NewKey(_) => Some(NEW_KEY_RETRY),
            _ => None,
        }
    }

    /// The answer to one operation of a session stream.
    pub fn op_error(&self) -> v1::OpError {
        let retry_after_ms = self.retry_after().map_or(0, |after| after.as_millis() as u64 + 1);
        v1::OpError { reason: self.reason().to_owned(), message: self.to_string(), retry_after_ms }
    }
}

/// The rights of all clients. They come from the file of `--auth`, which may change while the server runs.
pub struct Acl {
    path: Option<PathBuf>,
    cluster_name: String,
    /// All clients have a certificate or a token.
    needs_certificate: bool,
    current: watch::Sender<Arc<AclFile>>,
    /// The file that is there now is wrong, so the one from before is in use.
    is_file_wrong: AtomicBool,
    /// For requests without credentials that the file knows.
    strangers: LogThrottle,
    places: QuotaSlots,
    jwts: JwtVerifier,
}

impl Acl {
    /// `None` if everybody who can connect may do everything: there is no file, and no TLS or an optional one.
    pub fn open(config: &Config) -> Result<Option<Arc<Acl>>, ConfigError> {
        Acl::open_with(config, &[], SystemClock::shared())
    }

    /// Like [`Acl::open`], and also accepts the JWTs of `issuers`. `clock` decides when they expire.
    pub fn open_with(
        config: &Config,
        issuers: &[IssuerKeys],
        clock: Arc<dyn Clock>,
    ) -> Result<Option<Arc<Acl>>, ConfigError> {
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
            strangers: LogThrottle::default(),
            places: QuotaSlots::default(),
            jwts: JwtVerifier::open(issuers, clock),
        })))
    }

    pub fn jwts(&self) -> &JwtVerifier {
        &self.jwts
    }

    /// The file that is in use.
    pub fn current(&self) -> Arc<AclFile> {
        self.current.borrow().clone()
    }

    /// The same, if any principal has a quota or a rate limit.
    pub fn with_limits(&self) -> Option<Arc<AclFile>> {
        let file = self.current.borrow();
        file.has_limits.then(|| file.clone())
    }

    /// The file that is in use, if there is one.
    pub fn file(&self) -> Option<Arc<AclFile>> {
        self.path.as_ref().map(|_| self.current())
    }

    /// Whether the file that is there now is wrong, so that the one from before is in use.
    pub fn is_file_wrong(&self) -> bool {
        self.is_file_wrong.load(Ordering::Relaxed)
    }

    /// Whether a server without a rights file allows more than this one does. Then it must not pass requests on.
    pub fn is_strict(&self) -> bool {
        self.path.is_some() && !self.current().allows_strangers_all(!self.needs_certificate)
    }

    async fn read(&self, path: &Path, inline: bool) -> Result<AclFile, String> {
        if inline {
            return AclFile::read(path, &self.cluster_name);
        }
        let (path, cluster_name) = (path.to_owned(), self.cluster_name.clone());
        let read = tokio::task::spawn_blocking(move || AclFile::read(&path, &cluster_name)).await;
        read.unwrap_or_else(|end| Err(end.to_string()))
    }

    /// Reloads the ACL file and the JWKS files, each independently. An invalid file changes nothing. Never returns. With `inline`, it reads
    /// on the caller's thread, for a simulation on one thread.
    pub async fn keep_current(&self, inline: bool) {
        futures_util::future::join(self.keep_acl_current(inline), self.jwts.keep_current(inline)).await;
    }

    async fn keep_acl_current(&self, inline: bool) {
        let Some(path) = &self.path else { return pending().await };
        let mut last_error = None;
        loop {
            tokio::time::sleep(READ_INTERVAL).await;
            let error = match self.read(path, inline).await {
                Ok(new) => {
                    if new.hash != self.current().hash {
                        // Half a file may look right. It counts only if nobody is writing it just now.
                        tokio::time::sleep(WRITE_TIME).await;
                        if self.read(path, inline).await.map(|again| again.hash) != Ok(new.hash) {
                            continue;
                        }
                        log_warnings(&new);
                        self.current.send_replace(Arc::new(new));
                        tracing::info!(target: AUDIT, file = %path.display(), "a new rights file is in use");
                    }
                    None
                }
                Err(error) => Some(error),
            };
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!(target: AUDIT, error, "the rights file is wrong; the one from before stays in use");
            }
            self.is_file_wrong.store(error.is_some(), Ordering::Relaxed);
            last_error = error;
        }
    }
}

fn log_warnings(file: &AclFile) {
    for warning in file.warnings() {
        tracing::warn!(target: AUDIT, warning, "the ACL file has an entry that probably matches nothing");
    }
}

#[cfg(test)]
impl Acl {
    /// As if a server without TLS had read this ACL file.
    pub fn of(text: &str) -> Arc<Acl> {
        Arc::new(Acl {
            path: Some(PathBuf::new()),
            cluster_name: String::new(),
            needs_certificate: false,
            current: watch::Sender::new(Arc::new(AclFile::parse(text, "test").expect("a valid ACL file"))),
            is_file_wrong: AtomicBool::new(false),
            strangers: LogThrottle::default(),
            places: QuotaSlots::default(),
            jwts: JwtVerifier::open(&[], SystemClock::shared()),
        })
    }

    /// As if the ACL file had changed.
    pub fn replace(&self, text: &str) {
        self.current.send_replace(Acl::of(text).current());
    }
}
