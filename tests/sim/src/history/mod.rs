//! Records what clients saw, and checks what must be true of it whatever happened to the servers.
//!
//! The checks:
//!
//! - H1 believers: per lock, no two exclusive holds overlap. A hold lasts from the moment when the client gets its guard until
//!   it sends the release or sees the loss. No client believes to hold a lock after the replicated state has ended the hold.
//!   The time in which the harness froze a client does not count.
//! - H2 fenced resource: the tokens of accepted writes never decrease, and each was granted to its writer. A write with a lower
//!   token than an accepted one is refused.
//! - H3 token order: tokens are unique. A grant that was answered before another was requested has the lower token.
//! - H4 answers: an answer about a lock is not older than the answers that were given before the request. If the log is known,
//!   the answer was true at some moment between request and answer.
//! - H5 search: per lock, the answered calls can be put in one order that fits their times and the behaviour of a lock.
//! - H7 lease, lower bound: if a client sent no release, its lock is not granted again while the client may still rely on its
//!   lease, nor before a confirmed extension is over.
//! - H10 durability: at the end, every hold that was neither released nor lost is in the replicated state, with its token.
//! - H12 finished work: after the cluster has confirmed that work is finished, nobody gets its lock again for the time that was asked
//!   for, unless somebody opens the lock.
//!
//! A hold that somebody has ended at once is left out of H1 and H7: then only its token protects, as H2 and H3 say.
//!
//! An operation without an answer stays open for ever: it may have happened or not.
//!
//! [`History`] writes into `records`. `checks` compares pairs of records. `witness` compares them with the log. `search` needs
//! no log, and uses only the order of tokens. A history can be saved as lines of JSON, so that a failed one can be examined
//! again.

mod checks;
#[cfg(test)]
mod mutations;
mod records;
mod search;
#[cfg(test)]
mod tests;
mod witness;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

pub use records::Answer;
use records::{Acquire, Extension, Hold, Pause, Read, Refusal, RevokeCall, State, Write};
pub use witness::Timelines;

/// Everything that clients saw in one run. Clones share it.
#[derive(Clone)]
pub struct History {
    now: Arc<dyn Fn() -> Duration + Send + Sync>,
    state: Arc<Mutex<State>>,
}

/// A hold that is being recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HoldId(usize);

/// An acquire that is being recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcquireId(usize);

/// An extension that is being recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtensionId(usize);

/// How much faster one clock may run than another, by the contract: half a percent (rule T5).
const CLOCK_RATE_MAX: f64 = 1.005;

/// The counts of one run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Grants seen by clients.
    pub grants: usize,
    /// Of them, released or lost.
    pub ended: usize,
    /// Writes that the resource accepted.
    pub writes: usize,
    /// Writes that the resource refused because of their token.
    pub stale_writes_refused: usize,
    /// Acquires, releases and extensions without a known outcome.
    pub unknown: usize,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary { grants, ended, writes, stale_writes_refused, unknown } = self;
        write!(
            f,
            "{grants} grants ({ended} ended), {writes} writes, {stale_writes_refused} stale writes refused, \
             {unknown} operations unknown"
        )
    }
}

/// A check that failed: which, and what was seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The number of the check, as in the module documentation.
    pub check: &'static str,
    /// What was seen.
    pub seen: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.check, self.seen)
    }
}

impl History {
    /// An empty history on the machine's monotonic clock.
    #[allow(clippy::disallowed_methods, reason = "the harness stamps what it sees with its own clock")]
    pub fn new() -> History {
        let start = std::time::Instant::now();
        History::with_clock(move || start.elapsed())
    }

    /// An empty history that uses the caller's clock, such as that of a simulation.
    pub fn with_clock(now: impl Fn() -> Duration + Send + Sync + 'static) -> History {
        History { now: Arc::new(now), state: Arc::default() }
    }

    /// The current time, to be passed as `asked` to [`History::granted`].
    pub fn now(&self) -> Duration {
        (self.now)()
    }

    /// Records that a client asks for locks. Call this before the client does. Without an answer the acquire stays open for
    /// ever.
    pub fn asks(&self, client: &str, locks: &[String]) -> AcquireId {
        let (client, locks, asked) = (client.to_owned(), locks.to_owned(), self.now());
        let mut state = self.lock();
        state.acquires.push(Acquire { client, locks, asked, answer: None });
        AcquireId(state.acquires.len() - 1)
    }

