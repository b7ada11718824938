//! The lock operations of Redis clients, as unary calls. Each call is safe to retry, and harmless if it is delivered late.
//!
//! A [`Hold`] is one grant of a lock, identified by its fencing token. A [`Claim`] is the client ID and metadata with which the
//! gateway acquires it. An attempt is "lost" if it got no response, so the cluster may or may not have executed it.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::stream::FuturesUnordered;
use raftlock_proto::v1::{
    GetLockRequest, GetLockResponse, LockRequest, RenewRequest, UnlockRequest, UnlockResponse,
};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use tokio_util::task::TaskTracker;

use super::batch::Batcher;
use super::caller::{Called, Caller, Purpose};
use crate::hold::{CLOCK_LAG, Claim, Hold};
use crate::rejection::Rejection;

/// The `request_id` of all calls. A constant is enough, because each claim has its own `client_id`. Passing it to `Unlock` has
/// two benefits: the servers then reject delayed copies of the `Lock` call, and a lock that was not acquired through a gateway
/// does not match.
const REQUEST_ID: &str = "redis";

/// How many releases may be retried in the background, and for how long. Beyond these limits, the leases are left to expire.
const BACKGROUND_MAX: usize = 4_096;
const BACKGROUND_PATIENCE: Duration = Duration::from_secs(60);

/// The number and spacing of the reads with which [`Caller::was_granted_by`] determines when a lock was granted.
///
/// The cluster reports a hold's age by its own clock. In an idle cluster, that clock ticks only every 200 ms, so only a read just
/// after a tick is accurate. The reads therefore span three ticks. They are sent on a fixed schedule, so that slow responses do
/// not widen the gaps between them.
///
/// If the gateway is already running too many such reads, only the last one is sent. One is enough in a busy cluster, whose clock
/// advances with each commit.
const DATING_READS: u32 = 20;
const DATING_INTERVAL: Duration = Duration::from_millis(30);

pub enum Acquired {
    Granted(Lease),
    /// The conflicting hold, without its Redis value.
    Taken(Hold),
}

/// A hold that a Redis command has acquired or is renewing. The reply tells the client that it has the lock for `ttl`, so the
/// lease must not have expired when the reply is sent.
pub struct Lease {
    pub name: String,
    pub claim: Claim,
    pub token: u64,
    ttl: Duration,
    /// When the last successful `Lock` or `Renew` of this command was sent.
    confirmed: Option<Instant>,
    /// Whether this command has already renewed the lease because the previous response was slow.
    is_reconfirmed: bool,
    /// The lease version in the last response. `None` before state machine version 3.
    pub version: Option<IssuedVersion>,
    /// Whether that response showed a lease that is clearly longer than `ttl`.
    is_longer: bool,
}

/// Identifies the last acquire or renewal of a lease. A `Renew` that passes an outdated version cannot shorten the lease.
#[derive(Clone, Copy)]
pub struct IssuedVersion {
    number: u64,
    /// When the gateway received this version. All earlier renewals of the lease were sent before this time.
    pub received: Instant,
    /// Whether the version came with the grant itself, so that no renewal precedes it.
    pub is_initial: bool,
}

