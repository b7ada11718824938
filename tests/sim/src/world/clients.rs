//! The simulated applications. Each is a process with one SDK client that acquires locks, writes to
//! a fenced resource, and releases the locks in every possible way. It records what it sees in
//! the *history*, which is checked after the run.
//!
//! While faults are injected (the *chaos phase*), a client's actions are random. In the
//! fault-free *calm phase* that follows, each client must acquire every lock once. That detects a
//! stuck lock or a forgotten waiter.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock::{Client, ClientBuilder, Error, LockBuilder, LockGuard, LostReason};
use raftlock_proto::reason;

use super::freeze::Freezer;
use super::hosts::CLIENT_PORT;
use super::lock;
use super::managed_work::ManagedWork;
use super::network::Network;
use super::plan::Plan;
use super::run::Trace;
use crate::history::{AcquireId, AcquireOutcome, History, HoldId};
use crate::tally::Tally;

/// How long a client may wait for one lock in the calm phase. This allows for a dead process's
/// lease (up to 17 s), an election after a server was replaced, and seven other clients that also
/// acquire the lock.
pub(crate) const CALM_WAIT: Duration = Duration::from_secs(50);

/// The lock delay that some acquires use: how long a lost lock stays unavailable after its
/// lease expires.
const LOCK_DELAY: Duration = Duration::from_millis(500);

/// The retention period: how long a lock stays marked done after its job has finished, in
/// milliseconds. It is short, so that other clients can acquire the lock again.
const KEEP_MS: std::ops::Range<u64> = 1_000..3_000;

/// The retention period of a job during which the client triggers a power cut of all servers. If
/// the done mark were lost, another client would acquire the lock once the lease expires. The
/// history check detects that only within the retention period, so this period is longer than
/// most leases.
const LONG_KEEP_MS: std::ops::Range<u64> = 8_000..15_000;

/// The highest fencing token that each resource has seen.
type Resources = Arc<Mutex<BTreeMap<String, u64>>>;

/// The state that all clients share.
#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) plan: Arc<Plan>,
    pub(crate) network: Network,
    pub(crate) history: History,
    pub(crate) trace: Trace,
    pub(crate) tally: Arc<Mutex<Tally>>,
    resources: Resources,
    /// The first client that did not get its lock in the calm phase, as an error message.
    pub(crate) unserved: Arc<Mutex<Option<String>>>,
    /// Hosts whose client process has exited and must be restarted.
    pub(crate) exits: Arc<Mutex<Vec<&'static str>>>,
    /// Requests a power cut of all servers. A client sets this when it has finished a job but not
    /// yet marked the lock done.
    pub(crate) blackout: Arc<AtomicBool>,
    /// Hosts whose clients have finished the calm phase.
    pub(crate) done: Arc<Mutex<Vec<&'static str>>>,
    /// Set when the bootstrap phase of a liveness run is over.
    pub(crate) is_bootstrapped: Arc<AtomicBool>,
}

impl Shared {
    pub(crate) fn new(plan: Arc<Plan>, network: Network, trace: Trace) -> Shared {
        let history = History::with_clock(|| turmoil::sim_elapsed().unwrap_or_default());
        Shared {
            plan,
            network,
            history,
            trace,
            tally: Arc::default(),
            resources: Arc::default(),
            unserved: Arc::default(),
            exits: Arc::default(),
            blackout: Arc::default(),
            done: Arc::default(),
            is_bootstrapped: Arc::default(),
        }
    }

    /// [`CALM_WAIT`], scaled for this run's disks.
    pub(super) fn calm_wait(&self) -> Duration {
        self.plan.slow_disks.scale(CALM_WAIT)
    }

    /// Whether a client that started waiting at `began` has exceeded [`CALM_WAIT`]. If so, records
    /// an error that fails the run.
    pub(super) fn is_unserved(&self, client: &str, name: &str, began: Duration) -> bool {
        let late = self.history.now() - began;
        if late >= self.calm_wait() {
            let what = format!("{client} did not get {name} within {late:?} of calm");
            lock(&self.unserved).get_or_insert(what);
        }
        late >= self.calm_wait()
    }

