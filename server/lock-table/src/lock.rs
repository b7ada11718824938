//! One lock: the sequence numbers of the requests that hold it and wait for it.
//!
//! The table stores the requests themselves, and numbers them in arrival order. A `Lock` is only an
//! entry in the index that finds those requests by lock name. It exists while at least one request
//! holds the lock or waits for it. The common case, one holder and no waiter, is stored as a
//! single number.

use crate::types::{LockMode, Sequence};

#[derive(Debug, PartialEq)]
pub(crate) enum Lock {
    /// One holder, no waiter.
    Single(Sequence),
    /// Several holders, or at least one waiter.
    Expanded(Box<HoldersAndWaiters>),
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct HoldersAndWaiters {
    /// Ordered by sequence number. That is also fencing token order, because requests for a lock
    /// are granted in arrival order.
    holders: SequenceSet,
    queue: SequenceSet,
    /// Sum of the holders' permits.
    pub(crate) permits_held: u32,
}

impl Lock {
    /// Creates a lock with one waiter and no holder. This happens when a request for multiple locks
    /// is blocked on another lock.
    pub(crate) fn of_waiter(sequence: Sequence) -> Self {
        let mut expanded = Box::<HoldersAndWaiters>::default();
        expanded.enqueue(sequence);
        Self::Expanded(expanded)
    }

    pub(crate) fn holder_count(&self) -> usize {
        match self {
            Self::Single(_) => 1,
            Self::Expanded(expanded) => expanded.holders.len(),
        }
    }

    pub(crate) fn first_holder(&self) -> Option<Sequence> {
        match self {
            Self::Single(only) => Some(*only),
            Self::Expanded(expanded) => expanded.holders.first(),
        }
    }

    /// The holders, in grant order.
    pub(crate) fn holders(&self) -> impl DoubleEndedIterator<Item = Sequence> {
        let (single, expanded) = match self {
            Self::Single(only) => (Some(*only), None),
            Self::Expanded(expanded) => (None, Some(expanded.holders.iter())),
        };
        single.into_iter().chain(expanded.into_iter().flatten())
    }

    /// Binary-searches for the first holder for which `predicate` is false. It must be true for all
    /// earlier holders and false for all later ones.
    pub(crate) fn first_holder_not(
        &self,
        mut predicate: impl FnMut(Sequence) -> bool,
    ) -> Option<Sequence> {
        match self {
            Self::Single(only) => Some(*only).filter(|only| !predicate(*only)),
            Self::Expanded(expanded) => expanded.holders.partition(predicate).1,
        }
    }

    /// The waiters. Most locks have none.
    pub(crate) fn queue(&self) -> &SequenceSet {
        match self {
            Self::Single(_) => &SequenceSet::None,
            Self::Expanded(expanded) => &expanded.queue,
        }
    }

    pub(crate) fn expanded(&self) -> Option<&HoldersAndWaiters> {
        match self {
            Self::Single(_) => None,
            Self::Expanded(expanded) => Some(expanded),
        }
    }

    /// Converts the lock to [`Lock::Expanded`], which can store more requests. `single_mode` looks
    /// up the mode of the existing holder of a [`Lock::Single`].
    pub(crate) fn grow(
        &mut self,
        single_mode: impl FnOnce(Sequence) -> LockMode,
    ) -> &mut HoldersAndWaiters {
        if let Self::Single(only) = *self {
            let mut expanded = Box::<HoldersAndWaiters>::default();
            expanded.hold(only, single_mode(only));
            *self = Self::Expanded(expanded);
        }
        match self {
            Self::Expanded(expanded) => expanded,
            Self::Single(_) => unreachable!("the lock was just expanded"),
        }
    }

