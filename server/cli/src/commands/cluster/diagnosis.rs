//! Decides what is wrong with a cluster, from the statuses of its servers. `raftlock health` prints
//! the findings, and the dashboard shows the worst.

use raftlock_proto::v1::StatusResponse;

use super::readiness::{in_words, is_healthy};
use super::restart_check::newest_view;
use super::status::{self, ServerStatus};
use super::{disks, latency, reloads, tolerance};

/// The same threshold as in the alert rules.
const DONE_MARKS_WARNING_PERCENT: u32 = 80;

/// What a finding is about, from the worst to the mildest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The endpoints belong to different clusters.
    SplitBrain,
    /// A server responds, but neither it nor any other is ready.
    Unavailable,
    /// A server that is serving has found another cluster.
    OtherCluster,
    NoNewLocks,
    /// A disk is stalled, corrupt, emptied or too slow.
    DiskProblem,
    VoterDown,
    /// An endpoint is unreachable, or is not ready although another one is.
    ServerNotReady,
    DoneMarks,
    SlowVoter,
    /// A problem with one server's settings, CPU time, disk space, clock or files.
    ServerProblem,
    SpareLearners,
}

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// Clients cannot get locks, or can get the same lock twice.
    Critical,
    /// The cluster serves, but needs attention.
    Warning,
    /// Nothing is broken.
    Note,
}

impl Kind {
    pub fn severity(self) -> Severity {
        match self {
            Kind::SplitBrain | Kind::Unavailable | Kind::OtherCluster | Kind::NoNewLocks => {
                Severity::Critical
            }
            Kind::DiskProblem
            | Kind::VoterDown
            | Kind::ServerNotReady
            | Kind::DoneMarks
            | Kind::SlowVoter
            | Kind::ServerProblem => Severity::Warning,
            Kind::SpareLearners => Severity::Note,
        }
    }
}

/// One thing that an operator should know about a cluster.
#[derive(Debug)]
pub struct Finding {
    pub kind: Kind,
    pub text: String,
}

/// Returns all findings, the worst first.
pub fn diagnose(statuses: &[ServerStatus]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut found = |kind: Kind, text: String| findings.push(Finding { kind, text });

    if let Some(text) = status::split_brain(statuses) {
        found(Kind::SplitBrain, text);
    }

    let ready_view = newest_view(statuses);
    for server @ (_, response) in statuses.iter().filter(|server| !is_healthy(server)) {
        let is_outage = ready_view.is_none() && response.is_ok();
        found(if is_outage { Kind::Unavailable } else { Kind::ServerNotReady }, in_words(server));
    }

    if let Some(view) = ready_view {
        for voter in view.voters().filter(|voter| voter.is_dead()) {
            found(Kind::VoterDown, format!("voter {} is down; restart or replace it", voter.name));
        }
        if let Some(note) = tolerance::note(view) {
            found(Kind::SpareLearners, note);
        }
    }

    if let Some(view) = best_view(statuses) {
        for warning in disks::warnings(&view, statuses) {
            found(Kind::DiskProblem, warning);
        }
    }
    for warning in latency::warnings(statuses) {
        found(Kind::SlowVoter, warning);
    }

    for (address, response) in statuses {
        let Ok(status) = response else { continue };
        if status.ready && !status.other_cluster.is_empty() {
            let other = &status.other_cluster;
            found(
                Kind::OtherCluster,
                format!("{address} and the cluster at {other} can grant the same lock twice"),
            );
        }
        for warning in own_warnings(status) {
            found(Kind::ServerProblem, format!("{address}: {warning}"));
        }
    }

    if let Some(why) = responses(statuses).find_map(no_new_locks) {
        found(Kind::NoNewLocks, format!("the cluster is rejecting new locks: {why}"));
    }
    if let Some(warning) = done_marks_warning(statuses) {
        found(Kind::DoneMarks, warning);
    }

    findings.sort_by_key(|finding| finding.kind);
    findings
}

/// The most up-to-date view of the members, with each member's own report of its disk. If no server
/// is ready, any view will do: a stalled disk may be the reason.
pub fn best_view(statuses: &[ServerStatus]) -> Option<StatusResponse> {
    let any_view = || responses(statuses).max_by_key(|status| status.term);
    let view = newest_view(statuses).or_else(any_view)?;
    Some(disks::with_own_reports(view, statuses))
}

/// Why the cluster is rejecting new locks, if `status` is from the leader and gives a reason.
pub fn no_new_locks(status: &StatusResponse) -> Option<&str> {
    let leads = status.node.as_ref().is_some_and(|node| node.is_leader());
    let yields = !status.ready && !status.other_cluster.is_empty();
    if !leads || yields {
        return None;
    }
    status.no_new_locks.as_deref().filter(|why| !why.is_empty())
}

fn responses(statuses: &[ServerStatus]) -> impl Iterator<Item = &StatusResponse> {
    statuses.iter().filter_map(|(_, response)| response.as_ref().ok())
}

