//! Lets synchronous code wait for the client.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

/// Blocks the current thread until a call completes, and returns its result. Works with every call
/// of this crate, and needs no runtime, because the client has its own thread.
///
/// ```
/// # use std::time::Duration;
/// # let client = raftlock_testing::Stub::new().client();
/// let guard = raftlock::block_on(client.lock("payment:42").wait(Duration::from_secs(5)))?;
/// assert!(guard.is_held());
/// drop(guard); // releases the lock in the background
/// # Ok::<_, raftlock::Error>(())
/// ```
///
/// **Inside a runtime, this stalls the thread's other tasks** until the call completes. If one of
/// them holds the lock, or drives a timer or socket that your work awaits, that never happens. In
/// async code, await the call, or block inside `spawn_blocking`.
pub fn block_on<F: IntoFuture>(call: F) -> F::Output {
    // The call may run the application's work. If that uses tokio's channels inside a tokio task,
    // it would wait for a budget that is refilled only when the task yields.
    let mut call = pin!(tokio::task::coop::unconstrained(call.into_future()));

    let wakeup = Arc::new(Wakeup { thread: thread::current(), is_due: AtomicBool::new(false) });
    let waker = Waker::from(wakeup.clone());
    loop {
        if let Poll::Ready(output) = call.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        while !wakeup.is_due.swap(false, Ordering::Acquire) {
            thread::park();
        }
    }
}

struct Wakeup {
    thread: Thread,
    /// The thread's own token is not enough, because blocking code in the call can consume it.
    is_due: AtomicBool,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.is_due.store(true, Ordering::Release);
        self.thread.unpark();
    }
}
