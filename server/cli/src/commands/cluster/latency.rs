//! What `raftlock health` says about a voter whose network link or CPU is much slower than those of
//! the other voters.

use raftlock_proto::v1::StatusResponse;

use super::restart_check::is_from;
use super::status::ServerStatus;

/// A voter is slow if its round trip to a quorum exceeds this multiple of the best voter's, plus
/// [`MARGIN_US`].
const SLOW_FACTOR: u64 = 4;

/// Allows for the scheduling delays of a busy server on a fast network.
const MARGIN_US: u64 = 20_000;

/// One warning for each slow voter, including the next step. Only the servers in `statuses`
/// are compared.
pub fn warnings(statuses: &[ServerStatus]) -> Vec<String> {
    let views = Vec::from_iter(statuses.iter().filter_map(|(_, response)| response.as_ref().ok()));
    let best_us = views
        .iter()
        .filter_map(|view| quorum_round_trip_us(view, &views))
        .min()
        .unwrap_or_default();

    let warning = |view: &StatusResponse| {
        let own_us = quorum_round_trip_us(view, &views)?;
        if own_us <= SLOW_FACTOR * best_us + MARGIN_US {
            return None;
        }

        let node = view.node.as_ref()?;
        let advice = match &*node.role {
            "leader" => {
                "This slows every lock: run `raftlock transfer-leader`, then check the old leader's network and CPU"
            }
            _ if view.last_resort_leader => return None,
            _ => {
                "Check its network and CPU. If the server is deliberately remote, start it with --last-resort-leader"
            }
        };

        let own_ms = own_us as f64 / 1e3;
        let best_ms = best_us as f64 / 1e3;
        Some(format!(
            "{} {} is slow: its round trip to a quorum takes {own_ms:.1}ms, and the fastest voter's takes {best_ms:.1}ms. {advice}",
            node.role, node.name
        ))
    };
    views.iter().copied().filter_map(warning).collect()
}

/// The round trip to the slowest member of a voter's fastest quorum. `None` for a learner, or if
/// too few voters respond.
fn quorum_round_trip_us(view: &StatusResponse, views: &[&StatusResponse]) -> Option<u64> {
    let id = view.node.as_ref()?.id;
    if !view.voters().any(|voter| voter.id == id) {
        return None;
    }

    // Use the longer of the two directions. A throttled server pings only while it runs, so its own
    // times can look normal.
    let inbound = |from: u64| {
        let peer = views.iter().find(|peer| is_from(peer, from))?;
        peer.members.iter().find(|member| member.id == id)?.round_trip_us
    };

    let mut round_trips = Vec::from_iter(
        view.voters().filter_map(|voter| voter.round_trip_us.max(inbound(voter.id))),
    );
    round_trips.sort_unstable();
    let peers_in_quorum = view.voters().count() / 2;
    round_trips.get(peers_in_quorum.checked_sub(1)?).copied()
}

#[cfg(test)]
mod tests {
    use raftlock_proto::v1::{MemberStatus, NodeStatus};

    use super::*;

    /// The slow servers of a cluster that n0 leads. Each server adds its delay to all its
    /// round trips.
    fn named(delays_ms: &[u64], change: impl Fn(&mut StatusResponse)) -> Vec<String> {
        let status = |at: usize| {
            let member = |other: usize| MemberStatus {
                id: other as u64,
                role: "voter".to_owned(),
                round_trip_us: (other != at)
                    .then(|| 200 + 1_000 * (delays_ms[at] + delays_ms[other])),
                ..Default::default()
            };
            let role = if at == 0 { "leader" } else { "follower" }.to_owned();
            let node = Some(NodeStatus {
                id: at as u64,
                name: format!("n{at}"),
                role,
                ..Default::default()
            });
            let mut status = StatusResponse {
                node,
                members: (0..delays_ms.len()).map(member).collect(),
                ..Default::default()
            };
            change(&mut status);
            (String::new(), Ok(status))
        };
        let warnings = warnings(&Vec::from_iter((0..delays_ms.len()).map(status)));
        warnings
            .iter()
            .map(|warning| warning.split_once(" is slow").unwrap().0.to_owned())
            .collect()
    }

    #[test]
    fn only_a_voter_that_is_much_slower_than_the_best_is_named() {
        assert_eq!(named(&[100, 0, 0], |_| {}), ["leader n0"]);
        assert_eq!(named(&[0, 100, 0, 0, 50], |_| {}), ["follower n1", "follower n4"]);
        for delays in
            [&[0, 0, 0][..], &[100, 100, 100], &[15, 0, 0], &[60, 10, 10], &[100, 0], &[100], &[]]
        {
            assert!(named(delays, |_| {}).is_empty(), "{delays:?}");
        }
    }

    #[test]
    fn a_throttled_leader_is_named_although_its_own_pings_are_fast() {
        let throttle = |status: &mut StatusResponse| {
            status.members[0].round_trip_us.iter_mut().for_each(|us| *us = 45_000)
        };
        assert_eq!(named(&[0, 0, 0], throttle), ["leader n0"]);
    }

    #[test]
    fn a_distant_tiebreaker_is_named_only_while_it_leads_and_a_learner_never() {
        assert_eq!(
            named(&[100, 100, 0, 0, 0], |status| status.last_resort_leader = true),
            ["leader n0"]
        );
        assert!(
            named(&[0, 0, 0, 100], |status| status.members[3].role = "learner".to_owned())
                .is_empty()
        );
    }
}
