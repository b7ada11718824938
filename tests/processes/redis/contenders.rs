//! Redis clients and native (Rust SDK) clients that contend for the same locks, and record what
//! they observe in one history.
//!
//! A Redis client behaves like a lock library: a unique value for each acquisition, conditional
//! renewal and release, and a lease that it counts from before it sent the command. It gets no loss
//! signal, so it believes that it holds the lock until that lease is over.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use raftlock::{CancellationToken, Client};
use raftlock_sim::history::{AcquireOutcome, History};
use raftlock_sim::tally::Tally;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::resp::{ACQUIRE, EXTEND, RELEASE, RedisConnection, Reply};

/// Shorter than most faults, so that leases expire during them.
const TTL_MS: Range<u64> = 1_000..1_400;
const WORK_MS: Range<u64> = 5..60;
const PAUSE_MS: Range<u64> = 10..80;
/// How long a Redis client waits for a reply before it hangs up. Some wait until the gateway gives
/// up, and some hardly at all.
const REPLY_TIMEOUTS_MS: [u64; 8] = [100, 500, 1_000, 1_000, 3_000, 3_000, 7_000, 7_000];
/// How long a native client waits for a lock or a read.
const NATIVE_WAIT: Duration = Duration::from_secs(1);
/// The fraction of its TTL on which a correct Redis client relies. Redlock libraries leave the same
/// margin for clock drift.
pub const HONEST: f64 = 0.99;

pub const NATIVE_GRANTS: &str = "native grants";

pub fn grants_of_gateway(at: usize) -> String {
    format!("grants by gateway {}", at + 1)
}

/// What all clients have observed.
pub struct Observations {
    history: History,
    began: Instant,
    /// The history's current time in nanoseconds, which [`Observations::at`] sets.
    clock: Arc<AtomicU64>,
    pub tally: Tally,
    /// Replies that no correct gateway gives, and that the history cannot express.
    pub wrong_replies: Vec<String>,
    /// Added to the TTL of every acquire. Zero during faults.
    pub extra_ttl: Duration,
}

impl Observations {
    pub fn new() -> Observations {
        let clock = Arc::new(AtomicU64::new(0));
        let read = clock.clone();
        let history =
            History::with_clock(move || Duration::from_nanos(read.load(Ordering::Relaxed)));
        Observations {
            history,
            began: Instant::now(),
            clock,
            tally: Tally::default(),
            wrong_replies: Vec::new(),
            extra_ttl: Duration::ZERO,
        }
    }

    /// The history so far. It can be checked at any time, because a hold is recorded only once it
    /// has ended.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// The history, for recording an event that happened at `time`.
    fn at(&self, time: Instant) -> &History {
        self.clock.store((time - self.began).as_nanos() as u64, Ordering::Relaxed);
        &self.history
    }
}

/// One hold, as its client saw it.
struct Tenure {
    lock: String,
    token: u64,
    asked: Instant,
    granted: Instant,
    /// The end of the lease on which the client relied.
    deadline: Instant,
    /// The last moment at which the client believed that it held the lock.
    believed: Instant,
    ending: Ending,
}

enum Ending {
    /// The client sent no release while it held the lock.
    Expired,
    /// The client sent a release. Contains the time of the response, if there was one.
    Released(Option<Instant>),
}

/// The state that Redis clients and native clients have in common.
pub struct Contender {
    pub name: String,
    pub locks: usize,
    pub rng: StdRng,
    pub observations: Arc<Mutex<Observations>>,
    pub stop: CancellationToken,
}