    /// Records the answer. For an exclusive lock that was granted, call [`History::granted`] as well.
    pub fn answered(&self, acquire: AcquireId, answer: Answer) {
        let now = self.now();
        self.lock().acquires[acquire.0].answer = Some((now, answer));
    }

    /// Records that a client has received a guard.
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
            gave_back: false,
            released: None,
            surely_over: false,
            promised: Duration::ZERO,
            closed_for: None,
        });
        HoldId(state.holds.len() - 1)
    }

    /// Records that the client relies on its lease for at least `remaining`, the time that its guard reports. Zero is ignored:
    /// the lease is over, but zero does not say since when.
    pub fn promised(&self, hold: HoldId, remaining: Duration) {
        if remaining.is_zero() {
            return;
        }
        let until = self.now() + remaining;
        let hold = &mut self.lock().holds[hold.0];
        hold.promised = hold.promised.max(until);
    }

    /// Records that the client requests a lease of another length. The old promise no longer counts from here on.
    pub fn extending(&self, hold: HoldId, ttl: Duration) -> ExtensionId {
        let asked = self.now();
        let mut state = self.lock();
        state.holds[hold.0].promised = Duration::ZERO;
        state.extensions.push(Extension { hold: hold.0, ttl, asked, answered: None });
        ExtensionId(state.extensions.len() - 1)
    }

    /// Records that the extension was confirmed. The new lease counts from the time of the request.
    pub fn extended(&self, extension: ExtensionId) {
        let now = self.now();
        let mut state = self.lock();
        let extension = &mut state.extensions[extension.0];
        extension.answered = Some(now);
        let (hold, until) = (extension.hold, extension.asked + extension.ttl.div_f64(CLOCK_RATE_MAX));
        let hold = &mut state.holds[hold];
        hold.promised = hold.promised.max(until);
    }

    /// Records that the client sends its release. Call this before the client does.
    pub fn releasing(&self, hold: HoldId) {
        self.end(hold, false);
        self.lock().holds[hold.0].gave_back = true;
    }

    /// The release was answered.
    pub fn released(&self, hold: HoldId) {
        self.end(hold, true);
        let now = self.now();
        let hold = &mut self.lock().holds[hold.0];
        (hold.gave_back, hold.released) = (true, Some(now));
    }

    /// The release was answered, and the answer says that the lock is closed for `keep`, because the work is finished.
    pub fn finished(&self, hold: HoldId, keep: Duration) {
        self.released(hold);
        self.lock().holds[hold.0].closed_for = Some(keep);
    }

    /// Records that somebody revokes the hold with this token, or opens the lock that was closed under it. Call this before the request
    /// is sent. With `at_once`, the hold ends now, whatever its client believes.
    pub fn revoking(&self, token: u64, at_once: bool) {
        let asked = self.now();
        self.lock().revokes.push(RevokeCall { token, at_once, asked });
    }

    /// The client was told that it lost the lock.
    pub fn lost(&self, hold: HoldId) {
        self.end(hold, true);
    }

    /// Records that a client's process ended. It no longer believes to hold any lock.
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

    /// The same with an explicit time, for a harness that cannot read the history's clock.
    pub fn paused_at(&self, client: &str, from: Duration) {
        self.lock().pauses.push(Pause { client: client.to_owned(), from, to: None });
    }

    /// Records that the harness resumed a client.
    pub fn resumed(&self, client: &str) {
        self.resumed_at(client, self.now());
    }

    /// Whether a client believes to hold a lock.
    pub fn is_holding(&self, client: &str) -> bool {
        self.lock().holds.iter().any(|hold| hold.client == client && hold.ended.is_none())
    }

    /// Whether the harness has frozen this client.
    pub fn is_paused(&self, client: &str) -> bool {
        self.lock().pauses.iter().any(|pause| pause.client == client && pause.to.is_none())
    }

    /// The same with an explicit time, for a harness that cannot read the history's clock.
    pub fn resumed_at(&self, client: &str, now: Duration) {
        let mut state = self.lock();
        let pause = state.pauses.iter_mut().rev().find(|pause| pause.client == client && pause.to.is_none());
        pause.expect("it was paused").to = Some(now);
    }

    /// Records a write, and whether the fenced resource accepted it.
    pub fn wrote(&self, resource: &str, client: &str, token: u64, accepted: bool) {
        let write = Write { resource: resource.to_owned(), client: client.to_owned(), token, accepted };
        self.lock().writes.push(write);
    }

    /// Records an answer to the question who holds an exclusive lock.
    pub fn read(&self, client: &str, lock: &str, token: Option<u64>, asked: Duration) {
        let (client, lock, answered) = (client.to_owned(), lock.to_owned(), self.now());
        self.lock().reads.push(Read { client, lock, token, asked, answered });
    }

    /// Records that a client did not get an exclusive lock and did not want to wait (longer). Either the lock is held, under
    /// `token` if the answer contained it, or another client waits for it.
    pub fn refused(&self, client: &str, lock: &str, token: Option<u64>, asked: Duration) {
        self.not_granted(client, lock, token, false, asked);
    }

    /// Records that a client did not get a lock because its work is finished, under `token`.
    pub fn found_closed(&self, client: &str, lock: &str, token: Option<u64>, asked: Duration) {
        self.not_granted(client, lock, token, true, asked);
    }

    fn not_granted(&self, client: &str, lock: &str, token: Option<u64>, is_closed: bool, asked: Duration) {
        let (client, lock, answered) = (client.to_owned(), lock.to_owned(), self.now());
        self.lock().refusals.push(Refusal { client, lock, token, is_closed, asked, answered });
    }

    /// Number of operations that have no answer so far.
    pub fn unknown(&self) -> usize {
        self.lock().unknown()
    }

    /// Runs every check that needs no log: H1, H2, H3, H4 for reads, H5, H7, H12.
    pub fn check(&self) -> Result<Summary, Violation> {
        let state = self.lock();
        checks::believers(&state)?;
        checks::fenced_resource(&state)?;
        checks::token_order(&state)?;
        checks::reads(&state)?;
        checks::leases(&state)?;
        checks::finished_work(&state)?;
        search::every_lock(&state)?;
        Ok(Summary {
            grants: state.holds.len(),
            ended: state.holds.iter().filter(|hold| hold.ended.is_some()).count(),
            writes: state.writes.iter().filter(|write| write.accepted).count(),
            stale_writes_refused: state.writes.iter().filter(|write| !write.accepted).count(),
            unknown: state.unknown(),
        })
    }

    /// Runs H2 and H3, which must hold even when clocks differ by more than the contract allows.
    pub fn check_tokens(&self) -> Result<(), Violation> {
        let state = self.lock();
        checks::fenced_resource(&state)?;
        checks::token_order(&state)
    }

    /// Runs H1, H4 and H7 against the log: no client believes to hold a lock after the log has ended its lease, no lease ends
    /// in the log while its client may still rely on it, and every answer was true at some moment between request and answer.
    pub fn check_against(&self, log: &Timelines) -> Result<(), Violation> {
        let state = self.lock();
        witness::beliefs(&state, log)?;
        witness::leases(&state, log)?;
        witness::answers(&state, log)
    }

    /// As lines of JSON.
    pub fn lines(&self) -> String {
        let state = self.lock().clone();
        state.into_lines()
    }

    /// Parses the output of [`lines`](History::lines).
    ///
    /// # Errors
    /// A line that does not belong to a history, and its number.
    pub fn of_lines(lines: &str) -> anyhow::Result<History> {
        let state = State::of_lines(lines)?;
        Ok(History { state: Arc::new(Mutex::new(state)), ..History::new() })
    }

    /// Every grant that a client saw: its owner, the lock, the token.
    pub fn grants(&self) -> Vec<(String, String, u64)> {
        let state = self.lock();
        state.holds.iter().map(|hold| (hold.client.clone(), hold.lock.clone(), hold.token)).collect()
    }

    /// Runs H10 against the holders in the replicated state: (lock, token).
    pub fn check_durable(&self, holders: &BTreeSet<(String, u64)>) -> Result<usize, Violation> {
        let state = self.lock();
        let standing: Vec<&Hold> = state.holds.iter().filter(|hold| hold.ended.is_none()).collect();
        for hold in &standing {
            if !holders.contains(&(hold.lock.clone(), hold.token)) {
                return Err(Violation {
                    check: "H10",
                    seen: format!("{hold:?} was acknowledged, neither released nor lost, and is gone"),
                });
            }
        }
        for hold in state.holds.iter().filter(|hold| hold.surely_over) {
            if holders.contains(&(hold.lock.clone(), hold.token)) {
                return Err(Violation { check: "H10", seen: format!("{hold:?} is over, and is held again") });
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
