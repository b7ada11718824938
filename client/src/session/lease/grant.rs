//! The state of one granted lock: the deadlines that apply in addition to its lease, and why it was
//! lost or released.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::SetOnce;
use tokio_util::sync::CancellationToken;

use super::{BootTime, Deadline, LeaseCell};
use crate::error::LostReason;
use crate::info::{FencingToken, Revocation};
use crate::net::wire::LockArguments;
use crate::session::hold::{HoldEffects, HoldEvent, HoldState, REPORTED};
use crate::system::caller::Caller;

/// The state of one grant, shared by the guard, the keeper (the client's background thread) and any
/// futures that wait for the lock to be lost or released.
#[derive(Debug)]
pub(crate) struct GuardCell {
    pub lock: Arc<LockArguments>,
    pub token: FencingToken,
    pub lease: Arc<LeaseCell>,
    pub granted: BootTime,
    /// Set when the guard is created.
    pub acquirer: OnceLock<Caller>,
    /// Whether `close` does not wait for the guard's release.
    is_exempt: AtomicBool,
    /// A packed [`HoldState`].
    hold: AtomicU64,
    /// When the maximum hold time expires.
    hold_limit: Deadline,
    /// A grant to a waiter is provisional, because the waiter may have died. The grant expires at
    /// this *confirmation deadline* unless the client first proves that it is alive, with a renewal
    /// that the cluster applies after the grant.
    unconfirmed: Deadline,
    /// Created lazily, when the lock is revoked or a caller first waits for a revocation.
    revoked: OnceLock<Box<SetOnce<RevokedLock>>>,
    /// The keeper's explanation of a loss.
    detail: OnceLock<Box<str>>,
    /// Created lazily, when a caller first waits for the grant to end. Most guards are released
    /// without needing it.
    stop_token: OnceLock<CancellationToken>,
}

/// When a revoked lock expires, and why it was revoked.
#[derive(Debug)]
struct RevokedLock {
    ends: Deadline,
    why: Revocation,
}

impl GuardCell {
    /// Creates a grant that lasts as long as `lease`, but expires at `unconfirmed` unless
    /// [`confirm`](Self::confirm) is called first.
    pub(crate) fn new(
        lock: Arc<LockArguments>,
        token: FencingToken,
        lease: Arc<LeaseCell>,
        granted: BootTime,
        unconfirmed: Option<BootTime>,
        lock_delay: Duration,
    ) -> GuardCell {
        let unconfirmed = Deadline::new(unconfirmed);
        let hold_limit = Deadline::new(lock.max_hold.map(|limit| granted.plus(limit)));
        let hold = HoldState::new(!lock_delay.is_zero(), lock.is_election).pack().into();

        GuardCell {
            lock,
            token,
            lease,
            granted,
            acquirer: OnceLock::new(),
            is_exempt: AtomicBool::new(false),
            hold,
            hold_limit,
            unconfirmed,
            revoked: OnceLock::new(),
            detail: OnceLock::new(),
            stop_token: OnceLock::new(),
        }
    }

    /// Records that no release can be expected while `close` waits.
    pub(crate) fn exempt_from_close_wait(&self) {
        self.is_exempt.store(true, Ordering::Relaxed);
    }

    /// Tells the holder that `caller` is closing the client. That caller cannot release its own
    /// guard in the meantime.
    pub(crate) fn on_close(&self, caller: Option<Caller>) {
        if self.acquirer.get().is_some_and(|acquirer| Some(*acquirer) == caller) {
            self.exempt_from_close_wait();
        }
        self.apply(HoldEvent::Close);
    }

    /// Whether `close` waits for this lock to be released.
    pub(crate) fn delays_close(&self) -> bool {
        let hold = self.hold();
        let is_exempt = self.is_exempt.load(Ordering::Relaxed) || hold.is(REPORTED);
        !hold.is_bare_guard() || !is_exempt
    }

    /// Removes the confirmation deadline. Returns `false` if the deadline has already passed.
    pub(crate) fn confirm(&self) -> bool {
        self.unconfirmed.set(None)
    }

