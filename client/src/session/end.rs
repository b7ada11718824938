//! How a session ends: closed by the client, unused, lost, or left to expire after a maximum
//! hold time.

use std::time::Duration;

use tokio::time::Instant;

use super::{ClientSession, CloseState, LeaseUse, Stage};
use crate::net::wire::OpError;
use crate::session::lease::{BootTime, LeaseTerms, Now, margin};
use crate::session::tickets::CallId;

/// How long the client keeps trying to close a session that expired locally during an outage. The
/// cluster's clock stops in an outage, so without the close, the session's locks stay held for up
/// to one TTL after the cluster recovers.
pub(super) const LEFT_BEHIND_LIMIT: Duration = Duration::from_secs(60 * 60);

/// How long an idle private session stays open for reuse. Capping their number instead would slow
/// down a client with more callers than the cap.
const SPARE_LIMIT: Duration = Duration::from_secs(1);

/// The maximum hold time of the session's only lock.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum HoldLimit {
    None,
    At(BootTime),
    Passed,
}

impl ClientSession {
    pub(crate) fn limit_hold(&mut self, until: BootTime) {
        self.hold_limit = HoldLimit::At(until);
    }

    /// When the maximum hold time elapses, at which point the caller must call
    /// [`stop_renewing`](Self::stop_renewing).
    pub(crate) fn hold_ends_at(&self) -> Option<BootTime> {
        if let HoldLimit::At(until) = self.hold_limit { Some(until) } else { None }
    }

    /// Leaves the lease to expire, after the maximum hold time or a close.
    pub(crate) fn stop_renewing(&mut self) {
        self.hold_limit = HoldLimit::Passed;
    }

    pub(super) fn is_past_max_hold(&self) -> bool {
        self.hold_limit == HoldLimit::Passed
    }

    pub(crate) fn has_lock_delay(&self) -> bool {
        !self.lease.lock_delay.is_zero()
    }

    /// Explains an expired lease if the cause was on the client's side. Returns `None` if the
    /// servers may be at fault.
    pub(crate) fn why_no_renewal_was_sent(&self) -> Option<&'static str> {
        if !self.should_keep_renewing() {
            return Some("automatic renewal is off");
        }
        let was_paused = self.is_attached() && !self.lease.has_pending();
        was_paused.then_some("the process was paused or had no CPU time")
    }

    /// Whether the close must wait. Closing frees all of the session's locks immediately. That is
    /// too early for a lock that is still being marked done, and for a lock that was just lost,
    /// whose holder may still be stopping its work.
    pub(crate) fn must_stay_open(&self) -> bool {
        self.tickets.finishing().next().is_some() || self.tickets.has_lost()
    }

    /// Schedules a request to close the session.
    pub(crate) fn close(&mut self) {
        if self.closing == CloseState::No {
            self.closing = CloseState::Wanted;
        }
    }

    pub(super) fn on_close_rejected(&mut self, now: Now, error: &OpError) {
        if self.closing == CloseState::Sent {
            self.closing = CloseState::Wanted;
            self.close_at = Some(now.at + self.retry_delay(now, error));
            self.note_rejection(now, error);
        }
    }

    /// Whether the cluster certainly has no such session: the request to open it was never sent, or
    /// its lease must have expired.
    ///
    /// An open that got no response may still have created the session. To close such a session,
    /// the client first needs its ID. It gets the ID by resending the open with the same secret.
    pub(crate) fn has_no_server_session(&self, now: Now) -> bool {
        let may_exist = self.exists_until.is_some_and(|until| until > now.at);
        self.cell.is_none() && self.stage == Stage::Detached && !may_exist
    }

    /// Converts a locally expired session into one whose only task is to send a close, because the
    /// cluster may still consider the session alive. Returns `None` if the cluster cannot have any
    /// locks or queue positions for it.
    ///
    /// A lease normally expires later on the cluster than on the client, which gives the holder
    /// time to stop its work. The close waits until that later time, so that it does not free the
    /// locks any sooner.
    pub(crate) fn into_left_behind(self, now: Now) -> Option<ClientSession> {
        // A lock that has exceeded its maximum hold time may still be in use, so let its lease
        // expire instead of closing the session.
        if self.is_past_max_hold() && self.holds_locks() {
            return None;
        }

        if self.id.is_none() || self.tickets.is_empty() {
            return None;
        }

        let free_at = self.lease.free_at()?;
        let terms = self.terms();
        Some(ClientSession {
            id: self.id,
            closing: CloseState::Wanted,
            close_at: Some(now.at + now.boot.until(free_at)),
            exists_until: Some(now.at + LEFT_BEHIND_LIMIT),
            ..ClientSession::new(
                self.kind,
                terms,
                self.secret,
                self.owner,
                self.clock,
                self.endpoints,
            )
        })
    }

    /// Whether this session came from [`into_left_behind`](Self::into_left_behind).
    pub(crate) fn is_left_behind(&self) -> bool {
        self.id.is_some() && self.cell.is_none()
    }

    /// Schedules the release of a lock that its guard saw expire while the session is still alive.
    /// The release waits until the lock would have expired on the cluster too.
    pub(crate) fn release_lost(&mut self, now: Now, request: CallId) {
        self.tickets.release_at(now.boot.plus(margin(self.lease.ttl)), request);
    }

    /// Schedules the release of a lock for the end of its lock delay. If the session is not renewed
    /// until then, the cluster applies the delay, which is part of the lease.
    pub(crate) fn release_after_delay(&mut self, now: Now, request: CallId) {
        // The margin covers a clock that runs faster than the cluster's.
        let delay = self.lease.lock_delay;
        self.tickets.release_at(now.boot.plus(delay + margin(delay)), request);
    }

    /// Whether the session only waits for lock delays to pass.
    pub(crate) fn only_waits_for_lock_delays(&self) -> bool {
        self.has_lock_delay() && self.tickets.are_all_lost()
    }

    /// Since when the session has had no requests, as of the last [`is_unused`](Self::is_unused).
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        self.idle_since
    }

    pub(crate) fn terms(&self) -> LeaseTerms {
        LeaseTerms { ttl: self.lease.ttl, lock_delay: self.lease.lock_delay }
    }

    /// Whether the next lock with a maximum hold time can reuse this session.
    pub(crate) fn is_spare(&self, now: Now) -> bool {
        let is_empty = self.tickets.is_empty() && self.extends.is_empty();
        // This also excludes formerly shared sessions, whose TTL has changed.
        let is_as_opened = !self.must_send_ttl && !self.had_rejection;
        self.kind == LeaseUse::Private
            && is_empty
            && is_as_opened
            && self.hold_limit == HoldLimit::None
            && self.is_attached()
            && !self.is_closing()
            && self.remaining(now).is_some_and(|left| left >= self.lease.ttl / 2)
    }

    /// How long the session stays open without requests.
    pub(super) fn idle_limit(&self, now: Now) -> Duration {
        match self.kind {
            LeaseUse::Shared => self.lease.ttl,
            _ if self.is_spare(now) => SPARE_LIMIT,
            _ => Duration::ZERO,
        }
    }

    /// Whether the session has had no requests for its idle limit, and can be closed.
    pub(crate) fn is_unused(&mut self, now: Now) -> bool {
        if !self.tickets.is_empty() || !self.extends.is_empty() {
            self.idle_since = None;
            return false;
        }
        let idle_since = *self.idle_since.get_or_insert(now.at);
        now.at >= idle_since + self.idle_limit(now)
    }
}
