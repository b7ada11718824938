//! `raftlock backup FILE`: saves the done marks and limits of a running cluster or a
//! stopped server.

use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use raftlock_proto::v1::{DoneMark, LockSummary};
use raftlock_server::config::Config;
use tempfile::NamedTempFile;

use super::file::{self, BackupHeader, BackupReader, FORMAT, SavedMark, SavedSchedule};
use super::listing::MarkListing;
use crate::args::target::Target;
use crate::commands::locks::list::PAGE_SIZE;
use crate::commands::locks::list_stopped::StoppedServer;
use crate::output::durations::unix_ms;
use crate::output::failure::Failure;
use crate::output::print;

const EXAMPLES: &str = "\
Examples:
  # Back up a running cluster
  raftlock backup marks.jsonl
  # After quorum loss, back up a surviving server
  raftlock backup marks.jsonl --stopped /var/lib/raftlock";

/// Save done marks and limits to a file.
///
/// `raftlock restore` copies them into a new cluster, so that finished jobs do not run again. A
/// backup contains no held locks and no Raft state. Jobs that finish while the backup is running
/// may be missing from it.
///
/// Requires the `observe` permission, and `read` for all locks.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// File to write, or - for stdout. An existing backup is replaced only if the new one succeeds,
    /// and comes from the same cluster.
    file: PathBuf,
    /// Read a stopped server's data directory instead of a running cluster.
    #[arg(long, value_name = "DIR")]
    stopped: Option<PathBuf>,
}

/// With `--stopped`, which needs no cluster, an error in `target` is ignored.
pub async fn execute(args: Args, target: Result<Target, Failure>) -> Result<(), Failure> {
    let save = async |output: &mut dyn Write| match &args.stopped {
        Some(dir) => from_stopped(dir, output).await,
        None => from_cluster(&target?, output).await,
    };
    if args.file == Path::new("-") {
        return save(&mut io::stdout()).await.map(drop);
    }

    let failed =
        |error: io::Error| Failure::Other(format!("cannot write {}: {error}", args.file.display()));
    // Write through a symbolic link, and never replace a device.
    let path = resolve(&args.file).map_err(failed)?;
    let directory = match path.parent() {
        Some(directory) if path.is_file() || !path.exists() => directory,
        _ => return Err(failed(io::Error::other("not a regular file; for stdout, use -"))),
    };
    let existing = check_destination(&path, directory).map_err(failed)?;

    let mut temporary =
        NamedTempFile::with_prefix_in(".raftlock-backup-", directory).map_err(failed)?;
    let count = save(&mut temporary).await?;
    if let Some(existing) = existing {
        let (new, _) = open(temporary.path()).map_err(failed)?;
        check_replacement(existing, &new, count).map_err(failed)?;
    }

    temporary.as_file().sync_all().map_err(failed)?;
    temporary.persist(&path).map_err(|error| failed(error.error))?;
    #[cfg(unix)]
    fs::File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)?;

    print::line(format_args!("Saved {} (done marks: {count})", args.file.display()))
}

/// Follows symbolic links, even to a file that does not exist yet. A cycle of links is an error.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    match (fs::metadata(path), fs::read_link(path)) {
        (Err(error), Ok(link)) if error.kind() == io::ErrorKind::NotFound => {
            resolve(&path.with_file_name(link))
        }
        (Err(error), Ok(_)) => Err(error),
        _ => fs::canonicalize(path).or_else(|_| std::path::absolute(path)),
    }
}

type OpenBackup = (BackupHeader, BackupReader<fs::File>);

fn open(path: &Path) -> io::Result<OpenBackup> {
    BackupReader::open(fs::File::open(path)?)
        .map_err(|_| io::Error::other("the file exists, and is not a backup; choose another name"))
}

/// Keeps a mistake during a recovery from destroying the last copy of the data. Returns the backup
/// that `path` already has.
fn check_destination(path: &Path, directory: &Path) -> io::Result<Option<OpenBackup>> {
    if fs::canonicalize(directory)?.join("raft.db").exists() {
        return Err(io::Error::other(
            "a recovery wipes this data directory; choose a path outside it",
        ));
    }

    let has_content = fs::metadata(path).is_ok_and(|file| file.len() > 0);
    has_content.then(|| open(path)).transpose()
}

