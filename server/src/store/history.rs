//! The lock history file, `history.db`, in which operators can look up who held a lock. It records
//! each *hold* (the period from a grant to its end) once the hold has ended. No locking decision
//! depends on it.
//!
//! A thread writes the queued holds once per second (`history_writer.rs`). A corrupt file is
//! renamed and replaced by a new one. While the file cannot be written, the thread discards the
//! holds, and later records that period as a *gap* in the history. Neither failure stops
//! the server.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::history_writer::{GAPS_MAX, HistoryUpdate, HistoryWriter};
use super::past_holds::{HoldFilter, PastHold, PastHolds, read};
use super::schema::HISTORY_FILE as FILE;
use crate::system::log_throttle::LogThrottle;
use crate::system::mutex::lock;

/// The maximum number of queued holds: a few seconds of the writer thread's throughput.
const QUEUED_MAX: usize = 65_536;

/// The maximum number of short holds per write. Writing more each second would use a noticeable
/// share of a CPU core.
const SHORT_PER_WRITE_MAX: usize = 10_000;

/// Holds below this duration count as short, and are the first to be skipped under load.
const SHORT_MS: i64 = 1_000;

/// How often the queue is written. The interval is long enough to combine most bursts into one
/// transaction.
const WRITE_EVERY: Duration = Duration::from_secs(1);

/// The thread checks that the file still exists once per this many writes.
const CHECK_EVERY: u32 = 10;

/// The minimum interval between warnings that the file cannot be written.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// The history file and its writer thread. On drop, the thread writes the queued holds and exits.
#[derive(Debug)]
pub struct HistoryFile {
    path: PathBuf,
    queue: Arc<Queue>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug, Default)]
struct Queue {
    state: Mutex<Queued>,
    /// Wakes the thread early.
    wake: Condvar,
    /// The number of holds that were skipped under load.
    left_out: AtomicU64,
    /// Failed attempts to open or write the file.
    failures: AtomicU64,
}

#[derive(Debug, Default)]
struct Queued {
    next: HistoryUpdate,
    /// The update that the thread is currently writing.
    writing: Arc<HistoryUpdate>,
    short: usize,
    is_over: bool,
    /// A query has returned queued holds, so the thread should write them now, before a crash can
    /// lose them.
    is_asked: bool,
    /// The thread has made its first attempt to open the file.
    has_started: bool,
}

impl HistoryFile {
    /// Opens or creates the file in `dir`. Its size is limited to about `bytes_max`. `now_ms` reads
    /// the wall clock.
    pub fn open(
        dir: &Path,
        bytes_max: u64,
        now_ms: impl Fn() -> i64 + Send + 'static,
    ) -> HistoryFile {
        let path = dir.join(FILE);
        let queue = Arc::<Queue>::default();

        let file = path.clone();
        let jobs = queue.clone();
        let write = move || jobs.run(&file, bytes_max, now_ms);
        let thread = std::thread::Builder::new().name("history".to_owned()).spawn(write);
        let thread = thread.inspect_err(
            |error| tracing::warn!(%error, "lock history is disabled: failed to start its thread"),
        );
        HistoryFile { path, queue, thread: Mutex::new(thread.ok()) }
    }

    /// Queues the holds that ended when a log entry was applied. `at_ms` is the entry's timestamp,
    /// if it has one. Never blocks: under load, it skips short holds.
    pub fn add(&self, at_ms: Option<i64>, holds: impl IntoIterator<Item = PastHold>) {
        let mut queued = lock(&self.queue.state);
        queued.next.seen_ms = at_ms.or(queued.next.seen_ms);

        let mut left_out = 0;
        for hold in holds {
            let is_short = hold.by.is_none() && hold.to_ms - hold.from_ms < SHORT_MS;
            if queued.next.holds.len() >= QUEUED_MAX
                || (is_short && queued.short >= SHORT_PER_WRITE_MAX)
            {
                left_out += 1;
                continue;
            }
            if is_short {
                queued.short += 1;
            }
            queued.next.holds.push(hold);
        }

        drop(queued);
        self.queue.left_out.fetch_add(left_out, Ordering::Relaxed);
    }

