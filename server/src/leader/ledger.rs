//! Enforces the `locks` and `memory` quotas of `auth/policy.rs`.
//!
//! Each principal with a quota has a *ledger* on the leader. A principal's usage is what the lock
//! table counts for it, plus two things that the ledger tracks: commands in flight (proposed but
//! not yet applied), and receipts.
//!
//! A *receipt* is a record that the table keeps of a finished request, in order to recognize
//! retries. A session's requests are numbered by *tickets*, and each leaves a receipt until the
//! client acknowledges its outcome. An `Unlock` whose request ID the table does not know leaves a
//! receipt too. Such an ID is called *stray*.
//!
//! - A command in flight reserves quota for the whole table record (a session, holder or waiter)
//!   that it could create. This includes retries, and acquires that look certain to fail, because
//!   the table may change before the command is applied.
//! - If a command's record is already stored or reserved, and the command does not enlarge it, the
//!   command is never rejected.
//! - Nothing here is replicated. A new leader counts receipts from zero.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use lock_table::{
    Command, Growth, MidBatchView, Name, Owner, RequestId, Secret, SessionId, TeamCounts, Ticket,
    Token,
};
use tokio::time::Instant;

use crate::auth::{AclFile, Operation, Principal, Quota};
use crate::responses::in_flight::InFlightGrowth;
use crate::responses::streams::Origin;
use crate::system::mutex::lock;
use crate::system::size::brief_bytes;

/// The lock table's memory estimate for a finished ticket or request ID.
const RECEIPT_BYTES: u64 = 64;

/// How long the lock table keeps a finished request ID.
const ID_KEPT: Duration = Duration::from_secs(60);

/// The maximum number of stray request IDs per principal within [`ID_KEPT`]: 1% of the IDs that the
/// lock table can keep.
const STRAY_IDS_MAX: usize = 10_000;

/// The limit for exact recounts. The fast quota check can overestimate, for example by counting a
/// retry in flight twice, so usage is recounted before a command is rejected. A recount scans the
/// principal's sessions and its requests in flight while the table is locked. Each scan is skipped
/// if it would cover more than this many entries.
const RECOUNTED_MAX: usize = 256;

/// How often the tickets of sessions that have ended are forgotten.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Returns a principal's usage of the lock table.
pub fn usage(table: MidBatchView<'_>, file: &AclFile, principal: &Principal) -> TeamCounts {
    match principal.is_anonymous() {
        true => table.all_but_named(&file.names),
        false => table.team(principal.name()),
    }
}

/// The rejection of a command that would exceed a quota.
pub struct OverQuota {
    pub principal: Arc<Principal>,
    pub problem: String,
}

/// The ledgers, keyed by principal name so that they survive a reload of the ACL file. Lock order:
/// the lock table, then this mutex.
#[derive(Default)]
pub struct Ledgers(Mutex<BTreeMap<String, Ledger>>);

impl Ledgers {
    /// Rejects a command that would take its principal past a quota. Otherwise reserves quota for
    /// it, and attaches the reservation to `origin`, the recipient of the command's outcome. The
    /// reservation ends when the returned `Origin` is dropped.
    ///
    /// A retry of a `Lock` is not rejected if its new metadata exceeds the quota. It is changed to
    /// keep the old metadata.
    pub fn admit(
        &self,
        table: MidBatchView<'_>,
        file: &AclFile,
        command: &mut Command,
        origin: Origin,
    ) -> Result<Origin, OverQuota> {
        let Some(principal) = limited_principal(table, file, command) else { return Ok(origin) };

        let mut ledgers = lock(&self.0);
        let ledger = match ledgers.get_mut(principal.name()) {
            Some(ledger) => ledger,
            None => ledgers.entry(principal.name().to_owned()).or_default(),
        };
        ledger.tidy(table);

        let mut claim = ledger.claim(table, command);
        if let Some(problem) = ledger.check(&Account { table, file, principal }, command, claim) {
            let earlier = ledger.in_flight(command).map(|earlier| &*earlier.command);
            let known = match earlier {
                Some(Command::UnaryLock { metadata, .. }) => Some(metadata.clone()),
                _ => table.stored(command).map(|(_, metadata)| metadata),
            };
            match (&mut *command, known) {
                (Command::UnaryLock { metadata, .. }, Some(known)) => *metadata = known,
                _ => return Err(OverQuota { principal: principal.clone(), problem }),
            }
            claim = ledger.claim(table, command);
        }

        ledger.note_receipts(principal, command, claim.adds_receipt);
        Ok(ledger.reserve(command, claim, origin))
    }

