//! `raftlock status`: shows the status of all servers side by side.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use raftlock_proto::v1::{Counters, MemberStatus, StatusResponse};
use serde_json::{Value, json};

use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::output::{json, print};
use crate::rpc::calls;

const EXAMPLES: &str = "\
Examples:
  # Compare all servers side by side
  raftlock status --endpoints n1:50051,n2:50051,n3:50051
  # Print the local server's status as JSON
  raftlock status --json";

/// Show the status of each server.
///
/// Prints one column for each server in --endpoints. The `rules` row is the state machine version,
/// and `table` is the memory used by the lock table. The timing rows are averages since the
/// server started.
///
/// Exits with 69 if no server responds, and with 2 if the servers belong to different clusters.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Print a JSON array with one object per server.
    #[arg(long)]
    json: bool,
}

/// The address of a server, and its status or why there is none.
pub type ServerStatus = (String, Result<StatusResponse, Failure>);

pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let statuses = ask_all(target).await;
    if args.json {
        print::json(&Value::Array(statuses.iter().map(as_json).collect()))?;
    }

    let responses: Vec<&StatusResponse> =
        statuses.iter().filter_map(|(_, response)| response.as_ref().ok()).collect();
    if responses.is_empty() {
        return Err(no_status_failure(&statuses));
    }

    if !args.json {
        print::facts(facts(&responses))?;
        for (address, response) in &statuses {
            if let Err(why) = response {
                print::line(format_args!("{address}: unreachable: {why}"))?;
            }
        }
    }

    split_brain(&statuses).map_or(Ok(()), |why| Err(Failure::Usage(why)))
}

/// Returns an error message if the servers do not all belong to one cluster, in which case two
/// clients can hold the same lock.
pub fn split_brain(statuses: &[ServerStatus]) -> Option<String> {
    let responses =
        statuses.iter().filter_map(|(address, response)| Some((address, response.as_ref().ok()?)));
    let bootstrapped: Vec<_> =
        responses.filter(|(_, status)| !status.cluster_id.is_empty()).collect();

    let (first, one) = bootstrapped.first()?;
    if let Some((other, _)) =
        bootstrapped.iter().find(|(_, status)| status.cluster_id != one.cluster_id)
    {
        return Some(format!(
            "--endpoints: {first} and {other} belong to different clusters and can grant the same lock twice"
        ));
    }

    // A server may be reachable at several endpoints, but it advertises only one peer address. So
    // two peer addresses for one ID mean that a data directory was copied.
    let mut servers = BTreeMap::new();
    for (other, status) in &bootstrapped {
        let Some(node) = &status.node else { continue };
        let (first, peer_address) = *servers.entry(node.id).or_insert((other, &node.peer_address));
        if *peer_address != node.peer_address {
            return Some(format!(
                "--endpoints: {first} and {other} run on copies of the same data directory and can grant the same \
                 lock twice"
            ));
        }
    }
    None
}

/// Requests the status of all servers concurrently. One DNS name may resolve to several servers.
pub async fn ask_all(target: &Target) -> Vec<ServerStatus> {
    let requests = target.endpoints.iter().map(|name| calls::statuses(target, name));
    join_all(requests).await.into_iter().flatten().collect()
}

/// The failure to report when no server returned its status.
pub fn no_status_failure(statuses: &[ServerStatus]) -> Failure {
    if let Some(denied) = not_allowed(statuses) {
        return denied;
    }
    let reasons = statuses.iter().filter_map(|(address, response)| {
        Some(format!("\n  {address}: {}", response.as_ref().err()?))
    });
    Failure::NoLeader(format!("no server responded{}", reasons.collect::<String>()))
}

/// The failure to report if any server denied the status request.
pub fn not_allowed(statuses: &[ServerStatus]) -> Option<Failure> {
    statuses.iter().find_map(|(_, response)| match response {
        Err(Failure::NotAllowed(why)) => Some(Failure::NotAllowed(why.clone())),
        _ => None,
    })
}

