//! What `raftlock health` says about disks that are stalled, corrupt, emptied or too slow.

use raftlock_proto::majority;
use raftlock_proto::v1::{MemberStatus, StatusResponse};
use raftlock_server::LAG_MAX;

use super::status::ServerStatus;

/// Describes a member's disk problem, as the rest of a sentence about that member.
pub fn problem(member: &MemberStatus) -> Option<&'static str> {
    match &*member.disk_problem {
        "" => None,
        "stalled" => Some("has a stalled disk"),
        "corrupt" => Some("has corrupt data"),
        "deleted" => Some("has lost its data files"),
        "slow" => Some("has a disk that is too slow for the election timeout"),
        _ => Some("has a disk problem"),
    }
}

/// Returns `view` with each member's own report of its disk. The view has only the last ping's report,
/// so it would advise a second restart of a server that has just been repaired.
pub fn with_own_reports(view: &StatusResponse, statuses: &[ServerStatus]) -> StatusResponse {
    let mut view = view.clone();
    for own in statuses.iter().filter_map(own_member) {
        if let Some(member) = view.members.iter_mut().find(|member| member.id == own.id) {
            member.disk_problem.clone_from(&own.disk_problem);
        }
    }
    view
}

/// The server's own entry in its list of members.
pub fn own_member((_, response): &ServerStatus) -> Option<&MemberStatus> {
    response.as_ref().ok()?.own_member()
}

/// Which file a member has lost. `None` if it is not among the endpoints.
fn deleted_file<'a>(member: &MemberStatus, statuses: &'a [ServerStatus]) -> Option<&'a str> {
    let is_own = |own: &MemberStatus| own.id == member.id && own.disk_problem == "deleted";
    let (_, status) = statuses.iter().find(|server| own_member(server).is_some_and(is_own))?;
    Some(&*status.as_ref().ok()?.deleted_file).filter(|file| !file.is_empty())
}

