//! A test double that replaces the keeper (the background thread) of a real [`Client`]. It has no
//! wait queue, lock table or network.
//!
//! Users import it from `raftlock-testing` or Python's `raftlock.testing`. It lives in this crate
//! because it executes the keeper's private commands.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::builder::ClientBuilder;
use crate::client::Client;
use crate::error::{Error, LostReason};
use crate::events::report::Reporter;
use crate::guard::LockGuard;
use crate::info::{FencingToken, Holder, LockInfo};
use crate::keeper::{AcquireRequest, Acquired, CLOSE_LIMIT, HoldUpdate, KeeperCommand};
use crate::locker::{Locker, LockerFuture};
use crate::net::transport::{Query, QueryResponse};
use crate::reader::ReaderCall;
use crate::session::LeaseUse;
use crate::session::hold::{CLOSING, HoldEvent};
use crate::session::lease::{BootTime, GuardCell, LeaseCell};
use crate::session::tickets::CallId;
use crate::system::environment::{ClientEnvironment, Executor, LeaseClock};

/// How often the locks are checked while `close` is waiting for them. The interval is short enough
/// that tests notice no delay.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A lock client for unit tests that needs no server. It grants every request, with increasing
/// fencing tokens, until you tell it to [`deny`](Stub::deny) or [`lose`](Stub::lose) a lock.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), raftlock::Error> {
/// let stub = raftlock_testing::Stub::new();
/// let client: raftlock::Client = stub.client(); // pass this to the code under test
/// let guard = client.lock("payment:42").await?;
/// stub.lose("payment:42");
/// assert!(!guard.is_held());
///
/// stub.deny("payment:42");
/// assert!(client.lock("payment:42").try_acquire().await?.is_none());
/// # Ok(()) }
/// ```
///
/// Guards, `with_lock`, `once`, `every`, `lead`, maximum hold times and the event hook work as
/// usual, and `get` and `holds` report the stub's own grants. The stub provides no mutual exclusion
/// and keeps no done marks, and `list`, `revoke` and watches fail. Use a real server to test those.
///
/// Under paused tokio time, create the stub with [`on_current_runtime`](Stub::on_current_runtime).
/// The other constructors use their own thread and the real clock, so a paused `timeout` around a
/// call would elapse immediately.
#[derive(Clone)]
pub struct Stub {
    client: Client,
    state: Arc<Mutex<StubState>>,
}

/// All stubs share the counter, because a fenced resource can outlive one test's stub.
static NEXT_TOKEN: AtomicU64 = AtomicU64::new(1);

struct StubState {
    clock: LeaseClock,
    owner: String,
    reporter: Reporter,
    denied: BTreeSet<String>,
    holds: BTreeMap<CallId, StubHold>,
    /// When `check_holds` last ran. Earlier deadlines need no timer.
    checked_at: BootTime,
}

struct StubHold {
    cell: Arc<GuardCell>,
    ttl: Duration,
    /// When the lease ends, or `None` while it is being renewed.
    expires_at: Option<BootTime>,
    /// When the lock ends, if it was left to expire.
    revoked_until: Option<BootTime>,
    kind: LeaseUse,
    metadata: BTreeMap<String, String>,
}

impl Stub {
    /// Creates a stub with the default settings.
    ///
    /// # Panics
    /// If the client's thread cannot be started.
    pub fn new() -> Stub {
        Stub::with(Client::builder()).expect("failed to start the stub")
    }

    /// Creates a stub with the event hook, owner and defaults of `builder`, which needs no
    /// endpoints. To make sure that the hook has received all events, close the client.
    ///
    /// # Errors
    /// The same as [`ClientBuilder::lazy`].
    pub fn with(builder: ClientBuilder) -> Result<Stub, Error> {
        let config = builder.endpoints("stub:1").into_config()?;
        let state = Arc::new(Mutex::new(StubState {
            clock: config.environment.clock.clone(),
            owner: config.owner.clone(),
            reporter: Reporter::default(),
            denied: BTreeSet::new(),
            holds: BTreeMap::new(),
            checked_at: BootTime::ZERO,
        }));

        let client = Client::start_with(config, |_, reporter, commands| {
            locked(&state).reporter = reporter;
            Ok(run(state.clone(), commands))
        })?;
        Ok(Stub { client, state })
    }

