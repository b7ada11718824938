//! Lock history: records each hold (the period from a grant to its end) as this server applies
//! the log.
//!
//! The most recent lost or revoked holds are kept in memory. With `--history`, all holds are also
//! written to a file. No locking decision depends on either.
//!
//! Timestamps come from the leader's wall clock, which each batch (log entry) carries, so they do
//! not depend on when this server applies the batch. The lock table measures holds in cluster time,
//! the lease clock, which stops during an outage. A [`ClockOffset`] converts the start of a hold to
//! wall-clock time.
//!
//! A *gap* is a period for which holds may be missing or misdated. It results from a batch that is
//! not recorded or has no timestamp, and begins at the last fully recorded batch.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_table::{ClusterTime, EndCause, EndedHold, Event, HoldEnd, Output, Token};
use raftlock_proto::v1::past_hold::End;
use tokio::sync::Semaphore;

use super::clock_offsets::{ClockOffset, ClockOffsets};
use crate::store::{HistoryFile, HoldFilter, HoldFlags, PastHold, PastHolds};
use crate::system::clock::Clock;
use crate::system::mutex::lock;

/// How many lost and revoked holds are kept in memory.
const LOST_MAX: usize = 1_000;

/// How many gaps are kept in memory.
const GAPS_MAX: usize = 100;

/// The maximum number of concurrent searches of the file, each of which occupies a CPU core.
/// Further searches wait.
const READERS_MAX: usize = 1;

/// The time limit for a search, including the wait for other searches. The CLI waits twice as long
/// for a response.
const SEARCH_LIMIT: Duration = Duration::from_secs(1);

/// If a lagging server's last batch is older than this, the server reports the time since that
/// batch as a gap.
const LAG_MS: i64 = 2_000;

/// What the history needs to know about an applied batch.
#[derive(Debug)]
pub struct AppliedBatch {
    /// The leader's Unix time, or 0 if the batch has none, as in a takeover or an old log.
    pub wall_ms: u64,
    pub now: ClusterTime,
    /// The last fencing token before and after the batch.
    pub tokens: (u64, u64),
    pub ended: Vec<EndedHold>,
    /// See [`revoked_marks`].
    pub revoked_marks: Vec<Token>,
    /// Whether to record the batch's holds. False if they may have been recorded before a restart,
    /// or ended at an unknown time.
    pub is_recorded: bool,
}

/// The source of a history query's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistorySource {
    File,
    /// Only lost and revoked holds are known.
    Memory,
    /// Like `Memory`, but as a fallback because the file cannot be read.
    MemoryAfterError,
}

/// This server's history of ended holds.
#[derive(Debug)]
pub struct Past {
    clock: Arc<dyn Clock>,
    file: Option<HistoryFile>,
    readers: Arc<Semaphore>,
    state: Mutex<PastState>,
}

#[derive(Debug, Default)]
struct PastState {
    lost: VecDeque<PastHold>,
    /// When this server started recording.
    since_ms: i64,
    /// The time of the last batch that was fully recorded.
    seen_ms: Option<i64>,
    /// The time of the last batch that was replayed after a restart.
    replayed_ms: i64,
    gaps: VecDeque<(i64, i64)>,
    /// The highest log index that a leader has reported as committed.
    committed: u64,
    /// Writing to the file is paused because disk space is low.
    is_paused: bool,
    offsets: ClockOffsets,
    /// The last fencing token that `offsets` covers.
    last_token: u64,
    /// No batch was applied since the table was restored from a snapshot.
    is_after_snapshot: bool,
}

impl PastState {
    fn note_offset(&mut self, batch: &AppliedBatch, at_ms: i64) {
        let ahead_ms = at_ms.saturating_sub(batch.now.get().cast_signed());
        let (before, after) = batch.tokens;

        // This server did not see the grants up to `before`, because they came in a snapshot. The
        // current offset is only an estimate for them: there may have been an outage since they
        // were made.
        if before > self.last_token {
            self.offsets.push(ClockOffset {
                first_token: self.last_token + 1,
                ahead_ms,
                is_estimated: true,
            });
        }

        if after > before {
            self.offsets.push(ClockOffset {
                first_token: before + 1,
                ahead_ms,
                is_estimated: batch.wall_ms == 0,
            });
        }

        self.last_token = after;
    }

    fn add_gap(&mut self, to_ms: i64) {
        let from_ms = self.seen_ms.unwrap_or(self.since_ms);
        match self.gaps.back_mut() {
            Some(last) if last.0 == from_ms => last.1 = last.1.max(to_ms),
            _ if from_ms < to_ms => self.gaps.push_back((from_ms, to_ms)),
            _ => {}
        }
        if self.gaps.len() > GAPS_MAX {
            self.gaps.pop_front();
        }
    }
}

