//! Linearizable reads (Raft thesis 6.4, ReadIndex).
//!
//! openraft chooses the read index, sends a round of heartbeats, and waits until a quorum has
//! responded and the index is applied. It infers from log IDs which request a response belongs to.
//! If it mistook a delayed response for a recent one, it would confirm a leader that has since
//! been deposed.
//!
//! As a second guard, a read also waits until a quorum has accepted a heartbeat or an append that
//! was sent after the read began, in the same term (`confirmations`). Concurrent reads share those
//! requests. This check sends no messages of its own, so it adds no round trip and no load on a
//! slow follower.

use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};

use super::{RaftHandle, ReadError};
use crate::raft::replication::confirmations::ReadNumber;
use crate::raft::types::LeaderId;

impl RaftHandle {
    /// Waits until this server, as the leader, has applied everything that was acknowledged before
    /// the call. A read of the table after it is linearizable.
    pub async fn read_point(&self) -> Result<(), ReadError> {
        if self.leadership.borrow().serving.is_none() {
            return Err(ReadError::NotLeader);
        }

        // Register the read first, so that the heartbeats that openraft sends for it count as
        // confirmations.
        let read = self.confirmations.begin_read();
        let leader = match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            // The read index is never before the leader's first entry, so its log ID identifies the
            // current leader and term.
            Ok(read_index) => *read_index.committed_leader_id(),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                return Err(ReadError::NotLeader);
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                return Err(ReadError::NoQuorum);
            }
            Err(RaftError::Fatal(fatal)) => return Err(ReadError::Stopped(fatal.to_string())),
        };

        // The same limit as openraft's own wait for a quorum.
        let confirmed = tokio::time::timeout(self.election_max, self.confirmed(leader, read)).await;
        confirmed.unwrap_or(Err(ReadError::NoQuorum))
    }

    /// Waits until a quorum has confirmed `leader` for `read`. That has usually happened already.
    async fn confirmed(&self, leader: LeaderId, read: ReadNumber) -> Result<(), ReadError> {
        let mut confirmations = self.confirmations.changes();
        let mut metrics = self.raft.server_metrics();
        loop {
            {
                // The membership in openraft's metrics can be one change out of date. That is safe,
                // because the quorums of consecutive memberships overlap.
                let now = metrics.borrow_watched();
                if now.vote.leader_id != leader {
                    return Err(ReadError::NotLeader);
                }
                let voter_sets = now.membership_config.membership().get_joint_config();
                if self.confirmations.has_quorum(voter_sets, leader, read) {
                    return Ok(());
                }
            }

            tokio::select! {
                biased;
                _ = confirmations.changed() => {}
                changed = metrics.changed() => changed.map_err(|_| ReadError::NotLeader)?,
            }
        }
    }
}
