//! `raftlock why [NAME]`: prints what blocks a lock, and the deadlocks in the wait-for graph.

use std::collections::BTreeSet;

use futures_util::future::OptionFuture;
use raftlock_proto::v1::GetLockResponse;

use super::wait_graph::{CYCLES_MAX, WaitGraph, WaitLink, blockers, newest_hold};
use super::{get, history};
use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::output::{print, shell};

/// The maximum number of lines that explain one lock or one deadlock.
const LINES_MAX: usize = 100;

const EXAMPLES: &str = "\
Examples:
  # Find out what is blocking a lock
  raftlock why job-123
  # List deadlocks
  raftlock why";

/// Explain why a lock is blocked, or find deadlocks.
///
/// With NAME, shows the lock's holders, the locks that they are waiting for, who holds those, and
/// so on. If the lock is free and the servers run with --history, shows its last holder. Without
/// NAME, lists deadlocks: cycles of clients that are waiting for each other. For each deadlock,
/// suggests a lock to revoke.
///
/// To avoid deadlocks, request multiple locks in one call (`lock_all` in Rust), or always nest them
/// in sorted order. Never use both methods on the same locks.
///
/// Processes with the same --id count as one owner. `raftlock run` passes its own --id to the
/// command that it starts.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Lock name. Omit it to search for deadlocks.
    #[arg(value_name = "NAME")]
    resource: Option<String>,
    /// Consider only locks whose names start with PREFIX. Use this if you lack permission to read
    /// all locks.
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
}

pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let read = async |name: String| {
        tokio::try_join!(
            get::fetch_for_display(name.clone(), target),
            get::fetch_whole(name, target)
        )
    };
    let (graph, named) = tokio::join!(
        WaitGraph::read(args.prefix, target),
        OptionFuture::from(args.resource.map(read))
    );
    let named = named.transpose()?;

    let graph = match graph {
        Err(Failure::NotAllowed(_)) if named.is_some() => {
            print::aside(
                "note: you lack permission to list other locks, so deadlocks are not shown; pass a --prefix that you can read",
            );
            WaitGraph::of(Vec::new())
        }
        graph => graph?,
    };

    let roots = named.as_ref().map_or(&graph.locks[..], |(_, lock)| std::slice::from_ref(lock));
    let deadlocks = graph.deadlocks(roots, target).await?;

    if let Some((shown, lock)) = &named {
        get::print_lock(shown)?;
        if shown.holders.is_empty()
            && let Some(last_hold) = history::describe_last_hold(&shown.resource_id, target).await
        {
            print::line(last_hold)?;
        }

        let waits = explain(lock, &graph, &deadlocks.cycles)?;
        if deadlocks.cycles.is_empty() {
            suggest(waits.last().map_or(lock, |link| link.lock))?;
        }
    }

    for (at, cycle) in deadlocks.cycles.iter().enumerate() {
        if named.is_some() || at > 0 {
            print::line("")?;
        }
        print_deadlock(cycle)?;
    }

    if deadlocks.is_incomplete {
        print::line(format_args!(
            "The search stopped after {CYCLES_MAX} cycles, so there may be more deadlocks. Run it again, or narrow it with NAME or --prefix."
        ))
    } else if named.is_none() && deadlocks.cycles.is_empty() {
        print::line(format_args!("No deadlocks found (locks with waiters: {})", graph.locks.len()))
    } else {
        Ok(())
    }
}

/// Prints the tree of clients that a lock's holders wait for, directly or indirectly, and returns
/// its edges. Omits the edges of `deadlocks`, which are printed separately.
fn explain<'a>(
    lock: &'a GetLockResponse,
    graph: &'a WaitGraph,
    deadlocks: &[Vec<WaitLink<'a>>],
) -> Result<Vec<WaitLink<'a>>, Failure> {
    let key =
        |link: &WaitLink<'a>| (&link.waiter.owner, &link.lock.resource_id, link.blocker.owner());
    let deadlocked: BTreeSet<_> = deadlocks.iter().flatten().map(key).collect();

    let mut visited = BTreeSet::new();
    let roots =
        blockers(lock).map(|blocker| blocker.owner()).filter(|owner| visited.insert(*owner));
    let roots: Vec<&str> = roots.collect();
    let mut stack: Vec<Box<dyn Iterator<Item = WaitLink<'_>>>> =
        vec![Box::new(roots.into_iter().flat_map(|owner| graph.links(owner)))];

    let mut printed = Vec::new();
    while let Some(links) = stack.last_mut() {
        let Some(link) = links.find(|link| !deadlocked.contains(&key(link))) else {
            stack.pop();
            continue;
        };

        match printed.len() {
            0 => print::line("")?,
            LINES_MAX => {
                print::line(format_args!("Showing only the first {LINES_MAX} waits."))?;
                break;
            }
            _ => {}
        }

        printed.push(link);
        print::line(format_args!("{:indent$}{link}", "", indent = 2 * (stack.len() - 1)))?;
        if visited.insert(link.blocker.owner()) {
            stack.push(Box::new(graph.links(link.blocker.owner())));
        }
    }
    Ok(printed)
}

/// Prints the next step for the lock at the end of a chain of waits.
fn suggest(lock: &GetLockResponse) -> Result<(), Failure> {
    let oldest = lock.holders.iter().find(|holder| !holder.done && holder.revoked_by.is_empty());
    let Some(holder) = oldest else { return Ok(()) };

    let flags = format!("--token {} --reason stuck", holder.fencing_token);
    let others = if lock.holder_count > 1 { ", one of several holders," } else { "" };
    let revoke = shell::command("revoke", &lock.resource_id, &flags);

    print::line("")?;
    print::line(format_args!(
        "Check whether {}{others} is making progress. If it is stuck: {revoke}",
        holder.owner
    ))
}

fn print_deadlock(cycle: &[WaitLink<'_>]) -> Result<(), Failure> {
    print::line(
        "Deadlock: none of these holders can proceed until one releases a lock or stops waiting.",
    )?;
    cycle.iter().take(LINES_MAX).try_for_each(|link| print::line(format_args!("  {link}")))?;
    if cycle.len() > LINES_MAX {
        print::line(format_args!("  and {} more", cycle.len() - LINES_MAX))?;
    }

    let (name, holder) = newest_hold(cycle).expect("every reported cycle has a holder");
    let flags = format!("--token {} --reason deadlock", holder.fencing_token);
    print::line(format_args!("To break the deadlock: {}", shell::command("revoke", name, &flags)))
}
