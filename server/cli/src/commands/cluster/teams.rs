//! `raftlock teams`: shows usage, quotas and request rates for each principal (a client identity in
//! the ACL file).

use std::collections::BTreeMap;
use std::time::Duration;

use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::{TeamUsage, TeamsRequest};
use raftlock_server::brief_bytes;
use raftlock_server::clock::SystemClock;
use serde_json::Value;

use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::output::{json, print};
use crate::rpc::calls;

/// The interval over which the request rate is measured.
const RATE_INTERVAL: Duration = Duration::from_secs(1);

/// Show usage and quotas for each principal.
///
/// A principal (TEAM in the output) is a client identity defined in the ACL file. Its holders are
/// named PRINCIPAL/OWNER. Principals are sorted by memory use, highest first. The request rate is
/// measured over one second.
///
/// The streams quota applies per server, so if one is set, STREAMS shows the count on the busiest
/// server. Otherwise, and always in JSON, it shows the total.
///
/// List all servers in --endpoints: each server counts only the streams and requests that it
/// handles itself.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Print a JSON array.
    #[arg(long)]
    json: bool,
}

pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let clock = SystemClock::shared();
    let began = clock.monotonic();
    let before = totals(&ask_each(target).await?);

    tokio::time::sleep(RATE_INTERVAL).await;
    let reports = ask_each(target).await?;
    let after = totals(&reports);
    let busiest = most_streams(&reports);
    let seconds = (clock.monotonic() - began).as_secs_f64();

    let mut principals: Vec<TeamUsage> = after.into_values().collect();
    principals
        .sort_by(|one, other| other.bytes.cmp(&one.bytes).then_with(|| one.name.cmp(&other.name)));
    if args.json {
        return print::json(&Value::Array(
            principals.iter().map(|principal| json::as_json("TeamUsage", principal)).collect(),
        ));
    }

    let rows = principals.iter().map(|principal| {
        let requests_before = before.get(&principal.name).map_or(0, |earlier| earlier.requests);
        let requests = principal.requests.saturating_sub(requests_before);
        [
            if principal.name.is_empty() { "-".to_owned() } else { principal.name.clone() },
            of(principal.locks, principal.locks_max),
            principal.waiters.to_string(),
            match principal.bytes_max {
                0 => brief_bytes(principal.bytes),
                most => format!("{} of {}", brief_bytes(principal.bytes), brief_bytes(most)),
            },
            streams(principal, &busiest),
            format!("{:.0}", requests as f64 / seconds),
            principal.refused.to_string(),
            certificate(principal.certificate_end),
        ]
    });

    print::table(
        [
            "TEAM",
            "LOCKS",
            "WAITING",
            "MEMORY",
            "STREAMS",
            "REQUESTS/S",
            "REFUSED",
            "CERTIFICATE ENDS",
        ],
        rows,
    )
}

fn of(has: u64, most: u64) -> String {
    if most == 0 { has.to_string() } else { format!("{has} of {most}") }
}

fn certificate(end: i64) -> String {
    let left = end - print::unix_ms() / 1_000;
    match (end, left / 86_400) {
        (0, _) => "-".to_owned(),
        (_, _) if left < 0 => "expired".to_owned(),
        (_, 1) => "in 1 day".to_owned(),
        (_, days) => format!("in {days} days"),
    }
}

/// Returns one usage report for each principal from each server.
pub async fn ask_each(target: &Target) -> Result<Vec<TeamUsage>, Failure> {
    let results =
        calls::each(target, async |channel| AdminClient::new(channel).teams(TeamsRequest {}).await)
            .await;
    Ok(calls::successful_responses(results)?
        .into_iter()
        .flat_map(|response| response.teams)
        .collect())
}

/// The STREAMS cell. The quota applies per server, so it is compared with the count on the busiest
/// server, not with the total.
fn streams(total: &TeamUsage, busiest: &BTreeMap<&str, u64>) -> String {
    let count = if total.streams_max > 0 { busiest[total.name.as_str()] } else { total.streams };
    of(count, total.streams_max)
}

/// Each principal's highest stream count on any one server.
fn most_streams(reports: &[TeamUsage]) -> BTreeMap<&str, u64> {
    let mut most = BTreeMap::new();
    for principal in reports {
        let streams: &mut u64 = most.entry(principal.name.as_str()).or_default();
        *streams = principal.streams.max(*streams);
    }
    most
}

/// Merges the reports by principal, summing the counters that each server keeps separately.
fn totals(reports: &[TeamUsage]) -> BTreeMap<String, TeamUsage> {
    let mut all: BTreeMap<String, TeamUsage> = BTreeMap::new();
    for principal in reports {
        let Some(sum) = all.get_mut(&principal.name) else {
            all.insert(principal.name.clone(), principal.clone());
            continue;
        };

        sum.streams += principal.streams;
        sum.requests += principal.requests;
        sum.refused += principal.refused;
        let ends_sooner = (1..sum.certificate_end).contains(&principal.certificate_end);
        if sum.certificate_end == 0 || ends_sooner {
            sum.certificate_end = principal.certificate_end;
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_streams_quota_is_compared_with_one_server() {
        let shown = |streams_max| {
            let reports = [7, 8].map(|streams| TeamUsage {
                name: "a".into(),
                streams,
                streams_max,
                ..Default::default()
            });
            streams(&totals(&reports)["a"], &most_streams(&reports))
        };
        assert_eq!([shown(10), shown(0)], ["8 of 10", "15"]);
    }
}
