//! An index of the locks that have waiters, longest queues first. Most locks have no waiters, so
//! the index stays small.
//!
//! Derived from the locks. Queue lengths are bucketed by powers of two, so the index changes only
//! when a length crosses one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::LockTable;
use super::view::LockView;
use crate::types::Name;

/// Lock names, bucketed by the number of binary digits in their queue length.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct WaitedFor(BTreeMap<Reverse<u32>, BTreeSet<Name>>);

/// The number of binary digits in `len`.
fn digits(len: usize) -> u32 {
    usize::BITS - len.leading_zeros()
}

impl WaitedFor {
    /// Updates the index after a lock's queue length changed from `before` to `now`.
    pub(crate) fn changed(&mut self, name: &Name, before: usize, now: usize) {
        let (before, now) = (digits(before), digits(now));
        if before == now {
            return;
        }

        if let Some(names) = self.0.get_mut(&Reverse(before)) {
            names.remove(name);
            if names.is_empty() {
                self.0.remove(&Reverse(before));
            }
        }
        if now > 0 {
            self.0.entry(Reverse(now)).or_default().insert(name.clone());
        }
    }
}

/// A pagination cursor for [`LockTable::waited_for`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitedForPlace {
    /// The number of binary digits in the queue length of the last lock returned.
    pub digits: u32,
    /// The name of the last lock returned.
    pub name: Name,
}

impl LockTable {
    /// Lists at most `locks_max` locks that have waiters, starting after the cursor `after`. Longer
    /// queues come first, bucketed by powers of two. Each lock includes at most `entries_max`
    /// holders and as many waiters. Also returns the next cursor if more locks remain.
    pub fn waited_for(
        &self,
        prefix: &str,
        after: Option<WaitedForPlace>,
        locks_max: usize,
        entries_max: usize,
    ) -> (Vec<(WaitedForPlace, LockView)>, Option<WaitedForPlace>) {
        let longest = after.as_ref().map_or(u32::MAX, |cursor| cursor.digits);
        let buckets = self.waited_for.0.range(Reverse(longest)..);
        let names = buckets.flat_map(|(Reverse(digits), names)| {
            let last = after
                .as_ref()
                .filter(|cursor| cursor.digits == *digits && cursor.name.as_str() >= prefix);
            let from = match last {
                Some(cursor) => Bound::Excluded(cursor.name.as_str()),
                None => Bound::Included(prefix),
            };
            let names = names.range::<str, _>((from, Bound::Unbounded));
            let names = names.take_while(|name| name.as_str().starts_with(prefix));
            names.map(|name| WaitedForPlace { digits: *digits, name: name.clone() })
        });

        let mut cursors: Vec<WaitedForPlace> = names.take(locks_max + 1).collect();
        let has_more = cursors.len() > locks_max;
        cursors.truncate(locks_max);
        let next = if has_more { cursors.last().cloned() } else { None };

        let found = cursors.into_iter().map(|cursor| {
            let lock = self.get(cursor.name.as_str(), entries_max);
            (cursor, lock)
        });
        (found.collect(), next)
    }

    /// Compares the index with the locks.
    pub(super) fn check_waited_for(&self) -> Result<(), String> {
        let mut is = WaitedFor::default();
        self.locks.iter().for_each(|(name, lock)| is.changed(name, 0, lock.queue().len()));
        (is == self.waited_for).ok_or_else(|| "the index of locks with waiters is wrong".to_owned())
    }
}
