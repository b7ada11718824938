//! Decides when a busy client moves from a follower to the leader, which saves each request a hop.
//!
//! Other clients stay, because moving a whole fleet after every election would cost more than
//! forwarding does. The Go, JavaScript and Java clients have the same threshold.

use std::time::Duration;

use tokio::time::Instant;

use crate::system::environment::{ConnectTarget, Random};

/// A client is *busy* after this many grants within [`BUSY_WINDOW`].
const BUSY_GRANTS: u32 = 100;
const BUSY_WINDOW: Duration = Duration::from_secs(15);

/// A busy client moves at a random time within this period, so that a fleet does not move at once.
const SPREAD: Duration = Duration::from_secs(5);

/// How long a client avoids a server that has failed or that it has already tried.
/// Otherwise a bad link to the leader would make it flap.
const AVOID_FOR: Duration = Duration::from_secs(25);

#[derive(Default)]
pub(super) struct LeaderMove {
    /// The leader, if the current server is a follower and the leader is one of the endpoints.
    leader: Option<ConnectTarget>,
    phase: Phase,
    /// The server that was most recently tried or failed, and when to stop avoiding it.
    avoided: Option<(ConnectTarget, Instant)>,
}

#[derive(Clone, Copy, Default)]
enum Phase {
    #[default]
    Idle,
    Counting {
        since: Instant,
        grants: u32,
    },
    /// The client is busy, and moves at its first grant after this time.
    DueAt(Instant),
}

impl LeaderMove {
    /// Records the leader that the current server reports.
    pub(super) fn set_leader(&mut self, leader: Option<ConnectTarget>) {
        self.leader = leader;
        self.phase = Phase::Idle;
    }

    pub(super) fn avoid(&mut self, server: &ConnectTarget, now: Instant) {
        self.avoided = Some((server.clone(), now + AVOID_FOR));
    }

    /// Counts a grant. Returns the leader if the client should try to move there now.
    pub(super) fn on_grant(&mut self, now: Instant, random: &mut Random) -> Option<ConnectTarget> {
        let leader = self.leader.as_ref()?;
        let is_avoided = || {
            self.avoided.as_ref().is_some_and(|(server, until)| server == leader && now < *until)
        };

        self.phase = match self.phase {
            Phase::DueAt(at) if now < at || is_avoided() => return None,
            Phase::DueAt(_) => {
                let leader = leader.clone();
                self.avoid(&leader, now);
                self.phase = Phase::Idle;
                return Some(leader);
            }
            Phase::Counting { since, grants } if now < since + BUSY_WINDOW => match grants + 1 {
                BUSY_GRANTS => Phase::DueAt(now + random.around(SPREAD / 2, 1.0)),
                grants => Phase::Counting { since, grants },
            },
            Phase::Idle | Phase::Counting { .. } => Phase::Counting { since: now, grants: 1 },
        };
        None
    }
}
