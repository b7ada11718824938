//! The lock operations of Redis clients, as unary calls. Each call is safe to retry. A call that is
//! delivered late never gives a lock two holders, but a late `Lock` renews the lease, and so undoes
//! a shorter TTL. The gateway therefore resets the connections that it closes (`settings.rs`).
//!
//! A [`Hold`] is one grant of a lock, identified by its fencing token. A [`Claim`] is the client ID
//! and metadata with which the gateway acquires it. An attempt is "lost" if it got no response, so
//! the cluster may or may not have executed it.
//!
//! All calls have the same `request_id`, because each claim has its own `client_id`. Passing it to
//! `Unlock` has two benefits: the servers then reject delayed copies of the `Lock` call, and a lock
//! that was not acquired through a gateway does not match.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::future::join_all;
use raftlock_proto::REDIS_REQUEST_ID;
use raftlock_proto::v1::{
    GetLockRequest, GetLockResponse, LockRequest, LockResponse, RenewRequest, UnlockRequest,
    UnlockResponse,
};
use tokio::time::Instant;

use super::batch::Batcher;
use super::caller::{Called, Caller, Purpose};
use crate::hold::{CLOCK_LAG, Claim, Hold, IssuedVersion, certainly_before};
use crate::rejection::Rejection;

pub enum Acquired {
    Granted(Lease),
    /// The conflicting hold, without its Redis value.
    Taken(Hold),
}

/// A hold that a Redis command has acquired or is renewing. The reply tells the client that it has
/// the lock for `ttl`, so the lease must not have expired when the reply is sent.
pub struct Lease {
    pub name: String,
    pub claim: Claim,
    pub token: u64,
    pub ttl: Duration,
    /// When the last successful `Lock` or `Renew` of this command was sent.
    confirmed: Option<Instant>,
    /// Whether this command has already renewed the lease because the previous response was slow.
    is_reconfirmed: bool,
    /// The lease version in the last response. `None` if it had none.
    pub version: Option<IssuedVersion>,
    /// Whether that response showed a lease that is clearly longer than `ttl`.
    is_longer: bool,
}

impl Lease {
    pub fn unconfirmed(name: String, claim: Claim, token: u64, ttl: Duration) -> Lease {
        Lease {
            name,
            claim,
            token,
            ttl,
            confirmed: None,
            is_reconfirmed: false,
            version: None,
            is_longer: false,
        }
    }

    /// Whether the lease is longer than its TTL, and the cluster could shorten it.
    pub fn needs_shortening(&self) -> bool {
        self.is_longer && self.version.is_some()
    }

    pub fn into_hold(self, value: Vec<u8>) -> Hold {
        let now = Instant::now();
        let lasts_until = self.confirmed.map_or(now, |sent| sent + self.ttl);
        let remaining = lasts_until.saturating_duration_since(now);
        Hold {
            value,
            token: self.token,
            granted_by: self.confirmed.unwrap_or(now),
            version: None,
            remaining,
            lasts_until,
            claim: Some(self.claim),
        }
    }

    /// Returns the time at which half of the lease will have elapsed, and makes the lease due for
    /// renewal at that time.
    pub fn expect_renewal(&mut self) -> Instant {
        self.is_reconfirmed = false;
        self.confirmed.map_or_else(Instant::now, |sent| sent + self.ttl / 2)
    }

    /// Whether the lease needs a renewal before the reply is sent. Normally it does if less than
    /// half of it is left. On a slow cluster, that could be true again after every renewal. So
    /// after one such renewal, any remaining time is enough.
    fn is_due(&self) -> bool {
        let usable = if self.is_reconfirmed { self.ttl } else { self.ttl / 2 };
        self.confirmed.is_none_or(|sent| sent.elapsed() >= usable)
    }
}

#[derive(PartialEq, Eq)]
pub enum Updated {
    Done,
    /// The hold had ended, may have expired, or was revoked.
    Gone,
}

impl Caller {
    pub async fn read(&self, name: &str) -> Result<Option<Hold>, Rejection> {
        let sent = Instant::now();
        Ok(Hold::read(self.get_lock(name, 0).await?, sent))
    }

