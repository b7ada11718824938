//! Work that an application leaves to the SDK: `lead` and `once` run it while they hold the lock, and drop it when the lock is lost.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock::LockGuard;

use super::clients::Shared;
use super::lock;
use crate::history::{AcquireId, Answer, History, HoldId};

/// The work for one lock. `lead` runs a clone in each of its terms.
#[derive(Clone)]
pub(super) struct Errand {
    pub(super) shared: Shared,
    /// The process that does it.
    pub(super) client: String,
    pub(super) lock: String,
    /// The rate of its clock.
    pub(super) rate: f64,
    /// The acquire that the SDK makes now, and since when it may do so.
    acquire: Arc<Mutex<(AcquireId, Duration)>>,
    takes: Duration,
}

/// The belief of a client that it holds a lock: until its work is done, or is dropped before.
struct Belief {
    history: History,
    hold: HoldId,
    is_over: bool,
}

impl Errand {
    /// To be made just before the SDK gets it.
    pub(super) fn new(shared: Shared, client: &str, rate: f64, lock: &str, takes: Duration) -> Errand {
        let acquire = shared.history.asks(client, &[lock.to_owned()]);
        let acquire = Arc::new(Mutex::new((acquire, shared.history.now())));
        Errand { shared, client: client.to_owned(), lock: lock.to_owned(), rate, acquire, takes }
    }

    /// Does the work. The caller then releases the lock.
    pub(super) async fn run(self, guard: &LockGuard) -> HoldId {
        let (history, token) = (self.shared.history.clone(), guard.token().get());
        let asked = self.granted(token);
        let hold = history.granted(&self.client, &self.lock, token, asked);
        let mut belief = Belief { history: history.clone(), hold, is_over: false };
        self.shared.count("grants");
        history.promised(hold, guard.remaining().div_f64(self.rate));
        tokio::time::sleep(self.takes).await;
        self.shared.write(&self.lock, &self.client, token);
        belief.is_over = true;
        history.releasing(hold);
        hold
    }

    /// Records a grant. If the lock is lost, the SDK asks again, from now on at the earliest. Returns since when it may have asked for
    /// this grant.
    fn granted(&self, token: u64) -> Duration {
        let history = &self.shared.history;
        let next = (history.asks(&self.client, std::slice::from_ref(&self.lock)), history.now());
        let (acquire, asked) = std::mem::replace(&mut *lock(&self.acquire), next);
        history.answered(acquire, Answer::Granted(token));
        asked
    }

    /// The SDK does not ask for the lock any more. Returns since when it may have asked.
    pub(super) fn is_over(&self) -> Duration {
        let (acquire, asked) = *lock(&self.acquire);
        self.shared.history.answered(acquire, Answer::Refused);
        asked
    }
}

impl Drop for Belief {
    fn drop(&mut self) {
        if !self.is_over {
            self.history.lost(self.hold);
        }
    }
}
