//! A principal of the ACL file, with its permission checks and rate limit. A principal also *binds*
//! the owner names and session secrets in its requests: it rewrites them, so that no other
//! principal can use its locks or sessions.

use std::collections::BTreeSet;
use std::fmt;
use std::num::NonZeroU32;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use raftlock_proto::limits::NAME_BYTES_MAX;
use tokio::time::Instant;

use super::AccessDenied;
use super::table::{ANONYMOUS, NamePattern, PrincipalTable, sha256};
use crate::system::log_throttle::LogThrottle;
use crate::system::mutex::lock;

/// The prefix of a session secret in the lock table, if the session belongs to a named principal.
const BOUND_SECRET: &[u8] = b"RLK1";

/// The length of a session secret.
const SECRET_BYTES: usize = 16;

/// How a principal may use a lock. Each permission implies those listed after it. The `force`
/// permission also implies `Read`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockPermission {
    Lock,
    Share,
    Read,
}

/// An identity in the ACL file, used by one client or by several with the same permissions.
pub struct Principal {
    name: String,
    /// Set only for the anonymous principal: the names of all other principals.
    others: Option<Arc<BTreeSet<String>>>,
    table: PrincipalTable,
    bucket: Mutex<TokenBucket>,
    /// The number of requests. `refused` counts those that were rejected.
    pub calls: AtomicU64,
    pub refused: AtomicU64,
    pub refusals: LogThrottle,
}

impl Principal {
    pub fn named(name: String, table: PrincipalTable) -> Principal {
        Principal::new(name, None, table)
    }

    /// Creates the principal for clients that match no other principal. `others` lists the names of
    /// the other principals.
    pub fn anonymous(table: PrincipalTable, others: Arc<BTreeSet<String>>) -> Principal {
        Principal::new(ANONYMOUS.to_owned(), Some(others), table)
    }

