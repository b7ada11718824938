//! Ends the watches of a follower that applies no entries, because they would be stale.
//!
//! Such a follower may be behind a firewall, or have a wrong MTU. It can still forward calls and
//! sessions, so it stays ready, and only the clients that watch must move.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::api::edge::{Edge, Route};
use crate::raft::RaftHandle;

/// The pause between two checks. Each check costs the leader one round of heartbeats.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long a follower that is behind may apply nothing, unless `--election-max` is longer. A false
/// alarm only reopens watches, and moves no session.
const STUCK_LIMIT_MIN: Duration = Duration::from_secs(1);

/// Without a read index, the watches end once the leader has been silent for this many election
/// timeouts, but at least [`SILENCE_LIMIT_MIN`]. A leader that yields is silent for six.
const SILENT_ELECTIONS_MAX: u32 = 8;
const SILENCE_LIMIT_MIN: Duration = Duration::from_secs(5);

/// How far a follower has come, and under which leader. A new leader gets the full time limit to
/// bring the follower up to date.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Progress {
    leader: Option<u64>,
    applied_index: u64,
}

impl Progress {
    fn of(raft: &RaftHandle) -> Progress {
        Progress {
            leader: raft.leadership().borrow().leader.as_ref().map(|(id, _)| *id),
            applied_index: raft.machine().applied().borrow().map_or(0, |id| id.index),
        }
    }
}

/// Checks this server while it is a follower with watches. Never returns.
pub async fn end_stale_watches(edge: &Edge, raft: &RaftHandle) {
    let stuck_limit = STUCK_LIMIT_MIN.max(raft.election_max());
    let silence_limit = SILENCE_LIMIT_MIN.max(raft.election_max() * SILENT_ELECTIONS_MAX);
    // The progress at which a check first found this server behind, and the time of that check.
    let mut behind: Option<(Progress, Instant)> = None;

    loop {
        sleep(CHECK_INTERVAL).await;
        if !edge.has_watches() {
            continue;
        }
        let Route::There(relay) = edge.route() else { continue };

        let read_index = relay.read_index().await;
        let progress = Progress::of(raft);
        behind.take_if(|(earlier, _)| *earlier != progress);
        let is_stuck = match read_index {
            Ok(index) if index <= progress.applied_index => false,
            Ok(_) => {
                let (_, since) = behind.get_or_insert((progress, Instant::now()));
                // On a steadily slow disk, the next entry may queue behind another write.
                since.elapsed() >= stuck_limit + 2 * raft.ranks().disk().fsync
            }
            // By itself, a failure only indicates an election or a slow quorum.
            Err(_) => raft.leader_silence().is_some_and(|silence| silence >= silence_limit),
        };

        if is_stuck {
            tracing::warn!(
                applied_index = progress.applied_index,
                "ending this server's watches, because it applies no entries from the leader; \
                 check its disk, its MTU, and that the leader can reach its peer port"
            );
            edge.end_watches();
        }
    }
}
