//! Holds back appends that carry only a commit index, so that the index travels with the
//! next entries.

use std::time::Duration;

use futures_util::{FutureExt, Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::time::timeout;

use crate::raft::Types;
use crate::store::Store;

/// How long a new commit index waits to be piggybacked on new entries. The delay is harmless: no
/// client waits for a follower to apply entries, and openraft's heartbeats carry the commit index
/// too. Sending it immediately would cost an extra request and response per batch, before the
/// leader responds to its clients.
pub const COMMIT_LINGER: Duration = Duration::from_millis(10);

/// Drops a request without entries if another request follows within [`COMMIT_LINGER`], because the
/// later one supersedes it.
///
/// Once the whole log is sent, `requests` is not polled until the log grows or that time has
/// passed. So a busy leader does not even build the requests that it would drop.
pub fn merge_empty_appends<S>(
    requests: S,
    log: Store,
) -> impl Stream<Item = AppendEntriesRequest<Types>>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Unpin,
{
    stream::unfold(
        (requests.enumerate().fuse(), log, None),
        |(mut requests, log, last_sent)| async move {
            if let Some(index) = last_sent
                && timeout(COMMIT_LINGER, log.appended_after(index)).await.is_err()
                && let Some(overdue) = requests.next().now_or_never()
            {
                return Some((overdue?.1, (requests, log, None)));
            }

            let (number, mut next) = requests.next().await?;
            while next.entries.is_empty() {
                match timeout(COMMIT_LINGER, requests.next()).await {
                    Ok(Some((_, another))) => next = another,
                    Ok(None) | Err(_) => break,
                }
            }

            // A new leader probes with a stream of one request, and replicates only after that
            // stream has closed.
            let last_entry = if number > 0 { next.entries.last() } else { None };
            let last_sent = last_entry.map(|entry| entry.log_id.index);
            Some((next, (requests, log, last_sent)))
        },
    )
}

#[cfg(test)]
pub mod tests {
    use openraft::entry::RaftEntry;

    use super::*;
    use crate::raft::types::{Entry, LeaderId, LogId, Payload, Vote};
    use crate::store::{StoreOptions, WriterMode};

    pub fn request(index: u64, entries: usize) -> AppendEntriesRequest<Types> {
        let id = |index| LogId::new(LeaderId { term: 7, node_id: 1 }, index);
        let entry = |at| Entry::new(id(index + 1 + at as u64), Payload::Blank);
        AppendEntriesRequest {
            vote: Vote::new(7, 1),
            prev_log_id: Some(id(index)),
            entries: (0..entries).map(entry).collect(),
            leader_commit: Some(id(index)),
        }
    }

    /// The commit index and the number of entries.
    fn shape(request: Option<AppendEntriesRequest<Types>>) -> Option<(u64, usize)> {
        request
            .map(|request| (request.leader_commit.map_or(0, |id| id.index), request.entries.len()))
    }

    fn empty_log() -> (Store, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions {
            allow_volatile: true,
            writer: WriterMode::Inline,
            ..StoreOptions::new(dir.path())
        };
        (Store::open(options).unwrap(), dir)
    }

    async fn append(log: &Store, index: u64) {
        log.append(vec![(index, "entry".into())], Box::new(Result::unwrap)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn no_request_is_built_until_the_log_grows_or_the_linger_ends() {
        let ((log, _dir), built) = (empty_log(), std::cell::Cell::new(0));
        let wanted = stream::iter([request(0, 1), request(1, 1), request(2, 1), request(3, 0)]);
        let wanted = wanted.inspect(|_| built.set(built.get() + 1)).chain(stream::pending());
        let mut sent = std::pin::pin!(merge_empty_appends(wanted, log.clone()));
        let began = tokio::time::Instant::now();
        append(&log, 2).await;
        assert_eq!(shape(sent.next().await), Some((0, 1)));
        assert_eq!(shape(sent.next().await), Some((1, 1)));
        assert!(sent.next().now_or_never().is_none());
        assert_eq!(built.get(), 2);
        append(&log, 3).await;
        assert_eq!(shape(sent.next().await), Some((2, 1)));
        assert!(began.elapsed().is_zero());
        assert_eq!(shape(sent.next().await), Some((3, 0)));
        assert_eq!(began.elapsed(), COMMIT_LINGER);
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_closes_its_stream_immediately() {
        let (log, _dir) = empty_log();
        append(&log, 1).await;
        assert_eq!(
            merge_empty_appends(stream::iter([request(0, 1)]), log).count().now_or_never(),
            Some(1)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_empty_append_is_delayed_and_replaced_by_the_next_append() {
        let (send, receive) = tokio::sync::mpsc::unbounded_channel();
        let wanted = tokio_stream::wrappers::UnboundedReceiverStream::new(receive);
        let (log, _dir) = empty_log();
        let mut sent = std::pin::pin!(merge_empty_appends(wanted, log));
        let began = tokio::time::Instant::now();
        // A request with entries is sent immediately, and replaces a waiting one without entries.
        send.send(request(1, 1)).unwrap();
        assert_eq!(shape(sent.next().await), Some((1, 1)));
        send.send(request(2, 0)).unwrap();
        send.send(request(2, 3)).unwrap();
        assert_eq!(shape(sent.next().await), Some((2, 3)));
        assert!(began.elapsed().is_zero());
        // A request without entries is sent after the delay, or as soon as the stream ends.
        send.send(request(5, 0)).unwrap();
        assert_eq!(shape(sent.next().await), Some((5, 0)));
        assert_eq!(began.elapsed(), COMMIT_LINGER);
        send.send(request(6, 0)).unwrap();
        drop(send);
        assert_eq!(shape(sent.next().await), Some((6, 0)));
        assert_eq!(began.elapsed(), COMMIT_LINGER);
        assert_eq!(shape(sent.next().await), None);
    }
}
