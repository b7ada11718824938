//! Implements openraft's log and vote storage on top of `store`.
//!
//! When an append returns, its entries are readable. openraft is notified that they are durable
//! once their transaction is on disk, in the order of the appends. Saving a vote and truncating the
//! log wait for the disk. Purging and saving the committed index do not, and are written with a
//! later transaction: openraft awaits these calls in its main loop, so waiting would
//! delay heartbeats.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};

use crate::observers::ages::Ages;
use crate::raft::codec::{self, Malformed};
use crate::raft::leadership::pre_vote::PreVotePause;
use crate::raft::types::{Entry, LogId, Payload, Vote};
use crate::raft::{EncodedBatch, Types};
use crate::store::{Floor, READ_BYTES_MAX, Store, StoreError};
use crate::system::advice::CHECK_QUORUM_FIRST;

/// The log of this server. Clones are readers of the same log.
#[derive(Clone, Debug)]
pub struct LogStore(pub Store, pub Arc<Ages>, pub Arc<PreVotePause>);

/// The committed index is saved only once per this many entries. It is a hint that lets a restarted
/// server apply the log before it hears from a leader. Saving it every time would write one more
/// SQLite page per transaction, as much as a small entry does.
const COMMITTED_EVERY: u64 = 64;

/// The largest batch that openraft may read ahead. A thousand of these take as much memory as one
/// read of the log.
const READ_AHEAD_BATCH_BYTES_MAX: usize = 2 << 10;

impl LogStore {
    /// Reads entries of `range`: at least one if there is any, and no more once [`READ_BYTES_MAX`]
    /// is reached.
    pub(crate) async fn read(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        let rows = self.0.read_range(range, READ_BYTES_MAX).await?;
        let entry = |(index, bytes): (u64, Bytes)| {
            codec::entry_from_bytes(bytes)
                .map_err(|error| unreadable(&format!("log row {index}"), error))
        };
        rows.into_iter().map(entry).collect()
    }

    /// Reads all entries of `range` in chunks, so that replaying the log after a restart does not
    /// load all of it into memory.
    fn parts(
        &self,
        range: Range<u64>,
    ) -> impl Stream<Item = io::Result<Vec<Entry>>> + Send + use<> {
        stream::try_unfold((self.clone(), range), |(log, rest)| async move {
            let part = if rest.is_empty() { Vec::new() } else { log.read(rest.clone()).await? };
            let next = part.last().map(|last| last.log_id.index + 1);
            Ok::<_, io::Error>(next.map(|next| (part, (log, next..rest.end))))
        })
    }

    fn floor(&self) -> io::Result<Option<LogId>> {
        let floor = self.0.log_state().floor.map(|floor| floor.data);
        decode("the purge floor", floor, codec::log_id_from_bytes)
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.parts(bounds(&range)).try_concat().await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let part = match self.read(start..end).await {
            // Only replication calls this, and an error would stop the server. `network.rs` fails
            // the stream instead.
            Err(_) if self.0.damage().is_some() => return Ok(Vec::new()),
            part => part?,
        };
        if start >= end || part.first().is_some_and(|entry| entry.log_id.index == start) {
            return Ok(part);
        }

        // The entry at `start` is gone. That is legitimate: a replication task that openraft has
        // told to stop may still request entries that the next leader has since truncated.
        // Returning later entries would leave a gap in the follower's log, and an error would stop
        // this server. So return nothing, and openraft sends a heartbeat or ends the task. This
        // hides no corruption, because the store reports lost rows itself.
        Ok(Vec::new())
    }

    /// The entries for the state machine. Large batches are replaced by empty ones, which
    /// `deferred.rs` restores.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let range = bounds(&range);
        let mut next = range.start;
        let parts =
            self.parts(range).map_ok(|part| stream::iter(part.into_iter().map(Ok::<_, io::Error>)));
        Box::pin(parts.try_flatten().map(move |entry| {
            let mut entry = entry?;
            if entry.log_id.index != next {
                return Err(missing(next));
            }
            next += 1;

            if let Payload::Normal(batch) = &mut entry.payload
                && batch.0.len() > READ_AHEAD_BATCH_BYTES_MAX
            {
                *batch = EncodedBatch::default();
            }
            Ok(entry)
        }))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        decode("the vote", self.0.vote(), codec::vote_from_bytes)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let purged = self.floor()?;
        let last = match self.0.log_state().last {
            None => purged,
            Some(index) => self.read(index..index + 1).await?.last().map(|entry| entry.log_id),
        };
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let began = tokio::time::Instant::now();
        self.0.save_vote(codec::vote_bytes(*vote)).await?;
        self.2.begin(began.elapsed());
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let Some(id) = committed else { return Ok(()) };
        let saved = self.read_committed().await?;
        if saved.is_none_or(|saved| id.index >= saved.index + COMMITTED_EVERY) {
            self.0.set_committed(codec::log_id_bytes(id))?;
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        decode("the committed index", self.0.committed(), codec::log_id_from_bytes)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let rows: Vec<_> =
            entries.into_iter().map(|one| (one.log_id.index, codec::entry_bytes(&one))).collect();
        if let Some(((first, _), (last, _))) = rows.first().zip(rows.last()) {
            self.1.note_append(*first, *last);
        }

        let done = Box::new(move |result: Result<(), _>| {
            flushed.io_completed(result.map_err(io::Error::other))
        });
        Ok(self.0.append(rows, done).await?)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        Ok(self.0.truncate_from(last.map_or(0, |id| id.index + 1)).await?)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        Ok(self.0.purge(Floor { index: upto.index, data: codec::log_id_bytes(upto) })?)
    }
}

