//! Runs blocking code under a lock, on another thread.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::LockGuard;
use crate::enclosing::Block;
use crate::error::Error;
use crate::session::hold::HoldEvent;
use crate::system::coop::on_any_executor;

impl LockGuard {
    /// Runs blocking `work` on tokio's blocking pool, or on a new thread if there is no tokio
    /// runtime. The lock stays held until `work` returns, even if the guard is released or dropped,
    /// the client is closed, or `main` returns. Only a done mark or a loss ends the hold sooner.
    ///
    /// A thread cannot be aborted, so `work` must check its cancellation token between steps. The
    /// token fires when the lock is lost, the client is closed, or this future is dropped. A panic
    /// in `work` propagates to the caller.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = raftlock_testing::Cluster::start(1).await;
    /// # let client = cluster.connect().await;
    /// # fn import_row(_: u32) -> std::io::Result<()> { Ok(()) }
    /// let guard = client.lock("import").await?;
    /// let import = guard.run_blocking(|stop| {
    ///     (0..500).take_while(|_| !stop.is_cancelled()).try_for_each(import_row)
    /// });
    /// import.await??; // the first `?` is for the lock, the second for `import_row`
    /// assert!(guard.is_held());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] as soon as the lock is lost or the client is closed. The thread may still be
    /// running. [`Error::System`] if the thread cannot be started, or [`Error::Stopped`] if the
    /// runtime shuts down before `work` starts.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future counts as a cancellation, as for [`run`](LockGuard::run). The lock delay
    /// starts after `work` returns.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(CancellationToken) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let waiting = async {
            let mut running = self.begin_work()?;
            let threads = self.threads.get_or_init(Arc::default).clone();
            let handle = self.handle.clone();
            let cell = self.cell.clone();
            let stop = self.cancellation_token();
            let _stops_on_drop = stop.clone().drop_guard();
            let span = tracing::Span::current();

            // Owns `running` and `threads`, so that the work has ended before the caller gets its
            // output and releases the lock.
            let run = move || {
                let _threads = threads;
                // A busy pool can start this after a loss or a cancellation.
                cell.check()?;
                if stop.is_cancelled() {
                    return Err(Error::Stopped);
                }
                let output =
                    Block::new(handle, cell).enclose_blocking(|| span.in_scope(|| work(stop)));
                running.complete().map(|()| output)
            };

            let (sender, output) = oneshot::channel();
            spawn(move || drop(sender.send(catch_unwind(AssertUnwindSafe(run)))))
                .map_err(|error| Error::System(Arc::new(error)))?;
            let output = on_any_executor(output).await.map_err(|_| Error::Stopped)?;
            output.unwrap_or_else(|panic| resume_unwind(panic))
        };

        self.run(waiting).await?
    }
}

/// Shared by a guard and its `run_blocking` threads. The last of them to drop it sends the release,
/// if one was requested.
#[derive(Default)]
pub(super) struct BlockingThreads {
    release: Mutex<Option<(LockGuard, oneshot::Sender<Releasing>)>>,
}

type Releasing = BoxFuture<'static, Result<(), Error>>;

impl BlockingThreads {
    pub(super) fn release_after(
        self: Arc<Self>,
        guard: LockGuard,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        // A thread may be waiting for other work, which stops only when signaled.
        guard.cell.apply(HoldEvent::CallbackCanceled);

        let (sender, releasing) = oneshot::channel();
        *self.release.lock().unwrap_or_else(PoisonError::into_inner) = Some((guard, sender));
        async { on_any_executor(releasing).await.expect("`drop` uses the sender").await }
    }
}

impl Drop for BlockingThreads {
    fn drop(&mut self) {
        let release = self.release.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Some((guard, sender)) = release.take() {
            // An error only means that nobody awaits the confirmation.
            let _ = sender.send(Box::pin(guard.release_now()));
        }
    }
}

/// Prefers tokio's pool, because a runtime waits for those threads when `main` returns.
fn spawn(task: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let Ok(runtime) = Handle::try_current() else {
        return std::thread::Builder::new().spawn(task).map(drop);
    };

    let task = Arc::new(Mutex::new(Some(task)));
    let take = move || task.lock().ok()?.take();
    let take_back = take.clone();
    let submit = || runtime.spawn_blocking(move || take().map(|task| task()));

    // tokio panics if it cannot start a thread. Before 1.55, it also leaves the task queued, where
    // it would keep the lock held.
    match catch_unwind(AssertUnwindSafe(submit)) {
        Err(_) if take_back().is_some() => {
            Err(io::Error::other("tokio cannot start a blocking thread"))
        }
        _ => Ok(()),
    }
}
