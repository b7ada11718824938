//! The cluster side of the lease model. One client (the holder) renews its lock, while another (the
//! waiter) waits for it. The leader collects renewals into a batch, then *closes* the batch and
//! proposes it. Committing it updates the replicated state.

use crate::{CLAMP, Lease, Response, Rule, TTL};

/// A batch that a leader has proposed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Batch {
    /// The real time at which the leader closed the batch to further renewals.
    closed: u8,
    /// How many ticks the batch adds to cluster time.
    dt: u8,
    /// The numbers of the holder's renewals in this batch.
    renewals: Vec<u8>,
    /// Whether the batch revokes the holder's lock.
    revokes: bool,
}

/// The maximum number of uncommitted batches.
const PROPOSED_MAX: usize = 2;

/// The leader, and the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cluster {
    /// How many leader changes may still happen.
    pub elections: u8,
    /// When the leader closed its last batch; `None` before its first.
    closed: Option<u8>,
    /// Renewals that the leader has received and not yet put into a batch.
    pub(crate) arrived: Vec<u8>,
    /// Batches that are closed but not committed, the oldest first.
    pub proposed: Vec<Batch>,
    /// Cluster time: the replicated clock that leases are measured against.
    time: u8,
    /// The holder's lease as (deadline in cluster time, start in real time). `None` once it
    /// has expired.
    lease: Option<(u8, u8)>,
    /// The value of `lease` when the lock was revoked. The lock ends with that lease. Later
    /// renewals extend only the holder's session, not the lock.
    revoked: Option<(u8, u8)>,
    /// The highest renewal number that has been applied.
    covered: u8,
    /// Whether the lock has been granted to the waiter.
    pub granted_to_waiter: bool,
    /// Whether the waiter got the lock before the holder's TTL had elapsed in real time.
    pub ended_early: bool,
}

impl Cluster {
    pub(crate) fn new() -> Cluster {
        Cluster {
            elections: 1,
            closed: None,
            arrived: Vec::new(),
            proposed: Vec::new(),
            time: 0,
            lease: Some((TTL, 0)),
            revoked: None,
            covered: 0,
            granted_to_waiter: false,
            ended_early: false,
        }
    }

    pub(crate) fn may_close(&self) -> bool {
        self.proposed.len() < PROPOSED_MAX
    }

    /// Whether the holder's lock was revoked.
    pub(crate) fn has_revoked(&self) -> bool {
        self.revoked.is_some()
    }

    /// Closes and proposes a batch. The clock is read after closing, so the batch contains every
    /// renewal that arrived before `now`.
    pub(crate) fn close(&mut self, protocol: Lease, now: u8, revokes: bool) {
        let renewals = std::mem::take(&mut self.arrived);
        let dt = match self.closed {
            None => 0,
            Some(before) => (now - before).min(CLAMP),
        };
        self.closed = Some(
            match (protocol.has(Rule::Reanchor) && protocol.has(Rule::TimeFromBatches), self.closed)
            {
                (false, Some(before)) => before + dt,
                _ => now,
            },
        );
        self.proposed.push(Batch { closed: now, dt, renewals, revokes });
    }

    /// Applies the oldest batch: first the elapsed time, then renewals, lease expiry, the
    /// revocation, and the grant to the waiter. Returns the response to the batch's renewals.
    pub(crate) fn commit(&mut self, protocol: Lease, now: u8) -> Option<Response> {
        let Batch { closed, dt, renewals, revokes } = self.proposed.remove(0);
        self.time += dt;
        let (mut end, mut since) = self.lease?;
        let after_revocation = self.has_revoked();
        if let Some(newest) = renewals.last() {
            (end, since) = (self.time + TTL, closed);
            self.covered = self.covered.max(*newest);
        }
        self.lease = (end > self.time).then_some((end, since));
        if revokes && self.lease.is_some() {
            let end = if protocol.has(Rule::RevokedKeepsLease) { end } else { self.time };
            self.revoked = Some((end, since));
        }
        let (end, since) = self.revoked.unwrap_or((end, since));
        if end <= self.time && !self.granted_to_waiter {
            self.granted_to_waiter = true;
            self.ended_early = now - since < TTL;
        }
        (!renewals.is_empty()).then_some(Response { number: self.covered, after_revocation })
    }

    /// Elects a new leader, which has no pending renewals and whose first batch does not advance
    /// cluster time. `survives` says whether the old leader's uncommitted batches stay in the log.
    pub(crate) fn elect(&mut self, protocol: Lease, now: u8, survives: bool) {
        self.elections -= 1;
        self.arrived.clear();
        let again = self.proposed.clone();
        if !survives {
            self.proposed.clear();
        }
        if !protocol.has(Rule::OneLeaderPerBatch) && survives {
            self.proposed.extend(again);
        }
        self.closed = (!protocol.has(Rule::TimeFromBatches)).then_some(now);
    }
}