    /// Whether the command is a retry of a request that is in the lock table or in flight.
    pub fn is_repeat(
        &self,
        table: MidBatchView<'_>,
        file: Option<&AclFile>,
        command: &Command,
    ) -> bool {
        let is_in_flight = |principal: &Arc<Principal>| {
            lock(&self.0)
                .get(principal.name())
                .is_some_and(|ledger| ledger.in_flight(command).is_some())
        };
        table.is_repeat(command)
            || file
                .and_then(|file| limited_principal(table, file, command))
                .is_some_and(is_in_flight)
    }
}

/// The operation whose policy applies to a command, or `None` if the command does not affect
/// any ledger.
pub fn operation(command: &Command) -> Option<Operation> {
    match command {
        Command::Open { .. } => Some(Operation::OpenSession),
        Command::Acquire { .. } => Some(Operation::Acquire),
        Command::Annotate { .. } => Some(Operation::AnnotateGrant),
        Command::UnaryAnnotate { .. } => Some(Operation::Annotate),
        Command::Cancel { .. } => Some(Operation::Cancel),
        Command::Release { .. } => Some(Operation::Release),
        Command::UnaryLock { .. } => Some(Operation::Lock),
        Command::UnaryUnlock { .. } => Some(Operation::Unlock),
        _ => None,
    }
}

fn limited_principal<'a>(
    table: MidBatchView<'_>,
    file: &'a AclFile,
    command: &Command,
) -> Option<&'a Arc<Principal>> {
    file.principal_of(table.owner_of(command)?.as_str())
        .filter(|principal| principal.table().has_limits())
}

/// A command's session, ticket and `acked` field. With `acked`, the client acknowledges the
/// outcomes of all lower tickets.
fn tickets_of(command: &Command) -> Option<(SessionId, Ticket, Ticket)> {
    match command {
        Command::Acquire { session, ticket, acked, .. }
        | Command::Annotate { session, ticket, acked, .. }
        | Command::Cancel { session, ticket, acked }
        | Command::Release { session, ticket, acked, .. } => Some((*session, *ticket, *acked)),
        _ => None,
    }
}

/// Identifies the table record that a command affects. A retry has the same key as the
/// first attempt.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum RecordKey {
    Session(Secret),
    Ticket(SessionId, Ticket),
    Annotation(SessionId, Ticket),
    Unary(Owner, Name, Option<RequestId>),
    UnaryAnnotation(Name, Token),
}

impl RecordKey {
    fn of(command: &Command) -> Option<RecordKey> {
        match command {
            Command::Open { secret, .. } => Some(RecordKey::Session(*secret)),
            Command::Acquire { session, ticket, .. } | Command::Cancel { session, ticket, .. } => {
                Some(RecordKey::Ticket(*session, *ticket))
            }
            Command::Annotate { session, ticket, .. } => {
                Some(RecordKey::Annotation(*session, *ticket))
            }
            Command::UnaryAnnotate { name, token, .. } => {
                Some(RecordKey::UnaryAnnotation(name.clone(), *token))
            }
            Command::UnaryLock { owner, name, request_id, .. }
            | Command::UnaryUnlock { owner, name, request_id, .. } => {
                Some(RecordKey::Unary(owner.clone(), name.clone(), request_id.clone()))
            }
            _ => None,
        }
    }
}

/// The attempts of one request that have been proposed but not yet applied.
struct Attempts {
    /// The latest attempt. Boxed, because the map moves its values on every insert and removal.
    command: Box<Command>,
    /// The size of the largest attempt.
    size: Growth,
    /// Each attempt in flight holds a strong reference to this.
    reserved: Weak<InFlightGrowth>,
}

impl Attempts {
    fn are_in_flight(&self) -> bool {
        self.reserved.strong_count() > 0
    }
}

