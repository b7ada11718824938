//! Monitors free disk space, and reacts long before a write would fail.
//!
//! A write to a full disk stops the server (see `store`). To avoid that, this task compares the
//! free space with three watermarks:
//!
//! - Below the low watermark, the server rejects new locks and sessions, which saves the remaining
//!   space for renewals and releases. It also becomes the least preferred leader, so that
//!   `placement.rs` moves leadership to a server with more space.
//! - Below the critical watermark, it deletes its ballast file (space reserved for this case), so
//!   that SQLite has room to checkpoint the log and snapshot databases.
//! - Above the high watermark, it returns to normal.
//!
//! If the data directory is emptied while the server runs, the open files keep working, but a
//! restart would lose its votes and acknowledged entries. Such a server should not lead or accept
//! new locks either, so it also counts as low on space.

use std::time::Duration;

use super::placement::Placement;
use crate::config::Config;
use crate::raft::RaftHandle;
use crate::store::{FreeSpace, Space, SpaceGauge, Store, Watermarks};
use crate::system::log_throttle::LogThrottle;

/// The minimum interval between errors about an emptied data directory.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// Alternates between checking the free space and running one round of leader placement, about once
/// per second. That is often enough: at full load a server writes about ten megabytes per second,
/// far less than the low watermark. Never returns.
pub async fn run(
    raft: &RaftHandle,
    mut placement: Placement<'_>,
    store: &Store,
    free: &dyn FreeSpace,
    config: &Config,
) {
    let mut gauge = SpaceGauge::default();
    let emptied = LogThrottle::new(LOG_EVERY);
    let mut failing = false;
    let mut ballast_gone = false;

    loop {
        let deleted_file = store.deleted_file();
        let is_emptied = deleted_file.is_some();
        raft.ranks().disk().deleted_file.clone_from(&deleted_file);

        // A deleted directory cannot be measured.
        let no_space = |error| {
            if is_emptied { Ok(Space { free_bytes: 0, total_bytes: 0 }) } else { Err(error) }
        };
        match free.space(store).or_else(no_space) {
            Ok(space) => {
                let marks = Watermarks::of(
                    space.total_bytes,
                    config.snapshot_log_bytes,
                    raft.snapshot_bytes(),
                );
                let was = raft.disk_is_low();
                let low = gauge.observe(space, marks) || is_emptied;
                raft.ranks().note_own_disk(space, low);

                // Stop writing the optional lock history (`--history`) well before new locks have
                // to be rejected.
                let is_nearly_low = space.free_bytes < marks.high_bytes.saturating_mul(2);
                raft.machine().past().pause(is_nearly_low || low);

                if !is_emptied {
                    report(was, low, space, marks);
                } else if emptied.pass().is_some() {
                    tracing::error!(
                        file = deleted_file,
                        "the data directory was emptied or a file was deleted, so this server rejects new locks. \
                         Run `raftlock health` for the next step"
                    );
                }

                if space.free_bytes < marks.critical_bytes && !ballast_gone {
                    ballast_gone = true;
                    drop_ballast(store, space);
                }
                failing = false;
            }
            // Keep the previous state. If the disk has failed, the next write will detect it.
            Err(error) if !failing => {
                failing = true;
                tracing::warn!(%error, "failed to check free disk space");
            }
            Err(_) => {}
        }

        placement.round().await;
    }
}

fn report(was: bool, low: bool, space: Space, marks: Watermarks) {
    let Space { free_bytes, total_bytes } = space;
    match (was, low) {
        (false, true) => tracing::warn!(
            free_bytes,
            total_bytes,
            low_bytes = marks.low_bytes,
            "low on disk space: this server rejects new locks and sessions and does not stand for \
             election until space is freed"
        ),
        (true, false) => {
            tracing::info!(free_bytes, "disk space recovered: accepting new locks again")
        }
        _ => {}
    }
}

fn drop_ballast(store: &Store, space: Space) {
    match store.drop_ballast() {
        Ok(true) => tracing::error!(
            free_bytes = space.free_bytes,
            "the disk is nearly full, so the ballast file was deleted. Free up space now: this server \
             stops if the disk fills up"
        ),
        Ok(false) => tracing::error!(
            free_bytes = space.free_bytes,
            "the disk is nearly full. Free up space now: this server stops if the disk fills up"
        ),
        Err(error) => {
            tracing::error!(
                %error,
                "the disk is nearly full, and the ballast file could not be deleted"
            )
        }
    }
}
