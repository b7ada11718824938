//! The countdown to a state machine version upgrade, which happens a day after all members support
//! the newer version. Stored data, the protocol and `status` call this version `rules`.
//!
//! After the upgrade, older releases cannot read the log. Until then, an operator can downgrade
//! from a bad release, one server at a time. Each server runs its own countdown, whether or not it
//! is the leader, and only while it is up. The progress is stored, so a restart loses little of it,
//! and a new leader does not start from zero. The leader performs the upgrade (`controller.rs`).

use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;

use crate::raft::{MembershipState, RaftHandle};
use crate::store::{Store, StoreError};
use crate::system::clock::Clock;
use crate::system::mutex::lock;

/// How long all members must have supported the newer version: long enough to observe a release
/// under a full day's workload.
const UPGRADE_DELAY: Duration = Duration::from_hours(24);

/// How often the membership is checked.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// How often the progress is stored, which is also the most that a restart can lose.
const STORE_EVERY: Duration = Duration::from_mins(10);

/// The store key for the [`UpgradeProgress`].
const PROGRESS_KEY: &str = "rules_known";

/// How long a leader must have served before it upgrades the version. During a rolling downgrade,
/// leadership can pass briefly to a server whose own countdown has finished. If that server
/// upgraded immediately, the downgrade could not be completed.
pub const SERVED_FOR: Duration = Duration::from_mins(10);

/// How long all members have supported a newer version than the lock table uses.
///
/// The Raft membership records the newest version that each member supports. Any membership change
/// restarts the countdown, even if the versions look unchanged: a member may have been downgraded
/// and upgraded again while this server was down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct UpgradeProgress {
    /// The index of the membership's log entry.
    membership: u64,
    time: Duration,
}

/// This server's upgrade countdown.
#[derive(Debug, Default)]
pub struct UpgradeCountdown(Mutex<UpgradeProgress>);

impl UpgradeCountdown {
    /// The minimum time until the cluster can switch to the newest version that these
    /// members support.
    pub fn left(&self, membership: &MembershipState) -> Duration {
        let progress = *lock(&self.0);
        match membership.index() == Some(progress.membership) {
            true => UPGRADE_DELAY.saturating_sub(progress.time),
            false => UPGRADE_DELAY,
        }
    }

    /// Runs the countdown. Returns only if the disk fails.
    pub async fn run(
        &self,
        raft: &RaftHandle,
        store: &Store,
        clock: &dyn Clock,
    ) -> Result<(), StoreError> {
        *lock(&self.0) = store
            .value(PROGRESS_KEY)
            .and_then(|bytes| UpgradeProgress::decode(&bytes))
            .unwrap_or_default();
        let mut looked = clock.monotonic();
        let mut stored = *lock(&self.0);

        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            let now = clock.monotonic();
            let passed = now.saturating_sub(std::mem::replace(&mut looked, now));

            let members = raft.membership();
            let used = raft.machine().read_unsynchronized(|table| table.rules());
            // There is no index before the first membership, or after a restart until the server
            // learns what is committed.
            let Some(index) = members.index() else { continue };
            let newer = (members.rules() > Some(used)).then_some(index);
            let progress = lock(&self.0).after(passed, newer);

            // Store the progress before `left` can report it. Otherwise an operator could see a
            // countdown start, and a restart could then reset it.
            if progress.membership != stored.membership
                || progress.time >= stored.time + STORE_EVERY
            {
                store.put_value(PROGRESS_KEY, progress.encode()).await?;
                stored = progress;
            }
            *lock(&self.0) = progress;
        }
    }
}

impl UpgradeProgress {
    /// Advances the countdown by `passed`. `newer` is the membership's log index, if all its
    /// members support a newer version.
    fn after(self, passed: Duration, newer: Option<u64>) -> UpgradeProgress {
        match newer {
            None => UpgradeProgress::default(),
            Some(membership) if membership == self.membership => {
                UpgradeProgress { membership, time: self.time + passed }
            }
            Some(membership) => UpgradeProgress { membership, time: Duration::ZERO },
        }
    }

    fn encode(self) -> Bytes {
        [self.membership, self.time.as_millis() as u64].map(u64::to_be_bytes).concat().into()
    }

    /// Returns `None` for a malformed value, which restarts the countdown.
    fn decode(bytes: &[u8]) -> Option<UpgradeProgress> {
        let (membership, time) = bytes.split_first_chunk()?;
        let time = Duration::from_millis(u64::from_be_bytes(time.try_into().ok()?));
        Some(UpgradeProgress { membership: u64::from_be_bytes(*membership), time })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_membership_change_restarts_the_countdown() {
        const HOUR: Duration = Duration::from_secs(3_600);
        let progress = UpgradeProgress::default().after(HOUR, Some(7));
        assert_eq!(
            progress,
            UpgradeProgress { membership: 7, time: Duration::ZERO },
            "just started"
        );
        let progress = progress.after(20 * HOUR, Some(7));
        assert_eq!(
            UpgradeProgress::decode(&progress.encode()),
            Some(progress),
            "a restart keeps it"
        );
        assert_eq!(
            progress.after(HOUR, Some(9)),
            UpgradeProgress { membership: 9, time: Duration::ZERO }
        );
        assert_eq!(progress.after(HOUR, None), UpgradeProgress::default(), "no upgrade is pending");
    }
}
