//! Simulated clients that make unary gRPC calls instead of using the SDK, like applications in
//! other languages. They follow the protocol described in `client/WRITING-A-CLIENT.md`.

use std::time::Duration;

use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{GetLockRequest, LockRequest, LockResponse, RenewRequest, UnlockRequest};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::clients::Shared;
use super::freeze::Freezer;
use super::lock;
use super::plan::Mode;
use super::reader::channel_without_timeout;
use crate::history::{AcquireOutcome, HoldId};
use raftlock_harness::batch;

/// How long a client waits for a lock, in milliseconds.
const WAIT_MS: std::ops::Range<u64> = 500..8_000;

/// Some acquires are canceled by their caller after a time in this range, in milliseconds.
const PATIENCE_MS: std::ops::Range<u64> = 0..3_000;

/// The timeout for a call that does not wait for a lock.
const LIMIT: Duration = Duration::from_secs(2);

/// The TTL of the lock in the cancellation check (`check_cancellation`). The lease must outlast
/// the check.
const OWN_TTL: Duration = Duration::from_secs(10);

/// How long the client waits in the cancellation check before it cancels its calls.
const CANCEL_AFTER: Duration = Duration::from_millis(500);

/// How long the cancellation check waits for a canceled call to leave the queue. The leader keeps
/// the position of a forwarded call for 2 s, in case the client retries.
const LEFT_AFTER: Duration = Duration::from_secs(4);

/// Each renewal requests a TTL this much longer than the last, to test that a delayed earlier
/// renewal does not shorten the lease.
const TTL_STEP: Duration = Duration::from_millis(500);

/// How long a long poll lasts, in milliseconds.
const POLL_MS: std::ops::Range<i64> = 100..3_000;

/// From this TTL on, the leader briefly delays routine renewals (those that keep the TTL), so that
/// several can share a commit. Clients with such a TTL sometimes send a routine renewal, to cover
/// that path.
const LINGERS_FROM: Duration = Duration::from_secs(5);

/// The fraction of its lease that a client relies on. The rest is a margin for clock rates that
/// differ by up to 1%.
const RELIED_ON: f64 = 0.98;

/// Runs the application on `host`. `incarnation` is the number of times that its process has
/// been started.
pub(crate) async fn work(
    host: &'static str,
    incarnation: u64,
    shared: Shared,
    freezer: Freezer,
) -> turmoil::Result {
    let mut client = UnaryClient::start(host, incarnation, shared.clone());
    freezer.around(async move { client.work().await }).await;
    lock(&shared.done).push(host);
    Ok(())
}

/// A client process. Each restart creates a new process with a new name.
struct UnaryClient {
    shared: Shared,
    name: String,
    rng: fastrand::Rng,
    /// The speed of the process's clock, relative to simulated time.
    rate: f64,
    servers: Vec<RaftLockClient<Channel>>,
    /// The index of the server that receives the next call.
    at: usize,
    requests: u64,
    /// The `lease_version` of the latest grant or renewal. Sending it back lets the server
    /// recognize outdated renewals.
    lease_version: u64,
}

/// A lock that a client holds.
struct UnaryHold {
    name: String,
    token: u64,
    ttl: Duration,
    hold: HoldId,
    /// When the client stops relying on the lease.
    until: Duration,
}

impl UnaryClient {
    fn start(host: &'static str, incarnation: u64, shared: Shared) -> UnaryClient {
        let at = shared.plan.client_at(host);
        let mut rng = fastrand::Rng::with_seed(
            shared.plan.seed.wrapping_mul(37) ^ ((at as u64) << 32) ^ incarnation,
        );
        let servers = shared
            .plan
            .hosts()
            .iter()
            .map(|server| RaftLockClient::new(channel_without_timeout(&shared, host, server)));
        let servers: Vec<_> = servers.collect();
        let (rate, at) = (shared.plan.rates[1][at], rng.usize(0..servers.len()));
        UnaryClient {
            shared,
            name: format!("{host}.{incarnation}"),
            rng,
            rate,
            servers,
            at,
            requests: 0,
            lease_version: 0,
        }
    }

