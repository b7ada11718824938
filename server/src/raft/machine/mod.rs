//! Applies committed log entries (batches of commands) to the lock table. [`Streams`] routes the
//! outputs to the waiting clients.
//!
//! The table is in memory. At startup it is restored from the newest snapshot and the log after it.
//! Only openraft changes it, through [`RaftStateMachine`]; the rest of the server reads it.
//!
//! Invariants:
//! - Entries are applied in log order, whole batches at a time; [`Machine::read`] never sees a
//!   half-applied batch.
//! - The outputs of a batch reach [`Streams`] before any reader sees its effects, and in log order.
//! - If data does not decode, or needs a newer state machine version, this server stops. It cannot
//!   skip what others may apply.

mod audit;
mod builder;
pub mod last_state;
mod removed;
#[cfg(test)]
mod storage_suite;

use std::io;
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
use lock_table::{Batch, LockTable, MidBatchView, Output, Restore};
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftStateMachine};
use raftlock_proto::v1;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::observers::LockActivity;
use crate::observers::ages::Ages;
use crate::observers::history::{AppliedBatch, Past, revoked_marks};
use crate::observers::state_hash::{MARK_EVERY, Marks};
use crate::observers::watches::{WatchedLocks, Watcher, Watches};
use crate::observers::{Applied, Witness};
use crate::raft::Types;
use crate::raft::leadership::pre_vote::PreVotePause;
use crate::raft::storage::deferred::DeferredBatches;
use crate::raft::storage::log::LogStore;
use crate::raft::storage::snapshot::{self, SnapshotRef, Transfers};
use crate::raft::types::{LogId, Payload, Snapshot, SnapshotMeta, StoredMembership};
use crate::responses::streams::Streams;
use crate::store::Store;
use crate::system::advice::CHECK_QUORUM_FIRST;
use crate::system::clock::yield_thread;
use crate::system::priority_mutex::{PriorityGuard, PriorityMutex};
use audit::{log_early_runs, log_revocations};
use builder::SnapshotBuilder;

/// A batch is applied in steps of this many work units, and other tasks run between steps. A unit
/// takes about a microsecond, so a step does not noticeably delay a heartbeat.
const STEP_BUDGET: usize = 2_048;

/// The smaller step size (about 50 us) for a batch that no client of this server waits for, as on a
/// follower. After each step, the thread yields the CPU. Commits do not wait for a follower's lock
/// table, so the work that they do wait for should run first: writing the log, sending
/// acknowledgements and, if servers share a machine, the leader's process.
const STEP_BUDGET_UNAWAITED: usize = 128;

/// If yielding the CPU takes longer than this, the server does not yield again in the same batch.
/// Other threads are so busy that the server would fall behind if it yielded at each step.
const YIELD_LIMIT: Duration = Duration::from_millis(1);

/// The number of snapshot records to encode each time the table is locked. This takes about half a
/// millisecond.
const SNAPSHOT_STEP_RECORDS: usize = 4_096;

/// Each entry counts as at least this large toward the next snapshot. A quiet cluster writes five
/// tiny entries per second, and each costs memory, and time at a restart.
const ENTRY_BYTES_MIN: usize = 1 << 10;

/// The lock table on this server. Clones share it.
#[derive(Clone)]
pub struct Machine(Arc<MachineShared>);

struct MachineShared {
    state: PriorityMutex<MachineState>,
    applied: watch::Sender<Option<LogId>>,
    store: Store,
    streams: Arc<Streams>,
    past: Arc<Past>,
    marks: Marks,
    transfers: Transfers,
    activity: Arc<LockActivity>,
    ages: Arc<Ages>,
    pre_vote_pause: Arc<PreVotePause>,
    /// The table records changed locks only while there are watches.
    watches: Watches,
    witness: Option<Arc<dyn Witness>>,
    /// The last log index at startup. Entries up to this index are being replayed.
    logged_before: u64,
    /// The commit index that a leader first reported after this server started.
    committed_before: OnceLock<u64>,
    /// The state machine versions under which this server serves.
    rules: RangeInclusive<u32>,
}

