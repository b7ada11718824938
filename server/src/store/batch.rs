//! Group commit for one SQLite file: runs all pending jobs in one transaction, sends their replies,
//! and then checkpoints if the WAL is large enough. `writer.rs` calls this code, on a dedicated
//! thread or inline.
//!
//! No write gets a reply before COMMIT has returned, and those replies are sent in the order of the
//! jobs. After an I/O error, the state of the disk is unknown, so the writer does nothing more with
//! the file: no second COMMIT, no rollback, no checkpoint. It does not even drop the connection.
//!
//! A failed read, and corruption that a cleanup or an optional write runs into, only count as
//! damage (`damage.rs`). Reads run outside the transaction and the cleanup runs at its start, so
//! neither can undo a caller's write.

use super::connect::{checkpoint, complete_checkpoint, restart_wal};
use super::damage::Damage;
use super::error::Poison;
use super::wal_limits::WalLimits;
use super::{FileStats, StoreError};
use crate::system::histogram::Histogram;
use crate::system::mutex::lock;
use rusqlite::hooks::Wal;
use rusqlite::{Connection, Params};
use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// The size of a frame: a page and its header.
const FRAME_BYTES: u64 = 4096 + 24;

/// The operations on one of the two SQLite files, `raft.db` or `snapshots.db`.
pub(super) trait FileOps: Send + 'static {
    /// A request whose caller waits for a reply.
    type Work: Send;
    /// The result of a successful request.
    type Reply: Send;
    /// Data that is written along with the next transaction, but never triggers a
    /// transaction itself.
    type Piggyback: Default + Send;

    /// The file's name, for messages.
    const FILE: &'static str;

    /// Whether the server can continue without writing to this file.
    const WRITES_ARE_OPTIONAL: bool;

    /// Whether the work changes the file, and so needs a transaction. Other work must not depend on
    /// writes that are still queued.
    fn writes(work: &Self::Work) -> bool;

    /// Executes one request. A rejection (see `StoreError::is_rejection`) changes nothing and is
    /// returned only to that caller.
    fn perform(&mut self, db: &Connection, work: Self::Work) -> Result<Self::Reply, StoreError>;

    /// Deletes a bounded number of obsolete rows, at the start of a transaction.
    fn clean_up(&mut self, _: &Connection) -> Result<(), StoreError> {
        Ok(())
    }

    /// Writes the piggyback data, at the end of a transaction.
    fn write_piggyback(&mut self, _: &Connection, _: Self::Piggyback) -> Result<(), StoreError> {
        Ok(())
    }

    /// Whether there is background work, for which no caller waits.
    fn has_idle_work(&self) -> bool {
        false
    }

    /// Does a bounded part of the background work.
    fn idle(&mut self, _: &Connection) -> Result<(), StoreError> {
        Ok(())
    }

    /// Copies the WAL into the main file, and invalidates its frames.
    fn checkpoint(db: &Connection, mode: &str) -> Result<(), StoreError> {
        complete_checkpoint(db, Self::FILE, mode)?;
        restart_wal(db, Self::FILE)
    }

    /// Runs one statement and returns how many rows it changed. `doing` describes the operation in
    /// error messages.
    fn run(
        db: &Connection,
        doing: &'static str,
        sql: &str,
        params: impl Params,
    ) -> Result<usize, StoreError> {
        let run = || db.prepare_cached(sql)?.execute(params);
        run().map_err(|e| StoreError::from_sqlite(Self::FILE, doing, e))
    }
}

/// A piece of work, and the callback for its reply.
pub(super) struct Job<F: FileOps> {
    pub(super) work: F::Work,
    pub(super) done: Box<dyn FnOnce(Result<F::Reply, StoreError>) + Send>,
}

type WriteReplies<F> = Vec<Result<<F as FileOps>::Reply, StoreError>>;

