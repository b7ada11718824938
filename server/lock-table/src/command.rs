//! The content of a log entry, and its encoding: a batch of renewals and commands, plus the time
//! elapsed since the previous batch.
//!
//! Each batch specifies its state machine version (`rules` in the code), so every server applies it
//! identically or not at all. Decoding rejects malformed input with a [`DecodeError`]. Configurable
//! limits are checked later, when the batch is applied.
//!
//! Terms:
//! - The *proposer* is the leader's task that builds batches.
//! - *Cluster time* is the sum of the elapsed times of all batches. Leases are measured in it.
//! - A *session* is one lease that covers a client's locks. A *ticket* numbers a request within
//!   its session.
//! - A *unary lock* is acquired with a unary `Lock` call instead of on a stream, and has a session
//!   of its own.
//! - A *done mark* records that a lock's job has finished, so that no other client runs it again.

use std::ops::RangeInclusive;

use crate::envelope::{self, BATCH_FORMAT, DecodeError, invalid};
use crate::fields::{Field, Fields, message, messages, oneof};
use crate::limits::Settings;
use crate::types::{
    CallId, LeaseVersion, LockMode, Metadata, Name, NameList, Owner, RenewalNumber, RequestId,
    RevokeReason, ScheduledRun, Secret, SessionId, Ticket, Token, Ttl, Wait,
};

/// The oldest state machine version that this code can apply. A version defines what a batch does
/// to a table, so every behavior change needs a new version. Each batch specifies its version, so
/// old logs replay with identical results.
pub const RULES_OLDEST: u32 = 1;

/// The newest state machine version. `table/old_rules.rs` lists what the older ones lack.
///
/// Versions 1 to 3 are released and frozen: their outputs, snapshots and fingerprints (state
/// hashes) must never change.
pub const RULES_NEWEST: u32 = 3;

/// The state machine versions under which a leader serves requests. It upgrades a table of an older
/// version first, so older versions are needed only to apply entries that another leader wrote.
pub const RULES_SERVED: RangeInclusive<u32> = 3..=RULES_NEWEST;

/// Maximum size of an encoded batch. A larger one would delay replication to a slow follower for
/// longer than a heartbeat interval.
pub const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// The most bytes that [`Batch::seal`] adds: the format, the checksum, and five tagged varints of
/// up to ten bytes each.
pub const SEAL_BYTES_MAX: usize = 64;

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The state machine version under which the batch is applied; see [`RULES_OLDEST`].
    pub rules: u32,
    /// The proposer's ID for this batch. The lock table ignores it.
    pub stamp: u64,
    /// The cluster time elapsed since the previous batch, as measured and capped by the proposer.
    pub dt_ms: u64,
    /// The proposer's wall clock, as Unix time; 0 if unknown, as in old logs. It provides the
    /// timestamps for the lock history and for the runs of periodic jobs. No lease depends on it.
    pub wall_ms: u64,
    /// Whether the batch contains every renewal that the proposer had received. If not, cluster
    /// time does not advance, and no lease or wait expires in this batch. Otherwise a lease could
    /// expire although its renewal had reached the leader in time.
    pub renewals_complete: bool,
    /// The leases to renew.
    pub renewals: Vec<Renewal>,
    /// The commands, in execution order.
    pub commands: Vec<Command>,
}

impl Batch {
    /// Creates an empty batch with the newest state machine version.
    pub fn new(dt_ms: u64) -> Self {
        Self {
            rules: RULES_NEWEST,
            stamp: 0,
            dt_ms,
            wall_ms: 0,
            renewals_complete: true,
            renewals: Vec::new(),
            commands: Vec::new(),
        }
    }
}

/// Restarts a session's lease as of this batch. Has no effect on a held unary lock, which needs
/// [`Command::UnaryRenew`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// The session to renew.
    pub session: SessionId,
    /// The client's sequence number for this renewal. Any number renews the lease; the session
    /// stores the highest.
    pub number: RenewalNumber,
    /// A new TTL for this and all later renewals. It takes effect immediately, even if that
    /// shortens the lease, because the client asked for it.
    pub ttl: Option<Ttl>,
}

/// Makes a request one run of a periodic job. A retry keeps the schedule of the first attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobSchedule {
    /// The interval at which the job is scheduled. The table only stores it, for disaster recovery.
    pub period_ms: u64,
    /// The job is due if the last run started at least this long before this one.
    pub min_gap_ms: u64,
    /// How long ago the client started this run.
    pub elapsed_ms: u64,
}

