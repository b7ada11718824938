//! Explains a missing quorum to the operator, in `raftlock health`, `/readyz` and the log.

use std::time::Duration;

use raftlock_proto::majority;
use raftlock_proto::v1::{MemberStatus, StatusResponse};

use super::admin::AdminService;
use crate::system::advice::FOLLOW_RUNBOOK;

/// How often a server without a quorum logs that voters were rebuilt.
const LOG_EVERY: Duration = Duration::from_secs(5);

/// If too few voters are alive to elect a leader, returns a message that names the dead voters and
/// says what to do.
pub fn lacks_voters(status: &StatusResponse) -> Option<String> {
    let voters: Vec<&MemberStatus> = status.voters().collect();
    if voters.is_empty() {
        return Some(without_membership(status));
    }

    let dead: Vec<&MemberStatus> = voters.iter().copied().filter(|voter| voter.is_dead()).collect();
    let quorum = majority(voters.len());
    let needed = quorum.saturating_sub(voters.len() - dead.len());
    if needed == 0 {
        return None;
    }

    let problem = format!("{} of {} voters are dead ({})", dead.len(), voters.len(), names(&dead));
    let rebuilt: Vec<&MemberStatus> =
        dead.into_iter().filter(|voter| voter.address_taken).collect();
    if rebuilt.is_empty() {
        return Some(format!("{problem}: start {needed} of them to restore the quorum"));
    }

    // The advice is conditional, because a stale DNS record or a swapped address looks the same.
    Some(format!(
        "{problem}. A server with a different ID responds in place of {}, probably after a rebuild with an empty \
         disk, and cannot vote until a quorum admits it. If you can, start {needed} of the dead voters \
         from their original disks. Otherwise, {FOLLOW_RUNBOOK}",
        names(&rebuilt)
    ))
}

/// Logs the advice while rebuilt voters leave this server without a quorum. Never returns.
pub async fn report_rebuilt_voters(admin: &AdminService) {
    loop {
        tokio::time::sleep(LOG_EVERY).await;
        if admin.is_ready() {
            continue;
        }

        let status = admin.status_now();
        let is_rebuilt = |member: &MemberStatus| member.is_voter() && member.address_taken;
        if status.members.iter().any(is_rebuilt)
            && let Some(advice) = lacks_voters(&status)
        {
            tracing::warn!("no quorum: {advice}");
        }
    }
}

fn without_membership(status: &StatusResponse) -> String {
    if status.cluster_id.is_empty() {
        return "waiting for other servers to bootstrap or join a cluster: start as many servers as \
                --bootstrap-expect requires, and check --seeds and --peer-advertise"
            .to_owned();
    }
    if status.node.as_ref().is_none_or(|node| node.role != "learner") {
        return "this server is still starting".to_owned();
    }
    format!(
        "this server has a new data directory, and is waiting for its cluster's leader to contact it. \
         Check that the other servers have a quorum, and can reach this server's --peer-advertise \
         address. If the quorum is permanently lost, {FOLLOW_RUNBOOK}"
    )
}

fn names(members: &[&MemberStatus]) -> String {
    let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use raftlock_proto::v1::NodeStatus;

    use super::*;

    #[test]
    fn a_member_that_is_loading_its_data_is_not_taken_for_a_rebuilt_one() {
        let advice = |role: &str| {
            let node = Some(NodeStatus { role: role.to_owned(), ..Default::default() });
            let status = StatusResponse { cluster_id: "5f".to_owned(), node, ..Default::default() };
            lacks_voters(&status).expect("it knows no voters")
        };
        assert_eq!(advice("starting"), "this server is still starting");
        assert!(advice("learner").contains("new data directory"));
    }
}