/// Owns the only connection to a file.
pub(super) struct Core<F: FileOps> {
    db: ManuallyDrop<Connection>,
    file: F,
    wal_limits: WalLimits,
    poison: Arc<Poison>,
    damage: Arc<Damage>,
    /// Cleared once the cleanup or the background work has run into corruption.
    may_clean_up: bool,
    /// The corruption that an optional write has run into. All later writes fail with it, because
    /// `file` may no longer match the disk.
    unwritable: Option<StoreError>,
    stats: Arc<Mutex<FileStats>>,
    commit_times: Arc<Histogram>,
    /// The simulated fsync time of each transaction (see `valve.rs`), which counts as part of the
    /// commit time.
    pub(super) simulated_fsync: Duration,
    /// Frames in the WAL after the last commit. SQLite reports them at each commit that
    /// wrote something.
    frames: Arc<AtomicI64>,
    /// The value of `frames` when the `wal_bytes` statistic was last updated.
    frames_counted: i64,
}

impl<F: FileOps> Core<F> {
    pub(super) fn new(
        mut db: Connection,
        file: F,
        wal_limits: WalLimits,
        poison: Arc<Poison>,
        damage: Arc<Damage>,
        stats: Arc<Mutex<FileStats>>,
        commit_times: Arc<Histogram>,
    ) -> Result<Self, StoreError> {
        let frames: Arc<AtomicI64> = Arc::default();
        let reported = Arc::clone(&frames);
        let hook = move |_: &mut Wal, frames| {
            reported.store(i64::from(frames), Ordering::Relaxed);
            Ok(())
        };
        db.wal_hook(Some(hook))
            .map_err(|e| StoreError::from_sqlite(F::FILE, "watching the WAL", e))?;

        Ok(Self {
            db: ManuallyDrop::new(db),
            file,
            wal_limits,
            poison,
            damage,
            may_clean_up: true,
            unwritable: None,
            stats,
            commit_times,
            simulated_fsync: Duration::ZERO,
            frames,
            frames_counted: 0,
        })
    }

    /// Runs all jobs and sends the replies. `piggyback` is `Some` if any job writes, and those jobs
    /// then share one transaction.
    pub(super) fn batch(&mut self, mut jobs: Vec<Job<F>>, piggyback: Option<F::Piggyback>) {
        for Job { work, done } in jobs.extract_if(.., |job| !F::writes(&job.work)) {
            done(self.read(work));
        }

        let Some(piggyback) = piggyback else { return };
        let (works, callbacks): (Vec<_>, Vec<_>) =
            jobs.into_iter().map(|job| (job.work, job.done)).unzip();
        match self.write(works, piggyback) {
            Ok(replies) => {
                lock(&self.stats).jobs += replies.len() as u64;
                for (done, reply) in callbacks.into_iter().zip(replies) {
                    done(reply);
                }
                if let Err(cause) = self.checkpoint_if_due() {
                    self.fail(cause);
                }
            }
            Err(error) => callbacks.into_iter().for_each(|done| done(Err(error.clone()))),
        }
    }

    fn read(&mut self, work: F::Work) -> Result<F::Reply, StoreError> {
        if let Some(error) = self.poison.error() {
            return Err(error);
        }

        lock(&self.stats).jobs += 1;
        match self.file.perform(&self.db, work) {
            Err(cause @ (StoreError::Corrupt { .. } | StoreError::Io { .. })) => {
                self.damage.note(&cause);
                Err(cause)
            }
            Err(cause) if !cause.is_rejection() => Err(self.fail(cause)),
            reply => reply,
        }
    }

    fn write(
        &mut self,
        works: Vec<F::Work>,
        piggyback: F::Piggyback,
    ) -> Result<WriteReplies<F>, StoreError> {
        if let Some(cause) = &self.unwritable {
            return Err(cause.clone());
        }

        self.transact(works, piggyback).map_err(|cause| {
            let contained = if F::WRITES_ARE_OPTIONAL {
                self.contain(cause.clone())
            } else {
                Err(cause.clone())
            };
            match contained {
                Ok(()) => self.unwritable.insert(cause).clone(),
                Err(cause) => self.fail(cause),
            }
        })
    }

    /// Rolls back a transaction that has run into corruption, and suspends the cleanup. Returns any
    /// other error.
    fn contain(&mut self, cause: StoreError) -> Result<(), StoreError> {
        if !matches!(cause, StoreError::Corrupt { .. }) {
            return Err(cause);
        }
        self.damage.note_permanent(&cause);
        self.may_clean_up = false;
        if self.db.is_autocommit() { Ok(()) } else { self.run("ROLLBACK") }
    }

