//! JWTs as auth tokens: Kubernetes service account tokens and OIDC tokens.
//!
//! ```text
//! jwks          parses a JWKS file
//! issuer        keeps one issuer's keys current
//! unknown_keys  the grace period for key IDs that are not in the JWKS file yet
//! signature     verifies a token's signature
//! verified      a verified token, and how long it stays valid
//! cache         accepted tokens, so that each is verified once
//! ```
//!
//! Each request maps its token to a principal again, so changes to the ACL file apply to cached
//! tokens. The wall clock decides only whether a token is valid, never how long a lease lasts.

pub(super) mod cache;
mod issuer;
mod jwks;
mod signature;
pub(super) mod unknown_keys;
mod verified;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jsonwebtoken::crypto::{CryptoProvider, aws_lc};
use raftlock::auth_token::TOKEN_BYTES_MAX;

use self::cache::JwtCache;
use self::issuer::{Issuer, IssuerKey};
pub use self::jwks::KeySet;
use self::signature::{SignedClaims, UnverifiedJwt, quoted};
pub use self::verified::VerifiedJwt;
use super::AccessDenied;
use super::file::AclFile;
use super::table::{Sha256, jwt_identity};
use crate::config::IssuerKeys;
use crate::system::clock::Clock;
use crate::system::mutex::lock;
use crate::system::reloader::Reloader;

/// For this long after a token expires or its key is removed, new requests are rejected with a
/// retryable error instead of a final one. Clients cache their token file for a second, so their
/// first retries can still carry the old token.
pub(super) const GRACE: Duration = Duration::from_secs(5);

/// How far the issuer's clock may be ahead of this server's when the `nbf` (not before) claim
/// is checked.
pub(super) const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// The maximum number of audiences in a token. Bounds the size of a cache entry, and the number of
/// lookups per request.
const AUDIENCES_MAX: usize = 32;

/// The cache capacity: one token per session stream at the server's stream limit. An entry takes a
/// few hundred bytes.
const CACHED_MAX: usize = 65_536;

/// How often expired tokens are removed from the cache.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Verifies the JWTs of the issuers in `--jwks`.
pub struct JwtVerifier {
    issuers: Vec<Issuer>,
    clock: Arc<dyn Clock>,
    pub(super) cache: Mutex<JwtCache>,
    verifications: AtomicU64,
}

impl JwtVerifier {
    pub(super) fn open(issuers: &[IssuerKeys], clock: Arc<dyn Clock>) -> JwtVerifier {
        // `jsonwebtoken` panics without a crypto provider, and selects one by itself only if
        // exactly one is compiled in. An application that embeds this server may compile in a
        // second one, so select it explicitly.
        if !issuers.is_empty() && CryptoProvider::try_get_default().is_none() {
            let _ = aws_lc::DEFAULT_PROVIDER.install_default();
        }
        JwtVerifier {
            issuers: issuers.iter().map(Issuer::open).collect(),
            clock,
            cache: Mutex::new(JwtCache::new(CACHED_MAX)),
            verifications: AtomicU64::new(0),
        }
    }

    pub(super) fn reloaders(&self) -> impl Iterator<Item = &Arc<Reloader>> {
        self.issuers.iter().map(|issuer| &issuer.reloader)
    }

    /// How many times a token's signature was checked.
    pub fn verifications(&self) -> u64 {
        self.verifications.load(Ordering::Relaxed)
    }

    /// Accepts a token that is valid now and belongs to a principal of `file`. `hash` is the
    /// token's hash.
    pub(super) fn accept(
        &self,
        token: &[u8],
        hash: Sha256,
        file: &AclFile,
    ) -> Result<Arc<VerifiedJwt>, AccessDenied> {
        let cached = lock(&self.cache).get(&hash);
        if let Some(cached) = cached {
            if cached.is_valid() && file.by_jwt(cached.identities()).is_ok() {
                return Ok(cached);
            }
            // Verify the token from scratch. Its key may have been added again; if not, the checks
            // below report the cause.
            lock(&self.cache).remove(&hash);
        }

        if token.len() > TOKEN_BYTES_MAX {
            let problem =
                format!("the auth token has {} bytes; the limit is {TOKEN_BYTES_MAX}", token.len());
            return Err(AccessDenied::Unknown(problem));
        }

        let unverified = UnverifiedJwt::parse(token).map_err(AccessDenied::Unknown)?;
        let keys = self.keys_for(&unverified)?;
        self.verifications.fetch_add(1, Ordering::Relaxed);

        // Report a bad signature as `UnknownKey`, so that the JWKS file is reread. The token may be
        // signed with a new key, and have either no key ID or the ID of an old key.
        let (claims, key) =
            unverified.verify(keys).map_err(|problem| AccessDenied::UnknownKey {
                issuer: unverified.issuer.clone(),
                problem,
                may_be_new: false,
            })?;
        let verified =
            self.check_claims(&unverified.issuer, &claims, key).map_err(AccessDenied::Unknown)?;

        let principal = file.by_jwt(verified.identities()).map_err(|problem| {
            let issuer = quoted(&unverified.issuer);
            let audience = quoted(&claims.audiences().join(", "));
            let subject = quoted(claims.sub.as_deref().unwrap_or_default());
            AccessDenied::Unknown(format!(
                "{problem} (issuer {issuer}, audience {audience}, subject {subject})"
            ))
        })?;

        verified.check_new()?;
        let verified = Arc::new(verified);
        lock(&self.cache).insert(hash, verified.clone(), principal.name());
        Ok(verified)
    }

