//! How a server leaves its cluster permanently: the leader removes it from the membership, then the
//! server stops.

use std::time::Duration;

use raftlock_proto::v1::ChangeMembersRequest;
use raftlock_proto::v1::admin_server::Admin;
use raftlock_proto::v1::change_members_request::Change;

use super::disk::REMOVED;
use super::{Node, NodeError};
use crate::auth::Requester;

/// How long a leaving server waits for its removal, which may take a leadership transfer and a
/// membership change.
pub const LEAVE_LIMIT: Duration = Duration::from_secs(15);

/// Timeout of one request for removal, and the pause before the next one.
const ASK_LIMIT: Duration = Duration::from_secs(5);
const ASK_AGAIN: Duration = Duration::from_millis(100);

impl Node {
    /// Permanently leaves the cluster, then stops. The other members no longer count this server,
    /// and its data directory cannot be reused. If this server is the only member, it stops without
    /// being removed.
    ///
    /// # Errors
    /// Fails if the cluster does not remove the server within 15 s. The server has then stopped,
    /// but may still be a member.
    pub async fn leave(self) -> Result<(), NodeError> {
        self.admin.ranks.note_stopping();
        // Let this server's client send its releases while the server can still reach the leader.
        self.in_process.close().await;
        let left = tokio::time::timeout(LEAVE_LIMIT, self.be_removed()).await;
        self.shutdown().await;
        left.unwrap_or(Err(NodeError::NotRemoved))
    }

    async fn be_removed(&self) -> Result<(), NodeError> {
        let me = self.admin.bootstrap.me().0;
        let request =
            ChangeMembersRequest { change: Some(Change::Remove(me.to_string())), force: true };
        loop {
            let alone =
                self.admin.raft.get().is_none_or(|raft| raft.membership().members.len() <= 1);
            if alone || matches!(*self.failed.borrow(), Some(NodeError::Removed)) {
                return Ok(());
            }

            let mut request = tonic::Request::new(request.clone());
            request.extensions_mut().insert(Requester::Trusted);
            let asked = self.admin.change_members(request);
            match tokio::time::timeout(ASK_LIMIT, asked).await {
                Ok(Ok(_)) => {
                    self.store.put_value(REMOVED, vec![1].into()).await?;
                    return Ok(());
                }
                // Retry: this server is transferring leadership, there is currently no leader, or
                // the request timed out.
                _ => tokio::time::sleep(ASK_AGAIN).await,
            }
        }
    }
}