/// A command to the lock table.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "fields named after their types")]
pub enum Command {
    /// Initializes the cluster. The lock table rejects all other commands until this one
    /// is applied.
    Configure {
        settings: Settings,
        /// The first grant gets the fencing token `token_start + 1`.
        token_start: Token,
    },
    /// Replaces the settings.
    SetSettings { settings: Settings },
    /// Creates a session, or renews the existing session with this secret.
    Open { secret: Secret, owner: Owner, ttl: Ttl, number: RenewalNumber },
    /// Ends a session.
    Close { session: SessionId },
    /// Acquires one or more locks atomically, with a single fencing token.
    Acquire {
        session: SessionId,
        ticket: Ticket,
        names: NameList,
        mode: LockMode,
        wait: Wait,
        metadata: Metadata,
        /// The client has received the response for every ticket below this one, except those that
        /// are still queued. It will not retry them, so the table can forget the finished ones. A
        /// lower value than before is ignored.
        acked: Ticket,
        schedule: Option<Box<JobSchedule>>,
    },
    /// Cancels the request with this ticket (its number within the session), whether it is queued,
    /// held or not yet seen.
    Cancel { session: SessionId, ticket: Ticket, acked: Ticket },
    /// Releases the locks of a ticket, if the token is current.
    Release {
        session: SessionId,
        ticket: Ticket,
        token: Token,
        acked: Ticket,
        /// Marks the lock done for this retention period. Until it ends, requests for the lock fail
        /// and report the done mark.
        keep: Option<Ttl>,
    },
    /// Replaces the metadata of the ticket's hold, if the token is current.
    Annotate { session: SessionId, ticket: Ticket, token: Token, metadata: Metadata, acked: Ticket },
    /// Acquires a lock for a unary call. The table creates a session for this single request.
    UnaryLock {
        owner: Owner,
        name: Name,
        request_id: Option<RequestId>,
        ttl: Ttl,
        /// 0: do not wait.
        wait_ms: u64,
        mode: LockMode,
        metadata: Metadata,
        call: CallId,
        schedule: Option<Box<JobSchedule>>,
    },
    /// Releases the lock or queue position of a `Lock` call that was canceled or timed out before
    /// its response. Has no effect if a later call has retried the request, because that call may
    /// have received the grant. If the request has a request ID and is still waiting, the
    /// most recent retry can be abandoned instead.
    UnaryAbandon { owner: Owner, name: Name, request_id: Option<RequestId>, call: CallId },
    /// Releases a unary lock and marks its request ID finished, so that a delayed duplicate of its
    /// [`Command::UnaryLock`] is rejected.
    UnaryUnlock {
        owner: Owner,
        name: Name,
        /// If set, only the lock acquired with this request ID is released.
        request_id: Option<RequestId>,
        /// If set, must match the holder's fencing token.
        token: Option<Token>,
        /// Marks the lock done, as in [`Command::Release`].
        keep: Option<Ttl>,
    },
    /// Renews the lease of a unary lock.
    UnaryRenew {
        owner: Owner,
        name: Name,
        /// If set, must match the holder's fencing token.
        token: Option<Token>,
        /// A new TTL, which may be shorter; `None` keeps the old one.
        ttl: Option<Ttl>,
        /// Instead of `ttl`: extends the lease and its TTL to at least this long, and never
        /// shortens either.
        at_least: Option<Ttl>,
        /// The newest lease version that the caller has received. If it is outdated, this renewal
        /// may be a delayed one, which must not shorten a newer lease. `ttl` then acts
        /// like `at_least`.
        version: LeaseVersion,
    },
    /// Revokes a hold: renewals no longer extend it, so it ends when the current lease expires, or
    /// earlier if the holder releases it. If the lock is marked done, clears the mark.
    Revoke {
        name: Name,
        /// Must match the holder's fencing token.
        token: Token,
        /// Ends the hold immediately. The holder may still be running, so only the fencing token
        /// protects the resource.
        at_once: bool,
        by: Owner,
        reason: Option<RevokeReason>,
    },
    /// Every later grant gets a fencing token above `floor`. Never lowers the tokens.
    RaiseTokenFloor { floor: Token },
    /// Replaces the metadata of a unary lock, if the token is current and the update's `number` is
    /// the highest so far.
    UnaryAnnotate { owner: Owner, name: Name, token: Token, metadata: Metadata, number: u64 },
}

// ------------------------------------------------------------------------------------ encoded form

