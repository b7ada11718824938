//! A client's sessions and their timers. A client may have thousands of sessions, one per lock with
//! `auto_renew(false)`, so handling an event must touch only the affected sessions.
//!
//! The client's background thread (the keeper) runs an event loop, and each iteration examines only
//! the *awake* sessions. A session wakes when it is borrowed mutably, or at its *alarm*: the time
//! at which it next needs attention. At the end of the iteration, each awake session gets a new
//! alarm and goes back to sleep.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::Slot;
use crate::session::ClientSession;
use crate::session::lease::Now;

/// All sessions are woken at least this often, to check their leases. Alarms alone would fire too
/// late after the machine was suspended, because tokio's timers stop during that time while leases
/// keep running.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Sessions {
    /// Every session, with its alarm.
    all: BTreeMap<Slot, (ClientSession, Option<Instant>)>,
    alarms: BTreeSet<(Instant, Slot)>,
    awake: BTreeSet<Slot>,
    all_awake_at: Option<Instant>,
}

impl Sessions {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ClientSession> {
        self.all.values().map(|(session, _)| session)
    }

    pub(super) fn get(&self, slot: Slot) -> Option<&ClientSession> {
        self.all.get(&slot).map(|(session, _)| session)
    }

    /// Returns the session and marks it as awake.
    pub(super) fn get_mut(&mut self, slot: Slot) -> Option<&mut ClientSession> {
        let (session, _) = self.all.get_mut(&slot)?;
        self.awake.insert(slot);
        Some(session)
    }

    /// Iterates over all sessions and marks them as awake.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ClientSession> {
        self.wake_all();
        self.all.values_mut().map(|(session, _)| session)
    }

    pub(super) fn wake_all(&mut self) {
        self.awake.extend(self.all.keys());
    }

    pub(super) fn insert(&mut self, slot: Slot, session: ClientSession) {
        self.all.insert(slot, (session, None));
        self.awake.insert(slot);
    }

    pub(super) fn remove(&mut self, slot: Slot) -> Option<ClientSession> {
        self.awake.remove(&slot);
        let (session, alarm) = self.all.remove(&slot)?;
        if let Some(at) = alarm {
            self.alarms.remove(&(at, slot));
        }
        Some(session)
    }

    /// Wakes the sessions that are due.
    pub(super) fn wake_due(&mut self, now: Now) {
        if self.all_awake_at.is_none_or(|at| now.at >= at + CLOCK_CHECK_INTERVAL) {
            self.all_awake_at = Some(now.at);
            self.awake.extend(self.all.keys());
        }
        let due = self.alarms.iter().take_while(|(at, _)| *at <= now.at);
        self.awake.extend(due.map(|(_, slot)| *slot));
    }

    /// The sessions that are currently awake, oldest first.
    pub(super) fn awake(&self) -> Vec<Slot> {
        self.awake.iter().copied().collect()
    }

    /// Whether any awake session matches the predicate.
    pub(super) fn any_awake(&self, predicate: impl Fn(&ClientSession) -> bool) -> bool {
        self.awake.iter().any(|slot| predicate(&self.all[slot].0))
    }

    /// Sets the alarms of all awake sessions and puts them back to sleep. Called at the end of each
    /// loop iteration.
    pub(super) fn put_to_sleep(&mut self, now: Now) {
        for slot in std::mem::take(&mut self.awake) {
            let (session, alarm) = self.all.get_mut(&slot).expect("awake sessions exist");
            let next = session.wakes_at(now);
            let before = std::mem::replace(alarm, next);
            if before != next {
                if let Some(at) = before {
                    self.alarms.remove(&(at, slot));
                }
                if let Some(at) = next {
                    self.alarms.insert((at, slot));
                }
            }
        }
    }

    /// The time of the next alarm or the next check of the lease clock, whichever is earlier.
    pub(super) fn wakes_at(&self) -> Option<Instant> {
        let alarm = self.alarms.first().map(|(at, _)| *at);
        let clock_check = match self.all_awake_at {
            Some(at) if !self.is_empty() => Some(at + CLOCK_CHECK_INTERVAL),
            _ => None,
        };
        [alarm, clock_check].into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::session::LeaseUse;
    use crate::session::lease::BootTime;
    use crate::system::environment::LeaseClock;

    #[test]
    fn an_event_wakes_only_the_sessions_that_it_concerns() {
        let clock: LeaseClock = Arc::new(|| Duration::from_secs(500));
        let start = Instant::now();
        let now = |ms| Now { boot: BootTime::read(&clock), at: start + Duration::from_millis(ms) };
        let terms = Duration::from_secs(30).into();
        let session =
            || ClientSession::new(LeaseUse::Shared, terms, [7; 16], "me".into(), clock.clone(), 1);
        let mut sessions = Sessions::default();
        (1..=1_000).for_each(|slot| sessions.insert(Slot(slot), session()));
        sessions.wake_due(now(0));
        assert_eq!(sessions.awake().len(), 1_000);
        sessions.put_to_sleep(now(0));

        // Session 7 becomes idle, which sets an alarm for its idle timeout.
        sessions.get_mut(Slot(7)).expect("the session exists").is_unused(now(100));
        sessions.wake_due(now(100));
        assert_eq!(sessions.awake(), [Slot(7)]);
        sessions.put_to_sleep(now(100));
        assert_eq!(sessions.wakes_at(), Some(now(1_000).at), "the clock is checked");
        sessions.wake_due(now(999));
        assert_eq!(sessions.awake(), []);
        sessions.wake_due(now(1_000));
        assert_eq!(sessions.awake().len(), 1_000);
        sessions.put_to_sleep(now(1_000));
        sessions.wake_due(now(1_500));
        assert_eq!(sessions.awake(), []);
        assert!(sessions.remove(Slot(7)).is_some() && sessions.get(Slot(7)).is_none());
    }
}