/// Keeps a scheduled backup of a new, empty cluster from replacing the file that a recovery needs.
fn check_replacement(existing: OpenBackup, new: &BackupHeader, marks: u64) -> io::Result<()> {
    let (header, mut reader) = existing;
    let mut old_marks = std::iter::from_fn(|| reader.next_mark().ok().flatten());
    let problem = match header.cluster_id {
        Some(id) if new.cluster_id.as_ref() != Some(&id) => {
            format!("it is a backup of another cluster, {id}")
        }
        None if marks == 0 && old_marks.any(|mark| mark.expires_ms > new.time_ms) => {
            "it has done marks, but this cluster has none".to_owned()
        }
        _ => return Ok(()),
    };
    Err(io::Error::other(format!(
        "{problem}; restore it if you need it, and then move it away, or choose another name"
    )))
}

async fn from_cluster(target: &Target, output: &mut dyn Write) -> Result<u64, Failure> {
    let status = super::serving_status(
        target,
        "If the quorum is lost, stop a server and use --stopped DIR.",
    )
    .await?;

    let mut limits = status.limits;
    for (name, default) in Config::new("", "").limits.by_name() {
        limits.retain(|other, value| other != name || value != default);
    }
    let header = BackupHeader {
        raftlock_backup: FORMAT,
        cluster_id: Some(status.cluster_id),
        time_ms: unix_ms(),
        last_token: status.last_token,
        limits,
    };

    let mut listing = MarkListing::new(target);
    let next_page = async || Ok(listing.next_page().await?.map(|page| (page, unix_ms())));
    write(&header, next_page, output).await
}

async fn from_stopped(dir: &Path, output: &mut dyn Write) -> Result<u64, Failure> {
    let StoppedServer(state) = StoppedServer::read(dir).await?;
    let written = state.written.duration_since(UNIX_EPOCH).unwrap_or_default();
    let time_ms = state.as_of().unwrap_or(written).as_millis() as i64;
    let limits =
        state.changed_limits().into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    let header = BackupHeader {
        raftlock_backup: FORMAT,
        cluster_id: state.cluster_id(),
        time_ms,
        last_token: state.last_token(),
        limits,
    };

    let mut after: Option<String> = None;
    let next_page = async || {
        let page = state.locks_with_marks(after.as_deref(), PAGE_SIZE as usize);
        after = page.last().map(|lock| lock.resource_id.clone());
        Ok(after.is_some().then_some((page, time_ms)))
    };
    write(&header, next_page, output).await
}

/// Returns the number of marks. `next_page` returns locks, and the time at which they were current.
async fn write(
    header: &BackupHeader,
    mut next_page: impl AsyncFnMut() -> Result<Option<(Vec<LockSummary>, i64)>, Failure>,
    output: &mut dyn Write,
) -> Result<u64, Failure> {
    let failed = |error| Failure::Other(format!("cannot write the backup: {error}"));
    let mut output = BufWriter::new(output);
    let progress = super::progress(None);

    file::write_line(&mut output, header).map_err(failed)?;
    while let Some((page, time_ms)) = next_page().await? {
        for lock in page.into_iter().filter(|lock| lock.done) {
            file::write_line(&mut output, &saved(lock, time_ms)?).map_err(failed)?;
            progress.inc(1);
        }
    }

    file::write_end(&mut output, progress.position()).map_err(failed)?;
    Ok(progress.position())
}

fn saved(lock: LockSummary, time_ms: i64) -> Result<SavedMark, Failure> {
    // Skipping the mark would leave the backup incomplete without a word.
    let too_old = "the leader is too old for a live backup; upgrade the servers, or stop one and use --stopped DIR";
    let DoneMark { metadata, period_ms, min_gap_ms, started_ms } =
        lock.mark.ok_or_else(|| Failure::Other(too_old.into()))?;
    Ok(SavedMark {
        name: lock.resource_id,
        owner: lock.owner,
        expires_ms: time_ms.saturating_add(lock.remaining_ms),
        metadata,
        schedule: (period_ms > 0).then_some(SavedSchedule { period_ms, min_gap_ms, started_ms }),
    })
}