    async fn work(&mut self) {
        while self.now() < self.shared.plan.chaos {
            let name = format!("lock-{}", self.rng.usize(0..self.shared.plan.locks));
            let wait = Duration::from_millis(self.rng.u64(WAIT_MS));
            let cancels = self.rng.u8(0..5) == 0;
            let patience =
                if cancels { Duration::from_millis(self.rng.u64(PATIENCE_MS)) } else { 2 * wait };
            self.take(&name, wait, patience).await;
            self.pause(1..80).await;
        }
        for at in 0..self.shared.plan.locks {
            let (name, began) = (format!("lock-{at}"), self.now());
            while !self.take(&name, self.shared.calm_wait(), 2 * self.shared.calm_wait()).await {
                if self.shared.is_unserved(&self.name, &name, began) {
                    return;
                }
                self.pause(50..200).await;
            }
        }
        // The cancellation check needs the first two servers, which may never recover in
        // liveness mode.
        if self.shared.plan.mode == Mode::Liveness {
            return;
        }
        // If the leader changes during the check, the cancellation can be lost. The waiter then
        // rightly stays queued until its lease expires. So allow three attempts.
        let mut stayed = 0;
        loop {
            match self.check_cancellation().await {
                Some(true) => return,
                Some(false) => stayed += 1,
                // The call was not queued, perhaps because of the rate limit that all clients
                // share. The run's time limit bounds the retries.
                None => {}
            }
            assert!(stayed < 3, "{} canceled its call, but is still queued", self.name);
            self.pause(1_000..3_000).await;
        }
    }

    /// Checks that a canceled call leaves the queue. Acquires a lock, waits for the same lock with
    /// two copies of one call (as after a lost connection), and cancels both. Returns whether the
    /// waiter was removed in time, or `None` if it was never queued.
    async fn check_cancellation(&mut self) -> Option<bool> {
        let first = self.requests + 1;
        let name = format!("own-{}-{first}", self.name);
        self.requests += 2;
        let request = |number: u64, wait_ms| LockRequest {
            resource_id: name.clone(),
            client_id: self.name.clone(),
            request_id: number.to_string(),
            ttl_ms: self.shared.plan.slow_disks.scale(OWN_TTL).as_millis() as i64,
            wait_ms,
            ..Default::default()
        };
        let (held, again) = (request(first, 0), request(first + 1, 60_000));
        let (mut one, mut other) = (self.servers[0].clone(), self.servers[1].clone());
        if one
            .lock(with_timeout(&self.shared, held))
            .await
            .is_ok_and(|response| response.into_inner().success)
        {
            let both = async { tokio::join!(one.lock(again.clone()), other.lock(again)) };
            let is_waiting =
                timeout(CANCEL_AFTER + self.shared.plan.slow_disks.commit_time(), both)
                    .await
                    .is_err();
            tokio::time::sleep(LEFT_AFTER + self.shared.plan.slow_disks.commit_time()).await;
            let request = GetLockRequest { resource_id: name.clone(), ..Default::default() };
            let seen = self.servers[0].get_lock(with_timeout(&self.shared, request)).await;
            let is_left = seen.is_ok_and(|seen| seen.into_inner().waiters.is_empty());
            self.unlock(&name, &first.to_string(), 0).await;
            return is_waiting.then_some(is_left);
        }
        None
    }

    fn now(&self) -> Duration {
        self.shared.history.now()
    }

    fn say(&self, what: &str) {
        self.shared.trace.line(self.now(), &format!("{} {what}", self.name));
    }

