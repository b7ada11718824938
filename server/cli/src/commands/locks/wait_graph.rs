//! The wait-for graph of `raftlock why` and the dashboard, and the deadlocks in it.
//!
//! The servers do not detect deadlocks. The graph is built from all locks that have waiters, but
//! those are not read atomically, so a cycle in it may never have existed at any one time. A real
//! deadlock persists, so each cycle is read again and reported only if it is unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use raftlock_proto::v1::{
    GetLockResponse, ListLocksRequest, LockHolder, LockSummary, LockWaiter, Mode,
};

use super::{get, list};
use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::output::print;

/// The maximum number of cycles to look for. Further deadlocks appear once these are resolved.
pub const CYCLES_MAX: usize = 10;

/// How many locks are read concurrently when the list response lacks some of their holders
/// or waiters.
const READS_MAX: usize = 16;

/// The maximum number of locks in one response.
const PAGE_SIZE: u32 = 1_000;

/// A cycle must last this long. Busy processes whose tasks share an owner name form brief cycles
/// all the time.
const CYCLE_AGE_MIN: Duration = Duration::from_secs(1);

pub struct WaitGraph {
    pub locks: Vec<GetLockResponse>,
    /// For each owner that waits: the index of each of its locks, and of its first request in that
    /// lock's queue.
    waits: BTreeMap<String, BTreeMap<usize, usize>>,
}

/// An edge of the graph.
#[derive(Clone, Copy)]
pub struct WaitLink<'a> {
    pub waiter: &'a LockWaiter,
    pub lock: &'a GetLockResponse,
    pub blocker: Blocker<'a>,
}

#[derive(Clone, Copy)]
pub enum Blocker<'a> {
    Holder(&'a LockHolder),
    /// The first waiter, which could have this lock, but has requested it atomically with others.
    /// Later waiters cannot overtake it.
    Head(&'a LockWaiter),
}

/// The cycles that have persisted.
pub struct Deadlocks<'a> {
    pub cycles: Vec<Vec<WaitLink<'a>>>,
    /// The search stopped at [`CYCLES_MAX`], so there may be more.
    pub is_incomplete: bool,
}

impl WaitGraph {
    /// Reads all locks that have waiters.
    pub async fn read(prefix: String, target: &Target) -> Result<WaitGraph, Failure> {
        // Pages are ordered by queue length, so a lock whose queue shrinks can appear twice.
        let mut locks = BTreeMap::new();
        let mut next = ListLocksRequest {
            prefix,
            waited_for: true,
            page_size: PAGE_SIZE,
            ..Default::default()
        };

        loop {
            let page = list::page(&next, target).await?;
            let waited_for = page.locks.into_iter().filter(|lock| lock.queue_length > 0);
            locks.extend(waited_for.map(|lock| (lock.resource_id.clone(), lock)));

            next.page_token = page.next_page_token;
            if next.page_token.is_empty() {
                break;
            }
        }

        let locks =
            stream::iter(locks.into_values()).map(|lock| in_full(lock, target)).buffered(READS_MAX);
        Ok(WaitGraph::of(locks.try_collect().await?))
    }

    pub fn of(locks: Vec<GetLockResponse>) -> WaitGraph {
        let mut waits: BTreeMap<String, BTreeMap<usize, usize>> = BTreeMap::new();
        for (at, lock) in locks.iter().enumerate() {
            for (ahead, waiter) in lock.waiters.iter().enumerate() {
                waits.entry(waiter.owner.clone()).or_default().entry(at).or_insert(ahead);
            }
        }
        WaitGraph { locks, waits }
    }

    /// The edges that start at `owner`. Omits edges from an owner to itself: the tasks of one
    /// process share an owner name, and one task waiting for another is not a deadlock.
    pub fn links<'a>(&'a self, owner: &'a str) -> impl Iterator<Item = WaitLink<'a>> {
        self.waits.get(owner).into_iter().flatten().flat_map(move |(&at, &ahead)| {
            let lock = &self.locks[at];
            let waiter = &lock.waiters[ahead];
            let others = blockers(lock).filter(move |blocker| blocker.owner() != owner);
            others.map(move |blocker| WaitLink { waiter, lock, blocker })
        })
    }

