//! A JWT whose signature has been verified, and how long it stays valid.

use std::sync::Arc;
use std::time::Duration;

use super::GRACE;
use super::issuer::IssuerKey;
use crate::auth::AccessDenied;
use crate::auth::table::Sha256;
use crate::system::clock::Clock;

/// How often the wall clock is reread while waiting for a token to expire, in case the clock jumps.
const CLOCK_INTERVAL: Duration = Duration::from_secs(5);

/// What the server remembers of a JWT. It contains neither the token nor its claims.
pub struct VerifiedJwt {
    /// The keys for looking up the token's principal: a hash of (issuer, audience, subject) for
    /// each of its audiences.
    pub(super) identities: Vec<Sha256>,
    /// The `exp` claim, in Unix milliseconds.
    pub(super) expires_ms: i64,
    pub(super) key: Arc<IssuerKey>,
    pub(super) clock: Arc<dyn Clock>,
}

impl VerifiedJwt {
    pub(in crate::auth) fn identities(&self) -> &[Sha256] {
        &self.identities
    }

    pub(super) fn is_valid(&self) -> bool {
        self.clock.unix_ms() < self.expires_ms && self.key.removed_for().is_none()
    }

    /// If the token is no longer valid, returns how long ago it became invalid, and why.
    fn lapse(&self) -> Option<(Duration, String)> {
        let now_ms = self.clock.unix_ms();
        let expired = (now_ms >= self.expires_ms).then(|| {
            let since = Duration::from_millis(now_ms.abs_diff(self.expires_ms));
            let seconds = since.as_secs();
            let exp = self.expires_ms / 1000;
            let now = now_ms / 1000;
            (
                since,
                format!("the auth token expired {seconds}s ago (exp is {exp}, the server's time is {now})"),
            )
        });

        let removed = self.key.removed_for().map(|since| {
            (since, "the auth token's signing key was removed from the JWKS file".to_owned())
        });

        expired
            .max(removed)
            .map(|(since, why)| (since, format!("{why}; retry with a current token")))
    }

    /// Checks the token of a new request. The error is retryable for [`GRACE`] after the token
    /// becomes invalid, and final after that.
    pub(super) fn check_new(&self) -> Result<(), AccessDenied> {
        match self.lapse() {
            None => Ok(()),
            Some((since, why)) if since < GRACE => Err(AccessDenied::Expiring(why)),
            Some((_, why)) => Err(AccessDenied::Expired(why)),
        }
    }

    /// Checks the token of an open call or stream. The error is always retryable, no matter how
    /// late the server notices the expiry.
    pub(in crate::auth) fn check_open(&self) -> Result<(), AccessDenied> {
        self.lapse().map_or(Ok(()), |(_, why)| Err(AccessDenied::Expiring(why)))
    }

    /// Waits until the token expires or its key is removed. Cancel safe.
    pub async fn expired(&self) -> AccessDenied {
        loop {
            if let Err(denial) = self.check_open() {
                return denial;
            }
            let left_ms = self.expires_ms.saturating_sub(self.clock.unix_ms()).max(1);
            let left = Duration::from_millis(left_ms.unsigned_abs());
            let _ = tokio::time::timeout(left.min(CLOCK_INTERVAL), self.key.removed()).await;
        }
    }
}
