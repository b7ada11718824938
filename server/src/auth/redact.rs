//! Removes information about other holders from responses to a principal that lacks the `read`
//! permission. Such a principal can still get a response in two cases: it already held the lock, or
//! it lost the permission while it was waiting.

use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::ticket_outcome::Outcome;
use raftlock_proto::v1::{self, SessionResponse, TicketOutcome};

/// A unary response that can name another holder.
pub trait Redact {
    /// Removes that holder, unless `may_read` returns true.
    fn redact(&mut self, may_read: impl FnOnce() -> bool);
}

/// Truncates a message at its first colon, after which the holder is described.
fn without_details(message: &mut String) {
    message.truncate(message.find(':').unwrap_or(message.len()));
}

impl Redact for v1::LockResponse {
    fn redact(&mut self, may_read: impl FnOnce() -> bool) {
        if !self.success && !self.holder.is_empty() && !may_read() {
            without_details(&mut self.message);
            let message = std::mem::take(&mut self.message);
            *self = v1::LockResponse { message, done: self.done, ..Default::default() };
        }
    }
}

impl Redact for v1::UnlockResponse {
    fn redact(&mut self, may_read: impl FnOnce() -> bool) {
        if !self.success && !may_read() {
            without_details(&mut self.message);
        }
    }
}

impl Redact for v1::RenewResponse {
    fn redact(&mut self, may_read: impl FnOnce() -> bool) {
        if !self.success && self.revoked_by.is_empty() && !may_read() {
            without_details(&mut self.message);
        }
    }
}

/// Redacts the events of a session stream. `may_read` receives `None` if an event does not name
/// its lock.
pub fn events(response: &mut SessionResponse, may_read: impl Fn(Option<&str>) -> bool) {
    for event in &mut response.events {
        let Some(Event::Outcome(TicketOutcome { outcome: Some(outcome), .. })) = &mut event.event
        else {
            continue;
        };
        match outcome {
            Outcome::Refused(why) | Outcome::WaitEnded(why) if !may_read(Some(&why.name)) => {
                let name = std::mem::take(&mut why.name);
                *why =
                    v1::Contention { kind: why.kind, name, place: why.place, ..Default::default() };
            }
            Outcome::NotHolder(holder) if !may_read(None) => *holder = v1::NotHolder::default(),
            _ => {}
        }
    }
}