    pub(crate) fn count(&self, what: &str) {
        lock(&self.tally).add(what, 1);
    }

    /// Applies a client's write. The resource accepts the write unless it has seen a higher
    /// fencing token.
    pub(super) fn write(&self, resource: &str, client: &str, token: u64) {
        let accepted = {
            let mut resources = lock(&self.resources);
            let highest = resources.entry(resource.to_owned()).or_default();
            *highest = token.max(*highest);
            *highest == token
        };
        self.history.wrote(resource, client, token, accepted);
        self.count(if accepted { "writes accepted" } else { "stale writes rejected" });
    }
}

/// A client process. Each restart creates a new process with a new name.
struct Process {
    shared: Shared,
    host: &'static str,
    name: String,
    freezer: Freezer,
    rng: fastrand::Rng,
    client: Client,
    /// The speed of the process's clock, relative to simulated time.
    rate: f64,
}

/// Runs the application on `host`. `incarnation` is the number of times that its process has
/// been started.
pub(crate) async fn work(
    host: &'static str,
    incarnation: u64,
    shared: Shared,
    freezer: Freezer,
) -> turmoil::Result {
    let mut process = Process::start(host, incarnation, shared.clone(), freezer.clone())?;
    freezer
        .around(async move {
            while process.now() < process.shared.plan.chaos {
                process.random_action().await;
            }
            process.calm().await;
            process.client.close().await;
        })
        .await;
    lock(&shared.done).push(host);
    Ok(())
}

/// A builder of the SDK client for the process `name` on `host`, with all servers as endpoints and a
/// clock that runs at `rate`.
pub(super) fn sdk_client(
    shared: &Shared,
    host: &'static str,
    name: &str,
    rate: f64,
    freezer: Freezer,
    seed: u64,
) -> raftlock::ClientBuilder {
    sdk_builder(shared.network.clone(), shared.plan.hosts(), host, rate, freezer, seed)
        .owner(name)
        .default_ttl(Duration::from_millis(shared.plan.ttl_ms.start))
}

/// A builder of SDK clients on the simulated network and clock, with `servers` as their endpoints.
pub(super) fn sdk_builder(
    network: Network,
    servers: &[&str],
    host: &'static str,
    rate: f64,
    freezer: Freezer,
    seed: u64,
) -> ClientBuilder {
    let endpoints = servers.iter().map(|server| format!("http://{server}:{CLIENT_PORT}"));
    let environment = raftlock::environment::ClientEnvironment {
        clock: Arc::new(move || turmoil::sim_elapsed().unwrap_or_default().mul_f64(rate)),
        executor: raftlock::environment::Executor::Given(Arc::new(move |keeper| {
            drop(tokio::spawn(freezer.around(keeper)));
        })),
        resolve: None,
        dial: Arc::new(move |target| Box::pin(network.clone().dial(host, target.address))),
        auth_token: None,
        seed: Some(seed),
    };
    Client::builder().endpoints(endpoints.collect::<Vec<_>>()).environment(environment)
}

impl Process {
    fn start(
        host: &'static str,
        incarnation: u64,
        shared: Shared,
        freezer: Freezer,
    ) -> Result<Process, Error> {
        let plan = shared.plan.clone();
        let at = plan.client_at(host) as u64;
        let name = format!("{host}.{incarnation}");
        let rng = fastrand::Rng::with_seed(plan.seed.wrapping_mul(31) ^ (at << 32) ^ incarnation);
        let rate = plan.rates[1][at as usize];
        let seed = plan.seed ^ (at + 1) ^ (incarnation << 40);
        // Some holds reach the first limit, and none the second.
        let limits = [Duration::from_millis(450), Duration::from_secs(600), Duration::MAX];
        let builder = sdk_client(&shared, host, &name, rate, freezer.clone(), seed);
        let client = builder.default_max_hold(limits[(seed % 3) as usize]).lazy()?;
        Ok(Process { shared, host, name, freezer, rng, client, rate })
    }

