//! The threads that serve client connections. They keep socket I/O, TLS, HTTP and protobuf off the
//! thread that runs Raft.
//!
//! Each thread has a single-threaded tokio runtime, and a connection stays on its thread. Such a
//! runtime runs its tasks in FIFO order, which `api/middleware/pacing.rs` relies on. A server
//! without connection threads serves its clients on Raft's runtime.
//!
//! These threads run everything in `api` and `leader`, including the requests that followers
//! forward. They share three mutexes with Raft's thread, which has priority. Lock order: the lock
//! table, the streams, the proposal queue. A connection thread runs all of its ready requests
//! before it wakes the proposer, so that their commands share a batch.
//!
//! The simulation has no connection threads, so the process and chaos tests run with three threads.

use std::cell::RefCell;
use std::io;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::sync::{Notify, oneshot};

use super::mutex::lock;
use super::wakeups;

/// The maximum delay of [`notify_when_idle`] on a thread that never becomes idle. For comparison,
/// the leader deliberately delays renewals by up to 40 ms so that they share a log entry.
const DEFERRAL_MAX: Duration = Duration::from_millis(8);

/// The number of polls after which a busy thread checks tokio's global queue. A task lands in that
/// queue when another thread wakes it directly instead of through [`wakeups::batched`], as happens
/// for read requests. Each check takes only one task, so with tokio's default of 31 a task can wait
/// there for seconds under overload.
const REMOTE_WAKE_INTERVAL: u32 = 2;

/// How long `drop` waits for a thread to close its connections, so that a stuck thread cannot block
/// the shutdown.
const EXIT_LIMIT: Duration = Duration::from_secs(1);

thread_local! {
    /// Present on connection threads only.
    static DEFERRED: RefCell<Option<DeferredNotification>> = const { RefCell::new(None) };
}

struct DeferredNotification {
    pending: Option<Arc<Notify>>,
    /// Starts the timer for [`DEFERRAL_MAX`].
    began: Arc<Notify>,
}

/// Owns the threads. Dropping it cancels their tasks.
#[derive(Default)]
pub struct ConnectionThreads(Vec<ConnectionThread>);

struct ConnectionThread {
    runtime: Handle,
    /// The thread exits when this is dropped.
    stop: oneshot::Sender<!>,
    /// Disconnects when the thread has dropped its tasks. The mutex only makes it `Sync`.
    exited: Mutex<mpsc::Receiver<!>>,
}

impl ConnectionThreads {
    pub fn start(count: usize) -> io::Result<ConnectionThreads> {
        (0..count)
            .map(|_| ConnectionThread::start())
            .collect::<io::Result<_>>()
            .map(ConnectionThreads)
    }

    pub fn runtimes(&self) -> Vec<Handle> {
        self.0.iter().map(|thread| thread.runtime.clone()).collect()
    }
}

impl Drop for ConnectionThreads {
    /// Waits for the threads, because their tasks keep the store open, and the data directory may
    /// be reopened immediately.
    fn drop(&mut self) {
        let stop = |ConnectionThread { stop, exited, .. }| {
            drop(stop);
            exited
        };
        // Collect first, so that every thread is told to stop before the first wait.
        for exited in self.0.drain(..).map(stop).collect::<Vec<_>>() {
            if lock(&exited).recv_timeout(EXIT_LIMIT) == Err(mpsc::RecvTimeoutError::Timeout) {
                return;
            }
        }
    }
}

impl ConnectionThread {
    fn start() -> io::Result<ConnectionThread> {
        let (stop, stopped) = oneshot::channel();
        let (exits, exited) = mpsc::channel();
        let (started, runtime) = mpsc::sync_channel(1);

        // Build the runtime on the new thread. If it were built here and the spawn failed, it would
        // be dropped in an async context, which panics.
        std::thread::Builder::new().name("raftlock-conn".into()).spawn(move || {
            let _exits = exits;
            let mut builder = Builder::new_current_thread();
            builder
                .enable_all()
                .on_thread_park(notify_now)
                .global_queue_interval(REMOTE_WAKE_INTERVAL);
            match builder.build() {
                Ok(runtime) => {
                    let _ = started.send(Ok(runtime.handle().clone()));
                    runtime.block_on(run(stopped));
                    runtime.shutdown_background();
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;

        let runtime = runtime.recv().map_err(io::Error::other)??;
        Ok(ConnectionThread { runtime, stop, exited: Mutex::new(exited) })
    }
}

async fn run(stopped: oneshot::Receiver<!>) {
    let began = Arc::new(Notify::new());
    DEFERRED.set(Some(DeferredNotification { pending: None, began: began.clone() }));

    let limit_deferrals = async {
        loop {
            began.notified().await;
            tokio::time::sleep(DEFERRAL_MAX).await;
            notify_now();
        }
    };

    tokio::select! {
        _ = stopped => {}
        () = limit_deferrals => {}
        () = wakeups::deliver() => {}
    }
}

pub fn is_connection_thread() -> bool {
    DEFERRED.try_with(|deferred| deferred.borrow().is_some()).unwrap_or(false)
}

/// Wakes the task that batches commands into log entries. A connection thread first runs all of its
/// ready tasks, so that their commands share a batch. Notifying immediately would produce many tiny
/// batches, which cost more CPU time than the connection threads save. On any other thread, this
/// notifies immediately.
pub fn notify_when_idle(notify: &Arc<Notify>) {
    if !is_connection_thread() {
        return notify.notify_one();
    }
    DEFERRED.with_borrow_mut(|deferred| {
        let Some(DeferredNotification { pending, began }) = deferred else { return };
        match pending.replace(notify.clone()) {
            None => began.notify_one(),
            Some(other) if !Arc::ptr_eq(&other, notify) => other.notify_one(),
            Some(_) => {}
        }
    });
}

fn notify_now() {
    if let Some(notify) = DEFERRED.with_borrow_mut(|deferred| deferred.as_mut()?.pending.take()) {
        notify.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use raftlock_harness::cluster::soon;

    use super::*;

    #[test]
    fn a_busy_thread_promptly_polls_the_tasks_that_other_threads_wake() {
        let threads = ConnectionThreads::start(1).expect("a thread");
        let (runtime, (polled, polls)) = (threads.runtimes().remove(0), mpsc::channel());
        runtime.clone().spawn(async move {
            let spawn = |count, is_remote| {
                for polled in vec![polled.clone(); count] {
                    runtime.spawn(async move { polled.send(is_remote) });
                }
            };
            spawn(1_000, false);
            std::thread::scope(|scope| drop(scope.spawn(|| spawn(20, true))));
        });
        assert_eq!(polls.iter().take(50).filter(|is_remote| *is_remote).count(), 20);
    }

    #[tokio::test]
    async fn a_notification_is_deferred_and_arrives_even_if_the_thread_is_never_idle() {
        let (threads, notify) =
            (ConnectionThreads::start(1).expect("a thread"), Arc::new(Notify::new()));
        let runtime = &threads.runtimes()[0];
        runtime.spawn(async {
            loop {
                tokio::task::yield_now().await;
            }
        });
        let deferred = notify.clone();
        let is_early = runtime.spawn(async move {
            notify_when_idle(&deferred);
            deferred.notified().now_or_never().is_some()
        });
        assert!(!is_early.await.expect("the task ran"));
        soon("the notification", notify.notified()).await;
    }
}