    /// Like [`with`](Stub::with), but the stub and its event hook run as tasks of the current tokio
    /// runtime, and leases follow that runtime's clock. Use this in tests with paused time.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), raftlock::Error> {
    /// let stub = raftlock_testing::Stub::on_current_runtime(raftlock::Client::builder())?;
    /// let guard = stub.client().lock("import").max_hold(Duration::from_hours(1)).await?;
    /// assert_eq!(guard.lost().await, raftlock::LostReason::MaxHold); // takes no real time
    /// # Ok(()) }
    /// ```
    ///
    /// A lock that renews automatically survives [`tokio::time::advance`]. Do not block the runtime
    /// on a call, for example with [`block_on`](crate::block_on).
    /// [`Schedule::started_at`](crate::Schedule::started_at) still refers to the real clock, which
    /// makes no difference here, because the stub skips no job.
    ///
    /// # Errors
    /// The same as [`ClientBuilder::lazy`].
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn on_current_runtime(builder: ClientBuilder) -> Result<Stub, Error> {
        let runtime = Handle::current();
        let spawner = runtime.clone();
        let executor = Executor::Given(Arc::new(move |task| drop(spawner.spawn(task))));

        let started = Instant::now();
        let clock = Arc::new(move || {
            // Other threads would read the real clock.
            let _context = runtime.enter();
            started.elapsed()
        });
        Stub::with(builder.environment(ClientEnvironment {
            executor,
            clock,
            ..ClientEnvironment::production()
        }))
    }

    /// Returns a client whose requests this stub handles.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Makes requests for this lock fail immediately with [`Error::WaitTimeout`], whatever their
    /// wait timeout.
    pub fn deny(&self, name: &str) {
        locked(&self.state).denied.insert(name.to_owned());
    }

    /// Undoes [`deny`](Stub::deny).
    pub fn grant(&self, name: &str) {
        locked(&self.state).denied.remove(name);
    }

    /// Makes the current holders of this lock lose it, with [`LostReason::Expired`].
    pub fn lose(&self, name: &str) {
        let mut state = locked(&self.state);
        let lost = HoldEvent::Settled(LostReason::Expired);
        let why = "the test told the stub to lose it";
        for hold in state.holders(name) {
            _ = state.reporter.apply(state.now(), &hold.cell, lost, why);
        }
        state.check_holds();
    }

    /// Returns whether a guard holds this lock.
    pub fn is_held(&self, name: &str) -> bool {
        locked(&self.state).holders(name).next().is_some()
    }
}

impl Default for Stub {
    fn default() -> Stub {
        Stub::new()
    }
}

impl Locker for Stub {
    fn acquire(&self, name: &str, wait: Option<Duration>) -> LockerFuture<'_, LockGuard> {
        self.client.acquire(name, wait)
    }

    fn holds(&self, name: &str, token: FencingToken) -> LockerFuture<'_, bool> {
        Locker::holds(&self.client, name, token)
    }
}

impl fmt::Debug for Stub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stub").field("denied", &locked(&self.state).denied).finish_non_exhaustive()
    }
}

fn locked(state: &Mutex<StubState>) -> MutexGuard<'_, StubState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs until the client is closed and its locks are gone, or until it and all guards are dropped.
async fn run(state: Arc<Mutex<StubState>>, mut commands: mpsc::UnboundedReceiver<KeeperCommand>) {
    let mut is_closing = false;
    let mut closers = Vec::new();
    while !is_closing || !locked(&state).holds.is_empty() {
        let pause = match closers.is_empty() {
            true => locked(&state).until_next_deadline(),
            false => Some(CLOSE_POLL_INTERVAL),
        };
        tokio::select! {
            command = commands.recv() => match command {
                Some(KeeperCommand::Close { caller, done }) => {
                    locked(&state).holds.values().for_each(|hold| hold.cell.on_close(caller));
                    is_closing = true;
                    closers.push((done, Instant::now()));
                }
                Some(command) if is_closing && !matches!(command, KeeperCommand::End { .. }) => {}
                Some(command) => locked(&state).execute(command),
                None => break,
            },
            Some(()) = OptionFuture::from(pause.map(tokio::time::sleep)) => {}
        }

        locked(&state).check_holds();
        let has_only_exempt_guards = locked(&state).has_only_exempt_guards();
        closers.retain(|(_, since)| since.elapsed() < CLOSE_LIMIT && !has_only_exempt_guards);
    }

    drop(commands);
    let delivered = std::mem::take(&mut locked(&state).reporter).delivered();
    delivered.await;
}