/// The status table, with one row for each field and one column for each server.
fn facts(responses: &[&StatusResponse]) -> Vec<Vec<String>> {
    let fact = |what: &str, of: &dyn Fn(&StatusResponse) -> String| {
        let cells = responses.iter().map(|response| of(response));
        std::iter::once(what.to_owned()).chain(cells).collect()
    };
    let node = |response: &StatusResponse| response.node.clone().unwrap_or_default();

    vec![
        fact("node", &|s| node(s).name),
        fact("id", &|s| node(s).id.to_string()),
        fact("role", &|s| node(s).role),
        fact("ready", &|s| if s.ready { "yes" } else { "no" }.to_owned()),
        fact("leader", &|s| or_dash(if s.ready { &s.leader_name } else { "" })),
        fact("term", &|s| s.term.to_string()),
        fact("cluster", &|s| format!("{} {}", s.cluster_name, s.cluster_id)),
        fact("members", &members),
        fact("address", &|s| node(s).address),
        fact("peer address", &|s| node(s).peer_address),
        fact("log, last", &|s| s.last_log_index.to_string()),
        fact("log, committed", &|s| s.commit_index.to_string()),
        fact("log, applied", &|s| s.applied_index.to_string()),
        fact("snapshot", &|s| s.snapshot_index.to_string()),
        fact("locks", &|s| s.locks.to_string()),
        fact("sessions", &|s| s.sessions.to_string()),
        fact("waiting", &|s| s.waiters.to_string()),
        fact("table", &table),
        fact("rules", &state_machine_version),
        fact("last token", &|s| s.last_token.to_string()),
        fact("tick stalls", &|s| s.tick_stalls.to_string()),
        fact("starved of CPU", &|s| if s.cpu_starved { "yes" } else { "no" }.to_owned()),
        fact("cluster clock", &|s| or_dash(&s.cluster_clock)),
        fact("commands per batch", &|s| ratio(work(s).commands, work(s).batches)),
        fact("queued", &|s| micros(work(s).queued_us, work(s).commands)),
        fact("batch, to applied", &|s| micros(work(s).settled_us, work(s).settled_batches)),
        fact("commit and flush", &|s| micros(work(s).flushed_us, work(s).flushes)),
        fact("apply", &|s| micros(work(s).applied_us, work(s).applied_batches)),
        fact("disk", &disk),
        fact("version", &|s| node(s).version),
    ]
}

fn members(status: &StatusResponse) -> String {
    let voters = status.voters().count();
    match status.members.len() - voters {
        0 => format!("{voters} voting"),
        learners => format!("{voters} voting, {learners} non-voting"),
    }
}

fn table(status: &StatusResponse) -> String {
    let max = status.limits.get("table_bytes_max").copied().unwrap_or_default();
    if max == 0 {
        "-".to_owned()
    } else {
        format!("{} of {} MiB", status.table_bytes >> 20, max >> 20)
    }
}

/// Describes the state machine version. If an upgrade is pending, adds when it will happen, or
/// which members delay it because they are down or do not support the new version.
fn state_machine_version(status: &StatusResponse) -> String {
    let newest = status.members.iter().map(|member| member.rules).max().unwrap_or_default();
    let is_missing = |member: &&MemberStatus| member.rules < newest || member.is_dead();
    let missing: Vec<&str> =
        status.members.iter().filter(is_missing).map(|member| &*member.name).collect();

    match newest > status.rules {
        false => status.rules.to_string(),
        true if missing.is_empty() => {
            let left = print::brief(Duration::from_millis(status.rules_next_in_ms));
            format!("{} (upgrades to {newest} in {left})", status.rules)
        }
        true => {
            format!("{} (upgrade to {newest} is waiting for {})", status.rules, missing.join(", "))
        }
    }
}

fn disk(status: &StatusResponse) -> String {
    let mib = status.disk_free_bytes >> 20;
    match status.disk_low {
        true => format!("LOW, {mib} MiB free"),
        // A server that has not joined a cluster yet does not report its free space.
        false if mib == 0 => "-".to_owned(),
        false => format!("{mib} MiB free"),
    }
}

fn work(status: &StatusResponse) -> Counters {
    status.counters.unwrap_or_default()
}

fn ratio(sum: u64, count: u64) -> String {
    if count == 0 { "-".to_owned() } else { format!("{:.1}", sum as f64 / count as f64) }
}

fn micros(sum: u64, count: u64) -> String {
    sum.checked_div(count).map_or("-".to_owned(), |mean| format!("{mean} us"))
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.to_owned()
}

fn as_json((address, response): &ServerStatus) -> Value {
    let mut status = match response {
        Ok(status) => status.clone(),
        Err(why) => return json!({ "endpoint": address, "error": why.to_string() }),
    };
    status.node.get_or_insert_default();
    status.counters.get_or_insert_default();

    let mut json = json::as_json("StatusResponse", &status);
    json["endpoint"] = json!(address);
    json["members"] = status.members.iter().map(member_as_json).collect();
    if let Value::Object(fields) = &mut json {
        // `raftlock limits` prints the limits
        fields.retain(|name, _| !["limits", "purged_index"].contains(&name.as_str()));
    }
    json
}

pub fn member_as_json(member: &MemberStatus) -> Value {
    let mut json = json::as_json("MemberStatus", member);
    for number in ["matched_index", "last_contact_ms", "lag", "round_trip_us"] {
        if json.get(number).is_none() {
            json[number] = Value::Null; // Unknown values are printed as null.
        }
    }
    json
}