impl Past {
    pub fn new(clock: Arc<dyn Clock>, file: Option<HistoryFile>) -> Past {
        let readers = Arc::new(Semaphore::new(READERS_MAX));
        let state = PastState { since_ms: clock.unix_ms(), ..Default::default() };
        Past { clock, file, readers, state: Mutex::new(state) }
    }

    /// Whether all holds are recorded, rather than only lost and revoked ones.
    pub fn wants_all(&self) -> bool {
        self.file.is_some()
    }

    /// Records a batch. Called for every batch, in log order.
    pub fn note(&self, batch: &AppliedBatch) {
        let wall_ms = i64::try_from(batch.wall_ms).ok().filter(|wall_ms| *wall_ms > 0);
        let at_ms = wall_ms.unwrap_or_else(|| self.clock.unix_ms());
        let mut state = lock(&self.state);
        state.note_offset(batch, at_ms);

        if std::mem::take(&mut state.is_after_snapshot) {
            let until_ms = at_ms.min(state.since_ms);
            self.add_gap(&mut state, until_ms);
        }
        if !batch.is_recorded || wall_ms.is_none() || batch.ended.len() >= EndedHold::NOTED_MAX {
            self.add_gap(&mut state, at_ms);
        }
        if !batch.is_recorded {
            state.replayed_ms = wall_ms.unwrap_or(state.replayed_ms);
            return;
        }

        state.seen_ms = wall_ms.or(state.seen_ms);
        let holds: Vec<PastHold> =
            batch.ended.iter().map(|hold| past_hold(hold, batch, &state, at_ms)).collect();

        let is_lost =
            |hold: &&PastHold| ![End::Released as i32, End::Done as i32].contains(&hold.end);
        state.lost.extend(holds.iter().filter(is_lost).cloned());
        let too_many = state.lost.len().saturating_sub(LOST_MAX);
        state.lost.drain(..too_many);
        let is_paused = state.is_paused;
        drop(state);

        match &self.file {
            Some(file) if is_paused => file.add_gap(at_ms),
            Some(file) => file.add(wall_ms, holds),
            None => {}
        }
    }

    /// Records a gap after a snapshot of unknown age replaced the table: the holds that ended since
    /// the last batch are unknown.
    pub fn skipped(&self) {
        self.add_gap(&mut lock(&self.state), self.clock.unix_ms());
    }

    /// Records that the table was restored from a snapshot at startup. The next batch determines
    /// where the resulting gap ends.
    pub fn restored(&self) {
        lock(&self.state).is_after_snapshot = true;
    }

    fn add_gap(&self, state: &mut PastState, to_ms: i64) {
        state.add_gap(to_ms);
        if let Some(file) = &self.file {
            file.add_gap(to_ms);
        }
    }

    /// Records the commit index that a leader reported.
    pub fn note_commit_index(&self, index: u64) {
        let mut state = lock(&self.state);
        state.committed = state.committed.max(index);
    }

    /// The period that this server still has to catch up on, given the index of the last entry that
    /// it applied.
    pub fn lag(&self, applied: u64) -> Option<(i64, i64)> {
        let now_ms = self.clock.unix_ms();
        let state = lock(&self.state);
        // If nothing was recorded since startup, the lag begins at the last replayed batch, so that
        // it includes the downtime.
        let seen_ms = state.seen_ms.unwrap_or(state.replayed_ms);
        let is_lagging = applied < state.committed && now_ms.saturating_sub(seen_ms) > LAG_MS;
        is_lagging.then_some((seen_ms, now_ms))
    }

    /// Pauses or resumes writing to the file. Used when disk space is low.
    pub fn pause(&self, is_paused: bool) {
        lock(&self.state).is_paused = is_paused;
    }

    /// Writes the queued holds, and stops the file's writer thread.
    pub async fn close(self: &Arc<Self>) {
        let past = self.clone();
        if past.wants_all() {
            let _ =
                tokio::task::spawn_blocking(move || past.file.iter().for_each(HistoryFile::close))
                    .await;
        }
    }

    /// The number of short holds that were skipped under load.
    pub fn left_out(&self) -> u64 {
        self.file.as_ref().map_or(0, HistoryFile::left_out)
    }

    /// How often the file could not be opened or written.
    pub fn write_failures(&self) -> u64 {
        self.file.as_ref().map_or(0, HistoryFile::failures)
    }