impl StubState {
    fn now(&self) -> BootTime {
        BootTime::read(&self.clock)
    }

    fn holders(&self, name: &str) -> impl Iterator<Item = &StubHold> {
        let holds = self.holds.values();
        holds.filter(move |hold| {
            hold.cell.lock.names.iter().any(|held| held == name)
                && matches!(hold.cell.remaining(), Ok(_) | Err(LostReason::ClientClosed))
        })
    }

    fn execute(&mut self, command: KeeperCommand) {
        match command {
            KeeperCommand::Acquire { request, wanted, reply } => {
                drop(reply.send(self.acquire(request, wanted)))
            }
            KeeperCommand::End { request, reply, .. } => {
                // Report losses first, so that a lock that its guard saw expire is not reported
                // as released.
                self.check_holds();
                let hold = self.holds.remove(&request).ok_or(LostReason::Expired.into());
                let released = hold.map(|hold| self.settle(&hold.cell));
                if let Some(reply) = reply {
                    drop(reply.send(released));
                }
            }
            KeeperCommand::Update { guard, update, reply, .. } => {
                let now = self.now();
                let updated = self.hold(guard).map(|hold| match update {
                    HoldUpdate::Annotate(metadata) => hold.metadata = metadata,
                    HoldUpdate::Extend(ttl) => {
                        hold.ttl =
                            if hold.kind == LeaseUse::Manual { ttl } else { ttl.max(hold.ttl) };
                        hold.restart_lease(now);
                    }
                });
                drop(reply.send(updated));
            }
            KeeperCommand::Expire { guard, why } => {
                let now = self.now();
                if let Ok(hold) = self.hold(guard) {
                    let ends = *hold.revoked_until.get_or_insert(now.plus(hold.ttl));
                    hold.cell.revoke(ends, why);
                }
            }
            KeeperCommand::Read(call) => self.read(call),
            KeeperCommand::Skipped { name, last_run } => self.reporter.skipped(&name, last_run),
            KeeperCommand::Failed { lock, waited, failure } => {
                self.reporter.failed(&lock.names, waited, failure)
            }
            KeeperCommand::Connect { reply, .. } | KeeperCommand::Pause { reply, .. } => {
                drop(reply.send(Ok(())))
            }
            KeeperCommand::WorkEnded | KeeperCommand::Close { .. } => {}
        }
    }

    fn read(&self, call: ReaderCall) {
        let why = "the stub cannot list, revoke or watch locks; test this against a real server";
        let unimplemented = Error::refused("Unimplemented", why);
        match call {
            ReaderCall::Read { query: Query::Lock { name, token }, reply } => {
                drop(reply.send(Ok(QueryResponse::Lock(self.info(name, token)))));
            }
            ReaderCall::Read { reply, .. } => drop(reply.send(Err(unimplemented))),
            ReaderCall::Watch { end, .. } => drop(end.send(Err(unimplemented))),
        }
    }

    fn hold(&mut self, guard: CallId) -> Result<&mut StubHold, Error> {
        self.holds.get_mut(&guard).ok_or(LostReason::Expired.into())
    }

