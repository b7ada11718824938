//! Looks for disk failures that cause no error: writes that never finish, and data that rots
//! unread. The findings lower this server's leader rank, and reach `raftlock health` and the
//! other servers.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::config::Config;
use crate::raft::leadership::rank::Ranks;
use crate::store::Store;
use crate::system::clock::Clock;

/// The pause between two probes. Without them, an idle cluster would write nothing. They also move
/// the newest log entries out of the WAL's last three commits, in which corruption cannot
/// be detected.
const PROBE_EVERY: Duration = Duration::from_secs(3);

/// The disk is stalled if a probe takes this long, or two election timeouts if that is longer. A
/// probe may wait for a checkpoint, and so for six fsyncs.
const STALL_LIMIT_MIN: Duration = Duration::from_secs(5);

/// The pause between two checks of all data.
const VERIFY_EVERY: Duration = Duration::from_mins(10);

/// The rate of a check, which is low enough not to delay commits.
const VERIFY_BYTES_PER_SECOND: f64 = (4 << 20) as f64;

/// How often the store's findings are published.
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// Never returns.
pub async fn run(ranks: &Ranks, store: &Store, clock: &dyn Clock, config: &Config) {
    let stall_limit = STALL_LIMIT_MIN.max(2 * config.election_max);
    tokio::join!(probe(ranks, store, stall_limit), verify(store, clock), report(ranks, store));
}

async fn probe(ranks: &Ranks, store: &Store, stall_limit: Duration) {
    for number in 0..=u64::MAX {
        sleep(PROBE_EVERY).await;
        let began = Instant::now();
        ranks.disk().probe_began = Some(began);

        // The result is ignored, because a failed write stops the server.
        let mut write = pin!(store.probe(number));
        if timeout(stall_limit, &mut write).await.is_err() {
            tracing::error!("the disk is stalled: a write has not finished within {stall_limit:?}");
            ranks.disk().is_stalled = true;
            let _ = write.await;
            tracing::info!(after = ?began.elapsed(), "the disk is no longer stalled");
        }

        let mut disk = ranks.disk();
        disk.probe_began = None;
        disk.is_stalled = false;
    }
}

async fn verify(store: &Store, clock: &dyn Clock) {
    loop {
        let due = clock.monotonic() + VERIFY_EVERY;
        while clock.monotonic() < due {
            sleep(PROBE_EVERY).await;
        }
        store
            .verify(|bytes| sleep(Duration::from_secs_f64(bytes as f64 / VERIFY_BYTES_PER_SECOND)))
            .await;
    }
}

async fn report(ranks: &Ranks, store: &Store) {
    loop {
        ranks.disk().corruption = store.damage().map(|damage| damage.to_string());
        if ranks.disk_is_low() {
            store.stop_if_damage_is_permanent();
        }
        sleep(REPORT_EVERY).await;
    }
}
