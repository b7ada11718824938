//! `raftlock restore FILE`: validates a backup, and then copies its limits and done marks into a
//! running cluster.

use std::fs::File;
use std::io::Seek;
use std::path::PathBuf;

use lock_table::{Limits, RULES_SERVED, Settings};
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::{SetLimit, StatusResponse};

use super::file::{BackupHeader, BackupReader};
use super::listing::MarkListing;
use super::marks::{MarkWriter, RestoreCounts};
use crate::args::target::Target;
use crate::commands::cluster::members;
use crate::commands::locks::list_stopped::TOKENS_LATER;
use crate::output::durations::{brief_ms, unix_ms};
use crate::output::failure::Failure;
use crate::output::print;

/// Synchronized clocks differ by less than this.
const CLOCK_SKEW_MS_MAX: i64 = 2_000;

const EXAMPLES: &str = "\
Examples:
  # Restore with a server certificate, on a port that clients do not use
  raftlock restore marks.jsonl --tls certs/n1 --endpoints localhost:50061";

/// Restore done marks and limits from a backup.
///
/// Keep clients out until the restore has finished, or they can repeat finished jobs: see
/// docs/operations/disaster-recovery.md. Marks keep their owner, metadata, expiry and schedule.
/// Expired marks are skipped, and existing marks are left unchanged, so you can run the command
/// again after a failure.
///
/// With TLS, use a server certificate. Exits with 1 if any mark could not be restored.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// File from `raftlock backup`. It is read twice, so it cannot be a pipe or stdin.
    file: PathBuf,
}

pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let invalid =
        |why: String| Failure::Other(format!("cannot restore {}: {why}", args.file.display()));
    let file = File::open(&args.file).map_err(|error| invalid(error.to_string()))?;
    let open = || {
        (&file)
            .rewind()
            .map_err(|_| invalid("a pipe cannot be validated first; save it to a file".into()))?;
        BackupReader::open(&file).map_err(invalid)
    };

    // Validate the whole file first, so that an invalid file changes nothing in the cluster.
    let (header, mut whole) = open()?;
    while whole.next_mark().map_err(invalid)?.is_some() {}

    let advice = "Wait until `raftlock health` succeeds with the same endpoints.";
    let status = super::serving_status(target, advice).await?;
    let age_ms = unix_ms().saturating_sub(header.time_ms).max(0);
    check_cluster(&header, &status, age_ms).map_err(invalid)?;
    print::line(format_args!(
        "The backup is {} old. Jobs that finished since then can run again, and marks cleared since then will reappear.",
        brief_ms(age_ms)
    ))?;

    if header.time_ms > unix_ms() + CLOCK_SKEW_MS_MAX {
        print::aside(
            "warning: the backup is dated in the future, so marks may last too long; check this host's clock",
        );
    }

    // The marks may need the looser limits, and may not fit within the stricter ones.
    let changed = header.limits.iter().filter(|(name, value)| status.limits[*name] != **value);
    let (looser, stricter): (Vec<_>, Vec<_>) = changed.partition(|(name, value)| {
        let is_raised = **value > status.limits[*name];
        if name.ends_with("_min") { !is_raised } else { is_raised }
    });
    set_limits(looser, target).await?;

    let (_, mut marks) = open()?;
    let mut existing = MarkListing::new(target);
    let mut writer = MarkWriter::new(target, &status.limits);
    let progress = super::progress(Some(whole.count));

    let copy = async {
        while let Some(mark) = marks.next_mark().map_err(invalid)? {
            if mark.expires_ms <= unix_ms() {
                writer.counts.expired += 1;
            } else if existing.contains(&mark.name).await? {
                writer.counts.already_done += 1;
            } else {
                writer.add(mark).await?;
            }
            progress.inc(1);
        }
        writer.flush().await
    };
    let copied = copy.await;
    progress.finish_and_clear();

    let RestoreCounts { restored, already_done, expired, failed, first_failures } = writer.counts;
    print::line(format_args!(
        "Done marks: {restored} restored, {already_done} already done, {expired} expired, {failed} failed"
    ))?;

    let incomplete = "the restore is incomplete; keep clients out, fix the cause, and run it again";
    copied.inspect_err(|_| print::aside(incomplete))?;
    if failed > 0 {
        for (name, value) in stricter {
            print::aside(format_args!("not set yet: raftlock limits {name} {value}"));
        }
        return Err(Failure::Other(format!("{incomplete}{first_failures}")));
    }
    set_limits(stricter, target).await
}

fn check_cluster(
    header: &BackupHeader,
    status: &StatusResponse,
    age_ms: i64,
) -> Result<(), String> {
    if let Some(name) = header.limits.keys().find(|name| !status.limits.contains_key(*name)) {
        return Err(format!("the cluster has no limit {name:?}; upgrade the servers"));
    }

    let mut limits = Limits::standard();
    for (name, value) in limits.by_name() {
        *value = *header.limits.get(name).or(status.limits.get(name)).unwrap_or(value);
    }
    Settings { limits, voters: 1 }.check().map_err(|why| why.to_string())?;

    // A leader that has not upgraded its old data would silently drop the marks' schedules.
    let required = *RULES_SERVED.start();
    if status.rules < required {
        return Err(format!(
            "the cluster has state machine version {}, but a restore needs {required}; upgrade the servers",
            status.rules
        ));
    }

    if status.last_token >= header.last_token {
        return Ok(());
    }

    // A new cluster's first fencing token also allows for 2^20 grants per second.
    let since = (age_ms.cast_unsigned() / 1_000).saturating_mul(1 << 20);
    let floor = header.last_token.saturating_add(TOKENS_LATER).saturating_add(since);
    Err(format!(
        "the cluster's fencing tokens ({}) are below the backup's ({}); restart every server with --token-floor {floor}",
        status.last_token, header.last_token
    ))
}

async fn set_limits(limits: Vec<(&String, &u64)>, target: &Target) -> Result<(), Failure> {
    for (name, &value) in limits {
        members::change(Change::Limit(SetLimit { name: name.clone(), value }), false, target)
            .await?;
    }
    Ok(())
}
