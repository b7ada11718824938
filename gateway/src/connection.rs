//! Serves one Redis client: reads requests, starts their commands, and writes the replies in order.
//! Reading continues while commands run, so that the arrival time of each request is
//! recorded accurately.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use raftlock::environment::Connection;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::arrival::ArrivalClock;
use crate::cluster::PATIENCE;
use crate::inbox::{Inbox, RedisRequest};
use crate::outbox::Outbox;
use crate::rejection::Rejection;
use crate::resp::REQUEST_BYTES_MAX;
use crate::session::{Handled, KeyCommand, Session};
use crate::window::Window;

/// How long a client has for the TLS handshake, and then to authenticate.
pub const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);

/// The largest request before authentication: `HELLO` with a JWT.
const ANONYMOUS_REQUEST_BYTES_MAX: usize = raftlock::auth_token::TOKEN_BYTES_MAX + (2 << 10);

/// How long input is discarded after the last reply. Closing a socket with unread input resets it,
/// which can destroy that reply.
const LINGER: Duration = Duration::from_secs(1);

struct ClientLoop<'a> {
    session: Session,
    inbox: Inbox,
    /// The first request that has not started.
    waiting: Option<NextRequest>,
    window: Window,
    outbox: Outbox,
    anonymous_since: Option<Instant>,
    stop: &'a CancellationToken,
}

enum NextRequest {
    Concurrent(KeyCommand),
    /// A request such as `AUTH` or `SELECT`, which may change the connection's state. It waits
    /// until all earlier replies are written. `Err` is sent to the client, and then the connection
    /// is closed.
    Serial(Result<RedisRequest, Rejection>),
}

/// Serves one client until it disconnects or `stop` is canceled. A command that has started always
/// runs to completion.
///
/// A client may send a release and disconnect without waiting for the reply. That release must
/// still run. So after a write to the client fails, buffered commands keep starting for up to
/// [`PATIENCE`]. Only unsent acquires are canceled.
pub async fn serve(
    stream: Connection,
    clock: ArrivalClock,
    session: Session,
    stop: &CancellationToken,
) {
    let (input, output) = tokio::io::split(stream);
    let mut client = ClientLoop {
        inbox: Inbox::new(input, clock, session.order()),
        waiting: None,
        window: session.window(),
        outbox: Outbox::new(output),
        anonymous_since: None,
        session,
        stop,
    };
    client.run().await;

    let close = async {
        client.outbox.close().await;
        client.inbox.drain().await;
    };
    let _ = timeout(LINGER, close).await;
}

impl ClientLoop<'_> {
    async fn run(&mut self) {
        let mut stopped = pin!(self.stop.cancelled());
        loop {
            while self.is_open() && self.start_next().await {}

            let is_open = self.is_open();
            let is_idle = self.window.is_empty() && self.outbox.is_empty();
            if is_idle && (!is_open || self.inbox.has_ended()) {
                return;
            }

            let unwritable_until = self.outbox.failed_at.map(|since| since + PATIENCE);
            let idle_deadline =
                unwritable_until.or(self.anonymous_since.map(|since| since + HANDSHAKE_LIMIT));
            let can_reply = self.outbox.is_empty();
            // Poll the input first, so that an acquire notices if its client has already
            // disconnected.
            tokio::select! {
                biased;
                () = self.inbox.read() => {}
                is_written = self.outbox.flush(), if !can_reply => {
                    if !is_written {
                        self.session.hang_up();
                    }
                }
                results = poll_fn(|context| self.window.poll_results(context, can_reply)) => {
                    for result in results {
                        let reply = self.session.conclude(result);
                        self.outbox.push(&reply, self.session.protocol);
                    }
                }
                () = &mut stopped, if is_idle => {}
                // Close without an error, which a library would take for the reply to its
                // next command.
                () = self.session.reauth_overdue(), if is_idle => return,
                // This only wakes the loop, whose next iteration enforces the deadline.
                () = async { sleep_until(idle_deadline.expect("the precondition")).await },
                    if is_idle && idle_deadline.is_some() => {}
            }

            if self.inbox.has_ended() {
                self.session.hang_up();
            }
        }
    }

    /// Whether further commands may start.
    fn is_open(&self) -> bool {
        !self.session.is_over
            && !self.stop.is_cancelled()
            && self.outbox.failed_at.is_none_or(|since| since.elapsed() < PATIENCE)
    }

    /// Starts the next request. Returns false if there is none, or if it must wait.
    async fn start_next(&mut self) -> bool {
        match self.waiting.take().or_else(|| self.next_request()) {
            Some(NextRequest::Concurrent(command)) => match self.window.vacancy(&command.scope) {
                Some(vacancy) => self.session.start(command, &mut self.window, vacancy),
                None => self.waiting = Some(NextRequest::Concurrent(command)),
            },
            Some(NextRequest::Serial(request))
                if self.window.is_empty() && self.outbox.is_empty() =>
            {
                // Boxed, so that this large future does not increase the size of every
                // connection's task.
                Box::pin(self.execute_serial(request)).await;
                return true;
            }
            waiting @ Some(_) => self.waiting = waiting,
            None => return false,
        }
        self.waiting.is_none()
    }

    fn next_request(&mut self) -> Option<NextRequest> {
        let is_anonymous = !self.session.is_authenticated();
        self.anonymous_since =
            is_anonymous.then(|| self.anonymous_since.unwrap_or_else(Instant::now));

        let request = match self.anonymous_since {
            None => self.inbox.request(REQUEST_BYTES_MAX),
            Some(since) if since.elapsed() < HANDSHAKE_LIMIT => {
                self.inbox.request(ANONYMOUS_REQUEST_BYTES_MAX)
            }
            Some(_) => Err(Rejection::NoAuth(format!(
                "the client did not authenticate within {HANDSHAKE_LIMIT:?}"
            ))),
        };

        let request = request.transpose()?;
        let command = request.as_ref().ok().and_then(|request| self.session.key_command(request));
        Some(command.map_or(NextRequest::Serial(request), NextRequest::Concurrent))
    }

    async fn execute_serial(&mut self, request: Result<RedisRequest, Rejection>) {
        self.session.is_over = request.is_err();
        let execute = async {
            let handled = async { self.session.execute(&request?).await }.await;
            // A pipeline of commands that need no I/O must not monopolize the thread.
            tokio::task::yield_now().await;
            handled
        };

        match self.inbox.read_during(execute).await {
            Ok(Handled::Replied(reply)) => self.outbox.push(&reply, self.session.protocol),
            Ok(Handled::Prepared(command)) => self.waiting = Some(NextRequest::Concurrent(command)),
            Err(rejection) => {
                self.outbox.push(&self.session.reject(&rejection), self.session.protocol)
            }
        }

        if self.inbox.has_ended() {
            self.session.hang_up();
        }
    }
}