    fn new(
        name: String,
        others: Option<Arc<BTreeSet<String>>>,
        table: PrincipalTable,
    ) -> Principal {
        let bucket = Mutex::new(TokenBucket::full(table.rate));
        let calls = AtomicU64::new(0);
        let refused = AtomicU64::new(0);
        Principal { name, others, table, bucket, calls, refused, refusals: LogThrottle::default() }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether this is the principal for clients that match no other principal.
    pub fn is_anonymous(&self) -> bool {
        self.others.is_some()
    }

    /// The principal's section of the ACL file.
    pub fn table(&self) -> &PrincipalTable {
        &self.table
    }

    fn patterns(&self, permission: LockPermission) -> impl Iterator<Item = &NamePattern> {
        let all = [
            (LockPermission::Lock, &self.table.lock),
            (LockPermission::Share, &self.table.share),
            (LockPermission::Read, &self.table.read),
        ];
        let force: &[NamePattern] =
            if permission == LockPermission::Read { &self.table.force } else { &[] };
        all.into_iter()
            .filter(move |(has, _)| *has <= permission)
            .flat_map(|(_, patterns)| patterns)
            .chain(force)
    }

    /// Returns a denial of `action` unless `is_permitted`. Any client-supplied text in `action`
    /// must be truncated with [`bounded`].
    fn check(&self, is_permitted: bool, action: impl fmt::Display) -> Result<(), AccessDenied> {
        is_permitted.ok_or_else(|| {
            AccessDenied::Denied(format!("{} does not have permission to {action}", self.name))
        })
    }

    /// Checks a permission for one lock name. `action` is the verb for the error message.
    pub fn check_name(
        &self,
        permission: LockPermission,
        action: &str,
        name: &str,
    ) -> Result<(), AccessDenied> {
        let is_permitted = self.patterns(permission).any(|pattern| pattern.has(name));
        self.check(is_permitted, format_args!("{action} {:?}", bounded(name)))
    }

    /// Checks the permission to revoke a lock from its holder.
    pub fn check_force(&self, name: &str) -> Result<(), AccessDenied> {
        let is_permitted = self.table.force.iter().any(|pattern| pattern.has(name));
        self.check(is_permitted, format_args!("revoke {:?} (force)", bounded(name)))
    }

    /// Checks the permission to read all locks whose names begin with `prefix`.
    pub fn check_prefix(&self, prefix: &str) -> Result<(), AccessDenied> {
        let is_permitted =
            self.patterns(LockPermission::Read).any(|pattern| pattern.has_all(prefix));
        match prefix {
            "" => self.check(is_permitted, "read all locks; specify a prefix"),
            _ => self.check(
                is_permitted,
                format_args!("read all locks with the prefix {:?}", bounded(prefix)),
            ),
        }
    }

    /// Checks the permission to open sessions. A principal that cannot acquire any lock has no use
    /// for a session.
    pub fn check_session(&self) -> Result<(), AccessDenied> {
        self.check(self.patterns(LockPermission::Share).next().is_some(), "use any lock")
    }

    pub fn check_observe(&self) -> Result<(), AccessDenied> {
        self.check(self.table.observe || self.table.operate, "view the cluster status (observe)")
    }

    pub fn check_operate(&self) -> Result<(), AccessDenied> {
        self.check(self.table.operate, "change the cluster (operate)")
    }

    /// Whether the principal may use all locks without restriction and, if `operate` is set, also
    /// change the cluster.
    pub fn may_use_all(&self, operate: bool) -> bool {
        (self.table.operate || !operate)
            && self.table.rate.is_none()
            && self.table.lock.contains(&NamePattern::all())
            && self.table.force.contains(&NamePattern::all())
    }

    /// Counts a request for a new lock or session against the rate limit.
    pub fn check_rate(&self) -> Result<(), AccessDenied> {
        let Some(rate) = self.table.rate else { return Ok(()) };
        lock(&self.bucket).take(rate, Instant::now()).map_err(|after| {
            let text = format!(
                "{} exceeded its rate limit of {rate} new locks and sessions per second",
                self.name
            );
            AccessDenied::TooFast(text, after)
        })
    }

    /// Prefixes `owner` with the principal's name, so that no other principal can use it. An empty
    /// owner stays empty, and the leader rejects it. Anonymous clients get no prefix, and may not
    /// use another principal's.
    pub fn bind_owner(&self, owner: &mut String) -> Result<(), AccessDenied> {
        match &self.others {
            Some(others) => match owner.split_once('/') {
                Some((of, _)) => self.check(
                    !others.contains(of),
                    format_args!("use the owner name {:?}, which belongs to {of}", bounded(owner)),
                ),
                None => Ok(()),
            },
            None if owner.is_empty() => Ok(()),
            None => {
                owner.insert_str(0, &format!("{}/", self.name));
                Ok(())
            }
        }
    }

    /// Converts a client's session secret to the form that the lock table stores. For a named
    /// principal, that is a hash of the name and the secret. Another principal with the same secret
    /// gets a different hash, so it cannot use the session. Nor can someone who reads the stored
    /// hash from disk and sends it as a secret.
    pub fn bind_secret(&self, secret: &Bytes) -> Result<Bytes, AccessDenied> {
        match &self.others {
            None if secret.len() == SECRET_BYTES => {
                let hash = sha256(&[self.name.as_bytes(), &[0], secret].concat());
                Ok([BOUND_SECRET, &hash[..SECRET_BYTES - BOUND_SECRET.len()]].concat().into())
            }
            // The leader rejects a secret of the wrong length.
            None => Ok(secret.clone()),
            Some(_) => {
                self.check(!is_bound(secret), "use another principal's session")?;
                Ok(secret.clone())
            }
        }
    }
}

/// Truncates a name to the maximum valid length, so that it cannot flood the log.
fn bounded(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}

/// Whether a secret has the stored form that marks the session of a named principal.
pub fn is_bound(secret: &[u8]) -> bool {
    secret.starts_with(BOUND_SECRET)
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Allows `rate` requests per second, with bursts of up to `rate` requests.
struct TokenBucket {
    left: f64,
    at: Option<Instant>,
}

impl TokenBucket {
    fn full(rate: Option<NonZeroU32>) -> TokenBucket {
        TokenBucket { left: rate.map_or(0.0, |rate| rate.get().into()), at: None }
    }

    /// Admits one request, or returns the time until the next request is allowed.
    fn take(&mut self, rate: NonZeroU32, now: Instant) -> Result<(), Duration> {
        let rate = f64::from(rate.get());
        let passed = self.at.map_or(Duration::ZERO, |at| now.duration_since(at));
        self.left = (self.left + passed.as_secs_f64() * rate).min(rate);
        self.at = Some(now);
        if self.left < 1.0 {
            return Err(Duration::from_secs_f64((1.0 - self.left) / rate));
        }
        self.left -= 1.0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn principal(table: &str) -> Principal {
        Principal::named("billing".to_owned(), toml::from_str(table).expect("valid TOML"))
    }

    #[test]
    fn a_pattern_is_a_name_or_a_prefix() {
        let billing = principal(
            "lock = [\"payment:*\", \"invoice\"]\nshare = [\"config\"]\nread = [\"payments\"]",
        );
        let may = |permission, name| billing.check_name(permission, "use", name).is_ok();
        assert!(may(LockPermission::Lock, "payment:1") && may(LockPermission::Lock, "payment:"));
        assert!(
            !may(LockPermission::Lock, "payment") && !may(LockPermission::Lock, "payments-admin")
        );
        assert!(may(LockPermission::Lock, "invoice") && !may(LockPermission::Lock, "invoice2"));
        assert!(
            !may(LockPermission::Lock, "config")
                && may(LockPermission::Share, "config")
                && may(LockPermission::Read, "config")
        );
        assert!(may(LockPermission::Read, "invoice") && may(LockPermission::Read, "payments"));
        assert!(!may(LockPermission::Share, "payments"));
        let denial = billing
            .check_name(LockPermission::Lock, "lock", "salary")
            .expect_err("no pattern matches");
        assert_eq!(denial.to_string(), "billing does not have permission to lock \"salary\"");
    }

    #[test]
    fn listing_a_prefix_requires_a_pattern_that_covers_the_whole_prefix() {
        let billing = principal("lock = [\"payment:*\", \"invoice\"]");
        let may = |prefix| billing.check_prefix(prefix).is_ok();
        assert!(may("payment:") && may("payment:eu:"));
        assert!(!may("") && !may("pay") && !may("invoice"));
    }

    #[test]
    fn owners_and_secrets_belong_to_their_principal() {
        let (billing, reports) =
            (principal(""), Principal::named("reports".into(), PrincipalTable::default()));
        let mut owner = "worker-1".to_owned();
        billing.bind_owner(&mut owner).expect("allowed");
        assert_eq!(owner, "billing/worker-1");

        let secret = Bytes::from_static(&[7; SECRET_BYTES]);
        let bound = billing.bind_secret(&secret).expect("allowed");
        assert_eq!(bound.len(), SECRET_BYTES);
        assert_eq!(
            bound,
            billing.bind_secret(&secret).expect("allowed"),
            "binding is deterministic"
        );
        assert_ne!(bound, reports.bind_secret(&secret).expect("allowed"));
        assert_ne!(
            bound,
            billing.bind_secret(&bound).expect("allowed"),
            "a stored secret is unusable"
        );

        let anonymous = Principal::anonymous(
            PrincipalTable::default(),
            Arc::new(["billing".to_owned()].into()),
        );
        assert!(anonymous.bind_owner(&mut owner).is_err());
        assert!(anonymous.bind_secret(&bound).is_err());
        assert_eq!(anonymous.bind_secret(&secret).expect("its own"), secret);
        let mut other = "web/1".to_owned();
        anonymous.bind_owner(&mut other).expect("no principal has this name");
        assert_eq!(other, "web/1");
    }

    #[test]
    fn the_rate_limit_allows_a_one_second_burst_and_then_a_steady_rate() {
        let (rate, begin) = (NonZeroU32::new(10).expect("not 0"), Instant::now());
        let mut bucket = TokenBucket::full(Some(rate));
        let taken = (0..20).filter(|_| bucket.take(rate, begin).is_ok()).count();
        assert_eq!(taken, 10);
        let after = bucket.take(rate, begin).expect_err("it is empty");
        assert_eq!(after, Duration::from_millis(100));
        assert!(bucket.take(rate, begin + after).is_ok());
        assert!(bucket.take(rate, begin + after).is_err());
        let later = begin + Duration::from_secs(3_600);
        assert_eq!(
            (0..20).filter(|_| bucket.take(rate, later).is_ok()).count(),
            10,
            "a burst is at most one second's worth"
        );
    }
}
