//! Decides when to send a health check (a probe) to the current server. A server is *suspect* if
//! its probe fails or is overdue.
//!
//! A silent server may be frozen or partitioned. It may also be healthy, and waiting for a slow
//! commit or a busy lock. A health check waits for neither, so a healthy server passes it promptly.
//!
//! The client looks for another server while its own is suspect. It keeps using the current stream
//! until a new one is open, so a false alarm cancels nothing.

use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::system::environment::{PROBE_DELAY, WAITING_PROBE_DELAY};

pub(super) struct Probe {
    /// When the server last responded, or when the client last found that it expects no response.
    quiet_since: Instant,
    /// When the client sent its first request after the server's last response.
    asked_at: Option<Instant>,
    /// The health check in flight, and when it was sent.
    running: Option<(Instant, AbortOnDropHandle<()>)>,
}

/// The action to take at [`Probe::wakes_at`].
pub(super) enum ProbeStep {
    Send,
    /// The health check is overdue. It stays in flight: a late response clears the suspicion.
    Suspect,
}

impl Probe {
    pub(super) fn new(now: Instant) -> Probe {
        Probe { quiet_since: now, asked_at: None, running: None }
    }

    /// Records that the client sent a request that should get a prompt response.
    pub(super) fn on_request_sent(&mut self, now: Instant) {
        self.asked_at.get_or_insert(now);
    }

    /// Whether nothing is in flight.
    pub(super) fn is_at_rest(&self) -> bool {
        self.asked_at.is_none() && self.running.is_none()
    }

    pub(super) fn awaits_response(&self) -> bool {
        self.asked_at.is_some()
    }

    pub(super) fn wakes_at(&self, is_suspect: bool) -> Option<Instant> {
        match (&self.running, is_suspect) {
            (Some(_), true) => None,
            (Some((sent, _)), false) => Some(*sent + PROBE_DELAY),
            (None, true) => Some(self.quiet_since + PROBE_DELAY),
            (None, false) => Some(
                self.asked_at.map_or(self.quiet_since + WAITING_PROBE_DELAY, |at| at + PROBE_DELAY),
            ),
        }
    }

    /// Returns the step that is due, if any. `is_waiting` reports whether any caller is waiting for
    /// the server. That check may be slow, so it runs at most once per second.
    pub(super) fn next_step(
        &mut self,
        now: Instant,
        is_suspect: bool,
        is_waiting: impl FnOnce() -> bool,
    ) -> Option<ProbeStep> {
        if self.wakes_at(is_suspect)? > now {
            return None;
        }
        if self.running.is_some() {
            return Some(ProbeStep::Suspect);
        }

        self.quiet_since = now;
        (is_suspect || self.asked_at.is_some() || is_waiting()).then_some(ProbeStep::Send)
    }

    pub(super) fn on_probe_sent(&mut self, now: Instant, task: AbortOnDropHandle<()>) {
        self.running = Some((now, task));
    }

    /// Records that the health check has completed. Returns `false` if its result is no
    /// longer needed.
    pub(super) fn on_probe_completed(&mut self, now: Instant) -> bool {
        self.quiet_since = now;
        if self.asked_at.is_some() {
            self.asked_at = Some(now);
        }
        self.running.take().is_some()
    }
}
