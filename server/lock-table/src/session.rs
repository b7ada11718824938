//! The records that the lock table stores and writes to snapshots: sessions, their lock requests,
//! and finished requests.
//!
//! A session is one lease. It belongs to a client on a stream, to a single unary `Lock` call, or to
//! a *done mark*, which keeps a lock unavailable after its work is finished. For example:
//!
//! ```text
//! session                                       its requests
//! 1 stream  owner web-1, lease until 31,000     ticket 1: holds a, token 7        ticket 2: queued for b
//! 2 stream  owner web-2, lease until 34,500     ticket 1: holds b and c, token 5
//! 3 unary   owner cron, lease until 90,000      holds backup, token 6: acquired by a `Lock` call
//! 4 done    owner web-1, lease until 86,400,000 holds report, token 4: a done mark
//! ```
//!
//! Times are cluster time in milliseconds. Session 1 expires at 31,000 unless its client renews it
//! first. Its expiry frees `a` and empties the queue of `b`. A ticket is the number of a request
//! within its session. When a request ends, the table keeps a *finished ticket* in order to respond
//! to retries, until the client acknowledges the response.
//!
//! The logic that operates on these records is in `table/tickets.rs`, `table/unary.rs` and
//! `table/grant.rs`.

use std::num::NonZeroU64;

use crate::limits::NAMES_PER_REQUEST_CEILING;
use crate::outcome::ReleaseCause;
use crate::types::{
    CallId, ClusterTime, LeaseVersion, LockMode, Metadata, Name, NameList, Owner, Rejection,
    RenewalNumber, RequestId, ScheduledRun, Secret, SessionId, Ticket, Token, Ttl, Wait,
};

/// The index of a principal's usage counters in `table/principals.rs`. Servers can assign different
/// indexes to the same principal. That must not make their tables unequal, so all values of this
/// type compare equal.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PrincipalId(u32);

impl PrincipalId {
    pub(crate) fn new(at: usize) -> PrincipalId {
        PrincipalId(at as u32)
    }

    pub(crate) fn at(self) -> usize {
        self.0 as usize
    }
}

impl PartialEq for PrincipalId {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// A session. It has one lease for all its locks.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Session {
    pub(crate) kind: SessionKind,
    pub(crate) owner: Owner,
    pub(crate) ttl: Ttl,
    /// The cluster time at which the lease expires.
    pub(crate) deadline: ClusterTime,
    /// The number of locks that the session holds or waits for, derived from its requests. Memory
    /// runs out long before this overflows.
    pub(crate) lock_count: u32,
    pub(crate) highest: HighestTicket,
    /// Set when the session is inserted into the table.
    pub(crate) principal: PrincipalId,
}

impl Session {
    /// Creates a session without locks. The table maintains `lock_count` and sets `principal`.
    pub(crate) fn new(kind: SessionKind, owner: Owner, ttl: Ttl, deadline: ClusterTime) -> Self {
        Session {
            kind,
            owner,
            ttl,
            deadline,
            lock_count: 0,
            highest: HighestTicket::default(),
            principal: PrincipalId::default(),
        }
    }

    /// When a stream session was last opened or renewed. Computed from the deadline, because every
    /// renewal starts a full lease.
    pub(crate) fn heard_at(&self) -> ClusterTime {
        ClusterTime::new(self.deadline.get().saturating_sub(self.ttl.get()))
    }

    /// How long the client has to confirm a grant (with a renewal or a retry) if one of its queued
    /// requests is granted at `now`.
    pub(crate) fn unconfirmed_ms(&self, now: ClusterTime) -> u64 {
        if now.since(self.heard_at()) > UNCONFIRMED_MS { ABSENT_MS } else { UNCONFIRMED_MS }
    }
}

/// An upper bound on a session's queued, held and finished tickets, so that a higher ticket is
/// known to be new without a lookup. Snapshots omit the bound, and a restore may compute a lower
/// one from the remaining tickets. That must not make two tables unequal, so all values of this
/// type compare equal.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HighestTicket(Ticket);

impl HighestTicket {
    pub(crate) fn raise(&mut self, ticket: Ticket) {
        self.0 = self.0.max(ticket);
    }

    pub(crate) fn is_below(self, ticket: Ticket) -> bool {
        self.0 < ticket
    }
}

impl PartialEq for HighestTicket {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum SessionKind {
    Stream(StreamSession),
    /// A single lock acquired by a unary call. It is looked up by its `UnaryKey` and has one
    /// request, under [`ONLY_TICKET`].
    Unary {
        name: Name,
        request_id: Option<RequestId>,
        /// The `Lock` call whose cancellation releases this lock. Set to [`CallId::NONE`] once a
        /// second `Lock` call or a `Renew` relies on the lock, so that canceling the first call no
        /// longer releases it.
        call: CallId,
        /// Changes with every response that grants or renews the lease: see `table/unary_lease.rs`.
        version: LeaseVersion,
        /// The sequence number of the last metadata update, or 0 if there was none.
        annotation: u64,
    },
    /// A done mark, which has no client. Its only request, under [`ONLY_TICKET`], holds the lock
    /// for the retention period.
    Done,
}

/// The ticket used by single-request sessions: unary locks and done marks.
pub(crate) const ONLY_TICKET: Ticket = Ticket::new(1);

/// The fields that only stream sessions have.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StreamSession {
    pub(crate) secret: Secret,
    /// The highest renewal number received.
    pub(crate) number: RenewalNumber,
    /// The client has received the response for every ticket below this one, except those that are
    /// still queued.
    pub(crate) acked: Ticket,
}

