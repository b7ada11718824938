//! Delays process exit until pending releases are confirmed, both when `main` returns and
//! on SIGTERM.
//!
//! Releases are sent by each client's background thread, the *keeper*. That thread dies with the
//! process, so an `atexit` handler waits until the cluster has confirmed every release. The handler
//! runs when `main` returns and in `std::process::exit`. It does not run after a fatal signal or an
//! abort, in which case the locks are freed when their leases expire. [`crate::stop_on_sigterm`]
//! enables a graceful exit on SIGTERM.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, TryLockError, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use crate::system::log::Log;
use crate::system::process::ProcessId;

/// The longest wait for pending releases. A reachable cluster responds within milliseconds, so
/// waiting longer does not help.
const EXIT_LIMIT: Duration = Duration::from_secs(1);

/// How often the exiting thread polls the keepers.
pub(crate) const PAUSE: Duration = Duration::from_millis(1);

/// The keepers of this process, plus any stale entries inherited from its parent in a fork.
static KEEPERS: Mutex<Keepers> = Mutex::new(Vec::new());

type Keepers = Vec<(ProcessId, Weak<ExitSignal>)>;

/// The stages that an exiting process waits for, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EndStage {
    /// No guard holds a lock anymore, and every request to mark a lock done has been confirmed or
    /// has timed out.
    Work = 1,
    /// The cluster has confirmed every release, and the log is written.
    Releases = 2,
}

/// Tells one keeper that the process is exiting, and lets that keeper report its progress.
#[derive(Debug, Default)]
pub(crate) struct ExitSignal {
    requested: Notify,
    /// The [`EndStage`] that the process is waiting for, or 0 if it is not exiting.
    asked: AtomicU8,
    /// The last stage that the keeper has completed.
    reported: AtomicU8,
    log: Log,
}

impl ExitSignal {
    /// Creates and registers the signal of a keeper that the process must wait for before exiting.
    pub(crate) fn registered(log: Log) -> Arc<ExitSignal> {
        static HANDLER: Once = Once::new();
        HANDLER.call_once(|| {
            // SAFETY: the handler takes no arguments and is linked into this binary. If
            // registration fails for lack of memory, the process simply exits without waiting.
            unsafe { libc::atexit(wait_for_releases) };
        });

        let signal = Arc::new(ExitSignal { log, ..ExitSignal::default() });
        if let Some(mut keepers) = keepers() {
            keepers.retain(|(_, keeper)| keeper.strong_count() > 0);
            keepers.push((ProcessId::current(), Arc::downgrade(&signal)));
        }
        signal
    }

    /// Resolves when the process starts waiting for a new stage. Cancel safe.
    pub(crate) async fn requested(&self) {
        self.requested.notified().await;
    }

    /// The stage that the process is waiting for, if it is exiting.
    pub(crate) fn asked(&self) -> Option<EndStage> {
        let asked = self.asked.load(Ordering::Relaxed);
        [EndStage::Work, EndStage::Releases].into_iter().find(|&stage| stage as u8 == asked)
    }

    /// Records that the keeper has completed `stage`. A keeper that exits reports the last stage.
    pub(crate) fn report(&self, stage: EndStage) {
        self.reported.fetch_max(stage as u8, Ordering::Relaxed);
    }

    /// Whether the keeper has completed `stage`. Notifies the keeper the first time that a stage
    /// is requested.
    fn has_done(&self, stage: EndStage) -> bool {
        if self.asked.fetch_max(stage as u8, Ordering::Relaxed) < stage as u8 {
            self.requested.notify_one();
        }
        self.reported.load(Ordering::Relaxed) >= stage as u8
            && (stage < EndStage::Releases || self.log.is_written())
    }
}

/// Locks the list of keepers, or returns `None` after [`EXIT_LIMIT`]. The mutex is only ever held
/// briefly, so a timeout means that this process was forked while another thread held it, and it
/// will never be unlocked.
fn keepers() -> Option<MutexGuard<'static, Keepers>> {
    for _ in 0..EXIT_LIMIT.as_millis() {
        match KEEPERS.try_lock() {
            Ok(keepers) => return Some(keepers),
            Err(TryLockError::Poisoned(poisoned)) => return Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => std::thread::sleep(PAUSE),
        }
    }
    None
}

/// Requests `stage` from all keepers of this process, including any started since the last call.
/// Returns whether all have completed it.
pub(crate) fn have_all_done(stage: EndStage) -> bool {
    let Some(keepers) = keepers() else { return true };
    let own = keepers.iter().filter(|(process, _)| *process == ProcessId::current());
    let own = own.filter_map(|(_, keeper)| keeper.upgrade());

    // Do not short-circuit, because every keeper must receive the request.
    let mut all_done = true;
    for keeper in own {
        if !keeper.has_done(stage) {
            all_done = false;
        }
    }
    all_done
}

/// The exit handler.
pub(crate) extern "C" fn wait_for_releases() {
    for _ in 0..EXIT_LIMIT.as_millis() {
        if have_all_done(EndStage::Releases) {
            return;
        }
        std::thread::sleep(PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_forked_while_the_keeper_list_is_locked_does_not_deadlock() {
        let locked = KEEPERS.lock().expect("the mutex is not poisoned");
        assert!(std::thread::spawn(|| keepers().is_none()).join().expect("no panic"));
        drop(locked);
        assert!(keepers().is_some());
    }
}