#[derive(Default)]
struct MachineState {
    table: LockTable,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// Log bytes applied since the last snapshot began: what a restart would have to apply again.
    bytes_since_snapshot: u64,
    /// Incremented when the whole table is replaced, so that a running snapshot of the old
    /// table ends.
    generation: u64,
    /// The number of batches applied since startup. `applying` is the total time spent on them.
    applied_batches: u64,
    applying: Duration,
}

impl Machine {
    /// An empty table. openraft fills it from the snapshot and the log.
    pub fn new(
        store: Store,
        streams: Arc<Streams>,
        past: Arc<Past>,
        witness: Option<Arc<dyn Witness>>,
        rules: RangeInclusive<u32>,
    ) -> Self {
        let logged_before = store.log_state().last.unwrap_or_default();
        let mut state = MachineState::default();
        state.table.note_ended(past.wants_all());

        Machine(Arc::new(MachineShared {
            logged_before,
            committed_before: OnceLock::new(),
            state: PriorityMutex::new(state),
            applied: watch::Sender::new(None),
            store,
            streams,
            past,
            marks: Marks::default(),
            transfers: Transfers::default(),
            activity: Arc::default(),
            ages: Arc::default(),
            pre_vote_pause: Arc::default(),
            watches: Watches::default(),
            witness,
            rules,
        }))
    }

    /// The lock history.
    pub fn past(&self) -> &Arc<Past> {
        &self.0.past
    }

    /// The ages of fencing tokens and lease versions.
    pub fn ages(&self) -> &Ages {
        &self.0.ages
    }

    pub(super) fn log(&self) -> LogStore {
        LogStore(self.store().clone(), self.0.ages.clone(), self.0.pre_vote_pause.clone())
    }

    pub(super) fn pre_vote_pause(&self) -> &PreVotePause {
        &self.0.pre_vote_pause
    }

    /// Notifies the waiting callers that their outcomes will never arrive. Call this when Raft
    /// has stopped.
    pub fn stop(&self) {
        self.0.streams.stop_leading();
    }

    /// The snapshots that are being taken, sent or received on this server.
    pub fn transfers(&self) -> &Transfers {
        &self.0.transfers
    }

    /// Reads the table between two batches.
    ///
    /// Cancel safe. `read` runs under the table's lock: it must be short, and must not block.
    pub async fn read<T>(&self, read: impl FnOnce(&LockTable) -> T) -> T {
        self.read_at(|table, _| read(table)).await
    }

    /// Like [`read`](Self::read), with the index of the last log entry that the table contains.
    pub async fn read_at<T>(&self, read: impl FnOnce(&LockTable, u64) -> T) -> T {
        let mut applied = self.applied();
        loop {
            {
                let state = self.lock();
                if !state.table.in_batch() {
                    return read(&state.table, state.applied.map_or(0, |id| id.index));
                }
                applied.mark_unchanged();
            }
            // `applied` changes when the batch is complete. This cannot fail, because the sender
            // lives as long as `self`.
            let _ = applied.changed().await;
        }
    }

    /// Reads the table immediately, even in the middle of a batch. For admission control, the
    /// proposer and `status`.
    pub fn read_unsynchronized<T>(&self, read: impl FnOnce(MidBatchView<'_>) -> T) -> T {
        read(self.lock().table.mid_batch())
    }

    /// See [`LockTable::name_principals`].
    pub fn name_principals(&self, names: &Arc<std::collections::BTreeSet<String>>) {
        self.lock().table.name_principals(names);
    }

    /// Starts recording changes to `locks`. Returns `None` if there are too many watches.
    pub fn watch(&self, locks: &WatchedLocks) -> Option<Watcher> {
        let mut state = self.lock();
        let watcher = self.0.watches.add(locks)?;
        state.table.note_changes(true);
        Some(watcher)
    }

    /// Removes a watch that [`watch`](Self::watch) added.
    pub fn end_watch(&self, locks: &WatchedLocks) {
        let mut state = self.lock();
        let was_last = self.0.watches.remove(locks);
        if was_last {
            state.table.note_changes(false);
        }
    }

    /// Rate-limits watchers: returns the time at which one may read the state of this many locks,
    /// see [`Watches::reserve`].
    pub fn turn_to_watch(&self, watched: &WatchedLocks, locks: usize) -> Instant {
        self.0.watches.reserve(watched, locks)
    }

    /// Records the commit index that a leader reported.
    pub(super) fn note_commit_index(&self, index: u64) {
        self.0.past.note_commit_index(index);
        // Only the first report is kept.
        self.0.committed_before.get_or_init(|| index);
    }

    /// Whether the entry at `index` was committed after this server started.
    fn is_committed_since_start(&self, index: u64) -> bool {
        index > self.0.logged_before.max(self.0.committed_before.get().copied().unwrap_or(0))
    }

    /// This server's activity counters, for metrics.
    pub fn activity(&self) -> Arc<LockActivity> {
        self.0.activity.clone()
    }

    /// Fills in the counters of applied batches and log writes since the server's start.
    pub fn count(&self, into: &mut v1::Counters) {
        let log = self.0.store.stats().log;
        into.flushes = log.commits;
        into.flushed_us = log.committing.as_micros() as u64;
        into.wal_bytes = log.wal_bytes;

        let state = self.lock();
        into.applied_batches = state.applied_batches;
        into.applied_us = state.applying.as_micros() as u64;
    }

    /// Watches the last applied log id.
    pub fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.0.applied.subscribe()
    }