    /// The deadlocks that block any of these locks.
    pub async fn deadlocks<'a>(
        &'a self,
        locks: &'a [GetLockResponse],
        target: &Target,
    ) -> Result<Deadlocks<'a>, Failure> {
        let found = self.cycles(locks.iter().flat_map(blockers).map(Blocker::owner));

        let youngest = found
            .iter()
            .flatten()
            .map(|link| link.waiter.waiting_ms.min(link.blocker.age_ms()))
            .min();
        let youngest =
            youngest.map_or(CYCLE_AGE_MIN, |ms| Duration::from_millis(ms.max(0).cast_unsigned()));
        tokio::time::sleep(CYCLE_AGE_MIN.saturating_sub(youngest)).await;

        let mut deadlocks =
            Deadlocks { cycles: Vec::new(), is_incomplete: found.len() >= CYCLES_MAX };
        for cycle in found {
            if is_still_there(&cycle, target).await? {
                deadlocks.cycles.push(cycle);
            }
        }
        Ok(deadlocks)
    }

    /// The cycles that are reachable from these owners: at least one for each group of owners that
    /// wait for each other. The search is depth first, with its own stack, because a cycle can have
    /// any length.
    fn cycles<'a>(&'a self, from: impl Iterator<Item = &'a str>) -> Vec<Vec<WaitLink<'a>>> {
        let mut cycles = Vec::new();
        let mut visited = BTreeSet::new();
        for start in from {
            if !visited.insert(start) {
                continue;
            }

            let mut stack = vec![(start, self.links(start))];
            // `path[n]` leads from `stack[n]` to `stack[n + 1]`.
            let mut path = Vec::new();
            let mut depths = BTreeMap::from([(start, 0)]);

            while cycles.len() < CYCLES_MAX
                && let Some((owner, links)) = stack.last_mut()
            {
                let Some(link) = links.next() else {
                    depths.remove(*owner);
                    stack.pop();
                    path.pop();
                    continue;
                };

                let next = link.blocker.owner();
                if let Some(&begins) = depths.get(next) {
                    let cycle: Vec<_> = path[begins..].iter().copied().chain([link]).collect();
                    // Waiters alone cannot deadlock, because the oldest is first in all its queues.
                    if newest_hold(&cycle).is_some() {
                        cycles.push(cycle);
                    }
                } else if visited.insert(next) {
                    path.push(link);
                    depths.insert(next, stack.len());
                    stack.push((next, self.links(next)));
                }
            }
        }
        cycles
    }
}

/// Whom the waiters of a lock wait for. The first waiter decides, because no other can be granted
/// the lock before it.
pub fn blockers(lock: &GetLockResponse) -> impl Iterator<Item = Blocker<'_>> {
    let mode = lock.holders.first().map(LockHolder::mode);
    let head = lock.waiters.first();
    let fitting =
        head.filter(|head| mode.is_none_or(|mode| mode == head.mode() && mode != Mode::Exclusive));

    // A response does not show how many permits the first waiter needs, so a semaphore's holders
    // may block it too.
    let holders_may_block = fitting.is_none() || mode == Some(Mode::Permits);
    let holders = if holders_may_block { lock.holders.as_slice() } else { &[] };
    holders.iter().map(Blocker::Holder).chain(fitting.map(Blocker::Head))
}

/// The most recently acquired hold in a cycle. Revoking it loses the least work.
pub fn newest_hold<'a>(cycle: &[WaitLink<'a>]) -> Option<(&'a str, &'a LockHolder)> {
    let holds = cycle.iter().filter_map(|link| match link.blocker {
        Blocker::Holder(holder) => Some((link.lock.resource_id.as_str(), holder)),
        Blocker::Head(_) => None,
    });
    holds.max_by_key(|(_, holder)| holder.fencing_token)
}

impl<'a> Blocker<'a> {
    pub fn owner(self) -> &'a str {
        match self {
            Blocker::Holder(holder) => &holder.owner,
            Blocker::Head(head) => &head.owner,
        }
    }

    fn age_ms(self) -> i64 {
        match self {
            Blocker::Holder(holder) => holder.held_ms,
            Blocker::Head(head) => head.waiting_ms,
        }
    }
}

impl std::fmt::Display for WaitLink<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let WaitLink { waiter, lock, blocker } = self;
        write!(
            f,
            "{} has waited {} for {}, ",
            waiter.owner,
            print::brief_ms(waiter.waiting_ms),
            lock.resource_id
        )?;
        match blocker {
            Blocker::Holder(holder) => {
                write!(f, "which {} has held for {}", holder.owner, print::brief_ms(holder.held_ms))
            }
            Blocker::Head(head) => write!(f, "behind {}, which is first in the queue", head.owner),
        }
    }
}