impl Contender {
    fn observations(&self) -> MutexGuard<'_, Observations> {
        self.observations.lock().expect("not poisoned")
    }

    fn count(&self, what: &str) {
        self.observations().tally.add(what, 1);
    }

    fn any_lock(&mut self) -> String {
        format!("lock-{}", self.rng.random_range(0..self.locks))
    }

    fn any_duration(&mut self, milliseconds: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(milliseconds))
    }

    fn any_ttl(&mut self) -> Duration {
        self.any_duration(TTL_MS) + self.observations().extra_ttl
    }

    /// Pauses, and returns whether the client should continue.
    async fn pause(&mut self) -> bool {
        sleep(self.any_duration(PAUSE_MS)).await;
        !self.stop.is_cancelled()
    }

    /// Records the start of an acquire, whose outcome stays unknown unless the returned function
    /// is called.
    fn asks(
        &self,
        lock: &str,
        asked: Instant,
    ) -> impl FnOnce(&Contender, Instant, AcquireOutcome) + use<> {
        let acquire = self.observations().at(asked).asks(&self.name, &[lock.to_owned()]);
        move |contender, time, outcome| {
            contender.observations().at(time).responded(acquire, outcome)
        }
    }

    fn record(&self, tenure: &Tenure) {
        let seen = self.observations();
        let hold = seen.at(tenure.granted).granted(
            &self.name,
            &tenure.lock,
            tenure.token,
            tenure.asked - seen.began,
        );
        seen.at(tenure.granted).promised(hold, tenure.deadline - tenure.granted);
        match tenure.ending {
            Ending::Expired => seen.at(tenure.believed).lost(hold),
            Ending::Released(responded) => {
                seen.at(tenure.believed).releasing(hold);
                if let Some(responded) = responded {
                    seen.at(responded).released(hold);
                }
            }
        }
    }

    /// Runs as a client of the Rust SDK until it is stopped.
    pub async fn run_native(mut self, endpoints: String) {
        let client = Client::builder()
            .endpoints(endpoints.as_str())
            .owner(&self.name)
            .lazy()
            .expect("valid");
        while self.pause().await {
            let lock = self.any_lock();
            if self.rng.random_ratio(1, 4) {
                self.read(&client, &lock).await;
            } else {
                self.hold_natively(&client, lock).await;
            }
        }
        client.close().await;
    }

    async fn read(&self, client: &Client, lock: &str) {
        let asked = Instant::now();
        let Ok(Ok(info)) = timeout(NATIVE_WAIT, client.get(lock)).await else { return };
        let token = info.holders.first().map(|holder| holder.token.get());
        let mut seen = self.observations();
        seen.at(Instant::now()).read(&self.name, lock, token, asked - seen.began);
        seen.tally.add("reads", 1);
    }

    async fn hold_natively(&mut self, client: &Client, lock: String) {
        let (asked, ttl) = (Instant::now(), self.any_ttl());
        let responded = self.asks(&lock, asked);
        let Ok(guard) = client.lock(&lock).ttl(ttl).wait(NATIVE_WAIT).await else { return };
        let (granted, token) = (Instant::now(), guard.token().get());
        // `granted` was read before `remaining`, so the lease lasts at least until this deadline.
        let deadline = granted + guard.remaining();
        if deadline == granted {
            return;
        }
        responded(self, granted, AcquireOutcome::Granted(token));
        let mut tenure = Tenure {
            lock,
            token,
            asked,
            granted,
            deadline,
            believed: granted,
            ending: Ending::Expired,
        };
        sleep(self.any_duration(WORK_MS)).await;
        let checked = Instant::now();
        tenure.believed = if guard.is_held() { checked } else { granted };
        // Record a release even if the call fails, because the release may still reach the cluster.
        tenure.ending = Ending::Released(guard.release().await.ok().map(|()| Instant::now()));
        self.record(&tenure);
        self.count(NATIVE_GRANTS);
    }
}

pub struct RedisContender {
    contender: Contender,
    /// The fraction of its TTL on which the client relies: [`HONEST`], or more than 1 to keep using
    /// an expired lease.
    reliance: f64,
    /// Each gateway's address, and the connection to it.
    gateways: Vec<(String, Option<RedisConnection>)>,
}

impl RedisContender {
    pub fn new(contender: Contender, gateways: &[String], reliance: f64) -> RedisContender {
        let gateways = gateways.iter().map(|address| (address.clone(), None)).collect();
        RedisContender { contender, reliance, gateways }
    }

    /// Runs until it is stopped. Acquires through the gateway `home`; the other commands of a hold
    /// may go to any gateway.
    pub async fn run(mut self, home: usize) {
        let mut attempts = 0;
        while self.contender.pause().await {
            attempts += 1;
            self.hold(home, &format!("{}-{attempts}", self.contender.name)).await;
        }
    }

    async fn hold(&mut self, home: usize, value: &str) {
        let (lock, ttl) = (self.contender.any_lock(), self.contender.any_ttl());
        let ttl_ms = ttl.as_millis().to_string();
        let forms = [
            ["SET", &lock, value, "NX", "PX", &ttl_ms],
            ["EVAL", ACQUIRE, "1", &lock, value, &ttl_ms],
        ];
        let (asked, form) = (Instant::now(), self.contender.rng.random_range(0..forms.len()));
        let responded = self.contender.asks(&lock, asked);
        match self.call(home, &forms[form]).await {
            Some(Reply::Okay) => {}
            Some(Reply::Nil) => return self.contender.count("Redis clients excluded"),
            Some(reply) => return self.wrong("an acquire", &lock, &reply),
            None => return,
        }
        let (granted, deadline) = (Instant::now(), asked + ttl.mul_f64(self.reliance));
        let Some(token) = self.token(home, &lock, value, deadline).await else {
            self.contender.count("grants that expired before their token was known");
            self.release(home, &lock, value).await;
            return;
        };
        responded(&self.contender, granted, AcquireOutcome::Granted(token));
        let mut tenure = Tenure {
            lock,
            token,
            asked,
            granted,
            deadline,
            believed: granted,
            ending: Ending::Expired,
        };
        self.work(home, &mut tenure, value).await;
        let now = Instant::now();
        tenure.believed = now.min(tenure.deadline);
        // Libraries also release a lock that has expired, which must not affect its next holder.
        let released = self.release(home, &tenure.lock, value).await;
        if now < tenure.deadline {
            tenure.ending = Ending::Released(released);
        } else {
            self.contender.count("releases after the lease");
        }
        self.contender.record(&tenure);
        self.contender.count(&grants_of_gateway(home));
    }