/// What a command may add to the lock table, given its earlier attempts.
#[derive(Clone, Copy)]
struct Claim {
    /// The size of the command's record, or of an earlier attempt in flight if that is larger.
    /// `None` if the command creates no record.
    size: Option<Growth>,
    /// The size of the largest earlier attempt in flight.
    earlier: Growth,
    adds_receipt: bool,
}

/// A principal, with the lock table and ACL file in which to look up its usage.
struct Account<'a> {
    table: MidBatchView<'a>,
    file: &'a AclFile,
    principal: &'a Principal,
}

#[derive(Default)]
struct Ledger {
    /// The total size of all attempts in flight.
    reserved: Arc<InFlightGrowth>,
    requests: BTreeMap<RecordKey, Attempts>,
    /// The number of commands until the next sweep of `requests`, chosen so that sweeping takes
    /// amortized constant time.
    sweep_in: usize,
    /// Tickets that their clients have not acknowledged. The table keeps a receipt for each one
    /// after it finishes.
    tickets: BTreeMap<SessionId, BTreeSet<Ticket>>,
    ticket_count: usize,
    tickets_swept: Option<Instant>,
    /// When each stray request ID was recorded, oldest first.
    stray_ids: VecDeque<Instant>,
}

impl Ledger {
    fn in_flight(&self, command: &Command) -> Option<&Attempts> {
        self.requests.get(&RecordKey::of(command)?).filter(|attempts| attempts.are_in_flight())
    }

    fn claim(&self, table: MidBatchView<'_>, command: &Command) -> Claim {
        let in_flight = self.in_flight(command);
        let earlier = in_flight.map(|attempts| attempts.size).unwrap_or_default();
        Claim {
            size: table.requested(command).map(|size| size.max(earlier)),
            earlier,
            adds_receipt: in_flight.is_none() && table.adds_receipt(command),
        }
    }

    /// Returns the error message if the command would exceed a quota.
    fn check(&mut self, account: &Account<'_>, command: &Command, claim: Claim) -> Option<String> {
        let Account { table, file, principal } = *account;
        let Claim { size, earlier, adds_receipt } = claim;

        let size = size.unwrap_or_default();
        let record = size - stored(table, command).max(earlier);
        let receipt = Growth { locks: 0, bytes: if adds_receipt { RECEIPT_BYTES } else { 0 } };

        let policy = operation(command)?.policy();
        let growth = record + receipt;
        let growth = Growth {
            locks: if policy.counts_toward(Quota::Locks) { growth.locks } else { 0 },
            bytes: if policy.counts_toward(Quota::Memory) { growth.bytes } else { 0 },
        };
        if growth == Growth::default() {
            return None;
        }

        if adds_receipt
            && matches!(command, Command::UnaryUnlock { .. })
            && self.stray_ids.len() >= STRAY_IDS_MAX
        {
            return Some(format!(
                "{principal} has reached its limit of {STRAY_IDS_MAX} Unlock calls per minute for unknown request IDs"
            ));
        }

        let counts = usage(table, file, principal);
        let used = |ledger: &Ledger| Growth {
            locks: counts.locks,
            bytes: counts.bytes + ledger.receipt_bytes(command),
        };
        let (in_flight, _) = self.reserved.reserve(Growth::default());
        let problem = over(principal, used(self), in_flight + growth, growth)?;

        if self.tickets.len() <= RECOUNTED_MAX {
            self.sweep_tickets(table);
        }
        if self.requests.len() > RECOUNTED_MAX {
            return Some(problem);
        }
        over(principal, used(self), self.recount(account, command, size) + receipt, growth)
    }

    /// How much this command and those in flight can grow the table. A command that replaces a
    /// record counts only with the extra size.
    fn recount(&self, account: &Account<'_>, command: &Command, size: Growth) -> Growth {
        let Account { table, file, principal } = *account;
        let own = RecordKey::of(command);
        let others = self
            .requests
            .iter()
            .filter(|(key, it)| it.are_in_flight() && Some(*key) != own.as_ref());
        let this = (command, size);

        let mut replaced = BTreeSet::new();
        let mut sum = Growth::default();
        for (command, size) in others.map(|(_, it)| (&*it.command, it.size)).chain([this]) {
            // The next run of a periodic job replaces the record that marks the previous run as
            // done, so only the difference counts.
            let mark = table.mark_to_succeed(command).filter(|(name, owner, _)| {
                file.principal_of(owner.as_str()).is_some_and(|of| of.name() == principal.name())
                    && replaced.insert(*name)
            });
            sum = sum + (size - mark.map_or_else(|| stored(table, command), |(.., mark)| mark));
        }
        sum
    }

