//! Renews the lease of a lock that was acquired with a unary call.
//!
//! A renewal may ask for a shorter TTL. If it is delayed, it could cut short a longer lease that
//! the caller has since been promised. A client on a session stream prevents this by numbering its
//! renewals, but a unary caller may be stateless. The table therefore numbers its responses: each
//! one that grants or renews a lease carries a new [`LeaseVersion`], which the caller passes back
//! in its next renewal. A renewal with the current version was sent after the latest response, so
//! it may shorten the lease. A renewal with an outdated version can only extend it.

use super::LockTable;
use super::unary::UnaryKey;
use crate::outcome::Outcome;
use crate::session::SessionKind;
use crate::types::{CallId, LeaseVersion, Name, Owner, Rejection, SessionId, Token, Ttl};

impl LockTable {
    pub(crate) fn unary_renew(
        &mut self,
        key: &UnaryKey,
        token: Option<Token>,
        ttl: Option<Ttl>,
        at_least: Option<Ttl>,
        version: LeaseVersion,
    ) -> Result<Outcome, Rejection> {
        let has_versions = self.has_lease_versions();
        let requested = if has_versions { ttl.or(at_least) } else { ttl };
        if let Some(requested) = requested {
            self.check_ttl(requested)?;
        }

        let Some((session, token)) = self.unary_held(key, token)? else {
            return Ok(Outcome::UnaryNotHolder { holder: self.holder_contention(&key.name) });
        };
        let sequence = self.unary_request(session).0;
        if self.revocations.get(sequence).is_some() {
            return Ok(Outcome::Revoked(Box::new(self.revoked_hold(&key.name, sequence))));
        }

        let now = self.header.now;
        let lease = self.session_mut(session);
        let SessionKind::Unary { call, version: current, .. } = &mut lease.kind else {
            unreachable!("`unary_held` finds only unary sessions")
        };
        let is_outdated = version != LeaseVersion::NONE && version != *current;
        let may_shorten = !has_versions || (ttl.is_some() && !is_outdated);
        if has_versions {
            // Canceling a `Lock` call normally releases its lock, in case the caller never saw the
            // grant. This renewal shows that the caller relies on the lock. So forget the call's
            // ID, which makes a late cancellation do nothing.
            *call = CallId::NONE;
        }

        let requested = requested.unwrap_or(lease.ttl);
        let mut deadline = now.after(requested.get());
        if may_shorten {
            lease.ttl = requested;
        } else {
            // Never lower the stored TTL either, because later renewals that omit the TTL use it.
            lease.ttl = lease.ttl.max(requested);
            deadline = deadline.max(lease.deadline);
        }
        self.extend(session, deadline);

        let remaining_ms = if may_shorten { requested.get() } else { deadline.since(now) };
        Ok(Outcome::Renewed { token, remaining_ms, version: self.issue_lease_version(session) })
    }

    /// The TTL of a unary lock that `owner` holds, and the milliseconds left of its lease. Can be
    /// called in the middle of a batch.
    pub fn unary_lease(&self, owner: &Owner, name: &Name) -> Option<(Ttl, u64)> {
        let first = UnaryKey { name: name.clone(), owner: owner.clone(), request_id: None };
        let (key, session) = self.unary.held.range(first..).next()?;
        if key.name != *name || key.owner != *owner {
            return None;
        }

        let lease = self.sessions.get(*session)?;
        Some((lease.ttl, lease.deadline.since(self.header.now)))
    }

    /// The current lease version of the unary lock with this fencing token, or
    /// [`LeaseVersion::NONE`].
    pub fn lease_version(&self, name: &Name, token: Token) -> LeaseVersion {
        let session =
            self.holder_under(name, token).map(|holder| self.session(self.request(holder).session));
        match session.map(|session| &session.kind) {
            Some(SessionKind::Unary { version, .. }) => *version,
            _ => LeaseVersion::NONE,
        }
    }

    /// The newest lease version of any lock.
    pub fn last_lease_version(&self) -> LeaseVersion {
        self.header.lease_version_last
    }

    /// Gives a unary lease a new version. Every response that confirms the lease needs one, even if
    /// the deadline has not moved.
    ///
    /// All leases share one counter, so that a version is never reused. Suppose an owner releases
    /// and reacquires a lock, and then a delayed renewal without a fencing token arrives. With a
    /// counter per lease, its version could match the new lease.
    pub(super) fn issue_lease_version(&mut self, session: SessionId) -> LeaseVersion {
        if !self.has_lease_versions() {
            return LeaseVersion::NONE;
        }

        // Only a forged snapshot exhausts the counter. The lease then has no version, and every
        // versioned renewal is outdated.
        let issued = self.header.lease_version_last.next().unwrap_or(LeaseVersion::NONE);
        self.header.lease_version_last = self.header.lease_version_last.max(issued);
        if let SessionKind::Unary { version, .. } = &mut self.session_mut(session).kind {
            *version = issued;
        }
        issued
    }
}
