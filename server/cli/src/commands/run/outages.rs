//! Tells the user why the cluster does not respond. An ordinary failover stays silent, because cron
//! mails all output.

use std::time::Duration;

use raftlock::{Client, Error, LockEvent};
use tokio::sync::watch;
use tokio::time::Instant;

use super::POLL_INTERVAL;
use crate::output::failure::Failure;
use crate::output::print;

/// An ordinary failover takes at most half as long.
const OUTAGE_MIN: Duration = Duration::from_secs(8);

/// When the client last gave up on a server, and why.
pub struct Outages(watch::Receiver<Option<(Instant, String)>>);

impl Outages {
    /// Also returns the client's event hook.
    pub fn new() -> (Outages, impl Fn(&LockEvent) + Send + Sync) {
        let (failures, last) = watch::channel(None);
        let hook = move |event: &LockEvent| {
            if let LockEvent::Failover { endpoint, reason, .. } = event {
                failures.send_replace(Some((Instant::now(), format!("{endpoint}: {reason}"))));
            }
        };
        (Outages(last), hook)
    }

    pub fn last_failure(&self, within: Duration) -> Option<String> {
        self.0.borrow().clone().filter(|(at, _)| at.elapsed() < within).map(|(_, failure)| failure)
    }

    /// Prints the start and the end of each outage while this process waits for the lock `name`.
    /// Never returns.
    pub async fn report(&self, client: &Client, name: &str) {
        let mut failures = self.0.clone();
        // There is no failover event if the cluster is unavailable from the start.
        let _ = tokio::time::timeout(OUTAGE_MIN / 2, failures.changed()).await;

        loop {
            let began = Instant::now();
            let mut is_reported = false;
            while let Err(error @ Error::Unavailable(_)) = client.get(name).await {
                if !is_reported && began.elapsed() >= OUTAGE_MIN {
                    print::aside(format_args!(
                        "raftlock: still waiting for {name}: {}",
                        Failure::from(error)
                    ));
                    is_reported = true;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }

            if is_reported {
                print::aside(format_args!(
                    "raftlock: the cluster is available again, after {}",
                    print::brief(began.elapsed())
                ));
            }

            if failures.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}