    fn now(&self) -> Duration {
        self.shared.history.now()
    }

    fn say(&self, what: &str) {
        self.shared.trace.line(self.now(), &format!("{} {what}", self.name));
    }

    fn some_lock(&mut self) -> String {
        format!("lock-{}", self.rng.usize(0..self.shared.plan.locks))
    }

    fn some_ttl(&mut self) -> Duration {
        // Only locks with the same TTL take turns in a session.
        let ttl_ms = &self.shared.plan.ttl_ms;
        let is_usual = self.rng.u8(0..4) > 0;
        Duration::from_millis(if is_usual { ttl_ms.start } else { self.rng.u64(ttl_ms.clone()) })
    }

    async fn pause(&mut self, ms: std::ops::Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.rng.u64(ms))).await;
    }

    async fn random_action(&mut self) {
        match self.rng.u8(0..49) {
            0..4 => self.cancel_acquire().await,
            4..6 => self.share().await,
            6..12 => self.look().await,
            12..16 => self.acquire_two().await,
            16..20 => self.revoke().await,
            20 | 21 => self.lead().await,
            22 | 48 => self.once().await,
            kind => self.one(kind).await,
        }
        self.pause(1..80).await;
    }

    /// Starts an acquire, and drops it while it is waiting or just as the lock is granted.
    async fn cancel_acquire(&mut self) {
        let (lock, ttl) = (self.some_lock(), self.some_ttl());
        let patience = Duration::from_millis(self.rng.u64(0..200));
        // The outcome is ignored, so the acquire stays pending in the history.
        self.shared.history.asks(&self.name, std::slice::from_ref(&lock));
        let acquire = self.client.lock(&lock).ttl(ttl).into_future();
        if tokio::time::timeout(patience, acquire).await.is_err() {
            self.shared.count("acquires dropped");
            self.say(&format!("drops its acquire of {lock}"));
        }
    }

    /// Acquires a read lock or semaphore permits. These are not recorded in the history, which
    /// covers only exclusive locks.
    async fn share(&mut self) {
        let ttl = self.some_ttl();
        let builder = match self.rng.bool() {
            true => self.client.lock("shared").shared(),
            false => self.client.lock("permits").permits(self.rng.u32(1..=2), 3),
        };
        if let Ok(guard) = builder.ttl(ttl).wait(Duration::from_secs(2)).await {
            self.shared.count("shared grants");
            self.pause(1..300).await;
            drop(guard);
        }
    }

    async fn look(&mut self) {
        let (lock, asked) = (self.some_lock(), self.now());
        if let Ok(info) = self.client.get(&lock).await {
            let token =
                info.holders.first().filter(|holder| !holder.done).map(|holder| holder.token.get());
            self.shared.history.read(&self.name, &lock, token, asked);
            self.shared.count("reads");
        }
    }

    /// Revokes a random lock, or clears its done mark.
    async fn revoke(&mut self) {
        let name = self.some_lock();
        let Ok(info) = self.client.get(&name).await else { return };
        let Some(holder) = info.holders.first() else { return };
        self.shared.history.revoking(holder.token.get(), false);
        match self.client.revoke(&name, holder.token, "it takes too long").await {
            Ok(_) if holder.done => self.shared.count("done marks cleared"),
            // A zero duration means that the hold had already ended.
            Ok(ends_in) if !ends_in.is_zero() => self.shared.count("holds revoked"),
            Ok(_) | Err(_) => {}
        }
    }

    fn managed_work(&mut self, name: &str) -> ManagedWork {
        let takes = Duration::from_millis(self.rng.u64(1..400));
        ManagedWork::new(self.shared.clone(), &self.name, self.rate, name, takes)
    }

    /// Runs work under the SDK's leader election (`lead`) until the work completes.
    async fn lead(&mut self) {
        let (name, ttl) = (self.some_lock(), self.some_ttl());
        let managed_work = self.managed_work(&name);
        let work = managed_work.clone();
        let led =
            self.client.lock(&name).ttl(ttl).lead(async move |term| work.run(term).await).await;
        let asked = managed_work.is_over();
        match led {
            Ok(_) => self.shared.count("lead calls completed"),
            Err(error) => drop(self.not_granted(&[name], &error, asked)),
        }
    }

    /// Runs a job with `once`, which marks the lock done on success. Sometimes the job fails, which
    /// leaves it to the next client.
    async fn once(&mut self) {
        let (name, fails) = (self.some_lock(), self.rng.u8(0..4) == 0);
        let is_unlucky = !fails && self.rng.u8(0..4) == 0 && self.now() < self.shared.plan.chaos;
        let keep =
            Duration::from_millis(self.rng.u64(if is_unlucky { LONG_KEEP_MS } else { KEEP_MS }));
        let managed_work = self.managed_work(&name);
        let (work, blackout) = (managed_work.clone(), self.shared.blackout.clone());
        let mut hold = None;
        // `Err(None)` means that the job failed, and `Err(Some(_))` is an SDK error.
        let done: Result<_, Option<Error>> = self
            .client
            .once(&name, keep, async |turn| {
                hold = Some(work.run(turn).await);
                blackout.fetch_or(is_unlucky, Ordering::Relaxed);
                if fails { Err(None) } else { Ok(()) }
            })
            .await;
        let asked = managed_work.is_over();
        match done {
            Ok(true) => {
                self.shared.count("work done once");
                self.shared.history.finished(hold.expect("the work ran"), keep);
                if is_unlucky {
                    self.shared.count("work marked done after a power cut of all servers");
                }
                if self.rng.bool() && self.now() < self.shared.plan.chaos {
                    self.exit().await;
                }
            }
            Ok(false) => self.shared.count("work found done"),
            Err(None) => self.shared.count("work that failed"),
            Err(Some(error)) => drop(self.not_granted(&[name], &error, asked)),
        }
    }

    /// Exits the process immediately. Requests that the SDK has not sent yet are lost.
    async fn exit(&self) {
        self.shared.count("clients that exited right after their work");
        self.say("ends");
        lock(&self.shared.exits).push(self.host);
        self.freezer.freeze();
        std::future::pending().await
    }

    async fn acquire_two(&mut self) {
        if self.shared.plan.locks < 2 {
            return;
        }
        let first = self.rng.usize(0..self.shared.plan.locks - 1);
        let names = [format!("lock-{first}"), format!("lock-{}", first + 1)];
        let (asked, ttl) = (self.now(), self.some_ttl());
        let acquire = self.shared.history.asks(&self.name, &names);
        let guard = self.client.lock_all(names.clone()).ttl(ttl).wait(Duration::from_secs(3)).await;
        self.hold(&names, guard.map(Some), asked, acquire).await;
    }

    /// Builds an acquire with a lock delay. If such an acquire has to wait, the SDK sends it a
    /// second time to confirm the grant. A bug there could leak the grant: the session would hold a
    /// lock that has no guard.
    ///
    /// To expose such a leak, these acquires all have the same TTL, and therefore share one
    /// session. Later acquires keep that session alive, so a leaked lock blocks other clients
    /// instead of quietly expiring.
    fn delayed(&self, name: &str) -> LockBuilder {
        let ttl = Duration::from_millis(self.shared.plan.ttl_ms.start);
        self.client.lock(name).ttl(ttl).lock_delay(LOCK_DELAY)
    }

    async fn one(&mut self, kind: u8) {
        let (name, ttl, asked) = (self.some_lock(), self.some_ttl(), self.now());
        let acquire = self.shared.history.asks(&self.name, std::slice::from_ref(&name));
        let builder = match kind {
            30..36 => self.delayed(&name),
            _ => self.client.lock(&name).ttl(ttl).auto_renew(!matches!(kind, 23 | 24)),
        };
        let guard = match kind {
            25..30 => builder.try_acquire().await,
            _ => builder.wait(Duration::from_secs(self.rng.u64(1..12))).await.map(Some),
        };
        self.hold(&[name], guard, asked, acquire).await;
    }

    /// Records the result of an acquire. If it was granted, works under the lock and then releases
    /// it in one of several ways.
    async fn hold(
        &mut self,
        names: &[String],
        guard: Result<Option<LockGuard>, Error>,
        asked: Duration,
        acquire: AcquireId,
    ) {
        let guard = match guard {
            Ok(Some(guard)) => guard,
            Ok(None) => {
                self.shared.history.responded(acquire, AcquireOutcome::Rejected);
                names
                    .iter()
                    .for_each(|name| self.shared.history.rejected(&self.name, name, None, asked));
                return self.say("finds it held");
            }
            Err(error) => {
                if self.not_granted(names, &error, asked) {
                    self.shared.history.responded(acquire, AcquireOutcome::Rejected);
                }
                return self.pause(50..200).await;
            }
        };
        let token = guard.token().get();
        let history = self.shared.history.clone();
        history.responded(acquire, AcquireOutcome::Granted(token));
        let held: Vec<HoldId> =
            names.iter().map(|name| history.granted(&self.name, name, token, asked)).collect();
        self.shared.count("grants");
        self.note_promise(&guard, &held);
        self.say(&format!("holds {names:?} under {token}"));
        let long = self.rng.u8(0..20) == 0 && self.now() < self.shared.plan.chaos;
        let (pieces, piece) = if long { (4, 100..1_500) } else { (2, 1..200) };
        for _ in 0..self.rng.u8(0..=pieces) {
            let rest = Duration::from_millis(self.rng.u64(piece.clone()));
            tokio::select! {
                biased;
                why = guard.lost() => return self.lost(names, &held, why),
                _ = guard.revoked() => {
                    self.shared.count("holders told of their revocation");
                    // Half of the holders release the lock in time. The others lose it when the
                    // lease expires.
                    if self.rng.bool() {
                        break;
                    }
                    let why = guard.lost().await;
                    return self.lost(names, &held, why);
                }
                () = tokio::time::sleep(rest) => {}
            }
            self.note_promise(&guard, &held);
            if guard.is_held() {
                // Once the client has checked its guard and sent the write, the write arrives even
                // if the lock is lost in the meantime.
                let write = self.write(&names[0], token);
                recording_loss(&guard, &held, &history, write).await;
            }
        }
        if self.rng.u8(0..6) == 0 {
            let ttl = self.some_ttl();
            let extensions: Vec<_> =
                held.iter().map(|hold| history.extending(*hold, ttl)).collect();
            if recording_loss(&guard, &held, &history, guard.extend(ttl)).await.is_ok() {
                extensions.iter().for_each(|extension| history.extended(*extension));
                self.note_promise(&guard, &held);
            }
        }
        if self.rng.u8(0..6) == 0 {
            self.annotate(&guard, &held).await;
        }
        held.iter().for_each(|hold| history.releasing(*hold));
        // Mark locks done only in the chaos phase, because in the calm phase every client must
        // acquire every lock.
        let may_mark_done = names.len() == 1 && self.now() < self.shared.plan.chaos;
        match self.rng.u8(0..32) {
            0..8 => drop(guard),
            8 if may_mark_done => {
                let keep = Duration::from_millis(self.rng.u64(KEEP_MS));
                if guard.finish(keep).await.is_ok() {
                    held.iter().for_each(|hold| history.finished(*hold, keep));
                    self.shared.count("work finished");
                }
            }
            _ => {
                if guard.release().await.is_ok() {
                    held.iter().for_each(|hold| history.released(*hold));
                }
            }
        }
        self.say(&format!("is finished with {names:?}"));
    }

    /// Records why an acquire failed. Returns `true` for a wait timeout or a done mark, which the
    /// history treats as definite rejections.
    fn not_granted(&self, names: &[String], error: &Error, asked: Duration) -> bool {
        let history = &self.shared.history;
        self.shared.count("acquires without a grant");
        self.say(&format!("did not get {names:?}: {:?}", error.kind()));
        match error {
            Error::WaitTimeout(timeout) => {
                if let Some(token) = timeout.token {
                    history.rejected(&self.name, &timeout.name, Some(token.get()), asked);
                }
                true
            }
            Error::Done(done) => {
                self.shared.count("locks found marked done");
                history.found_done(
                    &self.name,
                    &done.name,
                    done.token.map(|token| token.get()),
                    asked,
                );
                true
            }
            Error::Refused { reason, .. } if reason == reason::DISK_LOW => {
                self.shared.count("acquires rejected: disk low");
                false
            }
            Error::LimitReached(_) => {
                self.shared.count("acquires rejected: rate limit");
                false
            }
            Error::PermissionDenied(_) => {
                self.shared.count("acquires rejected: permission denied");
                false
            }
            _ => false,
        }
    }

    fn lost(&self, names: &[String], held: &[HoldId], why: LostReason) {
        held.iter().for_each(|hold| self.shared.history.lost(*hold));
        self.shared.count("guards lost");
        if why == LostReason::Revoked {
            self.shared.count("guards lost to a revocation");
        }
        if why == LostReason::MaxHold {
            self.shared.count("guards lost to their maximum hold time");
        }
        self.say(&format!("lost {names:?}: {why}"));
    }

    /// Updates a held lock's metadata, and checks that a later read returns it. No other client can
    /// change it in between.
    async fn annotate(&mut self, guard: &LockGuard, held: &[HoldId]) {
        let history = self.shared.history.clone();
        let step = self.rng.u32(..).to_string();
        let noted = guard.annotate([("step", &step)]);
        if recording_loss(guard, held, &history, noted).await.is_err() {
            return;
        }
        self.shared.count("annotations");
        let read = recording_loss(guard, held, &history, self.client.get(guard.name())).await;
        let holders = read.map(|info| info.holders).unwrap_or_default();
        if let Some(holder) = holders.iter().find(|holder| holder.token == guard.token()) {
            assert_eq!(
                holder.metadata.get("step"),
                Some(&step),
                "a read does not return the confirmed metadata"
            );
        }
    }

    /// Records the remaining lease that the guard reports, which the cluster must honor.
    fn note_promise(&self, guard: &LockGuard, held: &[HoldId]) {
        let remaining = guard.remaining().div_f64(self.rate);
        held.iter().for_each(|hold| self.shared.history.promised(*hold, remaining));
    }

    /// Sends a write that arrives after a random delay.
    async fn write(&mut self, name: &str, token: u64) {
        self.pause(0..200).await;
        self.shared.write(name, &self.name, token);
    }

    async fn calm(&mut self) {
        for at in 0..self.shared.plan.locks {
            let (name, began) = (format!("lock-{at}"), self.now());
            loop {
                let asked = self.now();
                let acquire = self.shared.history.asks(&self.name, std::slice::from_ref(&name));
                let guard = self.delayed(&name).wait(self.shared.calm_wait()).await;
                if guard.is_ok() {
                    self.hold(&[name], guard.map(Some), asked, acquire).await;
                    break;
                }
                // An acquire may still fail because of the faults before the calm phase: retry
                // within the limit.
                if self.shared.is_unserved(&self.name, &name, began) {
                    return;
                }
                self.pause(50..200).await;
            }
        }
    }
}

/// Runs `work`. If the lock is lost meanwhile, records the loss as soon as another task that uses
/// the guard could see it.
async fn recording_loss<T>(
    guard: &LockGuard,
    held: &[HoldId],
    history: &History,
    work: impl Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work);
    tokio::select! {
        biased;
        _ = guard.lost() => {
            held.iter().for_each(|hold| history.lost(*hold));
            work.await
        }
        done = &mut work => done,
    }
}