    fn acquire(&mut self, request: CallId, wanted: AcquireRequest) -> Result<Acquired, Error> {
        let AcquireRequest { lock, terms, kind, wait } = wanted;
        if let Some(name) = lock.names.iter().find(|name| self.denied.contains(*name)) {
            return Err(Error::wait_timeout(name, wait.unwrap_or_default()));
        }

        let token = NEXT_TOKEN.fetch_add(1, Ordering::Relaxed);
        let now = self.now();
        let metadata = lock.metadata.clone();
        let lease = Arc::new(LeaseCell::new(self.clock.clone(), now.plus(terms.ttl)));
        let cell = Arc::new(GuardCell::new(lock, token.into(), lease, now, None, Duration::ZERO));

        self.reporter.acquired(&cell, Duration::ZERO);
        let mut hold = StubHold {
            cell: cell.clone(),
            ttl: terms.ttl,
            expires_at: None,
            revoked_until: None,
            kind,
            metadata,
        };
        hold.restart_lease(now);
        self.holds.insert(request, hold);
        Ok(Acquired { cell, attempts: 1, endpoint: "stub".into() })
    }

    fn info(&self, name: String, token: Option<FencingToken>) -> LockInfo {
        let holder = |hold: &StubHold| Holder {
            owner: self.owner.clone(),
            token: hold.cell.token,
            remaining: hold.cell.lease.remaining().unwrap_or_default(),
            held: hold.cell.granted.until(self.now()),
            mode: hold.cell.lock.mode,
            metadata: hold.metadata.clone(),
            done: false,
            revocation: hold.cell.revocation().cloned(),
        };

        let holds =
            self.holders(&name).filter(|hold| token.is_none_or(|token| token == hold.cell.token));
        let holders: Vec<Holder> = holds.map(holder).collect();
        LockInfo { name, holder_count: holders.len() as u32, holders, ..LockInfo::default() }
    }

    /// The time until a lock next expires, or reaches its maximum hold time.
    fn until_next_deadline(&self) -> Option<Duration> {
        let deadlines = self.holds.values().flat_map(StubHold::deadlines);
        let next = deadlines.filter(|&deadline| deadline > self.checked_at).min()?;
        Some(self.now().until(next))
    }

    /// Starts or stops the renewals of each lock, and reports the locks that have ended.
    fn check_holds(&mut self) {
        let now = self.now();
        self.checked_at = now;
        for hold in self.holds.values_mut() {
            if hold.should_keep_renewing() != hold.expires_at.is_none() {
                hold.restart_lease(now);
            }
        }

        self.end_holds(|cell| {
            !matches!(
                cell.remaining(),
                Ok(_) | Err(LostReason::Released | LostReason::ClientClosed)
            )
        });
    }

    fn end_holds(&mut self, is_over: impl Fn(&GuardCell) -> bool) {
        let mut holds = std::mem::take(&mut self.holds);
        holds.retain(|_, hold| {
            let has_ended = is_over(&hold.cell);
            if has_ended {
                self.settle(&hold.cell);
            }
            !has_ended
        });
        self.holds = holds;
    }

    fn settle(&self, cell: &GuardCell) {
        self.reporter.apply(
            self.now(),
            cell,
            HoldEvent::Settled(LostReason::Released),
            "automatic renewal is off",
        );
    }

    fn has_only_exempt_guards(&self) -> bool {
        !self.holds.is_empty() && self.holds.values().all(|hold| !hold.cell.delays_close())
    }
}

impl StubHold {
    /// Gives the lease its full TTL, which it keeps for as long as it is being renewed.
    fn restart_lease(&mut self, now: BootTime) {
        if self.should_keep_renewing() {
            self.expires_at = None;
            self.cell.lease.suspend_expiry(self.ttl);
        } else {
            let deadline = now.plus(self.ttl);
            self.expires_at = Some(deadline);
            self.cell.lease.set(deadline);
        }
    }

    fn deadlines(&self) -> impl Iterator<Item = BootTime> {
        let hold_limit = self.cell.lock.max_hold.map(|limit| self.cell.granted.plus(limit));
        [self.expires_at, self.revoked_until, hold_limit].into_iter().flatten()
    }

    fn should_keep_renewing(&self) -> bool {
        let state = self.cell.hold();
        let is_left_to_expire = state.is(CLOSING) && state.is_bare_guard();
        self.kind != LeaseUse::Manual && !is_left_to_expire
    }
}
