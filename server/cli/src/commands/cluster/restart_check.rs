//! `raftlock health --before-restart`: decides whether the given servers can restart one at a time
//! without losing the quorum.
//!
//! Plain `health` requires every endpoint to be ready. This check requires every voter to be ready,
//! and allows other endpoints to be down. It runs before upgrades, so it also rejects servers that
//! are too old for a rolling upgrade.

use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::majority;
use raftlock_proto::v1::{MemberStatus, NodeStatus, StatusResponse};
use raftlock_server::LAG_MAX;

use super::disks;
use super::readiness::{in_words, is_healthy};
use super::status::{self, ServerStatus};
use crate::args::target::Target;
use crate::rpc::dial::endpoint;

/// With fewer voters, a quorum requires all of them.
const VOTERS_MIN: usize = 3;

/// The oldest release whose servers can be upgraded to this one while the cluster runs.
const PREVIOUS_RELEASE: &str = "0.3.0";

/// Requests the statuses again, once a voter that has just restarted no longer counts as alive
/// because of its old process. A server reports a peer as dead at most 1.75 s after that peer's
/// last response.
pub async fn ask_again(mut target: Target, earlier: &[ServerStatus]) -> Vec<ServerStatus> {
    tokio::time::sleep(Duration::from_secs(2)).await;

    // An endpoint that was allowed to be down would only time out again, so repeat its error.
    let error = |(name, response): &ServerStatus| {
        Some((name.clone(), response.as_ref().err()?.to_string()))
    };
    let down = Vec::from_iter(earlier.iter().filter_map(error));
    let dial = target.environment.dial;
    target.environment.dial =
        Arc::new(move |to| match down.iter().find(|(name, _)| *name == endpoint(&to)) {
            Some((_, why)) => Box::pin(std::future::ready(Err(std::io::Error::other(why.clone())))),
            None => dial(to),
        });

    status::ask_all(&target).await
}

/// Returns the reasons against a rolling restart: none if it is safe.
///
/// `first` names the voter that will restart first. It need not be ready, because restarting a
/// server that is already down cannot break the quorum. The next restart must wait until this voter
/// is ready.
pub fn objections(statuses: &[ServerStatus], first: Option<&str>) -> Vec<String> {
    let Some(view) = newest_view(statuses) else { return statuses.iter().map(in_words).collect() };
    let view = disks::with_own_reports(view, statuses);
    let mut voters: Vec<_> = view.voters().collect();
    voters.sort_by_key(|voter| &voter.name);
    let guessed = status_by_elimination(&view.members, statuses);

    // `first` is exempt from the checks only if it is not ready. If it is ready but other voters
    // cannot reach it, the network is at fault, and a restart would not fix that.
    let is_excused = |voter: &MemberStatus| {
        let own = own_status(voter, statuses).or(guessed);
        first == Some(&voter.name) && own.is_some_and(|own| !is_healthy(own))
    };
    let mut objections: Vec<_> = voters
        .iter()
        .filter(|voter| !is_excused(voter))
        .filter_map(|voter| {
            objection(voter, statuses, guessed).or_else(|| broken_links(voter, &voters, statuses))
        })
        .collect();

    // A slow voter matters only if a restart would make the quorum depend on it. If the quorum
    // already does, the restart may be the one that sets longer timeouts.
    let needs_slow = voters.iter().filter(|voter| voter.disk_problem != "slow").count()
        == majority(voters.len());
    let others = voters
        .iter()
        .filter(|voter| first != Some(&voter.name) && (needs_slow || voter.disk_problem != "slow"));
    objections.extend(
        others.filter_map(|voter| Some(format!("voter {} {}", voter.name, disks::problem(voter)?))),
    );

    if voters.len() < VOTERS_MIN {
        let count = voters.len();
        objections.push(format!(
            "a restart needs {VOTERS_MIN} voters to keep a quorum, but the cluster has {count}"
        ));
    }
    objections.extend(status::split_brain(statuses));
    objections.extend(statuses.iter().find_map(too_old));
    objections
}

