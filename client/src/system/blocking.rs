//! Runs DNS lookups and file reads on separate threads, so that they cannot block lease renewals.
//!
//! This module replaces `tokio::task::spawn_blocking`, which panics if the process cannot start a
//! thread. The panic would kill the task that performs the lookup, and the client would wait
//! forever for that task's result. `run` returns an ordinary error instead, so the client can retry
//! once threads are available again.

use std::io;

use tokio::sync::{Semaphore, oneshot};

/// Limits how many threads can hang on an unresponsive name server or file system. Tokio's blocking
/// pool has the same limit.
static THREADS: Semaphore = Semaphore::const_new(512);

/// Runs `work` on a new thread. If the future is dropped, the work continues.
pub(crate) async fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let permit = THREADS
        .try_acquire()
        .map_err(|_| io::Error::other("too many lookups and file reads hang"))?;

    let (sender, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("raftlock-io".into()).spawn(move || {
        let _permit = permit;
        let _ = sender.send(work());
    });
    thread
        .map_err(|error| io::Error::new(error.kind(), format!("cannot start a thread: {error}")))?;

    result.await.map_err(io::Error::other)
}
