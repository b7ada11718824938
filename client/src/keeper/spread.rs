//! Keeps a large fleet of clients from overloading the servers after a failover.
//!
//! If thousands of clients reconnect together, responses slow down. Each client then assumes that
//! its server has failed and dials more connections, until no client is served in time. However,
//! an *idle* client, which only holds locks, does not need a server until its next renewal. A
//! leader with many clients therefore sends a *spread hint*: the period over which to spread
//! reconnects. An idle client then pauses before it reconnects or resumes its sessions, and waits
//! longer for responses.
//!
//! A pause cannot affect safety, because a lease still expires at its deadline. Any call from the
//! application cancels the pause.

use std::time::Duration;

use super::Keeper;
use super::calls::Call;
use crate::session::lease::Now;
use crate::system::environment::PROBE_DELAY;

/// A client never pauses or extends a timeout once its lease has only this much time left. That is
/// enough to try several unresponsive servers.
const RESERVE: Duration = Duration::from_secs(5);

/// The longest pause, as a fraction of the time until the next renewal. The rest is for
/// reconnecting before the lease is at risk.
const PAUSE_SHARE_MAX: f64 = 0.9;

/// The upper bound on a spread hint. The leader asks for 1 ms per client stream and has at most
/// 65,536 streams, so real hints barely exceed this.
const SPREAD_MAX: Duration = Duration::from_secs(60);

impl Keeper {
    /// Records the leader's spread hint, unless the stored hint is larger. A new leader counts only
    /// the clients that have already reconnected, so its first hints are too small. Only
    /// `fade_spread` lowers the stored hint.
    pub(super) fn note_spread_hint(&mut self, spread: Duration) {
        self.streams.set_spread(self.streams.spread().max(spread.min(SPREAD_MAX)));
    }

    /// Halves the stored hint after each renewal. If the fleet is still large, the leader sends a
    /// new hint after the renewal.
    pub(super) fn fade_spread(&mut self) {
        self.streams.set_spread(self.streams.spread() / 2);
    }

    /// How long this client can safely wait for a busy cluster, or zero if the client is not idle.
    /// Scans all calls and sessions.
    pub(super) fn slack(&self, now: Now) -> Duration {
        if self.streams.spread() < Duration::from_millis(1)
            || self.calls.values().any(Call::is_pending)
        {
            return Duration::ZERO;
        }

        let spare = self.sessions.iter().map(|session| match session.remaining(now) {
            Some(remaining) if session.is_idle() => remaining.saturating_sub(RESERVE) / 2,
            _ => Duration::ZERO,
        });
        spare.min().unwrap_or_default().min(self.streams.spread())
    }

    /// Starts a pause if the client is idle and not already paused. The pause is a fraction of the
    /// time until the next renewal, so it ends before that renewal is due. Different clients renew
    /// at different times, so their pauses end at different times too.
    pub(super) fn pause_if_idle(&mut self, now: Now) {
        let slack = self.slack(now);
        if slack.is_zero() || self.is_paused(now) {
            return;
        }

        let spread = self.streams.spread();
        let random_pause = self.streams.random().around(slack / 2, 1.0);
        let pauses = self.sessions.iter().map(|session| match session.until_renewal(now) {
            Some(until_renewal) => {
                let share = spread.div_duration_f64(session.renewal_interval());
                until_renewal.mul_f64(share.min(PAUSE_SHARE_MAX))
            }
            None => random_pause,
        });
        self.paused_until = pauses.min().map(|pause| now.at + pause.min(slack));

        // Also postpone dialing the standby connection (a spare connection to a second server). Its
        // TLS handshake is expensive, and would slow the servers down while other clients are still
        // resuming their sessions.
        self.streams.postpone_standby(now.at);
    }

    /// Clears a pause that has elapsed. If the application needs the cluster or a lease is running
    /// low, cancels the pause early and stops giving slow connection attempts extra time.
    pub(super) fn end_delays_if_due(&mut self, now: Now) {
        let is_delaying = self.paused_until.is_some() || self.streams.has_extended_attempt();
        let is_urgent = is_delaying && self.slack(now).is_zero();
        if is_urgent {
            self.streams.cancel_extensions(now.at);
        }
        if self.paused_until.take_if(|until| is_urgent || *until <= now.at).is_some() {
            self.sessions.wake_all();
        }
    }

    pub(super) fn is_paused(&self, now: Now) -> bool {
        self.paused_until.is_some_and(|until| now.at < until)
    }

    /// If the client is idle, extends the timeout of each overdue response, at most once.
    pub(super) fn wait_longer_if_idle(&mut self, now: Now) {
        let slack = self.slack(now);
        if !slack.is_zero() {
            self.sessions.iter_mut().for_each(|session| session.wait_longer(now, slack));
        }
    }

    /// Skips an idle client's health check, which would only add to the load. The client still
    /// fails over if a renewal times out.
    pub(super) fn skip_probe_if_idle(&mut self, now: Now) {
        if let Some(stream) = self.streams.current()
            && stream.is_probe_due_for_request(now.at)
            && self.slack(now) > PROBE_DELAY
        {
            self.streams.on_response(stream.id(), now.at);
        }
    }
}
