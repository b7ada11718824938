//! Roles, liveness and majorities, as the servers and the CLI read them from a status.

use crate::v1::{MemberStatus, NodeStatus, StatusResponse};

/// The smallest number of voters that is more than half of `voters`.
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

impl StatusResponse {
    /// The members that vote.
    pub fn voters(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| member.is_voter())
    }
}

impl NodeStatus {
    /// Whether the responding server is the leader.
    pub fn is_leader(&self) -> bool {
        self.role == "leader"
    }
}

impl MemberStatus {
    /// Whether the member votes. If not, it is a learner.
    pub fn is_voter(&self) -> bool {
        self.role == "voter"
    }

    /// Whether the member responds. A suspect member is neither alive nor dead.
    pub fn is_alive(&self) -> bool {
        self.state == "alive"
    }

    /// Whether the member has been silent for so long that it counts as down.
    pub fn is_dead(&self) -> bool {
        self.state == "dead"
    }
}
