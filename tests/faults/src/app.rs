//! The client process of a chaos run: an application that uses the real SDK. It acquires locks,
//! writes to a resource that checks fencing tokens, and releases the locks. It reports every step
//! to the harness, and exits when the harness is gone.

use std::collections::BTreeMap;
use std::io::BufRead;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock::{Client, Error, GuardState, LockGuard, LostReason};
use rustix::process::{Signal, getpid, kill_process};
use tokio::sync::{mpsc, oneshot};

use super::managed_work::ManagedWork;
use super::messages::{ClientReport, HarnessCommand, Reporter, now};
use raftlock_sim::world::lock;

/// How long a client may wait for one lock in the calm phase, after all faults have ended. This
/// covers the longest lease of a killed process, plus one hold by every other client.
const CALM_WAIT: Duration = Duration::from_secs(30);

/// How long a lock stays marked done after its job has finished, in milliseconds. It is short, so
/// that other clients can soon acquire the lock again.
const KEEP_MS: std::ops::Range<u64> = 1_000..3_000;

/// The timeout for `raftlock revoke --now`.
const REVOKE_LIMIT: Duration = Duration::from_secs(3);

/// Pause between two checks of a guard while the application works.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The settings of an application.
#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// The owner name for this client's locks
    #[arg(long)]
    pub(super) name: String,
    /// The server addresses
    #[arg(long)]
    pub(super) endpoints: String,
    /// The certificate directory
    #[arg(long)]
    pub(super) tls: Option<PathBuf>,
    /// The random seed
    #[arg(long)]
    seed: u64,
    /// The number of contended locks
    #[arg(long)]
    locks: usize,
    /// The shortest TTL to request, in milliseconds; the longest is twice as long
    #[arg(long)]
    ttl_ms: u64,
    /// The longest delay of a write, in milliseconds
    #[arg(long)]
    write_ms: u64,
    /// The path of the `raftlock` binary
    #[arg(long)]
    pub(super) binary: PathBuf,
    /// Revoke other clients' locks
    #[arg(long)]
    revokes: bool,
    /// Kill this process right after a run-once job finishes
    #[arg(long)]
    ends: bool,
}

/// Runs a client until the harness tells it to close.
///
/// # Errors
/// The client could not start.
pub fn live(args: Args) -> anyhow::Result<()> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    runtime.block_on(async {
        let mut client = Client::builder().endpoints(args.endpoints.as_str()).owner(&args.name);
        if let Some(dir) = &args.tls {
            client = client.tls(dir);
        }
        let client = client.lazy()?;
        let shared =
            Shared { args, client, reporter: Arc::new(Reporter::new()), writes: Arc::default() };
        let (orders, told) = mpsc::channel(64);
        let listener = shared.clone();
        std::thread::spawn(move || listen(&listener, &orders));
        App::new(shared).live(told).await;
        Ok(())
    })
}

/// The state shared by the application and the thread that reads the harness's commands.
#[derive(Clone)]
struct Shared {
    args: Args,
    client: Client,
    reporter: Arc<Reporter>,
    /// The writes that await a response from the harness, by number.
    writes: Arc<Mutex<BTreeMap<u64, oneshot::Sender<bool>>>>,
}

/// Reads the harness's messages from stdin, and passes them to the application.
fn listen(shared: &Shared, orders: &mpsc::Sender<HarnessCommand>) {
    for line in std::io::stdin().lock().lines() {
        let Ok(line) = line else { break };
        match serde_json::from_str(&line).expect("the harness sends valid JSON") {
            HarnessCommand::Wrote { number, accepted } => {
                if let Some(write) = lock(&shared.writes).remove(&number) {
                    let _ = write.send(accepted);
                }
            }
            other => {
                if orders.blocking_send(other).is_err() {
                    return;
                }
            }
        }
    }
    // The harness has exited.
    std::process::exit(1);
}

