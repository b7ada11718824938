//! A standby connection to a second server, so that a failover does not have to wait for
//! a handshake.
//!
//! The server's cluster ID is verified only when the client fails over to this connection. Until
//! then, the connection carries no gRPC stream, so a server of the wrong cluster cannot learn the
//! secrets that authenticate the client's sessions.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::KeeperEvent;
use crate::net::transport::{Conn, Connector};
use crate::system::environment::{ConnectTarget, Random};

/// The delay before redialing after a failed attempt or a closed connection.
const PAUSE: Duration = Duration::from_secs(5);

/// The mean delay before dialing a standby connection, as a multiple of the *spread hint*: the
/// period over which the leader asks clients to spread their reconnects (see `spread.rs`). The
/// delay is never shorter than the hint, so that lock holders without any connection can
/// connect first.
const SPREAD_FACTOR: u32 = 4;

#[derive(Default)]
pub(super) struct Standby {
    attempt: Option<StandbyAttempt>,
    /// When the next attempt starts. `None` means immediately.
    next_at: Option<Instant>,
    last_id: u64,
}

struct StandbyAttempt {
    id: u64,
    /// The connection and its address, once it is open.
    open: Option<(String, Conn)>,
    _task: AbortOnDropHandle<()>,
}

impl Standby {
    /// When to dial, or `None` if a connection is already open or being dialed.
    pub(super) fn wakes_at(&self, now: Instant) -> Option<Instant> {
        self.attempt.is_none().then(|| self.next_at.unwrap_or(now))
    }

    /// The address of the standby connection, if it is open.
    pub(super) fn address(&self) -> Option<&str> {
        let (address, conn) = self.attempt.as_ref()?.open.as_ref()?;
        (!conn.closed.is_cancelled()).then_some(address.as_str())
    }

    /// Takes the standby connection if it leads to `target`. A replacement is dialed later.
    pub(super) fn take(&mut self, target: &ConnectTarget) -> Option<Conn> {
        if self.address() != Some(target.address.as_str()) {
            return None;
        }
        self.next_at = None;
        self.attempt.take()?.open.map(|(_, conn)| conn)
    }

    pub(super) fn dial(
        &mut self,
        connector: Connector,
        target: ConnectTarget,
        limit: Duration,
        keeper_events: mpsc::Sender<KeeperEvent>,
    ) {
        self.last_id += 1;
        let id = self.last_id;

        let task = tokio::spawn(async move {
            let dialing = connector.connect(&target);
            if let Ok(Ok(conn)) = tokio::time::timeout(limit, dialing).await {
                let closed = conn.closed.clone();
                // Sending fails only if the keeper has exited, in which case no connection
                // is needed.
                let _ = keeper_events.send(KeeperEvent::StandbyReady { id, target, conn }).await;
                closed.cancelled().await;
            }
            let _ = keeper_events.send(KeeperEvent::StandbyGone { id }).await;
        });

        self.attempt = Some(StandbyAttempt { id, open: None, _task: AbortOnDropHandle::new(task) });
    }

    pub(super) fn on_ready(&mut self, id: u64, target: ConnectTarget, conn: Conn) {
        if let Some(attempt) = self.attempt.as_mut().filter(|attempt| attempt.id == id) {
            attempt.open = Some((target.address, conn));
        }
    }

    pub(super) fn on_gone(&mut self, id: u64, now: Instant, spread: Duration, random: &mut Random) {
        if self.attempt.take_if(|attempt| attempt.id == id).is_some() {
            self.postpone(now, spread, random);
            self.next_at = self.next_at.max(Some(now + random.around(PAUSE, 0.5)));
        }
    }

    /// If the leader has sent a spread hint, moves the next attempt to a random time at least
    /// `spread` from now. An attempt that is already that far away keeps its time. One failover
    /// calls this several times, and if each call could push the attempt back further, most clients
    /// would end up dialing near the maximum delay.
    pub(super) fn postpone(&mut self, now: Instant, spread: Duration, random: &mut Random) {
        if !spread.is_zero() && self.next_at < Some(now + spread) {
            self.next_at = Some(now + random.around(spread * SPREAD_FACTOR, 0.75));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A single failover calls `postpone` several times.
    #[test]
    fn postponing_several_times_keeps_the_dials_of_many_clients_evenly_spread() {
        let (now, spread) = (Instant::now(), Duration::from_secs(10));
        let mut random = Random::new(Some(1)).expect("a seeded generator cannot fail");
        let mut attempts = [0; 6];
        for _ in 0..6_000 {
            let mut standby = Standby::default();
            (0..4).for_each(|_| standby.postpone(now, spread, &mut random));
            let delay = standby.wakes_at(now).expect("no attempt is running") - now;
            attempts[delay.div_duration_f64(spread) as usize - 1] += 1;
        }
        assert!(attempts.iter().all(|count| (900..1_100).contains(count)), "{attempts:?}");
    }
}
