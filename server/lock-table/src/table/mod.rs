//! The lock table: the replicated state, and the order in which a batch is applied.
//!
//! [`LockTable::begin`] starts a batch, and each call to [`LockTable::step`] applies a bounded part
//! of it. The commands are implemented in `session_life.rs`, `tickets.rs`, `unary.rs`,
//! `unary_lease.rs`, `done.rs` and `revoke.rs`. `grant.rs` decides when a request is granted.

mod changes;
mod check;
mod done;
mod ended;
mod fingerprint;
mod grant;
mod memory;
mod mid_batch;
mod old_rules;
mod principals;
mod records;
mod requests;
mod restore;
mod revoke;
mod running_jobs;
mod schedule;
mod session_life;
mod snapshot;
mod tickets;
mod unary;
mod unary_lease;
mod unary_metadata;
mod view;
mod waited_for;

use std::collections::BTreeMap;
use std::iter::Enumerate;
use std::vec;

use crate::command::{Batch, Command, RULES_NEWEST, RULES_OLDEST, Renewal};
use crate::cow::CowMap;
use crate::finished_ids::FinishedIds;
use crate::limits::Settings;
use crate::lock::Lock;
use crate::outcome::{Outcome, Output};
use crate::session::{ArgumentsHash, Finished, Names, Request, RequestState, Session};
use crate::types::{
    ClusterTime, LeaseVersion, Name, Rejection, RevocationCause, Secret, Sequence, SessionId,
    Ticket, Token, Wait,
};
use ended::Ended;
pub use ended::{EndedHold, HoldEnd};
pub(crate) use fingerprint::Fingerprint;
use grant::FollowUpWork;
pub use mid_batch::MidBatchView;
use principals::PrincipalIndex;
pub use principals::{Growth, TeamCounts};
use requests::Live;
pub use restore::Restore;
pub(crate) use revoke::EndingHold;
pub use running_jobs::FailedRuns;
use running_jobs::RunningJobs;
pub use schedule::EarlyRun;
use session_life::Deadlines;
use snapshot::Snapshot;
use unary::{UnaryArguments, UnaryIndex, UnaryKey};
pub use view::{HolderView, LockLine, LockView, SessionView, WaiterView};
use waited_for::WaitedFor;
pub use waited_for::WaitedForPlace;

/// Maximum number of deadlines (of sessions, waits and holds) that one batch processes. The rest
/// are left for later batches. Until then, a renewal can still revive a session whose deadline
/// has passed.
const DUE_PER_BATCH: usize = 4096;

/// All locks of a cluster, their holders and their waiters.
///
/// - Call [`begin`](Self::begin), then [`step`](Self::step) until the batch is done. A partly
///   applied batch is not a valid state: between steps, only read through [`MidBatchView`] or
///   continue a snapshot.
/// - The same batches produce identical tables and outputs, regardless of platform or step size.
/// - The replicated state consists of the header (settings and counters), sessions, requests and
///   revocations, plus the finished tickets and request IDs that are kept to recognize retries. The
///   indexes are derived from that state, and are rebuilt when a snapshot is loaded.
#[derive(Debug, Default)]
pub struct LockTable {
    pub(crate) header: TableHeader,
    pub(crate) sessions: CowMap<SessionId, Box<Session>>,
    pub(crate) requests: CowMap<Sequence, Box<Request>>,
    pub(crate) finished: CowMap<(SessionId, Ticket), Finished>,
    pub(crate) finished_ids: FinishedIds,
    /// Revoked holds that have not ended yet. Nearly always empty.
    pub(crate) revocations: CowMap<Sequence, EndingHold>,

    // Indexes and counters derived from the records above.
    pub(crate) locks: BTreeMap<Name, Lock>,
    pub(crate) live: Live,
    pub(crate) secrets: BTreeMap<Secret, SessionId>,
    pub(crate) unary: UnaryIndex,
    pub(crate) deadlines: Deadlines,
    pub(crate) waiters: u64,
    pub(crate) waited_for: WaitedFor,
    pub(crate) running_jobs: RunningJobs,
    pub(crate) principals: PrincipalIndex,
    /// The number of done marks.
    pub(crate) done: u64,
    /// Estimated memory of the done marks' requests, in bytes.
    pub(crate) done_bytes: u64,
    /// Estimated memory of the sessions and requests, in bytes.
    pub(crate) records_bytes: u64,

