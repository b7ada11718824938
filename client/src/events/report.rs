//! Reports lock events to the application's event hook and to the log. A loss is signaled to the lock's guard before it is
//! reported. Callers pass in the current time.

use std::time::Duration;

use super::LockEvent;
use super::queue::{EventFilter, EventSender};
use crate::error::{HumanDuration, LostReason};
use crate::exit::PAUSE;
use crate::lease::{BootTime, GuardCell};
use crate::log::{Log, log};

/// How long closing a client waits for its hook and its log. A hook that updates metrics needs far less, even for a full queue.
const DELIVERY_LIMIT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Reporter {
    /// The client's event queues. Most clients have none.
    pub queues: Vec<EventSender>,
    pub log: Log,
}

impl Reporter {
    pub(crate) fn acquired(&self, cell: &GuardCell, waited: Duration) {
        self.send_frequent(|| LockEvent::Acquired {
            names: cell.lock.names.clone(),
            token: cell.token,
            waited,
        });
        let (name, token) = (cell.name(), cell.token.get());
        log!(self.log, DEBUG, [name], name, token, ?waited, "lock acquired");
    }

    pub(crate) fn released(&self, now: BootTime, cell: &GuardCell) {
        let held = cell.granted.until(now);
        self.send_frequent(|| LockEvent::Released {
            names: cell.lock.names.clone(),
            token: cell.token,
            held,
        });
        let (name, token) = (cell.name(), cell.token.get());
        log!(self.log, DEBUG, [name], name, token, ?held, "lock released");
    }

    /// Reports the loss of a single lock: calls [`lost_with_session`](Self::lost_with_session), and logs a warning.
    pub(crate) fn lost(&self, now: BootTime, cell: &GuardCell, reason: LostReason, why_expired: &str) {
        let (cause, reason) = self.lost_with_session(now, cell, reason, why_expired);
        let (name, token) = (cell.name(), cell.token.get());
        log!(self.log, WARN, [name], name, token, cause = cause.code(), %reason, "lock lost");
    }

    /// Signals the loss to the guard, sends a `Lost` event, and returns the cause and its explanation. Logs nothing, so that the
    /// caller can log one warning for all locks of a lost session.
    ///
    /// If the guard has already observed a cause, that cause overrides `reason`. `why_expired` explains why the lease was not
    /// renewed, and may be empty.
    pub(crate) fn lost_with_session(
        &self,
        now: BootTime,
        cell: &GuardCell,
        reason: LostReason,
        why_expired: &str,
    ) -> (LostReason, String) {
        let reason = cell.reason().filter(|&seen| seen != LostReason::Released).unwrap_or(reason);
        let detail = match (reason, cell.revocation(), cell.lock.max_hold) {
            (LostReason::Expired, ..) if !why_expired.is_empty() => format!("{reason}: {why_expired}"),
            (LostReason::Revoked, Some(revocation), _) => format!("{reason} by {revocation}"),
            (LostReason::MaxHold, _, Some(limit)) => format!("{reason} of {}", HumanDuration(limit)),
            _ => reason.to_string(),
        };
        cell.lose(reason, &detail);
        let (token, held) = (cell.token, cell.granted.until(now));
        self.send(|| LockEvent::Lost {
            names: cell.lock.names.clone(),
            token,
            held,
            reason,
            detail: detail.clone(),
        });
        (reason, detail)
    }

    /// Reports a lock when the client closes: as released if the application has just released its guard, and otherwise as lost.
    pub(crate) fn closed(&self, now: BootTime, cell: &GuardCell) {
        match cell.end(LostReason::ClientClosed) {
            LostReason::Released => self.released(now, cell),
            reason @ LostReason::ClientClosed => drop(self.lost_with_session(now, cell, reason, "")),
            reason => self.lost(now, cell, reason, ""),
        }
    }

    pub(crate) fn skipped(&self, name: &str, last_run: Option<Duration>) {
        self.send(|| LockEvent::Skipped { name: name.to_owned(), last_run });
        log!(self.log, DEBUG, [name], name, "work skipped, because the lock is marked done");
    }

    pub(crate) fn failover(&self, endpoint: &str, reason: &str) {
        self.send(|| LockEvent::Failover { endpoint: endpoint.to_owned(), reason: reason.to_owned() });
        log!(self.log, INFO, [endpoint, reason], endpoint, reason, "failing over to another server");
    }

    /// Resolves when the hooks have received all events and the log is written, or after [`DELIVERY_LIMIT`]. Drop `self` before
    /// awaiting the future, because a hook's thread exits only when its queue is closed.
    pub(crate) fn delivered(&self) -> impl Future<Output = ()> + Send + use<> {
        let queues: Vec<_> = self.queues.iter().map(|queue| queue.delivered.clone()).collect();
        let log = self.log.clone();
        async move {
            if !queues.is_empty() || !log.is_written() {
                let all = async {
                    for delivered in &queues {
                        delivered.cancelled().await;
                    }
                    while !log.is_written() {
                        tokio::time::sleep(PAUSE).await;
                    }
                };
                let _ = tokio::time::timeout(DELIVERY_LIMIT, all).await;
            }
        }
    }

    fn send(&self, event: impl Fn() -> LockEvent) {
        self.queues.iter().for_each(|queue| queue.send(event(), &self.log));
    }

    fn send_frequent(&self, event: impl Fn() -> LockEvent) {
        self.queues
            .iter()
            .filter(|queue| queue.filter == EventFilter::All)
            .for_each(|queue| queue.send(event(), &self.log));
    }
}
