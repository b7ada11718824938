//! Session methods that let an idle client, which only holds locks, delay reconnecting after a
//! failover. See `keeper/spread.rs`.

use std::time::Duration;

use super::ClientSession;
use crate::session::lease::Now;

impl ClientSession {
    /// Whether the session needs nothing from the cluster but its regular renewals.
    pub(crate) fn is_idle(&self) -> bool {
        self.tickets.only_holds() && self.extends.is_empty() && !self.is_closing()
    }

    /// The time until the next renewal, or `None` if a renewal is overdue or in flight, or the
    /// session is not renewed automatically.
    pub(crate) fn until_renewal(&self, now: Now) -> Option<Duration> {
        let at = self.renew_at?;
        if at <= now.at || !self.should_keep_renewing() || self.lease.has_pending() {
            return None;
        }
        Some(at - now.at)
    }

    /// Clears the timer for reattaching the session to a stream, if the timer has elapsed. Called
    /// while the client delays reconnecting. Nothing is sent during that delay, so the elapsed
    /// timer would keep waking the event loop. The session still reattaches after the delay.
    pub(crate) fn skip_attach_timer(&mut self, now: Now) {
        self.attach_at.take_if(|at| *at <= now.at);
    }

    /// Extends the timeout of an overdue response, at most once.
    pub(crate) fn wait_longer(&mut self, now: Now, by: Duration) {
        if self.has_timed_out(now) && !std::mem::replace(&mut self.has_waited_longer, true) {
            self.response_by = Some(now.at + by);
        }
    }
}
