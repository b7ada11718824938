//! The client side of the lease model: a holder that numbers its renewals, and decides by its own
//! clock whether it holds the lock. The lease belongs to the holder's *session*, which can still be
//! renewed after the lock is revoked.

use crate::{Lease, RENEWALS, Response, Rule, TTL};

/// The client that holds the lock at the beginning.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Holder {
    /// The send time of each renewal, indexed by its number. Renewal 0 was sent at time 0.
    sent: Vec<u8>,
    /// The highest renewal number that the cluster has confirmed.
    covered: u8,
    /// When the lease expires, as computed by the client.
    deadline: u8,
    /// When the lock ends, once the client knows of its revocation. The session may outlive
    /// the lock.
    revoked: Option<u8>,
}

impl Holder {
    /// Creates a holder whose first renewal was sent and confirmed at time 0.
    pub(crate) fn new() -> Holder {
        Holder { sent: vec![0], covered: 0, deadline: TTL, revoked: None }
    }

    /// Whether the client would act as the holder now.
    pub fn believes(&self, now: u8) -> bool {
        self.has_lease(now) && self.revoked.is_none_or(|end| now < end)
    }

    /// Whether the client believes that its session is alive. A real client opens a new session
    /// after losing its lease, but the model omits that.
    pub fn has_lease(&self, now: u8) -> bool {
        now < self.deadline
    }

    pub(crate) fn may_send(&self, now: u8) -> bool {
        self.has_lease(now) && self.sent.len() <= usize::from(RENEWALS)
    }

    pub(crate) fn send(&mut self, now: u8) -> u8 {
        self.sent.push(now);
        self.sent.len() as u8 - 1
    }

    /// Whether a revocation notice would change the holder's state.
    pub(crate) fn needs_notice(&self, now: u8) -> bool {
        self.has_lease(now) && self.revoked.is_none()
    }

    /// Handles a revocation notice. The lock ends at the client's current deadline, regardless of
    /// later renewals.
    pub(crate) fn notice(&mut self) {
        self.revoked.get_or_insert(self.deadline);
    }

    pub(crate) fn on_response(&mut self, protocol: Lease, now: u8, response: Response) {
        if response.after_revocation && protocol.has(Rule::RevocationFirst) {
            self.notice();
        }
        let covers = match protocol.has(Rule::RenewalNumber) {
            true => response.number,
            false => self.sent.len() as u8 - 1,
        };
        let from = match protocol.has(Rule::BeforeSend) {
            true => self.sent[usize::from(covers)],
            false => now,
        };
        if covers > self.covered {
            self.covered = covers;
            self.deadline = self.deadline.max(from + TTL);
        }
    }
}
