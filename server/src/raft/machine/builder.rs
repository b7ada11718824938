//! Takes a snapshot of the lock table, a chunk at a time, while the table keeps changing.

use std::io;
use std::time::Duration;

use openraft::RaftSnapshotBuilder;
use prost::Message;
use tokio::time::Instant;

use super::Machine;
use crate::raft::runtime::random_u64;
use crate::raft::storage::snapshot::{SnapshotRef, current, make_current};
use crate::raft::types::{LogId, Snapshot, SnapshotMeta};
use crate::raft::{Types, codec};

/// While entries are being applied, the builder pauses after each chunk for this multiple of the
/// time that the chunk took. That leaves the lock table, the disk and the CPU free for requests,
/// even if all servers take snapshots concurrently. A slow snapshot is harmless, because no client
/// waits for it.
const PAUSE_FACTOR: u32 = 12;

/// The maximum pause after a chunk, in case the disk was slow to write it.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Takes a snapshot of the table as it was when the builder was made.
pub struct SnapshotBuilder {
    pub(super) machine: Machine,
    pub(super) generation: u64,
    pub(super) meta: SnapshotMeta,
    pub(super) finished: bool,
}

impl Drop for SnapshotBuilder {
    fn drop(&mut self) {
        if !self.finished {
            self.machine.snapshot_abort(self.generation);
        }
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotRef;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let store = self.machine.store().clone();
        match self.build().await {
            // An error would stop the server. openraft ignores a snapshot that is not newer than
            // the one that it knows.
            Err(_) if store.damage().is_some() => {
                let snapshot = SnapshotRef { store, info: Default::default() };
                Ok(Snapshot { meta: SnapshotMeta::default(), snapshot })
            }
            built => built,
        }
    }
}

impl SnapshotBuilder {
    async fn build(&mut self) -> io::Result<Snapshot> {
        let _under_way = self.machine.transfers().begin().await;
        let store = self.machine.store().clone();

        let index = self.meta.last_log_id.map_or(0, |id: LogId| id.index);
        let id = format!("{index:020}-{:016x}", random_u64());
        let mut info = codec::snapshot_meta(&id, &self.meta, 0, 0);
        store.begin_snapshot(&id, info.encode_to_vec().into()).await?;

        let mut applied = self.machine.applied();
        loop {
            let began = Instant::now();
            let Ok(chunk) = self.machine.snapshot_chunk(self.generation) else {
                // A newer snapshot was installed meanwhile: return that one instead.
                self.finished = true;
                let missing = || io::Error::other("an installed snapshot is not the current one");
                return current(&store)?.ok_or_else(missing);
            };
            let Some(chunk) = chunk else { break };

            info.bytes += chunk.len() as u64;
            store.append_chunk(&id, info.chunks, chunk.into()).await?;
            info.chunks += 1;

            // Lets other tasks run even in a simulation, where no time passes and the pause below
            // is zero.
            tokio::task::yield_now().await;
            if applied.has_changed().is_ok_and(|changed| changed) {
                applied.mark_unchanged();
                tokio::time::sleep((began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
            }
        }

        self.finished = true;
        store.finish_snapshot(&id).await?;
        make_current(&store, &info).await?;
        tracing::info!(index, bytes = info.bytes, "snapshot taken");

        // If a newer snapshot was installed meanwhile, that one stays current.
        let newest = current(&store)?;
        Ok(newest
            .unwrap_or(Snapshot { meta: self.meta.clone(), snapshot: SnapshotRef { store, info } }))
    }
}
