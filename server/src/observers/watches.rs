//! Tracks which locks have changed, for the watchers on this server.
//!
//! All watchers of the same name or prefix share one list of changed lock names, and each keeps its
//! own position in that list. The list holds only names. A watcher reads the current states from
//! the lock table, so intermediate states are never stored. Nothing here is replicated.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_table::Name;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::system::mutex::lock;

/// The maximum number of watchers on one server. Each costs a gRPC stream.
pub const WATCHERS_MAX: usize = 10_000;

/// The maximum number of names in one list. A watcher that falls further behind must resynchronize:
/// read all its locks again.
const NAMES_MAX: usize = 65_536;

/// The maximum number of names across all lists: about 100 MB. Beyond this limit, a list with more
/// than [`NAMES_FREE`] names evicts its oldest name for each new one.
const ALL_NAMES_MAX: usize = 1 << 20;
const NAMES_FREE: usize = 64;

/// Watchers take turns reading the lock table, and a turn lasts this long per lock. Reading a lock
/// takes only one or two microseconds, so the watchers of prefixes together hold the table's mutex
/// for at most a fifth of the time, and so do the watchers of single locks.
const READ_TIME: Duration = Duration::from_micros(10);

/// The locks that a watch covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchedLocks {
    Name(Name),
    /// All locks whose names start with this prefix.
    Prefix(String),
}

/// The watchers of a server.
#[derive(Debug, Default)]
pub struct Watches {
    index: Mutex<WatchIndex>,
    /// The total number of names in all change lists.
    listed: Arc<AtomicUsize>,
    /// When the next watcher of a prefix may read the table.
    next_prefix_read: Mutex<Option<Instant>>,
    /// The same for watchers of a single lock, which must not wait for long listings.
    next_name_read: Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct WatchIndex {
    watchers: usize,
    by_name: BTreeMap<Name, Watched>,
    /// Grouped by prefix length, so that a name is looked up once for each length in use.
    by_prefix: BTreeMap<usize, HashMap<String, Watched>>,
}

#[derive(Debug)]
struct Watched {
    list: Arc<ChangeList>,
    watchers: usize,
}

/// The locks that have changed, for all watchers of one name or prefix.
#[derive(Debug)]
struct ChangeList {
    changes: Mutex<Changes>,
    /// The sequence number of the last change.
    last: watch::Sender<u64>,
    /// See [`Watches::listed`].
    listed: Arc<AtomicUsize>,
}

/// The changed locks. Each appears once, under the sequence number of its latest change.
#[derive(Debug, Default)]
struct Changes {
    by_number: BTreeMap<u64, Name>,
    numbers: BTreeMap<Name, u64>,
    last: u64,
    /// Changes up to this sequence number may have been evicted.
    forgotten: u64,
}

/// One watcher's position in a change list.
#[derive(Debug)]
pub struct Watcher {
    list: Arc<ChangeList>,
    last: watch::Receiver<u64>,
    /// The sequence number of the last change that was delivered to this watcher.
    delivered: u64,
}

/// The watcher missed some changes, and must resynchronize.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangesMissed;

impl ChangeList {
    fn add(&self, name: &Name) {
        let mut changes = lock(&self.changes);
        changes.last += 1;
        let last = changes.last;

        if let Some(before) = changes.numbers.insert(name.clone(), last) {
            changes.by_number.remove(&before);
        } else {
            let all = self.listed.fetch_add(1, Ordering::Relaxed);
            let own = changes.numbers.len();
            let is_full = own > NAMES_MAX || (all >= ALL_NAMES_MAX && own > NAMES_FREE);
            if is_full && let Some((number, oldest)) = changes.by_number.pop_first() {
                changes.numbers.remove(&oldest);
                changes.forgotten = number;
                self.listed.fetch_sub(1, Ordering::Relaxed);
            }
        }
        changes.by_number.insert(last, name.clone());
        drop(changes);

        self.last.send_replace(last);
    }

