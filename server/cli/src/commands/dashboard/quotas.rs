//! Finds the principals (client identities) that are close to exhausting a quota, for
//! the dashboard.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use raftlock_proto::v1::TeamUsage;
use raftlock_server::brief_bytes;
use serde_json::{Value, json};

/// A principal is shown once it uses this percentage of a quota, which leaves the operator time
/// to act.
const NEAR_PERCENT: u64 = 80;

/// The quotas that are nearly exhausted, fullest first. `reports` has one report per principal and
/// server. The highest count is used rather than the sum: the streams quota applies per server, and
/// each server already reports cluster-wide locks and memory.
pub fn nearly_used(reports: &[TeamUsage]) -> Value {
    let mut near = Vec::new();
    for principal in reports {
        for (quota, count, limit) in [
            ("locks", principal.locks, principal.locks_max),
            ("memory", principal.bytes, principal.bytes_max),
            ("streams", principal.streams, principal.streams_max),
        ] {
            let percent = count.saturating_mul(100).checked_div(limit).unwrap_or_default();
            if percent >= NEAR_PERCENT {
                near.push((Reverse(percent), &principal.name, quota, count, limit));
            }
        }
    }

    // Sorting puts the highest usage first, so that is the report that `retain` keeps.
    near.sort_unstable();
    let mut shown = BTreeSet::new();
    near.retain(|&(_, principal, quota, ..)| shown.insert((principal, quota)));

    let rows = near.into_iter().map(|(Reverse(percent), principal, quota, count, limit)| {
        let used = match quota {
            "memory" => format!("{} of {}", brief_bytes(count), brief_bytes(limit)),
            _ => format!("{count} of {limit} {quota}"),
        };
        json!({ "team": principal, "used": used, "percent": percent })
    });
    rows.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_the_maximum_over_servers_not_the_sum() {
        let principal = |name: &str, streams| TeamUsage {
            name: name.into(),
            streams,
            streams_max: 10,
            locks: 99,
            ..Default::default()
        };
        let near = nearly_used(&[
            principal("a", 7),
            principal("a", 7),
            principal("b", 8),
            principal("c", 9),
            principal("c", 10),
        ]);
        let wanted = json!([
            { "team": "c", "used": "10 of 10 streams", "percent": 100 },
            { "team": "b", "used": "8 of 10 streams", "percent": 80 },
        ]);
        assert_eq!(near, wanted);
    }
}
