//! `raftlock list [PREFIX]`: lists the locks that are held or have waiters.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::time::Duration;

use raftlock_proto::v1::{ListLocksRequest, ListLocksResponse, LockSummary};

use super::get;
use super::list_stopped::StoppedServer;
use crate::args::env;
use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::output::print::{JsonArray, Reader, Rows};
use crate::output::{json, print};
use crate::rpc::calls;

/// The maximum number of locks in one response.
pub const PAGE_SIZE: u32 = 1_000;

const HEADINGS: [&str; 8] =
    ["NAME", "HOLDER", "TOKEN", "REMAINING", "MODE", "HOLDERS", "WAITING", "HELD"];

/// The table headings for `--waiting`.
const WAITING_HEADINGS: [&str; 6] = ["NAME", "WAITING", "LONGEST WAIT", "HOLDER", "HAS IT FOR", ""];

const EXAMPLES: &str = "\
Examples:
  # List all locks
  raftlock list
  # List the locks with a prefix, as JSON
  raftlock list jobs/ --json
  # List contended locks
  raftlock list --waiting";

/// List locks that are held or have waiters.
///
/// Locks are sorted by name. HELD shows how long the oldest holder has had the lock. If there are
/// several, HOLDER may be another one: `raftlock get` shows them all. A lock that is marked done
/// shows `done` under MODE, and the rest of its retention period under REMAINING.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// List only locks whose names start with PREFIX.
    #[arg(value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
    /// The same as PREFIX, as in `watch` and `why`.
    #[arg(long = "prefix", value_name = "PREFIX", conflicts_with = "prefix")]
    prefix_flag: Option<String>,
    /// List only locks that have waiters, longest queue first.
    #[arg(long, conflicts_with = "holder")]
    waiting: bool,
    /// List only locks with a holder whose name starts with HOLDER, such as billing/.
    #[arg(long, value_name = "HOLDER", default_value = "", hide_default_value = true)]
    holder: String,
    /// Read the locks from a stopped server's data directory.
    ///
    /// For disaster recovery after quorum loss. No running server is needed.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["waiting", "holder"])]
    stopped: Option<PathBuf>,
    /// With --stopped: print shell commands that restore this server's limits, voter count and done
    /// marks in a new cluster. Prefer `raftlock backup` and `raftlock restore`.
    #[arg(long, requires = "stopped", conflicts_with_all = ["waiting", "holder"])]
    commands: bool,
    /// List at most N locks.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print a JSON array.
    #[arg(long)]
    json: bool,
}

/// Where the locks come from.
enum Source {
    Servers(Box<Target>),
    Stopped(StoppedServer),
}

/// How the locks are printed.
enum Output {
    Table(Rows<{ HEADINGS.len() }>),
    WaitingTable(Rows<{ WAITING_HEADINGS.len() }>),
    Json(JsonArray),
}

/// Lists the locks of the cluster, or of a stopped server.
pub async fn execute(mut args: Args, target: Result<Target, Failure>) -> Result<(), Failure> {
    args.prefix = args.prefix_flag.take().unwrap_or(args.prefix);

    let source = match &args.stopped {
        Some(dir) => {
            let server = StoppedServer::read(dir).await?;
            if args.commands {
                return print_restore_commands(&server, &args.prefix);
            }
            Source::Stopped(server)
        }
        None => Source::Servers(Box::new(target?)),
    };

    let mut output = Output::new(&args);
    let has_printed = print_pages(&source, &args, &mut output).await?;

    if let Source::Stopped(server) = &source {
        server.explain();
    }
    if !has_printed && args.prefix.contains('*') {
        print::aside(
            "note: PREFIX is not a pattern, so `*` is matched literally; pass only the start of the lock name",
        );
    }

    match output {
        Output::Json(array) => array.end(),
        _ if has_printed => Ok(()),
        _ => print_no_match(&args),
    }
}

fn print_restore_commands(server: &StoppedServer, prefix: &str) -> Result<(), Failure> {
    // Honor only an explicit --json. A user who has RAFTLOCK_JSON set still expects
    // `--commands > FILE` to write a shell script.
    match env::source("json").as_deref() {
        Some("--json") => server.print_commands_as_json(prefix),
        _ => server.print_commands(prefix),
    }
}

/// Requests the locks page by page, and prints each page when it arrives. Returns whether it has
/// printed any lock.
async fn print_pages(source: &Source, args: &Args, output: &mut Output) -> Result<bool, Failure> {
    let mut request = ListLocksRequest {
        prefix: args.prefix.clone(),
        waited_for: args.waiting,
        holder: args.holder.clone(),
        ..Default::default()
    };
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    let mut has_printed = false;

    loop {
        request.page_size = u32::try_from(remaining).unwrap_or(PAGE_SIZE).min(PAGE_SIZE);
        let mut page = match source {
            Source::Servers(target) if args.waiting => {
                longest_queues(request.clone(), remaining, target).await?
            }
            Source::Servers(target) => page(&request, target).await?,
            Source::Stopped(server) => server.page(&request),
        };

        page.locks.truncate(usize::try_from(remaining).unwrap_or(usize::MAX));
        remaining -= page.locks.len() as u64;

        let reader = output.print(&page.locks)?;
        if !page.locks.is_empty() {
            has_printed = true;
        }

        request.page_token = page.next_page_token;
        if request.page_token.is_empty() || remaining == 0 || reader == Reader::HasLeft {
            return Ok(has_printed);
        }
    }
}

/// Says that no lock matches, and names the filter.
fn print_no_match(args: &Args) -> Result<(), Failure> {
    if args.waiting {
        print::line("No matching locks have waiters")
    } else if !args.holder.is_empty() {
        print::line(format_args!(
            "No matching locks have a holder whose name starts with {}",
            args.holder
        ))
    } else if args.prefix.is_empty() {
        print::line("No locks")
    } else {
        print::line(format_args!("No locks with prefix {}", args.prefix))
    }
}