    // The state of the batch in progress.
    running: Option<Running>,
    pub(crate) wall_ms: u64,
    pub(crate) work: FollowUpWork,

    // Local to this server: the snapshot in progress, and what is collected for watches, the lock
    // history and the audit log.
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) changes: Option<Vec<Name>>,
    pub(crate) ended: Ended,
    pub(crate) early_runs: Vec<EarlyRun>,
    pub(crate) failed_runs: Option<FailedRuns>,
}

/// The settings and counters of a table.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct TableHeader {
    /// The state machine version, or 0 before the first batch.
    pub(crate) rules: u32,
    pub(crate) now: ClusterTime,
    /// `None` until [`Command::Configure`] is applied.
    pub(crate) settings: Option<Settings>,
    pub(crate) token_last: Token,
    pub(crate) session_last: SessionId,
    pub(crate) sequence_last: Sequence,
    /// The last lease version issued. Always 0 in state machine versions 1 and 2, so their
    /// snapshots omit the field.
    pub(crate) lease_version_last: LeaseVersion,
    pub(crate) fingerprint: Fingerprint,
    /// In a snapshot, the number of sessions, requests, finished tickets and finished request IDs
    /// that follow. Otherwise 0.
    pub(crate) record_counts: [u64; 4],
    /// In a snapshot, the number of revocations that follow. Otherwise 0.
    pub(crate) revocation_count: u64,
}

/// The number of locks, requests and sessions in a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableCounts {
    /// Locks that are held or waited for.
    pub locks: u64,
    /// Requests that hold locks.
    pub held: u64,
    /// Sessions, including unary locks and done marks.
    pub sessions: u64,
    /// Queued requests.
    pub waiters: u64,
    /// Locks that are marked done.
    pub done: u64,
}

/// Why a batch could not be started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the fields")]
pub enum BeginError {
    /// The batch has an unsupported state machine version. The server must stop and be upgraded.
    #[error(
        "state machine version {found} is required, but this server supports {RULES_OLDEST} to \
         {RULES_NEWEST}: upgrade this server"
    )]
    UnknownRules { found: u32 },
    /// The state machine version decreased, which indicates a bug in the proposer.
    #[error("the state machine version decreased from {seen} to {found}")]
    RulesFell { found: u32, seen: u32 },
    /// The previous batch is not finished.
    #[error(transparent)]
    InProgress(#[from] BatchInProgress),
}

/// The previous batch has not been applied to completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a batch is still in progress: step it to completion first")]
pub struct BatchInProgress;

/// The remaining work of the batch in progress.
#[derive(Debug)]
struct Running {
    renewals: vec::IntoIter<Renewal>,
    due_left: usize,
    commands: Enumerate<vec::IntoIter<Command>>,
}

impl LockTable {
    /// Creates an unconfigured table, which rejects every command except [`Command::Configure`].
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts a batch and advances cluster time. [`step`](Self::step) does the rest.
    ///
    /// Fails without effect if the batch's state machine version is unsupported or lower than that
    /// of an earlier batch, or if the previous batch is not finished.
    pub fn begin(&mut self, batch: Batch) -> Result<(), BeginError> {
        let found = batch.rules;
        let seen = self.rules();
        if !(RULES_OLDEST..=RULES_NEWEST).contains(&found) {
            return Err(BeginError::UnknownRules { found });
        }
        if found < seen {
            return Err(BeginError::RulesFell { found, seen });
        }
        if self.in_batch() {
            return Err(BatchInProgress.into());
        }

        self.header.rules = found;
        self.wall_ms = batch.wall_ms;

        // If some renewals did not fit into the batch, stop cluster time and expire nothing.
        // Otherwise a session could expire even though the leader had received its renewal in time.
        let (dt_ms, due_left) =
            if batch.renewals_complete { (batch.dt_ms, DUE_PER_BATCH) } else { (0, 0) };
        self.header.now = self.header.now.after(dt_ms);
        self.running = Some(Running {
            renewals: batch.renewals.into_iter(),
            due_left,
            commands: batch.commands.into_iter().enumerate(),
        });
        Ok(())
    }

