//! Inspects the *greeting*: the first bytes from the remote end of a connection. An HTTP/2 server
//! starts with a SETTINGS frame (RFC 9113, 3.4), whose contents tonic does not expose.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf, ReadHalf};
use tokio::sync::oneshot;
use tokio_util::sync::DropGuard;

use crate::system::environment::Connection;

/// How much of another protocol's greeting an error quotes: enough for its first line.
const TEXT_BYTES_MAX: usize = 60;

const FRAME_HEADER_BYTES: usize = 9;

/// The ID of `SETTINGS_MAX_CONCURRENT_STREAMS` (RFC 9113, 6.5.2).
const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];

type Greeting = io::Result<Vec<u8>>;

/// A reader that reports its greeting or its first error. An empty greeting means that the remote
/// end closed the connection.
pub(super) struct GreetedReads {
    reads: ReadHalf<Connection>,
    /// The bytes so far, until the greeting is complete.
    greeting: Option<(Vec<u8>, oneshot::Sender<Greeting>)>,
    pub bytes_received: Arc<AtomicU64>,
    /// Signals, when dropped, that the connection has closed.
    _ends: DropGuard,
}

impl GreetedReads {
    pub(super) fn new(
        reads: ReadHalf<Connection>,
        ends: DropGuard,
    ) -> (GreetedReads, oneshot::Receiver<Greeting>) {
        let (sender, receiver) = oneshot::channel();
        let greeting = Some((Vec::new(), sender));
        (GreetedReads { reads, greeting, bytes_received: Arc::default(), _ends: ends }, receiver)
    }
}

impl AsyncRead for GreetedReads {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = match std::task::ready!(Pin::new(&mut self.reads).poll_read(cx, buf)) {
            // The connection closed without a TLS `close_notify`. Treat that as EOF, because HTTP/2
            // detects truncation itself.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            read => read,
        };

        let received = &buf.filled()[before..];
        self.bytes_received.fetch_add(received.len() as u64, Ordering::Relaxed);

        let Some((mut greeting, sender)) = self.greeting.take() else { return Poll::Ready(read) };
        greeting.extend(received);

        let is_partial_frame = greeting.starts_with(&[0]) && settings(&greeting).is_none();
        if is_partial_frame && !received.is_empty() {
            self.greeting = Some((greeting, sender));
        } else {
            // The receiver may be gone.
            let _ = sender.send(read.map(|()| greeting));
        }
        Poll::Ready(Ok(()))
    }
}

/// Fails with a description of the remote end unless it speaks HTTP/2. A frame begins with a
/// three-byte length, and SETTINGS frames are short, so the first byte is 0.
pub(super) fn check(greeting: &[u8]) -> io::Result<()> {
    /// Content type of a TLS alert (RFC 8446, 5.1).
    const TLS_ALERT: u8 = 21;

    match greeting.first() {
        None => Err(io::Error::other(
            "connection closed immediately; this may be a load balancer with no healthy server",
        )),
        Some(0) => Ok(()),
        Some(&TLS_ALERT) => {
            let text = "the server requires TLS, but this client has no certificate directory";
            Err(io::Error::new(io::ErrorKind::InvalidData, text))
        }
        Some(_) => {
            let text = String::from_utf8_lossy(&greeting[..greeting.len().min(TEXT_BYTES_MAX)]);
            let line = text.lines().next().unwrap_or_default();
            let what = match line.starts_with("HTTP/1") {
                true => "reached a web server or a proxy without HTTP/2 (use a TCP or gRPC proxy)",
                false => "not a RaftLock server",
            };
            Err(io::Error::other(format!("{what}: received {line:?}")))
        }
    }
}

/// How many concurrent streams the remote end allows, if it has a limit.
pub(super) fn streams_max(greeting: &[u8]) -> Option<u32> {
    // Each setting is an ID of two bytes, and a value of four.
    let (settings, _) = settings(greeting)?.as_chunks::<6>();
    let limit = settings.iter().rfind(|setting| setting.starts_with(&MAX_CONCURRENT_STREAMS))?;
    Some(u32::from_be_bytes(*limit.last_chunk()?))
}

/// The payload of the first frame, once it is complete.
fn settings(greeting: &[u8]) -> Option<&[u8]> {
    let [0, high, low, ..] = *greeting else { return None };
    let length = usize::from(u16::from_be_bytes([high, low]));
    greeting.get(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + length)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[test]
    fn other_protocols_are_identified_by_their_first_bytes() {
        assert!(check(&[0, 0, 18, 4, 0, 0, 0, 0, 0]).is_ok());
        let error_for = |greeting: &[u8]| check(greeting).unwrap_err().to_string();
        assert!(
            error_for(b"SSH-2.0-OpenSSH_9.2\r\n").ends_with(r#"received "SSH-2.0-OpenSSH_9.2""#)
        );
        assert!(
            error_for(b"HTTP/1.1 400 Bad Request\r\nServer: x")
                .ends_with(r#"received "HTTP/1.1 400 Bad Request""#)
        );
        assert!(error_for(b"HTTP/1.1 400 Bad Request\r\n").contains("a proxy without HTTP/2"));
        assert!(error_for(b"").contains("load balancer"));
        assert!(
            error_for(b"\x1b[2J").ends_with(r#"received "\u{1b}[2J""#),
            "control characters are escaped"
        );
        assert!(error_for(&[21, 3, 1, 0, 2, 2, 70]).contains("TLS"));
    }

    #[tokio::test]
    async fn the_stream_limit_is_found_in_a_frame_that_arrives_in_pieces() {
        let frame = [0, 0, 12, 4, 0, 0, 0, 0, 0, 0, 4, 0, 1, 0, 0, 0, 3, 0, 0, 0, 100];
        let (ours, mut theirs) = tokio::io::duplex(1);
        let (reads, _writes) = tokio::io::split(Box::new(ours) as Connection);
        let (mut reads, greeting) = GreetedReads::new(reads, CancellationToken::new().drop_guard());

        let mut received = [0; 21];
        tokio::try_join!(theirs.write_all(&frame), reads.read_exact(&mut received)).unwrap();
        assert_eq!(streams_max(&greeting.await.unwrap().unwrap()), Some(100));
    }

    #[test]
    fn the_stream_limit_is_optional() {
        let next_frame = [0, 3, 0, 0, 0, 1];
        let greeting = [&[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 4, 0, 1, 0, 0][..], &next_frame].concat();
        assert_eq!(streams_max(&greeting), None);
    }
}
