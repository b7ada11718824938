//! A thread that signals lost locks if the keeper (the client's background thread) is stuck. At
//! DEBUG level, the keeper's HTTP/2 and gRPC libraries call the application's log subscriber, which
//! may block. This thread never logs.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::Thread;
use std::time::Duration;

use crate::session::lease::GuardCell;

/// The longest time between two checks. It is less than the shortest lease, so a lease that
/// `extend` shortens is still checked in time. Timers also stop while the machine is suspended, but
/// leases do not.
const CHECK_INTERVAL: Duration = Duration::from_millis(700);

/// How long after a deadline the watchdog acts. A working keeper signals first, because it can
/// explain the loss. A holder's deadline precedes the cluster's by at least 50 ms.
const GRACE: Duration = Duration::from_millis(20);

/// The locks that the thread has yet to take over, or `None` once the keeper has exited.
type NewLocks = Mutex<Option<Vec<Weak<GuardCell>>>>;

/// Owns the thread, which exits when this is dropped.
pub(crate) struct LeaseWatchdog(WatchdogHandle);

#[derive(Clone)]
pub(crate) struct WatchdogHandle {
    inbox: Arc<NewLocks>,
    thread: Thread,
}

impl LeaseWatchdog {
    pub(crate) fn start() -> io::Result<LeaseWatchdog> {
        let inbox = Arc::new(Mutex::new(Some(Vec::new())));
        let shared = inbox.clone();
        let thread = std::thread::Builder::new()
            .name("raftlock-watchdog".into())
            .spawn(move || run(&shared))?;
        Ok(LeaseWatchdog(WatchdogHandle { inbox, thread: thread.thread().clone() }))
    }

    pub(crate) fn handle(&self) -> WatchdogHandle {
        self.0.clone()
    }
}

impl Drop for LeaseWatchdog {
    fn drop(&mut self) {
        *locked(&self.0.inbox) = None;
        self.0.thread.unpark();
    }
}

impl WatchdogHandle {
    /// Watches a lock until it is lost or released. Only a lock whose loss signal is in use
    /// needs this.
    pub(crate) fn watch(&self, cell: &Arc<GuardCell>) {
        if let Some(cells) = &mut *locked(&self.inbox) {
            cells.push(Arc::downgrade(cell));
        }
        if cell.remaining().is_ok_and(|left| left < CHECK_INTERVAL) {
            self.thread.unpark();
        }
    }
}

fn run(inbox: &NewLocks) {
    let mut cells = Vec::new();
    loop {
        let Some(new) = locked(inbox).as_mut().map(std::mem::take) else { return };
        cells.extend(new);

        let mut pause = CHECK_INTERVAL;
        // `remaining` signals the loss if a deadline has passed.
        cells.retain(|cell| {
            let remaining = cell.upgrade().and_then(|cell| cell.remaining().ok());
            if let Some(remaining) = remaining {
                pause = pause.min(remaining);
            }
            remaining.is_some()
        });

        std::thread::park_timeout(if pause < CHECK_INTERVAL { pause + GRACE } else { pause });
    }
}

fn locked(inbox: &NewLocks) -> MutexGuard<'_, Option<Vec<Weak<GuardCell>>>> {
    inbox.lock().unwrap_or_else(PoisonError::into_inner)
}
