//! Records what clients observed, and checks the guarantees that must hold regardless of
//! server faults.
//!
//! The checks are numbered as in `tests/sim/README.md`:
//!
//! - H1, mutual exclusion: exclusive holds of one lock never overlap. A *hold* lasts from when the
//!   client receives the grant until it sends the release or notices that the lock is lost. No
//!   client believes that it holds a lock after the hold has ended in the replicated state. A
//!   client is exempt while the test has it frozen (paused), because it cannot notice a loss.
//! - H2, fencing: the fencing tokens of accepted writes never decrease, and each was granted to its
//!   writer. A write is rejected if a higher token has already been accepted.
//! - H3, token order: fencing tokens are unique. A grant that was received before another was
//!   requested has the lower token.
//! - H4, fresh responses: a response never reflects an older state than the responses received
//!   before its request. If the Raft log is available, it must show that the response was true at
//!   some moment between request and response.
//! - H5, linearizability: the calls on each lock can be ordered consistently with their timing and
//!   with lock semantics.
//! - H7, minimum lease: unless a client sent a release, its lock is not granted again while the
//!   client may still rely on its lease, including confirmed extensions.
//! - H10, durability: at the end, every hold that was neither released nor lost is in the
//!   replicated state, with its token.
//! - H12, done marks: once the cluster has confirmed that a lock is marked done (its job is
//!   finished), no client acquires the lock during the retention period, unless the mark
//!   is cleared.
//!
//! H1 and H7 exclude holds that were revoked immediately (`raftlock revoke --now`). Only fencing
//! (H2 and H3) protects those.
//!
//! An operation without a response stays pending forever: it may or may not have taken effect.
//!
//! `records` defines what a [`History`] stores. `checks` compares pairs of records, `against_log`
//! compares records with the Raft log, and `linearizability` implements H5 without the log. A
//! history can be saved as JSON lines, so that a failure can be examined later.

mod against_log;
mod checks;
mod linearizability;
#[cfg(test)]
mod mutations;
mod records;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

pub use against_log::Timelines;
pub use records::AcquireOutcome;
use records::{Acquire, Extension, Hold, Pause, Read, Rejection, RevokeCall, State, Write};

/// Everything that clients observed in one run. Clones share the same records.
#[derive(Clone)]
pub struct History {
    now: Arc<dyn Fn() -> Duration + Send + Sync>,
    state: Arc<Mutex<State>>,
}

/// Identifies a recorded hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HoldId(usize);

/// Identifies a recorded acquire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcquireId(usize);

/// Identifies a recorded lease extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtensionId(usize);

/// The highest clock rate that RaftLock's guarantees allow: 0.5% fast.
const CLOCK_RATE_MAX: f64 = 1.005;

/// The event counts of one run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Grants seen by clients.
    pub grants: usize,
    /// Grants that were later released or lost.
    pub ended: usize,
    /// Writes that the resource accepted.
    pub writes: usize,
    /// Writes that the resource rejected because their fencing token was stale.
    pub stale_writes_rejected: usize,
    /// Acquires, releases and extensions without a known outcome.
    pub unknown: usize,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary { grants, ended, writes, stale_writes_rejected, unknown } = self;
        write!(
            f,
            "{grants} grants ({ended} ended), {writes} writes, {stale_writes_rejected} stale writes rejected, \
             {unknown} operations unknown"
        )
    }
}

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The number of the check, as in the module documentation.
    pub check: &'static str,
    /// A description of the offending records.
    pub seen: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.check, self.seen)
    }
}

