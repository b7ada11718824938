//! Writes to stderr from a separate thread. If stderr is closed or its pipe stays full, messages
//! are dropped, but no other thread blocks or fails.

use std::io::{self, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

/// The capacity of the queue, in messages: several minutes of a server's log, or about 200 KiB.
const WAITING_MAX: usize = 1_024;

/// How long [`flush`] waits for room in the queue, and then again for the queue to be written.
const FLUSH_LIMIT: Duration = Duration::from_secs(1);

/// How many times [`flush`] looks for room in the queue.
const FLUSH_TRIES: u32 = 100;

enum StderrJob {
    Text {
        /// How many messages were dropped just before this message, because the queue was full.
        lost: u64,
        text: Vec<u8>,
    },
    /// Acknowledged when all earlier messages are written.
    Flush(SyncSender<()>),
}

/// The number of messages dropped since a message was last queued.
static LOST: AtomicU64 = AtomicU64::new(0);

/// The writer thread's queue. The thread starts lazily, so that `run` can fork while it is still
/// single-threaded.
static JOBS: LazyLock<SyncSender<StderrJob>> = LazyLock::new(|| {
    let (jobs, waiting) = sync_channel(WAITING_MAX);
    // If the thread cannot start, the channel has no receiver, and all messages are dropped.
    let _ = std::thread::Builder::new().name("stderr".into()).spawn(move || write_all(&waiting));
    jobs
});

fn write_all(waiting: &Receiver<StderrJob>) {
    // `run` handles SIGTTOU. With `stty tostop`, a write from the background would raise that
    // signal and be retried forever.
    #[cfg(unix)]
    // SAFETY: all zeros is an empty set, which outlives the calls.
    unsafe {
        let mut blocked: libc::sigset_t = std::mem::zeroed();
        libc::sigaddset(&raw mut blocked, libc::SIGTTOU);
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const blocked, std::ptr::null_mut());
    }

    let mut stderr = io::stderr();
    for job in waiting {
        match job {
            StderrJob::Text { lost, text } => {
                if lost > 0 {
                    let _ = writeln!(
                        stderr,
                        "raftlock: dropped {lost} lines because stderr was not being read fast enough"
                    );
                }
                let _ = stderr.write_all(&text);
            }
            StderrJob::Flush(done) => drop(done.send(())),
        }
    }
}

/// Queues each write as one message. Never blocks and never fails.
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let lost = LOST.swap(0, Ordering::Relaxed);
        if JOBS.try_send(StderrJob::Text { lost, text: text.to_vec() }).is_err() {
            LOST.fetch_add(lost + 1, Ordering::Relaxed);
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits at most two seconds until the queue is written. Call this before the process exits.
pub fn flush() {
    // If nothing was written, do not start the thread.
    let Some(jobs) = LazyLock::get(&JOBS) else { return };

    let (done, is_done) = sync_channel(1);
    let mut job = StderrJob::Flush(done);
    for _ in 0..FLUSH_TRIES {
        match jobs.try_send(job) {
            Ok(()) => {
                let _ = is_done.recv_timeout(FLUSH_LIMIT);
                return;
            }
            Err(TrySendError::Full(again)) => job = again,
            Err(TrySendError::Disconnected(_)) => return,
        }
        std::thread::sleep(FLUSH_LIMIT / FLUSH_TRIES);
    }
}