/// Returns an objection if the server runs a release before [`PREVIOUS_RELEASE`].
fn too_old((_, response): &ServerStatus) -> Option<String> {
    let NodeStatus { name, version, .. } = response.as_ref().ok()?.node.as_ref()?;
    let numbers = |version: &str| -> Option<Vec<u32>> {
        version.split('.').map(|number| number.parse().ok()).collect()
    };

    (numbers(version)? < numbers(PREVIOUS_RELEASE)?).then(|| {
        format!(
            "{name} runs {version}, which is too old for a rolling upgrade to this release; upgrade to {PREVIOUS_RELEASE} first, or stop all servers and upgrade them together"
        )
    })
}

/// The status of the ready server with the most up-to-date view of the membership.
pub fn newest_view(statuses: &[ServerStatus]) -> Option<&StatusResponse> {
    let ready = statuses
        .iter()
        .filter_map(|(_, response)| response.as_ref().ok())
        .filter(|view| view.ready);
    ready.max_by_key(|view| (view.term, is_from(view, view.leader_id), view.last_log_index))
}

pub fn is_from(status: &StatusResponse, id: u64) -> bool {
    status.node.as_ref().is_some_and(|node| node.id == id)
}

/// What the voter's own endpoint returned. `None` if the voter is not among the endpoints.
fn own_status<'a>(voter: &MemberStatus, statuses: &'a [ServerStatus]) -> Option<&'a ServerStatus> {
    statuses.iter().find(|status| belongs_to(status, voter))
}

fn belongs_to((endpoint, response): &ServerStatus, member: &MemberStatus) -> bool {
    match response {
        Ok(status) => is_from(status, member.id),
        // An endpoint with a DNS name has the form `NAME (ADDRESS)`.
        Err(_) => endpoint.split(' ').next() == Some(member.address.as_str()),
    }
}

/// A stopped server cannot report its ID, and its endpoint may differ from its advertised address,
/// as `localhost` does. If exactly one voter has no endpoint, and exactly one failed endpoint has
/// no member, returns the status of that endpoint.
fn status_by_elimination<'a>(
    members: &[MemberStatus],
    statuses: &'a [ServerStatus],
) -> Option<&'a ServerStatus> {
    let voters = members.iter().filter(|member| member.is_voter());
    let unmatched_voters = voters.filter(|voter| own_status(voter, statuses).is_none()).count();

    let failed = statuses.iter().filter(|(_, response)| response.is_err());
    let mut unmatched: Vec<_> =
        failed.filter(|status| !members.iter().any(|member| belongs_to(status, member))).collect();
    // A name such as `localhost` can have several addresses.
    unmatched.dedup_by_key(|(endpoint, _)| endpoint.split(' ').next().map(str::to_owned));

    match unmatched[..] {
        [status] if unmatched_voters == 1 => Some(status),
        _ => None,
    }
}

/// `guessed` is the result of [`status_by_elimination`]. It can be wrong, if the endpoints still
/// list a server that was replaced.
fn objection(
    voter: &MemberStatus,
    statuses: &[ServerStatus],
    guessed: Option<&ServerStatus>,
) -> Option<String> {
    let MemberStatus { name, address, state, lag, .. } = voter;
    let own = own_status(voter, statuses);
    if own.is_none()
        && let Some(guessed) = guessed
    {
        let failure = in_words(guessed);
        return Some(format!(
            "voter {name} is not ready: {failure}; if that endpoint is another server, add {address} to --endpoints"
        ));
    }

    match own {
        Some(own) if !is_healthy(own) => {
            Some(format!("voter {name} is not ready: {}", in_words(own)))
        }
        _ if state == "dead" => {
            Some(format!("voter {name} is not ready: it is down; restart or replace it"))
        }
        Some(_) => lag
            .filter(|lag| *lag > LAG_MAX)
            .map(|lag| format!("voter {name} is not ready: it is {lag} log entries behind")),
        None => Some(format!(
            "voter {name} is not one of the servers in --endpoints; add it, or if you are retiring it, first run `raftlock members remove {name}`"
        )),
    }
}

