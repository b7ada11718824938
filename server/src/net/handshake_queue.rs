//! Sheds TLS handshakes that have waited too long for a thread.
//!
//! Dedicated threads run the handshakes in FIFO order. Under sustained overload, each handshake
//! would reach a thread just before its timeout, and none would complete. Closing such a connection
//! before any cryptography costs almost nothing, so the queue moves fast enough for newer
//! handshakes to complete.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

/// The maximum time that a handshake may wait to start. A handshake must complete within 5 s, and
/// waits for a thread twice: once for each flight of messages from the client.
const WAIT_MAX: Duration = Duration::from_millis(1_500);

/// Shorter queues are never shed. If they are slow, the machine is busy with other work, and
/// shedding would not help.
const LENGTH_MIN: usize = 128;

/// Counts the handshakes that have not started: each holds a clone of this `Arc`.
#[derive(Default)]
pub struct HandshakeQueue(Arc<()>);

pub struct QueuedHandshake {
    queue: Arc<()>,
    since: Instant,
}

impl HandshakeQueue {
    pub fn join(&self) -> QueuedHandshake {
        QueuedHandshake { queue: self.0.clone(), since: Instant::now() }
    }
}

impl QueuedHandshake {
    /// Leaves the queue. An error means that the connection should be closed.
    pub fn start(self) -> io::Result<()> {
        if Arc::strong_count(&self.queue) > LENGTH_MIN && self.since.elapsed() > WAIT_MAX {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "too many TLS handshakes are waiting",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_old_handshakes_in_a_long_queue_are_shed() {
        let queue = HandshakeQueue::default();
        let mut old: Vec<_> = (0..1_000).map(|_| queue.join()).collect();
        assert!(old.remove(0).start().is_ok(), "a burst is served");
        tokio::time::advance(2 * WAIT_MAX).await;
        assert!(queue.join().start().is_ok());
        let started = old.into_iter().map(QueuedHandshake::start).filter(Result::is_ok).count();
        assert_eq!(started, LENGTH_MIN - 1);
    }
}
