//! Executes a client's requests and writes the replies, one at a time. Reading continues meanwhile, so that each request has its own
//! arrival time.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftlock::environment::Connection;
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::arrival::ArrivalClock;
use crate::cluster::PATIENCE;
use crate::inbox::{Inbox, RedisRequest};
use crate::rejection::Rejection;
use crate::resp::{Protocol, REQUEST_BYTES_MAX, Reply};
use crate::session::Session;

/// How long a client has for the TLS handshake, and then to authenticate.
pub const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);

/// The largest request before authentication: `HELLO` with a JWT.
const ANONYMOUS_REQUEST_BYTES_MAX: usize = 10 << 10;

/// How long a client may leave a reply unread once the socket's buffers are full.
const WRITE_LIMIT: Duration = Duration::from_secs(10);

/// How long input is discarded after the last reply. Closing a socket with unread input resets it, which can destroy that reply.
const LINGER: Duration = Duration::from_secs(1);

/// Serves one client until it leaves, or until `stop`. A command that has started is always finished.
///
/// A client may send a release and close the connection without waiting. So buffered commands, except acquires, still start for
/// [`PATIENCE`] after a reply could not be written.
pub async fn serve(stream: Connection, clock: ArrivalClock, mut session: Session, stop: &CancellationToken) {
    let (input, mut output) = tokio::io::split(stream);
    let (mut inbox, has_hung_up) = (Inbox::new(input, clock), AtomicBool::new(false));
    let (mut stopped, mut anonymous_since) = (pin!(stop.cancelled()), None);
    let mut unwritable_since: Option<Instant> = None;
    while !session.is_over && unwritable_since.is_none_or(|since| since.elapsed() < PATIENCE) {
        anonymous_since = (!session.is_authenticated()).then(|| anonymous_since.unwrap_or_else(Instant::now));
        let request = tokio::select! {
            biased;
            () = &mut stopped => break,
            request = next_request(&mut inbox, anonymous_since) => request,
            () = std::future::ready(()), if unwritable_since.is_some() => return,
        };
        let Some(request) = request.transpose() else { return };
        let respond = pin!(async {
            let reply = match &request {
                Ok(request) => session.execute(request, &has_hung_up).await,
                Err(rejection) => {
                    session.is_over = true;
                    session.reject(rejection)
                }
            };
            if unwritable_since.is_none() && !send(&mut output, reply, session.protocol).await {
                unwritable_since = Some(Instant::now());
                has_hung_up.store(true, Ordering::Relaxed);
            }
            // A pipeline of commands that need no I/O must not keep the thread.
            tokio::task::yield_now().await;
        });
        inbox.read_during(&has_hung_up, respond).await;
    }
    let close = async {
        let _ = output.shutdown().await;
        inbox.drain().await;
    };
    let _ = timeout(LINGER, close).await;
}

/// Returns `None` if the client has closed the connection.
async fn next_request(
    inbox: &mut Inbox,
    anonymous_since: Option<Instant>,
) -> Result<Option<RedisRequest>, Rejection> {
    let Some(since) = anonymous_since else { return inbox.request(REQUEST_BYTES_MAX).await };
    let late = || Rejection::NoAuth(format!("the client did not authenticate within {HANDSHAKE_LIMIT:?}"));
    // A timeout never fires while requests keep coming.
    if since.elapsed() >= HANDSHAKE_LIMIT {
        return Err(late());
    }
    timeout_at(since + HANDSHAKE_LIMIT, inbox.request(ANONYMOUS_REQUEST_BYTES_MAX))
        .await
        .map_err(|_| late())?
}

/// Returns whether the reply was written.
async fn send(output: &mut WriteHalf<Connection>, reply: Reply, protocol: Protocol) -> bool {
    let mut bytes = Vec::new();
    reply.encode(protocol, &mut bytes);
    drop(reply);
    let write = async {
        output.write_all(&bytes).await?;
        output.flush().await
    };
    matches!(timeout(WRITE_LIMIT, write).await, Ok(Ok(())))
}