/// One warning for each live member with a disk problem, including the next step. At most one
/// member is to be replaced at a time.
pub fn warnings(view: &StatusResponse, statuses: &[ServerStatus]) -> Vec<String> {
    let mut affected = Vec::from_iter(
        view.members.iter().filter(|member| !member.is_dead() && problem(member).is_some()),
    );
    affected.sort_by_key(|member| (member.leader, &member.name));

    let is_up = |member: &MemberStatus| {
        member.is_alive() && member.disk_problem != "stalled" && member.lag <= Some(LAG_MAX)
    };
    let is_damaged = |member: &MemberStatus| matches!(&*member.disk_problem, "corrupt" | "deleted");
    let has_copy = view.voters().any(|voter| is_up(voter) && !is_damaged(voter));
    let is_spare = |member: &MemberStatus| {
        let others = || view.voters().filter(|voter| voter.id != member.id);
        others().all(is_up)
            && others().filter(|voter| voter.disk_problem != "slow").count()
                >= majority(view.voters().count())
    };

    // A graceful shutdown copies the open WAL into its database, so that repair needs no
    // healthy voter.
    let lacks_only_wal = |member: &MemberStatus| {
        deleted_file(member, statuses).is_some_and(|file| file.ends_with("-wal"))
    };
    let may_stop = |member: &MemberStatus| match lacks_only_wal(member) {
        true => is_spare(member) || (view.voters().count() < 3 && view.voters().all(is_up)),
        false => has_copy && is_damaged(member) && is_spare(member),
    };
    let next = affected.iter().find(|member| may_stop(member)).map(|member| member.id);

    // With only its own report, each server would name itself as the next.
    let is_reported = |member: &&MemberStatus| {
        statuses.iter().filter_map(own_member).any(|own| own.id == member.id)
    };
    let advice = |member: &MemberStatus| match &*member.disk_problem {
        "deleted" if lacks_only_wal(member) && !has_copy && !affected.iter().all(is_reported) => {
            "it needs a restart. Run `raftlock health` with all endpoints to see which server goes first"
        }
        "deleted" if lacks_only_wal(member) && next != Some(member.id) => {
            "it needs a restart, but not yet. Repair the other servers first, and check again"
        }
        "deleted" if lacks_only_wal(member) && !(has_copy && is_spare(member)) => {
            "restart it next, with SIGTERM, which saves its data. Do not kill or wipe it"
        }
        "corrupt" | "deleted" if !has_copy => {
            "do not restart or wipe it, because no healthy voter is up to date. Add a server first"
        }
        "corrupt" if next == Some(member.id) => {
            "replace it next; do not restart it with its current data"
        }
        "deleted" if next == Some(member.id) => {
            "restart it next, with SIGTERM. If it crashes or refuses to start, wipe its data directory, \
             provided that `raftlock health` shows that the other servers still have a quorum"
        }
        "corrupt" | "deleted" => {
            "do not restart it. Replace it once the other voters are up to date and form a quorum without it"
        }
        "stalled" => {
            "writes are hanging. Fix the disk, and do not restart any other server until then. Kill the \
             server before you move its volume. Replace it only if the other voters form a quorum without it"
        }
        _ => "it does not count toward fault tolerance. Use a faster disk, or raise --election-max",
    };

    let warning = |member: &MemberStatus| {
        let file = deleted_file(member, statuses)
            .map(|file| format!(" ({file} was deleted)"))
            .unwrap_or_default();
        Some(format!("{} {}: {}{file}", member.name, problem(member)?, advice(member)))
    };
    affected.iter().copied().filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The warnings for voters n1, n2 and so on, of which n1 leads. Each word is a disk problem,
    /// `ok` or `dead`. The prefix `-` means lagging.
    fn warnings_for(voters: &str) -> Vec<String> {
        let member = |(word, id): (&str, u64)| MemberStatus {
            id,
            name: format!("n{id}"),
            role: "voter".to_owned(),
            leader: id == 1,
            state: if word == "dead" { "dead" } else { "alive" }.to_owned(),
            disk_problem: if matches!(word, "ok" | "dead") {
                ""
            } else {
                word.trim_start_matches('-')
            }
            .to_owned(),
            lag: Some(if word.starts_with('-') { LAG_MAX + 1 } else { 0 }),
            ..Default::default()
        };
        let members = voters.split(' ').zip(1..).map(member).collect();
        warnings(&StatusResponse { members, ..Default::default() }, &[])
    }

    #[test]
    fn one_corrupt_server_is_named_at_a_time_and_only_if_the_cluster_can_spare_it() {
        let (next, later, never) =
            ("replace it next", "do not restart it. Replace it once", "do not restart or wipe it");
        for (voters, expected) in [
            ("ok ok ok", &[][..]),
            ("corrupt ok ok", &[("n1", next)]),
            ("corrupt ok corrupt", &[("n3", next), ("n1", later)]),
            ("ok corrupt -corrupt", &[("n2", later), ("n3", next)]),
            ("corrupt ok dead", &[("n1", later)]),
            ("corrupt corrupt dead", &[("n2", never), ("n1", never)]),
            ("corrupt", &[("n1", never)]),
        ] {
            let warnings = warnings_for(voters);
            assert_eq!(warnings.len(), expected.len(), "{voters}: {warnings:?}");
            for (warning, (name, advice)) in warnings.iter().zip(expected) {
                assert!(
                    warning.starts_with(&format!("{name} has corrupt data: {advice}")),
                    "{voters}: {warning}"
                );
            }
        }
    }

    #[test]
    fn a_voter_without_its_files_is_no_healthy_copy() {
        assert!(
            warnings_for("corrupt deleted deleted")
                .iter()
                .all(|warning| warning.contains("do not restart or wipe"))
        );
    }

    #[test]
    fn a_slow_voter_does_not_stand_in_for_a_corrupt_one() {
        assert!(warnings_for("ok corrupt slow")[0].contains("Replace it once"));
    }

    #[test]
    fn a_stalled_disk_is_named_and_postpones_a_replacement() {
        let warnings = warnings_for("ok corrupt stalled");
        assert!(
            warnings[0].contains("Replace it once")
                && warnings[1].starts_with("n3 has a stalled disk"),
            "{warnings:?}"
        );
    }
}