/// A request that is queued or held.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Request {
    pub(crate) session: SessionId,
    pub(crate) ticket: Ticket,
    pub(crate) names: Names,
    pub(crate) mode: LockMode,
    pub(crate) metadata: Metadata,
    pub(crate) arguments: ArgumentsHash,
    pub(crate) state: RequestState,
    /// Set if the request is a run of a periodic job. Carried over to the done mark.
    pub(crate) run: Option<Box<ScheduledRun>>,
}

/// Whether a request is held or queued. The `NonZeroU64` fields let this enum fit in three
/// machine words.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum RequestState {
    Held {
        token: NonZeroU64,
        /// When the request was granted, or when the lock was marked done.
        since: ClusterTime,
        /// The cluster time at which the hold ends even if its session is still alive.
        ///
        /// Set for a grant after a wait, because the client may have died meanwhile, and cleared
        /// once the client confirms the grant with a renewal or a retry. Also set if the hold
        /// was revoked.
        ends: Option<NonZeroU64>,
    },
    Queued {
        since: ClusterTime,
        wait_end: Option<NonZeroU64>,
    },
}

/// How long a session keeps a lock that was granted after a wait, if its client then neither renews
/// nor retries the request. Longer than an election, and longer than three renewal intervals of a
/// waiting SDK client.
pub(crate) const UNCONFIRMED_MS: u64 = 10_000;

/// Replaces [`UNCONFIRMED_MS`] for a client that is probably dead, because at the time of the grant
/// it has not renewed for longer than that. Each dead waiter in a queue blocks the lock for this
/// long in turn, so the time is short. It is still enough for a live client to confirm the grant.
pub(crate) const ABSENT_MS: u64 = 1_000;

impl RequestState {
    /// `ends` is set for a hold that ends even if its session is still alive.
    pub(crate) fn held(token: Token, since: ClusterTime, ends: Option<ClusterTime>) -> Self {
        Self::Held { token: above_0(token.get()), since, ends: ends.map(|at| above_0(at.get())) }
    }

    pub(crate) fn queued(since: ClusterTime, wait_end: Option<ClusterTime>) -> Self {
        Self::Queued { since, wait_end: wait_end.map(|at| above_0(at.get())) }
    }

    pub(crate) fn since(self) -> ClusterTime {
        let (Self::Held { since, .. } | Self::Queued { since, .. }) = self;
        since
    }

    /// When the wait or the hold ends.
    pub(crate) fn due(self) -> Option<ClusterTime> {
        let (Self::Held { ends: at, .. } | Self::Queued { wait_end: at, .. }) = self;
        at.map(|at| ClusterTime::new(at.get()))
    }

    pub(crate) fn token(self) -> Option<Token> {
        match self {
            Self::Held { token, .. } => Some(Token::new(token.get())),
            Self::Queued { .. } => None,
        }
    }

    pub(crate) fn is_queued(self) -> bool {
        matches!(self, Self::Queued { .. })
    }
}

/// Converts a fencing token or a deadline, neither of which is ever 0.
fn above_0(number: u64) -> NonZeroU64 {
    NonZeroU64::new(number).unwrap_or(NonZeroU64::MIN)
}

impl Request {
    pub(crate) fn token(&self) -> Option<Token> {
        self.state.token()
    }

    pub(crate) fn is_queued(&self) -> bool {
        self.state.is_queued()
    }
}

/// The record of a finished ticket. The table keeps it until the client acknowledges the ticket.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Finished {
    pub(crate) how: ReleaseCause,
    /// The arguments of the acquire; `None` if the ticket was canceled before its acquire arrived.
    pub(crate) arguments: Option<ArgumentsHash>,
}

/// The lock names of a request: at least one, no duplicates. A single name, the usual case, is
/// stored inline. More names are boxed, so that this type stays as small as one name.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Names {
    One(Name),
    Many(Box<NameList>),
}

impl Names {
    /// Validates a client's list of names. Fails if it is empty, exceeds the hard limit, or
    /// contains a duplicate.
    pub(crate) fn new(mut names: NameList) -> Result<Self, Rejection> {
        if names.is_empty() {
            return Err(Rejection::invalid("names", "must not be empty"));
        }
        if names.len() == 1 {
            return Ok(Self::One(names.remove(0)));
        }
        if names.len() as u64 > NAMES_PER_REQUEST_CEILING {
            let problem = format!(
                "must contain at most {NAMES_PER_REQUEST_CEILING} lock names, got {}",
                names.len()
            );
            return Err(Rejection::invalid("names", problem));
        }

        let mut sorted: Vec<&Name> = names.iter().collect();
        sorted.sort();
        match sorted.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => {
                Err(Rejection::invalid("names", format!("duplicate lock name {:?}", pair[0])))
            }
            None => Ok(Self::Many(Box::new(names))),
        }
    }

    pub(crate) fn as_slice(&self) -> &[Name] {
        match self {
            Self::One(name) => std::slice::from_ref(name),
            Self::Many(names) => names,
        }
    }

    pub(crate) fn as_mut_slice(&mut self) -> &mut [Name] {
        match self {
            Self::One(name) => std::slice::from_mut(name),
            Self::Many(names) => names,
        }
    }
}