    /// Whether a watch or a read is waiting for this server to apply entries.
    pub(super) fn is_observed(&self) -> bool {
        self.0.applied.receiver_count() > 0 || !self.0.watches.is_empty()
    }

    /// Whether the applied, hence committed, membership lists a server.
    pub fn lists(&self, id: u64) -> bool {
        self.lock().membership.membership().get_node(&id).is_some()
    }

    /// Whether the cluster has removed a server. Only the newest removals are known.
    pub fn has_removed(&self, id: u64) -> bool {
        removed::is_noted(self.store(), id)
    }

    async fn note_removed(&self, now: &StoredMembership) -> io::Result<()> {
        let before = self.lock().membership.clone();
        Ok(removed::note(self.store(), &before, now).await?)
    }

    /// The newest state machine version that all members support, according to the
    /// applied membership.
    pub fn supported_version(&self) -> Option<u32> {
        self.lock().membership.membership().nodes().map(|(_, member)| member.rules).min()
    }

    /// The state machine version for this server's next batch as leader: the lock table's, or the
    /// oldest that this server serves, if that is newer.
    pub fn version_to_serve(&self) -> u32 {
        self.read_unsynchronized(|table| table.rules()).max(*self.0.rules.start())
    }

    /// Hashes of the lock table at certain log indexes, from this server and its leaders. Comparing
    /// them detects divergence.
    pub fn marks(&self) -> &Marks {
        &self.0.marks
    }

    /// Log bytes applied since the last snapshot.
    pub fn bytes_since_snapshot(&self) -> u64 {
        self.lock().bytes_since_snapshot
    }

    pub(super) fn witness(&self) -> Option<&dyn Witness> {
        self.0.witness.as_deref()
    }

    pub(super) fn store(&self) -> &Store {
        &self.0.store
    }

