//! What a leader commits before it accepts requests:
//!
//! - An upgrade of old data to the oldest state machine version that it serves.
//! - The *token floor*, which all new fencing tokens exceed: `--token-floor`, or the floor for the
//!   time at which this server started. A cluster whose disks were reverted to a snapshot would
//!   otherwise repeat fencing tokens, and a resource would favor a stale holder.
//!
//! Such a batch bypasses the proposer's queue, and may only be committed while the proposer is not
//! accepting commands. A new cluster needs none: its first batch has the version and the floor.

use std::sync::Arc;

use lock_table::{Batch, Command, Token};
use raftlock_proto::peer::HelloReply;

use crate::net::Net;
use crate::peers::versions::{self, PeerTooOld};
use crate::raft::{ProposeError, RaftHandle, ServingTerm};
use crate::system::clock::{Clock, TICK};

/// JavaScript cannot represent all larger fencing tokens. A floor from the clock reaches this value
/// in the year 2242, so the clock must be wrong.
const CLOCK_FLOOR_MAX: u64 = 1 << 53;

/// Returns the Unix time in seconds times 2^20, or `token_floor` if that is higher. Earlier fencing
/// tokens started from the same formula, so they are still below the result unless their cluster
/// averaged over 2^20 grants per second.
pub fn above_earlier_tokens(token_floor: u64, clock: &dyn Clock) -> Token {
    match clock.unix_seconds().saturating_mul(1 << 20) {
        from_clock @ ..CLOCK_FLOOR_MAX => Token::new(token_floor.max(from_clock)),
        _ => Token::new(token_floor),
    }
}

/// Fails if this leader is about to upgrade the state machine version, and a running member lacks
/// the new one. The check at startup misses a member that was down or unreachable then.
pub(super) async fn check_members(raft: &RaftHandle, net: &Arc<dyn Net>) -> Result<(), PeerTooOld> {
    let required = raft.machine().version_to_serve();
    if raft.machine().read_unsynchronized(|table| table.rules()) == required {
        return Ok(());
    }

    let mut members = raft.membership().members;
    members.retain(|id, member| *id != raft.me() && member.rules < required);
    let addresses = members.values().map(|member| member.peer_address.clone());
    let is_member =
        |hello: &HelloReply| hello.me.as_ref().is_some_and(|me| members.contains_key(&me.id));
    versions::check(net, addresses, required, is_member).await
}

/// Commits the upgrade and `floor`, if the lock table lacks either. Returns `false` if the term
/// ended first.
pub async fn commit(
    raft: &RaftHandle,
    serving: ServingTerm,
    floor: Token,
    clock: &dyn Clock,
) -> bool {
    let machine = raft.machine();
    let is_new_cluster = machine.read_unsynchronized(|table| table.settings().is_none());
    let rules = machine.version_to_serve();
    let needs_upgrade = machine.read_unsynchronized(|table| table.rules() < rules);
    let needs_floor = machine.read_unsynchronized(|table| table.last_token() < floor);
    if is_new_cluster || !(needs_upgrade || needs_floor) {
        return true;
    }

    let batch = Batch {
        rules,
        // Without it, the history would record a gap.
        wall_ms: clock.unix_ms().try_into().unwrap_or(0),
        // This keeps the batch from expiring leases. An expiry could pass a lock to a waiter, with
        // a fencing token below the floor.
        renewals_complete: false,
        commands: Vec::from_iter(needs_floor.then_some(Command::RaiseTokenFloor { floor })),
        ..Batch::new(0)
    };
    if !commit_directly(raft, serving, &batch).await {
        return false;
    }

    if needs_upgrade {
        log_upgrade(rules);
    }
    if needs_floor {
        tracing::info!(token_floor = floor.get(), "new fencing tokens are above the token floor");
    }
    true
}

/// Logs that the cluster has switched to the state machine version `rules`.
pub fn log_upgrade(rules: u32) {
    tracing::info!(
        rules,
        "state machine version upgraded: servers can no longer be downgraded to a release that does not support it"
    );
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