    /// Converts the lock to its most compact form. Returns `false` if it has no holders or
    /// waiters left.
    pub(crate) fn shrink(&mut self) -> bool {
        if let Self::Expanded(expanded) = self {
            match (&expanded.holders, &expanded.queue) {
                (SequenceSet::None, SequenceSet::None) => return false,
                (SequenceSet::One(only), SequenceSet::None) => *self = Self::Single(*only),
                (_, _) => {}
            }
        }
        true
    }
}

impl HoldersAndWaiters {
    /// Adds a holder. Its sequence number must be higher than that of every other holder.
    pub(crate) fn hold(&mut self, sequence: Sequence, mode: LockMode) {
        self.holders.push(sequence);
        if let LockMode::Permits { permits, .. } = mode {
            self.permits_held += permits;
        }
    }

    /// Adds a waiter. Its sequence number must be higher than that of every other request for
    /// this lock.
    pub(crate) fn enqueue(&mut self, sequence: Sequence) {
        self.queue.push(sequence);
    }

    /// Turns a waiter into a holder.
    pub(crate) fn grant(&mut self, sequence: Sequence, mode: LockMode) {
        self.queue.remove(sequence);
        self.hold(sequence, mode);
    }

    /// Removes a holder. Always returns `true`: the head of the queue may be grantable now.
    pub(crate) fn leave_holders(&mut self, sequence: Sequence, mode: LockMode) -> bool {
        self.holders.remove(sequence);
        if let LockMode::Permits { permits, .. } = mode {
            self.permits_held -= permits;
        }
        true
    }

    /// Removes a waiter. Returns `true` if it was the head of the queue: the next waiter may be
    /// grantable now.
    pub(crate) fn leave_queue(&mut self, sequence: Sequence) -> bool {
        let was_head = self.queue.first() == Some(sequence);
        self.queue.remove(sequence);
        was_head
    }
}

/// Maximum number of entries in one chunk of a [`SequenceSet`] (2 KB). A removal shifts up to this
/// many entries, which is still faster than one lookup in a map.
const CHUNK_LEN: usize = 256;
/// A chunk shorter than this is merged with its neighbor if their combined length is at most half
/// of [`CHUNK_LEN`].
const CHUNK_LEN_LOW: usize = 64;

/// A set of sequence numbers: the holders of one lock, or its queue.
///
/// A new number is always the highest, so it is appended. Any number can be removed. Most sets have
/// at most one number, which needs no allocation. Larger sets are stored in sorted chunks, so a
/// removal shifts at most one chunk. A queue position is computed by summing the lengths of the
/// preceding chunks: at most about 1,600 additions for 100,000 waiters.
#[derive(Debug, Default)]
pub(crate) enum SequenceSet {
    #[default]
    None,
    One(Sequence),
    Many(Box<Chunks>),
}

/// At least two numbers, in ascending order across all chunks. No chunk is empty.
#[derive(Debug)]
pub(crate) struct Chunks {
    len: usize,
    chunks: Vec<Vec<Sequence>>,
}

impl SequenceSet {
    /// Adds a number, which must be higher than every number in the set.
    pub(crate) fn push(&mut self, sequence: Sequence) {
        debug_assert!(self.last() < Some(sequence));
        match self {
            Self::None => *self = Self::One(sequence),
            Self::One(first) => {
                let chunks = vec![vec![*first, sequence]];
                *self = Self::Many(Box::new(Chunks { len: 2, chunks }));
            }
            Self::Many(many) => many.push(sequence),
        }
    }