    /// Makes the lock expire at `ends`, regardless of later renewals. Only the first call has
    /// an effect.
    pub(crate) fn revoke(&self, ends: BootTime, why: Revocation) {
        let revoked = RevokedLock { ends: Deadline::new(Some(ends)), why };
        let _ = self.revoked.get_or_init(Box::default).set(revoked);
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

    /// The current state. Does not read the clock.
    pub(crate) fn hold(&self) -> HoldState {
        HoldState::unpack(self.hold.load(Ordering::SeqCst))
    }

    pub(crate) fn detail(&self) -> Option<&str> {
        self.detail.get().map(AsRef::as_ref)
    }

    /// Applies an event, and signals the work if it must stop. Returns the new state, and the
    /// effects for the caller to execute.
    pub(crate) fn apply(&self, event: HoldEvent) -> (HoldState, HoldEffects) {
        self.apply_explained(event, |_| None)
    }

    /// Like [`apply`](Self::apply). If the event produces the report, its explanation is recorded
    /// before the work is signaled.
    pub(crate) fn apply_explained(
        &self,
        event: HoldEvent,
        explain: impl FnOnce(LostReason) -> Option<String>,
    ) -> (HoldState, HoldEffects) {
        let mut hold = HoldState::default();
        let mut effects = HoldEffects::default();
        let _ = self.hold.try_update(Ordering::SeqCst, Ordering::SeqCst, |bits| {
            hold = HoldState::unpack(bits);
            effects = hold.apply(event);
            Some(hold.pack())
        });

        if let Some(detail) = effects.report.and_then(explain) {
            self.detail.get_or_init(|| detail.into());
        }

        // A forked child must not take the cancellation token's mutex.
        if effects.signal && !self.lease.is_inherited() {
            // Pairs with the fence in `stop_token`: either this call sees the cancellation token,
            // or `stop_token` sees the new state.
            fence(Ordering::SeqCst);
            if let Some(stop_token) = self.stop_token.get() {
                stop_token.cancel();
            }
        }
        (hold, effects)
    }

    /// Returns a cancellation token that fires when the work must stop.
    pub(crate) fn stop_token(&self) -> &CancellationToken {
        let stop_token = self.stop_token.get_or_init(CancellationToken::new);
        fence(Ordering::SeqCst);
        if self.hold().stop().is_some() {
            stop_token.cancel();
        }
        stop_token
    }

    /// The time for which the lock stays held, or why the grant has ended. Closing the client does
    /// not shorten the time.
    pub(crate) fn remaining(&self) -> Result<Duration, LostReason> {
        let leased = self.leased()?;
        let until_max_hold = self.hold_limit.remaining(&self.lease.clock);
        Ok(leased.min(self.or_lose(until_max_hold, LostReason::MaxHold)?))
    }

    /// The time remaining, ignoring the maximum hold time.
    pub(crate) fn leased(&self) -> Result<Duration, LostReason> {
        if let Some(reason) = self.hold().end {
            return Err(reason);
        }

        let until_expiry = self.lease.remaining_until(&self.unconfirmed);
        let left = self.or_lose(until_expiry, LostReason::Expired)?;

        let Some(revoked) = self.revoked.get().and_then(|revoked| revoked.get()) else {
            return Ok(left);
        };
        let until_revoked = revoked.ends.remaining(&self.lease.clock);
        Ok(left.min(self.or_lose(until_revoked, LostReason::Revoked)?))
    }

    /// Returns the time that is `left`. If there is none, marks the lock as lost for `reason`, and
    /// returns the first reason for which the grant ended.
    fn or_lose(&self, left: Option<Duration>, reason: LostReason) -> Result<Duration, LostReason> {
        left.ok_or_else(|| {
            let (hold, _) = self.apply(HoldEvent::Lost(reason));
            hold.end.unwrap_or(reason)
        })
    }

    /// Fails if the holder must stop.
    pub(crate) fn check(&self) -> Result<(), LostReason> {
        self.remaining()?;
        self.hold().stop().map_or(Ok(()), Err)
    }

    /// Like [`check`](Self::check), for a result that the application gets to see.
    pub(crate) fn observe(&self) -> Result<(), LostReason> {
        self.check().inspect_err(|_| _ = self.apply(HoldEvent::StopObserved))
    }
}