/// The warnings that concern only the server that sent `status`.
fn own_warnings(status: &StatusResponse) -> Vec<String> {
    let mut warnings = Vec::new();
    if !status.timing_warning.is_empty() {
        warnings.push(status.timing_warning.clone());
    }
    if status.cpu_starved {
        let advice = "check its CPU limit, and the load on its host";
        warnings.push(format!("the server is starved of CPU time; {advice}"));
    }

    // A server also reports a low disk if its files were deleted, which has its own finding.
    let has_lost_files = status.own_member().is_some_and(|member| member.disk_problem == "deleted");
    if status.disk_low && !has_lost_files {
        warnings.push("the disk is nearly full; free up space".to_owned());
    }

    // Without a leader, the cluster clock stops.
    if status.ready && matches!(&*status.cluster_clock, "slow" | "fast") {
        let advice = "check the leader's clock and load";
        warnings.push(format!("the cluster clock is running {}; {advice}", status.cluster_clock));
    }

    warnings.extend(status.reload_failures.iter().map(reloads::warning));
    warnings
}

fn done_marks_warning(statuses: &[ServerStatus]) -> Option<String> {
    let percent = responses(statuses).map(|status| status.done_marks_percent).max()?;
    (percent >= DONE_MARKS_WARNING_PERCENT).then(|| {
        format!(
            "done marks use {percent}% of their limit, and new jobs are rejected at 100%; shorten \
             their retention periods, or raise sessions_max or table_bytes_max with \
             `raftlock limits`"
        )
    })
}

#[cfg(test)]
pub mod tests {
    use raftlock_proto::v1::{MemberStatus, NodeStatus};

    use super::*;
    use crate::output::failure::Failure;

    /// The statuses of a healthy cluster with voters n1, n2 and so on, of which n1 leads.
    pub fn healthy(voters: u64) -> Vec<ServerStatus> {
        let member = |id: u64| MemberStatus {
            id,
            name: format!("n{id}"),
            address: format!("n{id}:1"),
            role: "voter".to_owned(),
            state: "alive".to_owned(),
            leader: id == 1,
            lag: Some(0),
            ..Default::default()
        };
        let status = |id: u64| StatusResponse {
            cluster_id: "ours".to_owned(),
            ready: true,
            leader_id: 1,
            node: Some(NodeStatus {
                id,
                name: format!("n{id}"),
                role: if id == 1 { "leader" } else { "follower" }.to_owned(),
                ..Default::default()
            }),
            members: (1..=voters).map(member).collect(),
            ..Default::default()
        };
        (1..=voters).map(|id| (format!("n{id}:1"), Ok(status(id)))).collect()
    }

    /// The kinds of all findings in a cluster of three, after a change to one server's status.
    fn kinds(at: usize, change: impl FnOnce(&mut StatusResponse)) -> Vec<Kind> {
        let mut statuses = healthy(3);
        change(statuses[at].1.as_mut().unwrap());
        diagnose(&statuses).iter().map(|finding| finding.kind).collect()
    }

    #[test]
    fn each_fault_has_one_finding() {
        assert_eq!(kinds(0, |_| {}), []);
        assert_eq!(kinds(1, |status| status.cluster_id = "theirs".into()), [Kind::SplitBrain]);
        assert_eq!(kinds(1, |status| status.other_cluster = "m1:1".into()), [Kind::OtherCluster]);
        assert_eq!(
            kinds(0, |status| status.no_new_locks = Some("full".into())),
            [Kind::NoNewLocks]
        );
        assert_eq!(kinds(0, |status| status.members[2].state = "dead".into()), [Kind::VoterDown]);
        assert_eq!(kinds(1, |status| status.ready = false), [Kind::ServerNotReady]);
        assert_eq!(kinds(1, |status| status.done_marks_percent = 80), [Kind::DoneMarks]);
        assert_eq!(kinds(1, |status| status.cpu_starved = true), [Kind::ServerProblem]);
        assert_eq!(kinds(1, |status| status.disk_low = true), [Kind::ServerProblem]);
        assert_eq!(kinds(1, |status| status.cluster_clock = "fast".into()), [Kind::ServerProblem]);
    }

    #[test]
    fn a_deleted_file_is_not_blamed_on_a_full_disk() {
        let delete = |status: &mut StatusResponse| {
            status.members[1].disk_problem = "deleted".to_owned();
            status.disk_low = true;
        };
        assert_eq!(kinds(1, delete), [Kind::DiskProblem]);
    }

    #[test]
    fn an_outage_is_described_by_a_server_that_responds() {
        let mut statuses = healthy(3);
        statuses[0].1 = Err(Failure::NoLeader("refused".to_owned()));
        statuses[1].1 = Err(Failure::NoLeader("refused".to_owned()));
        statuses[2].1.as_mut().unwrap().ready = false;

        let worst = &diagnose(&statuses)[0];
        assert_eq!(worst.kind.severity(), Severity::Critical);
        assert!(worst.text.starts_with("n3:1 is not ready: no leader"), "{worst:?}");
    }
}
