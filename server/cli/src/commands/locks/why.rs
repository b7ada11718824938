//! `raftlock why [NAME]`: builds the wait-for graph, and finds deadlocks in it.
//!
//! The servers do not detect deadlocks. This command reads all locks that have waiters, but not atomically, so a cycle in the
//! graph may never have existed at any one time. A real deadlock persists, so each cycle is read again and reported only if it is
//! unchanged.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use raftlock_proto::v1::{GetLockResponse, ListLocksRequest, LockHolder, LockSummary};

use super::{get, list};
use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::output::{print, shell};

/// The maximum length of a cycle, and the maximum number of lines that explain one holder.
const LINKS_MAX: usize = 100;

/// The maximum number of deadlocks to show. Further deadlocks appear once these are resolved.
const CYCLES_MAX: usize = 10;

/// How many locks are read concurrently when the list response lacks some of their holders or waiters.
const READS_MAX: usize = 16;

/// The maximum number of locks in one response.
const PAGE_SIZE: u32 = 1_000;

const EXAMPLES: &str = "\
Examples:
  # Find out what is blocking a lock
  raftlock why job-123
  # List deadlocks
  raftlock why";

/// Explain why a lock is blocked, or find deadlocks.
///
/// With NAME, shows the lock's holders, the locks that they are waiting for, who holds those, and so on. Without NAME, lists deadlocks:
/// cycles of holders that are waiting for each other. For each deadlock, suggests a lock to revoke.
///
/// To avoid deadlocks, acquire multiple locks atomically (`lock_all` in the client libraries), always acquire them in the same order, or
/// wait with a timeout.
///
/// Processes with the same --id count as one owner. `raftlock run` passes its own --id to the command that it starts.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Lock name. Omit it to search for deadlocks.
    #[arg(value_name = "NAME")]
    resource: Option<String>,
    /// Consider only locks whose names start with PREFIX. Use this if you lack permission to read all locks.
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
}

pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let graph = WaitGraph::of(waited_for(args.prefix, target).await?);
    let mut from: Vec<&str> = graph.waits.keys().map(String::as_str).collect();
    let lock = match args.resource {
        Some(name) => Some(get::whole(name, target).await?),
        None => None,
    };
    if let Some(lock) = &lock {
        get::print_lock(lock)?;
        from = lock.holders.iter().map(|holder| holder.owner.as_str()).collect();
        from.iter().try_for_each(|owner| graph.explain(owner))?;
    }
    let mut has_printed = lock.is_some();
    for cycle in graph.cycles(&from) {
        if is_still_there(&cycle, target).await? {
            if has_printed {
                print::line("")?;
            }
            print_deadlock(&cycle)?;
            has_printed = true;
        }
    }
    if has_printed {
        return Ok(());
    }
    let locks = graph.locks.len();
    print::line(format_args!("No deadlocks found (locks with waiters: {locks})"))
}

/// Reads all locks that have waiters.
async fn waited_for(prefix: String, target: &Target) -> Result<Vec<GetLockResponse>, Failure> {
    let mut locks = Vec::new();
    let mut next = ListLocksRequest { prefix, waited_for: true, page_size: PAGE_SIZE, ..Default::default() };
    loop {
        let page = list::page(&next, target).await?;
        locks.extend(page.locks.into_iter().filter(|lock| lock.queue_length > 0));
        next.page_token = page.next_page_token;
        if next.page_token.is_empty() {
            break;
        }
    }
    stream::iter(locks).map(|lock| in_full(lock, target)).buffered(READS_MAX).try_collect().await
}

/// Returns a lock with all its holders and waiters. A list response has only the first few, or none if the server runs an older
/// release.
async fn in_full(lock: LockSummary, target: &Target) -> Result<GetLockResponse, Failure> {
    let LockSummary { resource_id, holders, waiters, holder_count, queue_length, .. } = lock;
    match holders.len() < holder_count as usize || waiters.len() < queue_length as usize {
        true => get::whole(resource_id, target).await,
        false => Ok(GetLockResponse { resource_id, holders, waiters, holder_count, queue_length }),
    }
}

/// An edge of the wait-for graph: `waiter` waits for `lock`, which `holder` holds.
#[derive(Clone, Copy)]
struct WaitLink<'a> {
    waiter: &'a str,
    waiting_ms: i64,
    lock: &'a str,
    holder: &'a LockHolder,
}

struct WaitGraph {
    locks: Vec<GetLockResponse>,
    /// For each waiter, which of `locks` it waits for, and for how long.
    waits: BTreeMap<String, Vec<(usize, i64)>>,
}

impl WaitGraph {
    fn of(locks: Vec<GetLockResponse>) -> WaitGraph {
        let mut waits: BTreeMap<String, Vec<(usize, i64)>> = BTreeMap::new();
        for (at, lock) in locks.iter().enumerate() {
            for waiter in &lock.waiters {
                waits.entry(waiter.owner.clone()).or_default().push((at, waiter.waiting_ms));
            }
        }
        WaitGraph { locks, waits }
    }

    /// The edges that start at `waiter`. Omits edges from an owner to itself: the tasks of one process share an owner name, and
    /// one task waiting for another is not a deadlock.
    fn links<'a>(&'a self, waiter: &'a str) -> impl Iterator<Item = WaitLink<'a>> {
        self.waits.get(waiter).into_iter().flatten().flat_map(move |&(at, waiting_ms)| {
            let lock = &self.locks[at];
            let others = lock.holders.iter().filter(move |holder| holder.owner != waiter);
            others.map(move |holder| WaitLink { waiter, waiting_ms, lock: &lock.resource_id, holder })
        })
    }

