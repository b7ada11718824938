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

    /// The responding server's own entry in its list of members.
    pub fn own_member(&self) -> Option<&MemberStatus> {
        let id = self.node.as_ref()?.id;
        self.members.iter().find(|member| member.id == id)
    }

    /// How many more voters can fail without losing the quorum. A voter with a disk problem counts
    /// as failed. Negative if the other voters are not a quorum.
    pub fn failures_tolerated(&self) -> i64 {
        let is_healthy = |voter: &&MemberStatus| voter.is_alive() && voter.disk_problem.is_empty();
        let healthy = self.voters().filter(is_healthy).count();
        healthy as i64 - majority(self.voters().count()) as i64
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
