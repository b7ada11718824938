//! Decides how a hold ends: whether the lock is released, delayed, left to expire or marked done,
//! and when its work must stop.
//!
//! This is a pure state machine, without a clock, channel or I/O. The guard, `Work`, the keeper and
//! the stub send it events through `GuardCell::apply`, and execute the effects after the
//! transition. `hold/tests.rs` visits every reachable state.

use crate::error::LostReason::{self, *};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldEvent {
    /// The guard was given to a callback, which the client aborts at a loss.
    Scoped,
    /// Has no effect once the holder must stop.
    WorkBegan,
    /// The work still keeps the lock, until `WorkEnded`.
    WorkReturned,
    WorkEnded,
    WorkCanceled,
    WorkPanicked,
    /// The application saw the stop signal, or took a cancellation token, which it can check
    /// without the client knowing.
    StopObserved,
    /// The callback of `with_lock` or `lead` has returned, and gives up the guard.
    CallbackReturned,
    /// A callback was dropped or has panicked, or a release is waiting for a thread. Nothing else
    /// will tell the remaining work to stop.
    CallbackCanceled,
    GuardDropped,
    /// The client is about to close, and the guard's lock must stay held until its lease expires.
    LeftToExpire,
    Release,
    Finish,
    /// A deadline has passed. Any thread can notice that.
    Lost(LostReason),
    /// The keeper stopped renewing at the maximum hold time.
    Overdue,
    /// The client is closing. The holder must stop, and still gives up the lock itself.
    Close,
    /// The keeper knows the outcome: `Released`, or the cause of a loss.
    Settled(LostReason),
    /// The keeper exits, so the lease expires.
    Exit,
}