    /// The memory used by receipts, without those of the tickets that this command acknowledges.
    /// Acknowledgements travel on commands, so if those receipts counted, a principal at its quota
    /// could never get the command admitted that frees them.
    fn receipt_bytes(&self, command: &Command) -> u64 {
        let acknowledged = tickets_of(command).and_then(|(session, _, acked)| {
            Some(self.tickets.get(&session)?.range(..acked).count())
        });
        (self.ticket_count - acknowledged.unwrap_or(0) + self.stray_ids.len()) as u64
            * RECEIPT_BYTES
    }

    fn note_receipts(&mut self, principal: &Principal, command: &Command, is_new: bool) {
        match tickets_of(command) {
            None if is_new => self.stray_ids.push_back(Instant::now()),
            None => {}
            Some(_) if principal.table().memory.is_none() => {}
            Some((session, ticket, acked)) => {
                let tickets = self.tickets.entry(session).or_default();
                self.ticket_count -= tickets.len();
                if is_new {
                    tickets.insert(ticket);
                }
                while tickets.first().is_some_and(|first| *first < acked) {
                    tickets.pop_first();
                }
                self.ticket_count += tickets.len();
            }
        }
    }

    fn reserve(&mut self, command: &Command, claim: Claim, origin: Origin) -> Origin {
        let Some(size) = claim.size else { return origin };
        let Some(key) = RecordKey::of(command) else { return origin };

        let entry = self.requests.entry(key);
        let own = match &entry {
            Entry::Occupied(earlier) => earlier.get().reserved.upgrade().unwrap_or_default(),
            Entry::Vacant(_) => Arc::default(),
        };
        let command = Box::new(command.clone());
        entry.insert_entry(Attempts { command, size, reserved: Arc::downgrade(&own) });

        let origin = Origin::Limited(Box::new(origin), own.reserve(size).1);
        Origin::Limited(Box::new(origin), self.reserved.reserve(size).1)
    }

    /// Removes expired request IDs, completed requests and the tickets of ended sessions.
    fn tidy(&mut self, table: MidBatchView<'_>) {
        while self.stray_ids.pop_front_if(|finished| finished.elapsed() >= ID_KEPT).is_some() {}

        if self.sweep_in == 0 {
            self.requests.retain(|_, attempts| attempts.are_in_flight());
            self.sweep_in = self.requests.len() / 4 + 16;
        }
        self.sweep_in -= 1;

        if self.tickets_swept.is_none_or(|swept| swept.elapsed() >= SWEEP_INTERVAL) {
            self.sweep_tickets(table);
        }
    }

    fn sweep_tickets(&mut self, table: MidBatchView<'_>) {
        self.tickets.retain(|session, tickets| !tickets.is_empty() && table.has_session(*session));
        self.ticket_count = self.tickets.values().map(BTreeSet::len).sum();
        self.tickets_swept = Some(Instant::now());
    }
}

fn stored(table: MidBatchView<'_>, command: &Command) -> Growth {
    table.stored(command).map(|(size, _)| size).unwrap_or_default()
}

/// Returns the error message if `used` plus `pending` exceeds a quota. `pending` is what all of the
/// principal's commands in flight may add, including the `growth` of the current command.
fn over(principal: &Principal, used: Growth, pending: Growth, growth: Growth) -> Option<String> {
    let table = principal.table();
    if let Some(max) = table.locks.map(NonZeroU64::get)
        && growth.locks > 0
        && used.locks + pending.locks > max
    {
        return Some(match used.locks {
            locks if locks >= max => {
                format!("{principal} has reached its lock quota: {locks} in use, limit {max}")
            }
            locks => {
                format!(
                    "the request would exceed the lock quota of {principal}: {locks} in use, limit {max}"
                )
            }
        });
    }

    let max = table.memory.map(|memory| memory.0)?;
    if used.bytes + pending.bytes <= max {
        return None;
    }
    Some(format!(
        "{principal} has reached its memory quota in the lock table: {} in use, limit {}",
        brief_bytes(used.bytes),
        brief_bytes(max)
    ))
}
