//! Passes the log lines of the keeper (the client's background thread) to `tracing` on a separate
//! thread. The application's subscriber may block, for example on a full pipe, and must not stop
//! renewals or loss signals.
//!
//! A warning about one call, such as a skipped job, is logged by the calling task, so that it has
//! the caller's span and subscriber.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::mpsc;
use tracing::Level;

use crate::system::environment::Executor;

/// The queue's capacity. It absorbs the debug lines of a large burst, but limits a blocked
/// subscriber's backlog to a few megabytes.
const LINES_MAX: usize = 16_384;

/// Like `tracing::event!`, but goes through a [`Log`]. The variables in brackets are references,
/// which a queued line copies.
///
/// A debug line that no subscriber wants is not worth queuing. It is still passed on, for the `log`
/// feature of `tracing`. The check avoids `enabled!`, which would call the subscriber.
macro_rules! log {
    ($log:expr, $level:ident, [$($borrowed:ident),*], $($line:tt)+) => {
        if tracing::Level::$level
            <= tracing::level_filters::LevelFilter::current()
                .max(tracing::level_filters::LevelFilter::INFO)
        {
            $(let $borrowed = $borrowed.to_owned();)*
            $log.write(
                tracing::Level::$level,
                move || tracing::event!(tracing::Level::$level, $($line)+)
            );
        } else {
            tracing::event!(tracing::Level::$level, $($line)+);
        }
    };
}
pub(crate) use log;

/// A client's log queue. The default has no queue and logs immediately, which keeps a simulation
/// deterministic.
#[derive(Clone, Debug, Default)]
pub(crate) struct Log {
    lines: Option<mpsc::Sender<Box<dyn FnOnce() + Send>>>,
    counts: Arc<LineCounts>,
}

#[derive(Debug, Default)]
struct LineCounts {
    unwritten: AtomicUsize,
    /// The lines that did not fit into the queue, and have not been reported yet.
    dropped: AtomicUsize,
}

impl Log {
    /// Starts the thread that writes the lines. The thread exits after the last clone is dropped.
    pub(crate) fn start(executor: &Executor) -> io::Result<Log> {
        let Executor::OwnThread = executor else { return Ok(Log::default()) };

        let (sender, mut lines) = mpsc::channel(LINES_MAX);
        let log = Log { lines: Some(sender), counts: Arc::default() };
        let counts = log.counts.clone();

        std::thread::Builder::new().name("raftlock-log".into()).spawn(move || {
            while let Some(line) = lines.blocking_recv() {
                let _ = catch_unwind(AssertUnwindSafe(line));
                if lines.is_empty()
                    && let dropped @ 1.. = counts.dropped.swap(0, Ordering::Relaxed)
                {
                    tracing::warn!(
                        dropped,
                        "dropped log lines, because the subscriber is too slow"
                    );
                }
                counts.unwritten.fetch_sub(1, Ordering::Release);
            }
        })?;

        Ok(log)
    }

    /// Queues a line, or drops it if the queue is full. Debug lines may fill only half of the
    /// queue, so that they displace no warning.
    pub(crate) fn write(&self, level: Level, line: impl FnOnce() + Send + 'static) {
        let Some(lines) = &self.lines else { return line() };
        let has_room = level <= Level::INFO || lines.capacity() > LINES_MAX / 2;
        if has_room && let Ok(slot) = lines.try_reserve() {
            self.counts.unwritten.fetch_add(1, Ordering::Relaxed);
            slot.send(Box::new(line));
        } else {
            self.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_written(&self) -> bool {
        self.counts.unwritten.load(Ordering::Acquire) == 0
    }
}