/// Returns a lock with all its holders and waiters. A list response has only the first few.
async fn in_full(lock: LockSummary, target: &Target) -> Result<GetLockResponse, Failure> {
    let LockSummary { resource_id, holders, waiters, holder_count, queue_length, .. } = lock;
    match holders.len() < holder_count as usize || waiters.len() < queue_length as usize {
        true => get::fetch_whole(resource_id, target).await,
        false => Ok(GetLockResponse { resource_id, holders, waiters, holder_count, queue_length }),
    }
}

/// Reads the locks of a cycle again, and returns whether all its holders and waiters are unchanged.
async fn is_still_there(cycle: &[WaitLink<'_>], target: &Target) -> Result<bool, Failure> {
    let is_same = |old: &LockWaiter, new: &LockWaiter| {
        old.owner == new.owner && old.waiting_ms <= new.waiting_ms
    };
    let is_unchanged = async |link: &WaitLink<'_>| {
        let lock = get::fetch_whole(link.lock.resource_id.clone(), target).await?;
        let blocks = blockers(&lock).any(|blocker| match (link.blocker, blocker) {
            (Blocker::Holder(old), Blocker::Holder(new)) => old.fencing_token == new.fencing_token,
            (Blocker::Head(old), Blocker::Head(new)) => is_same(old, new),
            _ => false,
        });
        Ok(blocks && lock.waiters.iter().any(|waiter| is_same(link.waiter, waiter)))
    };

    stream::iter(cycle).map(is_unchanged).buffered(READS_MAX).try_all(std::future::ready).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A lock with its holder, or "" if it is free, and its waiters.
    fn lock(name: &str, holder: &str, waiters: &[&str]) -> GetLockResponse {
        let waiter = |owner: &&str| LockWaiter { owner: (*owner).to_owned(), ..Default::default() };
        GetLockResponse {
            resource_id: name.to_owned(),
            holders: Vec::from_iter(
                (!holder.is_empty())
                    .then(|| LockHolder { owner: holder.to_owned(), ..Default::default() }),
            ),
            waiters: waiters.iter().map(waiter).collect(),
            ..Default::default()
        }
    }

    fn cycles(locks: Vec<GetLockResponse>, from: &[&str]) -> Vec<String> {
        let graph = WaitGraph::of(locks);
        let waiters = |cycle: &Vec<WaitLink<'_>>| {
            cycle.iter().map(|link| link.waiter.owner.as_str()).collect::<String>()
        };
        graph.cycles(from.iter().copied()).iter().map(waiters).collect()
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
    fn a_deadlock_can_run_through_the_first_waiter_of_an_available_lock() {
        assert_eq!(
            cycles(vec![lock("x", "a", &["b"]), lock("y", "", &["b", "c", "a"])], &["a"]),
            ["ab"]
        );
        let mut shared = lock("y", "r", &["b", "a"]);
        (shared.holders[0].mode, shared.waiters[0].mode) =
            (Mode::Shared.into(), Mode::Shared.into());
        assert_eq!(cycles(vec![lock("x", "a", &["b"]), shared], &["a"]), ["ab"]);
        // The tasks of two processes make atomic requests, which wait for a third process.
        let locks = vec![
            lock("x", "", &["a", "b"]),
            lock("y", "", &["b", "a"]),
            lock("z", "c", &["a", "b", "a"]),
        ];
        assert!(cycles(locks, &["a", "b"]).is_empty());
    }

    #[test]
    fn a_cycle_can_have_any_length() {
        let ring = (0..20_000)
            .map(|at| lock(&at.to_string(), &at.to_string(), &[&((at + 1) % 20_000).to_string()]));
        let graph = WaitGraph::of(ring.collect());
        assert_eq!(
            graph.cycles(["0"].into_iter()).iter().map(Vec::len).collect::<Vec<_>>(),
            [20_000]
        );
    }

    #[test]
    fn queues_and_waits_within_one_owner_are_not_deadlocks() {
        assert!(
            cycles(vec![lock("x", "a", &["b", "c"]), lock("y", "b", &["c"])], &["a", "b", "c"])
                .is_empty()
        );
        assert!(cycles(vec![lock("x", "a", &["a", "a"])], &["a"]).is_empty());
    }
}