    /// Reads holds from the file if it is readable, and otherwise from memory. Cancel safe:
    /// dropping the future stops the search.
    pub async fn read(self: &Arc<Self>, filter: HoldFilter) -> (PastHolds, HistorySource) {
        if self.file.is_none() {
            return (self.lost(&filter), HistorySource::Memory);
        }

        // Dropping this future drops `awaited`, which stops the search.
        let awaited = Arc::new(());
        let waits = Arc::downgrade(&awaited);
        let clock = self.clock.clone();
        let deadline = clock.monotonic() + SEARCH_LIMIT;
        let may_continue = move || waits.strong_count() > 0 && clock.monotonic() < deadline;

        let turn = self.readers.clone().acquire_owned().await;
        let past = self.clone();
        let asked = filter.clone();
        let read = move || {
            // Holds the permit until the file is closed, even if the caller has canceled.
            let _turn = turn;
            past.file.as_ref().map(|file| file.read(&asked, past.clock.unix_ms(), may_continue))
        };

        match tokio::task::spawn_blocking(read).await {
            Ok(Some(Ok(mut found))) => {
                // A caller that checks only the gaps must not take the result for complete.
                if found.is_cut_short {
                    found.gaps = vec![(found.reaches_back_ms, self.clock.unix_ms())];
                }
                return (found, HistorySource::File);
            }
            Ok(Some(Err(error))) => tracing::warn!(error, "failed to read the lock history"),
            Ok(None) | Err(_) => {}
        }

        drop(awaited);
        (self.lost(&filter), HistorySource::MemoryAfterError)
    }

    /// The last holds that were lost or revoked, from memory.
    pub fn lost(&self, filter: &HoldFilter) -> PastHolds {
        let state = lock(&self.state);
        let holds =
            state.lost.iter().rev().filter(|hold| filter.wants(hold)).take(filter.most).cloned();
        let first = if state.lost.len() >= LOST_MAX { state.lost.front() } else { None };
        let reaches_back_ms = first.map_or(state.since_ms, |hold| hold.to_ms);
        let gaps =
            state.gaps.iter().copied().filter(|(_, to_ms)| *to_ms >= reaches_back_ms).collect();
        PastHolds { holds: holds.collect(), reaches_back_ms, gaps, is_cut_short: false }
    }
}

/// The fencing tokens of the done marks that a batch revoked. A done mark blocks a lock after its
/// holder has finished a job, and keeps that holder's fencing token.
pub fn revoked_marks(outputs: &[Output]) -> Vec<Token> {
    let mut last_revoked = None;
    let marks = outputs.iter().filter_map(|output| match output {
        Output::Event(Event::Revoked(hold)) => {
            last_revoked = Some(hold);
            None
        }
        Output::Event(Event::SessionEnded { session, cause: EndCause::Reopened }) => {
            last_revoked.filter(|hold| hold.session == *session).map(|hold| hold.token)
        }
        _ => None,
    });
    marks.collect()
}

fn past_hold(hold: &EndedHold, batch: &AppliedBatch, state: &PastState, at_ms: i64) -> PastHold {
    let EndedHold { name, owner, token, held_ms, waited_ms, how } = hold;
    let (end, revocation) = match how {
        HoldEnd::Released => (End::Released, None),
        HoldEnd::Done | HoldEnd::Reopened => (End::Done, None),
        HoldEnd::Expired => (End::Expired, None),
        HoldEnd::Unconfirmed => (End::Unheard, None),
        HoldEnd::Revoked(revocation) => (End::Revoked, Some(revocation)),
    };

    let done_mark = revocation.is_some() && batch.revoked_marks.contains(token);
    let end_estimated = batch.wall_ms == 0;
    // A revoked done mark gets its own row, with the fencing token of the hold that set the mark.
    // If both ended in the same millisecond, their rows would have the same key, so add 1 ms.
    let to_ms = at_ms.saturating_add((done_mark && *held_ms == 0).into());
    let (from_ms, start_estimated) = match done_mark {
        // The lock was not held while it was marked done, so this row has no duration.
        true => (to_ms, end_estimated),
        false => state.offsets.granted_ms(*token, batch.now.get().saturating_sub(*held_ms)),
    };

    PastHold {
        name: name.to_string(),
        owner: owner.to_string(),
        token: token.get(),
        from_ms: from_ms.min(to_ms),
        to_ms,
        waited_ms: waited_ms.cast_signed(),
        end: end.into(),
        by: revocation.map(|revocation| revocation.by.to_string()),
        reason: revocation
            .and_then(|revocation| revocation.reason.as_ref())
            .map(|reason| reason.to_string()),
        flags: HoldFlags { start_estimated, end_estimated, done_mark },
    }
}