    /// The hold's fencing token, which the history needs. `None` if no gateway returns it before
    /// the lease expires.
    async fn token(
        &mut self,
        home: usize,
        lock: &str,
        value: &str,
        deadline: Instant,
    ) -> Option<u64> {
        let mut gateway = home;
        while Instant::now() < deadline {
            match self.call(gateway, &["FENCINGTOKEN", lock, value]).await {
                _ if Instant::now() >= deadline => {}
                Some(Reply::Integer(token)) => return Some(token.unsigned_abs()),
                Some(reply) => {
                    self.wrong("FENCINGTOKEN within the lease", lock, &reply);
                    break;
                }
                None => sleep(self.contender.any_duration(PAUSE_MS)).await,
            }
            gateway = (gateway + 1) % self.gateways.len();
        }
        None
    }

    async fn work(&mut self, home: usize, tenure: &mut Tenure, value: &str) {
        sleep(self.contender.any_duration(WORK_MS)).await;
        // An extension replaces the TTL, so it can also shorten the lease. One that got no reply
        // may still be executed later, as in Redis. So the client never relies on more than the
        // shortest TTL among those extensions.
        let mut shortest_unconfirmed = Duration::MAX;
        while self.contender.rng.random_ratio(1, 3) {
            let longer = self.contender.rng.random_range(1..=2);
            let (sent, ttl) = (Instant::now(), longer * self.contender.any_duration(TTL_MS));
            let reliable = ttl.min(shortest_unconfirmed).mul_f64(self.reliance);
            tenure.deadline = tenure.deadline.min(sent + reliable);
            let command = ["EVAL", EXTEND, "1", &tenure.lock, value, &ttl.as_millis().to_string()];
            let gateway = self.any_gateway(home);
            match self.call(gateway, &command).await {
                // A confirmed extension proves that the lock was held throughout, even if the
                // confirmation came late.
                Some(Reply::Integer(1)) => {
                    tenure.deadline = sent + reliable;
                    self.contender.count("extensions");
                }
                Some(reply) if Instant::now() < tenure.deadline => {
                    self.wrong("an extension within the lease", &tenure.lock, &reply);
                }
                Some(_) => {}
                None => shortest_unconfirmed = shortest_unconfirmed.min(ttl),
            }
            sleep(self.contender.any_duration(WORK_MS)).await;
        }
        // Some holders use their whole lease, and release only when another client may already hold
        // the lock.
        if self.reliance > 1.0 || self.contender.rng.random_ratio(1, 12) {
            sleep_until(tenure.deadline + self.contender.any_duration(0..400)).await;
        }
    }

    /// Returns the time of the reply, after which the hold is certainly over.
    async fn release(&mut self, home: usize, lock: &str, value: &str) -> Option<Instant> {
        let forms: [&[&str]; 2] =
            [&["EVAL", RELEASE, "1", lock, value], &["DELEX", lock, "IFEQ", value]];
        let (gateway, form) =
            (self.any_gateway(home), self.contender.rng.random_range(0..forms.len()));
        self.call(gateway, forms[form]).await.map(|_| Instant::now())
    }

    fn any_gateway(&mut self, home: usize) -> usize {
        (home + usize::from(self.contender.rng.random_ratio(1, 6))) % self.gateways.len()
    }

    /// Returns `None` if the outcome is unknown.
    async fn call(&mut self, gateway: usize, command: &[&str]) -> Option<Reply> {
        let limit = REPLY_TIMEOUTS_MS[self.contender.rng.random_range(0..REPLY_TIMEOUTS_MS.len())];
        // Sometimes pipeline a `GET` ahead of the command, as on a connection that several
        // callers share.
        let ahead = self.contender.rng.random_ratio(1, 3).then(|| self.contender.any_lock());
        let (address, idle) = &mut self.gateways[gateway];
        let exchange = async {
            let mut connection = match idle.take() {
                Some(connection) => connection,
                None => RedisConnection::open(address).await.ok()?,
            };
            if let Some(lock) = &ahead {
                connection.send(&["GET", lock]).await.ok()?;
            }
            let mut reply = connection.call(command).await.ok()?;
            if ahead.is_some() {
                reply = connection.receive().await.ok()?;
            }
            *idle = Some(connection);
            Some(reply)
        };
        match timeout(Duration::from_millis(limit), exchange).await.ok().flatten() {
            Some(Reply::Error(error)) if error.starts_with("NOLEADER") => {
                self.contender.count("NOLEADER replies")
            }
            Some(Reply::Error(error)) if error.starts_with("TRYAGAIN") => {
                self.contender.count("TRYAGAIN replies")
            }
            Some(Reply::Error(error))
                if error.contains("was not released") || error.contains("was not shortened") =>
            {
                self.contender.count("commands that were too late")
            }
            Some(reply @ Reply::Error(_)) => {
                self.wrong(command[0], &command[1..].join(" "), &reply)
            }
            Some(reply) => return Some(reply),
            None => self.contender.count("commands without a reply"),
        }
        None
    }

    fn wrong(&self, what: &str, about: &str, reply: &Reply) {
        let line = format!("{}: {what} ({about}) got {reply:?}", self.contender.name);
        self.contender.observations().wrong_replies.push(line);
    }
}
