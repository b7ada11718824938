//! The log entries that the only member of a cluster commits before it serves. `sole_member.rs`
//! decides when it may serve.
//!
//! An ordinary start applies `--token-floor`, the value that all new fencing tokens must exceed.
//! A *takeover* follows a split brain: this server had stopped serving in favor of another cluster,
//! which is now gone. It takes three steps:
//!
//! 1. Raise the token floor above the other cluster's fencing tokens.
//! 2. Advance cluster time, so that the leases that this server granted earlier expire.
//! 3. Erase the record of the split brain from disk. This comes last, so that the takeover runs
//!    again after a crash.
//!
//! Meanwhile, the server accepts no requests, so no lock is granted below the floor. It accepts no
//! new members either: committing the floor can upgrade the state machine to a version that they
//! might not support.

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
        // False only in tests that simulate an older release with `Environment::rules`.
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

/// Commits `floor` if it is above the last fencing token. The commit can upgrade the state machine
/// version, which rules out a downgrade. So nothing is committed for an obsolete `--token-floor`
/// that was left in the settings.
async fn raise_floor(raft: &RaftHandle, floor: Token) {
    loop {
        let serving = lead(raft).await;
        let is_pending =
            raft.machine().read_unsynchronized(|table| token_floor::is_pending(table, floor));
        if !is_pending || token_floor::commit(raft, serving, floor).await {
            return;
        }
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
        if !token_floor::commit_directly(raft, serving, &batch).await {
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
