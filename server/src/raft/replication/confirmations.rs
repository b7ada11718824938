//! Tracks which followers have accepted this leader since a linearizable read began. Reads are
//! numbered in order. For each response to an append or heartbeat, `network.rs` records the newest
//! read that began before the request was sent. `read_index.rs` then waits until a quorum has
//! confirmed its read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use raftlock_proto::majority;
use tokio::sync::watch;

use crate::raft::types::LeaderId;

/// The sequence number of a read, in starting order. A timestamp would be ambiguous, because two
/// clock readings can be equal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadNumber(u64);

/// The reads for which each follower has confirmed this server's leadership.
#[derive(Debug, Default)]
pub struct Confirmations {
    reads_begun: AtomicU64,
    newest: watch::Sender<ByFollower>,
}

/// The newest confirmation of each member and former member.
type ByFollower = BTreeMap<u64, (LeaderId, ReadNumber)>;

impl Confirmations {
    /// The number of the newest read. Call this before sending a request: the response confirms all
    /// reads up to that number.
    pub fn newest_read(&self) -> ReadNumber {
        ReadNumber(self.reads_begun.load(Ordering::SeqCst))
    }

    /// Records that `follower` accepted `leader` in a request that was sent after `read` began.
    pub fn note(&self, follower: u64, leader: LeaderId, read: ReadNumber) {
        self.newest.send_if_modified(|newest| {
            let is_newer = newest.get(&follower).is_none_or(|known| *known < (leader, read));
            if is_newer {
                newest.insert(follower, (leader, read));
            }
            is_newer
        });
    }

    /// Assigns a sequence number to a new read.
    pub fn begin_read(&self) -> ReadNumber {
        ReadNumber(self.reads_begun.fetch_add(1, Ordering::SeqCst) + 1)
    }

    /// Signals each new confirmation. Heartbeats cause no signals unless a new read has begun.
    pub fn changes(&self) -> watch::Receiver<ByFollower> {
        self.newest.subscribe()
    }

    /// Whether a majority of each set of voters has confirmed `leader` for `read`. A joint
    /// configuration has two sets.
    pub fn has_quorum(
        &self,
        voter_sets: &[BTreeSet<u64>],
        leader: LeaderId,
        read: ReadNumber,
    ) -> bool {
        let newest = self.newest.borrow();
        let has_confirmed = |voter: &&u64| {
            **voter == leader.node_id
                || newest
                    .get(voter)
                    .is_some_and(|(accepted, upto)| *accepted == leader && *upto >= read)
        };

        voter_sets
            .iter()
            .all(|voters| voters.iter().filter(has_confirmed).count() >= majority(voters.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: LeaderId = LeaderId { term: 4, node_id: 1 };

    #[test]
    fn only_a_request_that_was_sent_after_a_read_began_confirms_it() {
        let (confirmations, voters) = (Confirmations::default(), [BTreeSet::from([1, 2, 3])]);
        let sent_before = confirmations.newest_read();
        let (first, second) = (confirmations.begin_read(), confirmations.begin_read());
        let sent_after = confirmations.newest_read();
        let third = confirmations.begin_read();
        let confirmed =
            || [first, second, third].map(|read| confirmations.has_quorum(&voters, LEADER, read));

        confirmations.note(2, LEADER, sent_before);
        assert_eq!(confirmed(), [false, false, false]);
        confirmations.note(2, LEADER, sent_after);
        assert_eq!(confirmed(), [true, true, false]);
        confirmations.note(2, LEADER, sent_before);
        assert_eq!(
            confirmed(),
            [true, true, false],
            "a late response does not undo a confirmation"
        );
    }

    #[test]
    fn a_confirmation_counts_only_in_its_own_term() {
        let (confirmations, voters) = (Confirmations::default(), [BTreeSet::from([1, 2, 3])]);
        let read = confirmations.begin_read();
        confirmations.note(2, LeaderId { term: 3, ..LEADER }, read);
        confirmations.note(3, LeaderId { term: 5, ..LEADER }, read);
        assert!(!confirmations.has_quorum(&voters, LEADER, read));
    }

    #[test]
    fn a_joint_configuration_needs_a_majority_of_both_sets() {
        let confirmations = Confirmations::default();
        // The leader is leaving, and 9 is a learner.
        let voters = [BTreeSet::from([1, 2, 3]), BTreeSet::from([2, 3, 4, 5])];
        let read = confirmations.begin_read();
        for follower in [9, 2, 4, 5] {
            assert!(
                !confirmations.has_quorum(&voters, LEADER, read),
                "before {follower} has responded"
            );
            confirmations.note(follower, LEADER, read);
        }
        assert!(confirmations.has_quorum(&voters, LEADER, read));
    }
}
