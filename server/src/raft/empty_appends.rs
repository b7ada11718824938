//! Holds back appends that carry only a commit index, so that the index travels with the next entries.

use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;

use super::Types;

/// How long a new commit index waits to be piggybacked on new entries. The delay is harmless: no client waits for a follower to
/// apply entries, and openraft's heartbeats carry the commit index too. Sending it immediately would cost an extra request and
/// response per batch, before the leader responds to its clients.
const COMMIT_LINGER: Duration = Duration::from_millis(10);

/// Drops a request without entries if another request follows within [`COMMIT_LINGER`], because the later one supersedes it.
pub fn merge_empty_appends<S>(requests: S) -> impl Stream<Item = AppendEntriesRequest<Types>>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Unpin,
{
    stream::unfold(requests.fuse(), |mut requests| async move {
        let mut next = requests.next().await?;
        while next.entries.is_empty() {
            match tokio::time::timeout(COMMIT_LINGER, requests.next()).await {
                Ok(Some(another)) => next = another,
                Ok(None) | Err(_) => break,
            }
        }
        Some((next, requests))
    })
}

#[cfg(test)]
pub mod tests {
    use openraft::entry::RaftEntry;

    use super::*;
    use crate::raft::types::{Entry, LeaderId, LogId, Payload, Vote};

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
        request.map(|request| (request.leader_commit.map_or(0, |id| id.index), request.entries.len()))
    }

    #[tokio::test(start_paused = true)]
    async fn an_empty_append_is_delayed_and_replaced_by_the_next_append() {
        let (send, receive) = tokio::sync::mpsc::unbounded_channel();
        let wanted = tokio_stream::wrappers::UnboundedReceiverStream::new(receive);
        let mut sent = std::pin::pin!(merge_empty_appends(wanted));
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
