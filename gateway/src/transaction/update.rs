//! Commits a command that releases or renews locks.
//!
//! A release frees only a hold that is older than the command. Redlock libraries release after each
//! failed attempt to acquire, and then try again with the same value, so a delayed release would
//! match the next attempt's hold. Likewise, a shorter TTL must not undo a later renewal. `order.rs`
//! prevents both once the command has started on this gateway. The checks here cover other
//! gateways, and commands that waited in a socket or a pipeline.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::{Knowledge, Transaction};
use crate::cluster::{Lease, Updated};
use crate::draft::{Changes, HoldUpdate, Snapshot};
use crate::hold::{CLOCK_LAG, Claim, Hold, IssuedVersion, certainly_before};
use crate::order::Provenance;
use crate::rejection::Rejection;
use crate::resp::Reply;
use crate::work::DryRun;

/// A grant or renewal up to this long after a command's arrival still counts as older than the
/// command. Both times are estimates, so without a tolerance, a release sent right after its grant
/// could be rejected. A client that has closed its connection may have given up on the command, so
/// it gets no tolerance.
const TOLERANCE: Duration = Duration::from_millis(100);

impl Transaction<'_> {
    /// A fast path for a command that only releases a lock that was acquired through this gateway.
    /// Returns `None` if it does not apply.
    pub(super) async fn release_without_read(
        &mut self,
        known: &mut Knowledge,
    ) -> Result<Option<Reply>, Rejection> {
        let started = Instant::now();
        let Some(name) = self.work.conditional_release() else { return Ok(None) };
        let hold = self.grants.hold(&name, &self.caller.credentials);
        let Some(hold) = hold.filter(|hold| self.may_release(&name, hold, known)) else {
            return Ok(None);
        };

        let plan = self.work.dry_run(Arc::new(Snapshot::from([(name.clone(), Some(hold))]))).await;
        let Ok(DryRun { reply, changes: Changes::Update(holds), has_shown_lease: false }) = plan
        else {
            return Ok(None);
        };
        if !matches!(holds[..], [(_, _, HoldUpdate::Release)]) {
            return Ok(None);
        }

        if self.update(holds, known).await? {
            return Ok(Some(reply));
        }

        // The cached hold is gone. The client may have acquired the lock again through another
        // gateway, so start over with a read. But the release above may also have succeeded with
        // its response lost, and a new holder may have followed immediately. `missed_release_at`
        // protects that holder.
        *known = Knowledge { missed_release_at: Some(started), ..Knowledge::default() };
        Ok(None)
    }

    /// Releases or renews the holds. Returns false if one is gone.
    pub(super) async fn update(
        &mut self,
        mut holds: Vec<(String, Hold, HoldUpdate)>,
        known: &mut Knowledge,
    ) -> Result<bool, Rejection> {
        holds.retain(|(_, hold, _)| !known.released_tokens.contains(&hold.token));
        self.check_release_ages(&holds, known).await?;

        let mut releases = Vec::new();
        let mut renewals = Vec::new();
        for (name, mut hold, update) in holds {
            let Some(claim) = hold.claim.take() else { continue };
            match update {
                HoldUpdate::Release => releases.push((name, claim, hold)),
                HoldUpdate::Extend(ttl) => {
                    renewals.push((Lease::unconfirmed(name, claim, hold.token, ttl), None));
                }
                HoldUpdate::SetTtl(ttl) => {
                    renewals.push((Lease::unconfirmed(name, claim, hold.token, ttl), Some(hold)));
                }
            }
        }

        let mut gone = self.release(releases, known).await?;
        if let Some(name) = self.set_ttls(&mut renewals, known).await? {
            known.treat_as_free(name);
            return Ok(false);
        }

        let mut leases = Vec::from_iter(renewals.into_iter().map(|(lease, _)| lease));
        if !leases.is_empty() {
            self.lock_order.unblock_later_commands();
            // This also sends each `Extend`, because an unconfirmed lease is due for renewal.
            gone.extend(self.renew_until_next_to_reply(&mut leases).await?);
        }
        leases.iter().for_each(|lease| self.grants.note_renewal(lease));

        let is_complete = gone.is_empty();
        gone.into_iter().for_each(|name| known.treat_as_free(name));
        Ok(is_complete)
    }

    /// Fails if one of the holds to be released may be newer than the command.
    async fn check_release_ages(
        &self,
        holds: &[(String, Hold, HoldUpdate)],
        known: &Knowledge,
    ) -> Result<(), Rejection> {
        for (name, hold, update) in holds {
            if *update == HoldUpdate::Release && !self.may_release(name, hold, known) {
                Box::pin(self.check_age_again(name, hold.token, known)).await?;
            }
        }
        Ok(())
    }

    /// Releases the holds concurrently, so that they share commits. Returns the names of those that
    /// were already gone.
    ///
    /// If a release gets no response, it is resent in the background, and later commands on its
    /// lock keep waiting for it.
    async fn release(
        &mut self,
        holds: Vec<(String, Claim, Hold)>,
        known: &mut Knowledge,
    ) -> Result<Vec<String>, Rejection> {
        if holds.is_empty() {
            return Ok(Vec::new());
        }
        self.releaser.check_room(holds.len())?;
        self.lock_order.begin_reduction();

        let calls = holds.iter().map(|(name, claim, hold)| {
            self.caller.release(name, claim, hold.token, hold.lasts_until)
        });
        let results = join_all(calls).await;

        let mut gone = Vec::new();
        let mut failure = None;
        for ((name, claim, hold), called) in holds.into_iter().zip(results) {
            self.grants.remove(&name, hold.token);
            match called.response {
                Ok(Updated::Done) => known.released_tokens.extend([hold.token]),
                Ok(Updated::Gone) => gone.push(name),
                Err(rejection) => {
                    if called.has_lost_attempt {
                        let entry = self.lock_order.split_off(&name);
                        self.releaser.resend(&self.caller, name, claim, hold.token, entry);
                    }
                    failure.get_or_insert(rejection);
                }
            }
        }
        failure.map_or(Ok(gone), Err)
    }

    /// Extends or shortens to its new TTL each lease that comes with the hold that was read. If a
    /// hold is gone, returns the name of its lock.
    async fn set_ttls(
        &mut self,
        renewals: &mut [(Lease, Option<Hold>)],
        known: &Knowledge,
    ) -> Result<Option<String>, Rejection> {
        let mut extensions = Vec::new();
        let mut shortenings = Vec::new();
        for (lease, hold) in renewals {
            match &*hold {
                Some(hold) if hold.outlasts(lease.ttl) => shortenings.push((lease, hold)),
                // The version lets the cluster store this TTL. The lease that was read is no
                // longer, so it cannot get shorter.
                Some(hold) => extensions.push((lease, hold.version)),
                None => {}
            }
        }

        // Extend first, because those leases may be about to expire.
        if let Some(gone) = self.caller.renew_all(extensions).await? {
            return Ok(Some(gone));
        }
        for (lease, hold) in shortenings {
            if Box::pin(self.shorten(lease, hold, known)).await? == Updated::Gone {
                return Ok(Some(lease.name.clone()));
            }
        }
        Ok(None)
    }

    /// Shortens a lease. The client may have given up on this command and renewed the lease since,
    /// through any gateway.
    ///
    /// Every renewal changes the lease's version, and the cluster shortens a lease only if it is
    /// given the current version. So this function passes only a version that predates the command.
    async fn shorten(
        &mut self,
        lease: &mut Lease,
        hold: &Hold,
        known: &Knowledge,
    ) -> Result<Updated, Rejection> {
        let too_late = Rejection::Refused(format!(
            "the TTL of {:?} was not shortened, because the lock may have been renewed after this command arrived; send the command again",
            lease.name
        ));

        let mut version = self.known_older_version(lease, hold, known);
        if version.is_none() && hold.version.is_some() {
            let Some(hold) = self.read_again(&lease.name, lease.token).await? else {
                return Ok(Updated::Gone);
            };
            version = self.version_if_older(lease, hold.version, known);
            // Do not renew the lease, or the client's next attempt would be too late as well.
            if version.is_none() && hold.outlasts(lease.ttl + CLOCK_LAG) {
                return Err(too_late);
            }
        }

        let updated = self.send_shorter_ttl(lease, version, known).await?;
        if updated == Updated::Gone || !lease.needs_shortening() {
            return Ok(updated);
        }

        // Remember the current lease version, so that the command succeeds when the client sends
        // it again.
        self.grants.note_renewal(lease);
        Err(too_late)
    }

    /// Returns the cached lease version, or else the one that was read, if it predates the command.
    fn known_older_version(
        &self,
        lease: &Lease,
        hold: &Hold,
        known: &Knowledge,
    ) -> Option<IssuedVersion> {
        let cached = self.grants.version(&lease.name, lease.token);
        let cached = cached
            .filter(|cached| hold.version.is_none_or(|current| current.number == cached.number));

        let from_cache = self.version_if_older(lease, cached, known);
        let from_read = self.version_if_older(lease, hold.version, known);
        from_cache.or(from_read)
    }

    /// Renews the lease with its shorter TTL, which takes effect only with the current version.
    async fn send_shorter_ttl(
        &mut self,
        lease: &mut Lease,
        version: Option<IssuedVersion>,
        known: &Knowledge,
    ) -> Result<Updated, Rejection> {
        self.lock_order.begin_reduction();
        self.grants.note_shortening(&lease.name, Instant::now() + lease.ttl);
        let updated = self.caller.renew(lease, version).await?;

        // A hold from before state machine version 3 gets its first version from this renewal.
        if updated == Updated::Done
            && lease.needs_shortening()
            && let Some(current) = self.version_if_older(lease, lease.version, known)
        {
            return self.caller.renew(lease, Some(current)).await;
        }
        Ok(updated)
    }

    /// Returns the version if it predates the command, or came with the grant to an earlier command
    /// of this connection.
    fn version_if_older(
        &self,
        lease: &Lease,
        version: Option<IssuedVersion>,
        known: &Knowledge,
    ) -> Option<IssuedVersion> {
        let is_own = || {
            self.lock_order.provenance(Some(&lease.claim), self.origin) == Provenance::OwnConnection
        };
        let is_older = |version: &IssuedVersion| {
            version.issued_by <= self.age_cutoff(known) || (version.is_initial && is_own())
        };
        version.filter(is_older)
    }

    fn may_release(&self, name: &str, hold: &Hold, known: &Knowledge) -> bool {
        let is_older = |granted_by: Instant| granted_by <= self.age_cutoff(known);
        match self.lock_order.provenance(hold.claim.as_ref(), self.origin) {
            Provenance::OwnConnection => true,
            Provenance::OwnGateway { sequence, .. } if sequence >= self.arrived.sequence => false,
            Provenance::OwnGateway { is_abandoned: true, .. } => true,
            Provenance::OwnGateway { .. } | Provenance::Unknown => {
                is_older(hold.granted_by)
                    || self.grants.granted_by(name, hold.token).is_some_and(is_older)
            }
        }
    }

    /// Fails unless a second read shows that the hold may be released, or has ended.
    async fn check_age_again(
        &self,
        name: &str,
        token: u64,
        known: &Knowledge,
    ) -> Result<(), Rejection> {
        let hold = self.read_again(name, token).await?;
        if hold.is_none_or(|hold| self.may_release(name, &hold, known)) {
            return Ok(());
        }

        // Other replies would mislead. 0 would tell the client that it no longer holds the lock.
        // TRYAGAIN could make a library resend the stale release, which would then arrive after the
        // grant and pass this check.
        Err(Rejection::Refused(format!(
            "{name:?} was not released, because it may have been acquired after this command arrived; if you hold it, release it again"
        )))
    }

    /// A response that was delayed, for example by a frozen leader, makes a hold look younger than
    /// it is. So a command reads once more before it is rejected. Returns `None` if the hold
    /// has ended.
    async fn read_again(&self, name: &str, token: u64) -> Result<Option<Hold>, Rejection> {
        Ok(self.caller.read(name).await?.filter(|hold| hold.token == token))
    }

    /// A grant or renewal up to this time counts as older than the command.
    fn age_cutoff(&self, known: &Knowledge) -> Instant {
        let tolerance = if self.origin.has_hung_up() { Duration::ZERO } else { TOLERANCE };
        let cutoff = self.arrived.earliest + tolerance;
        known.missed_release_at.map_or(cutoff, |sent| cutoff.min(certainly_before(sent)))
    }
}
