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
use crate::system::environment::LeaseClock;

/// How often leases are renewed and checked while a lock is held. The interval is short enough that
/// tests notice no delay.
const TICK: Duration = Duration::from_millis(10);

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
/// The stub runs on its own thread and on the real clock, so under paused tokio time, a `timeout`
/// around its calls elapses immediately.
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
}

struct StubHold {
    cell: Arc<GuardCell>,
    ttl: Duration,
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
        }));

        let client = Client::start_with(config, |_, reporter, commands| {
            locked(&state).reporter = reporter;
            Ok(run(state.clone(), commands))
        })?;
        Ok(Stub { client, state })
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
        state.renew();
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
        let is_holding = !locked(&state).holds.is_empty();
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
            () = tokio::time::sleep(TICK), if is_holding => {}
        }

        locked(&state).renew();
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
                self.renew();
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
                        hold.cell.lease.set(now.plus(hold.ttl));
                    }
                });
                drop(reply.send(updated));
            }
            KeeperCommand::Expire { guard, why } => {
                let now = self.now();
                if let Ok(hold) = self.hold(guard) {
                    hold.cell.revoke(now.plus(hold.ttl), why);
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
        self.holds.insert(request, StubHold { cell: cell.clone(), ttl: terms.ttl, kind, metadata });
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

    fn renew(&mut self) {
        let now = self.now();
        for hold in self.holds.values().filter(|hold| hold.should_keep_renewing()) {
            hold.cell.lease.set(now.plus(hold.ttl));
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
    fn should_keep_renewing(&self) -> bool {
        let state = self.cell.hold();
        let is_left_to_expire = state.is(CLOSING) && state.is_bare_guard();
        self.kind != LeaseUse::Manual && !is_left_to_expire
    }
}