    fn lock(&self) -> PriorityGuard<'_, MachineState> {
        // This ignores mutex poisoning. Release builds abort on a panic, so they never see a table
        // that a panic left half updated.
        self.0.state.lock()
    }

    /// Panics if the table broke an invariant. This reads the whole table, so a large table is
    /// checked only at some entries.
    #[cfg(debug_assertions)]
    fn check(&self, id: LogId) {
        const SMALL: u64 = 200;
        const CHECK_EVERY: u64 = 64;
        let state = self.lock();
        let counts = state.table.counts();
        // A single lock can have thousands of holders or waiters.
        let size = counts.locks.max(counts.sessions).max(counts.held + counts.waiters);
        if (size <= SMALL || id.index.is_multiple_of(CHECK_EVERY))
            && let Err(broken) = state.table.check()
        {
            panic!("lock table invariant violated at log entry {id}: {broken}");
        }
    }

    /// Rejects data that needs a newer state machine version than this server reports as supported.
    /// (A version that this binary does not know at all already fails to decode.)
    fn check_version(&self, found: u32) -> io::Result<()> {
        let known = *self.0.rules.end();
        if found <= known {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the cluster uses state machine version {found}, but this server supports only up to {known}: upgrade this server"
        )))
    }

    /// The next chunk of the snapshot that was started at `generation`. Fails if the table has been
    /// replaced since.
    fn snapshot_chunk(&self, generation: u64) -> Result<Option<Vec<u8>>, Replaced> {
        let mut state = self.lock();
        match state.generation == generation {
            true => Ok(state.table.snapshot_step(SNAPSHOT_STEP_RECORDS)),
            false => Err(Replaced),
        }
    }

    fn snapshot_abort(&self, generation: u64) {
        let mut state = self.lock();
        if state.generation == generation {
            state.table.snapshot_abort();
        }
    }

    async fn apply_batch(&self, id: LogId, bytes: &[u8]) -> io::Result<()> {
        let batch = Batch::decode(bytes).map_err(|error| {
            io::Error::other(format!("log entry {id} is not a valid lock table batch: {error}"))
        })?;
        self.check_version(batch.rules)?;

        let stamp = batch.stamp;
        let wall_ms = batch.wall_ms;
        // The lock history records new entries. It also records those that were committed while
        // this server was down, provided that they carry the leader's timestamp.
        let is_recorded = self.is_committed_since_start(id.index)
            || (wall_ms > 0 && id.index > self.0.logged_before);
        let awaited = self.0.streams.expects(stamp);
        let budget = if awaited { STEP_BUDGET } else { STEP_BUDGET_UNAWAITED };
        let mut yields = !awaited;

        // Each command has one outcome; events are few.
        let mut outputs: Vec<Output> = Vec::with_capacity(batch.commands.len());
        let token_before = {
            let mut state = self.lock();
            state.bytes_since_snapshot += bytes.len().max(ENTRY_BYTES_MIN) as u64;
            let token_before = state.table.last_token().get();
            let begun = state.table.begin(batch);
            begun.map_err(|error| io::Error::other(format!("log entry {id}: {error}")))?;
            token_before
        };

        let applied = loop {
            {
                let mut state = self.lock();
                if state.table.step(budget, &mut outputs) {
                    let early_runs = state.table.take_early_runs();
                    if self.is_committed_since_start(id.index) {
                        log_revocations(id.index, &outputs);
                        log_early_runs(id.index, &early_runs);
                    }

                    // Add the batch to the table's running hash, so that different commands are
                    // detected even if their outputs match.
                    state.table.hash_entry(&[id.index, crc32c::crc32c(bytes).into()]);

                    // Grants are counted by how far the fencing token advanced. Skip a cluster's
                    // first batch, which only initializes it.
                    if awaited && token_before > 0 {
                        let grants = state.table.last_token().get() - token_before;
                        self.0.activity.add(grants, &outputs);
                    }

                    if let Some(failed_runs) = state.table.take_failed_runs()
                        && awaited
                    {
                        self.0.activity.add_failed_runs(&failed_runs);
                    }

                    let revoked_marks = revoked_marks(&outputs);
                    // Under the table's lock, so that no reader sees effects before the streams
                    // have the outputs.
                    self.0.streams.deliver(stamp, outputs);
                    state.applied = Some(id);

                    self.0.watches.changed(&state.table.take_changes());
                    self.0.ages.note_apply(
                        id.index,
                        state.table.last_token(),
                        state.table.last_lease_version(),
                    );

                    let tokens = (token_before, state.table.last_token().get());
                    let now = state.table.now();
                    let ended = state.table.take_ended();
                    break AppliedBatch { wall_ms, now, tokens, ended, revoked_marks, is_recorded };
                }
            }

            tokio::task::yield_now().await;
            yields = yields && yield_thread(YIELD_LIMIT);
        };

        self.0.past.note(&applied);
        #[cfg(debug_assertions)]
        self.check(id);
        Ok(())
    }
}

