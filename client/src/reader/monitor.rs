//! Follows one connection until it closes, has been replaced, or is idle.
//!
//! A silent server may be frozen, or may just have nothing to report. So while calls are waiting,
//! the monitor sends health checks, at the same intervals as the keeper.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::connection::{Cause, Connection};
use super::pool::Pool;
use crate::error::ServerFailure;
use crate::net::transport::{Health, check_health};
use crate::system::environment::{DIAL_LIMIT, PROBE_DELAY, WAITING_PROBE_DELAY};

/// How long a connection without calls stays open. A client that reads less often than this pays
/// for a handshake each time.
const IDLE_LIMIT: Duration = Duration::from_secs(60);

/// How long a healthy connection outlives its replacement. Its reads can complete, and its watches
/// restart at most this often, even if a proxy retires connections faster.
const GRACE: Duration = Duration::from_secs(1);

/// Receiving more than this during a health check shows that the server is alive. A proxy in front
/// of a frozen server sends less: only pings and window updates.
const DATA_BYTES_MIN: u64 = 1_024;

pub(super) async fn monitor(pool: Arc<Pool>, connection: Arc<Connection>) {
    tokio::select! {
        biased;
        () = connection.conn.closed.cancelled() => {
            // After a GOAWAY, a connection closes only once it has no more calls.
            let failure = ServerFailure::new("connection closed");
            let cause = if connection.has_watches() { Cause::Failed } else { Cause::NoNewStreams };
            pool.leave(&connection, cause(failure));
        }
        () = until_replaced(&pool, &connection) => {}
        () = check_until_unused(&pool, &connection) => {}
    }
    pool.remove(&connection);
}

/// Asks the pool for a replacement whenever the client is leaving the connection.
async fn until_replaced(pool: &Pool, connection: &Connection) {
    let mut changes = connection.leaving();
    let cause = loop {
        let leaving = changes.borrow_and_update().clone();
        let replaced = async {
            let leaving = leaving?;
            pool.until_opened(leaving.opened + 1).await;
            Some(leaving.cause)
        };
        tokio::select! {
            biased;
            Some(cause) = replaced => break cause,
            _ = changes.changed() => {}
        }
    };

    if cause.failover().is_none() {
        sleep(GRACE).await;
    }
}

/// Sends health checks until the connection is idle, or the client has switched clusters.
async fn check_until_unused(pool: &Pool, connection: &Connection) {
    while pool.is_ours(connection) {
        let activity = *connection.activity();
        let is_idle = activity.reads == 0 && activity.watches == 0;
        let delay = if is_idle {
            IDLE_LIMIT
        } else if activity.reads > 0 || connection.is_suspect() {
            PROBE_DELAY
        } else {
            WAITING_PROBE_DELAY
        };

        let due = activity.quiet_since + delay;
        if Instant::now() < due {
            let _ = timeout_at(due, connection.became_busy.notified()).await;
        } else if is_idle {
            return;
        } else {
            check(pool, connection).await;
            connection.activity().quiet_since = Instant::now();
        }
    }
}

async fn check(pool: &Pool, connection: &Connection) {
    let sent = Instant::now();
    let bytes_before = connection.conn.bytes_received();
    let mut check = pin!(timeout(DIAL_LIMIT, check_health(connection.conn.channel.clone())));
    let health = match timeout(PROBE_DELAY, &mut check).await {
        Ok(health) => health,
        Err(_) if connection.activity().served_at > Some(sent) => return,
        // The response may be queued behind a large one on a slow link.
        Err(_) if connection.conn.bytes_received() > bytes_before + DATA_BYTES_MIN => return,
        Err(_) => {
            // The check stays in flight, because a late response clears the suspicion.
            pool.leave(connection, Cause::Suspect);
            check.await
        }
    };

    match health.unwrap_or(Health::NotServing) {
        Health::Serving => pool.stay(connection),
        Health::NotServing => pool.leave(connection, Cause::Suspect),
        Health::Unknown(failure) => pool.leave(connection, Cause::NoNewStreams(failure)),
    }
}
