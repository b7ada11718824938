//! The log entries that the only member of a cluster commits in a *takeover*. `sole_member.rs`
//! decides when that server may serve.
//!
//! A takeover follows a split brain: this server had stopped serving in favor of another cluster,
//! which is now gone. It takes three steps:
//!
//! 1. Raise the token floor above the other cluster's fencing tokens.
//! 2. Advance cluster time, so that the leases that this server granted earlier expire.
//! 3. Erase the record of the split brain from disk. This comes last, so that the takeover runs
//!    again after a crash.
//!
//! Meanwhile, the server accepts no requests, so no lock is granted below the floor.

use std::time::Duration;

use lock_table::{Batch, Token};

use super::sole_member::Start;
use super::{Bootstrap, BootstrapPlan};
use crate::peers::links::PeerLinks;
use crate::proposer::{before_serving, next_serving_term};
use crate::raft::{RaftHandle, ServingTerm};
use crate::store::StoreError;
use crate::system::clock::{Clock, TICK};

impl Bootstrap {
    /// Waits until this server may serve as the only member of its cluster. Never returns if Raft
    /// stops first. Cancel safe.
    pub async fn start_alone(
        &self,
        plan: &BootstrapPlan,
        links: &PeerLinks,
        raft: &RaftHandle,
        token_floor: u64,
        clock: &dyn Clock,
    ) -> Result<(), StoreError> {
        let start = self.wait_until_may_serve(&plan.seeds, plan.grant_after, links).await?;
        if start == Start::Ordinary {
            return Ok(());
        }

        raise_floor(raft, before_serving::above_earlier_tokens(token_floor, clock), clock).await;
        expire_own_leases(raft, plan.grant_after).await;
        self.forget_split_brain().await?;
        tracing::info!("takeover complete: the other cluster's leases have expired");
        Ok(())
    }
}

/// Commits `floor` if it is above the last fencing token.
async fn raise_floor(raft: &RaftHandle, floor: Token, clock: &dyn Clock) {
    while !before_serving::commit(raft, lead(raft).await, floor, clock).await {
        tokio::time::sleep(TICK).await;
    }
}

/// Advances cluster time by `waited`. Cluster time stopped when this server stopped serving, so its
/// old leases have not expired. A retried `Lock` could otherwise get such a lock back, with a
/// fencing token below those of the other cluster.
async fn expire_own_leases(raft: &RaftHandle, waited: Duration) {
    let machine = raft.machine();
    lead(raft).await;
    let until = machine.read_unsynchronized(|table| table.now()).after(waited.as_millis() as u64);

    loop {
        let serving = lead(raft).await;
        let (dt_ms, more_due, rules) = machine.read_unsynchronized(|table| {
            (until.since(table.now()), table.more_due(), table.rules())
        });
        if dt_ms == 0 && !more_due {
            return;
        }

        let batch = Batch { rules, ..Batch::new(dt_ms) };
        if !before_serving::commit_directly(raft, serving, &batch).await {
            tokio::time::sleep(TICK).await;
        }
    }
}

/// Waits until this server leads, and has applied its whole log.
async fn lead(raft: &RaftHandle) -> ServingTerm {
    raft.stand_for_election(true);
    match next_serving_term(&mut raft.leadership()).await {
        Some(serving) => serving,
        // Raft has stopped, and the caller reports why.
        None => std::future::pending().await,
    }
}