    /// Applies part of the batch: does at least one unit of work, and stops once `budget` units are
    /// spent. A unit is roughly one access to one lock. Returns `true` when the batch is done.
    ///
    /// Outputs are appended in execution order, which is the same on all servers.
    pub fn step(&mut self, budget: usize, out: &mut Vec<Output>) -> bool {
        let ran = self.in_batch();
        let before = out.len();

        let mut spent = 0;
        while let Some(cost) = self.unit(out) {
            spent += cost;
            if spent >= budget {
                break;
            }
        }

        let is_done = !self.in_batch();
        self.hash_outputs(&out[before..], ran && is_done);
        is_done
    }

    /// Whether a batch is in progress.
    pub fn in_batch(&self) -> bool {
        self.running.is_some()
    }

    /// Whether expired sessions or waits remain that did not fit into the last batch. If so,
    /// another batch should follow immediately.
    pub fn more_due(&self) -> bool {
        self.deadlines.first_due(self.header.now).is_some()
    }

    /// The cluster time, in milliseconds, until the next wait times out. For scheduling only: to stay
    /// cheap, this overlooks a wait if many holds end before it.
    pub fn next_timeout_ms(&self) -> Option<u64> {
        const SCANNED_MAX: usize = 64;
        let mut first = self.deadlines.requests.iter().take(SCANNED_MAX);
        let (deadline, _) = first.find(|(_, request)| self.request(*request).is_queued())?;
        Some(deadline.since(self.header.now))
    }

    /// The leader's Unix time in the last applied batch, in milliseconds. 0 if there is no such
    /// batch, or its leader recorded no time.
    pub fn wall_ms(&self) -> u64 {
        self.wall_ms
    }

    /// Cluster time.
    pub fn now(&self) -> ClusterTime {
        self.header.now
    }

    /// The current state machine version, which never decreases.
    pub fn rules(&self) -> u32 {
        self.header.rules.max(RULES_OLDEST)
    }

    /// The cluster's settings, or `None` until it is configured.
    pub fn settings(&self) -> Option<&Settings> {
        self.header.settings.as_ref()
    }

    /// Whether cluster time must keep advancing, because there is a session or a finished request
    /// ID that has to expire.
    pub fn needs_time(&self) -> bool {
        self.sessions.len() > 0 || self.finished_ids.len() > 0
    }

    /// The fencing token of the newest grant, or the lower bound set by
    /// [`Command::RaiseTokenFloor`] if that is higher.
    pub fn last_token(&self) -> Token {
        self.header.token_last
    }

    /// Returns the number of locks, requests and sessions.
    pub fn counts(&self) -> TableCounts {
        TableCounts {
            locks: self.locks.len() as u64,
            held: self.requests.len() as u64 - self.waiters,
            sessions: self.sessions.len() as u64,
            waiters: self.waiters,
            done: self.done,
        }
    }

    /// Does the next unit of work and returns its cost, or `None` when the batch is done. The
    /// follow-up work of each renewal, deadline or command is completed before the next one
    /// is processed.
    fn unit(&mut self, out: &mut Vec<Output>) -> Option<usize> {
        if let Some(cost) = self.work_unit(out) {
            return Some(cost);
        }

        let running = self.running.as_mut()?;
        if let Some(renewal) = running.renewals.next() {
            self.renew(renewal, out);
            return Some(1);
        }

        if running.due_left > 0 {
            if let Some(due) = self.deadlines.first_due(self.header.now) {
                running.due_left -= 1;
                self.end_due(due, out);
                return Some(1);
            }
            if self.finished_ids.forget_due(self.header.now) {
                return Some(1);
            }
            running.due_left = 0;
        }

        if let Some((command, content)) = running.commands.next() {
            let cost = cost(&content);
            let outcome = self.execute(content, out).unwrap_or_else(Outcome::Rejected);
            out.push(Output::Outcome { command, outcome });
            return Some(cost);
        }

        self.running = None;
        None
    }