/// A pending acquire: its number, and when it was sent.
#[derive(Clone, Copy)]
pub(super) struct PendingAcquire {
    pub(super) call: u64,
    pub(super) asked: u64,
}

pub(super) struct App {
    shared: Shared,
    pub(super) rng: fastrand::Rng,
    calls: u64,
    holds: u64,
    writes: u64,
    /// All faults have ended.
    is_calm: bool,
    /// The locks that the client holds until it closes, each with the number that identifies the
    /// hold in reports.
    kept: Vec<(u64, LockGuard)>,
}

impl App {
    fn new(shared: Shared) -> App {
        let rng = fastrand::Rng::with_seed(shared.args.seed);
        App { shared, rng, calls: 0, holds: 0, writes: 0, is_calm: false, kept: Vec::new() }
    }

    async fn live(mut self, mut told: mpsc::Receiver<HarnessCommand>) {
        loop {
            match told.try_recv() {
                Ok(HarnessCommand::Keep { name, ttl_ms }) => {
                    self.keep(name, Duration::from_millis(ttl_ms)).await
                }
                Ok(HarnessCommand::Calm) => break,
                Ok(HarnessCommand::Close) => return self.close().await,
                Ok(HarnessCommand::Wrote { .. }) | Err(_) => self.random_operation().await,
            }
        }
        self.calm().await;
        while let Some(order) = told.recv().await {
            match order {
                HarnessCommand::Keep { name, ttl_ms } => {
                    self.keep(name, Duration::from_millis(ttl_ms)).await
                }
                HarnessCommand::Close => return self.close().await,
                HarnessCommand::Calm | HarnessCommand::Wrote { .. } => {}
            }
        }
    }

    pub(super) fn args(&self) -> &Args {
        &self.shared.args
    }

    pub(super) fn report(&self, what: ClientReport) {
        self.shared.reporter.report(what);
    }

    pub(super) fn report_at(&self, at: u64, what: ClientReport) {
        self.shared.reporter.report_at(at, what);
    }