/// openraft expects storage errors as `io::Error`.
impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        io::Error::other(error)
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

/// Decodes a value of `raft.db` that may be absent.
fn decode<T>(
    what: &str,
    bytes: Option<Bytes>,
    read: impl Fn(&[u8]) -> Result<T, Malformed>,
) -> io::Result<Option<T>> {
    bytes.map(|bytes| read(&bytes)).transpose().map_err(|error| unreadable(what, error))
}

pub(crate) fn missing(index: u64) -> io::Error {
    io::Error::other(format!("the log has no entry {index}"))
}

pub(crate) fn unreadable(what: &str, error: Malformed) -> io::Error {
    io::Error::other(format!(
        "raft.db: cannot read {what}: {error}. This server's disk cannot be trusted: replace the server. \
         {CHECK_QUORUM_FIRST}"
    ))
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry;
    use raftlock_sim::simdisk;

    use super::*;
    use crate::raft::types::LeaderId;
    use crate::store::StoreOptions;

    fn id(index: u64) -> LogId {
        LogId::new(LeaderId { term: 1, node_id: 1 }, index)
    }

    #[tokio::test]
    async fn the_committed_index_is_saved_only_periodically() {
        const DISK: &str = "log-committed";
        simdisk::mount(DISK, simdisk::Disk::new());
        let store = Store::open(StoreOptions::simulated(simdisk::VFS, DISK)).expect("a fresh disk");
        let mut log = LogStore(store.clone(), Default::default(), Default::default());
        for index in 0..=130 {
            log.append([Entry::new(id(index), Payload::Blank)], IOFlushed::noop())
                .await
                .expect("appended");
            log.save_committed(Some(id(index))).await.expect("noted");
            let saved = id(index / COMMITTED_EVERY * COMMITTED_EVERY);
            assert_eq!(log.read_committed().await.expect("known"), Some(saved));
        }
        store.abandon();
        let store =
            Store::open(StoreOptions::simulated(simdisk::VFS, DISK)).expect("it was written");
        let known = LogStore(store, Default::default(), Default::default())
            .read_committed()
            .await
            .expect("known");
        assert_eq!(known, Some(id(128)), "a little behind, and never ahead");
        simdisk::unmount(DISK);
    }

    #[tokio::test]
    async fn a_read_that_starts_at_a_purged_entry_returns_nothing() {
        const DISK: &str = "log-purged-reads";
        simdisk::mount(DISK, simdisk::Disk::new());
        let store = Store::open(StoreOptions::simulated(simdisk::VFS, DISK)).expect("a fresh disk");
        let mut log = LogStore(store, Default::default(), Default::default());
        let entries = (0..10).map(|index| Entry::new(id(index), Payload::Blank));
        log.append(entries, IOFlushed::noop()).await.expect("appended");
        log.purge(id(5)).await.expect("purged");

        for start in 0..=5 {
            assert!(
                log.limited_get_log_entries(start, 10).await.expect("no error").is_empty(),
                "{start}"
            );
        }
        assert_eq!(log.limited_get_log_entries(6, 10).await.expect("it is there").len(), 4);
        simdisk::unmount(DISK);
    }

    #[tokio::test]
    async fn a_closed_stream_that_reads_truncated_entries_does_not_stop_the_server() {
        const DISK: &str = "log-truncated-reads";
        simdisk::mount(DISK, simdisk::Disk::new());
        let store = Store::open(StoreOptions::simulated(simdisk::VFS, DISK)).expect("a fresh disk");
        let mut log = LogStore(store, Default::default(), Default::default());
        let entries = (0..10).map(|index| Entry::new(id(index), Payload::Blank));
        log.append(entries, IOFlushed::noop()).await.expect("appended");
        log.truncate_after(Some(id(5))).await.expect("truncated");

        assert_eq!(log.limited_get_log_entries(4, 10).await.expect("no error").len(), 2);
        assert!(log.limited_get_log_entries(6, 10).await.expect("no error").is_empty());
        simdisk::unmount(DISK);
    }
}
