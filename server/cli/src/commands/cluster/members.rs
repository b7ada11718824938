//! `raftlock members`: shows the members of the cluster as the leader sees them, and changes
//! the membership.

use std::time::Duration;

use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::{ChangeMembersRequest, MemberStatus, ReplaceMember, StatusResponse};
use serde_json::Value;

use super::status;
use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::output::print;
use crate::output::print::brief;
use crate::rpc::calls;

/// How long a change may take: a learner may have to catch up first.
const CHANGE_WAIT: Duration = Duration::from_secs(60);

/// How long to wait before reporting what a change is waiting for. An ordinary change has finished
/// by then.
const PROGRESS_AFTER: Duration = Duration::from_secs(3);

/// Interval between further reports.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);

const EXAMPLES: &str = "\
Examples:
  # List the members
  raftlock members
  # Replace n3 with the learner n4
  raftlock members replace n3 n4
  # Use five voters
  raftlock members voters 5";

/// List or change the cluster's members.
///
/// Without a subcommand, lists each member's role, state, addresses, replication lag (in log
/// entries), last contact and round-trip time. The list comes from the leader if it is reachable.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Print a JSON array.
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    change: Option<Verb>,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Permanently remove a member from the cluster.
    ///
    /// The member's data directory cannot be reused.
    Remove {
        /// Name or ID of the member to remove.
        member: String,
        /// Remove the member even if it is the only voter, or if only one voter would remain. With
        /// one voter, locks are stored on a single disk.
        #[arg(long)]
        force: bool,
    },
    /// Replace a member with a learner in a single step.
    ///
    /// Waits up to a minute for the learner to catch up with the leader. Fails if NEW is dead, or
    /// if OLD is a learner and NEW is a voter.
    Replace {
        /// Name or ID of the member to remove. A server that rejoined with an empty disk keeps its
        /// name, so use `replace n3 n3`.
        old: String,
        /// Name or ID of the learner that takes its place.
        new: String,
        /// Replace the member even if it is the only voter, or if NEW is already a voter.
        #[arg(long)]
        force: bool,
    },
    /// Set the number of voters.
    ///
    /// The remaining members are learners, which replicate the log but do not vote.
    Voters {
        /// Number of voters: an odd number, at most 9.
        count: u32,
        /// Allow a single voter. Locks are then stored on a single disk.
        #[arg(long)]
        force: bool,
    },
}

pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    match args.change {
        None => show(&args, target).await,
        Some(Verb::Remove { member, force }) => change(Change::Remove(member), force, target).await,
        Some(Verb::Replace { old, new, force }) => {
            change(Change::Replace(ReplaceMember { old, new }), force, target).await
        }
        Some(Verb::Voters { count, force }) => change(Change::Voters(count), force, target).await,
    }
}

/// Requests a cluster change, reports progress while waiting, and prints the response.
pub async fn change(change: Change, force: bool, target: &Target) -> Result<(), Failure> {
    let report = async {
        tokio::time::sleep(PROGRESS_AFTER).await;
        loop {
            if let Ok(view) = best_view(target).await {
                print::aside(format_args!("waiting for {}", awaited(&change, &view)));
            }
            tokio::time::sleep(PROGRESS_EVERY).await;
        }
    };
    tokio::select! {
        response = request_change(change.clone(), force, target) => print::line(response?),
        never = report => never,
    }
}

/// What `change` is waiting for, judging by the cluster's status.
fn awaited(change: &Change, view: &StatusResponse) -> String {
    if !view.ready {
        return "a leader with a quorum".to_owned();
    }

    let is_new = |member: &&MemberStatus| {
        let Change::Replace(ReplaceMember { new, .. }) = change else { return false };
        *new == member.name || *new == member.id.to_string()
    };
    match view.members.iter().filter(is_new).find(|member| !member.is_voter()) {
        Some(MemberStatus { name, state, .. }) if state != "alive" => {
            format!("{name}, which is {state}")
        }
        Some(MemberStatus { name, lag: Some(lag @ 1..), .. }) => {
            format!("{name} to catch up with the leader ({lag} log entries behind)")
        }
        Some(MemberStatus { name, .. }) => format!("{name} to catch up with the leader"),
        None => format!("the leader, {}, to complete the change", view.leader_name),
    }
}