    /// Prints the tree of holders that `owner` waits for, directly or indirectly.
    fn explain(&self, owner: &str) -> Result<(), Failure> {
        let (mut visited, mut lines) = (BTreeSet::from([owner]), 0);
        let mut next: Vec<(usize, WaitLink<'_>)> = self.links(owner).map(|link| (0, link)).collect();
        next.reverse();
        if !next.is_empty() {
            print::line("")?;
        }
        while let Some((depth, link)) = next.pop().filter(|_| lines < LINKS_MAX) {
            print::line(format_args!("{:indent$}{link}", "", indent = 2 * depth))?;
            lines += 1;
            if visited.insert(&link.holder.owner) {
                let further = next.len();
                next.extend(self.links(&link.holder.owner).map(|link| (depth + 1, link)));
                next[further..].reverse();
            }
        }
        Ok(())
    }

    /// The cycles that are reachable from the owners in `from`: at least one for each group of owners that wait for each other.
    fn cycles<'a>(&'a self, from: &[&'a str]) -> Vec<Vec<WaitLink<'a>>> {
        let (mut cycles, mut done) = (Vec::new(), BTreeSet::new());
        for owner in from {
            self.follow(owner, &mut Vec::new(), &mut done, &mut cycles);
        }
        cycles
    }

    fn follow<'a>(
        &'a self,
        owner: &'a str,
        path: &mut Vec<WaitLink<'a>>,
        done: &mut BTreeSet<&'a str>,
        cycles: &mut Vec<Vec<WaitLink<'a>>>,
    ) {
        for link in self.links(owner) {
            let next = link.holder.owner.as_str();
            if done.contains(next) || cycles.len() >= CYCLES_MAX || path.len() >= LINKS_MAX {
                continue;
            }
            path.push(link);
            match path.iter().position(|link| link.waiter == next) {
                Some(begins) => cycles.push(path[begins..].to_vec()),
                None => self.follow(next, path, done, cycles),
            }
            path.pop();
        }
        done.insert(owner);
    }
}

impl std::fmt::Display for WaitLink<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let WaitLink { waiter, waiting_ms, lock, holder } = self;
        let (waiting, held) = (print::brief_ms(*waiting_ms), print::brief_ms(holder.held_ms));
        write!(f, "{waiter} has waited {waiting} for {lock}, which {} has held for {held}", holder.owner)
    }
}

/// Reads the locks of a cycle again, and returns whether all its holders and waiters are unchanged.
async fn is_still_there(cycle: &[WaitLink<'_>], target: &Target) -> Result<bool, Failure> {
    for link in cycle {
        let lock = get::whole(link.lock.to_owned(), target).await?;
        let holds = lock.holders.iter().any(|holder| holder.fencing_token == link.holder.fencing_token);
        let mut waiters = lock.waiters.iter();
        let waits = waiters.any(|waiter| waiter.owner == link.waiter && waiter.waiting_ms >= link.waiting_ms);
        if !holds || !waits {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Prints a deadlock, and suggests revoking the most recently acquired lock in it, which loses the least work.
fn print_deadlock(cycle: &[WaitLink<'_>]) -> Result<(), Failure> {
    print::line("Deadlock: none of these holders can proceed until one releases a lock or stops waiting.")?;
    cycle.iter().try_for_each(|link| print::line(format_args!("  {link}")))?;
    let newest = cycle.iter().min_by_key(|link| link.holder.held_ms).expect("a cycle has at least one edge");
    let flags = format!("--token {} --reason deadlock", newest.holder.fencing_token);
    print::line(format_args!("To break the deadlock: {}", shell::command("revoke", newest.lock, &flags)))
}

#[cfg(test)]
mod tests {
    use raftlock_proto::v1::LockWaiter;

    use super::*;

    /// A lock with its holder and its waiters.
    fn lock(name: &str, holder: &str, waiters: &[&str]) -> GetLockResponse {
        let waiter = |owner: &&str| LockWaiter { owner: (*owner).to_owned(), ..Default::default() };
        GetLockResponse {
            resource_id: name.to_owned(),
            holders: vec![LockHolder { owner: holder.to_owned(), ..Default::default() }],
            waiters: waiters.iter().map(waiter).collect(),
            ..Default::default()
        }
    }

    fn cycles(locks: Vec<GetLockResponse>, from: &[&str]) -> Vec<String> {
        let graph = WaitGraph::of(locks);
        let waiters = |cycle: &Vec<WaitLink<'_>>| cycle.iter().map(|link| link.waiter).collect::<String>();
        graph.cycles(from).iter().map(waiters).collect()
    }

    #[test]
    fn a_deadlock_is_found_from_any_owner_that_it_blocks() {
        let two = || vec![lock("x", "a", &["b", "d"]), lock("y", "b", &["a", "e"])];
        assert_eq!(cycles(two(), &["a"]), ["ab"]);
        assert_eq!(cycles(two(), &["e", "d"]), ["ba"]);
        let both = vec![
            lock("x", "a", &["b"]),
            lock("y", "b", &["a"]),
            lock("1", "p", &["q"]),
            lock("2", "q", &["r"]),
            lock("3", "r", &["p", "a"]),
        ];
        assert_eq!(cycles(both, &["a", "b", "p", "q", "r"]), ["ab", "rqp"]);
    }

    #[test]
    fn queues_and_waits_within_one_owner_are_not_deadlocks() {
        assert!(
            cycles(vec![lock("x", "a", &["b", "c"]), lock("y", "b", &["c"])], &["a", "b", "c"]).is_empty()
        );
        assert!(cycles(vec![lock("x", "a", &["a", "a"])], &["a"]).is_empty());
    }
}
