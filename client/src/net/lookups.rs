//! Runs the DNS lookups of an endpoint rotation. There is at most one per name, and its timeout is
//! independent of the connect timeout.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::error::ServerFailure;
use crate::net::dialer::Dialer;
use crate::net::endpoints::EndpointRotation;
use crate::system::environment::{LOOKUP_LIMIT, Random};

#[derive(Default)]
pub(crate) struct Lookups {
    running: BTreeMap<String, AbortOnDropHandle<()>>,
    /// Names for which a lookup has completed, successfully or not.
    completed: BTreeSet<String>,
    /// The most recent time at which any name completed its first lookup.
    first_completed_at: Option<Instant>,
}

/// The result of a lookup, for [`Lookups::on_completed`].
pub(crate) struct LookedUp {
    name: String,
    found: Result<Vec<String>, ServerFailure>,
}

impl Lookups {
    pub(crate) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// Resolves all DNS names at the start of a round, and sends the results to `results`.
    pub(crate) fn start_due<E: From<LookedUp> + Send + 'static>(
        &mut self,
        dialer: &Dialer,
        endpoints: &mut EndpointRotation,
        results: &mpsc::Sender<E>,
    ) {
        let Some(resolve) = &dialer.resolve else { return };
        for name in endpoints.take_due_names() {
            if self.running.contains_key(&name) {
                continue;
            }

            let lookup = resolve(name.clone());
            let looked_up = name.clone();
            let results = results.clone();
            let task = tokio::spawn(async move {
                let found = match timeout(LOOKUP_LIMIT, lookup).await {
                    Ok(found) => found.map_err(ServerFailure::from_transport),
                    Err(_) => Err(ServerFailure::new("DNS lookup timed out")),
                };
                // Sending fails only if the client is closed.
                let _ = results.send(LookedUp { name: looked_up, found }.into()).await;
            });
            self.running.insert(name, AbortOnDropHandle::new(task));
        }
    }

    /// Stores the result in `endpoints`. Returns whether any address is new.
    pub(crate) fn on_completed(
        &mut self,
        LookedUp { name, mut found }: LookedUp,
        endpoints: &mut EndpointRotation,
        random: &mut Random,
        now: Instant,
    ) -> bool {
        self.running.remove(&name);
        if self.completed.insert(name.clone()) {
            self.first_completed_at = Some(now);
        }

        if let Ok(addresses) = &mut found {
            // Clients should not all start with the same address.
            let first = random.below(addresses.len().max(1));
            addresses.rotate_left(first);
        }
        endpoints.on_looked_up(&name, found)
    }

    /// When the first lookups completed, or `now` if the client has reached no server and is still
    /// waiting for them.
    pub(crate) fn awaited_until(&self, dialer: &Dialer, now: Instant) -> Option<Instant> {
        let is_first_running = self.running.keys().any(|name| !self.completed.contains(name));
        if is_first_running && !dialer.cluster.is_reached() {
            Some(now)
        } else {
            self.first_completed_at
        }
    }
}
