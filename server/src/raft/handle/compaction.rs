//! Log compaction: decides when to take a snapshot, and then deletes old snapshots and log entries.
//!
//! A snapshot is due when the log since the last snapshot exceeds both `log_bytes` and half of that
//! snapshot's size. The second condition keeps a large lock table from being rewritten too often.
//! Each server adds its own jitter to the threshold, so that the servers do not all take snapshots
//! at the same time.
//!
//! The log between the last two snapshots is kept for followers that were briefly unreachable.
//! While a snapshot is being taken, sent or received, no new one is started and nothing is deleted.
//!
//! When the store finds corrupt data, the server takes one snapshot early and keeps no log before
//! it, which may delete that data.

use std::time::Duration;

use super::RaftHandle;

/// How often the server checks whether a snapshot is due. A busy leader writes 64 MiB of log in a
/// few seconds.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// Runs until Raft stops.
pub async fn run(raft: &RaftHandle, log_bytes: u64) {
    let mut covered = raft.positions().snapshot;
    let mut has_replaced_damage = false;
    loop {
        tokio::time::sleep(CHECK_EVERY).await;

        let Some(none_under_way) = raft.machine().transfers().none() else { continue };
        let now = raft.positions();
        let is_damaged = raft.machine().store().damage().is_some();
        if now.snapshot > covered {
            let covered_before = std::mem::replace(&mut covered, now.snapshot);
            // The store reports its own errors, and the log can be purged regardless.
            let _ = raft.machine().store().keep_snapshots(&[]).await;
            let up_to = if is_damaged { covered } else { covered_before };
            if up_to > now.purged && raft.raft.trigger().purge_log(up_to).await.is_err() {
                return;
            }
        }
        drop(none_under_way);

        let due = with_jitter(log_bytes.max(raft.snapshot_bytes() / 2), raft.me());
        let is_early = is_damaged && !has_replaced_damage;
        let is_due = now.applied > now.snapshot
            && (is_early || raft.machine().bytes_since_snapshot() >= due);
        has_replaced_damage = is_damaged && (has_replaced_damage || is_due);
        if is_due && raft.raft.trigger().snapshot().await.is_err() {
            return;
        }
    }
}

/// Adds up to 25% to `bytes`. The jitter is derived from the server ID, so it is stable
/// across restarts.
fn with_jitter(bytes: u64, server_id: u64) -> u64 {
    bytes.saturating_add(bytes / 4 / 255 * (server_id >> 56))
}

#[cfg(test)]
mod tests {
    use super::with_jitter;

    #[test]
    fn servers_take_their_snapshots_at_different_times() {
        let due = |server_id: u64| with_jitter(64 << 20, server_id);
        assert_eq!(due(0), 64 << 20);
        assert!(due(u64::MAX) > due(1 << 60) && due(1 << 60) > due(0));
        assert!(due(u64::MAX) <= 80 << 20, "at most a quarter more");
    }
}
