//! A copy-on-write ordered map, whose point-in-time snapshot can be read incrementally while the
//! map keeps changing.
//!
//! [`scan_begin`](CowMap::scan_begin) starts a scan. [`scan_next`](CowMap::scan_next) then yields
//! the entries as they were at that moment, in key order, a few at a time. Before the map modifies
//! an entry that the scan has yet to reach, it saves a copy for the scan. No other change needs a
//! copy. The scan ends at the key that was highest when it began, so adding higher keys costs
//! nothing extra.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, RangeBounds};

#[derive(Debug)]
pub(crate) struct CowMap<K, V> {
    map: BTreeMap<K, V>,
    scan: Option<Scan<K, V>>,
}

#[derive(Debug)]
struct Scan<K, V> {
    /// The last key that was read.
    passed: Option<K>,
    /// The highest key when the scan began.
    last: K,
    /// Original values of the modified entries with keys above `passed` and up to `last`. `None`
    /// means that the key did not exist when the scan began.
    before: BTreeMap<K, Option<V>>,
}

impl<K: Ord + Copy, V: Clone> CowMap<K, V> {
    pub(crate) fn get(&self, key: K) -> Option<&V> {
        self.map.get(&key)
    }

    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (K, &V)> {
        self.map.iter().map(|(key, value)| (*key, value))
    }

    pub(crate) fn last_key(&self) -> Option<K> {
        self.map.last_key_value().map(|(key, _)| *key)
    }

    /// The first key within a range.
    pub(crate) fn first_in(&self, range: impl RangeBounds<K>) -> Option<K> {
        self.map.range(range).next().map(|(key, _)| *key)
    }

    /// The entries within a range.
    pub(crate) fn range(&self, range: impl RangeBounds<K>) -> impl Iterator<Item = (K, &V)> {
        self.map.range(range).map(|(key, value)| (*key, value))
    }

    pub(crate) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let value = self.map.get_mut(&key)?;
        if let Some(scan) = &mut self.scan {
            scan.save_original(key, Some(value));
        }
        Some(value)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        let before = self.map.insert(key, value);
        if let Some(scan) = &mut self.scan {
            scan.save_original(key, before.as_ref());
        }
    }

    pub(crate) fn remove(&mut self, key: K) -> Option<V> {
        let before = self.map.remove(&key)?;
        if let Some(scan) = &mut self.scan {
            scan.save_original(key, Some(&before));
        }
        Some(before)
    }

    /// Starts a scan of the map's current state. Aborts any scan in progress.
    pub(crate) fn scan_begin(&mut self) {
        self.scan =
            self.last_key().map(|last| Scan { passed: None, last, before: BTreeMap::new() });
    }

    /// Passes the next entries, as they were at [`scan_begin`](Self::scan_begin), to `take` until
    /// it returns `Break`. Every entry passed to `take` is consumed. Returns `true` if entries may
    /// remain, or `false` once the scan is complete.
    pub(crate) fn scan_next(&mut self, mut take: impl FnMut(K, &V) -> ControlFlow<()>) -> bool {
        let Some(scan) = &mut self.scan else { return false };
        let above = scan.passed.map_or(Bound::Unbounded, Bound::Excluded);
        // Iterate over a single range: in a large map, each separate lookup would cost several
        // cache misses.
        let mut live = self.map.range((above, Bound::Included(scan.last))).peekable();

        loop {
            let saved = scan.before.first_key_value().map(|(key, _)| *key);
            let flow = match (live.peek(), saved) {
                (None, None) => break,
                (Some((key, value)), saved) if saved.is_none_or(|saved| **key < saved) => {
                    scan.passed = Some(**key);
                    let flow = take(**key, value);
                    live.next();
                    flow
                }
                // The saved original replaces the live entry. It is `None` if the key was added
                // after the scan began.
                (_, _) => {
                    let (key, before) = scan
                        .before
                        .pop_first()
                        .expect("the arms above handle the case without saved entries");
                    scan.passed = Some(key);
                    live.next_if(|(live_key, _)| **live_key == key);
                    before.map_or(ControlFlow::Continue(()), |value| take(key, &value))
                }
            };

            if flow.is_break() {
                return true;
            }
        }

        self.scan = None;
        false
    }

    /// Aborts the scan in progress.
    pub(crate) fn scan_abort(&mut self) {
        self.scan = None;
    }
}

impl<K: Ord + Copy, V: Clone> Scan<K, V> {
    fn save_original(&mut self, key: K, value: Option<&V>) {
        if key <= self.last && self.passed.is_none_or(|passed| key > passed) {
            self.before.entry(key).or_insert_with(|| value.cloned());
        }
    }
}

impl<K, V> Default for CowMap<K, V> {
    fn default() -> Self {
        Self { map: BTreeMap::new(), scan: None }
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for CowMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.map == other.map
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, Copy, Debug)]
    enum Op {
        Insert(u8, u8),
        Change(u8, u8),
        Remove(u8),
        /// How many entries to read.
        Read(usize),
    }

    fn op() -> impl Strategy<Value = Op> {
        let key = 0u8..24;
        prop_oneof![
            (key.clone(), any::<u8>()).prop_map(|(key, value)| Op::Insert(key, value)),
            (key.clone(), any::<u8>()).prop_map(|(key, value)| Op::Change(key, value)),
            key.prop_map(Op::Remove),
            (1usize..4).prop_map(Op::Read),
        ]
    }

    proptest! {
        #[test]
        fn a_scan_ignores_changes_made_after_it_began(
            start in proptest::collection::btree_map(0u8..24, any::<u8>(), 0..20),
            ops in proptest::collection::vec(op(), 0..80),
        ) {
            let mut map = CowMap { map: start.clone(), scan: None };
            let mut plain = start.clone();
            map.scan_begin();
            let mut read = Vec::new();
            let mut scan_next = |map: &mut CowMap<u8, u8>, count| {
                let enough = read.len() + count;
                map.scan_next(|key, value| {
                    read.push((key, *value));
                    if read.len() < enough { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                })
            };
            for op in ops {
                match op {
                    Op::Insert(key, value) => {
                        map.insert(key, value);
                        plain.insert(key, value);
                    }
                    Op::Change(key, value) => {
                        let changed = map.get_mut(key).map(|old| *old = value).is_some();
                        prop_assert_eq!(changed, plain.contains_key(&key));
                        plain.entry(key).and_modify(|old| *old = value);
                    }
                    Op::Remove(key) => prop_assert_eq!(map.remove(key), plain.remove(&key)),
                    Op::Read(count) => drop(scan_next(&mut map, count)),
                }
            }
            prop_assert!(!scan_next(&mut map, usize::MAX >> 1), "nothing is left");
            prop_assert_eq!(read, start.into_iter().collect::<Vec<_>>());
            prop_assert_eq!(map.map, plain);
        }
    }
}
