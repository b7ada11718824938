//! Bounds the memory of committed entries that wait to be applied.
//!
//! openraft reads all entries of an apply into memory, and up to 1,024 more ahead, whatever their
//! size. A follower that catches up would therefore hold most of its log in memory. So
//! `LogStore::entries_stream` empties large batches, and the state machine reads those batches from
//! the log when it applies them. The entries are still there, because openraft purges only applied
//! entries, and truncates only uncommitted ones.

use std::io;

use bytes::Bytes;

use super::log::{LogStore, missing};
use crate::raft::EncodedBatch;
use crate::raft::types::{Entry, LogId, Payload};

/// Reads deferred batches from the log, in log order. Use one value per call of `apply`, because it
/// may buffer entries beyond that call's range, which a new leader can still replace.
pub(crate) struct DeferredBatches {
    log: LogStore,
    /// The rest of the last read. A read from disk waits for pending fsyncs, so reading entries one
    /// by one would be too slow.
    buffered: std::vec::IntoIter<Entry>,
}

impl DeferredBatches {
    pub(crate) fn new(log: LogStore) -> Self {
        DeferredBatches { log, buffered: Default::default() }
    }

    /// Returns the batch of the entry `id`: `batch` itself, unless it was deferred.
    pub(crate) async fn resolve(
        &mut self,
        id: LogId,
        EncodedBatch(batch): EncodedBatch,
    ) -> io::Result<Bytes> {
        if !batch.is_empty() {
            return Ok(batch);
        }

        if self.buffered.as_slice().last().is_none_or(|last| last.log_id.index < id.index) {
            self.buffered = self.log.read(id.index..u64::MAX).await?.into_iter();
        }
        match self.buffered.find(|entry| entry.log_id == id).map(|entry| entry.payload) {
            Some(Payload::Normal(EncodedBatch(batch))) => Ok(batch),
            _ => Err(missing(id.index)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt;
    use openraft::RaftLogReader;
    use openraft::entry::RaftEntry;
    use openraft::storage::{IOFlushed, RaftLogStorage};

    use super::*;
    use crate::raft::types::LeaderId;
    use crate::store::{Store, StoreOptions, WriterMode};

    #[tokio::test]
    async fn large_batches_are_read_only_when_they_are_applied() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let options = StoreOptions {
            allow_volatile: true,
            cache_bytes: 4 << 20,
            writer: WriterMode::Inline,
            ..StoreOptions::new(dir.path())
        };
        let mut log = LogStore(
            Store::open(options).expect("a fresh store opens"),
            Default::default(),
            Default::default(),
        );
        let id = |index| LogId::new(LeaderId { term: 1, node_id: 1 }, index);
        // 16 MiB, which takes several reads.
        let batch = |index: u64| {
            Bytes::from(vec![index as u8; if index.is_multiple_of(3) { 100 } else { 256 << 10 }])
        };
        let entries =
            (0..96).map(|index| Entry::new(id(index), Payload::Normal(EncodedBatch(batch(index)))));
        log.append(entries, IOFlushed::noop()).await.expect("appended");

        let read_ahead: Vec<Entry> =
            log.entries_stream(0..96).await.try_collect().await.expect("read");
        assert_eq!(read_ahead.len(), 96);
        let mut deferred = DeferredBatches::new(log);
        for Entry { log_id, payload } in read_ahead {
            let Payload::Normal(held) = payload else { panic!("{log_id} has no batch") };
            assert!(held.0.len() <= 100, "openraft holds {held}");
            assert!(
                deferred.resolve(log_id, held).await.expect("read") == batch(log_id.index),
                "{log_id}"
            );
        }
        let other_leader = LogId::new(LeaderId { term: 2, node_id: 1 }, 95);
        for absent in [other_leader, id(96)] {
            assert!(deferred.resolve(absent, EncodedBatch::default()).await.is_err(), "{absent}");
        }
    }
}