    /// Removes a number; `false` if it was not in the set.
    pub(crate) fn remove(&mut self, sequence: Sequence) -> bool {
        match self {
            Self::None => false,
            Self::One(only) => {
                let found = *only == sequence;
                if found {
                    *self = Self::None;
                }
                found
            }
            Self::Many(many) => {
                let found = many.remove(sequence);
                if many.len == 1 {
                    *self = Self::One(many.chunks[0][0]);
                }
                found
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::None => 0,
            Self::One(_) => 1,
            Self::Many(many) => many.len,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::None)
    }

    pub(crate) fn first(&self) -> Option<Sequence> {
        self.iter().next()
    }

    pub(crate) fn last(&self) -> Option<Sequence> {
        self.iter().next_back()
    }

    /// Counts the numbers below `sequence`.
    pub(crate) fn rank(&self, sequence: Sequence) -> usize {
        self.partition(|other| other < sequence).0
    }

    /// Binary search: `predicate` must be true for all numbers up to some point and false after it.
    /// Returns how many numbers come before that point, and the first number after it.
    pub(crate) fn partition(
        &self,
        mut predicate: impl FnMut(Sequence) -> bool,
    ) -> (usize, Option<Sequence>) {
        match self {
            Self::None => (0, None),
            Self::One(only) if predicate(*only) => (1, None),
            Self::One(only) => (0, Some(*only)),
            Self::Many(many) => many.partition(predicate),
        }
    }

    /// Iterates in ascending order.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = Sequence> {
        let (one, many) = match self {
            Self::None => (None, &[][..]),
            Self::One(only) => (Some(*only), &[][..]),
            Self::Many(many) => (None, &many.chunks[..]),
        };
        one.into_iter().chain(many.iter().flatten().copied())
    }
}

impl Chunks {
    fn push(&mut self, sequence: Sequence) {
        self.len += 1;
        match self.chunks.last_mut() {
            Some(chunk) if chunk.len() < CHUNK_LEN => chunk.push(sequence),
            _ => self.chunks.push(vec![sequence]),
        }
    }

    fn remove(&mut self, sequence: Sequence) -> bool {
        let index = self.chunk_index(|other| other < sequence);
        let Some(chunk) = self.chunks.get_mut(index) else {
            return false;
        };
        let Ok(position) = chunk.binary_search(&sequence) else {
            return false;
        };

        chunk.remove(position);
        self.len -= 1;

        let chunk_len = chunk.len();
        if chunk_len == 0 {
            self.chunks.remove(index);
        } else if chunk_len < CHUNK_LEN_LOW && index + 1 < self.chunks.len() {
            self.join(index);
        } else if chunk_len < CHUNK_LEN_LOW && index > 0 {
            self.join(index - 1);
        }
        true
    }

    /// Merges a chunk with the next if their combined length is at most half of [`CHUNK_LEN`].
    fn join(&mut self, index: usize) {
        if self.chunks[index].len() + self.chunks[index + 1].len() <= CHUNK_LEN / 2 {
            let next = self.chunks.remove(index + 1);
            self.chunks[index].extend(next);
        }
    }

    /// The first chunk with a number for which `predicate` is false.
    fn chunk_index(&self, mut predicate: impl FnMut(Sequence) -> bool) -> usize {
        self.chunks.partition_point(|chunk| chunk.last().is_some_and(|last| predicate(*last)))
    }

    fn partition(&self, mut predicate: impl FnMut(Sequence) -> bool) -> (usize, Option<Sequence>) {
        let index = self.chunk_index(&mut predicate);
        let Some(chunk) = self.chunks.get(index) else {
            return (self.len, None);
        };
        let position = chunk.partition_point(|other| predicate(*other));
        let before: usize = self.chunks[..index].iter().map(Vec::len).sum();
        (before + position, chunk.get(position).copied())
    }
}

impl PartialEq for SequenceSet {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn a_sequence_set_behaves_like_a_btree_set(
            pushes in 0u64..900,
            removals in proptest::collection::vec(0u64..900, 0..700),
        ) {
            let (mut set, mut plain) = (SequenceSet::default(), BTreeSet::new());
            for number in 1..=pushes {
                set.push(Sequence::new(number));
                plain.insert(Sequence::new(number));
            }
            for number in removals {
                let number = Sequence::new(number);
                prop_assert_eq!(set.remove(number), plain.remove(&number));
                prop_assert_eq!(set.len(), plain.len());
                prop_assert_eq!(set.rank(number), plain.range(..number).count());
                prop_assert_eq!(set.first(), plain.first().copied());
                prop_assert_eq!(set.last(), plain.last().copied());
                let next = plain.range(number..).next().copied();
                prop_assert_eq!(set.partition(|other| other < number).1, next);
            }
            prop_assert!(set.iter().eq(plain.into_iter()));
        }
    }

    #[test]
    fn a_sequence_set_fits_in_two_words() {
        assert_eq!(size_of::<SequenceSet>(), 16);
    }
}
