//! When the cluster begins to use newer rules of the lock table: a day after all its members know them.
//!
//! Once the rules have risen, no older version of the server can read the log. Until then an operator can take a bad version back,
//! one server after the other. Each server counts the day for itself, whether it leads or not, and only while it runs. It
//! stores the count, so that a restart loses little of it, and a new leader has its own. The controller of the leader raises
//! the rules.

use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;

use crate::raft::{MembershipState, RaftHandle};
use crate::store::{Store, StoreError};
use crate::system::clock::Clock;
use crate::system::mutex::lock;

/// How long all members must have known newer rules. Long enough to see a version through a day's work.
const KNOWN_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// How often the membership is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How often the count is stored: a restart loses at most so much of it.
const STORE_EVERY: Duration = Duration::from_secs(10 * 60);

/// Key in the store: the index of a membership, and for how many milliseconds it has known newer rules.
const KNOWN: &str = "rules_known";

/// For how long a leader must have served before it raises the rules. While an operator goes back to an older version, the servers
/// stop one after the other, and each may lead for a moment.
pub const SERVED_FOR: Duration = Duration::from_secs(10 * 60);

/// For how long one membership has known newer rules than the lock table uses. Another one begins the day anew: this server may have
/// been away while a member went back to an older version and forward again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Known {
    /// The index of the membership's log entry.
    membership: u64,
    time: Duration,
}

/// The count of this server.
#[derive(Debug, Default)]
pub struct RulesCount(Mutex<Known>);

impl RulesCount {
    /// How long it takes at least until the newest rules that these members know can be used.
    pub fn left(&self, membership: &MembershipState) -> Duration {
        let known = *lock(&self.0);
        match membership.index() == Some(known.membership) {
            true => KNOWN_FOR.saturating_sub(known.time),
            false => KNOWN_FOR,
        }
    }

    /// Counts while the server runs. Returns only if the disk fails.
    pub async fn run(&self, raft: &RaftHandle, store: &Store, clock: &dyn Clock) -> Result<(), StoreError> {
        *lock(&self.0) = store.value(KNOWN).and_then(|bytes| Known::decode(&bytes)).unwrap_or_default();
        let (mut looked, mut stored) = (clock.monotonic(), *lock(&self.0));
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let now = clock.monotonic();
            let passed = now.saturating_sub(std::mem::replace(&mut looked, now));
            let members = raft.membership();
            let used = raft.machine().read_unsynchronized(|table| table.rules());
            // `None` also after a restart, until the node knows what is committed.
            let Some(index) = members.index() else { continue };
            let newer = (members.rules() > Some(used)).then_some(index);
            let known = lock(&self.0).after(passed, newer);
            // First on disk, then to be seen: a restart must not lose what somebody has read.
            if known.membership != stored.membership || known.time >= stored.time + STORE_EVERY {
                store.put_value(KNOWN, known.encode()).await?;
                stored = known;
            }
            *lock(&self.0) = known;
        }
    }
}

impl Known {
    /// `newer`: the membership, if all its members know newer rules.
    fn after(self, passed: Duration, newer: Option<u64>) -> Known {
        match newer {
            None => Known::default(),
            Some(membership) if membership == self.membership => {
                Known { membership, time: self.time + passed }
            }
            Some(membership) => Known { membership, time: Duration::ZERO },
        }
    }

    fn encode(self) -> Bytes {
        [self.membership, self.time.as_millis() as u64].map(u64::to_be_bytes).concat().into()
    }

    /// `None` if no server wrote this: the count then begins anew.
    fn decode(bytes: &[u8]) -> Option<Known> {
        let (membership, time) = bytes.split_first_chunk()?;
        let time = Duration::from_millis(u64::from_be_bytes(time.try_into().ok()?));
        Some(Known { membership: u64::from_be_bytes(*membership), time })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_membership_makes_the_day_begin_anew() {
        const HOUR: Duration = Duration::from_secs(3_600);
        let known = Known::default().after(HOUR, Some(7));
        assert_eq!(known, Known { membership: 7, time: Duration::ZERO }, "it just became known");
        let known = known.after(20 * HOUR, Some(7));
        assert_eq!(Known::decode(&known.encode()), Some(known), "a restart keeps it");
        assert_eq!(known.after(HOUR, Some(9)), Known { membership: 9, time: Duration::ZERO });
        assert_eq!(known.after(HOUR, None), Known::default(), "a member knows less, or they are in use");
    }
}