    /// Clears the list, which forces its watchers to resynchronize.
    fn replaced(&self) {
        let mut changes = lock(&self.changes);
        let last = changes.last + 1;
        self.listed.fetch_sub(changes.numbers.len(), Ordering::Relaxed);
        *changes = Changes { last, forgotten: last, ..Changes::default() };
        drop(changes);
        self.last.send_replace(last);
    }
}

impl Drop for ChangeList {
    fn drop(&mut self) {
        self.listed.fetch_sub(lock(&self.changes).numbers.len(), Ordering::Relaxed);
    }
}

impl Watcher {
    /// Waits until there is an undelivered change. Cancel safe.
    pub async fn changed(&mut self) {
        let delivered = self.delivered;
        // Cannot fail, because `self.list` keeps the sender alive.
        let _ = self.last.wait_for(|last| *last > delivered).await;
    }

    /// The next changed locks, each with its sequence number. Read the table after this call, so
    /// that the states include these changes.
    pub fn next(&self, at_most: usize) -> Result<Vec<(u64, Name)>, ChangesMissed> {
        let changes = lock(&self.list.changes);
        if self.delivered < changes.forgotten {
            return Err(ChangesMissed);
        }
        let next = changes.by_number.range(self.delivered + 1..).take(at_most);
        Ok(next.map(|(number, name)| (*number, name.clone())).collect())
    }

    /// Records that all changes up to `number` have been delivered.
    pub fn delivered(&mut self, number: u64) {
        self.delivered = number;
    }
}

impl Watches {
    pub fn is_empty(&self) -> bool {
        lock(&self.index).watchers == 0
    }

    /// Adds a watcher, which receives all later changes. Returns `None` if there are already
    /// [`WATCHERS_MAX`] watchers.
    pub fn add(&self, locks: &WatchedLocks) -> Option<Watcher> {
        let mut index = lock(&self.index);
        if index.watchers >= WATCHERS_MAX {
            return None;
        }
        index.watchers += 1;

        let new = || Watched {
            list: Arc::new(ChangeList {
                changes: Mutex::default(),
                last: watch::Sender::new(0),
                listed: self.listed.clone(),
            }),
            watchers: 0,
        };
        let watched = match locks {
            WatchedLocks::Name(name) => index.by_name.entry(name.clone()).or_insert_with(new),
            WatchedLocks::Prefix(prefix) => {
                let of_length = index.by_prefix.entry(prefix.len()).or_default();
                of_length.entry(prefix.clone()).or_insert_with(new)
            }
        };
        watched.watchers += 1;

        let list = watched.list.clone();
        let last = watched.list.last.subscribe();
        let delivered = lock(&list.changes).last;
        Some(Watcher { list, last, delivered })
    }

    /// Removes a watcher of `locks`. Returns whether it was the last watcher on this server.
    pub fn remove(&self, locks: &WatchedLocks) -> bool {
        let mut index = lock(&self.index);
        // Returns whether the list has no watchers left.
        let remove_watcher = |watched: &mut Watched| {
            watched.watchers -= 1;
            watched.watchers == 0
        };

        match locks {
            WatchedLocks::Name(name) => {
                if index.by_name.get_mut(name).is_some_and(remove_watcher) {
                    index.by_name.remove(name);
                }
            }
            WatchedLocks::Prefix(prefix) => {
                let of_length = index.by_prefix.entry(prefix.len()).or_default();
                if of_length.get_mut(prefix).is_some_and(remove_watcher) {
                    of_length.remove(prefix);
                }
                if of_length.is_empty() {
                    index.by_prefix.remove(&prefix.len());
                }
            }
        }

        index.watchers -= 1;
        index.watchers == 0
    }

    /// Records that the locks in `names` have changed. Called with the table's mutex held.
    pub fn changed(&self, names: &[Name]) {
        if names.is_empty() {
            return;
        }

        let index = lock(&self.index);
        for name in names {
            if let Some(watched) = index.by_name.get(name) {
                watched.list.add(name);
            }
            for (&length, prefixes) in &index.by_prefix {
                if let Some(beginning) = name.as_str().get(..length)
                    && let Some(watched) = prefixes.get(beginning)
                {
                    watched.list.add(name);
                }
            }
        }
    }

    /// Forces all watchers to resynchronize after the whole table was replaced. Returns whether
    /// there are any watchers.
    pub fn replaced(&self) -> bool {
        let index = lock(&self.index);
        let by_prefix = index.by_prefix.values().flat_map(HashMap::values);
        index.by_name.values().chain(by_prefix).for_each(|watched| watched.list.replaced());
        index.watchers > 0
    }

