//! `raftlock limits`: shows and changes the limits of the cluster.

use raftlock_proto::v1::SetLimit;
use raftlock_proto::v1::change_members_request::Change;
use serde_json::json;

use super::members;
use crate::args::target::Target;
use crate::args::values::{bytes, duration};
use crate::output::failure::Failure;
use crate::output::print;

const EXAMPLES: &str = "\
Examples:
  # List all limits
  raftlock limits
  # Let the lock table use up to 2 GiB of memory on each server
  raftlock limits table_bytes_max 2GiB
  # Reject TTLs longer than an hour
  raftlock limits ttl_ms_max 1h";

/// Show or change the cluster's limits.
///
/// Without arguments, lists all limits. With LIMIT and VALUE, changes that limit for the whole
/// cluster. The new value applies to new requests only.
///
/// The limits on names, metadata, TTLs and wait times can be made stricter than their defaults, but
/// not looser.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Limit to change, such as table_bytes_max (the memory available for locks on each server).
    #[arg(value_name = "LIMIT", requires = "value")]
    name: Option<String>,
    /// New value: a number, a size such as 2GiB, or a duration such as 1h. Sizes and durations
    /// without a unit are in bytes and milliseconds.
    value: Option<String>,
    /// Print a JSON object.
    #[arg(long, conflicts_with = "name")]
    json: bool,
}

pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    if let (Some(name), Some(value)) = (args.name, args.value) {
        let value = read(&name, &value).map_err(Failure::Usage)?;
        return members::change(Change::Limit(SetLimit { name, value }), false, target).await;
    }

    let limits = members::best_view(target).await?.limits;
    if args.json {
        return print::json(&json!(limits));
    }
    if limits.is_empty() {
        return print::line("No limits: the server has not joined a cluster yet");
    }
    print::table(
        ["LIMIT", "VALUE"],
        limits.into_iter().map(|(name, value)| [name, value.to_string()]),
    )
}

/// Parses the value of the limit `name`. A bare number is in the limit's own unit, which is
/// milliseconds for durations.
fn read(name: &str, value: &str) -> Result<u64, String> {
    let parsed = if name.contains("_ms_") { milliseconds(value) } else { bytes(value) };
    parsed.map_err(|why| format!("{name}: {why}"))
}

fn milliseconds(value: &str) -> Result<u64, String> {
    // `duration` would read a bare number as seconds.
    if value.trim().parse::<f64>().is_ok() {
        return value.trim().parse().map_err(|_| {
            format!("expected a whole number of milliseconds or a duration such as 5s, got {value}")
        });
    }
    u64::try_from(duration(value)?.as_millis()).map_err(|_| format!("{value} is too long"))
}