    pub(super) fn has_idle_work(&self) -> bool {
        self.may_clean_up && self.file.has_idle_work() && self.poison.error().is_none()
    }

    /// Does a bounded part of the background work, in a transaction of its own.
    pub(super) fn idle(&mut self) {
        let done =
            self.begin().and_then(|()| self.file.idle(&self.db)).and_then(|()| self.commit());
        let contained = done.or_else(|cause| self.contain(cause));
        if let Err(cause) = contained.and_then(|()| self.checkpoint_if_due()) {
            self.fail(cause);
        }
    }

    /// Closes the file cleanly: writes the piggyback data, copies the WAL into the main file, and
    /// leaves the WAL empty.
    pub(super) fn close(mut self, piggyback: F::Piggyback) -> Result<(), StoreError> {
        self.transact(Vec::new(), piggyback)
            .and_then(|_| checkpoint(&self.db, F::FILE, "TRUNCATE").map(drop))
            .map_err(|cause| self.fail(cause))
    }

    fn transact(
        &mut self,
        works: Vec<F::Work>,
        piggyback: F::Piggyback,
    ) -> Result<WriteReplies<F>, StoreError> {
        if let Some(error) = self.poison.error() {
            return Err(error);
        }

        self.begin()?;
        if self.may_clean_up
            && let Err(cause) = self.file.clean_up(&self.db)
        {
            self.contain(cause)?;
            self.begin()?;
        }

        let mut replies = Vec::with_capacity(works.len());
        for work in works {
            match self.file.perform(&self.db, work) {
                Err(cause) if !cause.is_rejection() => return Err(cause),
                reply => replies.push(reply),
            }
        }

        self.file.write_piggyback(&self.db, piggyback)?;
        self.commit()?;
        Ok(replies)
    }

    /// Stops the store, and returns its first error.
    fn fail(&self, cause: StoreError) -> StoreError {
        // SAFETY: the connection is open, and the call only reads its last OS error code.
        let errno = unsafe { rusqlite::ffi::sqlite3_system_errno(self.db.handle()) };
        self.poison.set(cause.with_errno(errno))
    }

    /// IMMEDIATE takes the write lock now, not in the middle of the transaction.
    fn begin(&self) -> Result<(), StoreError> {
        self.run("BEGIN IMMEDIATE")
    }

    /// With `synchronous=FULL` this returns after the WAL is synced.
    fn commit(&self) -> Result<(), StoreError> {
        let began = Instant::now();
        self.run("COMMIT")?;
        if !self.db.is_autocommit() {
            let what = "the transaction is still open after COMMIT".to_owned();
            return Err(StoreError::Unfit { file: F::FILE, what });
        }

        self.commit_times.record(began.elapsed() + self.simulated_fsync);
        Ok(())
    }

    fn run(&self, sql: &'static str) -> Result<(), StoreError> {
        F::run(&self.db, sql, sql, []).map(drop)
    }

    /// Checkpoints if the WAL is large enough. Runs after a batch's replies are sent, so that it
    /// delays only the next batch.
    fn checkpoint_if_due(&mut self) -> Result<(), StoreError> {
        let frames = self.frames.load(Ordering::Relaxed);
        // Fewer frames than before: SQLite has restarted the WAL.
        let before = std::mem::replace(&mut self.frames_counted, frames);
        let written = if frames < before { frames } else { frames - before };
        lock(&self.stats).wal_bytes += written as u64 * FRAME_BYTES;

        let Some(mode) = self.wal_limits.checkpoint_mode(frames) else {
            return Ok(());
        };
        lock(&self.stats).checkpoints += 1;
        F::checkpoint(&self.db, mode)
    }
}

impl<F: FileOps> Drop for Core<F> {
    /// Without [`Core::close`], the file is left as a crash would leave it, because the connection
    /// is configured not to checkpoint on drop. After an error, the connection is leaked so that
    /// the file stays locked. Otherwise this process could reopen it, and read data from the page
    /// cache that never reached the disk.
    fn drop(&mut self) {
        if self.poison.error().is_none() {
            // SAFETY: this is the only drop, and `self.db` is not used after `drop`.
            unsafe { ManuallyDrop::drop(&mut self.db) }
        }
    }
}
