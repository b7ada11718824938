//! Keeps a member that has lost its disk from bootstrapping a second cluster.
//!
//! A cluster that grew from one server has a member without seeds, which would bootstrap again on
//! an empty disk. Its former peers keep pinging its address, so it listens for such *calls*:
//!
//! 1. After a call in its first second, it does not bootstrap.
//! 2. After a call in the next minute, it stops serving, because its peers were only late.
//! 3. A later call is only reported. The address may have been reused, and an established cluster
//!    must not stop for that.

use std::time::Duration;

use bytes::Bytes;
use raftlock_proto::peer::Envelope;
use tokio::time::timeout;

use super::search::LOG_EVERY;
use super::{Bootstrap, BootstrapPlan};
use crate::raft::{Member, RaftHandle};
use crate::store::{Store, StoreError};
use crate::system::advice::FOLLOW_RUNBOOK;

/// How long to listen. A peer pings every 250 ms, and redials after at most 500 ms.
const LISTEN_FOR: Duration = Duration::from_secs(1);

/// A store key that is present once a former peer has called. The calls stop when the old member is
/// removed, and a restart must not bootstrap then either.
const WAS_CALLED: &str = "was_called";

/// How long after the bootstrap a call stops the server. Long enough for machines that boot
/// together.
const PROBATION: Duration = Duration::from_secs(60);

/// A store key that is set until the server has run for [`PROBATION`], so that a restart does not
/// end that period.
const ON_PROBATION: &str = "on_probation";

/// A store key whose value is the former peer that has stopped this server. [`WAS_CALLED`] cannot
/// serve for this, because it stays set when the server later joins a cluster.
const STOPPED_BY: &str = "stopped_by";

/// How long after the last call it is reported. Covers a restart of the caller.
const REPORT_FOR: Duration = Duration::from_secs(15);

/// Returns why this server must not start, if a former peer has stopped it.
pub fn why_stopped(store: &Store) -> Option<String> {
    let caller = store.value(STOPPED_BY).filter(|caller| !caller.is_empty())?;
    Some(advice(&String::from_utf8_lossy(&caller)))
}

/// Records the operator's decision that this server's cluster is unrelated to any that calls it.
pub async fn ignore_former_peers(store: &Store) -> Result<(), StoreError> {
    for key in [ON_PROBATION, STOPPED_BY] {
        if is_set(store, key) {
            store.put_value(key, Bytes::new()).await?;
        }
    }
    Ok(())
}

impl Bootstrap {
    /// Call this before a server bootstraps alone merely because it has no other seeds. Never
    /// returns if a cluster expects a member at this address. The server stays up, because a
    /// supervisor would restart it until no peer calls in time.
    pub(super) async fn listen_for_former_peers(
        &self,
        plan: &BootstrapPlan,
    ) -> Result<(), StoreError> {
        tokio::time::sleep(LISTEN_FOR).await;
        if !self.is_called_by_member() && self.store.value(WAS_CALLED).is_none() {
            if plan.keeps_listening {
                self.store.put_value(ON_PROBATION, vec![1].into()).await?;
            }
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

    /// Handles a ping, which is a call if it comes from another cluster.
    pub fn on_pinged(&self, envelope: &Envelope, sender: &Member) {
        if self.cluster().is_some_and(|ours| envelope.cluster_id != ours.0[..]) {
            self.caller.send_replace(format!("{} ({})", sender.peer_address, sender.name));
        }
    }

    /// Listens for calls while this server is serving. Returns the caller if the server must stop.
    pub async fn keep_listening(
        &self,
        plan: &BootstrapPlan,
        raft: &RaftHandle,
    ) -> Result<String, StoreError> {
        if is_set(&self.store, ON_PROBATION) {
            if let Ok(caller) = timeout(PROBATION, self.next_call(raft)).await {
                return Ok(caller);
            }
            self.store.put_value(ON_PROBATION, Bytes::new()).await?;
        }
        if !plan.keeps_listening {
            return std::future::pending().await;
        }

        let mut is_reported = false;
        loop {
            let caller = timeout(REPORT_FOR, self.next_call(raft)).await.ok();
            if !is_reported && let Some(caller) = &caller {
                tracing::warn!(
                    "split brain: another cluster, at {caller}, expects one of its members at this server's \
                     address. If this server was that member and lost its disk, both clusters grant the same \
                     locks: see docs/operations/disaster-recovery.md#both-clusters-are-serving. If the clusters \
                     are unrelated, restart this server with --bootstrap-expect 1"
                );
            }
            is_reported = caller.is_some();
            self.note_former_peer(caller);
        }
    }

    /// Keeps this server from starting again, and returns the reason.
    pub async fn record_stop(&self, caller: String) -> Result<String, StoreError> {
        let why = advice(&caller);
        self.store.put_value(STOPPED_BY, caller.into()).await?;
        Ok(why)
    }

    /// Waits for a call while this server is its cluster's only voter. A learner does not count,
    /// because it may be another wiped member, which has joined through its seeds.
    async fn next_call(&self, raft: &RaftHandle) -> String {
        let mut callers = self.caller.subscribe();
        loop {
            callers.changed().await.expect("`self` has the sender");
            if raft.membership().voters.iter().eq([&raft.me()]) {
                return callers.borrow().clone();
            }
        }
    }
}

/// The store cannot delete a key, so an empty value means that it is not set.
fn is_set(store: &Store, key: &'static str) -> bool {
    store.value(key).is_some_and(|value| !value.is_empty())
}

fn advice(caller: &str) -> String {
    format!(
        "split brain: this server bootstrapped a new cluster, but the cluster of {caller} expects one of \
         its members at this address, so this server has probably lost its disk. To rejoin, empty the data \
         directories of this server and of any that joined it since, and set --seeds to the other servers. \
         If that cluster has no quorum, {FOLLOW_RUNBOOK}. If the clusters are unrelated, set --bootstrap-expect 1"
    )
}