    pub async fn acquire(
        &self,
        name: &str,
        claim: &Claim,
        ttl: Duration,
        has_hung_up: &AtomicBool,
    ) -> Called<Acquired> {
        let sent = Instant::now();
        let request = lock_request(name, claim, ttl);
        let Called { response, has_lost_attempt } =
            self.call_for(Purpose::Acquire { has_hung_up }, request, Batcher::lock).await;
        let response = match response {
            Ok(denial) if !denial.success && has_lost_attempt => {
                Box::pin(self.settle_denial(name, claim, ttl, denial)).await
            }
            response => response,
        };

        let response = response.map(|lock| match lock.success {
            true => {
                let lease =
                    Lease::unconfirmed(name.to_owned(), claim.clone(), lock.fencing_token, ttl);
                // A lost attempt may have acquired the lock already, so this version is not known
                // to be the initial one.
                let version =
                    IssuedVersion::new(lock.lease_version, Instant::now(), !has_lost_attempt);
                Acquired::Granted(Lease { confirmed: Some(sent), version, ..lease })
            }
            false => Acquired::Taken(Hold::opaque(&lock.holder, lock.fencing_token)),
        });
        Called { response, has_lost_attempt }
    }

    /// Makes sure that a lost attempt cannot acquire the lock after the client has been denied.
    /// Returns the grant if it already has.
    async fn settle_denial(
        &self,
        name: &str,
        claim: &Claim,
        ttl: Duration,
        denial: LockResponse,
    ) -> Result<LockResponse, Rejection> {
        // A fencing token that cannot match cancels the claim unless it holds the lock. Token 0
        // would free a hold that the client may have adopted through another connection.
        let resent = match self.unlock(name, claim, u64::MAX).await.response {
            Ok(_) => self.call(lock_request(name, claim, ttl), Batcher::lock).await.response,
            Err(rejection) => Err(rejection),
        };
        match resent {
            Ok(grant) if grant.success => Ok(grant),
            Err(Rejection::Canceled(_)) => Ok(denial),
            _ => Err(Rejection::NoLeader(
                "an attempt got no response and could not be canceled, so the outcome is unknown; retry"
                    .to_owned(),
            )),
        }
    }

    /// Renews each lease that is running low, until none is. If a hold is gone, returns the name of
    /// its lock.
    pub async fn confirm(&self, leases: &mut [Lease]) -> Result<Option<String>, Rejection> {
        // One renewal can be so slow that the other leases run low again.
        while leases.iter().any(Lease::is_due) {
            let renewals = leases.iter_mut().filter(|lease| lease.is_due()).map(|lease| {
                lease.is_reconfirmed = lease.confirmed.is_some();
                (lease, None)
            });
            if let Some(gone) = self.renew_all(renewals.collect()).await? {
                return Ok(Some(gone));
            }
        }
        Ok(None)
    }

    /// Like [`renew`](Self::renew), but concurrently, so that the renewals share commits. If a hold
    /// is gone, returns the name of its lock.
    pub async fn renew_all(
        &self,
        mut renewals: Vec<(&mut Lease, Option<IssuedVersion>)>,
    ) -> Result<Option<String>, Rejection> {
        let calls = renewals.iter_mut().map(|(lease, version)| self.renew(lease, *version));
        let results = join_all(calls).await;

        for ((lease, _), result) in renewals.into_iter().zip(results) {
            if result? == Updated::Gone {
                return Ok(Some(lease.name.clone()));
            }
        }
        Ok(None)
    }

    /// Releases a hold whose lease runs at least until `lasts_until`.
    pub async fn release(
        &self,
        name: &str,
        claim: &Claim,
        token: u64,
        lasts_until: Instant,
    ) -> Called<Updated> {
        let sent = Instant::now();
        let Called { response, has_lost_attempt } = self.unlock(name, claim, token).await;

        // If the hold was already gone, but its lease cannot have expired yet, assume that the lost
        // attempt released it. That is impossible if the next hold is older than that attempt.
        let may_have_released = has_lost_attempt && Instant::now() < lasts_until;
        let gone = async || {
            self.check_gone(name, token).await?;
            let is_older =
                |next: Hold| next.claim.is_some() && next.granted_by < certainly_before(sent);
            let is_released = may_have_released && !self.read(name).await?.is_some_and(is_older);
            Ok(if is_released { Updated::Done } else { Updated::Gone })
        };
        let response = match response {
            Ok(UnlockResponse { success: true, .. }) => Ok(Updated::Done),
            Ok(_) => gone().await,
            Err(rejection) => Err(rejection),
        };
        Called { response, has_lost_attempt }
    }

