//! The work that simulated applications pass to the SDK's `lead` (leader election) and `once` (run
//! a job once). The SDK acquires the lock, runs the work, and cancels the work if the lock is lost.
//!
//! Every acquire must appear in the *history*, the record of client operations that is checked
//! after the run. The application cannot see when the SDK sends one. So this module always keeps
//! one acquire pending in the history, and completes it when the work starts.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock::LockGuard;

use super::clients::Shared;
use super::lock;
use crate::history::{AcquireId, AcquireOutcome, History, HoldId};

/// The work to do under one lock. `lead` runs a clone each time that it acquires the lock.
#[derive(Clone)]
pub(super) struct ManagedWork {
    pub(super) shared: Shared,
    /// The name of the client process that does the work.
    pub(super) client: String,
    pub(super) lock: String,
    /// The speed of the client's clock, relative to simulated time.
    pub(super) rate: f64,
    /// The SDK's current acquire, and the earliest time at which it can have been sent.
    acquire: Arc<Mutex<(AcquireId, Duration)>>,
    takes: Duration,
}

/// A hold whose work is in progress. If the SDK cancels the work, dropping this value records the
/// hold as lost.
struct ActiveHold {
    history: History,
    hold: HoldId,
    is_over: bool,
}

impl ManagedWork {
    /// Creates the work and records its first acquire. Call this just before passing the work to
    /// the SDK.
    pub(super) fn new(
        shared: Shared,
        client: &str,
        rate: f64,
        lock: &str,
        takes: Duration,
    ) -> ManagedWork {
        let acquire = shared.history.asks(client, &[lock.to_owned()]);
        let acquire = Arc::new(Mutex::new((acquire, shared.history.now())));
        ManagedWork {
            shared,
            client: client.to_owned(),
            lock: lock.to_owned(),
            rate,
            acquire,
            takes,
        }
    }

    /// Does the work. The caller then releases the lock.
    pub(super) async fn run(self, guard: &LockGuard) -> HoldId {
        let (history, token) = (self.shared.history.clone(), guard.token().get());
        let asked = self.granted(token);
        let hold = history.granted(&self.client, &self.lock, token, asked);
        let mut active = ActiveHold { history: history.clone(), hold, is_over: false };
        self.shared.count("grants");
        history.promised(hold, guard.remaining().div_f64(self.rate));
        tokio::time::sleep(self.takes).await;
        self.shared.write(&self.lock, &self.client, token);
        active.is_over = true;
        history.releasing(hold);
        hold
    }

    /// Records that the current acquire was granted, and returns the earliest time at which it can
    /// have been sent. Also records a new pending acquire, because the SDK reacquires the lock if
    /// it is lost.
    fn granted(&self, token: u64) -> Duration {
        let history = &self.shared.history;
        let next = (history.asks(&self.client, std::slice::from_ref(&self.lock)), history.now());
        let (acquire, asked) = std::mem::replace(&mut *lock(&self.acquire), next);
        history.responded(acquire, AcquireOutcome::Granted(token));
        asked
    }

    /// Records that the SDK has stopped acquiring the lock. Returns the earliest time at which its
    /// last acquire can have been sent.
    pub(super) fn is_over(&self) -> Duration {
        let (acquire, asked) = *lock(&self.acquire);
        self.shared.history.responded(acquire, AcquireOutcome::Rejected);
        asked
    }
}

impl Drop for ActiveHold {
    fn drop(&mut self) {
        if !self.is_over {
            self.history.lost(self.hold);
        }
    }
}