    /// Reserves a time slot for reading this number of locks, and returns its start. The slot
    /// expires whether or not the watcher uses it, so a client that stops reading cannot block
    /// other watchers.
    pub fn reserve(&self, watched: &WatchedLocks, locks: usize) -> Instant {
        let now = Instant::now();
        let mut next = match watched {
            WatchedLocks::Name(_) => lock(&self.next_name_read),
            WatchedLocks::Prefix(_) => lock(&self.next_prefix_read),
        };
        let turn = next.map_or(now, |next| next.max(now));
        *next = Some(turn + READ_TIME * u32::try_from(locks).unwrap_or(u32::MAX));
        turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).expect("a good name")
    }

    fn taken(watcher: &mut Watcher) -> Vec<String> {
        let next = watcher.next(usize::MAX).expect("nothing was missed");
        next.iter().for_each(|(number, _)| watcher.delivered(*number));
        next.into_iter().map(|(_, name)| name.to_string()).collect()
    }

    #[test]
    fn each_watcher_gets_the_names_that_it_asked_for_once() {
        let watches = Watches::default();
        let add = |locks: &WatchedLocks| watches.add(locks).expect("there is room");
        let (one, jobs) =
            (WatchedLocks::Name(name("jobs/1")), WatchedLocks::Prefix("jobs/".to_owned()));
        let all = WatchedLocks::Prefix(String::new());
        let mut watchers = [&one, &jobs, &all, &all].map(add);
        watches.changed(&["jobs/1", "jobs/2", "ü", "jobs/1", "job"].map(name));
        assert_eq!(taken(&mut watchers[0]), ["jobs/1"]);
        assert_eq!(taken(&mut watchers[1]), ["jobs/2", "jobs/1"]);
        assert_eq!(taken(&mut watchers[2]), ["jobs/2", "ü", "jobs/1", "job"]);
        assert_eq!(taken(&mut add(&all)), [""; 0], "only what changes from now on");
        watches.changed(&[name("jobs/1")]);
        assert_eq!(taken(&mut watchers[2]), ["jobs/1"]);
        assert_eq!(taken(&mut watchers[3]), ["jobs/2", "ü", "job", "jobs/1"]);

        assert!(watches.replaced());
        assert!(watchers.iter().all(|watcher| watcher.next(1) == Err(ChangesMissed)));
        assert_eq!(
            [&one, &jobs, &all, &all, &all].map(|locks| watches.remove(locks)),
            [false, false, false, false, true]
        );
        assert!(
            lock(&watches.index).by_prefix.is_empty() && lock(&watches.index).by_name.is_empty()
        );
        drop(watchers);
        assert_eq!(watches.listed.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_watcher_that_never_reads_uses_bounded_memory() {
        let watches = Watches::default();
        let (few, all) =
            (WatchedLocks::Prefix("k1".to_owned()), WatchedLocks::Prefix("k".to_owned()));
        let (mut few, all) = (watches.add(&few).expect("room"), watches.add(&all).expect("room"));
        // Other watchers have used up almost all of `ALL_NAMES_MAX`.
        let others = ALL_NAMES_MAX - 2 * NAMES_FREE;
        watches.listed.store(others, Ordering::Relaxed);
        for number in 0..=2 * NAMES_FREE {
            watches.changed(&[name(&format!("k{}{number}", if number == 0 { 1 } else { 2 }))]);
        }
        assert_eq!(all.next(1), Err(ChangesMissed));
        assert_eq!(taken(&mut few), ["k10"]);
        assert_eq!(watches.listed.load(Ordering::Relaxed), ALL_NAMES_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn an_unused_read_slot_delays_other_watchers_only_briefly() {
        let (watches, began) = (Watches::default(), Instant::now());
        let all = WatchedLocks::Prefix(String::new());
        assert_eq!(watches.reserve(&all, 100), began);
        assert_eq!(watches.reserve(&all, 1), began + 100 * READ_TIME);
        assert_eq!(watches.reserve(&all, 1), began + 101 * READ_TIME);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(watches.reserve(&all, 1), Instant::now());
    }
}