    /// Records a gap that ends at `to_ms`. It begins at the last timestamp passed to `add` or, if
    /// there was none since startup, at the last one stored in the file.
    pub fn add_gap(&self, to_ms: i64) {
        let mut queued = lock(&self.queue.state);
        let HistoryUpdate { gaps, seen_ms, .. } = &mut queued.next;
        let is_full = gaps.len() >= GAPS_MAX as usize;
        match gaps.last_mut() {
            Some(last) if is_full || last.0 == *seen_ms => last.1 = last.1.max(to_ms),
            _ => gaps.push((*seen_ms, to_ms)),
        }
    }

    /// Blocks until the thread has written the queued holds and exited.
    pub fn close(&self) {
        lock(&self.queue.state).is_over = true;
        self.queue.wake.notify_all();
        if let Some(thread) = lock(&self.thread).take() {
            let _ = thread.join();
        }
    }

    /// The number of holds that were skipped under load since startup.
    pub fn left_out(&self) -> u64 {
        self.queue.left_out.load(Ordering::Relaxed)
    }

    /// The number of failed attempts to open or write the file since startup.
    pub fn failures(&self) -> u64 {
        self.queue.failures.load(Ordering::Relaxed)
    }

    /// Reads holds, including those that are not written yet. Blocks on the disk. The search stops
    /// early once `may_continue` is false.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn read(
        &self,
        filter: &HoldFilter,
        now_ms: i64,
        may_continue: impl FnMut() -> bool + Send + 'static,
    ) -> Result<PastHolds, String> {
        let newest = |update: &HistoryUpdate| -> Vec<PastHold> {
            update
                .holds
                .iter()
                .rev()
                .filter(|hold| filter.wants(hold))
                .take(filter.most)
                .cloned()
                .collect()
        };

        // Read the queue before the file, so that a hold which is written in between is not missed.
        let mut queued = lock(&self.queue.state);
        let mut holds = newest(&queued.next);
        let mut gaps = queued.next.gaps.clone();
        let writing = queued.writing.clone();
        let has_started = queued.has_started;
        if !holds.is_empty() {
            queued.is_asked = true;
        }
        drop(queued);
        self.queue.wake.notify_all();

        holds.extend(newest(&writing));
        gaps.extend(&writing.gaps);

        let mut found = match read(&self.path, filter, &gaps, may_continue) {
            Ok(found) => found,
            // The thread may still have to create the file.
            Err(_) if !has_started => PastHolds { reaches_back_ms: now_ms, ..Default::default() },
            Err(error) => return Err(error.to_string()),
        };
        found.merge(holds, filter.most);
        Ok(found)
    }
}

impl Drop for HistoryFile {
    fn drop(&mut self) {
        lock(&self.queue.state).is_over = true;
        self.queue.wake.notify_all();
    }
}

impl Queue {
    /// The writer thread. Do not lower its priority, because it shares SQLite's global mutexes with
    /// the Raft log's writer. If it were preempted while holding one, Raft commits could wait for
    /// hundreds of milliseconds on a busy machine.
    fn run(&self, path: &Path, bytes_max: u64, now_ms: impl Fn() -> i64) {
        let warnings = LogThrottle::new(LOG_EVERY);
        let report = |error: rusqlite::Error| {
            self.failures.fetch_add(1, Ordering::Relaxed);
            if warnings.pass().is_some() {
                tracing::warn!(
                    %error,
                    file = FILE,
                    "failed to write the lock history: it will have a gap"
                );
            }
        };

        let mut writer = None;
        let mut turns = 0;
        let mut written_ms = None;
        loop {
            if writer.is_none() || turns % CHECK_EVERY == 0 {
                // Recreate the file if it was deleted.
                if writer.is_some() && !path.exists() {
                    writer = None;
                }
                writer = writer.or_else(|| {
                    HistoryWriter::open_or_replace(path, bytes_max, &now_ms).map_err(&report).ok()
                });
            }

            let (update, is_over) = self.take();
            turns += 1;

            let is_due =
                !update.holds.is_empty() || !update.gaps.is_empty() || update.seen_ms != written_ms;
            if is_due
                && let Some(open) = &mut writer
                && let Err(error) = open.write(&update, now_ms())
            {
                report(error);
                writer = None;
            }

            let mut queued = lock(&self.state);
            queued.writing = Arc::default();
            if writer.is_some() {
                written_ms = update.seen_ms;
            } else {
                // This update is lost, so the next one records a gap instead.
                let until_ms =
                    update.gaps.iter().map(|(_, to_ms)| *to_ms).chain(update.seen_ms).max();
                queued.next.gaps.extend(until_ms.map(|until_ms| (None, until_ms)));
            }

            if is_over {
                return;
            }
        }
    }

