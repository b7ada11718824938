//! A client's output: the replies that are being written.

use std::io::Cursor;
use std::time::Duration;

use raftlock::environment::Connection;
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::time::{Instant, timeout_at};

use crate::resp::{Protocol, Reply};

/// How long a client may leave replies unread once the socket's buffers are full.
const WRITE_LIMIT: Duration = Duration::from_secs(10);

pub struct Outbox {
    stream: WriteHalf<Connection>,
    /// The encoded replies, and the deadline for writing them.
    pending: Option<(Cursor<Vec<u8>>, Instant)>,
    /// When a write failed. Replies are discarded from then on.
    pub failed_at: Option<Instant>,
}

impl Outbox {
    pub fn new(stream: WriteHalf<Connection>) -> Outbox {
        Outbox { stream, pending: None, failed_at: None }
    }

    pub fn is_empty(&self) -> bool {
        self.pending.is_none()
    }

    pub fn push(&mut self, reply: &Reply, protocol: Protocol) {
        if self.failed_at.is_none() {
            let (bytes, _) = self
                .pending
                .get_or_insert_with(|| (Cursor::default(), Instant::now() + WRITE_LIMIT));
            reply.encode(protocol, bytes.get_mut());
        }
    }

    /// Empties the outbox, and returns whether the replies were written. Cancel safe.
    pub async fn flush(&mut self) -> bool {
        let Some((bytes, deadline)) = &mut self.pending else { return true };
        let write = async {
            self.stream.write_all_buf(bytes).await?;
            self.stream.flush().await
        };
        let is_written = matches!(timeout_at(*deadline, write).await, Ok(Ok(())));

        self.pending = None;
        self.failed_at = (!is_written).then(Instant::now);
        is_written
    }

    pub async fn close(&mut self) {
        let _ = self.stream.shutdown().await;
    }
}