    fn execute(&mut self, command: Command, out: &mut Vec<Output>) -> Result<Outcome, Rejection> {
        if self.header.settings.is_none() && !matches!(command, Command::Configure { .. }) {
            return Err(Rejection::NotConfigured);
        }

        match command {
            Command::Configure { settings, token_start } => self.configure(settings, token_start),
            Command::SetSettings { settings } => self.set_settings(settings),
            Command::Open { secret, owner, ttl, number } => self.open(secret, owner, ttl, number),
            Command::Close { session } => Ok(self.close(session)),
            Command::Acquire { session, ticket, names, mode, wait, metadata, acked, schedule } => {
                let names = Names::new(names)?;
                let run = self.scheduled_run(schedule, names.as_slice(), mode);
                let arguments = ArgumentsHash::of_ticket(&names, mode, &metadata, wait);

                // The request starts in the queued state; `acquire` may grant or deny it instead.
                let since = self.header.now;
                let wait_end = if let Wait::Ms(ms) = wait { Some(since.after(ms)) } else { None };
                let state = RequestState::queued(since, wait_end);
                let request =
                    Request { session, ticket, names, mode, metadata, arguments, state, run };
                self.acquire(request, wait, acked)
            }
            Command::Cancel { session, ticket, acked } => self.cancel(session, ticket, acked),
            Command::Release { session, ticket, token, acked, keep } => {
                self.release(session, ticket, token, acked, keep)
            }
            Command::Annotate { session, ticket, token, metadata, acked } => {
                self.annotate(session, ticket, token, metadata, acked)
            }
            Command::UnaryLock {
                owner,
                name,
                request_id,
                ttl,
                wait_ms,
                mode,
                metadata,
                call,
                schedule,
            } => {
                let run = self.scheduled_run(schedule, std::slice::from_ref(&name), mode);
                let asked = UnaryArguments { mode, metadata, ttl, wait_ms, call, run };
                self.unary_lock(UnaryKey { name, owner, request_id }, asked)
            }
            Command::UnaryAbandon { owner, name, request_id, call } => {
                Ok(self.unary_abandon(&UnaryKey { name, owner, request_id }, call))
            }
            Command::UnaryUnlock { owner, name, request_id, token, keep } => {
                self.unary_unlock(UnaryKey { name, owner, request_id }, token, keep)
            }
            Command::UnaryRenew { owner, name, token, ttl, at_least, version } => {
                let key = UnaryKey { name, owner, request_id: None };
                self.unary_renew(&key, token, ttl, at_least, version)
            }
            Command::UnaryAnnotate { owner, name, token, metadata, number } => {
                let key = UnaryKey { name, owner, request_id: None };
                self.unary_annotate(&key, token, metadata, number)
            }
            Command::RaiseTokenFloor { floor } => self.raise_token_floor(floor),
            Command::Revoke { name, token, at_once, by, reason } => {
                self.revoke(&name, token, at_once, RevocationCause { by, reason }, out)
            }
        }
    }
}

/// The cost of a command in units of [`LockTable::step`].
fn cost(command: &Command) -> usize {
    match command {
        Command::Acquire { names, .. } => names.len().max(1),
        _ => 1,
    }
}

