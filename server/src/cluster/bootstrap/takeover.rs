//! The log entries that the only member of a cluster commits before it serves. They raise the floor for fencing tokens and, in a
//! takeover after a split brain, advance cluster time so that this server's old leases expire.
//!
//! `sole_member.rs` decides when the server may serve. No requests or new members are accepted during these steps, so no grant
//! precedes the floor, and no older server joins while the state machine version is being upgraded. The record of the split brain
//! is erased last, so after a crash at any step the takeover runs again.

use std::time::Duration;

use lock_table::{Batch, RULES_OF_TOKEN_FLOOR, Token};

use super::sole_member::Start;
use super::{Bootstrap, BootstrapPlan};
use crate::peers::links::PeerLinks;
use crate::proposer::{next_serving_term, token_floor};
use crate::raft::{RaftHandle, ServingTerm};
use crate::store::StoreError;
use crate::system::clock::{Clock, TICK};

impl Bootstrap {
    /// Waits until this server may serve as the only member of its cluster. Never returns if Raft stops first. Cancel safe.
    pub async fn start_alone(
        &self,
        plan: &BootstrapPlan,
        links: &PeerLinks,
        raft: &RaftHandle,
        token_floor: u64,
        clock: &dyn Clock,
    ) -> Result<(), StoreError> {
        // False only where `Environment::rules` simulates an older server.
        let has_floor = self.me().1.rules >= RULES_OF_TOKEN_FLOOR;
        let grant_after = if has_floor { plan.grant_after } else { Duration::ZERO };
        match self.wait_until_may_serve(&plan.seeds, grant_after, links).await? {
            Start::Ordinary if has_floor && token_floor > 0 => {
                raise_floor(raft, Token::new(token_floor)).await
            }
            Start::Ordinary => {}
            Start::Takeover => {
                raise_floor(raft, token_floor::above_earlier_clusters(token_floor, clock)).await;
                expire_own_leases(raft, grant_after).await;
                self.forget_split_brain().await?;
                tracing::info!("takeover complete: the other cluster's leases have expired");
            }
        }
        Ok(())
    }
}

/// Commits `floor` if it is above the last fencing token. Only that commit upgrades the state machine version, so an obsolete
/// `--token-floor` in the settings does not prevent a downgrade.
async fn raise_floor(raft: &RaftHandle, floor: Token) {
    loop {
        let serving = lead(raft).await;
        let is_pending = raft.machine().read_unsynchronized(|table| token_floor::is_pending(table, floor));
        if !is_pending || token_floor::commit(raft, serving, floor).await {
            return;
        }
        tokio::time::sleep(TICK).await;
    }
}

/// Advances cluster time, which has stalled since this server last served, by `waited`. Otherwise a retried `Lock` could get back
/// a lock from before the split brain, with a fencing token below those of the other cluster.
async fn expire_own_leases(raft: &RaftHandle, waited: Duration) {
    let machine = raft.machine();
    lead(raft).await;
    let until = machine.read_unsynchronized(|table| table.now()).after(waited.as_millis() as u64);
    loop {
        let serving = lead(raft).await;
        let (dt_ms, more_due, rules) =
            machine.read_unsynchronized(|table| (until.since(table.now()), table.more_due(), table.rules()));
        if dt_ms == 0 && !more_due {
            return;
        }
        if !token_floor::commit_directly(raft, serving, &Batch { rules, ..Batch::new(dt_ms) }).await {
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