    fn issuer(&self, name: &str) -> Option<&Issuer> {
        self.issuers.iter().find(|issuer| issuer.name == name)
    }

    fn keys_for(&self, token: &UnverifiedJwt<'_>) -> Result<Vec<Arc<IssuerKey>>, AccessDenied> {
        let name = quoted(&token.issuer);
        let issuer = self.issuer(&token.issuer).ok_or_else(|| {
            AccessDenied::Unknown(format!(
                "this server has no keys for the auth token's issuer {name} (--jwks)"
            ))
        })?;

        let keys = issuer.keys_for(token.key_id.as_deref());
        if keys.is_empty() {
            let id = quoted(token.key_id.as_deref().unwrap_or_default());
            let problem =
                format!("the auth token's key {id} is not in the JWKS file of issuer {name}");
            let may_be_new = token.key_id.as_ref().is_some_and(|id| issuer.may_be_new(id));
            return Err(AccessDenied::UnknownKey {
                issuer: issuer.name.clone(),
                problem,
                may_be_new,
            });
        }
        Ok(keys)
    }

    fn check_claims(
        &self,
        issuer: &str,
        claims: &SignedClaims,
        key: Arc<IssuerKey>,
    ) -> Result<VerifiedJwt, String> {
        let missing = |claim| format!("the auth token has no `{claim}` claim");
        let exp = claims.exp.ok_or_else(|| missing("exp"))?;
        let subject = claims.sub.as_deref().ok_or_else(|| missing("sub"))?;

        let identities = match claims.audiences() {
            [] => return Err(missing("aud")),
            all if all.len() > AUDIENCES_MAX => {
                return Err(format!(
                    "the auth token has {} audiences; the limit is {AUDIENCES_MAX}",
                    all.len()
                ));
            }
            all => all.iter().map(|audience| jwt_identity(issuer, audience, subject)).collect(),
        };

        let now = self.clock.unix_ms() / 1000;
        // An extreme `nbf` cannot overflow, because casts from floats saturate.
        if let Some(nbf) = claims.nbf.map(|nbf| nbf as i64)
            && nbf > now.saturating_add_unsigned(CLOCK_SKEW_MAX.as_secs())
        {
            return Err(format!(
                "the auth token is not valid yet (nbf is {nbf}, the server's time is {now})"
            ));
        }

        Ok(VerifiedJwt {
            identities,
            expires_ms: (exp * 1000.0) as i64,
            key,
            clock: self.clock.clone(),
        })
    }

    /// Rereads an issuer's file, because a token named an unknown key. Cancel safe.
    ///
    /// # Errors
    /// The file is invalid or unreadable, so this server cannot tell whether the key exists.
    pub(super) async fn reload(&self, name: &str) -> Result<(), AccessDenied> {
        match self.issuer(name) {
            Some(issuer) if !issuer.reloader.reload().await || issuer.has_failed_to_load() => {
                Err(AccessDenied::KeysUnavailable(format!(
                    "this server cannot verify the auth token, because it failed to load the JWKS file of issuer {name:?}"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Periodically removes expired tokens from the cache. Never returns, unless there are
    /// no issuers.
    pub(crate) async fn forget_expired(&self) {
        if self.issuers.is_empty() {
            return;
        }
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            lock(&self.cache).remove_expired(self.clock.unix_ms());
        }
    }
}

/// Whether a token looks like a JWT: three parts, separated by dots.
pub(super) fn is_jwt(token: &[u8]) -> bool {
    token.iter().filter(|byte| **byte == b'.').count() == 2
}
