//! A client's sessions and their timers. A client may have thousands of sessions, one per lock with
//! `auto_renew(false)` or a maximum hold time, so handling an event must touch only the affected
//! sessions.
//!
//! The client's background thread (the keeper) runs an event loop, and each iteration examines only
//! the *awake* sessions. A session wakes when it is borrowed mutably, or at its *alarm*: the time
//! at which it next needs attention. At the end of the iteration, each awake session gets a new
//! alarm and goes back to sleep.

use std::collections::BTreeSet;
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::time::Instant;

use super::Slot;
use crate::net::cluster::ClusterUse;
use crate::session::ClientSession;
use crate::session::lease::Now;

/// All sessions are woken at least this often, to check their leases. Alarms alone would fire too
/// late after the machine was suspended, because tokio's timers stop during that time while leases
/// keep running.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Sessions {
    all: FxHashMap<Slot, Entry>,
    alarms: BTreeSet<(Instant, Slot)>,
    /// In no particular order.
    awake: Vec<Slot>,
    all_awake_at: Option<Instant>,
}

struct Entry {
    session: ClientSession,
    /// When to wake the session. May be early, but never late.
    alarm: Option<Instant>,
    is_awake: bool,
    _cluster_use: ClusterUse,
}

impl Entry {
    fn wake(&mut self, slot: Slot, awake: &mut Vec<Slot>) {
        if !std::mem::replace(&mut self.is_awake, true) {
            awake.push(slot);
        }
    }
}

impl Sessions {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// Iterates over all sessions, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &ClientSession> {
        self.all.values().map(|entry| &entry.session)
    }

    pub(super) fn get(&self, slot: Slot) -> Option<&ClientSession> {
        self.all.get(&slot).map(|entry| &entry.session)
    }

    /// Returns the session and marks it as awake.
    pub(super) fn get_mut(&mut self, slot: Slot) -> Option<&mut ClientSession> {
        let entry = self.all.get_mut(&slot)?;
        entry.wake(slot, &mut self.awake);
        Some(&mut entry.session)
    }

    /// Iterates over all sessions and marks them as awake.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ClientSession> {
        self.wake_all();
        self.all.values_mut().map(|entry| &mut entry.session)
    }

    pub(super) fn wake_all(&mut self) {
        for (slot, entry) in &mut self.all {
            entry.wake(*slot, &mut self.awake);
        }
    }

    pub(super) fn insert(&mut self, slot: Slot, session: ClientSession, cluster_use: ClusterUse) {
        let entry = Entry { session, alarm: None, is_awake: true, _cluster_use: cluster_use };
        self.all.insert(slot, entry);
        self.awake.push(slot);
    }

    /// A removed session's slot stays in `awake` until the end of the iteration.
    pub(super) fn remove(&mut self, slot: Slot) -> Option<ClientSession> {
        let Entry { session, alarm, .. } = self.all.remove(&slot)?;
        if let Some(at) = alarm {
            self.alarms.remove(&(at, slot));
        }
        Some(session)
    }

    /// Wakes the sessions that are due.
    pub(super) fn wake_due(&mut self, now: Now) {
        if self.all_awake_at.is_none_or(|at| now.at >= at + CLOCK_CHECK_INTERVAL) {
            self.all_awake_at = Some(now.at);
            self.wake_all();
        }

        for (_, slot) in self.alarms.extract_if(..=(now.at, Slot(u64::MAX)), |_| true) {
            let entry = self.all.get_mut(&slot).expect("a removed session has no alarm");
            entry.alarm = None;
            entry.wake(slot, &mut self.awake);
        }
    }

    /// The sessions that are currently awake, oldest first.
    pub(super) fn awake(&mut self) -> Vec<Slot> {
        self.awake.retain(|slot| self.all.contains_key(slot));
        self.awake.sort_unstable();
        self.awake.clone()
    }

    /// Whether any awake session matches the predicate.
    pub(super) fn any_awake(&self, predicate: impl Fn(&ClientSession) -> bool) -> bool {
        self.awake.iter().filter_map(|slot| self.get(*slot)).any(predicate)
    }

    /// Sets the alarms of all awake sessions and puts them back to sleep. Called at the end of each
    /// loop iteration.
    ///
    /// An alarm is never postponed. A busy session would move it with every request, whereas an
    /// alarm that is too early costs only a spurious wakeup.
    pub(super) fn put_to_sleep(&mut self, now: Now) {
        for slot in self.awake.drain(..) {
            let Some(entry) = self.all.get_mut(&slot) else { continue };
            entry.is_awake = false;

            if let Some(next) = entry.session.wakes_at(now)
                && entry.alarm.is_none_or(|alarm| next < alarm)
            {
                if let Some(later) = entry.alarm.replace(next) {
                    self.alarms.remove(&(later, slot));
                }
                self.alarms.insert((next, slot));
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
        let users = crate::net::cluster::Users::default();
        (1..=1_000).for_each(|slot| sessions.insert(Slot(slot), session(), users.add()));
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
