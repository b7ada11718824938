//! Cluster membership: voters, learners and their liveness.
//!
//! ```text
//! contacts         every server pings every other server: alive, suspect, dead
//! roster           the known state of all members, for `status` and for embedding applications
//! events           the differences between two views of the members
//! plan             a pure function that decides the next membership change
//! checks           validation before a change
//! obstacles        what a manual change waits for, and when it is rejected instead
//! controller       applies manual and automatic changes on the leader, one at a time
//! join             how a new server joins
//! version_upgrade  how long all members have supported a newer state machine version
//! ```
//!
//! Liveness never affects locks. A dead member is removed only if the operator asked for it
//! (`--remove-dead-after`), or if its server came back at the same address with an empty disk. All
//! changes go through Raft, so misjudging liveness can affect availability, but never safety.

mod checks;
mod contacts;
pub(crate) mod controller;
mod events;
pub(crate) mod join;
mod obstacles;
mod plan;
pub(crate) mod roster;
pub(crate) mod version_upgrade;

use std::time::Duration;

use raftlock_proto::peer;

use crate::raft::Member;
pub use events::{MemberEvent, MemberEvents};

/// A cluster member, as seen by this server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    /// The member ID, which identifies its data directory.
    pub id: u64,
    /// The member's name.
    pub name: String,
    /// The address for other servers.
    pub peer_address: String,
    /// The address for clients.
    pub client_address: String,
    /// Whether the member is a voter rather than a learner.
    pub voter: bool,
    /// Whether the member is the leader, as far as this server knows.
    pub leader: bool,
    /// Whether the member responds to pings.
    pub liveness: Liveness,
    /// The time since the member last responded to this server. `None` for this server itself, and
    /// before the first response.
    pub last_contact: Option<Duration>,
    /// The member's Raft `matchIndex`. Known only on the leader.
    pub matched: Option<u64>,
    /// How many log entries the member is behind the newest entry known to this server.
    pub lag: Option<u64>,
}

/// Whether a member responds to pings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Liveness {
    /// The member responded recently.
    #[default]
    Alive,
    /// The member's response is overdue.
    Suspect,
    /// The member has been unresponsive for so long that it is considered down or partitioned.
    Dead,
}

impl Liveness {
    /// Returns the name shown by `raftlock status`.
    pub fn as_str(self) -> &'static str {
        match self {
            Liveness::Alive => "alive",
            Liveness::Suspect => "suspect",
            Liveness::Dead => "dead",
        }
    }
}

/// The id and addresses reported by the sender of a ping or a ping response. Use them as a
/// member's only after `PeerGuard` has verified the sender's identity.
pub(crate) fn introduced(
    sender: Option<&peer::Envelope>,
    node: Option<&peer::Node>,
) -> Option<(u64, Member)> {
    let sender = sender?;
    let member = Member { boot: sender.sender_boot, ..node?.clone() };
    checks::check_member(&member).is_ok().then_some((sender.sender, member))
}