messages! {
    Renewal { 1 session, 2 number, 3 ttl }
    JobSchedule { 1 period_ms, 2 min_gap_ms, 3 elapsed_ms }
    ScheduledRun { 1 period_ms, 2 min_gap_ms, 3 started_ms }
}

oneof! {
    Command {
        1 Configure { 1 settings, 2 token_start }
        3 Open { 1 secret, 2 owner, 3 ttl, 4 number }
        5 Acquire {
            1 session, 2 ticket, 3 names, 4 mode, 5..=6 wait, 7 metadata, 8 acked, 9 schedule
        }
        6 Cancel { 1 session, 2 ticket, 3 acked }
        7 Release { 1 session, 2 ticket, 3 token, 4 acked, 5 keep }
        8 UnaryLock {
            1 owner, 2 name, 3 request_id, 4 ttl, 5 wait_ms, 6 mode, 7 metadata, 8 call, 9 schedule
        }
        9 UnaryUnlock { 1 owner, 2 name, 3 request_id, 4 token, 5 keep }
        10 UnaryRenew { 1 owner, 2 name, 3 token, 4 ttl, 5 at_least, 6 version }
        11 UnaryAbandon { 1 owner, 2 name, 3 request_id, 4 call }
        12 Revoke { 1 name, 2 token, 3 at_once, 4 by, 5 reason }
        13 Annotate { 1 session, 2 ticket, 3 token, 4 metadata, 5 acked }
        14 RaiseTokenFloor { 1 floor }
        15 UnaryAnnotate { 1 owner, 2 name, 3 token, 4 metadata, 5 number }
        ; 2 SetSettings.settings
        ; 4 Close.session
    }
}

// The fields of a batch. Renewals and commands are written last.
const RULES: u32 = 1;
const STAMP: u32 = 2;
const DT_MS: u32 = 3;
const RENEWALS_COMPLETE: u32 = 4;
const RENEWAL: u32 = 5;
const COMMAND: u32 = 6;
const WALL_MS: u32 = 7;

/// The decoder preallocates space for at most this many commands. That covers a typical large
/// batch, and bounds what invalid input can allocate.
const RESERVED_MAX: usize = 4_096;

impl Batch {
    /// Encodes the batch, with a format byte and a checksum.
    pub fn encode(&self) -> Vec<u8> {
        let mut content = Vec::new();
        self.renewals.iter().for_each(|renewal| renewal.encode_into(&mut content));
        self.commands.iter().for_each(|command| command.encode_into(&mut content));
        self.seal(&content)
    }

    /// Encodes this batch using `content` instead of its own renewals and commands. `content` holds
    /// the output of [`Renewal::encode_into`], then that of [`Command::encode_into`]. The result is
    /// at most [`SEAL_BYTES_MAX`] bytes longer.
    pub fn seal(&self, content: &[u8]) -> Vec<u8> {
        envelope::seal(BATCH_FORMAT, SEAL_BYTES_MAX + content.len(), |out| {
            self.rules.put(out, RULES);
            self.stamp.put(out, STAMP);
            self.dt_ms.put(out, DT_MS);
            self.renewals_complete.put(out, RENEWALS_COMPLETE);
            self.wall_ms.put(out, WALL_MS);
            out.extend_from_slice(content);
        })
    }

    /// Reads what [`encode`](Self::encode) wrote.
    ///
    /// Fails on any other bytes, never panics, and allocates in proportion to the bytes given.
    pub fn decode(bytes: &[u8]) -> Result<Batch, DecodeError> {
        read_batch(envelope::open(BATCH_FORMAT, bytes)?)
    }
}

impl Renewal {
    /// Appends the renewal in the form that [`Batch::seal`] takes.
    pub fn encode_into(&self, content: &mut Vec<u8>) {
        self.write(content, RENEWAL);
    }
}

impl Command {
    /// Appends the command in the form that [`Batch::seal`] takes.
    pub fn encode_into(&self, content: &mut Vec<u8>) {
        message(content, COMMAND, |out| self.write(out, 0));
    }
}