/// A history without a file, for the tests of other modules.
#[cfg(test)]
pub fn in_memory() -> Arc<Past> {
    Arc::new(Past::new(crate::system::clock::SystemClock::shared(), None))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, Ordering};

    use lock_table::{Name, Owner};

    use super::*;

    #[derive(Debug)]
    struct ManualClock(AtomicI64);

    impl Clock for ManualClock {
        fn monotonic(&self) -> Duration {
            Duration::ZERO
        }

        fn unix_seconds(&self) -> u64 {
            0
        }

        fn unix_ms(&self) -> i64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    fn expired(token: u64, held_ms: u64) -> EndedHold {
        let (name, owner) = (Name::new("a").expect("good"), Owner::new("ann").expect("good"));
        EndedHold {
            name,
            owner,
            token: Token::new(token),
            held_ms,
            waited_ms: 0,
            how: HoldEnd::Expired,
        }
    }

    fn batch(
        wall_ms: u64,
        cluster_ms: u64,
        tokens: (u64, u64),
        ended: Vec<EndedHold>,
    ) -> AppliedBatch {
        let now = ClusterTime::new(cluster_ms);
        AppliedBatch { wall_ms, now, tokens, ended, revoked_marks: Vec::new(), is_recorded: true }
    }

    /// The history of a server that started at Unix time 1,000,000 ms, and applies every batch much
    /// later, at 9,000,000 ms.
    fn late_server() -> Past {
        let clock = Arc::new(ManualClock(AtomicI64::new(1_000_000)));
        let past = Past::new(clock.clone(), None);
        clock.0.store(9_000_000, Ordering::Relaxed);
        past
    }

    fn all(past: &Past) -> PastHolds {
        past.lost(&HoldFilter { until_ms: i64::MAX, most: usize::MAX, ..Default::default() })
    }

    fn times(past: &Past) -> Vec<(i64, bool, i64, bool)> {
        let times = |hold: &PastHold| {
            (hold.from_ms, hold.flags.start_estimated, hold.to_ms, hold.flags.end_estimated)
        };
        all(past).holds.iter().rev().map(times).collect()
    }

    #[test]
    fn timestamps_follow_the_leaders_clock_across_an_outage() {
        let past = late_server();
        past.note(&batch(1_001_000, 10_000, (0, 1), Vec::new()));
        // The cluster had no leader for ten minutes, so cluster time did not advance.
        past.note(&batch(1_601_000, 10_000, (1, 2), Vec::new()));
        let released = EndedHold { how: HoldEnd::Released, ..expired(2, 5_000) };
        past.note(&batch(
            1_606_000,
            15_000,
            (2, 2),
            vec![expired(1, 5_000), expired(2, 5_000), released],
        ));
        assert_eq!(
            times(&past),
            [(1_001_000, false, 1_606_000, false), (1_601_000, false, 1_606_000, false)]
        );
        assert_eq!((all(&past).reaches_back_ms, all(&past).gaps), (1_000_000, vec![]));
    }

    #[test]
    fn a_snapshot_leaves_a_gap_and_estimated_starts() {
        let past = late_server();
        past.note(&batch(1_001_000, 10_000, (0, 1), Vec::new()));
        past.skipped();
        past.note(&batch(9_000_000, 20_000, (5, 5), vec![expired(1, 10_000), expired(5, 1_000)]));
        assert_eq!(
            times(&past),
            [(1_001_000, false, 9_000_000, false), (8_999_000, true, 9_000_000, false)]
        );
        assert_eq!(all(&past).gaps, [(1_001_000, 9_000_000)]);
    }

    #[test]
    fn batches_without_a_timestamp_get_estimated_times_and_a_gap() {
        let past = late_server();
        past.note(&batch(1_001_000, 10_000, (0, 1), Vec::new()));
        past.note(&batch(0, 11_000, (1, 2), vec![expired(1, 1_000)]));
        past.note(&batch(9_001_000, 12_000, (2, 2), vec![expired(2, 1_000)]));
        assert_eq!(
            times(&past),
            [(1_001_000, false, 9_000_000, true), (9_000_000, true, 9_001_000, false)]
        );
        assert_eq!(all(&past).gaps, [(1_001_000, 9_000_000)]);
    }

    #[test]
    fn a_server_that_is_catching_up_reports_its_lag() {
        let past = late_server();
        past.note(&batch(1_001_000, 10_000, (0, 1), Vec::new()));
        past.note_commit_index(8);
        assert_eq!((past.lag(7), past.lag(8)), (Some((1_001_000, 9_000_000)), None));
    }

    #[test]
    fn the_number_of_lost_holds_in_memory_is_bounded() {
        let past = late_server();
        past.note(&batch(1_001_000, 0, (0, 1), vec![expired(1, 0); LOST_MAX + 5]));
        assert_eq!(all(&past).holds.len(), LOST_MAX);
    }
}
