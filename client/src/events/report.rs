//! Reports lock events to the application's event hook and to the log. A loss is signaled to the
//! lock's guard before it is reported. Callers pass in the current time.

use std::time::Duration;

use super::queue::{EventFilter, EventSender};
use super::{FailureKind, LockEvent};
use crate::error::{HumanDuration, LostReason};
use crate::session::hold::{HoldEffects, HoldEvent};
use crate::session::lease::{BootTime, GuardCell};
use crate::system::exit::PAUSE;
use crate::system::log::{Log, log};

/// How long closing a client waits for its hook and its log. A hook that updates metrics needs far
/// less, even for a full queue.
const DELIVERY_LIMIT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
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

        let name = cell.name();
        let token = cell.token.get();
        log!(self.log, DEBUG, [name], name, token, ?waited, "lock acquired");
    }

    /// Applies one of the keeper's events to a hold, and sends and logs the resulting report.
    /// `why_expired` explains why the lease was not renewed, and may be empty.
    pub(crate) fn apply(
        &self,
        now: BootTime,
        cell: &GuardCell,
        event: HoldEvent,
        why_expired: &str,
    ) -> HoldEffects {
        let effects = self.apply_unlogged(now, cell, event, why_expired);

        let name = cell.name();
        let token = cell.token.get();
        let held = cell.granted.until(now);
        match (effects.report, cell.detail().unwrap_or_default()) {
            (None | Some(LostReason::ClientClosed), _) => {}
            (Some(LostReason::Released), _) => {
                log!(self.log, DEBUG, [name], name, token, ?held, "lock released")
            }
            (Some(cause), reason) => {
                log!(
                    self.log, WARN, [name, reason],
                    name, token, cause = cause.code(), %reason, "lock lost"
                )
            }
        }

        effects
    }

    /// Like [`apply`](Self::apply), for a caller that logs one warning for all locks of a
    /// lost session.
    pub(crate) fn apply_unlogged(
        &self,
        now: BootTime,
        cell: &GuardCell,
        event: HoldEvent,
        why_expired: &str,
    ) -> HoldEffects {
        let (_, effects) = cell.apply_explained(event, |reason| explain(cell, reason, why_expired));

        let token = cell.token;
        let held = cell.granted.until(now);
        // These are closures, so that nothing is copied if no queue wants the event.
        let names = || cell.lock.names.clone();
        let detail = || cell.detail().unwrap_or_default().to_owned();
        match effects.report {
            None => {}
            Some(LostReason::Released) => {
                self.send_frequent(|| LockEvent::Released { names: names(), token, held })
            }
            Some(reason) => self.send(|| LockEvent::Lost {
                names: names(),
                token,
                held,
                reason,
                detail: detail(),
            }),
        }

        effects
    }

    pub(crate) fn skipped(&self, name: &str, last_run: Option<Duration>) {
        self.send(|| LockEvent::Skipped { name: name.to_owned(), last_run });
        log!(self.log, DEBUG, [name], name, "work skipped, because the lock is marked done");
    }

    pub(crate) fn failed(&self, names: &[String], waited: Duration, failure: FailureKind) {
        self.send_frequent(|| LockEvent::Failed { names: names.to_vec(), waited, failure });
    }

    pub(crate) fn failover(&self, endpoint: &str, reason: &str) {
        self.send(|| LockEvent::Failover {
            endpoint: endpoint.to_owned(),
            reason: reason.to_owned(),
        });
        log!(
            self.log,
            INFO,
            [endpoint, reason],
            endpoint,
            reason,
            "failing over to another server"
        );
    }

    /// Resolves when the hooks have received all events and the log is written, or after
    /// [`DELIVERY_LIMIT`]. Drop `self` before awaiting the future, because a hook's thread exits
    /// only when its queue is closed.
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

fn explain(cell: &GuardCell, reason: LostReason, why_expired: &str) -> Option<String> {
    Some(match (reason, cell.revocation(), cell.lock.max_hold) {
        (LostReason::Released, ..) => return None,
        (LostReason::Expired, ..) if !why_expired.is_empty() => format!("{reason}: {why_expired}"),
        (LostReason::Revoked, Some(revocation), _) => format!("{reason} by {revocation}"),
        (LostReason::MaxHold, _, Some(limit)) => format!("{reason} of {}", HumanDuration(limit)),
        _ => reason.to_string(),
    })
}
