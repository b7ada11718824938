//! Determines whether the gateway is partitioned from the cluster, so that health checks can send
//! its clients elsewhere.
//!
//! A health check never waits, and does not fail during an ordinary election. If no leader has
//! responded recently, the check starts a probe in the background. The probe uses the checking
//! client's credentials, because the gateway may have none of its own.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::caller::{Caller, PATIENCE};
use super::link::{Credentials, greet};
use super::servers::Servers;
use crate::rejection::Rejection;

/// A response from the cluster makes a probe unnecessary for this long.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

pub struct Health {
    servers: Arc<Servers>,
    probe: Mutex<Option<HealthProbe>>,
}

/// Calls the cluster until there is a response.
struct HealthProbe {
    /// When the gateway started waiting for a response.
    since: Instant,
    task: AbortOnDropHandle<()>,
}

impl Health {
    pub fn new(servers: Arc<Servers>) -> Health {
        Health { servers, probe: Mutex::default() }
    }

    /// Fails if no leader has responded for [`PATIENCE`]. If the caller's own command has just
    /// timed out, `waited` is how long it waited, which counts toward that limit.
    pub fn check(&self, credentials: &Credentials, waited: Duration) -> Result<(), Rejection> {
        let now = Instant::now();
        let responded = self.servers.last_response();

        let mut probe = self.probe.lock().unwrap_or_else(PoisonError::into_inner);
        probe.take_if(|probe| probe.task.is_finished() || responded > Some(probe.since));
        if responded.is_none_or(|responded| now - responded >= waited.max(PROBE_INTERVAL)) {
            let probe = probe.get_or_insert_with(|| HealthProbe {
                since: now,
                task: self.spawn_probe(credentials),
            });
            probe.since = probe.since.min(now.checked_sub(waited).unwrap_or(now));
        }

        match probe.as_ref().map(|probe| now - probe.since).filter(|silence| *silence >= PATIENCE) {
            None => Ok(()),
            Some(silence) => Err(Rejection::NoLeader(format!(
                "no leader has responded to this gateway for {}s; use another gateway, and check `raftlock status` ({})",
                silence.as_secs(),
                self.servers.problems()
            ))),
        }
    }

    fn spawn_probe(&self, credentials: &Credentials) -> AbortOnDropHandle<()> {
        let servers = self.servers.clone();
        let credentials = credentials.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            let mut caller = Caller { servers, credentials, deadline: Instant::now() + PATIENCE };
            while let Err(Rejection::NoLeader(_)) = caller.call((), greet).await.response {
                tokio::time::sleep_until(caller.deadline).await;
                caller.deadline = Instant::now() + PATIENCE;
            }
        }))
    }
}