fn read_batch(body: &[u8]) -> Result<Batch, DecodeError> {
    let mut batch = Batch { rules: 0, renewals_complete: false, ..Batch::new(0) };
    let mut fields = Fields(body);
    while let Some(value) = fields.next()? {
        match value.tag {
            RULES => batch.rules = u32::read(value, None)?,
            STAMP => batch.stamp = value.number()?,
            DT_MS => batch.dt_ms = value.number()?,
            WALL_MS => batch.wall_ms = value.number()?,
            RENEWALS_COMPLETE => batch.renewals_complete = value.number()? != 0,
            // The state machine version is the first field, so it has been read by now. If it is
            // unsupported, stop, so that the error names the version instead of some
            // unknown command.
            _ if !(RULES_OLDEST..=RULES_NEWEST).contains(&batch.rules) => break,
            RENEWAL => batch.renewals.push(Renewal::read(value, None)?),
            COMMAND => {
                if batch.commands.is_empty() {
                    batch.commands.reserve_exact(1 + count(fields.0, COMMAND)?.min(RESERVED_MAX));
                }

                let mut command = None;
                let mut variants = Fields(value.bytes()?);
                while let Some(variant) = variants.next()? {
                    command = Some(Command::read(variant, None)?);
                }
                batch.commands.push(command.ok_or(invalid("command"))?);
            }
            _ => {}
        }
    }

    match batch.rules {
        RULES_OLDEST..=RULES_NEWEST => Ok(batch),
        found => Err(DecodeError::UnknownRules { found }),
    }
}