impl IssuedVersion {
    fn new(number: u64, is_initial: bool) -> Option<IssuedVersion> {
        (number != 0).then(|| IssuedVersion { number, received: Instant::now(), is_initial })
    }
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
        Hold { value, token: self.token, granted_by: now, remaining, lasts_until, claim: Some(self.claim) }
    }

    /// Returns the time at which half of the lease will have elapsed, and makes the lease due for renewal at that time.
    pub fn expect_renewal(&mut self) -> Instant {
        self.is_reconfirmed = false;
        self.confirmed.map_or_else(Instant::now, |sent| sent + self.ttl / 2)
    }

    /// Whether the lease needs a renewal before the reply is sent. Normally it does if less than half of it is left. On a slow
    /// cluster, that could be true again after every renewal. So after one such renewal, any remaining time is enough.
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

    /// Whether the cluster can show that the hold was granted by `cutoff`, so that it may be released. Also true if the hold has
    /// ended, because releasing it then has no effect.
    pub async fn was_granted_by(&self, name: &str, token: u64, cutoff: Instant) -> Result<bool, Rejection> {
        let read = |number: u32| async move {
            sleep(DATING_INTERVAL * number).await;
            let room = self.servers.dating_reads.try_acquire();
            if room.is_err() && number < DATING_READS {
                return Ok(None);
            }
            let sent = Instant::now();
            self.get_lock(name, token).await.map(|lock| Some((Hold::read(lock, sent), sent.elapsed())))
        };
        let mut reads: FuturesUnordered<_> = (1..=DATING_READS).map(read).collect();
        while let Some(read) = reads.try_next().await? {
            let Some((hold, latency)) = read else { continue };
            match hold.filter(|hold| hold.token == token && hold.granted_by > cutoff) {
                None => return Ok(true),
                // The grant is so far past the cutoff that a more accurate read would not change the result.
                Some(hold) if hold.granted_by > cutoff + latency + CLOCK_LAG => break,
                Some(_) => {}
            }
        }
        Ok(false)
    }

    pub async fn acquire(
        &self,
        name: &str,
        claim: &Claim,
        ttl: Duration,
        has_hung_up: &AtomicBool,
    ) -> Called<Acquired> {
        let (sent, request) = (Instant::now(), lock_request(name, claim, ttl));
        let Called { response, has_lost_attempt } =
            self.call_for(Purpose::Acquire { has_hung_up }, request, Batcher::lock).await;
        let response = response.map(|lock| match lock.success {
            true => {
                let lease = Lease::unconfirmed(name.to_owned(), claim.clone(), lock.fencing_token, ttl);
                // A lost attempt may have acquired the lock already, so this version is not known to be the initial one.
                let version = IssuedVersion::new(lock.lease_version, !has_lost_attempt);
                Acquired::Granted(Lease { confirmed: Some(sent), version, ..lease })
            }
            false => Acquired::Taken(Hold::opaque(&lock.holder, lock.fencing_token)),
        });
        Called { response, has_lost_attempt }
    }

    /// Renews each lease that is running low, until none is. If a hold is gone, returns the name of its lock.
    pub async fn confirm(&self, leases: &mut [Lease]) -> Result<Option<String>, Rejection> {
        while let Some(lease) = leases.iter_mut().find(|lease| lease.is_due()) {
            lease.is_reconfirmed = lease.confirmed.is_some();
            if self.renew(lease, None).await? == Updated::Gone {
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
    ) -> Result<Updated, Rejection> {
        let Called { response, has_lost_attempt } = self.unlock(name, claim, token).await;
        if response?.success {
            return Ok(Updated::Done);
        }
        // The hold was already gone. If its lease cannot have expired yet, assume that the lost attempt released it.
        let is_released = has_lost_attempt && Instant::now() < lasts_until;
        self.check_gone(name, token).await?;
        Ok(if is_released { Updated::Done } else { Updated::Gone })
    }

    /// Releases a hold that its client was never told about.
    pub async fn give_back(&self, name: &str, claim: &Claim, token: u64) -> Result<(), Rejection> {
        self.unlock(name, claim, token).await.response.map(drop)
    }

    /// Makes the lease last at least its TTL. Shortens it only if `version` is still current: a delayed renewal must not undo a later,
    /// longer one.
    pub async fn renew(
        &self,
        lease: &mut Lease,
        version: Option<IssuedVersion>,
    ) -> Result<Updated, Rejection> {
        let Lease { name, claim, token, ttl, .. } = &*lease;
        let (token, ttl, sent) = (*token, *ttl, Instant::now());
        let mut request = RenewRequest {
            resource_id: name.clone(),
            client_id: claim.client_id.clone(),
            fencing_token: token,
            ..Default::default()
        };
        match version {
            Some(version) => (request.ttl_ms, request.lease_version) = (milliseconds(ttl), version.number),
            None => request.at_least_ms = milliseconds(ttl),
        }
        let renewed = self.call(request, Batcher::renew).await.response?;
        if !renewed.success {
            if renewed.revoked_by.is_empty() {
                self.check_gone(name, token).await?;
            }
            return Ok(Updated::Gone);
        }
        if renewed.remaining_ms < milliseconds(ttl) && self.resend_lock(lease).await? == Updated::Gone {
            return Ok(Updated::Gone);
        }
        (lease.confirmed, lease.version) = (Some(sent), IssuedVersion::new(renewed.lease_version, false));
        lease.is_longer = renewed.remaining_ms > milliseconds(ttl + CLOCK_LAG);
        Ok(Updated::Done)
    }

    /// Extends the lease by sending the `Lock` again. This is the fallback for state machine versions 1 and 2, whose `Renew`
    /// ignores `at_least_ms`. A resent `Lock` never shortens a lease. But if the hold has just ended, it starts a new hold, which
    /// must be released.
    async fn resend_lock(&self, lease: &Lease) -> Result<Updated, Rejection> {
        let Lease { ref name, ref claim, token, ttl, .. } = *lease;
        let resent =
            self.call(lock_request(name, &claim.renewing(token), ttl), Batcher::lock).await.response?;
        if resent.success && resent.fencing_token == token {
            return Ok(Updated::Done);
        }
        if resent.success {
            self.give_back(name, claim, resent.fencing_token).await?;
        }
        Ok(Updated::Gone)
    }

    /// Fails if the hold with this fencing token still exists. `Unlock` and `Renew` give the same response for another
    /// principal's hold as for a hold that has ended, so only a read tells the two apart.
    async fn check_gone(&self, name: &str, token: u64) -> Result<(), Rejection> {
        match self.get_lock(name, token).await?.holders.iter().find(|holder| holder.fencing_token == token) {
            None => Ok(()),
            Some(holder) => Err(Rejection::NoPerm(format!(
                "{name:?} is held by another principal ({}); use its password, or `raftlock revoke`",
                holder.owner
            ))),
        }
    }

    async fn get_lock(&self, name: &str, fencing_token: u64) -> Result<GetLockResponse, Rejection> {
        let request = GetLockRequest { resource_id: name.to_owned(), fencing_token, ..Default::default() };
        self.call(request, |client, request| async move { client.grpc().get_lock(request).await })
            .await
            .response
    }

    async fn unlock(&self, name: &str, claim: &Claim, fencing_token: u64) -> Called<UnlockResponse> {
        let request = UnlockRequest {
            resource_id: name.to_owned(),
            client_id: claim.client_id.clone(),
            request_id: REQUEST_ID.to_owned(),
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
        request_id: REQUEST_ID.to_owned(),
        ttl_ms: milliseconds(ttl),
        metadata: claim.metadata.clone(),
        ..Default::default()
    }
}

fn milliseconds(ttl: Duration) -> i64 {
    ttl.as_millis().try_into().unwrap_or(i64::MAX)
}

/// Releases locks whose client never learned that it holds them.
pub struct Releaser {
    tasks: TaskTracker,
    room: Arc<Semaphore>,
}

impl Releaser {
    pub fn new() -> Releaser {
        Releaser { tasks: TaskTracker::new(), room: Arc::new(Semaphore::new(BACKGROUND_MAX)) }
    }

    /// Releases the claim's lock in the background, and cancels its `Lock` call if that is still in flight.
    pub fn release(&self, caller: &Caller, name: String, claim: Claim) {
        let Ok(room) = self.room.clone().try_acquire_owned() else { return };
        let caller = Caller { deadline: Instant::now() + BACKGROUND_PATIENCE, ..caller.clone() };
        self.tasks.spawn(async move {
            if caller.unlock(&name, &claim, 0).await.response.is_err() {
                tracing::debug!(name, "could not release an abandoned lock; its lease will expire");
            }
            drop(room);
        });
    }

    /// Waits for the releases that are running.
    pub async fn finish(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}
