//! `raftlock transfer-leader`: transfers leadership to another voter, for example before
//! maintenance.

use futures_util::future::select_ok;
use raftlock_proto::v1::StatusResponse;
use raftlock_proto::v1::change_members_request::Change;

use super::members;
use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::output::print;
use crate::rpc::calls;

/// Transfer leadership to another voter.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name or ID of the new leader. Default: the most suitable voter.
    member: Option<String>,
}

pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let member = args.member.unwrap_or_default();
    let before = first_ready_status(target).await;
    let outcome = members::change(Change::TransferLeader(member.clone()), false, target).await;

    // A leader with a stalled disk cannot store the new term, so it reports a failure even if its
    // successor has taken over.
    if let Err(Failure::Other(_)) = &outcome
        && let Some(before) = before
        && let Some(after) = with_new_leader(&before, target).await
        && ["", &after.leader_name, &after.leader_id.to_string()].contains(&member.as_str())
    {
        return print::line(format_args!("{} is now the leader", after.leader_name));
    }
    outcome
}

/// Does not wait for the other endpoints, so that a silent one cannot delay the transfer.
async fn first_ready_status(target: &Target) -> Option<StatusResponse> {
    let ask = async |address: &String| {
        calls::status(target, address).await.ok().filter(|status| status.ready).ok_or(())
    };
    let requests = target.endpoints.iter().map(|address| Box::pin(ask(address)));
    let (status, _) = select_ok(requests).await.ok()?;
    Some(status)
}

/// The cluster's status, if its leader has changed since `before`. Also asks the members that
/// `target` omits.
async fn with_new_leader(before: &StatusResponse, target: &Target) -> Option<StatusResponse> {
    let addresses = before.members.iter().map(|member| &member.address).chain(&target.endpoints);
    let after = members::best_view(&target.with(addresses.cloned().collect())).await.ok()?;
    let is_later = after.cluster_id == before.cluster_id && after.term > before.term;
    let has_leaders = !before.leader_name.is_empty() && !after.leader_name.is_empty();
    (is_later && has_leaders && after.leader_id != before.leader_id).then_some(after)
}
