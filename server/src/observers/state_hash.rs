//! State hash checks: detects when the lock tables of two servers have diverged.
//!
//! A table keeps a running hash of everything that it has done (`fingerprint.rs` in the
//! `lock-table` crate). Each server records that hash at every [`MARK_EVERY`]th log entry; such a
//! record is a *mark*. The leader sends its newest mark with heartbeats and appends, and a follower
//! compares it with its own once it has applied the same entry. Once two tables differ, their
//! hashes differ from then on, so a difference that is missed at one mark is found at the next.
//!
//! ```text
//! after entry        256    512    768
//! leader             9f3a   11c0   77e2    sends its newest mark
//! follower           9f3a   11c0           has applied 700 entries: it keeps 77e2 until it has
//!                                          applied 768
//! another follower   9f3a   e05d           stops: its table diverged after entry 256
//! ```
//!
//! A difference is a broken invariant: flipped bits on a disk or in memory, or a bug. Two servers
//! cannot tell which of them is wrong, and a lock service must not guess: the follower stops.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use raftlock_proto::peer::Mark;
use tokio::sync::watch;

use crate::system::mutex::lock;

/// The number of log entries between two marks. Even the periodic entries that only advance the
/// lease clock add up to this number in under a minute.
pub const MARK_EVERY: u64 = 256;

/// How many of its own marks a server keeps, and how many from leaders. With 16, a follower can
/// still compare when it is up to 4,096 entries behind or ahead of the leader's mark.
const MARKS_KEPT: usize = 16;

/// A difference between this server's lock table and the leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The log entry after which the hashes differ.
    pub index: u64,
    /// The leader that sent the other hash.
    pub leader: u64,
    /// This server's hash.
    pub ours: u64,
    /// The leader's hash.
    pub theirs: u64,
}

/// The marks of this server and of its leaders. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Marks {
    kept: Arc<Mutex<Kept>>,
    diverged: watch::Sender<Option<Divergence>>,
}

#[derive(Debug, Default)]
struct Kept {
    own: VecDeque<Mark>,
    /// Marks of leaders, with the leader's id, for entries that this server has not applied yet.
    announced: VecDeque<(u64, Mark)>,
}

impl Marks {
    /// Records the hash of this server's table after the entry at `index`.
    pub fn applied(&self, index: u64, fingerprint: u64) {
        let mut kept = lock(&self.kept);
        bounded_push(&mut kept.own, Mark { index, fingerprint });
        let announced: Vec<(u64, Mark)> =
            kept.announced.iter().filter(|(_, mark)| mark.index == index).copied().collect();
        kept.announced.retain(|(_, mark)| mark.index > index);
        drop(kept);

        for (leader, theirs) in announced {
            self.compare(leader, Mark { index, fingerprint }, theirs);
        }
    }

    /// Deletes this server's own marks. Call this when a snapshot has replaced the table.
    pub fn forget_own(&self) {
        lock(&self.kept).own.clear();
    }

    /// Compares a mark that a leader sent, or keeps it until this server has applied that entry.
    pub fn announced(&self, leader: u64, mark: Mark) {
        let mut kept = lock(&self.kept);
        let own = kept.own.iter().find(|own| own.index == mark.index).copied();
        let is_ahead = kept.own.back().is_none_or(|newest| newest.index < mark.index);
        if own.is_none() && is_ahead && !kept.announced.contains(&(leader, mark)) {
            bounded_push(&mut kept.announced, (leader, mark));
        }
        drop(kept);

        if let Some(own) = own {
            self.compare(leader, own, mark);
        }
    }

    /// This server's newest mark, to be sent to the followers.
    pub fn newest(&self) -> Option<Mark> {
        lock(&self.kept).own.back().copied()
    }

    /// Watches for the first difference. The value never changes after that.
    pub fn diverged(&self) -> watch::Receiver<Option<Divergence>> {
        self.diverged.subscribe()
    }

    /// Whether a difference was found.
    pub fn has_diverged(&self) -> bool {
        self.diverged.borrow().is_some()
    }

    fn compare(&self, leader: u64, own: Mark, theirs: Mark) {
        let (ours, theirs) = (own.fingerprint, theirs.fingerprint);
        if ours != theirs {
            let found = Divergence { index: own.index, leader, ours, theirs };
            self.diverged.send_if_modified(|first| {
                let is_first = first.is_none();
                first.get_or_insert(found);
                is_first
            });
        }
    }
}

fn bounded_push<T>(marks: &mut VecDeque<T>, value: T) {
    if marks.len() == MARKS_KEPT {
        marks.pop_front();
    }
    marks.push_back(value);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(index: u64, fingerprint: u64) -> Mark {
        Mark { index, fingerprint }
    }

    fn found(marks: &Marks) -> Option<u64> {
        marks.diverged().borrow().map(|divergence| divergence.index)
    }

    #[test]
    fn equal_marks_are_accepted_in_either_arrival_order() {
        let marks = Marks::default();
        marks.applied(256, 7);
        marks.announced(1, mark(256, 7));
        marks.announced(1, mark(512, 8));
        marks.applied(512, 8);
        assert_eq!((found(&marks), marks.newest()), (None, Some(mark(512, 8))));
    }

    #[test]
    fn a_divergence_is_detected_in_either_arrival_order() {
        let ahead = Marks::default();
        ahead.applied(256, 7);
        ahead.announced(1, mark(256, 6));
        assert_eq!(found(&ahead), Some(256));
        let behind = Marks::default();
        behind.announced(1, mark(256, 6));
        assert_eq!(found(&behind), None, "not applied yet");
        behind.applied(256, 7);
        assert_eq!(found(&behind), Some(256));
    }

    #[test]
    fn old_marks_are_evicted_and_no_longer_compared() {
        let marks = Marks::default();
        for at in 1..=100 {
            marks.announced(1, mark(at * MARK_EVERY, at));
            marks.announced(1, mark(at * MARK_EVERY, at));
        }
        assert_eq!(lock(&marks.kept).announced.len(), MARKS_KEPT);
        marks.applied(MARK_EVERY, 0);
        assert_eq!(found(&marks), None, "that announcement was evicted");
        marks.forget_own();
        marks.announced(1, mark(MARK_EVERY, 1));
        assert_eq!(found(&marks), None);
    }
}