    async fn pause(&mut self, ms: std::ops::Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.rng.u64(ms))).await;
    }

    pub(super) fn some_lock(&mut self) -> String {
        format!("lock-{}", self.rng.usize(0..self.shared.args.locks))
    }

    fn some_ttl(&mut self) -> Duration {
        let shortest = self.shared.args.ttl_ms;
        Duration::from_millis(self.rng.u64(shortest..2 * shortest))
    }

    async fn random_operation(&mut self) {
        match self.rng.u8(0..20) {
            0 => self.cancel_acquire().await,
            16 if self.shared.args.revokes => self.revoke().await,
            17 => self.lead().await,
            18 if self.should_mark_done() => self.once().await,
            19 if self.rng.bool() => self.lock_by_command().await,
            15 => self.lock_in_batch().await,
            1..=4 => self.read_lock().await,
            5 | 6 => self.lock_two().await,
            kind => self.lock_one(kind).await,
        }
        self.pause(1..30).await;
    }

    /// Starts an acquire, and drops it while it is waiting or just as the lock is granted.
    async fn cancel_acquire(&mut self) {
        let (name, ttl) = (self.some_lock(), self.some_ttl());
        let patience = Duration::from_millis(self.rng.u64(0..100));
        // The outcome is not reported, so the acquire stays pending in the harness's history.
        self.asks(std::slice::from_ref(&name));
        let acquire = self.shared.client.lock(&name).ttl(ttl).into_future();
        let _ = tokio::time::timeout(patience, acquire).await;
    }

    async fn read_lock(&mut self) {
        let (name, asked) = (self.some_lock(), now());
        match self.shared.client.get(&name).await {
            Ok(info) => {
                let token = info
                    .holders
                    .first()
                    .filter(|holder| !holder.done)
                    .map(|holder| holder.token.get());
                self.report(ClientReport::Read { name, token, asked });
            }
            Err(error) => self.failed("get", &error),
        }
    }

    fn failed(&self, what: &str, error: &Error) {
        self.report(ClientReport::Failed {
            what: format!("{what}: {error}"),
            kind: format!("{:?}", error.kind()),
        });
    }

    pub(super) fn count(&self, what: &str) {
        self.report(ClientReport::Counted { what: what.to_owned() });
    }

    /// Revokes the current hold of a random lock, sometimes with immediate effect. If the lock is
    /// marked done, clears the mark.
    async fn revoke(&mut self) {
        let name = self.some_lock();
        let Ok(info) = self.shared.client.get(&name).await else { return };
        let Some(holder) = info.holders.first() else { return };
        let immediate = !holder.done && self.rng.bool();
        self.report(ClientReport::Revoking { token: holder.token.get(), immediate });
        if immediate {
            return self.revoke_immediately(&name, &holder.token.to_string()).await;
        }
        match self.shared.client.revoke(&name, holder.token, "it takes too long").await {
            Ok(_) if holder.done => self.count("done marks cleared"),
            // Zero means that the hold had already ended.
            Ok(ends_in) if !ends_in.is_zero() => self.count("holds revoked"),
            Ok(_) => {}
            Err(error) => self.failed("revoke", &error),
        }
    }

    /// Ends a hold immediately. Only the CLI can do this, not the SDK.
    async fn revoke_immediately(&self, name: &str, token: &str) {
        let mut command = self.cli_command(&["revoke", name, "--token", token, "--now"]);
        // The hold may have ended even if the command fails, because the response can be lost.
        let ended = tokio::time::timeout(REVOKE_LIMIT, command.status()).await;
        if matches!(ended, Ok(Ok(status)) if status.success()) {
            self.count("holds revoked immediately");
        }
    }

    /// Campaigns in a leader election, and leads until the work is done.
    async fn lead(&mut self) {
        let (name, ttl, client) = (self.some_lock(), self.some_ttl(), self.shared.client.clone());
        let managed = tokio::sync::Mutex::new(ManagedWork::new(self, &name));
        let led = client
            .lock(&name)
            .ttl(ttl)
            .lead(async |term| managed.lock().await.run(term).await)
            .await;
        let ask = managed.into_inner().end().await;
        match led {
            Ok(_) => self.count("lead calls completed"),
            Err(error) => self.not_granted(&error, ask),
        }
    }

    /// Decides whether to mark a lock done. This is rare, because no other client can acquire the
    /// lock while the mark lasts.
    fn should_mark_done(&mut self) -> bool {
        self.rng.u8(0..8) == 0
    }

    /// Runs a job with `Client::once`, which then marks the lock done for a random
    /// retention period.
    async fn once(&mut self) {
        let (name, client) = (self.some_lock(), self.shared.client.clone());
        let keep = Duration::from_millis(self.rng.u64(KEEP_MS));
        let mut managed = ManagedWork::new(self, &name);
        let mut hold = None;
        let work = async |turn: &LockGuard| {
            hold = Some(managed.run(turn).await);
            Ok::<_, Error>(())
        };
        let done = client.once(&name, keep, work).await;
        let ask = managed.end().await;
        match done {
            Ok(true) => {
                let hold = hold.expect("the work ran");
                self.report(ClientReport::Finished { hold, keep: keep.as_nanos() as u64 });
                if self.shared.args.ends {
                    // Killing the process here tests that `once` marks the lock done before
                    // it returns.
                    let _ = kill_process(getpid(), Signal::KILL);
                }
            }
            Ok(false) => self.count("work found done"),
            Err(error) => self.not_granted(&error, ask),
        }
    }

    async fn lock_two(&mut self) {
        let locks = self.shared.args.locks;
        if locks < 2 {
            return;
        }
        let first = self.rng.usize(0..locks - 1);
        let names = vec![format!("lock-{first}"), format!("lock-{}", first + 1)];
        let (ask, ttl) = (self.asks(&names), self.some_ttl());
        let guard =
            self.shared.client.lock_all(names.clone()).ttl(ttl).wait(Duration::from_secs(3)).await;
        self.hold(names, guard.map(Some), ask).await;
    }

    async fn lock_one(&mut self, kind: u8) {
        let (name, ttl) = (self.some_lock(), self.some_ttl());
        let ask = self.asks(std::slice::from_ref(&name));
        let builder = self.shared.client.lock(&name).ttl(ttl);
        let guard = match kind {
            7 => builder.try_acquire().await,
            _ => builder.wait(Duration::from_secs(self.rng.u64(1..12))).await.map(Some),
        };
        self.hold(vec![name], guard, ask).await;
    }

    /// Reports that the client is about to request locks.
    pub(super) fn asks(&mut self, names: &[String]) -> PendingAcquire {
        self.calls += 1;
        let ask = PendingAcquire { call: self.calls, asked: now() };
        self.report(ClientReport::Asks { call: ask.call, names: names.to_vec() });
        ask
    }

    pub(super) fn granted(&mut self, names: Vec<String>, token: u64, ask: PendingAcquire) -> u64 {
        self.holds += 1;
        let PendingAcquire { call, asked } = ask;
        self.report(ClientReport::Granted { call, hold: self.holds, names, token, asked });
        self.holds
    }

    /// Checks a guard. The timestamp is taken before the check, so the client believed that it held
    /// the lock at least until then.
    fn is_held(&self, hold: u64, guard: &LockGuard) -> bool {
        let at = now();
        let left = guard.remaining();
        if !left.is_zero() {
            self.shared
                .reporter
                .report_at(at, ClientReport::Held { hold, left: left.as_nanos() as u64 });
        }
        !left.is_zero()
    }

    /// Works while the guard is held, then releases it in one of several ways.
    async fn hold(
        &mut self,
        names: Vec<String>,
        guard: Result<Option<LockGuard>, Error>,
        ask: PendingAcquire,
    ) {
        let guard = match guard {
            Ok(Some(guard)) => guard,
            Ok(None) => {
                return self.report(ClientReport::Rejected {
                    call: ask.call,
                    names,
                    asked: ask.asked,
                });
            }
            Err(error) => return self.not_granted(&error, ask),
        };
        let name = names[0].clone();
        // No lock is marked done in the calm phase, because every client must acquire every lock.
        let may_mark_done = names.len() == 1 && !self.is_calm;
        let hold = self.granted(names, guard.token().get(), ask);
        for _ in 0..self.rng.u8(0..3) {
            if !self.work(hold, &guard).await {
                let why = guard.lost().await;
                return self.report(ClientReport::Lost { hold, why: format!("{why:?}") });
            }
            if self.rng.bool() {
                self.write(&name, guard.token().get()).await;
            }
        }
        if self.rng.u8(0..6) == 0 {
            let ttl = self.some_ttl();
            self.report(ClientReport::Extending { hold, ttl: ttl.as_nanos() as u64 });
            if guard.extend(ttl).await.is_ok() {
                self.report(ClientReport::Extended { hold });
            }
        }
        if guard.state() == GuardState::Revoked {
            self.count("holders told of their revocation");
            // Half of the revoked holders release in time. The others keep working until their
            // lease expires.
            if self.rng.bool() {
                while self.work(hold, &guard).await {}
            }
        }
        if self.rng.u8(0..6) == 0 && guard.annotate([("step", "2/3")]).await.is_ok() {
            self.count("annotations");
        }
        if may_mark_done
            && self.rng.u8(0..16) == 0
            && self.should_mark_done()
            && self.is_held(hold, &guard)
        {
            return self.finish(hold, guard).await;
        }
        self.release(hold, guard).await;
    }

    async fn finish(&mut self, hold: u64, guard: LockGuard) {
        let keep = Duration::from_millis(self.rng.u64(KEEP_MS));
        self.report(ClientReport::Releasing { hold });
        match guard.finish(keep).await {
            Ok(()) => self.report(ClientReport::Finished { hold, keep: keep.as_nanos() as u64 }),
            Err(error) => self.failed("finish", &error),
        }
    }

    /// Reports why an acquire ended without a grant.
    fn not_granted(&self, error: &Error, ask: PendingAcquire) {
        match error {
            Error::Done(done) => self.report(ClientReport::FoundDone {
                call: ask.call,
                name: done.name.clone(),
                token: done.token.map(|token| token.get()),
                asked: ask.asked,
            }),
            _ => self.failed("acquire", error),
        }
    }

    async fn release(&mut self, hold: u64, guard: LockGuard) {
        if !self.is_held(hold, &guard) {
            let why = guard.lost().await;
            return self.report(ClientReport::Lost { hold, why: format!("{why:?}") });
        }
        self.report(ClientReport::Releasing { hold });
        match self.rng.u8(0..4) {
            0 => drop(guard),
            _ => match guard.release().await {
                Ok(()) => self.report(ClientReport::Released { hold }),
                Err(error) => self.failed("release", &error),
            },
        }
    }

    /// Holds the guard for some time and checks it repeatedly. Returns `false` if it was lost.
    pub(super) async fn work(&mut self, hold: u64, guard: &LockGuard) -> bool {
        for _ in 0..self.rng.u8(1..5) {
            if !self.is_held(hold, guard) {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.is_held(hold, guard)
    }

    /// Writes to the fenced resource after a random delay. The delay models a write in flight,
    /// which arrives even if the lock is lost in the meantime.
    async fn write(&mut self, name: &str, token: u64) {
        self.pause(0..self.shared.args.write_ms).await;
        self.writes += 1;
        let (number, (written, response)) = (self.writes, oneshot::channel());
        lock(&self.shared.writes).insert(number, written);
        self.report(ClientReport::Write { number, name: name.to_owned(), token });
        let _ = response.await;
    }

    async fn keep(&mut self, name: String, ttl: Duration) {
        let ask = self.asks(std::slice::from_ref(&name));
        match self.shared.client.lock(&name).ttl(ttl).wait(CALM_WAIT).await {
            Ok(guard) => {
                let hold = self.granted(vec![name], guard.token().get(), ask);
                let (lost, reporter) = (guard.lost(), self.shared.reporter.clone());
                tokio::spawn(async move {
                    let why = lost.await;
                    if why != LostReason::Released {
                        reporter.report(ClientReport::Lost { hold, why: format!("{why:?}") });
                    }
                });
                self.kept.push((hold, guard));
            }
            Err(error) => self.failed("keep", &error),
        }
    }

    async fn calm(&mut self) {
        self.is_calm = true;
        for at in 0..self.shared.args.locks {
            let (name, ttl) = (format!("lock-{at}"), self.some_ttl());
            let (ask, guard) = loop {
                let ask = self.asks(std::slice::from_ref(&name));
                match self.shared.client.lock(&name).ttl(ttl).wait(CALM_WAIT).await {
                    // The lock was marked done before the calm phase, and the mark expires soon.
                    Err(error @ Error::Done(_)) => self.not_granted(&error, ask),
                    guard => break (ask, guard),
                }
                self.pause(50..200).await;
            };
            if guard.is_err() {
                self.report(ClientReport::Unserved { name: name.clone() });
            }
            self.hold(vec![name], guard.map(Some), ask).await;
        }
        self.report(ClientReport::Served);
    }

    async fn close(mut self) {
        for (hold, guard) in std::mem::take(&mut self.kept) {
            self.release(hold, guard).await;
        }
        self.shared.client.close().await;
        self.report(ClientReport::Closed);
    }
}
