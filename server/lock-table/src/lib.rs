//! The lock table: RaftLock's replicated state machine. It stores each lock's holders and waiters,
//! and the deadline of each lease.
//!
//! The lock table makes every locking decision. Its input is batches of commands, each with the
//! elapsed time. Its output is outcomes and events. Servers that apply the same batches have
//! identical tables.
//!
//! **Deterministic**: this crate uses no clock, disk, socket or randomness, spawns no tasks and
//! does not log. No ordering depends on a hash. Applying a command never fails: a lock that is
//! already held is an ordinary outcome, and a command that cannot be executed gets a [`Rejection`].
//! No input causes a panic.
//!
//! # Invariants
//!
//! [`LockTable::check`] verifies the table's invariants. Tests run it after every batch.
//!
//! - An exclusive lock has at most one holder. Shared holders coexist only with other shared
//!   holders. Each request for a semaphore specifies a capacity, and the permits held never exceed
//!   the capacity that the newest holder specified.
//! - Each grant gets a higher fencing token than every earlier grant, across all locks.
//! - Waiters are served in FIFO order. A request for multiple locks joins all their queues
//!   together, and holds none of the locks while it waits. The oldest waiter in the table is
//!   therefore first in each of its queues, so waiters cannot deadlock each other or starve.
//! - No request stays queued when it could be granted. A session whose lease has expired is never
//!   granted a lock.
//! - Cluster time advances only by the elapsed time in the batches. A lease expires when cluster
//!   time has advanced by its TTL since the last renewal, never earlier. No command takes a lock
//!   from its holder before the current lease expires, except a revocation with `at_once`.
//! - A delayed `Renew` call never shortens a lease if its [`LeaseVersion`] shows that the lease has
//!   been renewed since.
//! - A ticket (a session's numbered request) is executed at most once, even if its command arrives
//!   several times. A unary `Lock` call with a request ID is not granted if it arrives after its
//!   own `Unlock`.
//!
//! # Applying a batch
//!
//! [`LockTable::begin`] advances cluster time. Each call to [`LockTable::step`] does a bounded part
//! of the remaining work: first renewals, then expired leases and waits, then commands. Locks
//! released by one of these are granted to waiters before the next one is processed. Even ending a
//! session with a million locks is split into short steps.
//!
//! ```
//! use lock_table::*;
//!
//! // Applies one batch to completion.
//! fn apply(table: &mut LockTable, dt_ms: u64, command: Option<Command>) -> Vec<Output> {
//!     let batch = Batch { commands: command.into_iter().collect(), ..Batch::new(dt_ms) };
//!     table.begin(batch).expect("a supported state machine version");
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
//! // Configure the cluster, then open a session with a 10 s lease for each client.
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
//! // Bob renews, but Ann does not. When her lease expires, he gets the lock with a higher
//! // fencing token.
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
//! // Bob releases the lock, which removes it from the table.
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
//! # Code map
//!
//! | Topic | Where |
//! |---|---|
//! | commands and outcomes | `command.rs`, `outcome.rs`, `types.rs`, `limits.rs` |
//! | the table, and the order in which a batch is applied | `table/mod.rs` |
//! | what each command does | `table/`: `session_life.rs`, `tickets.rs` (streams), `unary.rs`, `unary_lease.rs`, `revoke.rs` |
//! | done marks, which keep a lock unavailable after its work is finished | `table/done.rs` |
//! | whether a periodic job is due | `table/schedule.rs` |
//! | when a request is granted, and the work after a lock is released | `table/grant.rs` |
//! | reads | `table/`: `view.rs`, `waited_for.rs`, `running_jobs.rs`, `principals.rs`, `changes.rs`, `ended.rs`, `check.rs` |
//! | reads in the middle of a batch | `table/mid_batch.rs` |
//! | memory estimates | `table/memory.rs` |
//! | the state hash that servers compare | `table/fingerprint.rs` |
//! | snapshots | `table/`: `snapshot.rs`, `records.rs`, `restore.rs`; `cow.rs` |
//! | records and their indexes | `session.rs`, `finished_ids.rs`, `lock.rs`, `table/requests.rs` |
//! | encoding | `envelope.rs`, `fields.rs`, and the field lists in `command.rs` and `table/records.rs` |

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
    BATCH_BYTES_MAX, Batch, Command, JobSchedule, RULES_NEWEST, RULES_OLDEST, RULES_SERVED,
    Renewal, SEAL_BYTES_MAX,
};
pub use envelope::DecodeError;
pub use limits::{
    KEEP_MS_MAX, KEEP_MS_MIN, Limits, METADATA_BYTES_CEILING, NAMES_PER_REQUEST_CEILING, Settings,
    TICKET_WINDOW_CEILING,
};
pub use outcome::{
    Contention, ContentionKind, EndCause, Event, Outcome, Output, ReleaseCause, RevokedHold,
};
pub use table::{BatchInProgress, BeginError, LockTable, MidBatchView, Restore, TableCounts};
pub use table::{
    EarlyRun, EndedHold, FailedRuns, Growth, HoldEnd, HolderView, LockLine, LockView, SessionView,
    TeamCounts, WaitedForPlace, WaiterView,
};
pub use types::{
    CallId, ClusterTime, LeaseVersion, LockMode, Metadata, NAME_BYTES_CEILING, Name, NameList,
    OWNER_BYTES_CEILING, Owner, REASON_BYTES_CEILING, REQUEST_ID_BYTES_CEILING, Rejection,
    RenewalNumber, RequestId, RevocationCause, RevokeReason, ScheduledRun, Secret, SessionId,
    Ticket, Token, Ttl, Wait,
};