/// Sends a cluster change to any server, which forwards it to the leader. Retries are safe, because
/// changes are idempotent.
pub async fn request_change(
    change: Change,
    force: bool,
    target: &Target,
) -> Result<String, Failure> {
    let request = ChangeMembersRequest { change: Some(change), force };
    let response = calls::lasting(target, CHANGE_WAIT, async |mut attempt| {
        let request = attempt.request(request.clone());
        attempt.admin.change_members(request).await
    });
    let response = response.await.map_err(|why| {
        why.into_failure("the change may have been applied; check with `raftlock members`")
    })?;
    Ok(response.message)
}

async fn show(args: &Args, target: &Target) -> Result<(), Failure> {
    let mut view = best_view(target).await?;
    view.members.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));

    if args.json {
        return print::json(&Value::Array(
            view.members.iter().map(status::member_as_json).collect(),
        ));
    }

    if view.members.is_empty() {
        return print::line("No members: the server has not joined a cluster yet");
    }
    print::table(
        ["NAME", "ID", "ROLE", "STATE", "ADDRESS", "PEER ADDRESS", "LAG", "LAST CONTACT", "RTT"],
        view.members.iter().map(row),
    )
}

/// The leader's status if the leader responds, because only the leader knows each member's
/// replication lag. Otherwise the status with the highest term.
pub async fn best_view(target: &Target) -> Result<StatusResponse, Failure> {
    let statuses = status::ask_all(target).await;
    let views = statuses.iter().filter_map(|(_, response)| response.as_ref().ok());
    let Some(newest) = views.max_by_key(|view| (view.term, is_leaders(view))) else {
        return Err(status::no_status_failure(&statuses));
    };

    if !is_leaders(newest)
        && !newest.leader_address.is_empty()
        && let Ok(leaders) = calls::status(target, &newest.leader_address).await
        && leaders.cluster_id == newest.cluster_id
    {
        return Ok(leaders);
    }
    Ok(newest.clone())
}

fn is_leaders(view: &StatusResponse) -> bool {
    view.node.as_ref().is_some_and(|node| node.id == view.leader_id)
}

fn row(member: &MemberStatus) -> [String; 9] {
    let contact =
        member.last_contact_ms.map(|ms| format!("{} ago", brief(Duration::from_millis(ms))));
    [
        member.name.clone(),
        member.id.to_string(),
        if member.leader { "leader".to_owned() } else { member.role.clone() },
        member.state.clone(),
        member.address.clone(),
        member.peer_address.clone(),
        member.lag.map(|entries| entries.to_string()).unwrap_or_default(),
        contact.unwrap_or_default(),
        member.round_trip_us.map(|us| format!("{:.1}ms", us as f64 / 1e3)).unwrap_or_default(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_change_names_what_it_waits_for() {
        let replace = Change::Replace(ReplaceMember { old: "n3".into(), new: "4".into() });
        let view = |state: &str| {
            let (name, role, state) = ("n4".into(), "learner".into(), state.into());
            let members = vec![MemberStatus {
                id: 4,
                name,
                role,
                state,
                lag: Some(900),
                ..Default::default()
            }];
            StatusResponse { ready: true, leader_name: "n1".into(), members, ..Default::default() }
        };
        assert_eq!(
            awaited(&replace, &view("alive")),
            "n4 to catch up with the leader (900 log entries behind)"
        );
        assert_eq!(awaited(&replace, &view("dead")), "n4, which is dead");
        assert_eq!(
            awaited(&Change::Voters(5), &view("alive")),
            "the leader, n1, to complete the change"
        );
        assert_eq!(awaited(&replace, &StatusResponse::default()), "a leader with a quorum");
    }
}
