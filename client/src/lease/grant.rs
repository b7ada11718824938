//! The state of one granted lock: the deadlines that apply in addition to its lease, and why it was lost or released.

use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::SetOnce;
use tokio_util::sync::CancellationToken;

use super::work_state::WorkState;
use super::{BootTime, Deadline, LeaseCell};
use crate::error::LostReason;
use crate::info::{FencingToken, Revocation};
use crate::wire::LockArguments;

/// The state of one grant, shared by the guard, the keeper (the client's background thread) and any futures that wait for the
/// lock to be lost or released. Either the guard or the keeper can end the grant, and the first reason recorded wins.
#[derive(Debug)]
pub(crate) struct GuardCell {
    pub lock: Arc<LockArguments>,
    pub token: FencingToken,
    pub lease: Arc<LeaseCell>,
    pub granted: BootTime,
    pub work: WorkState,
    /// When the maximum hold time expires.
    hold_limit: Deadline,
    /// A grant to a waiter is provisional, because the waiter may have died. The grant expires at this *confirmation deadline*
    /// unless the client first proves that it is alive, with a renewal that the cluster applies after the grant.
    unconfirmed: Deadline,
    /// Created lazily, when the lock is revoked or a caller first waits for a revocation.
    revoked: OnceLock<Box<SetOnce<RevokedLock>>>,
    end: OnceLock<LostReason>,
    /// The keeper's explanation of a loss.
    detail: OnceLock<Box<str>>,
    /// Created lazily, when a caller first waits for the grant to end. Most guards are released without needing it.
    over: OnceLock<CancellationToken>,
}

/// When a revoked lock expires, and why it was revoked.
#[derive(Debug)]
struct RevokedLock {
    ends: Deadline,
    why: Revocation,
}

impl GuardCell {
    /// Creates a grant that lasts as long as `lease`, but expires at `unconfirmed` unless [`confirm`](Self::confirm) is called
    /// first.
    pub(crate) fn new(
        lock: Arc<LockArguments>,
        token: FencingToken,
        lease: Arc<LeaseCell>,
        granted: BootTime,
        unconfirmed: Option<BootTime>,
    ) -> GuardCell {
        let unconfirmed = Deadline::new(unconfirmed);
        let hold_limit = Deadline::new(lock.max_hold.map(|limit| granted.plus(limit)));
        let (work, revoked, end, detail, over) = Default::default();
        GuardCell { lock, token, lease, granted, work, hold_limit, unconfirmed, revoked, end, detail, over }
    }

    /// Removes the confirmation deadline. Returns `false` if the deadline has already passed.
    pub(crate) fn confirm(&self) -> bool {
        self.unconfirmed.set(None)
    }

    /// Makes the lock expire at `ends`, regardless of later renewals. Only the first call has an effect.
    pub(crate) fn revoke(&self, ends: BootTime, why: Revocation) {
        let _ =
            self.revoked.get_or_init(Box::default).set(RevokedLock { ends: Deadline::new(Some(ends)), why });
    }

    /// Why the lock was revoked, if it was.
    pub(crate) fn revocation(&self) -> Option<&Revocation> {
        Some(&self.revoked.get()?.get()?.why)
    }

    /// Resolves when the lock is revoked.
    pub(crate) async fn until_revoked(&self) -> Revocation {
        self.revoked.get_or_init(Box::default).wait().await.why.clone()
    }

    /// The lock name, or the first name if the grant covers several locks.
    pub(crate) fn name(&self) -> &str {
        &self.lock.names[0]
    }

    /// Why the grant ended, if the guard or the keeper has already recorded a reason. Does not read the clock.
    pub(crate) fn reason(&self) -> Option<LostReason> {
        self.end.get().copied()
    }

    pub(crate) fn detail(&self) -> Option<&str> {
        self.detail.get().map(AsRef::as_ref)
    }

    /// Like [`end`](Self::end), but wakes no tasks, so that [`lose`](Self::lose) can add the explanation first.
    pub(crate) fn end_quietly(&self, reason: LostReason) -> LostReason {
        *self.end.get_or_init(|| reason)
    }

    /// Like [`end`](Self::end), but also records an explanation.
    pub(crate) fn lose(&self, reason: LostReason, detail: &str) {
        self.detail.get_or_init(|| detail.into());
        self.end(reason);
    }

    /// Ends the grant and wakes all waiting tasks. Returns the first reason recorded, which may differ from `reason`.
    pub(crate) fn end(&self, reason: LostReason) -> LostReason {
        let first = self.end_quietly(reason);
        self.signal();
        first
    }

    /// Tells the holder to stop because the client is closing. The grant does not end, because work may still be running.
    pub(crate) fn signal_close(&self) {
        self.work.set_closing();
        self.signal();
    }

    fn signal(&self) {
        // Pairs with the fence in `over`: either this call sees the cancellation token, or `over` sees the reason.
        fence(Ordering::SeqCst);
        if let Some(over) = self.over.get() {
            over.cancel();
        }
    }

    /// Returns a cancellation token that fires when the grant ends or the client is closed.
    pub(crate) fn over(&self) -> &CancellationToken {
        let over = self.over.get_or_init(CancellationToken::new);
        fence(Ordering::SeqCst);
        if self.end.get().is_some() || self.work.is_closing() {
            over.cancel();
        }
        over
    }

    /// The time for which the lock stays held. Closing the client does not shorten it.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        let leased = self.leased()?;
        let Some(allowed) = self.hold_limit.remaining(&self.lease.clock) else {
            self.end(LostReason::MaxHold);
            return None;
        };
        Some(leased.min(allowed))
    }

    /// The time remaining, ignoring the maximum hold time.
    pub(crate) fn leased(&self) -> Option<Duration> {
        if self.end.get().is_some() {
            return None;
        }
        let Some(remaining) = self.lease.remaining_until(&self.unconfirmed) else {
            self.end(LostReason::Expired);
            return None;
        };
        let Some(revoked) = self.revoked.get().and_then(|revoked| revoked.get()) else {
            return Some(remaining);
        };
        let Some(left) = revoked.ends.remaining(&self.lease.clock) else {
            self.end(LostReason::Revoked);
            return None;
        };
        Some(remaining.min(left))
    }

    /// Fails if the lock is no longer held.
    pub(crate) fn check_leased(&self) -> Result<(), LostReason> {
        self.remaining().map(drop).ok_or_else(|| self.end(LostReason::Expired))
    }

    /// Fails if the holder must stop.
    pub(crate) fn check(&self) -> Result<(), LostReason> {
        self.check_leased()?;
        if self.work.is_closing() { Err(LostReason::ClientClosed) } else { Ok(()) }
    }

    /// Like [`check`](Self::check), for a result that the application gets to see.
    pub(crate) fn observe(&self) -> Result<(), LostReason> {
        self.check().inspect_err(|_| self.work.set_observed())
    }
}