/// The table was replaced while a snapshot of it was being taken.
struct Replaced;

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = SnapshotRef;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let state = self.lock();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut deferred = DeferredBatches::new(self.log());
        while let Some((entry, responder)) = entries.try_next().await? {
            let id = entry.log_id;
            let began = Instant::now();
            let batch = match entry.payload {
                Payload::Blank => None,
                Payload::Normal(batch) => {
                    let bytes = deferred.resolve(id, batch).await?;
                    self.apply_batch(id, &bytes).await?;
                    Some(bytes)
                }
                Payload::Membership(members) => {
                    let now = StoredMembership::new(Some(id), members);
                    self.note_removed(&now).await?;
                    self.lock().membership = now;
                    None
                }
            };

            let fingerprint = {
                let mut state = self.lock();
                state.applied = Some(id);
                if batch.is_some() {
                    state.applied_batches += 1;
                    state.applying += began.elapsed();
                }

                let fingerprint = state.table.fingerprint();
                if let Some(witness) = self.witness() {
                    let index = id.index;
                    let term = id.leader_id.term;
                    let leader = id.leader_id.node_id;
                    witness.applied(&Applied {
                        index,
                        term,
                        leader,
                        batch: batch.as_deref(),
                        fingerprint,
                    });
                }
                fingerprint
            };

            if id.index.is_multiple_of(MARK_EVERY) {
                self.0.marks.applied(id.index, fingerprint);
            }
            self.0.applied.send_replace(Some(id));

            if let Some(responder) = responder {
                // If no other batch is in flight, yield so that the responses are written before
                // openraft and the proposer run.
                if self.store().log_state().last == Some(id.index) {
                    tokio::task::yield_now().await;
                }
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let mut state = self.lock();
        let begun = state.table.snapshot_begin();
        begun.expect("openraft calls this between two applies, so no batch is half done");
        state.bytes_since_snapshot = 0;

        let meta =
            SnapshotMeta { last_log_id: state.applied, last_membership: state.membership.clone() };
        SnapshotBuilder {
            machine: self.clone(),
            generation: state.generation,
            meta,
            finished: false,
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotRef,
    ) -> io::Result<()> {
        let store = self.store();
        let info = &snapshot.info;
        if !snapshot.store.is(store) {
            snapshot::copy_into(store, &snapshot).await?;
        }

        let corrupt = |chunk: u64, error: lock_table::DecodeError| {
            let id = &info.id;
            io::Error::other(format!(
                "cannot read chunk {chunk} of snapshot {id}: {error}; replace this server. {CHECK_QUORUM_FIRST}"
            ))
        };

        let mut restore = Restore::new();
        for number in 0..info.chunks {
            let chunk = store.read_chunk(&info.id, number).await?;
            restore.push(&chunk).map_err(|error| corrupt(number, error))?;
            tokio::task::yield_now().await;
        }
        let table = restore.finish().map_err(|error| corrupt(info.chunks, error))?;
        self.check_version(table.rules())?;

        if store.current_snapshot().is_none_or(|current| current.id != info.id) {
            snapshot::make_current(store, info).await?;
        }
        self.note_removed(&meta.last_membership).await?;

        let mut state = self.lock();
        state.generation += 1;
        state.table = table;
        state.table.note_changes(self.0.watches.replaced());
        state.table.note_ended(self.0.past.wants_all());

        match meta.last_log_id {
            Some(last) if state.applied.is_none() && last.index < self.0.logged_before => {
                self.0.past.restored()
            }
            _ => self.0.past.skipped(),
        }

        state.applied = meta.last_log_id;
        state.membership = meta.last_membership.clone();
        state.bytes_since_snapshot = 0;

        if let Some(witness) = self.witness()
            && let Some(last) = meta.last_log_id
        {
            witness.installed(last.index, state.table.fingerprint());
        }
        self.0.marks.forget_own();
        self.0.applied.send_replace(meta.last_log_id);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        snapshot::current(self.store())
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::task::{Context, Waker};

    use lock_table::{
        CallId, Command, Limits, LockMode, Metadata, Name, Owner, RULES_SERVED, Settings, Token,
        Ttl,
    };
    use openraft::RaftSnapshotBuilder;

    use super::*;
    use crate::observers::ChangesMissed;
    use crate::raft::types::LeaderId;
    use crate::store::StoreOptions;

    /// Enough locks for a snapshot of several chunks.
    const LOCKS: usize = 3 * SNAPSHOT_STEP_RECORDS;

    /// A machine with `count` locks of `owner`, as if the entry at `index` had been applied.
    fn machine(dir: &std::path::Path, owner: &str, count: usize, index: u64) -> Machine {
        let options = StoreOptions { allow_volatile: true, ..StoreOptions::new(dir) };
        let store = Store::open(options).expect("a fresh store opens");
        let machine = Machine::new(
            store,
            Default::default(),
            crate::observers::history::in_memory(),
            None,
            RULES_SERVED,
        );
        let settings = Settings { limits: Limits::standard(), voters: 3 };
        let mut commands = vec![Command::Configure { settings, token_start: Token::new(0) }];
        commands.extend((0..count).map(|number| Command::UnaryLock {
            owner: Owner::new(owner).expect("a good owner"),
            name: Name::new(&format!("k{number}")).expect("a good name"),
            request_id: None,
            ttl: Ttl::new(60_000),
            wait_ms: 0,
            mode: LockMode::Exclusive,
            metadata: Metadata::default(),
            call: CallId::default(),
            schedule: None,
        }));
        {
            let mut state = machine.lock();
            state.table.begin(Batch { commands, ..Batch::new(0) }).expect("a supported version");
            while !state.table.step(usize::MAX, &mut Vec::new()) {}
            state.applied = Some(LogId::new(LeaderId { term: 1, node_id: 1 }, index));
        }
        machine
    }

    async fn snapshot_of(machine: &Machine) -> Snapshot {
        machine.clone().get_snapshot_builder().await.build_snapshot().await.expect("built")
    }

    #[tokio::test]
    async fn a_snapshot_that_arrives_while_one_is_taken_wins() {
        let (ours_dir, theirs_dir) =
            (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
        let theirs = machine(theirs_dir.path(), "leader", 3, 90);
        let received = snapshot_of(&theirs).await;
        for steps in [0, 1, 2, 5] {
            let dir = ours_dir.path().join(steps.to_string());
            let ours = machine(&dir, "old", LOCKS, 10);
            let mut builder = ours.clone().get_snapshot_builder().await;
            let mut build = Box::pin(builder.build_snapshot());
            // Advances the build by `steps` steps. The builder waits for the disk after each step.
            for _ in 0..steps {
                let polled = build.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                assert!(polled.is_pending(), "a build of several chunks is under way");
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
            let (meta, snapshot) = (received.meta.clone(), received.snapshot.clone());
            ours.clone().install_snapshot(&meta, snapshot).await.expect("installed");
            let built = build.await.expect("no error");
            drop(builder);

            assert_eq!(built.meta, received.meta, "after {steps} steps the newer snapshot wins");
            let current =
                ours.clone().get_current_snapshot().await.expect("readable").expect("there");
            assert_eq!((current.meta, current.snapshot.info), (built.meta, built.snapshot.info));
            assert!(
                ours.read(|table| *table == theirs.lock().table).await,
                "the table is the leader's"
            );
            // The next snapshot is of the new table.
            let next = snapshot_of(&ours).await;
            assert_eq!(next.meta.last_log_id.map(|id| id.index), Some(90));
        }
    }
    #[tokio::test]
    async fn watchers_resynchronize_when_a_snapshot_replaces_the_table() {
        let (ours_dir, theirs_dir) =
            (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
        let (ours, theirs) =
            (machine(ours_dir.path(), "old", 1, 10), machine(theirs_dir.path(), "new", 2, 90));
        let all = WatchedLocks::Prefix(String::new());
        let watcher = ours.watch(&all).expect("there is room");
        let received = snapshot_of(&theirs).await;
        ours.clone().install_snapshot(&received.meta, received.snapshot).await.expect("installed");
        assert_eq!(watcher.next(1), Err(ChangesMissed));
        // The new table records changes for new watchers.
        let mut again = ours.watch(&all).expect("there is room");
        ours.end_watch(&all);
        let (id, all_leases_end) =
            (LogId::new(LeaderId { term: 1, node_id: 1 }, 91), Batch::new(70_000));
        ours.apply_batch(id, &all_leases_end.encode()).await.expect("applied");
        again.changed().await;
        let changed = again.next(2).expect("nothing was missed");
        assert_eq!(changed.iter().map(|(_, name)| name.as_str()).collect::<Vec<_>>(), ["k0", "k1"]);
        ours.end_watch(&all);
    }
}