impl History {
    /// An empty history on the machine's monotonic clock.
    #[allow(
        clippy::disallowed_methods,
        reason = "the harness stamps what it sees with its own clock"
    )]
    pub fn new() -> History {
        let start = std::time::Instant::now();
        History::with_clock(move || start.elapsed())
    }

    /// An empty history that uses the caller's clock, such as that of a simulation.
    pub fn with_clock(now: impl Fn() -> Duration + Send + Sync + 'static) -> History {
        History { now: Arc::new(now), state: Arc::default() }
    }

    /// The current time on the history's clock. Read it before sending a request, and pass it as
    /// `asked` when recording the response.
    pub fn now(&self) -> Duration {
        (self.now)()
    }

    /// Records an acquire. Call this before the client sends it. The acquire stays pending until a
    /// response is recorded.
    pub fn asks(&self, client: &str, locks: &[String]) -> AcquireId {
        let (client, locks, asked) = (client.to_owned(), locks.to_owned(), self.now());
        let mut state = self.lock();
        state.acquires.push(Acquire { client, locks, asked, response: None });
        AcquireId(state.acquires.len() - 1)
    }

    /// Records the response to an acquire. If an exclusive lock was granted, also call
    /// [`History::granted`].
    pub fn responded(&self, acquire: AcquireId, response: AcquireOutcome) {
        let now = self.now();
        self.lock().acquires[acquire.0].response = Some((now, response));
    }

    /// Records that a client has been granted an exclusive lock, which begins a hold.
    pub fn granted(&self, client: &str, lock: &str, token: u64, asked: Duration) -> HoldId {
        let granted = self.now();
        let mut state = self.lock();
        state.holds.push(Hold {
            client: client.to_owned(),
            lock: lock.to_owned(),
            token,
            asked,
            granted,
            ended: None,
            release_sent: false,
            released: None,
            surely_over: false,
            promised: Duration::ZERO,
            done_for: None,
        });
        HoldId(state.holds.len() - 1)
    }

    /// Records that the client relies on its lease for at least `remaining`, as reported by the
    /// SDK's lock guard. Zero is ignored: it does not mean that the lease lasted until now, but
    /// that it expired at some unknown earlier time.
    pub fn promised(&self, hold: HoldId, remaining: Duration) {
        if remaining.is_zero() {
            return;
        }
        let until = self.now() + remaining;
        let hold = &mut self.lock().holds[hold.0];
        hold.promised = hold.promised.max(until);
    }

    /// Records that the client requests a new TTL. The new lease may be shorter, so the deadline
    /// recorded so far is discarded.
    pub fn extending(&self, hold: HoldId, ttl: Duration) -> ExtensionId {
        let asked = self.now();
        let mut state = self.lock();
        state.holds[hold.0].promised = Duration::ZERO;
        state.extensions.push(Extension { hold: hold.0, ttl, asked, responded: None });
        ExtensionId(state.extensions.len() - 1)
    }

    /// Records that the extension was confirmed. The new lease counts from the time of the request.
    pub fn extended(&self, extension: ExtensionId) {
        let now = self.now();
        let mut state = self.lock();
        let extension = &mut state.extensions[extension.0];
        extension.responded = Some(now);
        let (hold, until) =
            (extension.hold, extension.asked + extension.ttl.div_f64(CLOCK_RATE_MAX));
        let hold = &mut state.holds[hold];
        hold.promised = hold.promised.max(until);
    }

    /// Records a release. Call this before the client sends it.
    pub fn releasing(&self, hold: HoldId) {
        self.end(hold, false);
        self.lock().holds[hold.0].release_sent = true;
    }

    /// Records that the cluster confirmed the release.
    pub fn released(&self, hold: HoldId) {
        self.end(hold, true);
        let now = self.now();
        let hold = &mut self.lock().holds[hold.0];
        (hold.release_sent, hold.released) = (true, Some(now));
    }

    /// Records that the cluster confirmed the release, and marked the lock done for the retention
    /// period `keep`.
    pub fn finished(&self, hold: HoldId, keep: Duration) {
        self.released(hold);
        self.lock().holds[hold.0].done_for = Some(keep);
    }

    /// Records a request to revoke the hold with this fencing token, or to clear the done mark that
    /// the hold left. Call this before the request is sent. With `immediate`, the hold ends before
    /// its lease expires, even if the client still relies on the lock.
    pub fn revoking(&self, token: u64, immediate: bool) {
        let asked = self.now();
        self.lock().revokes.push(RevokeCall { token, immediate, asked });
    }

    /// Records that the client learned that it has lost the lock.
    pub fn lost(&self, hold: HoldId) {
        self.end(hold, true);
    }

    /// Records that a client's process exited, which ends all of its holds.
    pub fn died(&self, client: &str, now: Duration) {
        let mut state = self.lock();
        state.holds.iter_mut().filter(|hold| hold.client == client).for_each(|hold| {
            hold.ended.get_or_insert(now);
        });
    }

    /// Records that the harness froze a client. A frozen client cannot notice that it lost a lock.
    pub fn paused(&self, client: &str) {
        self.paused_at(client, self.now());
    }

    /// Like [`History::paused`], with an explicit time, for a harness that cannot read the
    /// history's clock.
    pub fn paused_at(&self, client: &str, from: Duration) {
        self.lock().pauses.push(Pause { client: client.to_owned(), from, to: None });
    }

    /// Records that the harness resumed a client.
    pub fn resumed(&self, client: &str) {
        self.resumed_at(client, self.now());
    }

    /// Whether a client believes that it holds any lock.
    pub fn is_holding(&self, client: &str) -> bool {
        self.lock().holds.iter().any(|hold| hold.client == client && hold.ended.is_none())
    }

    /// Whether the harness has frozen this client.
    pub fn is_paused(&self, client: &str) -> bool {
        self.lock().pauses.iter().any(|pause| pause.client == client && pause.to.is_none())
    }

    /// Like [`History::resumed`], with an explicit time, for a harness that cannot read the
    /// history's clock.
    pub fn resumed_at(&self, client: &str, now: Duration) {
        let mut state = self.lock();
        let pause = state
            .pauses
            .iter_mut()
            .rev()
            .find(|pause| pause.client == client && pause.to.is_none());
        pause.expect("it was paused").to = Some(now);
    }

    /// Records a write, and whether the fenced resource accepted it.
    pub fn wrote(&self, resource: &str, client: &str, token: u64, accepted: bool) {
        let write =
            Write { resource: resource.to_owned(), client: client.to_owned(), token, accepted };
        self.lock().writes.push(write);
    }

    /// Records a read of an exclusive lock. `token` is the holder's fencing token, or `None` if the
    /// lock was free.
    pub fn read(&self, client: &str, lock: &str, token: Option<u64>, asked: Duration) {
        let (client, lock, responded) = (client.to_owned(), lock.to_owned(), self.now());
        self.lock().reads.push(Read { client, lock, token, asked, responded });
    }

    /// Records that an exclusive acquire was rejected or timed out because the lock had a holder or
    /// another waiter. `token` is the holder's fencing token, if the response included it.
    pub fn rejected(&self, client: &str, lock: &str, token: Option<u64>, asked: Duration) {
        self.not_granted(client, lock, token, false, asked);
    }

    /// Records that an acquire was rejected because the hold with `token` had marked the lock done.
    pub fn found_done(&self, client: &str, lock: &str, token: Option<u64>, asked: Duration) {
        self.not_granted(client, lock, token, true, asked);
    }

    fn not_granted(
        &self,
        client: &str,
        lock: &str,
        token: Option<u64>,
        is_done: bool,
        asked: Duration,
    ) {
        let (client, lock, responded) = (client.to_owned(), lock.to_owned(), self.now());
        self.lock().rejections.push(Rejection { client, lock, token, is_done, asked, responded });
    }

    /// The number of operations that have no response so far.
    pub fn unknown(&self) -> usize {
        self.lock().unknown()
    }

    /// Runs every check that needs no log: H1, H2, H3, H4 for reads, H5, H7, H12.
    pub fn check(&self) -> Result<Summary, Violation> {
        let state = self.lock();
        checks::mutual_exclusion(&state)?;
        checks::fenced_resource(&state)?;
        checks::token_order(&state)?;
        checks::reads(&state)?;
        checks::leases(&state)?;
        checks::done_marks(&state)?;
        linearizability::every_lock(&state)?;
        Ok(Summary {
            grants: state.holds.len(),
            ended: state.holds.iter().filter(|hold| hold.ended.is_some()).count(),
            writes: state.writes.iter().filter(|write| write.accepted).count(),
            stale_writes_rejected: state.writes.iter().filter(|write| !write.accepted).count(),
            unknown: state.unknown(),
        })
    }

    /// Runs H2 and H3, which must hold even when clock drift exceeds the supported limit.
    pub fn check_tokens(&self) -> Result<(), Violation> {
        let state = self.lock();
        checks::fenced_resource(&state)?;
        checks::token_order(&state)
    }

    /// Runs H1, H4 and H7 against the Raft log: no client believes that it holds a lock after the
    /// hold has ended in the log, no lease expires in the log while its client may still rely on
    /// it, and every response was true at some moment during its call.
    pub fn check_against(&self, log: &Timelines) -> Result<(), Violation> {
        let state = self.lock();
        against_log::beliefs(&state, log)?;
        against_log::leases(&state, log)?;
        against_log::responses(&state, log)
    }

    /// Serializes the history as JSON lines.
    pub fn lines(&self) -> String {
        let state = self.lock().clone();
        state.into_lines()
    }

    /// Parses the output of [`lines`](History::lines).
    ///
    /// # Errors
    /// If a line is not a valid record. The error includes the line number.
    pub fn from_lines(lines: &str) -> anyhow::Result<History> {
        let state = State::from_lines(lines)?;
        Ok(History { state: Arc::new(Mutex::new(state)), ..History::new() })
    }

    /// Every grant that a client observed, as (client, lock name, fencing token).
    pub fn grants(&self) -> Vec<(String, String, u64)> {
        let state = self.lock();
        state
            .holds
            .iter()
            .map(|hold| (hold.client.clone(), hold.lock.clone(), hold.token))
            .collect()
    }

    /// Runs H10 against the holders in the replicated state, given as (lock name, fencing token).
    /// Returns the number of active holds.
    pub fn check_durable(&self, holders: &BTreeSet<(String, u64)>) -> Result<usize, Violation> {
        let state = self.lock();
        let standing: Vec<&Hold> = state.holds.iter().filter(|hold| hold.ended.is_none()).collect();
        for hold in &standing {
            if !holders.contains(&(hold.lock.clone(), hold.token)) {
                return Err(Violation {
                    check: "H10",
                    seen: format!(
                        "{hold:?} was acknowledged, neither released nor lost, and is gone"
                    ),
                });
            }
        }
        for hold in state.holds.iter().filter(|hold| hold.surely_over) {
            if holders.contains(&(hold.lock.clone(), hold.token)) {
                return Err(Violation {
                    check: "H10",
                    seen: format!("{hold:?} is over, and is held again"),
                });
            }
        }
        Ok(standing.len())
    }

    fn end(&self, hold: HoldId, surely: bool) {
        let now = self.now();
        let hold = &mut self.lock().holds[hold.0];
        hold.ended.get_or_insert(now);
        hold.surely_over |= surely;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

impl Default for History {
    fn default() -> Self {
        History::new()
    }
}
