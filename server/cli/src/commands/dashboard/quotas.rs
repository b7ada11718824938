//! The principals that are close to a quota, for the dashboard.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use raftlock_proto::v1::TeamUsage;
use raftlock_server::brief_bytes;
use serde_json::{Value, json};

/// A principal is shown once it uses this percentage of a quota, which leaves the operator time to act.
const NEAR_PERCENT: u64 = 80;

/// The quotas that are nearly exhausted, fullest first. `teams` has one report per principal and server. The highest count is
/// used rather than the sum, because the streams quota applies per server.
pub fn nearly_used(teams: &[TeamUsage]) -> Value {
    let mut near = Vec::new();
    for team in teams {
        for (quota, has, most) in [
            ("locks", team.locks, team.locks_max),
            ("memory", team.bytes, team.bytes_max),
            ("streams", team.streams, team.streams_max),
        ] {
            let percent = has.saturating_mul(100).checked_div(most).unwrap_or_default();
            if percent >= NEAR_PERCENT {
                near.push((Reverse(percent), &team.name, quota, has, most));
            }
        }
    }
    near.sort_unstable();
    let mut shown = BTreeSet::new();
    near.retain(|&(_, team, quota, ..)| shown.insert((team, quota)));
    let rows = near.into_iter().map(|(Reverse(percent), team, quota, has, most)| {
        let used = match quota {
            "memory" => format!("{} of {}", brief_bytes(has), brief_bytes(most)),
            _ => format!("{has} of {most} {quota}"),
        };
        json!({ "team": team, "used": used, "percent": percent })
    });
    rows.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fullest_server_counts_and_not_the_sum() {
        let team = |name: &str, streams| TeamUsage {
            name: name.into(),
            streams,
            streams_max: 10,
            locks: 99,
            ..Default::default()
        };
        let near = nearly_used(&[team("a", 7), team("a", 7), team("b", 8), team("c", 9), team("c", 10)]);
        let wanted = json!([
            { "team": "c", "used": "10 of 10 streams", "percent": 100 },
            { "team": "b", "used": "8 of 10 streams", "percent": 80 },
        ]);
        assert_eq!(near, wanted);
    }
}