    /// Makes the lease last at least its TTL. Shortens it only if `version` is still current: a
    /// delayed renewal must not undo a later, longer one.
    pub async fn renew(
        &self,
        lease: &mut Lease,
        version: Option<IssuedVersion>,
    ) -> Result<Updated, Rejection> {
        let Lease { ref name, ref claim, token, ttl, .. } = *lease;
        let sent = Instant::now();
        let mut request = RenewRequest {
            resource_id: name.clone(),
            client_id: claim.client_id.clone(),
            fencing_token: token,
            ..Default::default()
        };
        match version {
            Some(version) => {
                request.ttl_ms = milliseconds(ttl);
                request.lease_version = version.number;
            }
            None => request.at_least_ms = milliseconds(ttl),
        }

        let renewed = self.call(request, Batcher::renew).await.response?;
        if !renewed.success {
            if renewed.revoked_by.is_empty() {
                self.check_gone(name, token).await?;
            }
            return Ok(Updated::Gone);
        }
        // A leader that still serves old data under state machine version 1 or 2 reports success,
        // but ignores `at_least_ms`. The client must not believe in the longer lease.
        if renewed.remaining_ms < milliseconds(ttl) {
            return Err(Rejection::Refused(format!(
                "{name:?} was not extended to {} ms: the cluster granted only {} ms; check that `rules` in `raftlock status` is at least 3",
                milliseconds(ttl),
                renewed.remaining_ms
            )));
        }

        lease.confirmed = Some(sent);
        lease.version = IssuedVersion::new(renewed.lease_version, Instant::now(), false);
        lease.is_longer = renewed.remaining_ms > milliseconds(ttl + CLOCK_LAG);
        Ok(Updated::Done)
    }

    /// Fails if the hold with this fencing token still exists. `Unlock` and `Renew` give the same
    /// response for another principal's hold as for a hold that has ended, so only a read tells the
    /// two apart.
    async fn check_gone(&self, name: &str, token: u64) -> Result<(), Rejection> {
        let lock = self.get_lock(name, token).await?;
        match lock.holders.iter().find(|holder| holder.fencing_token == token) {
            None => Ok(()),
            Some(holder) => Err(Rejection::NoPerm(format!(
                "{name:?} is held by another principal ({}); use its password, or `raftlock revoke`",
                holder.owner
            ))),
        }
    }

    async fn get_lock(&self, name: &str, fencing_token: u64) -> Result<GetLockResponse, Rejection> {
        let read = async |waiters_after| {
            let resource_id = name.to_owned();
            let request = GetLockRequest {
                resource_id,
                fencing_token,
                waiters_after,
                with_ages: true,
                ..Default::default()
            };
            self.call(
                request,
                |client, request| async move { client.grpc().get_lock(request).await },
            )
            .await
            .response
        };

        // An overloaded leader can reject a read of many waiters, and renewals depend on this read.
        // Waiters matter only without a holder.
        let lock = read(u32::MAX).await?;
        if lock.holders.is_empty() && lock.queue_length > 0 { read(0).await } else { Ok(lock) }
    }

    /// With a fencing token of 0, releases any hold of the claim, and cancels its `Lock` call if
    /// that is still in flight.
    pub async fn unlock(
        &self,
        name: &str,
        claim: &Claim,
        fencing_token: u64,
    ) -> Called<UnlockResponse> {
        let request = UnlockRequest {
            resource_id: name.to_owned(),
            client_id: claim.client_id.clone(),
            request_id: REDIS_REQUEST_ID.to_owned(),
            fencing_token,
            ..Default::default()
        };
        self.call(request, Batcher::unlock).await
    }
}

fn lock_request(name: &str, claim: &Claim, ttl: Duration) -> LockRequest {
    LockRequest {
        resource_id: name.to_owned(),
        client_id: claim.client_id.clone(),
        request_id: REDIS_REQUEST_ID.to_owned(),
        ttl_ms: milliseconds(ttl),
        metadata: claim.metadata.clone(),
        ..Default::default()
    }
}

fn milliseconds(ttl: Duration) -> i64 {
    ttl.as_millis().try_into().unwrap_or(i64::MAX)
}
