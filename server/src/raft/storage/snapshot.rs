//! Snapshots of the lock table: tracks the current one, and sends it to followers in chunks.
//! `machine/builder.rs` takes them.
//!
//! openraft handles only a [`SnapshotRef`], never the bytes. After all chunks are on disk, one
//! small transaction makes the snapshot current. A transfer has a timeout for each chunk, but no
//! overall timeout. An interrupted transfer resumes at the first chunk that the receiver lacks.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use raftlock_proto::peer;
use tokio::sync::{OwnedRwLockReadGuard, RwLock, RwLockWriteGuard, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::log::unreadable;
use crate::peers::links::{ClusterLinks, Lane, PeerCallError};
use crate::raft::codec::{self, checked_vote};
use crate::raft::types::{Snapshot, Vote};
use crate::store::{SnapshotPointer, Store};

/// How long the receiver may take for one chunk: it writes a megabyte to a disk that may stall for
/// several seconds.
pub const CHUNK_IDLE_LIMIT: Duration = Duration::from_secs(20);

/// The maximum number of unacknowledged chunks: enough to keep the receiver's disk busy while the
/// next chunk is in transit.
const CHUNKS_IN_FLIGHT: u64 = 4;

/// A snapshot in a store.
#[derive(Clone, Debug)]
pub struct SnapshotRef {
    /// The store that holds its chunks.
    pub store: Store,
    /// The snapshot's metadata, including its size and its id, which is unique across servers.
    pub info: peer::SnapshotMeta,
}

/// This server's current snapshot, according to the store's snapshot pointer.
pub fn current(store: &Store) -> io::Result<Option<Snapshot>> {
    let Some(pointer) = store.current_snapshot() else { return Ok(None) };
    let read = codec::snapshot_from_bytes(&pointer.meta);
    let (meta, info) = read.map_err(|error| unreadable("the snapshot pointer", error))?;
    Ok(Some(Snapshot { meta, snapshot: SnapshotRef { store: store.clone(), info } }))
}

/// Makes a snapshot whose chunks are on disk the current one. `compaction` deletes the
/// others later.
pub async fn make_current(store: &Store, info: &peer::SnapshotMeta) -> io::Result<()> {
    let covers = info.last_log.map(|id| id.index);
    let pointer =
        SnapshotPointer { id: info.id.clone(), covers, meta: info.encode_to_vec().into() };
    Ok(store.switch_snapshot(pointer, None).await?)
}

/// Copies a snapshot with all its chunks from another store in the same process. Transfers between
/// servers use [`send`].
pub async fn copy_into(store: &Store, from: &SnapshotRef) -> io::Result<()> {
    let info = &from.info;
    store.begin_snapshot(&info.id, info.encode_to_vec().into()).await?;
    for number in 0..info.chunks {
        let chunk = from.store.read_chunk(&info.id, number).await?;
        store.append_chunk(&info.id, number, chunk).await?;
    }
    store.finish_snapshot(&info.id).await?;
    Ok(())
}

/// Tracks the snapshots that are being taken, sent or received. While any is in progress, no
/// snapshots or log entries are deleted.
#[derive(Clone, Debug, Default)]
pub struct Transfers(Arc<RwLock<()>>);

/// Marks a snapshot as in progress until dropped.
pub type TransferGuard = OwnedRwLockReadGuard<()>;

impl Transfers {
    /// Marks a snapshot as in progress. Waits while snapshots or log entries are being deleted.
    pub async fn begin(&self) -> TransferGuard {
        self.0.clone().read_owned().await
    }

    /// Returns a guard if no snapshot is in progress. None can begin until the guard is dropped.
    pub fn none(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        self.0.try_write().ok()
    }
}

/// Sends `snapshot` to `target`, and waits until it is installed there. Returns the receiver's
/// vote, which tells openraft whether the receiver has seen a newer term. Calls `stored` with the
/// number of chunks that the receiver has.
///
/// The transfer blocks compaction only from the receiver's first reply on. A receiver that is dead,
/// frozen or has a hung disk sends none. If the snapshot was deleted before that reply, the
/// transfer fails with `NOT_FOUND`, and the caller guards one retry.
pub async fn send(
    links: &ClusterLinks,
    target: u64,
    address: &str,
    vote: Vote,
    snapshot: SnapshotRef,
    transfers: &Transfers,
    stored: impl Fn(u64),
) -> Result<Vote, PeerCallError> {
    let SnapshotRef { store, info } = snapshot;
    let envelope = links.identity().envelope(target);
    let (requests, outgoing) = mpsc::channel(CHUNKS_IN_FLIGHT as usize);
    let first = peer::SnapshotRequest {
        envelope: envelope.clone(),
        vote: Some(codec::vote(vote)),
        meta: Some(info.clone()),
        ..Default::default()
    };
    requests.send(first).await.expect("the receiver is held here");

    let mut peer = links.links.peer(Lane::Snapshot, address).await?;
    let connection = peer.clone();
    let failed = |status| links.links.failed(Lane::Snapshot, address, &connection, status);
    let replies = peer.client.snapshot(ReceiverStream::new(outgoing));
    let mut replies = within(address, replies).await?.map_err(failed)?.into_inner();

    let mut next_to_send = None;
    let mut under_way = None;
    loop {
        let reply = within(address, replies.message()).await?.map_err(failed)?;
        let reply = reply
            .ok_or_else(|| failed(Status::aborted("the snapshot transfer ended prematurely")))?;
        links.check(address, target, reply.envelope.as_ref()).await?;

        if reply.vote.is_some() {
            let theirs = checked_vote(reply.vote, vote.leader_id.term);
            return theirs.map_err(|why| failed(Status::data_loss(why.to_string())));
        }

        if under_way.is_none() {
            under_way = Some(transfers.begin().await);
        }
        stored(reply.next_chunk);

        let next = next_to_send.get_or_insert(reply.next_chunk);
        while *next < info.chunks && *next < reply.next_chunk + CHUNKS_IN_FLIGHT {
            let data = store.read_chunk(&info.id, *next).await;
            let is_current = store.current_snapshot().is_some_and(|current| current.id == info.id);
            let code = if is_current { Code::DataLoss } else { Code::NotFound };
            let data = data.map_err(|error| failed(Status::new(code, error.to_string())))?;

            let envelope = envelope.clone();
            let crc = crc32c::crc32c(&data);
            let request =
                peer::SnapshotRequest { envelope, chunk: *next, data, crc, ..Default::default() };
            if requests.send(request).await.is_err() {
                break; // the stream has closed, and reading the next reply returns the reason
            }
            *next += 1;
        }
    }
}

async fn within<T>(address: &str, what: impl Future<Output = T>) -> Result<T, PeerCallError> {
    let timed = tokio::time::timeout(CHUNK_IDLE_LIMIT, what).await;
    timed.map_err(|_| PeerCallError::Timeout {
        address: address.to_owned(),
        limit: CHUNK_IDLE_LIMIT,
    })
}