/// Compares the replicated state and its indexes. Ignores local state, such as a snapshot in
/// progress or recorded changes.
impl PartialEq for LockTable {
    fn eq(&self, other: &Self) -> bool {
        self.header == other.header
            && self.sessions == other.sessions
            && self.requests == other.requests
            && self.finished == other.finished
            && self.finished_ids == other.finished_ids
            && self.revocations == other.revocations
            && self.locks == other.locks
            && self.live == other.live
            && self.secrets == other.secrets
            && self.unary == other.unary
            && self.deadlines == other.deadlines
            && self.waiters == other.waiters
            && self.waited_for == other.waited_for
            && self.running_jobs == other.running_jobs
            && self.principals == other.principals
            && self.done == other.done
            && self.done_bytes == other.done_bytes
            && self.records_bytes == other.records_bytes
            && self.in_batch() == other.in_batch()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LockMode, Metadata, RenewalNumber, Ttl};
    use crate::{EndCause, Event, Limits, Owner};

    fn configured() -> LockTable {
        let settings = Settings { limits: Limits::standard(), voters: 3 };
        let mut table = LockTable::new();
        run(&mut table, vec![Command::Configure { settings, token_start: Token::new(0) }]);
        table
    }

    fn run(table: &mut LockTable, commands: Vec<Command>) {
        table.begin(Batch { commands, ..Batch::new(0) }).expect("a supported version");
        while !table.step(usize::MAX, &mut Vec::new()) {}
    }

    #[test]
    fn a_batch_with_an_unknown_state_machine_version_has_no_effect() {
        let mut table = configured();
        let batch = Batch { rules: RULES_NEWEST + 1, ..Batch::new(5) };
        assert!(crate::Batch::decode(&batch.encode()).is_err());
        assert_eq!(table.begin(batch), Err(BeginError::UnknownRules { found: RULES_NEWEST + 1 }));
        assert!(table == configured());
    }

    #[test]
    fn the_state_machine_version_never_decreases() {
        let mut table = LockTable::new();
        assert_eq!(table.rules(), RULES_OLDEST);
        let newest = Batch { rules: RULES_NEWEST, ..Batch::new(5) };
        table.begin(newest.clone()).expect("a supported version");
        while !table.step(usize::MAX, &mut Vec::new()) {}
        let fell = BeginError::RulesFell { found: RULES_OLDEST, seen: RULES_NEWEST };
        assert_eq!(table.begin(Batch { rules: RULES_OLDEST, ..Batch::new(5) }), Err(fell));
        assert_eq!(table.now(), ClusterTime::new(5), "without effect");
        table.begin(newest).expect("a supported version");
    }

    #[test]
    fn a_batch_cannot_begin_until_the_previous_one_is_done() {
        let mut table = configured();
        table.begin(Batch::new(5)).expect("a supported version");
        assert_eq!(table.begin(Batch::new(5)), Err(BatchInProgress.into()));
        assert!(table.step(1, &mut Vec::new()));
        assert_eq!(table.now(), ClusterTime::new(5));
    }

    #[test]
    fn a_large_session_expires_in_many_short_steps() {
        const LOCKS: u64 = 5000;
        let mut table = configured();
        let mut commands = vec![Command::Open {
            secret: Secret::new([1; 16]),
            owner: Owner::new("ann").expect("a valid owner"),
            ttl: Ttl::new(1000),
            number: RenewalNumber::new(1),
        }];
        commands.extend((1..=LOCKS).map(|number| Command::Acquire {
            session: SessionId::new(1),
            ticket: Ticket::new(number),
            names: [Name::new(&format!("k{number}")).expect("a valid name")].into(),
            mode: LockMode::Exclusive,
            wait: Wait::None,
            metadata: Metadata::default(),
            acked: Ticket::new(number),
            schedule: None,
        }));
        run(&mut table, commands);
        assert_eq!(table.counts().held, LOCKS);
        table.begin(Batch::new(1000)).expect("a supported version");
        let (mut out, mut steps) = (Vec::new(), 0);
        while !table.step(100, &mut out) {
            steps += 1;
        }
        assert!(steps >= LOCKS / 100, "only {steps} steps");
        let ended = Event::SessionEnded { session: SessionId::new(1), cause: EndCause::Expired };
        assert_eq!(out, [Output::Event(ended)]);
        assert_eq!(table.counts().locks, 0);
    }
}