/// A 64-bit FNV-1a hash of a request's arguments, which distinguishes a retry from a different
/// request with the same ticket. A client that crafts a collision harms only itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ArgumentsHash(NonZeroU64);

impl ArgumentsHash {
    /// Hashes the lock names, mode, metadata and wait of an acquire on a stream.
    pub(crate) fn of_ticket(
        names: &Names,
        mode: LockMode,
        metadata: &Metadata,
        wait: Wait,
    ) -> Self {
        let mut hash = Fnv::of(names, mode, metadata);
        match wait {
            Wait::None | Wait::Ms(0) => hash.number(0),
            Wait::Ms(ms) => {
                hash.number(1);
                hash.number(ms);
            }
            Wait::Forever => hash.number(2),
        }
        hash.finish()
    }

    /// Hashes the arguments of a unary call, except the TTL and wait, which a retry may change.
    pub(crate) fn of_unary(names: &Names, mode: LockMode, metadata: &Metadata) -> Self {
        Fnv::of(names, mode, metadata).finish()
    }

    pub(crate) fn get(self) -> u64 {
        self.0.get()
    }

    /// Restores a hash from a snapshot. Returns `None` for 0, which is not a valid hash.
    pub(crate) fn from_number(number: u64) -> Option<Self> {
        NonZeroU64::new(number).map(Self)
    }
}

pub(crate) struct Fnv(u64);

impl Fnv {
    const PRIME: u64 = 0x0000_0100_0000_01B3;

    /// Hashing `n` zero bytes multiplies the hash by `ZEROES[n]`.
    const ZEROES: [u64; 9] = {
        let mut powers = [1; 9];
        let mut count = 1;
        while count < powers.len() {
            powers[count] = Self::PRIME.wrapping_mul(powers[count - 1]);
            count += 1;
        }
        powers
    };

    const START: Self = Self(0xCBF2_9CE4_8422_2325);

    pub(crate) fn of_texts<const N: usize>(texts: [&[u8]; N]) -> u64 {
        let mut hash = Self::START;
        texts.into_iter().for_each(|text| hash.text(text));
        hash.0
    }

    fn of(names: &Names, mode: LockMode, metadata: &Metadata) -> Self {
        let mut hash = Self::START;
        hash.number(names.as_slice().len() as u64);
        for name in names.as_slice() {
            hash.text(name.as_bytes());
        }

        match mode {
            LockMode::Exclusive => hash.number(0),
            LockMode::Shared => hash.number(1),
            LockMode::Permits { permits, capacity } => {
                hash.number(2);
                hash.number(u64::from(permits));
                hash.number(u64::from(capacity));
            }
        }

        hash.number(metadata.iter().count() as u64);
        for (key, value) in metadata.iter() {
            hash.text(key.as_bytes());
            hash.text(value.as_bytes());
        }
        hash
    }

    fn bytes(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(Self::PRIME);
        }
    }

    /// Hashes a number as eight little-endian bytes. Most numbers are small, and one multiplication
    /// covers all their high zero bytes.
    fn number(&mut self, number: u64) {
        let len = (u64::BITS - number.leading_zeros()).div_ceil(8) as usize;
        self.bytes(&number.to_le_bytes()[..len]);
        self.0 = self.0.wrapping_mul(Self::ZEROES[8 - len]);
    }

    fn text(&mut self, text: &[u8]) {
        self.number(text.len() as u64);
        self.bytes(text);
    }

    fn finish(self) -> ArgumentsHash {
        ArgumentsHash(NonZeroU64::new(self.0).unwrap_or(NonZeroU64::MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Snapshots contain these hashes, so they must not change.
    #[test]
    fn a_number_hashes_like_its_eight_bytes() {
        for number in [0, 1, 255, 256, 65_536, u64::MAX >> 8, 1 << 56, u64::MAX] {
            let (mut quick, mut plain) = (Fnv(7), Fnv(7));
            quick.number(number);
            plain.bytes(&number.to_le_bytes());
            assert_eq!(quick.0, plain.0, "{number}");
        }
    }

    // Millions of these records are in memory, so they must not grow by accident.
    #[test]
    fn records_stay_small() {
        assert!(size_of::<Request>() <= 104);
        assert!(size_of::<Session>() <= 128);
        assert!(size_of::<Finished>() <= 16);
        assert!(size_of::<crate::lock::Lock>() <= 16);
        assert!(size_of::<crate::lock::HoldersAndWaiters>() <= 56);
    }
}