/// The number of fields with this tag.
fn count(body: &[u8], tag: u32) -> Result<usize, DecodeError> {
    let mut count = 0;
    let mut fields = Fields(body);
    while let Some(value) = fields.next()? {
        count += usize::from(value.tag == tag);
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;

    fn name(text: &str) -> Name {
        Name::new(text).expect("a valid name")
    }

    fn owner() -> Owner {
        Owner::new("ann").expect("a valid owner")
    }

    fn unlock(request_id: Option<RequestId>, token: Option<Token>, keep: Option<Ttl>) -> Command {
        Command::UnaryUnlock { owner: owner(), name: name("a"), request_id, token, keep }
    }

    fn renew(
        token: Option<Token>,
        ttl: Option<Ttl>,
        at_least: Option<Ttl>,
        version: LeaseVersion,
    ) -> Command {
        Command::UnaryRenew { owner: owner(), name: name("a"), token, ttl, at_least, version }
    }

    /// A batch with the basic commands and their fields. [`extended_batch`] and [`version_3_batch`]
    /// cover later additions.
    fn batch() -> Batch {
        let (session, ticket, acked) = (SessionId::new(300), Ticket::new(7), Ticket::new(6));
        let metadata = |pairs: &[(&str, &str)]| {
            Metadata::new(
                pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect(),
            )
        };
        let settings = || Settings { limits: Limits::standard(), voters: 3 };
        let request_id = RequestId::new("r").ok();
        let token = Token::new(1 << 40);
        let acquire = |names: &[&str], mode, wait, metadata| Command::Acquire {
            session,
            ticket,
            names: names.iter().map(|text| name(text)).collect(),
            mode,
            wait,
            metadata,
            acked,
            schedule: None,
        };
        let long = "x".repeat(200);
        let exclusive = LockMode::Exclusive;
        Batch {
            stamp: u64::MAX,
            renewals: vec![
                Renewal { session, number: RenewalNumber::new(0), ttl: None },
                Renewal { session, number: RenewalNumber::new(9), ttl: Some(Ttl::new(0)) },
            ],
            commands: vec![
                Command::Configure { settings: settings(), token_start: token },
                Command::SetSettings { settings: settings() },
                Command::Open {
                    secret: Secret::new([5; 16]),
                    owner: owner(),
                    ttl: Ttl::new(30_000),
                    number: RenewalNumber::new(1),
                },
                Command::Close { session: SessionId::new(0) },
                acquire(&["a", &long], exclusive, Wait::None, metadata(&[])),
                acquire(&["a"], LockMode::Shared, Wait::Ms(0), metadata(&[("", ""), ("k", &long)])),
                acquire(
                    &["a"],
                    LockMode::Permits { permits: 2, capacity: 300 },
                    Wait::Forever,
                    metadata(&[]),
                ),
                Command::Cancel { session, ticket, acked },
                Command::Release { session, ticket, token, acked, keep: None },
                Command::UnaryLock {
                    owner: owner(),
                    name: name("a"),
                    request_id: request_id.clone(),
                    ttl: Ttl::new(1_000),
                    wait_ms: 5,
                    mode: LockMode::Shared,
                    metadata: metadata(&[("k", "v")]),
                    call: CallId::new(u64::MAX),
                    schedule: None,
                },
                Command::UnaryLock {
                    owner: owner(),
                    name: name("a"),
                    request_id: None,
                    ttl: Ttl::new(1_000),
                    wait_ms: 0,
                    mode: exclusive,
                    metadata: metadata(&[]),
                    call: CallId::new(0),
                    schedule: None,
                },
                Command::UnaryAbandon {
                    owner: owner(),
                    name: name("a"),
                    request_id: request_id.clone(),
                    call: CallId::new(7),
                },
                unlock(request_id, Some(token), None),
                unlock(None, None, None),
                renew(None, None, None, LeaseVersion::NONE),
                renew(Some(Token::new(0)), Some(Ttl::new(1_000)), None, LeaseVersion::NONE),
            ],
            rules: 1,
            ..Batch::new(150)
        }
    }

    /// Every release must be able to read the logs of all earlier releases, so these bytes must
    /// never change.
    #[test]
    fn the_encoding_never_changes() {
        let bytes = batch().encode();
        assert_eq!((bytes.len(), crc32c::crc32c(&bytes)), (848, 0xF47E_56C8));
        assert_eq!(Batch::decode(&bytes), Ok(batch()));
        let bytes = extended_batch().encode();
        assert_eq!((bytes.len(), crc32c::crc32c(&bytes)), (100, 0x84FB_EE80));
        assert_eq!(Batch::decode(&bytes), Ok(extended_batch()));
        let bytes = version_3_batch().encode();
        assert_eq!((bytes.len(), crc32c::crc32c(&bytes)), (57, 0xCE44_DDF1));
        assert_eq!(Batch::decode(&bytes), Ok(version_3_batch()));
    }

    /// Commands and fields added in state machine version 3.
    fn version_3_batch() -> Batch {
        let commands = vec![
            renew(None, Some(Ttl::new(1_000)), None, LeaseVersion::new(300)),
            renew(None, None, Some(Ttl::new(2_000)), LeaseVersion::NONE),
            Command::RaiseTokenFloor { floor: Token::new(1 << 50) },
        ];
        Batch { rules: 3, commands, ..Batch::new(1) }
    }

    /// A batch with revocations, done marks and a metadata update.
    fn extended_batch() -> Batch {
        let (session, ticket, token) = (SessionId::new(3), Ticket::new(4), Token::new(5));
        let (acked, keep) = (Ticket::new(2), Some(Ttl::new(1_000)));
        let metadata = Metadata::new([("k".to_owned(), "v".to_owned())].into());
        let reason = RevokeReason::new("stuck").ok();
        let revoke = |at_once, reason| Command::Revoke {
            name: name("a"),
            token,
            at_once,
            by: owner(),
            reason,
        };
        let commands = vec![
            Command::Release { session, ticket, token, acked, keep },
            unlock(None, Some(token), keep),
            Command::Annotate { session, ticket, token, metadata, acked },
            revoke(false, None),
            revoke(true, reason),
        ];
        Batch { rules: 1, commands, ..Batch::new(1) }
    }

    #[test]
    fn an_invalid_field_is_rejected_and_named_in_the_error() {
        let rejection = |write: &dyn Fn(&mut Vec<u8>)| {
            let mut content = Vec::new();
            message(&mut content, COMMAND, |out| write(out));
            let bytes = Batch::new(0).seal(&content);
            Batch::decode(&bytes).expect_err("rejected").to_string()
        };
        let bytes = |out: &mut Vec<u8>, tag, bytes: &[u8]| {
            prost::encoding::bytes::encode(tag, &bytes.to_vec(), out);
        };
        let acquire =
            |out: &mut Vec<u8>, write: &dyn Fn(&mut Vec<u8>)| message(out, 5, |out| write(out));
        for (text, write) in [
            ("command", &(|_: &mut Vec<u8>| {}) as &dyn Fn(&mut Vec<u8>)),
            ("Command", &|out| message(out, 99, |_| {})),
            ("name", &|out| acquire(out, &|out| bytes(out, 3, b"\xff"))),
            ("name", &|out| acquire(out, &|out| bytes(out, 3, b"\n"))),
            ("session", &|out| acquire(out, &|out| bytes(out, 1, b"text"))),
            ("wait", &|out| acquire(out, &|out| false.write(out, 6))),
            ("mode", &|out| acquire(out, &|out| message(out, 4, |_| {}))),
            ("secret", &|out| message(out, 3, |out| bytes(out, 1, b"short"))),
        ] {
            assert!(
                rejection(write).starts_with(&format!("invalid value for {text}")),
                "{text}: {}",
                rejection(write)
            );
        }
    }
}
