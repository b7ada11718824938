//! Decides when to replace a connection whose session stream works, but whose reads do not.
//!
//! A health check (`probe.rs`) cannot detect this, because every message on the session stream
//! postpones the check. The client keeps its stream until a new one is open. It then resumes all
//! sessions, which takes a commit, so replacements are rate limited.

use std::time::Duration;

use tokio::time::Instant;

use super::Keeper;
use crate::error::ServerFailure;
use crate::session::ClientSession;

/// How long a stream stays in use before it is replaced. The delay doubles with each replacement
/// that does not help, up to [`DELAY_MAX`].
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(8);

/// The minimum delay while a session is being opened, which a replacement would restart. It allows
/// for fsyncs of a second, and is shorter than the default timeout of a read.
const DELAY_WHILE_OPENING: Duration = Duration::from_secs(3);

/// The maximum number of locks and lock requests for which a resume always fits in one packet.
const SMALL_RESUME_LOCKS_MAX: usize = 16;

/// Why a connection must be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The connection accepts no new HTTP/2 streams, usually because a proxy has sent GOAWAY. A new
    /// connection to the same endpoint helps.
    NoNewStreams,
    /// The server is too far behind the leader to serve watches. Only another server helps.
    ServerBehind,
}

/// The replacement of the current stream's connection.
pub(super) struct Replacement {
    delay: Duration,
    request: Option<Request>,
}

/// Lasts until another stream is open, even if reads succeed in the meantime: they may have been
/// sent before the GOAWAY, and a server that is behind still forwards them.
struct Request {
    cause: Cause,
    failure: ServerFailure,
    is_dialing: bool,
}

impl Replacement {
    pub(super) fn new() -> Replacement {
        Replacement { delay: DELAY_MIN, request: None }
    }

    /// Asks for a new connection. `age` is how long the current stream has been open.
    pub(super) fn request(&mut self, cause: Cause, failure: ServerFailure, age: Duration) {
        match &mut self.request {
            None => {
                if age > DELAY_MAX {
                    self.delay = DELAY_MIN;
                }
                self.request = Some(Request { cause, failure, is_dialing: false });
            }
            // Without new streams, even a connection to the same server is an improvement.
            Some(request) if cause == Cause::NoNewStreams => request.cause = cause,
            Some(_) => {}
        }
    }

    /// Resets the backoff, unless another read has already failed on this connection.
    pub(super) fn on_read_succeeded(&mut self) {
        if self.request.is_none() {
            self.delay = DELAY_MIN;
        }
    }

    /// Starts the requested replacement, and returns the failure that caused it.
    pub(super) fn start(&mut self) -> Option<&ServerFailure> {
        let request = self.request.as_mut()?;
        request.is_dialing = true;
        self.delay = (2 * self.delay).min(DELAY_MAX);
        Some(&request.failure)
    }

    /// The cause of the replacement, once it has started.
    pub(super) fn dialing_for(&self) -> Option<Cause> {
        self.request.as_ref().filter(|request| request.is_dialing).map(|request| request.cause)
    }

    /// Drops the request, because another stream is in use. Returns the reason to report as a
    /// failover, if any. A GOAWAY is routine, and is not reported.
    pub(super) fn finish(&mut self) -> Option<String> {
        let request = self.request.take()?;
        (request.cause == Cause::ServerBehind).then_some(request.failure.reason)
    }
}

impl Keeper {
    /// When a requested replacement may start. `None` if there is none, or it must wait for
    /// an event.
    pub(super) fn replacement_due_at(&self) -> Option<Instant> {
        let replacement = &self.streams.replacement;
        let request = replacement.request.as_ref().filter(|request| !request.is_dialing)?;
        let opened = self.streams.current.as_ref()?.since;
        if self.sessions.is_empty() {
            return Some(opened + DELAY_MIN);
        }

        // A session cannot renew until its resume completes. If replacements kept interrupting the
        // resume, the lease would expire.
        if self.sessions.iter().any(|session| session.holds_locks() && !session.is_attached()) {
            return None;
        }
        if request.cause == Cause::ServerBehind && self.may_lose_resume() {
            return None;
        }

        if self.sessions.iter().all(ClientSession::is_attached) {
            Some(opened + replacement.delay)
        } else {
            Some(opened + replacement.delay.max(DELAY_WHILE_OPENING))
        }
    }

    /// Whether reconnecting could cost this client its locks. A server may be behind because its
    /// link drops large packets. Renewals then still succeed, but a large resume does not, and with
    /// one endpoint there may be no other server to resume on.
    fn may_lose_resume(&self) -> bool {
        // A read or a `connect` needs the stream itself, and is no part of a session.
        let mut locks = self.calls.values().filter(|call| !call.needs_stream());
        self.streams.endpoints.len() == 1 && locks.nth(SMALL_RESUME_LOCKS_MAX).is_some()
    }
}