/// What the keeper must do with the lock. A hold produces at most one action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum HoldAction {
    Release,
    ReleaseAfterDelay,
    MarkDone,
    LetExpire,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HoldEffects {
    /// Wake the tasks that wait for the loss signal.
    pub signal: bool,
    pub action: Option<HoldAction>,
    /// The final event for the hook and the log: `Released`, or the cause of a loss. Only the
    /// keeper's events produce it.
    pub report: Option<LostReason>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct HoldState {
    /// Why the grant ended. The first reason wins.
    pub end: Option<LostReason>,
    running: u32,
    flags: u16,
}

/// The lock was requested with a lock delay.
const HAS_LOCK_DELAY: u16 = 1;
/// The hold is a term of `lead`.
const ELECTION: u16 = 1 << 1;
/// The guard belongs to a callback, which the client aborts at a loss.
const SCOPED: u16 = 1 << 2;
/// The guard was dropped, so the lock is given up when the last work ends.
const GUARD_GONE: u16 = 1 << 3;
/// The client is closing.
pub(crate) const CLOSING: u16 = 1 << 4;
/// The work may have seen the stop signal, and returned early.
const STOP_OBSERVED: u16 = 1 << 5;
/// Canceled work may have left a request in flight.
const DELAY_OWED: u16 = 1 << 6;
/// The callback was dropped or has panicked, so the work that it started must stop.
const CALLBACK_CANCELED: u16 = 1 << 7;
/// The hold's one `HoldAction` has been issued.
const ACTED: u16 = 1 << 8;
/// The hold's final event has been reported.
pub(crate) const REPORTED: u16 = 1 << 9;

impl HoldState {
    pub(crate) fn new(has_lock_delay: bool, is_election: bool) -> HoldState {
        let mut flags = 0;
        if has_lock_delay {
            flags |= HAS_LOCK_DELAY;
        }
        if is_election {
            flags |= ELECTION;
        }
        HoldState { flags, ..HoldState::default() }
    }

    pub(crate) fn is(self, flag: u16) -> bool {
        self.flags & flag != 0
    }

    /// Why the work must stop. The lock may still be held, until that work has ended.
    pub(crate) fn stop(self) -> Option<LostReason> {
        self.end
            .or(self.is(CLOSING).then_some(ClientClosed))
            .or(self.is(CALLBACK_CANCELED).then_some(Released))
    }

    /// Whether the application has the guard, and the client knows of no work under it. A callback
    /// counts as work even after it has returned, because a done mark may follow.
    pub(crate) fn is_bare_guard(self) -> bool {
        self.running == 0 && !self.is(SCOPED | ACTED)
    }

    pub(crate) fn apply(&mut self, event: HoldEvent) -> HoldEffects {
        let before = *self;
        let mut action = None;
        let mut report = None;

        match event {
            HoldEvent::Scoped => self.flags |= SCOPED,
            HoldEvent::WorkBegan if self.stop().is_none() => {
                self.running += 1;
                // The application has dealt with any earlier cancellation, for example by retrying.
                self.flags &= !DELAY_OWED;
            }
            HoldEvent::WorkBegan | HoldEvent::StopObserved => self.flags |= STOP_OBSERVED,
            HoldEvent::WorkReturned => {
                // Work that noticed the close may have stopped early, so it must not set a
                // done mark.
                if self.is(CLOSING) && self.is(STOP_OBSERVED) {
                    self.end_with(ClientClosed);
                }
            }
            HoldEvent::WorkEnded | HoldEvent::WorkCanceled | HoldEvent::WorkPanicked => {
                // A leader that stops hands over immediately.
                if event == HoldEvent::WorkCanceled && self.is(HAS_LOCK_DELAY) && !self.is(ELECTION)
                {
                    self.flags |= DELAY_OWED;
                }
                if event != HoldEvent::WorkEnded && self.is(CLOSING) {
                    self.end_with(ClientClosed);
                }
                self.running -= 1;
                action = self.release_if_unused();
            }
            HoldEvent::CallbackCanceled => self.flags |= CALLBACK_CANCELED,
            HoldEvent::GuardDropped => action = self.drop_guard(),
            HoldEvent::LeftToExpire => {
                self.end_with(ClientClosed);
                action = Some(HoldAction::LetExpire);
            }
            HoldEvent::CallbackReturned if self.running > 0 || self.is(DELAY_OWED) => {
                action = self.drop_guard()
            }
            HoldEvent::CallbackReturned | HoldEvent::Release => {
                action = self.release(HoldAction::Release)
            }
            HoldEvent::Finish => action = self.release(HoldAction::MarkDone),
            HoldEvent::Lost(reason) => _ = self.end_with(reason),
            // If the holder was just in time, its release is on the way to the keeper.
            HoldEvent::Overdue if self.end == Some(Released) => {}
            HoldEvent::Overdue => {
                report = Some(self.end_with(MaxHold));
                // The cluster applies a lock delay only when the lease expires.
                action = self.is(HAS_LOCK_DELAY).then_some(HoldAction::LetExpire);
            }
            HoldEvent::Close => self.flags |= CLOSING,
            // A release can reveal a loss that the holder had not noticed.
            HoldEvent::Settled(outcome) if self.end == Some(Released) => report = Some(outcome),
            HoldEvent::Settled(outcome) => report = Some(self.end_with(outcome)),
            HoldEvent::Exit => report = Some(self.end_with(ClientClosed)),
        }

        // A hold produces at most one action and one report.
        if action.is_some() && !self.set_once(ACTED) {
            action = None;
        }
        if report.is_some() && !self.set_once(REPORTED) {
            report = None;
        }

        HoldEffects { signal: self.stop().is_some() && *self != before, action, report }
    }

    /// An explicit release or finish waits for neither the work nor the lock delay.
    fn release(&mut self, action: HoldAction) -> Option<HoldAction> {
        match self.end_with(Released) {
            Released => Some(action),
            MaxHold if !self.is(SCOPED) => Some(self.give_up(MaxHold)),
            _ => self.drop_guard(),
        }
    }

    fn drop_guard(&mut self) -> Option<HoldAction> {
        self.flags |= GUARD_GONE;
        // Aborting a callback does not stop the tasks that it has spawned. They get the rest of
        // the lease.
        if self.is(SCOPED) && self.end == Some(MaxHold) {
            return Some(HoldAction::LetExpire);
        }
        self.release_if_unused()
    }

    fn release_if_unused(&mut self) -> Option<HoldAction> {
        (self.is(GUARD_GONE) && self.running == 0).then(|| self.give_up(Released))
    }

    fn give_up(&mut self, reason: LostReason) -> HoldAction {
        match self.end_with(reason) {
            _ if !self.is(HAS_LOCK_DELAY) => HoldAction::Release,
            Released | ClientClosed if !self.is(DELAY_OWED) => HoldAction::Release,
            MaxHold => HoldAction::LetExpire,
            _ => HoldAction::ReleaseAfterDelay,
        }
    }

    fn end_with(&mut self, reason: LostReason) -> LostReason {
        *self.end.get_or_insert(reason)
    }

    fn set_once(&mut self, flag: u16) -> bool {
        let is_new = !self.is(flag);
        self.flags |= flag;
        is_new
    }

    /// The state fits in one atomic, so neither `is_held` nor a forked child needs a mutex.
    pub(crate) fn pack(self) -> u64 {
        let end = self.end.map_or(u8::MAX, |reason| reason as u8);
        u64::from(self.running) << 32 | u64::from(self.flags) << 8 | u64::from(end)
    }

    pub(crate) fn unpack(bits: u64) -> HoldState {
        const REASONS: [LostReason; 7] =
            [Expired, SessionEnded, Revoked, NotHolder, ClientClosed, Released, MaxHold];
        let end = REASONS.get(usize::from(bits as u8)).copied();
        HoldState { end, running: (bits >> 32) as u32, flags: (bits >> 8) as u16 }
    }
}

#[cfg(test)]
mod tests;