    /// Waits until the next write is due. Also returns whether it is the last one.
    fn take(&self) -> (Arc<HistoryUpdate>, bool) {
        let mut queued = lock(&self.state);
        queued.has_started = true;
        let waited = self
            .wake
            .wait_timeout_while(queued, WRITE_EVERY, |queued| !queued.is_over && !queued.is_asked);
        let mut queued =
            waited.map_or_else(|poisoned| poisoned.into_inner().0, |(queued, _)| queued);

        queued.short = 0;
        queued.is_asked = false;
        let next = HistoryUpdate { seen_ms: queued.next.seen_ms, ..Default::default() };
        queued.writing = Arc::new(std::mem::replace(&mut queued.next, next));
        (queued.writing.clone(), queued.is_over)
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;
    use crate::store::HoldFlags;

    fn hold(name: &str, at: i64) -> PastHold {
        PastHold {
            name: name.to_owned(),
            owner: format!("team/{at}"),
            token: at.cast_unsigned(),
            from_ms: at - 5_000,
            to_ms: at,
            waited_ms: 0,
            end: 1,
            by: None,
            reason: None,
            flags: HoldFlags::default(),
        }
    }

    fn update(holds: &[PastHold], seen_ms: i64) -> HistoryUpdate {
        HistoryUpdate { holds: holds.to_vec(), gaps: Vec::new(), seen_ms: Some(seen_ms) }
    }

    fn read_now(path: &Path, filter: &HoldFilter) -> rusqlite::Result<PastHolds> {
        read(path, filter, &[], || true)
    }

    fn all(most: usize) -> HoldFilter {
        HoldFilter { until_ms: i64::MAX, most, ..Default::default() }
    }

    #[test]
    fn the_oldest_holds_are_dropped_and_the_file_stays_small() {
        let dir = tempfile::tempdir().expect("a new directory");
        let path = dir.path().join(FILE);
        let bytes_max = 1 << 20;
        let mut writer = HistoryWriter::open(&path, bytes_max, 0).expect("a new file");
        for second in 1..=60 {
            let holds: Vec<_> = (0..1_000)
                .map(|n| hold(&format!("payment:{}", n * 7919 % 1_000), second * 1_000 + n))
                .collect();
            writer.write(&update(&holds, second * 1_000), second * 1_000).expect("room");
        }
        let found = read_now(&path, &all(1_000_000)).expect("readable");
        assert!(found.holds.len() > 4_000 && found.holds.len() < 30_000, "{}", found.holds.len());
        assert_eq!(found.holds.first().map(|hold| hold.to_ms), Some(60_999));
        assert!(found.reaches_back_ms > 30_000, "the oldest are gone: {}", found.reaches_back_ms);
        assert!(found.holds.iter().all(|hold| hold.to_ms >= found.reaches_back_ms));
        let size = std::fs::metadata(&path).expect("there").len();
        assert!(size <= bytes_max * 5 / 4, "{size}");
        assert!(
            size / found.holds.len() as u64 <= 200,
            "{size} bytes for {} holds",
            found.holds.len()
        );
    }

    #[test]
    fn holds_can_be_filtered_by_name_prefix_holder_and_time() {
        let dir = tempfile::tempdir().expect("a new directory");
        let path = dir.path().join(FILE);
        let mut writer = HistoryWriter::open(&path, 1 << 20, 0).expect("a new file");
        let revoked = PastHold {
            by: Some("ops".to_owned()),
            reason: Some("it's stuck".to_owned()),
            flags: HoldFlags { start_estimated: true, end_estimated: false, done_mark: true },
            ..hold("b'%", 30_000)
        };
        let holds = [hold("a", 10_000), hold("b", 20_000), revoked.clone()];
        let first = HistoryUpdate { gaps: vec![(Some(1), 2)], ..update(&holds, 40_000) };
        writer.write(&first, 40_000).expect("room");
        let times = |filter: HoldFilter| -> Vec<i64> {
            let found = read_now(&path, &filter).expect("readable");
            let expected: Vec<_> = found.holds.iter().filter(|hold| filter.wants(hold)).collect();
            assert_eq!(expected.len(), found.holds.len(), "the in-memory filter agrees");
            found.holds.iter().map(|hold| hold.to_ms).collect()
        };
        assert_eq!(times(all(10)), [30_000, 20_000, 10_000]);
        assert_eq!(times(all(1)), [30_000]);
        assert_eq!(times(HoldFilter { name: Some("b".to_owned()), ..all(10) }), [20_000]);
        assert_eq!(times(HoldFilter { prefix: "b".to_owned(), ..all(10) }), [30_000, 20_000]);
        assert_eq!(times(HoldFilter { prefix: "b'%".to_owned(), ..all(10) }), [30_000]);
        assert_eq!(times(HoldFilter { holder: "team/1".to_owned(), ..all(10) }), [10_000]);
        assert_eq!(
            times(HoldFilter { since_ms: 15_500, until_ms: 16_000, ..all(10) }),
            [20_000],
            "the lock was held at that time"
        );
        assert_eq!(read_now(&path, &all(1)).expect("readable").holds, [revoked]);
        assert_eq!(read_now(&path, &all(1)).expect("readable").gaps, [(1, 2)]);

        // After a restart, a gap begins at the file's last timestamp (40_000). A gap that also ends
        // there is empty, and ignored.
        drop(writer);
        let file = HistoryFile::open(dir.path(), 1 << 20, || 70_000);
        let gaps = || file.read(&all(1), 70_000, || true).expect("readable").gaps;
        file.add_gap(40_000);
        assert_eq!(gaps(), [(1, 2)]);
        file.add_gap(45_000);
        assert_eq!(gaps(), [(1, 2), (40_000, 45_000)]);
        file.close();
        assert_eq!(gaps(), [(1, 2), (40_000, 45_000)]);
    }

    #[test]
    fn a_search_is_cheap_or_reports_that_it_was_cut_short() {
        let dir = tempfile::tempdir().expect("a new directory");
        let path = dir.path().join(FILE);
        let mut writer = HistoryWriter::open(&path, 32 << 20, 0).expect("a new file");
        for round in 0..10 {
            let times = (round * 5_000..(round + 1) * 5_000).map(|n| n * 1_000);
            let holds: Vec<_> =
                times.map(|at| hold(&format!("job:{}", at * 7919 % 1_009), at)).collect();
            let now_ms = (round + 1) * 5_000_000;
            writer.write(&update(&holds, now_ms), now_ms).expect("room");
        }
        let long = PastHold { from_ms: 0, ..hold("long", 50_000_000) };
        writer.write(&update(&[long], 50_000_000), 50_000_000).expect("room");
        // Stop each search after 3 calls of its `may_continue` callback. A scan of all rows would
        // make more than 20 calls.
        let search = |filter: HoldFilter| {
            let mut turns = 0..3;
            let found =
                read(&path, &filter, &[], move || turns.next().is_some()).expect("readable");
            (
                found.holds.iter().map(|hold| hold.to_ms / 1_000).collect::<Vec<_>>(),
                found.is_cut_short,
            )
        };
        assert_eq!(search(all(2)), (vec![50_000, 49_999], false));
        let recent = HoldFilter { since_ms: 49_999_000, ..all(100) };
        assert_eq!(search(recent.clone()), (vec![50_000, 49_999], false));
        assert_eq!(search(HoldFilter { holder: "nobody".to_owned(), ..recent }), (vec![], false));
        assert_eq!(
            search(HoldFilter { prefix: "lo".to_owned(), ..all(100) }),
            (vec![50_000], false)
        );
        let common_prefix = HoldFilter { prefix: "job:".to_owned(), ..all(2) };
        assert_eq!(search(common_prefix), (vec![49_999, 49_998], false));
        let common_holder = HoldFilter { holder: "team/".to_owned(), ..all(2) };
        assert_eq!(search(common_holder), (vec![50_000, 49_999], false));
        let at = HoldFilter { since_ms: 100_500, until_ms: 100_500, ..all(100) };
        assert_eq!(search(at), (vec![50_000, 105, 104, 103, 102, 101], false));
        assert_eq!(search(HoldFilter { holder: "nobody".to_owned(), ..all(100) }), (vec![], true));
    }

    #[test]
    fn an_old_file_without_indexes_can_be_read_and_extended() {
        let dir = tempfile::tempdir().expect("a new directory");
        let path = dir.path().join(FILE);
        // The schema that commit 31d5096 wrote.
        let released = Connection::open(&path).expect("a new file");
        let schema = "PRAGMA journal_mode=WAL;
            CREATE TABLE part(number INTEGER PRIMARY KEY, bytes INTEGER NOT NULL, begins INTEGER NOT NULL);
            CREATE TABLE gap(begins INTEGER NOT NULL, ends INTEGER NOT NULL);
            CREATE TABLE seen(only INTEGER PRIMARY KEY CHECK (only = 1), at INTEGER NOT NULL);
            CREATE TABLE hold1(name TEXT, to_ms INTEGER, token INTEGER, from_ms INTEGER, waited_ms INTEGER, owner TEXT, how INTEGER,
                               by_whom TEXT, reason TEXT, PRIMARY KEY (name, to_ms, token)) WITHOUT ROWID;
            INSERT INTO part VALUES (1, 0, 0)";
        released.execute_batch(schema).expect("room");
        let row =
            "INSERT INTO hold1 VALUES ('a', 10000, 10000, 5000, 0, 'team/10000', 1, NULL, NULL)";
        released.execute(row, []).expect("room");
        assert_eq!(read_now(&path, &all(10)).expect("readable").holds, [hold("a", 10_000)]);

        let mut writer = HistoryWriter::open(&path, 1 << 20, 15_000).expect("the same file");
        writer.write(&update(&[hold("a", 20_000)], 20_000), 20_000).expect("room");
        let holds =
            read_now(&path, &HoldFilter { since_ms: 10_000, ..all(10) }).expect("readable").holds;
        assert_eq!(holds, [20_000, 10_000].map(|at| hold("a", at)));
    }

    #[test]
    fn a_locked_file_is_kept_and_writing_resumes_with_a_gap() {
        let dir = tempfile::tempdir().expect("a new directory");
        let path = dir.path().join(FILE);
        let mut writer = HistoryWriter::open(&path, 1 << 20, 1_000).expect("a new file");
        writer.write(&update(&[hold("before", 9_000)], 10_000), 10_000).expect("room");
        drop(writer);
        let other = Connection::open(&path).expect("it is there");
        other.execute_batch("BEGIN IMMEDIATE").expect("no other writer");
        let file = HistoryFile::open(dir.path(), 1 << 20, || 100_000);
        file.add(Some(50_000), [hold("dropped", 50_000)]);
        raftlock_testing::wait::until("two attempts have failed", || file.failures() >= 2);
        other.execute_batch("ROLLBACK").expect("the transaction is open");
        let written = || read_now(&path, &all(10)).expect("readable");
        raftlock_testing::wait::until("it is written again", || !written().gaps.is_empty());
        assert_eq!(
            (written().holds, written().gaps),
            (vec![hold("before", 9_000)], vec![(10_000, 50_000)])
        );
    }

    #[test]
    fn a_damaged_file_is_replaced_and_short_holds_are_left_out_first() {
        let dir = tempfile::tempdir().expect("a new directory");
        std::fs::write(dir.path().join(FILE), [7; 10_000]).expect("room");
        let file = HistoryFile::open(dir.path(), 4 << 20, || 100_000);
        let short = |at| PastHold { from_ms: at - 1, ..hold("short", at) };
        file.add(None, (0..SHORT_PER_WRITE_MAX as i64 * 2).map(short));
        file.add(None, [hold("long", 90_000)]);
        assert!(file.left_out() >= 1);
        let wanted = HoldFilter { name: Some("long".to_owned()), ..all(10) };
        let found = || read_now(&file.path, &wanted).map(|found| found.holds).unwrap_or_default();
        raftlock_testing::wait::until("it is written", || !found().is_empty());
        assert_eq!(found(), [hold("long", 90_000)]);
    }
}
