//! Keeps a large fleet from overloading the servers after a failover.
//!
//! If thousands of clients reconnect together, responses are late. Each client then suspects its server and dials more connections, until
//! nobody is served in time. But a client that only holds locks needs no server before its next renewal. So if the leader sends a spread hint,
//! such an idle client pauses before it reconnects or resumes, and waits longer for responses.
//!
//! Only availability depends on this file: a lease ends at its deadline in any case. Any call of the application ends a pause.

use std::time::Duration;

use super::Keeper;
use super::calls::Call;
use crate::environment::PROBE_DELAY;
use crate::lease::Now;

/// The end of a lease, in which a client never delays anything. Enough to try several unresponsive servers.
const RESERVE: Duration = Duration::from_secs(5);

/// The longest pause, as a share of the time until the next renewal. The rest is for reconnecting before the lease is at risk.
const PAUSE_SHARE_MAX: f64 = 0.9;

/// Bounds the hint of a server. A cluster has at most 65,536 streams.
const SPREAD_MAX: Duration = Duration::from_secs(60);

impl Keeper {
    /// A leader sends a spread hint. A smaller hint takes effect gradually, because a new leader does not have all streams yet.
    pub(super) fn note_spread_hint(&mut self, spread: Duration) {
        self.streams.spread = self.streams.spread.max(spread.min(SPREAD_MAX));
    }

    /// Called for each renewal. A new hint follows it if the fleet is still large.
    pub(super) fn fade_spread(&mut self) {
        self.streams.spread /= 2;
    }

    /// How long this client can safely wait for a busy cluster. Zero unless the client is idle. Reads all calls and sessions.
    pub(super) fn slack(&self, now: Now) -> Duration {
        if self.streams.spread < Duration::from_millis(1) || self.calls.values().any(Call::is_pending) {
            return Duration::ZERO;
        }
        let spare = self.sessions.iter().map(|session| match session.remaining(now) {
            Some(remaining) if session.is_idle() => remaining.saturating_sub(RESERVE) / 2,
            _ => Duration::ZERO,
        });
        spare.min().unwrap_or_default().min(self.streams.spread)
    }

    /// Starts a pause, unless one is running. Renewals are spread evenly over their interval already. So the pause is proportional to the time
    /// until the next renewal, and does not put the lease at risk.
    pub(super) fn pause_if_idle(&mut self, now: Now) {
        let slack = self.slack(now);
        if slack.is_zero() || self.is_paused(now) {
            return;
        }
        let (spread, random) = (self.streams.spread, self.streams.random.around(slack / 2, 1.0));
        let pauses = self.sessions.iter().map(|session| match session.until_renewal(now) {
            Some(until) => {
                until.mul_f64(spread.div_duration_f64(session.renewal_interval()).min(PAUSE_SHARE_MAX))
            }
            None => random,
        });
        self.paused_until = pauses.min().map(|pause| now.at + pause.min(slack));
        // A TLS handshake costs more than a resume, so the standby connection waits until the fleet has resumed.
        self.streams.standby.postpone(now.at, spread, &mut self.streams.random);
    }

    /// Ends a pause that is over. If the application needs the cluster, or a lease has become short, also stops waiting for slow attempts.
    pub(super) fn end_delays_if_due(&mut self, now: Now) {
        let is_urgent =
            (self.paused_until.is_some() || self.streams.has_extended_attempt()) && self.slack(now).is_zero();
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

    /// Gives overdue responses more time, once.
    pub(super) fn wait_longer_if_idle(&mut self, now: Now) {
        let slack = self.slack(now);
        if !slack.is_zero() {
            self.sessions.iter_mut().for_each(|session| session.wait_longer(now, slack));
        }
    }

    /// A health check would only add to the load. An unresponsive server is still left when a renewal times out.
    pub(super) fn skip_probe_if_idle(&mut self, now: Now) {
        let probe = self.streams.current.as_ref().map(|stream| &stream.probe);
        if probe.is_some_and(|probe| probe.is_due_for_request(now.at))
            && self.slack(now) > PROBE_DELAY
            && let Some(stream) = &mut self.streams.current
        {
            stream.probe.heard(now.at);
        }
    }
}