    async fn pause(&mut self, ms: std::ops::Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.rng.u64(ms))).await;
    }

    /// Waits for a lock, works under it, and releases it. Cancels the wait after `patience`.
    /// Returns whether the lock was acquired.
    async fn take(&mut self, name: &str, wait: Duration, patience: Duration) -> bool {
        let ttl = Duration::from_millis(self.rng.u64(self.shared.plan.ttl_ms.clone()));
        self.requests += 1;
        let request = LockRequest {
            resource_id: name.to_owned(),
            client_id: self.name.clone(),
            request_id: self.requests.to_string(),
            ttl_ms: ttl.as_millis() as i64,
            ..Default::default()
        };
        let (history, asked) = (self.shared.history.clone(), self.now());
        let acquire = history.asks(&self.name, &[name.to_owned()]);
        let response = timeout(patience, self.wait_for(&request, wait)).await;
        let Ok(response) = response else {
            self.shared.count("unary waits canceled");
            self.say(&format!("cancels its wait for {name}"));
            return false;
        };
        let Some((response, sent)) = response else {
            self.say(&format!("gives up {name}"));
            // Half of the clients leave the queue explicitly. The others let their lease expire.
            if self.rng.bool() {
                self.unlock(name, &request.request_id, 0).await;
            }
            return false;
        };
        let token = Some(response.fencing_token).filter(|token| *token != 0);
        if !response.success {
            history.responded(acquire, AcquireOutcome::Rejected);
            match response.done {
                true => history.found_done(&self.name, name, token, asked),
                false => history.rejected(&self.name, name, token, asked),
            }
            self.say(&format!("did not get {name}: {}", response.message));
            return false;
        }
        let token = response.fencing_token;
        self.lease_version = response.lease_version;
        // The client cannot know when during the wait its lease began, so it must assume the
        // earliest time. After a brief poll, it counts the lease from when it sent that poll.
        // Otherwise too little might be left, so it renews immediately and counts from when it sent
        // the renewal.
        let lease = Duration::from_millis(response.remaining_ms as u64).min(ttl);
        let confirmed = match self.uses_batch() && self.now() < sent + lease / 3 {
            true => RenewOutcome::Until(sent + lease.mul_f64(RELIED_ON).div_f64(self.rate)),
            false => self.renew(name, token, ttl).await,
        };
        let RenewOutcome::Until(until) = confirmed else {
            self.unlock(name, &request.request_id, token).await;
            return false;
        };
        if until <= self.now() {
            return false;
        }
        history.responded(acquire, AcquireOutcome::Granted(token));
        let hold = history.granted(&self.name, name, token, asked);
        self.shared.count("grants");
        self.shared.count("unary grants");
        self.say(&format!("holds {name} under {token}"));
        self.hold(
            UnaryHold { name: name.to_owned(), token, ttl, hold, until },
            &request.request_id,
        )
        .await;
        true
    }

    /// Whether the current request uses `Batch` calls and long polling, as the Go, JavaScript and
    /// Java clients do.
    fn uses_batch(&self) -> bool {
        self.requests.is_multiple_of(3)
    }

    /// Sends the `Lock` call, and retries on another server if it fails. A retry resumes the
    /// original queue position or returns the original grant. Returns the response, and the time at
    /// which the last attempt was sent.
    async fn wait_for(
        &mut self,
        request: &LockRequest,
        wait: Duration,
    ) -> Option<(LockResponse, Duration)> {
        let end = self.now() + wait;
        loop {
            let left = end.checked_sub(self.now()).filter(|left| !left.is_zero())?;
            let request =
                LockRequest { wait_ms: left.as_millis().max(1) as i64, ..request.clone() };
            let sent = self.now();
            let response = match self.uses_batch() {
                true => {
                    self.shared.count("batch calls");
                    let request = LockRequest { answer_ms: self.rng.i64(POLL_MS), ..request };
                    batch::lock(&mut self.servers[self.at], request).await
                }
                false => {
                    self.servers[self.at].lock(request).await.map(|response| response.into_inner())
                }
            };
            let status = match response {
                Ok(response) if response.queued => continue,
                Ok(response) => return Some((response, sent)),
                Err(status) => status,
            };
            match status.code() {
                Code::ResourceExhausted | Code::PermissionDenied => {
                    self.shared.count("unary calls rejected");
                    self.say(&format!("is rejected: {}", status.message()));
                    self.pause(50..500).await;
                    return None;
                }
                Code::InvalidArgument | Code::FailedPrecondition => {
                    panic!("{}: {status}", self.name)
                }
                _ => {}
            }
            self.shared.count("unary waits retried");
            self.say(&format!("retries: {}", status.message()));
            self.at = (self.at + 1) % self.servers.len();
            self.pause(1..100).await;
        }
    }

    /// Writes to the fenced resource while renewing the lease, and then releases the lock.
    async fn hold(&mut self, mut held: UnaryHold, request_id: &str) {
        let history = self.shared.history.clone();
        history.promised(held.hold, held.until - self.now());
        if held.ttl >= LINGERS_FROM && self.now() < self.shared.plan.chaos && self.rng.u8(0..8) == 0
        {
            let due = held.until.saturating_sub(held.ttl * 2 / 3).saturating_sub(self.now());
            self.relying(&held, tokio::time::sleep(due)).await;
            // Clear the version so that `renew` sends no TTL, as in a routine renewal.
            self.lease_version = 0;
            self.shared.count("routine unary renewals");
            let left = held.until.saturating_sub(self.now());
            if let Ok(RenewOutcome::Until(until)) =
                timeout(left, self.renew(&held.name, held.token, held.ttl)).await
                && self.now() < held.until
            {
                held.until = held.until.max(until);
                history.promised(held.hold, held.until.saturating_sub(self.now()));
            }
        }
        for _ in 0..self.rng.u8(0..=3) {
            // Once the client has checked its lease and sent the write, the write arrives even if
            // the lock is lost in the meantime.
            let arrives = Duration::from_millis(self.rng.u64(1..300));
            self.relying(&held, tokio::time::sleep(arrives)).await;
            self.shared.write(&held.name, &self.name, held.token);
            if self.now() >= held.until {
                break;
            }
            if self.lease_version != 0 {
                held.ttl += TTL_STEP;
            }
            let (left, name) = (held.until - self.now(), held.name.clone());
            match timeout(left, self.renew(&name, held.token, held.ttl)).await {
                Ok(RenewOutcome::Until(until)) => {
                    held.until = held.until.max(until);
                    history.promised(held.hold, held.until.saturating_sub(self.now()));
                }
                Ok(RenewOutcome::Revoked) => break,
                Ok(RenewOutcome::NotHeld) => {
                    history.lost(held.hold);
                    return self.say(&format!("does not hold {name} any more"));
                }
                // Without a response, the previous deadline still applies.
                Ok(RenewOutcome::Unknown) | Err(_) => {}
            }
        }
        if self.now() >= held.until {
            history.lost(held.hold);
            return self.say(&format!("lost {}", held.name));
        }
        history.releasing(held.hold);
        if self.unlock(&held.name, request_id, held.token).await {
            history.released(held.hold);
        }
        self.say(&format!("is finished with {}", held.name));
    }

    /// Runs `work`, and records the lock as lost if the lease expires in the meantime.
    async fn relying(&self, held: &UnaryHold, work: impl Future<Output = ()>) {
        let mut work = std::pin::pin!(work);
        if timeout(held.until.saturating_sub(self.now()), &mut work).await.is_err() {
            self.shared.history.lost(held.hold);
            work.await;
        }
    }

    async fn renew(&mut self, name: &str, token: u64, ttl: Duration) -> RenewOutcome {
        let asked = self.now();
        let ttl_ms = ttl.as_millis() as i64;
        let is_at_least = self.lease_version != 0 && self.requests.is_multiple_of(2);
        let request = RenewRequest {
            resource_id: name.to_owned(),
            client_id: self.name.clone(),
            // Send a TTL only with a lease version. Otherwise a delayed renewal could shorten
            // the lease.
            ttl_ms: if is_at_least || self.lease_version == 0 { 0 } else { ttl_ms },
            at_least_ms: if is_at_least { ttl_ms } else { 0 },
            lease_version: self.lease_version,
            fencing_token: token,
            ..Default::default()
        };
        match self.servers[self.at]
            .renew(with_timeout(&self.shared, request))
            .await
            .map(|response| response.into_inner())
        {
            Ok(response) if response.success => {
                assert!(
                    response.remaining_ms >= ttl_ms,
                    "{} asked for {ttl_ms} ms: {response:?}",
                    self.name
                );
                self.lease_version = response.lease_version;
                RenewOutcome::Until(asked + ttl.mul_f64(RELIED_ON).div_f64(self.rate))
            }
            Ok(response) if response.remaining_ms > 0 => RenewOutcome::Revoked,
            Ok(_) => RenewOutcome::NotHeld,
            Err(status) => {
                self.say(&format!("has no response to its renewal: {}", status.message()));
                self.at = (self.at + 1) % self.servers.len();
                RenewOutcome::Unknown
            }
        }
    }

    /// Releases a lock, or leaves its queue if `token` is 0. Returns whether a server responded.
    async fn unlock(&mut self, name: &str, request_id: &str, token: u64) -> bool {
        let request = UnlockRequest {
            resource_id: name.to_owned(),
            client_id: self.name.clone(),
            request_id: request_id.to_owned(),
            fencing_token: token,
            ..Default::default()
        };
        for _ in 0..3 {
            let response: Result<_, Status> =
                self.servers[self.at].unlock(with_timeout(&self.shared, request.clone())).await;
            if response.is_ok() {
                return true;
            }
            self.at = (self.at + 1) % self.servers.len();
            self.pause(1..100).await;
        }
        false
    }
}

/// The outcome of a renewal.
enum RenewOutcome {
    /// The client may rely on its lease until this time.
    Until(Duration),
    /// The lock was revoked, so its lease can no longer be renewed.
    Revoked,
    NotHeld,
    Unknown,
}

/// Builds a request that times out after [`LIMIT`], plus the time of a slow commit.
fn with_timeout<T>(shared: &Shared, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(LIMIT + shared.plan.slow_disks.commit_time());
    request
}
