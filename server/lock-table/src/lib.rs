//! The lock table: the replicated state machine of RaftLock. It stores who holds each lock, who waits for it,
//! and when each lease ends.
//!
//! The lock table makes all decisions about locks. Its input is batches of commands with the time that
//! passed. Its output is outcomes and events. Nodes that apply the same batches have the same table.
//!
//! **Deterministic**: this crate reads no clock, disk, socket or random number, starts no task and writes no
//! log line. No order depends on a hash. Applying a command returns no error: "held by another" is an
//! outcome, and a command that cannot be executed gets a [`Rejection`]. No input causes a panic.
//!
//! # What always holds
//!
//! [`LockTable::check`] looks at each of these, and more; tests run it after every batch.
//!
//! - An exclusive lock has at most one holder. Shared holders share a lock with other shared holders only.
//!   The held permits of a lock never exceed the capacity that its newest holder names.
//! - Each grant gets a token that is higher than all tokens before it, of all locks.
//! - Waiters are served in the order in which they came. The oldest waiter of the table is blocked by holders
//!   only, so requests for several locks cannot deadlock, and no waiter starves.
//! - No request stays queued when it could be granted. A session whose lease has ended gets no lock.
//! - Cluster time advances only by the time in the batches. A lease ends when cluster time has advanced by
//!   its length since the last renewal, never before. No command takes a lock from its holder before the end of the lease that it
//!   has, except a revocation that says `at_once`.
//! - A unary renewal with an outdated [`LeaseVersion`] never shortens a lease.
//! - A ticket is executed at most once, even if its command arrives several times. A unary lock call with a
//!   request id gets no lock if it arrives after its unlock.
//!
//! # A batch
//!
//! [`LockTable::begin`] advances cluster time. Each call of [`LockTable::step`] does a bounded part of the rest:
//! first renewals, then expired leases and waits, then commands. When one of these releases locks, the waiters
//! get them before the next one starts. So the end of a session with a million locks takes many short steps.
//!
//! ```
//! use lock_table::*;
//!
//! // One batch, all its steps at once.
//! fn apply(table: &mut LockTable, dt_ms: u64, command: Option<Command>) -> Vec<Output> {
//!     let batch = Batch { commands: command.into_iter().collect(), ..Batch::new(dt_ms) };
//!     table.begin(batch).expect("made under the rules of this code");
//!     let mut out = Vec::new();
//!     while !table.step(1000, &mut out) {}
//!     out
//! }
//! let acquire = |session, ticket| Command::Acquire {
//!     session,
//!     ticket: Ticket::new(ticket),
//!     names: [Name::new("payment:42").unwrap()].into(),
//!     mode: LockMode::Exclusive,
//!     wait: Wait::Forever,
//!     metadata: Metadata::default(),
//!     acked: Ticket::new(0),
//!     schedule: None,
//! };
//!
//! // A cluster begins with its settings, a client with a session. Its lease is 10 s.
//! let mut table = LockTable::new();
//! let settings = Settings { limits: Limits::standard(), voters: 3 };
//! apply(&mut table, 0, Some(Command::Configure { settings, token_start: Token::new(100) }));
//! for (secret, owner) in [([1; 16], "ann"), ([2; 16], "bob")] {
//!     let open = Command::Open {
//!         secret: Secret::new(secret),
//!         owner: Owner::new(owner).unwrap(),
//!         ttl: Ttl::new(10_000),
//!         number: RenewalNumber::new(1),
//!     };
//!     apply(&mut table, 0, Some(open));
//! }
//! let (ann, bob) = (SessionId::new(1), SessionId::new(2));
//!
//! // Ann gets the lock, Bob waits for it.
//! apply(&mut table, 0, Some(acquire(ann, 1)));
//! apply(&mut table, 0, Some(acquire(bob, 1)));
//! let lock = table.get("payment:42", 10);
//! assert_eq!(lock.holders[0].owner.as_str(), "ann");
//! assert_eq!(lock.waiters[0].owner.as_str(), "bob");
//!
//! // Bob renews, Ann does not. When her lease has ended, the lock is his, under a higher token.
//! let renewal = Renewal { session: bob, number: RenewalNumber::new(2), ttl: None };
//! table.begin(Batch { renewals: vec![renewal], ..Batch::new(9_000) }).unwrap();
//! while !table.step(1000, &mut Vec::new()) {}
//! let out = apply(&mut table, 1_000, None);
//! assert_eq!(
//!     out,
//!     [
//!         Output::Event(Event::SessionEnded { session: ann, cause: EndCause::Expired }),
//!         Output::Event(Event::Granted {
//!             session: bob,
//!             ticket: Ticket::new(1),
//!             token: Token::new(102),
//!             remaining_ms: 9_000,
//!             renewal: None,
//!             waited_ms: 10_000,
//!         }),
//!     ]
//! );
//!
//! // He gives it back, and nothing is left of it.
//! let release = Command::Release {
//!     session: bob,
//!     ticket: Ticket::new(1),
//!     token: Token::new(102),
//!     acked: Ticket::new(2),
//!     keep: None,
//! };
//! apply(&mut table, 0, Some(release));
//! assert_eq!(table.counts().locks, 0);
//! table.check().unwrap();
//! ```
//!
//! # Where things are
//!
//! | what | where |
//! |---|---|
//! | commands and outcomes | `command.rs`, `outcome.rs`, `types.rs`, `limits.rs` |
//! | the table: the order inside a batch | `table/mod.rs` |
//! | what each command does | `table/`: `session_life.rs`, `tickets.rs` (streams), `unary.rs`, `unary_lease.rs`, `revoke.rs` |
//! | locks that stay closed after finished work | `table/done.rs` |
//! | whether a periodic job is due | `table/schedule.rs` |
//! | when a request is granted, and the work after a lock is released | `table/grant.rs` |
//! | reading | `table/`: `view.rs`, `waited_for.rs`, `teams.rs`, `changes.rs`, `ended.rs`, `check.rs` |
//! | reading in the middle of a batch | `table/mid_batch.rs` |
//! | how much memory it takes | `table/memory.rs` |
//! | a hash that is equal on all nodes | `table/fingerprint.rs` |
//! | snapshots | `table/`: `snapshot.rs`, `records.rs`, `restore.rs`; `cow.rs` |
//! | records and their indexes | `session.rs`, `finished_ids.rs`, `lock.rs`, `table/requests.rs` |
//! | encoding | `envelope.rs`, `fields.rs`, and the tables of fields in `command.rs` and `table/records.rs` |

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod command;
mod cow;
mod envelope;
mod fields;
mod finished_ids;
mod limits;
mod lock;
mod outcome;
mod session;
mod table;
mod types;