/// Returns an objection if other voters see `voter` as dead. It is not enough that the leader
/// reaches every voter: when the leader restarts, the others must reach each other to elect
/// its successor.
fn broken_links(
    voter: &MemberStatus,
    voters: &[&MemberStatus],
    statuses: &[ServerStatus],
) -> Option<String> {
    let misses_voter = |other: &MemberStatus| {
        let views = statuses.iter().filter_map(|(_, response)| response.as_ref().ok());
        let mut seen = views
            .filter(|view| view.ready && is_from(view, other.id))
            .flat_map(|view| &view.members);
        seen.any(|member| member.id == voter.id && member.is_dead())
    };

    let others: Vec<&str> =
        voters.iter().filter(|other| misses_voter(other)).map(|other| &*other.name).collect();
    if others.is_empty() {
        return None;
    }

    let MemberStatus { name, peer_address, .. } = voter;
    Some(format!(
        "voter {name} is unreachable from {}; check the network path to {peer_address}",
        others.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::failure::Failure;

    /// Returns the objections for a cluster in which member 1 leads. In `members`, `v1` is a voter
    /// and `l2` a learner; the suffix `!` means dead, `-` lagging, `#` a stalled disk, and `~` a
    /// slow one. In `endpoints`, `3!` is unreachable, `3?` is not ready, and `3x2` sees member 2
    /// as dead.
    fn check(members: &str, endpoints: &str) -> String {
        check_with_first(members, endpoints, None)
    }

    fn check_with_first(members: &str, endpoints: &str, first: Option<&str>) -> String {
        let member = |word: &str| MemberStatus {
            id: word[1..2].parse().expect("a digit"),
            name: format!("n{}", &word[1..2]),
            address: format!("n{}:1", &word[1..2]),
            role: if word.starts_with('v') { "voter" } else { "learner" }.to_owned(),
            state: if word.ends_with('!') { "dead" } else { "alive" }.to_owned(),
            disk_problem: match &word[2..] {
                "#" => "stalled",
                "~" => "slow",
                _ => "",
            }
            .to_owned(),
            lag: Some(if word.ends_with('-') { LAG_MAX + 1 } else { 0 }),
            ..Default::default()
        };
        let ask = |word: &str| {
            let mut status = StatusResponse {
                node: Some(NodeStatus {
                    id: word[..1].parse().expect("a digit"),
                    ..Default::default()
                }),
                cluster_id: "c".to_owned(),
                leader_id: 1,
                ready: !word.ends_with('?'),
                members: members.split(' ').map(member).collect(),
                ..Default::default()
            };
            if word.ends_with('#') {
                status.members[word[..1].parse::<usize>().expect("a digit") - 1].disk_problem =
                    "stalled".to_owned();
            }
            for missed in status
                .members
                .iter_mut()
                .filter(|member| word.ends_with(&format!("x{}", member.id)))
            {
                missed.state = "dead".to_owned();
            }
            let response = if word.ends_with('!') {
                Err(Failure::NoLeader("refused".to_owned()))
            } else {
                Ok(status)
            };
            (format!("n{0}:1 (10.0.0.{0}:1)", &word[..1]), response)
        };
        objections(&endpoints.split(' ').map(ask).collect::<Vec<_>>(), first).join("\n")
    }

    #[test]
    fn only_voters_must_be_ready() {
        assert_eq!(check("v1 v2 v3", "1 2 3"), "");
        assert_eq!(check("v1 v2 v3 l4!", "1 2 3 4! 5!"), "");
    }

    #[test]
    fn an_unready_voter_is_named() {
        for (members, endpoints) in [
            ("v1 v2 v3", "1 2 3!"),
            ("v1 v2 v3", "1 2 3?"),
            ("v1 v2 v3!", "1 2 3"),
            ("v1 v2 v3!", "1 2"),
            ("v1 v2 v3-", "1 2 3"),
        ] {
            let text = check(members, endpoints);
            assert!(
                text.starts_with("voter n3 is not ready") && !text.contains('\n'),
                "{members}: {text}"
            );
        }
    }

    #[test]
    fn a_broken_link_between_voters_is_named_although_the_leader_reaches_both() {
        let text = check("v1 v2 v3", "1 2x3 3x2");
        assert!(
            text.contains("n2 is unreachable from n3")
                && text.contains("n3 is unreachable from n2"),
            "{text}"
        );
        assert!(check("v1 v2 v3", "1 2x3 3").starts_with("voter n3 is unreachable from n2;"));
        assert_eq!(check("v1 v2 v3 l4", "1 2x4 3 4x2"), "");
    }

    #[test]
    fn only_the_voter_that_restarts_first_may_be_down() {
        let check = |members, endpoints| check_with_first(members, endpoints, Some("n3"));
        assert_eq!(check("v1 v2 v3!", "1 2 3!"), "");
        assert_eq!(check("v1 v2 v3", "1 2 3?"), "");
        assert!(check("v1 v2! v3", "1 2! 3").starts_with("voter n2 is not ready"));
        assert!(check("v1 v2 v3! v4 v5!", "1 2 3! 4 5!").starts_with("voter n5 is not ready"));
        assert!(check("v1 v2 v3! v4 v5", "1 2x4 3! 4 5").starts_with("voter n4 is unreachable"));
        assert!(check("v1 v2 v3", "1 2x3 3").starts_with("voter n3 is unreachable"));
        assert!(check("v1 v2 v3!", "1 2").starts_with("voter n3 is not ready"));
    }

    #[test]
    fn a_disk_problem_blocks_the_restart_of_the_other_voters() {
        assert_eq!(check("v1 v2 v3#", "1 2 3"), "voter n3 has a stalled disk");
        assert_eq!(
            check("v1 v2 v3", "1 2 3#"),
            "voter n3 has a stalled disk",
            "only the voter itself reports it"
        );
        assert_eq!(check_with_first("v1 v2 v3#", "1 2 3", Some("n3")), "");
        assert!(check("v1 v2 v3~", "1 2 3").starts_with("voter n3 has a disk that is too slow"));
        assert_eq!(check("v1 v2 v3~ v4 v5", "1 2 3 4 5"), "");
        assert_eq!(check("v1~ v2~ v3~", "1 2 3"), "");
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        let is_too_old = |version: &str| {
            let node = Some(NodeStatus { version: version.into(), ..Default::default() });
            too_old(&(String::new(), Ok(StatusResponse { node, ..Default::default() }))).is_some()
        };
        assert!(["0.1.0", "0.1.9", "0.2.10"].into_iter().all(is_too_old));
        assert!(!["0.3.0", "0.10.0", "1.0.0", "0.4.0-rc1"].into_iter().any(is_too_old));
    }

    #[test]
    fn the_view_of_a_deposed_leader_is_ignored() {
        let status =
            |term| (String::new(), Ok(StatusResponse { ready: true, term, ..Default::default() }));
        assert_eq!(newest_view(&[status(1), status(2)]).map(|view| view.term), Some(2));
    }

    #[test]
    fn a_voter_outside_the_endpoints_is_named() {
        assert!(check("v1 v2 l3 v5", "1 2 3").contains("`raftlock members remove n5`"));
    }

    /// Endpoint 7 stands for voter 3 under another name, such as `localhost`.
    #[test]
    fn a_stopped_voter_is_recognized_although_its_endpoint_is_spelled_differently() {
        for members in ["v1 v2 v3", "v1 v2 v3!", "v1 v2 v3! l4!"] {
            let endpoints = if members.contains("l4") { "1 2 4! 7!" } else { "1 2 7!" };
            let text = check(members, endpoints);
            assert!(text.starts_with("voter n3 is not ready: n7:1"), "{members}: {text}");
            assert!(text.ends_with("add n3:1 to --endpoints"), "{members}: {text}");
            assert_eq!(check_with_first(members, endpoints, Some("n2")), text);
            assert_eq!(check_with_first(members, endpoints, Some("n3")), "");
        }
    }

    #[test]
    fn an_ambiguous_endpoint_excuses_no_voter() {
        let check = |members, endpoints| check_with_first(members, endpoints, Some("n3"));
        assert!(check("v1 v2 v3!", "1 2 7! 8!").starts_with("voter n3 is not ready"));
        assert!(check("v1 v2 v3! v4 v5", "1 2 4 7!").starts_with("voter n3 is not ready"));
        assert!(check("v1 v2 v3! l4!", "1 2 4!").starts_with("voter n3 is not ready"));
    }

    #[test]
    fn a_cluster_without_a_spare_voter_or_a_leader_fails() {
        assert!(check("v1 v2 l3", "1 2 3").contains("the cluster has 2"));
        assert_eq!(check("v1 v2 v3", "1? 2! 3!").lines().count(), 3);
    }
}