impl Output {
    fn new(args: &Args) -> Output {
        if args.json {
            Output::Json(JsonArray::default())
        } else if args.waiting {
            Output::WaitingTable(Rows::new(WAITING_HEADINGS))
        } else {
            Output::Table(Rows::new(HEADINGS))
        }
    }

    /// Prints the next locks, and returns whether stdout still has a reader.
    fn print(&mut self, locks: &[LockSummary]) -> Result<Reader, Failure> {
        // A table would print its headings even without rows.
        if locks.is_empty() {
            return Ok(Reader::IsThere);
        }

        let locks = locks.iter();
        match self {
            Output::Table(table) => table.print(locks.map(row)),
            Output::WaitingTable(table) => table.print(locks.map(waiting_row)),
            Output::Json(array) => {
                array.print(locks.map(|lock| json::as_json("LockSummary", lock)))
            }
        }
    }
}

/// The `limit` locks with the most waiters, as one page. A server sorts only roughly: locks with 8
/// to 15 waiters come before those with 4 to 7, and so on. So this function reads pages until no
/// unread lock can make the top `limit`, and sorts the result.
async fn longest_queues(
    mut request: ListLocksRequest,
    limit: u64,
    target: &Target,
) -> Result<ListLocksResponse, Failure> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut locks: Vec<LockSummary> = Vec::new();
    request.page_size = PAGE_SIZE;

    loop {
        let page = request_page(&request, target).await?;
        let unread_queue_max = longest_queue_after(&page);

        locks.extend(page.locks);
        request.page_token = page.next_page_token;
        if locks.len() < limit && !request.page_token.is_empty() {
            continue;
        }

        locks.sort_by_key(|lock| Reverse((lock.queue_length, lock.waiting_ms)));
        locks.truncate(limit);
        let is_top_final = locks.last().is_some_and(|last| last.queue_length >= unread_queue_max);
        if request.page_token.is_empty() || is_top_final {
            return Ok(ListLocksResponse { locks, next_page_token: String::new() });
        }
    }
}

/// The most waiters that a lock on a later page can have.
fn longest_queue_after(page: &ListLocksResponse) -> u32 {
    let Some(last) = page.locks.last() else { return u32::MAX };

    // This is the top of the last lock's range: 7 for 4 to 7 waiters.
    u32::MAX >> last.queue_length.leading_zeros()
}

/// Requests one page, and applies the `holder` filter again, because the page can contain locks
/// that do not match: a server returns every lock with over 64 holders, to avoid checking them all.
pub async fn page(
    request: &ListLocksRequest,
    target: &Target,
) -> Result<ListLocksResponse, Failure> {
    let mut page = request_page(request, target).await?;

    let is_match = |owner: &str| owner.starts_with(&request.holder);
    for lock in &mut page.locks {
        let other_holder_may_match = lock.holder_count > 1 && !is_match(&lock.owner);
        if !other_holder_may_match {
            continue;
        }

        let holders = get::holders(&lock.resource_id, target).await?;
        if let Some(matching) = holders.into_iter().find(|holder| is_match(&holder.owner)) {
            lock.owner = matching.owner;
            lock.fencing_token = matching.fencing_token;
            lock.remaining_ms = matching.remaining_ms;
            lock.held_ms = matching.held_ms;
        }
    }

    page.locks.retain(|lock| is_match(&lock.owner));
    Ok(page)
}

async fn request_page(
    request: &ListLocksRequest,
    target: &Target,
) -> Result<ListLocksResponse, Failure> {
    let page = calls::idempotent(target, Duration::ZERO, async |mut attempt: calls::Attempt| {
        let request = attempt.request(request.clone());
        attempt.client.list_locks(request).await
    });
    let mut page = page.await.map_err(|reason| reason.into_failure(""))?;

    // A 0.3.0 leader does not set this field.
    for lock in &mut page.locks {
        lock.longest_held_ms = lock.longest_held_ms.max(lock.held_ms);
    }
    Ok(page)
}

fn waiting_row(lock: &LockSummary) -> [String; 6] {
    let if_held = |text: String| if lock.holder_count > 0 { text } else { "-".to_owned() };
    let others = lock.holder_count.saturating_sub(1);
    let others = if others > 0 { format!(" and {others} more") } else { String::new() };

    [
        print::name(&lock.resource_id),
        lock.queue_length.to_string(),
        print::brief_ms(lock.waiting_ms),
        if_held(format!("{}{others}", lock.owner)),
        if_held(print::brief_ms(lock.longest_held_ms)),
        if lock.revoked { "revoked".to_owned() } else { String::new() },
    ]
}

fn row(lock: &LockSummary) -> [String; 8] {
    let if_held = |text: String| if lock.holder_count > 0 { text } else { "-".to_owned() };
    [
        print::name(&lock.resource_id),
        if_held(lock.owner.clone()),
        if_held(lock.fencing_token.to_string()),
        if_held(print::brief_ms(lock.remaining_ms)),
        if lock.done { "done" } else { print::mode(lock.mode()) }.to_owned(),
        lock.holder_count.to_string(),
        lock.queue_length.to_string(),
        if lock.done { "-".to_owned() } else { if_held(print::brief_ms(lock.longest_held_ms)) },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_range_of_the_last_queue_bounds_the_later_queues() {
        let lock = |queue_length| LockSummary { queue_length, ..LockSummary::default() };
        let page = ListLocksResponse { locks: [9, 5].map(lock).into(), ..Default::default() };
        assert_eq!(longest_queue_after(&page), 7);
    }
}
