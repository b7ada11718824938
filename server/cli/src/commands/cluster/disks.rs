//! What `raftlock health` says about disks that are stalled, corrupt or too slow.

use raftlock_proto::v1::{MemberStatus, StatusResponse};
use raftlock_server::LAG_MAX;

/// Describes a member's disk problem, as the rest of a sentence about that member.
pub fn problem(member: &MemberStatus) -> Option<&'static str> {
    match &*member.disk_problem {
        "" => None,
        "stalled" => Some("has a stalled disk"),
        "corrupt" => Some("has corrupt data"),
        "slow" => Some("has a disk that is too slow for the election timeout"),
        _ => Some("has a disk problem"),
    }
}

/// One warning for each live member with a disk problem, including the next step. At most one member is to be replaced at a time.
pub fn warnings(view: &StatusResponse) -> Vec<String> {
    let mut affected = Vec::from_iter(
        view.members.iter().filter(|member| member.state != "dead" && problem(member).is_some()),
    );
    affected.sort_by_key(|member| (member.leader, &member.name));
    let voters = || view.members.iter().filter(|member| member.role == "voter");
    let is_up = |member: &MemberStatus| {
        member.state == "alive" && member.disk_problem != "stalled" && member.lag <= Some(LAG_MAX)
    };
    let has_copy = voters().any(|voter| is_up(voter) && voter.disk_problem != "corrupt");
    let has_spare = voters().all(is_up) && voters().count() >= 3;
    let next = affected.iter().find(|member| member.disk_problem == "corrupt").map(|member| member.id);
    let advice = |member: &MemberStatus| match &*member.disk_problem {
        "corrupt" if !has_copy => {
            "do not restart or wipe it, because no healthy voter is up to date. Add a server first"
        }
        "corrupt" if has_spare && next == Some(member.id) => {
            "replace it next, with an empty data directory; do not restart it"
        }
        "corrupt" => {
            "do not restart it. Replace it once the other voters are up to date and form a quorum without it"
        }
        "stalled" => {
            "its writes do not finish. Fix the disk or replace the server, and restart no other server until then"
        }
        _ => "it does not count toward fault tolerance. Use a faster disk, or longer timeouts",
    };
    affected
        .iter()
        .filter_map(|member| Some(format!("{} {}: {}", member.name, problem(member)?, advice(member))))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The warnings for voters n1, n2 and so on, of which n1 leads. Each word is a disk problem, `ok` or `dead`.
    fn warnings_for(voters: &str) -> Vec<String> {
        let member = |(word, id): (&str, u64)| MemberStatus {
            id,
            name: format!("n{id}"),
            role: "voter".to_owned(),
            leader: id == 1,
            state: if word == "dead" { "dead" } else { "alive" }.to_owned(),
            disk_problem: if matches!(word, "ok" | "dead") { "" } else { word }.to_owned(),
            lag: Some(0),
            ..Default::default()
        };
        warnings(&StatusResponse {
            members: voters.split(' ').zip(1..).map(member).collect(),
            ..Default::default()
        })
    }

    #[test]
    fn one_corrupt_server_is_named_at_a_time_and_only_if_the_cluster_can_spare_it() {
        let (next, later, never) =
            ("replace it next", "do not restart it. Replace it once", "do not restart or wipe it");
        for (voters, expected) in [
            ("ok ok ok", &[][..]),
            ("corrupt ok ok", &[("n1", next)]),
            ("corrupt ok corrupt", &[("n3", next), ("n1", later)]),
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
    fn a_stalled_disk_is_named_and_postpones_a_replacement() {
        let warnings = warnings_for("ok corrupt stalled");
        assert!(
            warnings[0].contains("Replace it once") && warnings[1].starts_with("n3 has a stalled disk"),
            "{warnings:?}"
        );
    }
}