pub use command::{
    BATCH_BYTES_MAX, Batch, Command, JobSchedule, RULES_NEWEST, RULES_OF_LEASE_VERSIONS, RULES_OF_SCHEDULES,
    RULES_OF_TOKEN_FLOOR, RULES_OF_UNARY_ANNOTATIONS, RULES_OF_WAITS, RULES_OLDEST, Renewal, SEAL_BYTES_MAX,
};
pub use envelope::DecodeError;
pub use limits::{
    KEEP_MS_MAX, KEEP_MS_MIN, Limits, METADATA_BYTES_CEILING, NAMES_PER_REQUEST_CEILING, Settings,
    TICKET_WINDOW_CEILING,
};
pub use outcome::{Contention, ContentionKind, EndCause, Event, Outcome, Output, ReleaseCause, RevokedHold};
pub use table::{BatchInProgress, BeginError, LockTable, MidBatchView, Restore, TableCounts};
pub use table::{
    EarlyRun, EndedHold, Growth, HoldEnd, HolderView, LockLine, LockView, SessionView, TeamCounts,
    WaitedForPlace, WaiterView,
};
pub use types::{
    CallId, ClusterTime, LeaseVersion, LockMode, Metadata, NAME_BYTES_CEILING, Name, NameList,
    OWNER_BYTES_CEILING, Owner, REASON_BYTES_CEILING, REQUEST_ID_BYTES_CEILING, Rejection, RenewalNumber,
    RequestId, RevocationCause, RevokeReason, ScheduledRun, Secret, SessionId, Ticket, Token, Ttl, Wait,
};
