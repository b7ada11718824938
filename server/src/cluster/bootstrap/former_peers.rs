//! Keeps a member that has lost its disk from bootstrapping a second cluster.
//!
//! A cluster that grew from one server has a member without seeds, which would bootstrap again on
//! an empty disk. Its former peers keep pinging its address, so it listens for them first. It
//! misses peers that are down, or cannot reach it in time.

use std::time::Duration;

use super::Bootstrap;
use super::search::LOG_EVERY;
use crate::store::StoreError;
use crate::system::advice::FOLLOW_RUNBOOK;

/// How long to listen. A peer pings every 250 ms, and redials after at most 500 ms.
const LISTEN_FOR: Duration = Duration::from_secs(1);

/// A store key that is present once a former peer has called. The calls stop when the old member is
/// removed, and a restart must not bootstrap then either.
const WAS_CALLED: &str = "was_called";

impl Bootstrap {
    /// Call this before a server bootstraps alone merely because it has no other seeds. Never
    /// returns if a cluster expects a member at this address. The server stays up, because a
    /// supervisor would restart it until no peer calls in time.
    pub(super) async fn listen_for_former_peers(&self) -> Result<(), StoreError> {
        tokio::time::sleep(LISTEN_FOR).await;
        if !self.is_called_by_member() && self.store.value(WAS_CALLED).is_none() {
            return Ok(());
        }

        self.store.put_value(WAS_CALLED, vec![1].into()).await?;
        let reason = format!(
            "not bootstrapping: a cluster expects one of its members at {}, so this server has probably lost \
             its disk. To rejoin, set --seeds to the other servers. If that cluster has no quorum, {FOLLOW_RUNBOOK}. \
             If this server is meant to start an unrelated cluster, set --bootstrap-expect 1",
            self.me().1.peer_address
        );
        self.note_wait_reason(reason.clone());
        loop {
            tracing::warn!("{reason}");
            tokio::time::sleep(LOG_EVERY).await;
        }
    }
}
