//! The queue that carries lock events from the keeper (the client's background thread) to the
//! application's event hook, and the thread that calls the hook. If the queue is full, the keeper
//! drops events instead of waiting.
//!
//! The Python package reads these queues directly. Not part of the stable API.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::thread::ThreadId;
use std::{fmt, io};

use tokio::sync::mpsc::{self, error::TrySendError};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::LockEvent;
use crate::system::environment::Executor;
use crate::system::log::{Log, log};

/// The queue's capacity. It absorbs a burst of tens of thousands of locks, but limits a blocked
/// hook's backlog to a few megabytes.
const EVENTS_MAX: usize = 65_536;

/// Which events a queue gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventFilter {
    /// Every event.
    All,
    /// All events except `Acquired`, `Released` and `Failed`, which avoids any overhead on acquires
    /// and releases.
    Rare,
}

/// The keeper's side of a queue.
#[derive(Clone, Debug)]
pub struct EventSender {
    events: mpsc::Sender<LockEvent>,
    pub(crate) filter: EventFilter,
    dropped: Arc<AtomicU64>,
    /// Canceled when closing the client no longer has to wait for the receiver.
    pub(super) delivered: CancellationToken,
}

/// The hook's side of a queue. `Client::close` waits briefly for this to be dropped, so that the
/// hook gets the last events.
#[derive(Debug)]
pub struct EventReceiver {
    events: mpsc::Receiver<LockEvent>,
    dropped: Arc<AtomicU64>,
    delivered: CancellationToken,
}

/// Creates a queue.
pub fn event_queue(filter: EventFilter) -> (EventSender, EventReceiver) {
    let (sender, events) = mpsc::channel(EVENTS_MAX);
    let receiver =
        EventReceiver { events, dropped: Arc::default(), delivered: CancellationToken::new() };
    let dropped = receiver.dropped.clone();
    let delivered = receiver.delivered.clone();
    (EventSender { events: sender, filter, dropped, delivered }, receiver)
}

impl EventSender {
    pub(super) fn send(&self, event: LockEvent, log: &Log) {
        if let Err(TrySendError::Full(_)) = self.events.try_send(event) {
            let dropped = self.dropped.fetch_add(1, Ordering::Relaxed) + 1;
            // Warn at exponentially growing intervals, so that a blocked hook does not flood
            // the log.
            if dropped.is_power_of_two() {
                log!(
                    log,
                    WARN,
                    [],
                    dropped,
                    "dropping lock events, because the event hook is too slow"
                );
            }
        }
    }
}

impl EventReceiver {
    /// The next event, or `None` after the client's last one.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<LockEvent>> {
        self.events.poll_recv(cx)
    }

    /// The total number of events that did not fit into the queue.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Lets the client close without waiting for this receiver.
    pub fn detach(&self) {
        self.delivered.cancel();
    }
}

impl Drop for EventReceiver {
    fn drop(&mut self) {
        self.detach();
    }
}

/// The application's event hook.
#[derive(Clone)]
pub(crate) struct EventHook(pub Arc<dyn Fn(&LockEvent) + Send + Sync>);

impl EventHook {
    /// Starts the thread that calls the hook. It exits after the client's last event. A client that
    /// has no thread of its own gets a task instead, because paused time does not wait for threads.
    pub(crate) fn start(self, executor: &Executor) -> io::Result<(EventSender, HookThread)> {
        let (sender, mut receiver) = event_queue(EventFilter::All);
        let id = match executor {
            Executor::Given(spawn) => {
                spawn(Box::pin(async move {
                    while let Some(event) = poll_fn(|cx| receiver.poll(cx)).await {
                        self.call(&event);
                    }
                }));
                None
            }
            Executor::OwnThread => {
                let builder = std::thread::Builder::new().name("raftlock-events".into());
                let thread = builder.spawn(move || {
                    while let Some(event) = receiver.events.blocking_recv() {
                        self.call(&event);
                    }
                })?;
                Some(thread.thread().id())
            }
        };

        let thread = HookThread { id, delivered: sender.delivered.clone() };
        Ok((sender, thread))
    }

    fn call(&self, event: &LockEvent) {
        if catch_unwind(AssertUnwindSafe(|| (self.0)(event))).is_err() {
            warn!(event = event.kind(), "the event hook panicked");
        }
    }
}

impl fmt::Debug for EventHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EventHook")
    }
}

pub(crate) struct HookThread {
    /// `None` if the hook runs as a task.
    id: Option<ThreadId>,
    delivered: CancellationToken,
}

impl HookThread {
    /// If called on the hook's thread, lets the client close without waiting for the hook.
    /// `Client::close` normally waits for the hook to finish, so a hook that closes the client
    /// would be waiting for itself.
    pub(crate) fn detach_if_current(&self) {
        if Some(std::thread::current().id()) == self.id {
            self.delivered.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_and_counts_new_events() {
        let (sender, receiver) = event_queue(EventFilter::All);
        for _ in 0..EVENTS_MAX + 3 {
            sender
                .send(LockEvent::Skipped { name: String::new(), last_run: None }, &Log::default());
        }
        assert_eq!((receiver.events.len(), receiver.dropped()), (EVENTS_MAX, 3));
    }
}
