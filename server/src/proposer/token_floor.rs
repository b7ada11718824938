//! Applies `--token-floor` to an existing cluster, so that all new fencing tokens are above
//! that value.
//!
//! The floor is committed in a batch of its own before the leader accepts requests, so that no
//! grant precedes it. Such a batch bypasses the proposer's queue, and may only be committed while
//! the proposer is not accepting commands.

use lock_table::{Batch, Command, MidBatchView, RULES_OF_TOKEN_FLOOR, Token};

use super::Proposer;
use crate::raft::{ProposeError, RaftHandle, ServingTerm};
use crate::responses::streams::Origin;
use crate::system::clock::{Clock, TICK};

/// Returns the Unix time in seconds times 2^20, or `token_floor` if that is higher. An earlier
/// cluster started its fencing tokens from the same formula, so they are still below the result
/// unless it averaged over 2^20 grants per second.
pub fn above_earlier_clusters(token_floor: u64, clock: &dyn Clock) -> Token {
    Token::new(token_floor.max(clock.unix_seconds() << 20))
}

/// Whether `floor` still has to be committed. False for a new cluster, whose initial `Configure`
/// command includes the floor.
pub fn is_pending(table: MidBatchView<'_>, floor: Token) -> bool {
    table.settings().is_some() && table.last_token() < floor
}

/// Commits `floor`, and upgrades the state machine version to at least [`RULES_OF_TOKEN_FLOOR`].
/// Returns `false` if the term ended first.
pub async fn commit(raft: &RaftHandle, serving: ServingTerm, floor: Token) -> bool {
    let rules = raft.machine().read_unsynchronized(|table| table.rules()).max(RULES_OF_TOKEN_FLOOR);
    // `renewals_complete: false` keeps the batch from expiring leases. An expiry could pass a lock
    // to a waiter, with a fencing token below the floor.
    let commands = vec![Command::RaiseTokenFloor { floor }];
    let batch = Batch { rules, renewals_complete: false, commands, ..Batch::new(0) };

    let is_committed = commit_directly(raft, serving, &batch).await;
    if is_committed {
        tracing::info!(
            token_floor = floor.get(),
            rules,
            "new fencing tokens are above the token floor"
        );
    }
    is_committed
}

/// Proposes a batch, and waits until it is applied. Returns `false` if the term ended first: the
/// batch may or may not be committed.
pub async fn commit_directly(raft: &RaftHandle, serving: ServingTerm, batch: &Batch) -> bool {
    let propose = async {
        loop {
            match raft.propose(serving, batch.encode().into()).await {
                Err(ProposeError::Paused) => tokio::time::sleep(TICK).await,
                result => return result.is_ok(),
            }
        }
    };

    let mut leadership = raft.leadership();
    tokio::select! {
        biased;
        is_committed = propose => is_committed,
        _ = leadership.wait_for(|now| now.serving != Some(serving)) => false,
    }
}

/// Commits a pending floor at the start of a serving term, if the state machine version supports
/// that. Returns `false` if the term ended first.
pub(super) async fn before_serving(raft: &RaftHandle, serving: ServingTerm, floor: Token) -> bool {
    let is_due =
        |table: MidBatchView<'_>| is_pending(table, floor) && table.rules() >= RULES_OF_TOKEN_FLOOR;
    if !raft.machine().read_unsynchronized(is_due) {
        return true;
    }
    commit(raft, serving, floor).await
}

/// If the floor is still pending during a serving term, submits it once the cluster has upgraded to
/// a state machine version that supports it.
pub(super) async fn after_upgrade(proposer: &Proposer, raft: &RaftHandle, floor: Token) {
    let machine = raft.machine();
    let mut applied = machine.applied();
    if !machine.read_unsynchronized(|table| is_pending(table, floor)) {
        return;
    }

    tracing::warn!(
        token_floor = floor.get(),
        "fencing tokens are below --token-floor, which takes effect at state machine version \
         {RULES_OF_TOKEN_FLOOR} (`rules` in `raftlock status`)"
    );

    while machine.read_unsynchronized(|table| table.rules()) < RULES_OF_TOKEN_FLOOR {
        if applied.changed().await.is_err() {
            return;
        }
    }

    // If the term is over, the next leader commits the floor.
    let _ = proposer.follow_up(Command::RaiseTokenFloor { floor }, Origin::Node);
}
